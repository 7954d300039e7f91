//! The questions that an orchestrator without a Kafka login asks before it restarts or removes nodes.
//!
//! The answers depend only on the assignment of replicas and votes. `/ready?in-sync=1` gives the state of each node.

use engine_metadata::image::MetadataImage;
use units::count;

/// The number of topics that an objection names.
const MAX_NAMED_TOPICS: usize = 5;

/// A planned change of the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) enum Preflight {
    /// Each node restarts in turn, while all others are in sync.
    RollingRestart,
    /// The node with this id stops permanently.
    Removal(i32),
}

impl Preflight {
    /// Parses the query string of `/preflight`.
    pub(super) fn parse(query: &str) -> Option<Preflight> {
        match query {
            "restart" => Some(Preflight::RollingRestart),
            _ => query.strip_prefix("remove=")?.parse().ok().filter(|id: &i32| *id >= 0).map(Preflight::Removal),
        }
    }

    /// Returns the reason against the change, if any. Visits every partition.
    pub(super) fn objection(self, image: &MetadataImage) -> Option<String> {
        match self {
            Preflight::RollingRestart => restart_objection(image),
            Preflight::Removal(node) => removal_objection(image, node),
        }
    }
}

fn restart_objection(image: &MetadataImage) -> Option<String> {
    if image.voters.len() < 3 {
        return Some("the controller quorum has fewer than three voters, and would lose its majority".to_owned());
    }
    let mut names = Vec::new();
    for topic in image.topics.values() {
        let min_isr = image.min_insync_replicas(topic);
        if topic.partitions.iter().any(|state| state.replication_factor() <= state.effective_min_isr(min_isr)) {
            names.push(topic.name.as_str());
        }
    }
    let total = names.len();
    names.sort_unstable();
    names.truncate(MAX_NAMED_TOPICS);
    names.extend((total > MAX_NAMED_TOPICS).then_some("..."));
    (total > 0).then(|| {
        format!("{} would go offline or fall below min.insync.replicas ({})", count(total, "topic"), names.join(", "))
    })
}

fn removal_objection(image: &MetadataImage, node: i32) -> Option<String> {
    let partitions = image.topics.values().flat_map(|topic| &topic.partitions);
    match partitions.filter(|state| state.replicas.contains(&node)).count() {
        0 if image.voters.contains_key(&node) => Some(format!("node {node} votes in the controller quorum")),
        0 if image.brokers.contains_key(&node) => Some(format!("node {node} is registered, and can receive replicas")),
        0 => None,
        replicas => Some(format!("node {node} has {}", count(replicas, "replica"))),
    }
}
