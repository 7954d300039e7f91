//! Defines and encodes the log records that consumer groups and share groups have in common.
//!
//! Both group types store the same five records, under different Kafka schemas: group epoch, member metadata, target
//! assignment epoch, target assignment and current assignment. In [`Change`], `M` is the member metadata, `C` is the
//! current assignment, and `S` covers the records that only one group type has.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::assignor::Assignment;
use super::snapshot::ids_after;
use crate::coordinator::snapshots::SnapshotChunk;
use crate::protocol::Uuid;
use crate::protocol::value::encode_value;

/// A change to a consumer group or share group, stored as one log record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change<M, C, S> {
    /// Sets the group epoch and the hash of the subscribed topics.
    Group {
        /// The group epoch. It increases with every change of members, subscriptions or subscribed topics.
        epoch: i32,
        /// The hash of the subscribed topics' metadata.
        hash: i64,
    },
    /// Deletes the group.
    GroupTombstone,
    /// Sets a member's identity and subscription.
    Member(String, M),
    /// Deletes a member.
    MemberTombstone(String),
    /// Sets the group epoch for which the target assignment was computed.
    TargetEpoch(i32),
    /// Deletes the target assignment epoch.
    TargetEpochTombstone,
    /// Sets a member's target assignment.
    Target(String, Assignment),
    /// Deletes a member's target assignment.
    TargetTombstone(String),
    /// Sets a member's current assignment.
    Current(String, C),
    /// Deletes a member's current assignment.
    CurrentTombstone(String),
    /// A record or tombstone that exists only for consumer groups or only for share groups.
    Specific(S),
}

/// Estimated size of the fixed-length part of a member record, in bytes.
pub(super) const MEMBER_BYTES: usize = 100;

/// Returns the size in bytes of a member's three records without their contents, and thus of their tombstones.
///
/// This is also charged as memory, so that the records which a new assignment writes for all members stay small
/// compared with the memory limit.
pub(super) fn member_keys_bytes(group: &str, member: &str) -> usize {
    3 * (group.len() + member.len() + 50)
}

/// The panic message used if a group record cannot be encoded. Encoding fails only if a string is too long for its
/// length field. That cannot happen, because the strings come from requests, which have the same length limit.
pub(super) const STRINGS_FIT: &str = "group strings came from requests, so they fit in a record";

/// Encodes a record value at version 0.
pub(super) fn value<'a, V: crate::protocol::Message<'a>>(value: &V) -> Option<Bytes> {
    Some(encode_value(value, 0).expect(STRINGS_FIT))
}

/// Collects partitions into an assignment, skipping topics without partitions.
pub(super) fn assignment(partitions: impl Iterator<Item = (Uuid, Vec<i32>)>) -> Assignment {
    let mut all = Assignment::new();
    for (topic, partitions) in partitions.filter(|(_, partitions)| !partitions.is_empty()) {
        all.entry(topic).or_default().extend(partitions);
    }
    all
}

/// Estimates the encoded size of an assignment, in bytes.
pub(super) fn assignment_bytes(assignment: &Assignment) -> usize {
    assignment.values().map(|partitions| 20 + 4 * partitions.len()).sum()
}

/// Writes a group's members to a snapshot, by passing the log records for each member's full state to `push`. Members
/// are written in id order, starting after the id `after`.
///
/// `chunk` limits how much one call writes. If that limit is reached, returns the id to pass as `after` in the next
/// call. Returns `None` once all members are written.
pub(super) fn snapshot_members<T, M, C, S>(
    members: &BTreeMap<String, T>,
    targets: &BTreeMap<String, Assignment>,
    after: Option<&str>,
    chunk: &mut SnapshotChunk,
    member_state: impl Fn(&T) -> (M, C),
    mut push: impl FnMut(&mut SnapshotChunk, Change<M, C, S>),
) -> Option<String> {
    let mut last = after;
    for id in ids_after(members, targets, after) {
        if chunk.is_full() {
            return Some(last.unwrap_or_default().to_owned());
        }
        chunk.count_visit();
        if let Some((metadata, current)) = members.get(id).map(&member_state) {
            push(chunk, Change::Member(id.to_owned(), metadata));
            push(chunk, Change::Current(id.to_owned(), current));
        }
        if let Some(target) = targets.get(id) {
            push(chunk, Change::Target(id.to_owned(), target.clone()));
        }
        last = Some(id);
    }
    None
}

/// Generates the conversion between group state changes and log records, for either consumer groups or share groups. It
/// adds an encoder, `record`, and a decoder, `read`, to the calling module's `Change` type alias.
///
/// The arguments name the Kafka record schemas of that group type. The `specific` argument names a type for the records
/// that only this group type has. That type must provide its own `record` and `read`.
///
/// This is a macro because the generated schema types have the same field names but no trait to access the fields.
macro_rules! impl_change_codec {
    (
        group: ($group_key:ident, $group_value:ident),
        member: ($member_key:ident, $encode_member:ident, $decode_member:ident),
        target_epoch: ($target_epoch_key:ident, $target_epoch_value:ident),
        target: ($target_key:ident, $target_value:ident, $target_topic:ident),
        current: ($current_key:ident, $encode_current:ident, $decode_current:ident),
        specific: $specific:ident,
    ) => {
        // The block keeps the imports and helper functions out of the calling module.
        const _: () = {
            use bytes::Bytes;
            use $crate::coordinator::Record;
            use $crate::coordinator::group::records::{STRINGS_FIT, assignment, value};
            use $crate::protocol::value::{decode_key, decode_value, encode_key};
            use $crate::protocol::{DecodeError, RecordData};

            fn group_key(group: &str) -> Bytes {
                encode_key(&$group_key { group_id: group.into() }).expect(STRINGS_FIT)
            }

            fn member_key(group: &str, member: &str) -> Bytes {
                let key = $member_key { group_id: group.into(), member_id: member.into() };
                encode_key(&key).expect(STRINGS_FIT)
            }

            fn target_epoch_key(group: &str) -> Bytes {
                encode_key(&$target_epoch_key { group_id: group.into() }).expect(STRINGS_FIT)
            }

            fn target_key(group: &str, member: &str) -> Bytes {
                let key = $target_key { group_id: group.into(), member_id: member.into() };
                encode_key(&key).expect(STRINGS_FIT)
            }

            fn current_key(group: &str, member: &str) -> Bytes {
                let key = $current_key { group_id: group.into(), member_id: member.into() };
                encode_key(&key).expect(STRINGS_FIT)
            }

            impl Change {
                /// Encodes the change as a log record of `group`.
                pub(crate) fn record(&self, group: &str) -> Record {
                    let (key, value) = match self {
                        Change::Group { epoch, hash } => {
                            (group_key(group), value(&$group_value { epoch: *epoch, metadata_hash: *hash }))
                        }
                        Change::GroupTombstone => (group_key(group), None),
                        Change::Member(member, metadata) => {
                            (member_key(group, member), value(&$encode_member(metadata)))
                        }
                        Change::MemberTombstone(member) => (member_key(group, member), None),
                        Change::TargetEpoch(assignment_epoch) => {
                            let content = $target_epoch_value { assignment_epoch: *assignment_epoch };
                            (target_epoch_key(group), value(&content))
                        }
                        Change::TargetEpochTombstone => (target_epoch_key(group), None),
                        Change::Target(member, target) => {
                            let partitions = target.iter().map(|(topic_id, partitions)| $target_topic {
                                topic_id: *topic_id,
                                partitions: partitions.iter().copied().collect(),
                            });
                            let content = $target_value { topic_partitions: partitions.collect() };
                            (target_key(group, member), value(&content))
                        }
                        Change::TargetTombstone(member) => (target_key(group, member), None),
                        Change::Current(member, current) => {
                            (current_key(group, member), value(&$encode_current(current)))
                        }
                        Change::CurrentTombstone(member) => (current_key(group, member), None),
                        Change::Specific(change) => return change.record(group),
                    };
                    Record { key, value }
                }

                /// Decodes a record into its group id and change. Returns `None` if the record type does not belong to
                /// this type of group.
                ///
                /// # Errors
                /// Fails if the record is malformed.
                pub(crate) fn read(
                    record_type: i16,
                    key: &[u8],
                    value: Option<&[u8]>,
                ) -> Result<Option<(String, Change)>, DecodeError> {
                    let read = match record_type {
                        $group_key::RECORD_TYPE => {
                            let key: $group_key<'_> = decode_key(key)?;
                            let change = match value {
                                Some(value) => {
                                    let value: $group_value = decode_value(value)?;
                                    Change::Group { epoch: value.epoch, hash: value.metadata_hash }
                                }
                                None => Change::GroupTombstone,
                            };
                            (key.group_id.into_owned(), change)
                        }
                        $member_key::RECORD_TYPE => {
                            let key: $member_key<'_> = decode_key(key)?;
                            let member = key.member_id.into_owned();
                            let change = match value {
                                Some(value) => Change::Member(member, $decode_member(&decode_value(value)?)),
                                None => Change::MemberTombstone(member),
                            };
                            (key.group_id.into_owned(), change)
                        }
                        $target_epoch_key::RECORD_TYPE => {
                            let key: $target_epoch_key<'_> = decode_key(key)?;
                            let change = match value {
                                Some(value) => {
                                    let value: $target_epoch_value = decode_value(value)?;
                                    Change::TargetEpoch(value.assignment_epoch)
                                }
                                None => Change::TargetEpochTombstone,
                            };
                            (key.group_id.into_owned(), change)
                        }
                        $target_key::RECORD_TYPE => {
                            let key: $target_key<'_> = decode_key(key)?;
                            let member = key.member_id.into_owned();
                            let change = match value {
                                Some(value) => {
                                    let value: $target_value = decode_value(value)?;
                                    let partitions = value.topic_partitions.into_iter();
                                    Change::Target(
                                        member,
                                        assignment(partitions.map(|topic| (topic.topic_id, topic.partitions))),
                                    )
                                }
                                None => Change::TargetTombstone(member),
                            };
                            (key.group_id.into_owned(), change)
                        }
                        $current_key::RECORD_TYPE => {
                            let key: $current_key<'_> = decode_key(key)?;
                            let member = key.member_id.into_owned();
                            let change = match value {
                                Some(value) => Change::Current(member, $decode_current(decode_value(value)?)),
                                None => Change::CurrentTombstone(member),
                            };
                            (key.group_id.into_owned(), change)
                        }
                        _ => {
                            let read = $specific::read(record_type, key, value)?;
                            return Ok(read.map(|(group, change)| (group, Change::Specific(change))));
                        }
                    };
                    Ok(Some(read))
                }
            }
        };
    };
}
pub(super) use impl_change_codec;
