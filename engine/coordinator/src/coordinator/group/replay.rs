//! Rebuilds the groups and their offsets from the records of the coordinator's log.

use super::classic::ClassicGroup;
use super::consumer::ConsumerGroup;
use super::consumer::records::{Change, ConsumerChange};
use super::share::{self, ShareGroup};
use super::{Group, GroupCoordinator};
use crate::coordinator::{Producer, Record};
use crate::protocol::data::{
    ConsumerGroupPartitionMetadataKey, GroupBaselineKey, GroupMetadataKey, LegacyOffsetCommitKey, OffsetCommitKey,
};
use crate::protocol::value::{decode_key, record_type};
use crate::protocol::{DecodeError, RecordData};

impl GroupCoordinator {
    /// Applies one record of the log.
    ///
    /// # Errors
    /// Fails if the record is malformed or of an unknown type.
    pub(crate) fn replay(
        &mut self,
        offset: i64,
        producer: Option<Producer>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), DecodeError> {
        self.snapshots.track_record(offset, Record::size_of(key, value));
        match record_type(key)? {
            kind @ (LegacyOffsetCommitKey::RECORD_TYPE | OffsetCommitKey::RECORD_TYPE) => {
                if let Some(group) = self.offsets.replay(kind, producer, key, value)?
                    && !self.groups.contains_key(&group)
                {
                    let simple = ClassicGroup::new(&group);
                    self.groups.insert(group, Group::Classic(simple));
                }
            }
            GroupMetadataKey::RECORD_TYPE => {
                let key: GroupMetadataKey<'_> = decode_key(key)?;
                match value {
                    None if matches!(self.groups.get(&*key.group), Some(Group::Classic(_))) => {
                        self.replay_group_tombstone(&key.group);
                    }
                    None => {}
                    Some(value) => {
                        let group = ClassicGroup::from_record(&key.group, value)?;
                        self.groups.insert(key.group.into_owned(), Group::Classic(group));
                    }
                }
            }
            GroupBaselineKey::RECORD_TYPE => self.baselines.replay(key, value)?,
            // Subscription metadata written by older Kafka versions; ignored.
            ConsumerGroupPartitionMetadataKey::RECORD_TYPE => {}
            kind => match Change::read(kind, key, value)? {
                Some((group, change)) => self.replay_change(group, change),
                None => match share::records::Change::read(kind, key, value)? {
                    Some((group, change)) => self.replay_share_change(group, change),
                    // A record type from a newer version.
                    None => {
                        return Err(DecodeError::UnsupportedVersion { name: "group record type", version: kind });
                    }
                },
            },
        }
        Ok(())
    }

    /// Replays a group's tombstone. The group's offsets remain until their own tombstones are replayed.
    fn replay_group_tombstone(&mut self, id: &str) {
        self.groups.remove(id);
        if self.offsets.has_any(id) {
            self.groups.insert(id.to_owned(), Group::Classic(ClassicGroup::new(id)));
        }
    }

    fn replay_change(&mut self, id: String, change: Change) {
        if !matches!(self.groups.get(&id), Some(Group::Consumer(_))) {
            // A tombstone must not create a group that was deleted or has changed type.
            if !matches!(
                change,
                Change::Group { .. } | Change::Member(..) | Change::Specific(ConsumerChange::Regex(..))
            ) {
                return;
            }
            self.groups.insert(id.clone(), Group::Consumer(ConsumerGroup::new(&id)));
        }
        let Some(Group::Consumer(group)) = self.groups.get_mut(&id) else { return };
        if change == Change::GroupTombstone {
            return self.replay_group_tombstone(&id);
        }
        group.apply(change);
    }

    fn replay_share_change(&mut self, id: String, change: share::records::Change) {
        use share::records::{Change, ShareChange};
        if !matches!(self.groups.get(&id), Some(Group::Share(_))) {
            if !matches!(
                change,
                Change::Group { .. } | Change::Member(..) | Change::Specific(ShareChange::Partitions(..))
            ) {
                return;
            }
            self.groups.insert(id.clone(), Group::Share(ShareGroup::new(&id)));
        }
        let Some(Group::Share(group)) = self.groups.get_mut(&id) else { return };
        if change == Change::GroupTombstone {
            return self.replay_group_tombstone(&id);
        }
        group.apply(change);
    }
}
