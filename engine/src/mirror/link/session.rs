//! The client's side of an incremental fetch session (KIP-227).
//!
//! Invariant: a response yields each partition at most once, and only partitions that the session has.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use engine_client::error::check;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, ForgottenTopic};
use wire::protocol::{ErrorCode, Uuid};

use crate::mirror::source::{Frame, SourceConnection};

/// The last version of Fetch that names topics.
const MAX_NAMED_VERSION: i16 = 12;
/// The least bytes that a Fetch allows one partition, unless the whole Fetch is smaller.
const MIN_PARTITION_BYTES: usize = 1 << 20;

/// The name of a topic and the index of a partition.
pub(super) type Key = (Rc<str>, i32);

/// The parameters of one partition's fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The source's id of the topic, or zero.
    pub topic_id: Uuid,
    pub offset: i64,
    pub current_epoch: i32,
}

/// One partition of a response.
pub(super) struct FetchedPartition {
    pub key: Key,
    pub error: i16,
    pub start: i64,
    pub stable_end: i64,
    pub end: i64,
    pub records: Bytes,
}

pub(super) struct Response {
    pub partitions: Vec<FetchedPartition>,
    /// True if the partitions that are left out are unchanged.
    pub is_complete: bool,
    pub throttle: Duration,
    pub frame: Frame,
}

#[derive(Default)]
pub(super) struct FetchSession {
    wanted: BTreeMap<Key, Wanted>,
    /// The partitions that have changed since the last request. A partition that is no longer wanted has its topic id.
    changed: BTreeMap<Key, Uuid>,
    /// The names of the topics that have been wanted since the last full request, by id.
    names: BTreeMap<Uuid, Rc<str>>,
    /// The id that the source has given the session, or 0.
    id: i32,
    /// The epoch of the next request. With 0, it lists all partitions and replaces the session.
    epoch: i32,
    full_requests: usize,
}

impl FetchSession {
    pub(super) fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Adds, changes or removes a partition.
    pub(super) fn set(&mut self, key: &Key, wanted: Option<Wanted>) {
        let before = match wanted {
            Some(wanted) => self.wanted.insert(key.clone(), wanted),
            None => self.wanted.remove(key),
        };
        let Some(Wanted { topic_id, .. }) = wanted.or(before).filter(|_| before != wanted) else { return };
        let unsent = self.changed.insert(key.clone(), topic_id);
        // The source would report nothing about a partition that has left and returned, if it looks unchanged.
        let has_returned = before.is_none() && unsent.is_some();
        if has_returned || topic_id.is_zero() && !self.names.contains_key(&topic_id) {
            self.epoch = 0;
        }
        self.names.entry(topic_id).or_insert_with(|| key.0.clone());
    }

    fn request(&mut self, max_bytes: usize, wait: Duration) -> FetchRequest<'static> {
        let changed = std::mem::take(&mut self.changed);
        let mut listed = Vec::new();
        let mut forgotten = Vec::new();
        if self.epoch == 0 {
            self.names = self.wanted.iter().map(|((name, _), it)| (it.topic_id, name.clone())).collect();
            listed.extend(&self.wanted);
            // Only the first partition with records may exceed its limit, so each must come first at times.
            self.full_requests = (self.full_requests + 1) % listed.len();
            listed.rotate_left(self.full_requests);
        } else {
            for (key, topic_id) in &changed {
                match self.wanted.get_key_value(key) {
                    Some(entry) => listed.push(entry),
                    None => forgotten.push((key, *topic_id)),
                }
            }
        }
        let partition_max_bytes = (max_bytes / self.wanted.len()).max(MIN_PARTITION_BYTES).min(max_bytes) as i32;
        let partition = |(key, wanted): &(&Key, &Wanted)| FetchPartition {
            partition: key.1,
            current_leader_epoch: wanted.current_epoch,
            fetch_offset: wanted.offset,
            partition_max_bytes,
            ..Default::default()
        };
        let topics = listed.chunk_by(|one, next| one.0.0 == next.0.0).map(|all| FetchTopic {
            topic: all[0].0.0.to_string().into(),
            topic_id: all[0].1.topic_id,
            partitions: all.iter().map(partition).collect(),
        });
        let forgotten =
            forgotten.chunk_by(|one, next| one.0.0 == next.0.0 && one.1 == next.1).map(|all| ForgottenTopic {
                topic: all[0].0.0.to_string().into(),
                topic_id: all[0].1,
                partitions: all.iter().map(|(key, _)| key.1).collect(),
            });
        FetchRequest {
            max_wait_ms: wait.as_millis() as i32,
            min_bytes: 1,
            max_bytes: max_bytes as i32,
            session_id: self.id,
            session_epoch: self.epoch,
            topics: topics.collect(),
            forgotten_topics_data: forgotten.collect(),
            ..Default::default()
        }
    }

    /// Fetches at most `max_bytes` as a `read_uncommitted` consumer. The session must not be empty.
    pub(super) async fn fetch(
        &mut self,
        connection: &mut SourceConnection,
        max_version: i16,
        max_bytes: usize,
        wait: Duration,
    ) -> Result<Response> {
        let request = self.request(max_bytes, wait);
        let version =
            if self.names.contains_key(&Uuid::ZERO) { max_version.min(MAX_NAMED_VERSION) } else { max_version };
        let frame = connection.exchange(&request, version).await?;
        let mut partitions = Vec::new();
        let read = connection.read::<FetchRequest<'_>, _>(&frame, |response| {
            let throttle = Duration::from_millis(response.throttle_time_ms.max(0) as u64);
            let was_full = self.epoch == 0;
            let is_lost = matches!(
                ErrorCode::from_code(response.error_code),
                Some(
                    ErrorCode::FetchSessionIdNotFound
                        | ErrorCode::InvalidFetchSessionEpoch
                        | ErrorCode::FetchSessionTopicIdError
                )
            );
            if is_lost && !was_full {
                self.id = 0;
                self.epoch = 0;
                return Ok((false, throttle));
            }
            check(response.error_code)?;
            self.id = response.session_id;
            self.epoch = if self.id == 0 { 0 } else { self.epoch.checked_add(1).unwrap_or(1) };
            let mut seen = BTreeSet::new();
            for topic in &response.responses {
                let name = match version > MAX_NAMED_VERSION {
                    true => self.names.get(&topic.topic_id).cloned(),
                    false => Some(Rc::from(&*topic.topic)),
                };
                let Some(name) = name else { continue };
                for it in &topic.partitions {
                    let entry = self.wanted.get_key_value(&(name.clone(), it.partition_index));
                    let is_topic = |wanted: &Wanted| version <= MAX_NAMED_VERSION || wanted.topic_id == topic.topic_id;
                    let Some((key, _)) = entry.filter(|(key, wanted)| is_topic(wanted) && seen.insert(*key)) else {
                        continue;
                    };
                    let records = it.records.as_ref().and_then(|records| records.slices().next()).unwrap_or_default();
                    partitions.push(FetchedPartition {
                        key: key.clone(),
                        error: it.error_code,
                        start: it.log_start_offset,
                        stable_end: it.last_stable_offset,
                        end: it.high_watermark,
                        records: frame.bytes.slice_ref(records),
                    });
                }
            }
            // A throttled response is empty although partitions have changed.
            let is_complete = throttle.is_zero() && (!was_full || partitions.len() == self.wanted.len());
            if was_full && !is_complete {
                self.epoch = 0;
            }
            Ok((is_complete, throttle))
        });
        let (is_complete, throttle) = read?;
        Ok(Response { partitions, is_complete, throttle, frame })
    }
}
