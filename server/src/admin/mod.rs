//! The typed, blocking admin client that all operator tools share.
//!
//! [`AdminClient`] routes and retries requests. Each other module adds the methods of one area to it. These methods
//! take and return plain serializable values, and never print, prompt or exit. They send one request per broker rather
//! than per partition or group, and use Kafka's protocol wherever it suffices.

pub(crate) mod acls;
pub(crate) mod bundle;
mod client;
pub(crate) mod clock;
pub(crate) mod cluster_configs;
pub(crate) mod configs;
pub(crate) mod connection;
pub(crate) mod decoding;
mod deletions;
pub(crate) mod elections;
mod error;
pub(crate) mod explain;
pub(crate) mod features;
pub(crate) mod groups;
pub(crate) mod log_dirs;
pub(crate) mod member;
pub(crate) mod metadata;
mod mirrors;
pub(crate) mod node_stats;
pub(crate) mod offsets;
mod operations;
pub(crate) mod overview;
pub(crate) mod quorum;
pub(crate) mod quotas;
pub(crate) mod reader;
mod reassignments;
mod remote;
mod routing;
pub(crate) mod scan;
mod schema_log;
pub(crate) mod status;
pub(crate) mod summary;
pub(crate) mod topics;
pub(crate) mod transactions;
pub(crate) mod users;
pub(crate) mod values;
pub(crate) mod writer;

pub(crate) use self::client::{AdminClient, ConnectionPool, CoordinatorType, Target};
pub(crate) use self::connection::Versions;
pub(crate) use self::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource, did_you_mean};
pub(crate) use self::metadata::TopicPartition;
pub(crate) use self::routing::{Results, in_parallel};
