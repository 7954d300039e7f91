//! All that is at rest is read once in `log.scrub.interval.ms`, evenly, behind everything else.
//!
//! A range that is damaged, and that no other replica makes up for, is told in the log and in a figure; whoever reads there is answered CORRUPT_MESSAGE, and all others
//! as always. What a look is, [`crate::log::maintenance::scrub`] says.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use crate::io::{Pace, RateLimiter, seconds};
use crate::limits::SCRUB_BYTES_PER_SECOND;
use crate::log::PartitionId;
use crate::log::maintenance::scrub::{self, Looked};
use crate::log::partition::SharedLog;
use crate::shard::context::ShardContext;
use crate::shard::replicas::repairs::Repairs;
use crate::shard::storage::LogStore;

/// What the last look at each log has found.
type Damage = BTreeMap<PartitionId, Vec<Range<i64>>>;

/// How long a lack, or a broker that is not to look at all, is left alone.
const PAUSE: Duration = Duration::from_mins(1);

/// Verifies the checksums of stored segments in the background and requests the repair of corrupt ranges.
pub(crate) struct Scrubber {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    repairs: Rc<Repairs>,
}

impl Scrubber {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, repairs: &Rc<Repairs>) -> Scrubber {
        Scrubber { context: context.clone(), store: store.clone(), repairs: repairs.clone() }
    }

    /// Reads through all logs, again and again.
    pub(in crate::shard) async fn keep_scrubbing(self: Rc<Self>) {
        let mut damage = Damage::new();
        loop {
            let interval_ms =
                self.context.image().broker_values(&self.context.settings).number("log.scrub.interval.ms");
            let Ok(interval) = u64::try_from(interval_ms).map(Duration::from_millis) else {
                self.context.io.sleep(PAUSE).await;
                continue;
            };
            let began = self.context.io.now();
            let bytes = self.scrub_all(interval, &mut damage).await;
            if self.context.is_over() {
                return;
            }
            self.context.io.stats().housekeeping.scrubbed_s.set(i64::from(seconds(self.context.io.wall_clock_ms())));
            let (took, ranges) = (self.context.io.now().since(began), damage.values().map(Vec::len).sum::<usize>());
            tracing::info!(bytes, ?took, damaged_ranges = ranges, "all that this core has at rest was read");
            self.context.io.sleep(Duration::from_secs(1)).await;
            self.context.wait_out_config(began, "log.scrub.interval.ms").await;
        }
    }

    /// Reads each log once within half of that time; gives how much that was.
    async fn scrub_all(&self, interval: Duration, damage: &mut Damage) -> u64 {
        let pace = Pace::new(&self.context.io);
        // Not their logs: it takes days, and topics are deleted meanwhile.
        let mut all: Vec<PartitionId> = self.context.partitions.borrow().keys().copied().collect();
        let log_of = |id: &PartitionId| self.context.partitions.borrow().get(id).map(|partition| partition.log.clone());
        let mut size = 0;
        for id in &all {
            pace.spend(1).await;
            size += log_of(id).map_or(0, |log| log.borrow().size_bytes());
        }
        damage.retain(|id, _| self.context.partitions.borrow().contains_key(id));
        // A broker that is started every day does not begin with the same ones each time.
        let first = self.context.io.random_u64() as usize % all.len().max(1);
        all.rotate_left(first);
        let rate = SCRUB_BYTES_PER_SECOND.max(2 * size / interval.as_secs().max(1));
        let mut limiter = RateLimiter::new(self.context.io.now());
        for id in all {
            pace.spend(1).await;
            if self.context.is_over() {
                break;
            }
            let Some(log) = log_of(&id) else { continue };
            let found = self.scrub_log(&log, &mut limiter, rate).await;
            if found.is_empty() {
                damage.remove(&id)
            } else {
                damage.insert(id, found)
            };
            let ranges = damage.values().map(Vec::len).sum::<usize>();
            self.context.io.stats().housekeeping.damaged_ranges.set(ranges as i64);
        }
        limiter.total_bytes()
    }

    /// Reads a log; gives what of it is damaged.
    async fn scrub_log(&self, log: &SharedLog, limiter: &mut RateLimiter, bytes_per_second: u64) -> Vec<Range<i64>> {
        let (mut found, mut tried, mut offset) = (Vec::new(), Vec::new(), log.borrow().log_start_offset());
        while !self.context.is_over() && !log.borrow().is_deleted() {
            match scrub::look(&self.context.io, &self.store.opened, log, offset).await {
                Ok(Some(Looked { next_offset, bytes, damaged })) => {
                    self.context.io.stats().housekeeping.scrubbed_bytes.add(bytes);
                    limiter.record(bytes);
                    self.context.io.sleep_until(limiter.ready_at(bytes_per_second as f64)).await;
                    // It is looked at again as long as repairs change something: a range may be many runs.
                    if self.context.is_clustered && !damaged.is_empty() && damaged != tried {
                        let id = log.borrow().id;
                        for range in &damaged {
                            self.repairs.have_repaired(id, range.start).await;
                        }
                        tried = damaged;
                        continue;
                    }
                    for range in &damaged {
                        tracing::error!(partition = %log.borrow().id, ?range, "records at rest are damaged: who reads them is told so");
                    }
                    found.extend(damaged);
                    offset = next_offset;
                }
                Ok(None) => break,
                Err(error) => {
                    self.note_unread(log, &error);
                    self.context.io.sleep(PAUSE).await;
                    break;
                }
            }
        }
        found
    }

    fn note_unread(&self, log: &SharedLog, error: &io::Error) {
        tracing::warn!(partition = %log.borrow().id, "it could not be read through for damage: {error}");
    }
}
