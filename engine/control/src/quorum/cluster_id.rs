//! Cluster ids that the operator chooses, with `--cluster-id` or with Kafka's `meta.properties`.
//!
//! A chosen id is only a name for clients. Operators reuse it when they rebuild a cluster, so nothing that protects
//! data depends on it: nodes, data directories and remote stores are tied to the random *instance id* that bootstrap
//! creates.
//!
//! A node without a cluster puts the id that it expects into its [`Hello`]. A node that expects another id discards
//! that message. To the bootstrap protocol this is message loss, so its rules are unaffected.

use std::collections::BTreeMap;

use engine_metadata::MetadataImage;

use super::bootstrap::{Hello, Identity};

/// Maximum length of a chosen cluster id in bytes.
const MAX_ID_BYTES: usize = 255;

/// A cluster id that the operator has chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenClusterId {
    id: String,
    /// The flag or file that names the id, for error messages.
    source: String,
}

impl ChosenClusterId {
    /// Validates `id`, which comes from the flag or file `source`. As in Kafka, the id need not be a UUID.
    ///
    /// # Errors
    /// If the id is empty, longer than 255 bytes, or has a character that is not visible ASCII or is a backslash.
    pub fn new(id: &str, source: impl Into<String>) -> Result<ChosenClusterId, String> {
        let source = source.into();
        if !(1..=MAX_ID_BYTES).contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\') {
            return Err(format!(
                "the cluster id in {source} is invalid; use 1 to {MAX_ID_BYTES} ASCII characters without spaces or \
                 backslashes"
            ));
        }
        Ok(ChosenClusterId { id: id.to_owned(), source })
    }

    /// Returns the id as clients see it.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the flag or file that names the id.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Checks that `actual`, the id of an existing cluster, is the chosen one.
    ///
    /// # Errors
    /// A message for the operator.
    pub(crate) fn check(&self, actual: &str) -> Result<(), String> {
        let ChosenClusterId { id, source } = self;
        if id == actual {
            return Ok(());
        }
        Err(format!(
            "{source} gives the cluster id {id}, but the id of the cluster is {actual}, and it cannot change. If this \
             is the intended cluster, correct or remove {source}. Otherwise, check the data directories and the list \
             of controllers"
        ))
    }
}

/// Decides which cluster id a node expects, and detects nodes that expect another.
pub(super) struct ClusterIdAgreement {
    chosen: Option<ChosenClusterId>,
    /// The ids in the latest hellos of the other listed controllers. A node without a chosen id adopts the first.
    announced: BTreeMap<i32, String>,
}

impl ClusterIdAgreement {
    pub(super) fn new(chosen: Option<ChosenClusterId>) -> ClusterIdAgreement {
        ClusterIdAgreement { chosen, announced: BTreeMap::new() }
    }

    /// Returns the id for a new cluster, or `None` if no controller has a chosen id.
    pub(super) fn expected(&self) -> Option<&str> {
        self.chosen.as_ref().map(ChosenClusterId::id).or(self.announced.values().next().map(String::as_str))
    }

    /// Returns the id for the hellos of node `own` while it has no cluster. Only the controller with the lowest id
    /// passes on the id of another node, so that a corrected id does not keep circulating.
    pub(super) fn to_announce(&self, own: &Identity) -> Option<String> {
        let is_initiator = own.controllers.first() == Some(&own.node_id);
        self.expected().filter(|_| is_initiator || self.chosen.is_some()).map(str::to_owned)
    }

    /// Takes note of the id in `hello`. `image` is the metadata of node `own`.
    ///
    /// # Errors
    /// If the sender expects another id. The caller must discard the hello, and log the message.
    pub(super) fn on_hello(&mut self, hello: &Hello, own: &Identity, image: &MetadataImage) -> Result<(), String> {
        let from = hello.identity.node_id;
        if hello.bootstrap.is_none() && own.controllers.contains(&from) {
            match &hello.cluster_id {
                Some(id) => self.announced.insert(from, id.clone()),
                None => self.announced.remove(&from),
            };
        }
        let expected = if image.cluster_id.is_empty() { self.expected() } else { Some(image.cluster_id.as_str()) };
        match hello.cluster_id.as_deref().zip(expected) {
            Some((theirs, ours)) if theirs != ours => Err(format!(
                "ignoring node {from}, because it has the cluster id {theirs} instead of {ours}; all nodes need the \
                 same id in --cluster-id or meta.properties"
            )),
            _ => Ok(()),
        }
    }

    /// Checks `actual`, the id of an existing cluster, against the chosen id. An empty `actual` means unknown.
    ///
    /// # Errors
    /// A message for the operator. The node must exit.
    pub(super) fn check(&self, actual: &str) -> Result<(), String> {
        self.chosen.as_ref().filter(|_| !actual.is_empty()).map_or(Ok(()), |chosen| chosen.check(actual))
    }
}
