//! Reads the topic `_schemas` into a node's memory (G8, G10).
//!
//! Invariant: a published [`View`] has all records up to a high watermark that the leader has reported.

use std::sync::Arc;
use std::time::Duration;

use engine::node::schema_log::{self, LogReply, LogRequest, Page, ReadPosition, TOPIC, Writer};
use engine_metadata::schema_ids::MAX_RESERVED_END;
use wire::protocol::ApiError;

use crate::error::Error;
use crate::state::State;

/// The most redirects that one read follows.
const MAX_REDIRECTS: usize = 3;

/// A node's connections to the brokers of its cluster.
pub trait Brokers {
    /// Sends a CorelogSchemas request once, to the node's own broker if `broker` is `None`. Returns the reply and the
    /// batches of the response. A lost connection is a retriable error.
    fn call(
        &self,
        broker: Option<i32>,
        request: &LogRequest,
        batch: &[u8],
    ) -> impl Future<Output = Result<(LogReply, Vec<u8>), ApiError>>;

    /// Returns the time since some fixed point, by a monotonic clock.
    fn now(&self) -> Duration;
}

/// The receiver of a [`Follower`]'s results.
pub trait Publisher {
    /// Replaces the node's view. `None` withdraws it, because its records may no longer be in the log.
    fn publish(&self, view: Option<Arc<View>>);

    /// Charges the memory of the follower's state, in place of the previous charge.
    ///
    /// # Errors
    /// If the state may not be so large.
    fn charge(&self, bytes: usize) -> Result<(), Error>;
}

/// The contents of the registry at one offset.
#[derive(Debug, Default)]
pub struct View {
    pub(crate) state: State,
    /// The last page that was read, or `None` if the topic does not exist.
    pub(crate) page: Option<Page>,
    /// The broker that has sent the page, or `None` for the node's own.
    pub(crate) leader: Option<i32>,
}

impl View {
    /// Returns true if a version of `subject` has the schema `id`. A soft-deleted version counts.
    pub fn contains(&self, subject: &str, id: i32) -> bool {
        self.state.has_user(id, subject)
    }

    /// Returns true if the topic existed when the view was read.
    pub fn has_topic(&self) -> bool {
        self.page.is_some()
    }

    /// Reserves the ids that have entered the topic without a reservation: from another registry, through a mirror, or
    /// at level 1 (G11). Sends nothing if there are none.
    ///
    /// # Errors
    /// If the controller has not confirmed the reservation.
    pub(crate) async fn reserve_used_ids(&self, brokers: &impl Brokers) -> Result<(), ApiError> {
        self.reserve_ids(brokers, self.state.used_ids_end()).await
    }

    /// Reserves the ids below `end` in the metadata, unless they are reserved.
    pub(crate) async fn reserve_ids(&self, brokers: &impl Brokers, end: i64) -> Result<(), ApiError> {
        if planted!(RegistryReservesNoIds) {
            return Ok(());
        }
        let is_short = |page: &&Page| page.reserved_ids.end.max(1) < end.min(MAX_RESERVED_END);
        let Some(page) = self.page.as_ref().filter(is_short) else { return Ok(()) };
        self.request_reservation(brokers, page, end).await
    }

    async fn request_reservation(&self, brokers: &impl Brokers, page: &Page, end: i64) -> Result<(), ApiError> {
        let request = LogRequest::ReserveIds { topic_id: page.end.topic_id.clone(), end };
        brokers.call(self.leader, &request, &[]).await.map(drop)
    }
}

/// A node's reader of the topic.
#[derive(Debug)]
pub struct Follower {
    state: State,
    position: ReadPosition,
    /// The last page. The state continues only with a page of the same history.
    page: Option<Page>,
    leader: Option<i32>,
    /// A time at which the state was empty or had all records.
    complete_at: Duration,
    /// True once the state has reached the end of the log since it was last empty.
    has_loaded: bool,
    /// The id of the last topic whose first reservation this follower has made.
    reserved_topic_id: Option<String>,
}

impl Default for Follower {
    fn default() -> Follower {
        Follower {
            state: State::default(),
            position: ReadPosition::START,
            page: None,
            leader: None,
            complete_at: Duration::ZERO,
            has_loaded: false,
            reserved_topic_id: None,
        }
    }
}

pub(crate) fn describe(error: &ApiError) -> String {
    error.message.as_deref().unwrap_or(error.error.name()).trim_end_matches('.').to_owned()
}

impl Follower {
    /// Reserves the ids of `view` that have no reservation (G11). The registry's own topic makes one reservation even
    /// if it needs no id, because the controller protects the topic from deletion until then.
    ///
    /// # Errors
    /// If the controller has not confirmed the reservation.
    pub async fn reserve_used_ids(&mut self, view: &View, brokers: &impl Brokers) -> Result<(), ApiError> {
        let needs_first = |page: &&Page| {
            page.writer == Writer::Corelog
                && page.reserved_ids.start == page.reserved_ids.end
                && self.reserved_topic_id.as_ref() != Some(&page.end.topic_id)
        };
        let Some(page) = view.page.as_ref().filter(needs_first) else { return view.reserve_used_ids(brokers).await };
        view.request_reservation(brokers, page, view.state.used_ids_end()).await?;
        self.reserved_topic_id = Some(page.end.topic_id.clone());
        Ok(())
    }

    /// Reads to the end of the topic, and publishes the view. It has every change that was acknowledged before the call.
    ///
    /// # Errors
    /// If the leader is unavailable, or the state is too large. The next call continues where this one has stopped.
    pub async fn catch_up(&mut self, brokers: &impl Brokers, publisher: &impl Publisher) -> Result<Arc<View>, Error> {
        let started_at = brokers.now();
        let unavailable = |reason: &str| Error::unavailable(format!("The registry cannot read {TOPIC}: {reason}."));
        let mut redirects = 0;
        let mut has_reloaded = false;
        loop {
            publisher.charge(self.state.bytes).inspect_err(|_| self.reset(started_at, publisher))?;
            let asked = self.leader.take();
            let response = brokers.call(asked, &LogRequest::Read(self.position), &[]).await;
            let (page, bytes) = match response.map_err(|error| unavailable(&describe(&error)))? {
                (LogReply::Page(page), bytes) => (page, bytes),
                (LogReply::NoTopic, _) => {
                    self.reset(started_at, publisher);
                    break;
                }
                (LogReply::Redirect(leader), _) if redirects < MAX_REDIRECTS => {
                    redirects += 1;
                    self.leader = Some(leader);
                    continue;
                }
                _ => return Err(unavailable("the brokers do not agree on its leader")),
            };
            self.leader = asked;
            let is_continued = self.is_continued_by(&page, started_at);
            let before = self.position;
            let conflicts = self.state.conflicts;
            if is_continued {
                let apply = |_, key: Option<&[u8]>, value: Option<&[u8]>| self.state.apply(key, value);
                let applied = schema_log::for_each_record(&page, &bytes, &mut self.position, apply);
                self.page = Some(page.clone());
                applied.map_err(|reason| Error::new(50001, reason))?;
            }
            // Compaction may have removed the tombstone that had freed the id.
            if !is_continued || self.has_loaded && self.state.conflicts > conflicts {
                self.reset(started_at, publisher);
                if std::mem::replace(&mut has_reloaded, true) {
                    return Err(unavailable("its log keeps changing"));
                }
            } else if self.position.offset >= page.end.offset {
                break;
            } else if self.position == before {
                return Err(unavailable(&format!("its leader returns no records at offset {}", before.offset)));
            }
        }
        publisher.charge(self.state.bytes).inspect_err(|_| self.reset(started_at, publisher))?;
        self.complete_at = started_at;
        self.has_loaded = true;
        self.state.index_parsed();
        let view = Arc::new(View { state: self.state.clone(), page: self.page.clone(), leader: self.leader });
        publisher.publish(Some(view.clone()));
        Ok(view)
    }

    /// Returns false if the state may have records that the log does not have, or may have missed a tombstone.
    fn is_continued_by(&mut self, page: &Page, now: Duration) -> bool {
        let Some(last) = self.page.as_ref().filter(|_| self.position != ReadPosition::START) else {
            self.complete_at = now;
            return !page.has_diverged;
        };
        let max_pause = Duration::from_millis(page.delete_retention_ms.max(0) as u64 / 2);
        let may_have_missed = page.end.offset > self.position.offset && now > self.complete_at + max_pause;
        let history = |page: &Page| (page.end.topic_id.clone(), page.losses.clone(), page.mirrored_since_ms);
        !page.has_diverged && !may_have_missed && history(last) == history(page)
    }

    fn reset(&mut self, now: Duration, publisher: &impl Publisher) {
        if self.page.is_some() {
            publisher.publish(None);
            // An empty state always fits.
            drop(publisher.charge(0));
        }
        *self = Follower { leader: self.leader, complete_at: now, ..Follower::default() };
    }
}
