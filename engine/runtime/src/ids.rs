//! Identifiers that crates above this one share without knowing each other.

use wire::protocol::Uuid;

use crate::link::field::fields;

/// Identifies a partition by topic id, so a topic recreated under the same name has different partitions.
///
/// This type deliberately does not implement `Display`, because operators know topics by name. Messages use
/// `Log::name` or `ShardContext::partition_name`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// The topic's id.
    pub topic_id: Uuid,
    /// The partition's index within its topic.
    pub partition: i32,
}
fields!(PartitionId { topic_id, partition });

impl PartitionId {
    /// Returns `<topic id>-<partition>`. File names and checksums on disk depend on this format. A message may use it
    /// only if the topic's name is unknown.
    pub fn to_id_string(self) -> String {
        format!("{}-{}", self.topic_id, self.partition)
    }

    /// Returns a hash of this id. The tags in segment indexes depend on it.
    pub fn checksum(self) -> u32 {
        crc32c::crc32c_append(self.partition as u32, &self.topic_id.0)
    }
}

/// The internal topic that stores group metadata and committed offsets.
pub const GROUP_TOPIC: &str = "__consumer_offsets";

/// The internal topic that stores the state of transactional ids.
pub const TRANSACTION_TOPIC: &str = "__transaction_state";

/// The internal topic that stores the state of share partitions.
pub const SHARE_TOPIC: &str = "__share_group_state";

/// The type of a coordinator. Each type has its own internal topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CoordinatorKind {
    /// The group coordinator, which manages groups and committed offsets.
    Group,
    /// The transaction coordinator, which manages transactional ids.
    Transaction,
    /// The share coordinator, which stores the state of share partitions.
    Share,
}

impl CoordinatorKind {
    /// All coordinator types.
    pub const ALL: [CoordinatorKind; 3] =
        [CoordinatorKind::Group, CoordinatorKind::Transaction, CoordinatorKind::Share];

    /// Returns the name of the internal topic that stores this coordinator's state.
    #[inline]
    pub fn topic(self) -> &'static str {
        match self {
            CoordinatorKind::Group => GROUP_TOPIC,
            CoordinatorKind::Transaction => TRANSACTION_TOPIC,
            CoordinatorKind::Share => SHARE_TOPIC,
        }
    }
}
