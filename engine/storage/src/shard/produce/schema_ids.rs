//! Checks that the schema ids of a produced batch belong to the subjects of its topic (schema registry G21).
//!
//! The node's registry runs on other threads. A shard remembers the ids that the registry has confirmed, so most batches
//! take no lock.
//!
//! Invariant: a batch is rejected for an id only if the registry has caught up after the batch arrived.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_runtime::io::Instant;
use wire::protocol::Uuid;
use wire::record::{Checked, RecordPart, Rejected, UsedSchemaId};

use crate::shard::context::ShardContext;

/// The most ids that a shard remembers.
const MAX_CONFIRMED_IDS: usize = 4096;
/// How long a shard relies on a confirmation. A permanently deleted id is rejected after at most twice this time.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(10);
/// How long a batch waits for the registry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node's schema registry, as its shards see it. No method may block.
pub trait SubjectIds: Send + Sync {
    /// Returns true if a version of `subject` has the schema `id`, as far as the registry has read its topic.
    fn contains(&self, subject: &str, id: i32) -> bool;

    /// Makes the registry read its topic to the end. Returns a ticket for [`SubjectIds::has_caught_up`].
    fn start_catching_up(&self) -> u64;

    /// Returns true once a read that began after `ticket` was issued has reached the end of the topic.
    fn has_caught_up(&self, ticket: u64) -> bool;
}

/// One shard's validation of schema ids.
pub struct SchemaIdValidator {
    context: Rc<ShardContext>,
    registry: OnceCell<Arc<dyn SubjectIds>>,
    /// The confirmed ids, by topic id.
    confirmed: RefCell<BTreeSet<(Uuid, RecordPart, i32)>>,
    expires_at: Cell<Instant>,
}

impl SchemaIdValidator {
    pub(in crate::shard) fn new(context: &Rc<ShardContext>) -> SchemaIdValidator {
        SchemaIdValidator {
            context: context.clone(),
            registry: OnceCell::new(),
            confirmed: RefCell::default(),
            expires_at: Cell::default(),
        }
    }

    /// Sets the registry. Until then, every batch with a schema id times out. Only the first call counts.
    pub fn connect(&self, registry: Arc<dyn SubjectIds>) {
        self.registry.get_or_init(|| registry);
    }

    /// Returns the rejection for the first schema id of a valid batch that the registry does not confirm.
    #[inline]
    pub(super) fn find_unknown(&self, topic_id: Uuid, verdict: &Result<Checked, Rejected>) -> Option<Rejected> {
        let ids = verdict.as_ref().ok()?.schema_ids();
        ids.iter().find_map(|used| self.confirm(topic_id, used).err())
    }

    fn confirm(&self, topic_id: Uuid, used: &UsedSchemaId) -> Result<(), Rejected> {
        let mut confirmed = self.confirmed.borrow_mut();
        let now = self.context.io.coarse_now();
        if now >= self.expires_at.get() || confirmed.len() >= MAX_CONFIRMED_IDS {
            confirmed.clear();
            self.expires_at.set(now + CONFIRMATION_LIFETIME);
            self.registry.get().inspect(|registry| _ = registry.start_catching_up());
        }
        let key = (topic_id, used.part, used.id);
        if confirmed.contains(&key) {
            return Ok(());
        }
        let image = self.context.image();
        let topic = image.topics.get(&topic_id).map_or("", |topic| &topic.name);
        let subject = format!("{topic}-{}", used.part.name());
        if !self.registry.get().is_some_and(|registry| registry.contains(&subject, used.id)) {
            return Err(Rejected::for_schema_id(used, &subject));
        }
        confirmed.insert(key);
        Ok(())
    }

    /// Waits until the registry has read its topic to the end. Returns false if that takes too long, or until after
    /// `deadline`.
    pub(super) async fn catch_up(&self, deadline: Instant) -> bool {
        let io = &self.context.io;
        let deadline = deadline.min(io.now() + CATCH_UP_TIMEOUT);
        let ticket = self.registry.get().map(|registry| (registry, registry.start_catching_up()));
        let mut interval = MIN_POLL_INTERVAL;
        while io.now() < deadline {
            io.sleep(interval).await;
            if ticket.is_some_and(|(registry, ticket)| registry.has_caught_up(ticket)) {
                return true;
            }
            interval = MAX_POLL_INTERVAL.min(2 * interval);
        }
        false
    }
}
