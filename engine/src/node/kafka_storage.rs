//! Reads the files that `kafka-storage.sh format` leaves in a data directory.
//!
//! The tool writes `meta.properties`, and the cluster's initial records in `bootstrap.checkpoint` or in a snapshot in
//! `__cluster_metadata-0`. The node takes its ids from the first file, and the initial voters and SCRAM users from the
//! others.
//!
//! Invariant: of these files, only `meta.properties` is ever changed, and it keeps Kafka's values.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use engine_metadata::MetadataRecord;
use engine_metadata::brokers::address;
use engine_metadata::scram::{ScramCredential, ScramMechanism};
use engine_runtime::io::Io;
use wire::protocol::data::{UserScramCredentialRecord, VotersRecord};
use wire::protocol::{Decoder, Message, Uuid};
use wire::record::{Scratch, batches};

/// The directory of Kafka's metadata log. No topic can have a partition with this name.
pub const METADATA_PARTITION: &str = "__cluster_metadata-0";
/// The files with the initial records, relative to the metadata directory. Kafka 4.4 writes only the second.
pub const CHECKPOINT_FILES: [&str; 2] =
    ["bootstrap.checkpoint", "__cluster_metadata-0/00000000000000000000-0000000000.checkpoint"];
/// The key of the control record that lists the voters: version 0, and the type `KRAFT_VOTERS`.
const VOTERS_KEY: &[u8] = &[0, 0, 0, 6];
/// The start of a `UserScramCredentialRecord`: the frame version, the record type and the record version, as varints.
const SCRAM_PREFIX: &[u8] = &[1, 11, 0];

/// The options of `kafka-storage.sh format` that determine how a cluster begins (KIP-853, KIP-900).
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FormatOptions {
    /// The addresses of the initial voters, by node id. Empty with `--no-initial-controllers` or a static quorum.
    pub voters: BTreeMap<i32, String>,
    /// The credentials of `--add-scram`.
    pub users: Vec<MetadataRecord>,
}

impl FormatOptions {
    /// Adds the options in one of the [`CHECKPOINT_FILES`]. Returns `None` if the file is corrupt.
    pub fn add_checkpoint(&mut self, file: &[u8]) -> Option<()> {
        let mut scratch = Scratch::new();
        let mut plain = Vec::new();
        let mut is_complete = false;
        for batch in batches(file) {
            let batch = batch.ok().filter(|batch| batch.crc_ok())?;
            let is_control = batch.attributes().is_control();
            // The last batch of a snapshot is a footer.
            is_complete = is_control && batch.base_offset() > 0;
            for record in batch.records(&mut scratch, &mut plain, file.len()).ok()? {
                let record = record.ok()?;
                let value = record.value.unwrap_or_default();
                if is_control && record.key == Some(VOTERS_KEY) {
                    for voter in VotersRecord::decode(&mut Decoder::new(value), 0).ok()?.voters {
                        let endpoint = voter.endpoints.first()?;
                        self.voters.insert(voter.voter_id, address(&endpoint.host, endpoint.port));
                    }
                } else if let Some(body) = value.strip_prefix(SCRAM_PREFIX).filter(|_| !is_control) {
                    let it = UserScramCredentialRecord::decode(&mut Decoder::new(body), 0).ok()?;
                    let credential = ScramCredential {
                        salt: it.salt.to_vec(),
                        stored_key: it.stored_key.to_vec(),
                        server_key: it.server_key.to_vec(),
                        iterations: Some(it.iterations).filter(|iterations| *iterations > 0)?,
                    };
                    self.users.push(MetadataRecord::ScramCredential {
                        user: it.name.to_string(),
                        mechanism: ScramMechanism::from_code(it.mechanism)?,
                        credential: Some(credential),
                    });
                }
            }
        }
        is_complete.then_some(())
    }
}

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
