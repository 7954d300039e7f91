//! Rebuilds the groups and their offsets from the records of the coordinator's log.

use wire::protocol::data::{
    ConsumerGroupPartitionMetadataKey, GroupBaselineKey, GroupMetadataKey, LegacyOffsetCommitKey, OffsetCommitKey,
};
use wire::protocol::value::{decode_key, record_type};
use wire::protocol::{DecodeError, RecordData};

use super::classic::ClassicGroup;
use super::consumer::Consumer;
use super::membership::{Membership, Protocol};
use super::records::Change;
use super::share::Share;
use super::streams::Streams;
use super::{Group, GroupCoordinator};
use crate::{Producer, Record};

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
            kind => {
                let is_known = self.replay_change::<Consumer>(kind, key, value)?
                    || self.replay_change::<Share>(kind, key, value)?
                    || self.replay_change::<Streams>(kind, key, value)?;
                // A record type from a newer version.
                if !is_known {
                    return Err(DecodeError::UnsupportedVersion { name: "group record type", version: kind });
                }
            }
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

    /// Applies a record of a group with protocol `P`. Returns false if the record is of another type.
    fn replay_change<P: Protocol>(&mut self, kind: i16, key: &[u8], value: Option<&[u8]>) -> Result<bool, DecodeError> {
        let Some((id, change)) = P::read(kind, key, value)? else { return Ok(false) };
        // A tombstone must not create a group that was deleted or has changed type.
        let creates =
            value.is_some() && matches!(change, Change::Group { .. } | Change::Member(..) | Change::Specific(_));
        match self.groups.get_mut(&id).and_then(P::of) {
            Some(_) if change == Change::GroupTombstone => self.replay_group_tombstone(&id),
            Some(group) => group.apply(change),
            None if creates => {
                let mut group = Membership::<P>::new(&id);
                group.apply(change);
                self.groups.insert(id, P::into_group(group));
            }
            None => {}
        }
        Ok(true)
    }
}
