//! Kafka's `BROKER_LOGGER` config resource (KIP-412), which reads and changes the log levels of a running node.
//!
//! The levels belong to the process and are not stored in the metadata. A restart or SIGHUP resets them.

use engine_control::controller::describe::{ConfigEntry, check_logger_broker};
use engine_control::controller::request::ConfigChange;
use engine_metadata::configs::ConfigType;
use engine_metadata::configs::broker_configs::ConfigSource;
use wire::protocol::{ApiError, ErrorCode};

use crate::broker::Broker;
use crate::handlers::changes;
use crate::logging::{ROOT_LOGGER, parse_level};
use crate::request::RequestContext;

/// Wire code of `AlterConfigOp.OpType.SET`.
const SET: i8 = 0;
/// Wire code of `AlterConfigOp.OpType.DELETE`.
pub(super) const DELETE: i8 = 1;

/// Returns the level of each logger. `node` is the resource name, which must be this node's id.
pub(super) fn describe(broker: &Broker, node: &str) -> Result<Vec<ConfigEntry>, ApiError> {
    check_logger_broker(node, broker.node_id())?;
    let levels = broker.config.shared.log_levels.get();
    let entries = levels.loggers().map(|(name, level)| ConfigEntry {
        name: name.to_owned().into(),
        value: Some(level.to_string().to_ascii_uppercase()),
        source: ConfigSource::BrokerLogger,
        read_only: false,
        is_sensitive: false,
        kind: ConfigType::String,
        synonyms: Vec::new(),
    });
    Ok(entries.collect())
}

/// Applies all of `requested` or none, and audits the result. The caller has checked the ACLs. As in Kafka, only existing
/// loggers can be changed, and deleting a level sets it to the root logger's.
pub(super) fn alter(
    broker: &Broker,
    context: &RequestContext,
    node: &str,
    requested: &[ConfigChange],
    validate_only: bool,
) -> Result<(), ApiError> {
    check_logger_broker(node, broker.node_id())?;
    changes::check_acls_are_current(context)?;
    let mut levels = broker.config.shared.log_levels.get();
    for ConfigChange { name, operation, value } in requested {
        let level = match *operation {
            SET => value.as_deref().and_then(parse_level).ok_or_else(|| {
                ApiError::new(
                    ErrorCode::InvalidConfig,
                    "The level must be OFF, FATAL, ERROR, WARN, INFO, DEBUG or TRACE.",
                )
            })?,
            DELETE if name != ROOT_LOGGER => levels.root(),
            _ => {
                let reason = "A log level can only be set, or deleted if it is not the root logger's.";
                return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
            }
        };
        *levels.level_mut(name).ok_or_else(|| {
            let reason = "No such logger. The loggers are root and the modules that --log-level names.";
            ApiError::new(ErrorCode::InvalidConfig, reason)
        })? = level;
    }
    if !validate_only {
        changes::audit(broker, context, [(format!("log level of node {node}: {levels}"), ErrorCode::None.code())]);
        broker.config.shared.log_levels.set(levels, "an IncrementalAlterConfigs request");
    }
    Ok(())
}
