//! Defines and encodes the log records that consumer groups, share groups and streams groups have in common.
//!
//! All three store the same five records, under different Kafka schemas: group epoch, member metadata, target
//! assignment epoch, target assignment and current assignment. In [`Change`], `K`, `D` and `S` are the `Key`, `Details`
//! and `Specific` of a [`Protocol`](super::membership::Protocol).

use bytes::Bytes;
use wire::protocol::value::encode_value;

use super::membership::{CurrentAssignment, MemberMetadata, Partitions};

/// A change to a group, stored as one log record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change<K, D, S> {
    /// Sets the group epoch and the hash of the subscribed topics.
    Group {
        /// The group epoch. It increases with every change of members, subscriptions or subscribed topics.
        epoch: i32,
        /// The hash of the subscribed topics' metadata.
        hash: i64,
        /// When the group lost its last member, in milliseconds since the Unix epoch. `None` if the group has members,
        /// or if the cluster does not store that time.
        empty_since: Option<i64>,
    },
    /// Deletes the group.
    GroupTombstone,
    /// Sets a member's identity and subscription.
    Member(String, MemberMetadata<D>),
    /// Deletes a member.
    MemberTombstone(String),
    /// Sets the group epoch for which the target assignment was computed.
    TargetEpoch(i32),
    /// Deletes the target assignment epoch.
    TargetEpochTombstone,
    /// Sets a member's target assignment.
    Target(String, Partitions<K>),
    /// Deletes a member's target assignment.
    TargetTombstone(String),
    /// Sets a member's current assignment.
    Current(String, CurrentAssignment<K>),
    /// Deletes a member's current assignment.
    CurrentTombstone(String),
    /// A record or tombstone that exists only for one type of group.
    Specific(S),
}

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
pub(super) fn value<'a, V: wire::protocol::Message<'a>>(value: &V) -> Option<Bytes> {
    Some(encode_value(value, 0).expect(STRINGS_FIT))
}

/// Collects partitions into an assignment, skipping topics without partitions.
pub(super) fn assignment<K: Ord>(partitions: impl Iterator<Item = (K, Vec<i32>)>) -> Partitions<K> {
    let mut all = Partitions::new();
    for (key, partitions) in partitions.filter(|(_, partitions)| !partitions.is_empty()) {
        all.entry(key).or_default().extend(partitions);
    }
    all
}

/// Lists an assignment by topic id as values of `$topic`, one of the generated types with the fields `topic_id` and
/// `partitions`. With `$topics`, it also sets `topic_name`, and leaves out deleted topics.
macro_rules! list_partitions {
    ($assignment:expr, $topic:ident) => {
        Vec::from_iter(
            $assignment.iter().map(|(id, all)| $topic { topic_id: *id, partitions: all.iter().copied().collect() }),
        )
    };
    ($assignment:expr, $topic:ident, $topics:expr) => {
        Vec::from_iter($assignment.iter().filter_map(|(id, all)| {
            let topic_name = $topics.name(*id)?.to_owned().into();
            Some($topic { topic_id: *id, topic_name, partitions: all.iter().copied().collect() })
        }))
    };
}
pub(super) use list_partitions;

/// Generates `target_value` and `target_of` for a type of group whose targets are partitions by topic id.
macro_rules! impl_partition_targets {
    ($value:ident, $topic:ident) => {
        fn target_value(target: &$crate::group::assignor::Assignment) -> $value {
            $value { topic_partitions: $crate::group::records::list_partitions!(target, $topic) }
        }

        fn target_of(value: $value) -> $crate::group::assignor::Assignment {
            assignment(value.topic_partitions.into_iter().map(|topic| (topic.topic_id, topic.partitions)))
        }
    };
}
pub(super) use impl_partition_targets;

/// Generates the conversion between group state changes and log records, for one type of group. It adds an
/// encoder, `record`, and a decoder, `read`, to the calling module's `Change` type alias.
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
        target: ($target_key:ident, $encode_target:ident, $decode_target:ident),
        current: ($current_key:ident, $encode_current:ident, $decode_current:ident),
        specific: $specific:ident,
    ) => {
        // The block keeps the imports and helper functions out of the calling module.
        const _: () = {
            use bytes::Bytes;
            use wire::protocol::value::{decode_key, decode_value, encode_key};
            use wire::protocol::{DecodeError, RecordData};
            use $crate::Record;
            use $crate::group::records::{STRINGS_FIT, value};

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
                        Change::Group { epoch, hash, empty_since } => {
                            let empty_since = empty_since.unwrap_or(-1);
                            (
                                group_key(group),
                                value(&$group_value { epoch: *epoch, metadata_hash: *hash, empty_since }),
                            )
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
                        Change::Target(member, target) => (target_key(group, member), value(&$encode_target(target))),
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
                                    let empty_since = Some(value.empty_since).filter(|time| *time >= 0);
                                    Change::Group { epoch: value.epoch, hash: value.metadata_hash, empty_since }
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
                                Some(value) => Change::Target(member, $decode_target(decode_value(value)?)),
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

/// Generates the methods of a [`Protocol`](super::membership::Protocol) that connect it to `Group::$variant` and to the
/// codec of `impl_change_codec`.
macro_rules! impl_conversions {
    ($variant:ident) => {
        fn of(group: &mut Group) -> Option<&mut Membership<Self>> {
            if let Group::$variant(group) = group { Some(group) } else { None }
        }

        fn into_group(membership: Membership<Self>) -> Group {
            Group::$variant(membership)
        }

        fn record(change: &Change, group: &str) -> $crate::Record {
            change.record(group)
        }

        fn read(
            kind: i16,
            key: &[u8],
            value: Option<&[u8]>,
        ) -> Result<Option<(String, Change)>, wire::protocol::DecodeError> {
            Change::read(kind, key, value)
        }
    };
}
pub(super) use impl_conversions;
