//! The configs, quotas and ACLs that a backup may carry to another cluster (TS30).
//!
//! The writer of a backup, its reader and the broker that restores a setting all apply `check`. The controller then
//! validates the setting like one from an admin API.

use std::collections::BTreeMap;

use bytes::Bytes;
use engine_metadata::MetadataRecord;
use engine_metadata::acls::AclBinding;
use engine_metadata::configs::broker_configs::{self, UpdateMode};
use engine_metadata::configs::resource_configs::{self, ResourceKind};
use engine_metadata::quotas::CONNECTION_CREATION_RATE;
use engine_metadata::records::encode_all;
use serde::{Deserialize, Serialize};
use wire::protocol::decoder::MAX_STRING_BYTES;

/// The beginnings of the names of the dynamic cluster-wide configs that a backup may carry. None of these decides which
/// user may connect or act, holds a secret, or names a file or a class.
const PORTABLE_CONFIGS: &[&str] = &[
    "auto.balancer.",
    "auto.broker.degrade.",
    "background.threads",
    "balancer.",
    "compression.",
    "follower.replication.",
    "group.",
    "internal.topic.",
    "leader.replication.",
    "log.",
    "max.decompressed.message.bytes",
    "message.max.bytes",
    "metrics.",
    "min.insync.replicas",
    "num.",
    "producer.id.",
    "remote.",
    "replica.alter.",
    "topic.policy.",
    "transaction.partition.",
    "unclean.leader.",
];

/// The length of the longest valid setting: three names of the greatest length, in hexadecimal.
const MAX_SETTING_BYTES: usize = 2 * (3 * MAX_STRING_BYTES + 256);
/// The length to which the description of an invalid setting is cut.
const MAX_QUOTED_BYTES: usize = 300;

/// A config, a quota or an ACL in a backup, as a metadata record in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SavedSetting(String);

impl SavedSetting {
    /// Encodes `record`, whether or not it may be restored.
    pub fn of(record: MetadataRecord) -> SavedSetting {
        let digit = |value: u8| char::from(b"0123456789abcdef"[usize::from(value)]);
        SavedSetting(encode_all(&[record]).iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect())
    }

    /// Returns the length of the setting in a request.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Decodes the setting, which then passes `check`.
    ///
    /// # Errors
    /// A description of the setting and of its fault.
    pub fn record(&self) -> Result<MetadataRecord, String> {
        let record = self.decode().ok_or("a setting is malformed, or is from another version of Corelog")?;
        match check(&record) {
            Ok(()) => Ok(record),
            Err(reason) => Err(format!("{}: {}", shorten(&describe(&record)), shorten(&reason))),
        }
    }

    fn decode(&self) -> Option<MetadataRecord> {
        let text = Some(&self.0).filter(|text| text.len() <= MAX_SETTING_BYTES)?;
        let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
        let mut bytes = (0..text.len()).step_by(2).map(byte).collect::<Option<Bytes>>()?;
        MetadataRecord::decode(&mut bytes).ok().filter(|_| bytes.is_empty())
    }
}

/// Cuts untrusted text for a message.
pub fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)]
}

fn is_portable(config: &str) -> bool {
    PORTABLE_CONFIGS.iter().any(|prefix| config.starts_with(prefix))
        && broker_configs::find(config)
            .is_some_and(|def| matches!(def.update, UpdateMode::Dynamic | UpdateMode::ClusterWide))
}

/// Checks that a backup may carry `record`, whatever the state of the cluster that restores it.
pub(crate) fn check(record: &MetadataRecord) -> Result<(), String> {
    let texts: Vec<&String> = match record {
        MetadataRecord::BrokerConfig { broker: None, name, value: Some(value) } => {
            if !is_portable(name) {
                return Err("this config never comes from a backup".to_owned());
            }
            broker_configs::check_dynamic(&BTreeMap::from([(name.clone(), value.clone())]))?;
            vec![value]
        }
        MetadataRecord::ResourceConfig { kind, resource, name, value: Some(value) } => {
            resource_configs::check_one(*kind, name, value)?;
            vec![resource, value]
        }
        MetadataRecord::ClientQuota { entity, key, value: Some(value) } => {
            if key == CONNECTION_CREATION_RATE && *value < 1.0 {
                return Err("this quota would refuse every connection".to_owned());
            }
            entity.values().flatten().chain([key]).collect()
        }
        MetadataRecord::Acl { binding: AclBinding { resource, rule }, removed: false } => {
            vec![&resource.name, &rule.principal, &rule.host]
        }
        _ => return Err("only cluster-wide configs, group configs, quotas and ACLs come from a backup".to_owned()),
    };
    match texts.iter().all(|text| text.len() <= MAX_STRING_BYTES) {
        true => Ok(()),
        false => Err(format!("a name or a value is longer than {MAX_STRING_BYTES} bytes")),
    }
}

/// Describes a setting for the operator and the audit log. The result has no secret, but may have control characters.
pub fn describe(record: &MetadataRecord) -> String {
    match record {
        MetadataRecord::BrokerConfig { broker, name, value } => {
            let scope = broker.map_or("cluster".to_owned(), |id| format!("broker {id}"));
            let shown = value.as_deref().filter(|value| broker_configs::is_safe_to_display(name, value));
            format!("{scope} config {name}={}", shown.unwrap_or("[hidden]"))
        }
        MetadataRecord::ResourceConfig { kind, resource, name, value } => {
            let noun = if *kind == ResourceKind::Group { "group" } else { "client metrics" };
            format!("{noun} config {name}={} of {resource}", value.as_deref().unwrap_or_default())
        }
        MetadataRecord::ClientQuota { entity, key, value } => {
            let names = entity.iter().map(|(kind, name)| match name {
                Some(name) => format!("{} {name}", kind.name()),
                None => format!("the default {}", kind.name()),
            });
            format!("quota {key}={} of {}", value.unwrap_or_default(), names.collect::<Vec<_>>().join(" and "))
        }
        MetadataRecord::Acl { binding: AclBinding { resource, rule }, .. } => format!(
            "ACL {:?} {:?} on {:?} {:?} {} for {} from {}{}",
            rule.permission,
            rule.operation,
            resource.kind,
            resource.pattern,
            resource.name,
            rule.principal,
            rule.host,
            if rule.is_range_grant() { " (this range had no effect below corelog.version 2)" } else { "" }
        ),
        _ => "a metadata record of another kind".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use engine_metadata::configs::broker_configs::{BROKER_CONFIGS, INTERNAL_CONFIGS};

    use super::*;

    /// A new dynamic config must be added to this list or to the portable ones.
    #[test]
    fn the_dynamic_configs_that_stay_behind_are_known() {
        let dynamic = BROKER_CONFIGS.iter().chain(INTERNAL_CONFIGS).filter(|def| def.update == UpdateMode::Dynamic);
        let left: Vec<_> = dynamic.map(|def| def.config.name).filter(|name| !is_portable(name)).collect();
        let expected = [
            "max.connection.creation.rate",
            "max.connections",
            "max.connections.per.ip",
            "max.connections.per.ip.overrides",
            "metric.reporters",
            "default.topic.durability",
        ];
        assert_eq!(left, expected);
        assert!(!["log.dirs", "listener.name.a.num.network.threads", "log.custom"].into_iter().any(is_portable));
    }
}
