//! Validates produced batches on the core that has received them, before they go to the shard that owns their
//! partition. The connections of a hot partition thus share its checksums and decompression among their cores.
//!
//! The verdict travels with the batch, and names the rules of this core's image. The owner validates the batch again
//! only if its own rules differ. Everything that depends on the log stays with the owner, including the append time.
//!
//! These batches are passed on without a verdict, and the owner validates them:
//! - A small uncompressed batch, whose validation costs less than sending a verdict.
//! - An oversized batch, because one permit covers its validation and the journal's copy.
//! - A batch whose recompressed form does not fit into this core's memory for requests.
//! - A batch for a partition that this broker does not lead, which the owner will probably reject unread.
//!
//! Invariants:
//! - Batches leave in the order in which they arrived, for each connection and partition.
//! - Only the owner answers a batch. A batch that times out here also goes to the owner, which must learn of each
//!   retriable rejection before it sees the producer's next batch.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use engine_metadata::configs::effective::TopicConfigResolver;
use engine_metadata::image::Topic;
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{self, BYTES_PER_COST, Io, TIME_SLICE, YieldBudget};
use engine_runtime::memory::{Class, MemoryBudget};
use wire::protocol::{ErrorCode, Uuid};
use wire::record::{Checked, TopicRules};

use super::oversized;
use super::slow_path::{BatchCounts, SlowBatch, SlowPath};
use super::validator::{Outcome, Unfinished, Validator};
use crate::shard::PublishedImage;
use crate::shard::message::Origin;
use crate::shard::message::exchange::{Exchange, MAX_IDLE_CAPACITY, Prevalidation, ProduceBatch};
use crate::shard::partition::{BatchRules, PartitionName, is_compressed, topic_rules};

/// The size in bytes from which an uncompressed batch is validated on the receiving core.
const MIN_UNCOMPRESSED_BYTES: usize = 8 * 1024;
/// The most topics with configs of their own whose rules a core keeps. The owners validate the batches of other topics.
const MAX_CACHED_TOPICS: usize = 1024;
/// The CPU cost of deriving a topic's rules from its configs, in the units of [`YieldBudget`].
const RESOLUTION_COST: usize = 50;

/// The validation rules of the topics in one image, derived on first use.
#[derive(Default)]
struct RulesCache {
    image_offset: i64,
    /// By topic id. The key `None` stands for all topics without configs of their own.
    rules: BTreeMap<Option<Uuid>, TopicRules>,
}

/// The batches that this core has received for the partitions of other shards.
pub struct Prevalidator {
    settings: Arc<Settings>,
    image: PublishedImage,
    /// The core's shard, if it has one, uses the same validator.
    pub(in crate::shard) validator: Rc<Validator>,
    exchange: Rc<Exchange>,
    queue: RefCell<VecDeque<ProduceBatch>>,
    notify: Notify,
    slow_path: SlowPath,
    /// The batches that have not been passed on yet, whether in `queue` or on the slow path.
    held: BatchCounts,
    cache: RefCell<RulesCache>,
    /// The cost of filling `cache` that no task has accounted for yet.
    unspent_cost: Cell<usize>,
}

impl Prevalidator {
    /// Creates the prevalidator of a core, which takes the rules from `image`.
    pub fn new(
        io: &Io,
        memory_budget: &MemoryBudget,
        settings: &Arc<Settings>,
        image: &PublishedImage,
        exchange: &Rc<Exchange>,
    ) -> Prevalidator {
        Prevalidator {
            settings: settings.clone(),
            image: image.clone(),
            validator: Rc::new(Validator::new(io, memory_budget)),
            exchange: exchange.clone(),
            queue: RefCell::default(),
            notify: Notify::default(),
            slow_path: SlowPath::default(),
            held: BatchCounts::default(),
            cache: RefCell::default(),
            unspent_cost: Cell::new(0),
        }
    }

    /// Starts the prevalidator's task.
    pub fn start(self: &Rc<Self>) {
        self.validator.io.spawn(io::Class::Foreground, self.clone().run());
    }

    /// Returns true if a batch for another shard must go through [`Prevalidator::enqueue`]: it is worth validating
    /// here, or must not overtake a batch that is.
    #[inline]
    pub fn wants(&self, batch: &ProduceBatch) -> bool {
        is_worth_validating(batch) || self.held.has_predecessor(batch)
    }

    /// Queues a batch, which is later sent to its shard.
    pub fn enqueue(&self, batch: ProduceBatch) {
        self.held.add(&batch);
        let mut queue = self.queue.borrow_mut();
        queue.push_back(batch);
        if queue.len() == 1 {
            self.notify.notify();
        }
    }

    /// Task that validates the queued batches. Never returns.
    async fn run(self: Rc<Self>) {
        let yield_budget = YieldBudget::new(&self.validator.io);
        loop {
            let batch = self.notify.wait_until(|| self.queue.borrow_mut().pop_front()).await;
            yield_budget.spend(1 + batch.part.records.len() / BYTES_PER_COST).await;
            let cost = self.process(batch).await;
            yield_budget.spend(cost + self.unspent_cost.take()).await;
            if self.queue.borrow().is_empty() {
                self.queue.borrow_mut().shrink_to(MAX_IDLE_CAPACITY);
            }
        }
    }

    /// Passes a batch on, or moves it to the slow path. Returns the CPU cost beyond that of its size on the wire.
    async fn process(self: &Rc<Self>, mut batch: ProduceBatch) -> usize {
        if self.slow_path.unfinished.has_predecessor(&batch) {
            self.move_to_slow_path(batch, None);
            return 0;
        }
        let Some(rules) = self.rules_for(&batch) else {
            self.forward(batch);
            return 0;
        };
        let now_ms = self.validator.io.wall_clock_ms();
        let outcome = if rules.is_cheap_to_validate(&batch.part) {
            self.validator.check_cheap(rules, &batch, now_ms)
        } else if self.slow_path.has_task(batch.origin) {
            // A connection with a batch on the slow path probably sends more of the same.
            self.move_to_slow_path(batch, None);
            return 0;
        } else {
            match self.validator.attempt(rules, &batch, now_ms).await {
                Ok(outcome) => outcome,
                Err(unfinished) => {
                    self.move_to_slow_path(batch, Some(unfinished));
                    return TIME_SLICE;
                }
            }
        };
        let cost = outcome.cost;
        self.attach(&mut batch, outcome);
        self.forward(batch);
        cost
    }

    fn move_to_slow_path(self: &Rc<Self>, batch: ProduceBatch, unfinished: Option<Unfinished>) {
        let origin = batch.origin;
        if self.slow_path.push(batch, unfinished, &self.validator) {
            self.validator.io.spawn(io::Class::Foreground, self.clone().run_slow_path(origin));
        }
    }

    /// Task that validates and passes on the slow batches of one connection, until it has none.
    async fn run_slow_path(self: Rc<Self>, origin: Origin) {
        let io = &self.validator.io;
        let yield_budget = YieldBudget::new(io);
        while let Some(SlowBatch { mut batch, turn: _turn, mut validation }) = self.slow_path.next(origin).await {
            yield_budget.spend(1 + self.unspent_cost.take()).await;
            if validation.is_none()
                && let Some(rules) = self.rules_for(&batch)
            {
                // Each validation starts with a whole time slice.
                io.yield_now().await;
                validation = Some(self.validator.start_slow(rules, &batch).await);
            }
            if let Some(validation) = validation {
                match self.validator.finish_slow(validation, batch.deadline).await {
                    Some(outcome) => self.attach(&mut batch, outcome),
                    None => batch.reject_retriable(ErrorCode::RequestTimedOut),
                }
            }
            self.slow_path.unfinished.remove(&batch);
            self.forward(batch);
        }
    }

    /// Returns the rules with which this core validates `batch`, or `None` if the owner has to validate it.
    fn rules_for(&self, batch: &ProduceBatch) -> Option<BatchRules> {
        let budget = &self.validator.memory_budget;
        let records = &batch.part.records;
        if !is_worth_validating(batch) || records.len() > budget.oversized_bytes() {
            return None;
        }
        let id = batch.part.id;
        let image = self.image.borrow();
        let topic = image.topics.get(&id.topic_id)?;
        if topic.partitions.get(id.partition as usize)?.leader != self.settings.node_id {
            return None;
        }
        let rules = BatchRules {
            topic: self.topic_rules(&image, topic)?,
            name: PartitionName::InTopic(topic.clone(), id.partition),
        };
        let is_memory_short = budget.has_waiters(Class::Requests) && rules.recompresses(&batch.part);
        (!is_memory_short && !oversized::is_oversized(records, &rules.topic, budget)).then_some(rules)
    }

    /// Returns the rules of a topic of `image`, or `None` if the cache is full.
    fn topic_rules(&self, image: &MetadataImage, topic: &Topic) -> Option<TopicRules> {
        let mut cache = self.cache.borrow_mut();
        if cache.image_offset != image.offset {
            *cache = RulesCache { image_offset: image.offset, rules: BTreeMap::new() };
        }
        let key = (!topic.configs.is_empty()).then_some(topic.id);
        if let Some(rules) = cache.rules.get(&key) {
            return Some(rules.clone());
        }
        if key.is_some() && cache.rules.len() >= MAX_CACHED_TOPICS {
            return None;
        }
        self.unspent_cost.update(|cost| cost + RESOLUTION_COST);
        let config = TopicConfigResolver::new(image.broker_values(&self.settings)).resolve(&topic.configs);
        Some(cache.rules.entry(key).or_insert(topic_rules(&config)).clone())
    }

    /// Gives `batch` the verdict in `outcome`, unless memory is short. A recompressed batch is charged to its request.
    fn attach(&self, batch: &mut ProduceBatch, outcome: Outcome) {
        if outcome.needs_more_memory() {
            return;
        }
        let bytes = outcome.verdict.as_ref().map_or(0, Checked::recompressed_bytes);
        if bytes > 0 {
            let Some(memory) = self.validator.memory_budget.try_reserve(Class::Requests, bytes) else { return };
            self.exchange.hold(batch.reply_to, memory);
        }
        batch.prevalidation = Some(Box::new(Prevalidation::Verdict(outcome.rules, outcome.verdict)));
    }

    fn forward(&self, batch: ProduceBatch) {
        self.held.remove(&batch);
        // The outbox is sent when this task yields, even if it is full before.
        self.exchange.send_batch(batch);
    }
}

#[inline]
fn is_worth_validating(batch: &ProduceBatch) -> bool {
    batch.prevalidation.is_none() && (batch.part.records.len() >= MIN_UNCOMPRESSED_BYTES || is_compressed(&batch.part))
}
