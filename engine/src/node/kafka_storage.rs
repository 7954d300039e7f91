//! Reads the files that `kafka-storage.sh format` leaves in a data directory.
//!
//! The tool writes `meta.properties`, and the cluster's initial records in `bootstrap.checkpoint` or in a snapshot in
//! `__cluster_metadata-0`. The node takes its ids from the first file and ignores the others.
//!
//! Invariant: of these files, only `meta.properties` is ever changed, and it keeps Kafka's values.

use std::io;
use std::path::Path;

use crate::io::Io;
use crate::protocol::Uuid;

/// The directory of Kafka's metadata log. No topic can have a partition with this name.
pub(super) const METADATA_PARTITION: &str = "__cluster_metadata-0";

/// The values of a `meta.properties` that Kafka has written and Corelog has not extended yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KafkaProperties {
    pub cluster_id: String,
    pub node_id: i32,
    /// `None` before Kafka 3.7 (KIP-858).
    pub directory_id: Option<Uuid>,
}

impl KafkaProperties {
    /// Parses `text`. Returns `None` if it is Corelog's own file, intact or not.
    ///
    /// # Errors
    /// If the file is Kafka's but is incomplete or has another version than 1. The message completes "the file ...".
    pub(super) fn parse(text: &str) -> Result<Option<KafkaProperties>, &'static str> {
        let value = |key: &str| {
            let mut pairs = text.lines().filter_map(|line| line.split_once('='));
            // Java escapes the characters `=`, `:`, `#` and `!`.
            pairs.rfind(|(name, _)| name.trim() == key).map(|(_, value)| value.trim().replace('\\', ""))
        };
        let Some(version) = value("version").filter(|_| !text.lines().any(|line| line.starts_with("corelog."))) else {
            return Ok(None);
        };
        let parse = || {
            Some(KafkaProperties {
                cluster_id: value("cluster.id")?,
                node_id: value("node.id")?.parse().ok()?,
                directory_id: value("directory.id").map(|id| id.parse()).transpose().ok()?,
            })
        };
        match parse().filter(|_| version == "1") {
            Some(properties) => Ok(Some(properties)),
            // Java begins the file with a comment. Without one, this may be a truncated file of Corelog's.
            None if !text.starts_with('#') => Ok(None),
            None if version == "0" => Err("belongs to a Kafka broker in ZooKeeper mode"),
            None => Err("is not version 1 with a valid cluster.id, node.id and directory.id"),
        }
    }
}

/// Returns true if Kafka has run with its metadata log in `data_dir`, rather than only formatted the directory.
pub(super) async fn has_metadata_records(io: &Io, data_dir: &Path) -> io::Result<bool> {
    let entries = io.read_dir(&data_dir.join(METADATA_PARTITION)).await?;
    Ok(entries.iter().any(|entry| entry.name.ends_with(".log")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_files_of_kafka_are_adopted() {
        let parsed =
            KafkaProperties::parse("#\n#Mon Jan 05 10:00:00 UTC 2026\nnode.id=3\nversion=1\ncluster.id=a\\=\\=\n");
        assert_eq!(parsed, Ok(Some(KafkaProperties { cluster_id: "a==".to_owned(), node_id: 3, directory_id: None })));
        assert!(KafkaProperties::parse("#\nversion=0\nbroker.id=3\ncluster.id=a\n").is_err());
        assert!(KafkaProperties::parse("#\nversion=2\nnode.id=3\ncluster.id=a\n").is_err());
        assert!(KafkaProperties::parse("#\nversion=1\nnode.id=3\ncluster.id=a\ndirectory.id=b\n").is_err());
        for corrupt in ["", "version=1\ncluster.id=a", "version=1\ncluster.id=a\nnode.id=3\ncorelog.crc32c=0\n"] {
            assert_eq!(KafkaProperties::parse(corrupt), Ok(None), "{corrupt}");
        }
    }
}
