//! The metadata of tiered storage: one fixed-size pointer per partition, the store's owner, and pending purges.
//!
//! A pointer names the manifest that lists a partition's objects. Changing the pointer is the only commit (rule TS4 in
//! `engine/docs/tiered-storage.md`). Invariant: the store has every record in `start..end`.

use engine_runtime::ids::PartitionId;
use engine_runtime::link::field::{fields, variants};
use serde::{Deserialize, Serialize};
use wire::protocol::Uuid;

use crate::Map;

/// The producer ids that a restore skips, so that no new producer is mistaken for one in the restored logs. A broker
/// discards a block of ids that is this far behind.
pub const RESTORE_PRODUCER_ID_GAP: i64 = 1 << 32;
/// A restore ignores a next producer id from this value on, so that the ids cannot run out.
pub const MAX_SAVED_PRODUCER_ID: i64 = 1 << 61;

/// The committed state of one partition's remote tier.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemotePointer {
    /// The number of the last commit. The name of each object has the number of the commit that it was written for.
    pub sequence: u64,
    /// The number of times that tiering has been switched off. Offsets may be reassigned in a new generation.
    pub generation: u32,
    /// True if the metadata may be older than the store. Nothing is then committed, deleted or evicted.
    pub is_frozen: bool,
    /// The random part of the manifest's name.
    pub nonce: u64,
    /// The manifest's length in bytes, or 0 if there is no manifest.
    pub manifest_bytes: u32,
    /// The manifest's CRC-32C.
    pub manifest_crc: u32,
    /// The partition's log start offset is at least this. It never falls, and may exceed `end`.
    pub start: i64,
    /// One past the last uploaded offset.
    pub end: i64,
    /// The leader epoch of the record at `end - 1`.
    pub end_epoch: i32,
    /// The size of the records in all objects that the manifest lists.
    pub bytes: u64,
    /// The greatest timestamp in those objects, in milliseconds since the Unix epoch.
    pub max_timestamp: i64,
    /// The first of those objects. It tells whether retention has to read the manifest.
    pub oldest: ObjectSummary,
    /// The offset at which the log continued after this cluster restored it, or 0 if it was not restored (TS26).
    pub restored_end: i64,
    /// True from a restore until the operator has accepted the retention. Retention deletes nothing meanwhile (TS26).
    pub is_retention_paused: bool,
    /// Below this offset, an adoption may have replaced the records that the replicas have. At most `end` (TS25).
    pub replaced_end: i64,
}
fields!(RemotePointer {
    sequence,
    generation,
    is_frozen,
    nonce,
    manifest_bytes,
    manifest_crc,
    start,
    end,
    end_epoch,
    bytes,
    max_timestamp,
    oldest,
    restored_end,
    is_retention_paused,
    replaced_end
});

/// The values of an object that retention needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectSummary {
    /// One past the object's last offset.
    pub end: i64,
    /// The size of its records.
    pub bytes: u64,
    /// Its greatest timestamp, in milliseconds since the Unix epoch.
    pub max_timestamp: i64,
    /// When the broker received its last batch, in seconds since the Unix epoch.
    pub received_s: u32,
}
fields!(ObjectSummary { end, bytes, max_timestamp, received_s });

impl RemotePointer {
    /// Returns true if the store has records that have not been deleted.
    pub fn has_records(&self) -> bool {
        self.start < self.end
    }

    /// Returns the pointer after tiering is switched off (TS23). It names no object, so a sweep deletes them all.
    pub fn switched_off(&self) -> RemotePointer {
        let (sequence, generation) = (self.sequence + 1, self.generation + 1);
        let mut end = self.start;
        if planted!(SwitchOffKeepsEnd) {
            end = self.end;
        }
        RemotePointer {
            sequence,
            generation,
            start: self.start,
            end,
            restored_end: self.restored_end,
            ..RemotePointer::default()
        }
    }

    /// Returns this pointer as the successor of `current`, with the fields that no manifest has.
    pub fn succeeding(self, current: &RemotePointer) -> RemotePointer {
        let RemotePointer { restored_end, is_retention_paused, .. } = *current;
        let replaced_end = current.replaced_end.min(self.end);
        RemotePointer { start: self.start.max(current.start), restored_end, is_retention_paused, replaced_end, ..self }
    }
}

/// The part of the metadata image that describes the remote tier.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RemoteMetadata {
    /// The pointers by topic id and partition index. A partition has none before its first commit.
    pub pointers: Map<(Uuid, i32), RemotePointer>,
    /// The name of the marker that identifies this cluster's store (TS6). `None` before the first upload.
    pub owner: Option<String>,
    /// The deleted topics that may still have objects (TS24).
    pub purges: Map<Uuid, ()>,
}

impl RemoteMetadata {
    /// Returns a partition's pointer, or an empty one if it has none.
    pub fn pointer(&self, topic_id: Uuid, partition: i32) -> RemotePointer {
        self.pointers.get(&(topic_id, partition)).copied().unwrap_or_default()
    }

    /// Returns the indexes of the topic's partitions that have a pointer.
    pub fn partitions_of(&self, topic_id: Uuid) -> impl Iterator<Item = i32> {
        self.pointers.range((topic_id, 0)..=(topic_id, i32::MAX)).map(|((_, partition), _)| *partition)
    }
}

/// A broker's request to change the metadata of tiered storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteChange {
    /// Changes a partition's pointer, on behalf of its leader in the given leader epoch.
    Pointer(PartitionId, i32, PointerChange),
    /// Records the name of the store's owner marker, unless one is recorded (TS6).
    Claim(String),
    /// Records that a deleted topic has no objects left (TS24).
    Purged(Uuid),
}
variants!(RemoteChange { 1 => Pointer(id, leader_epoch, change), 2 => Claim(marker), 3 => Purged(topic_id) });

/// A change to one partition's pointer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PointerChange {
    /// Names a new manifest. The sequence number must follow the current one (TS5).
    Commit(RemotePointer),
    /// Deletes the records below an offset, for retention or DeleteRecords. This needs no access to the store (TS12).
    RaiseStart(i64),
    /// Stops all commits, deletions and evictions, because the store is ahead of the metadata (TS25).
    Freeze,
}
variants!(PointerChange { 1 => Commit(pointer), 2 => RaiseStart(offset), 3 => Freeze });
