//! Retention: what topics' rules no longer keep goes, while clients go on.
//!
//! All logs are looked through every `log.retention.check.interval.ms`; one that has just been drained is at once, so that
//! `retention.bytes` holds at any speed. What a log is to keep, [`crate::log::maintenance::retention`] says. Here it is put into the
//! journal that the log begins later; housekeeping does the rest.
//!
//! A clock that is wrong must not delete what is young: nothing is too old before the wall clock has gone on evenly for as
//! long as from one look to the next. If a start finds it behind when it was right last, or far ahead, it may have been set wrong
//! meanwhile: then it has to go on for an hour, in which somebody can set it right.

use std::rc::Rc;
use std::time::Duration;

use crate::io::Pace;
use crate::log::maintenance::retention;
use crate::shard::context::{ShardContext, logs};
use crate::shard::storage::housekeeping::House;

/// It need not go on evenly for longer than this, however seldom retention looks: compaction waits for it too.
const LONGEST_STEADY: Duration = Duration::from_mins(5);

/// Periodically applies `retention.ms` and `retention.bytes` to every log of the shard.
pub(crate) struct RetentionEnforcer {
    context: Rc<ShardContext>,
    house: Rc<House>,
}

impl RetentionEnforcer {
    pub(crate) fn new(context: &Rc<ShardContext>, house: &Rc<House>) -> RetentionEnforcer {
        RetentionEnforcer { context: context.clone(), house: house.clone() }
    }

    /// Looks through all logs, for ever.
    pub(in crate::shard) async fn keep_retention(self: Rc<Self>) {
        let interval_ms =
            self.context.image().broker_values(&self.context.settings).number("log.retention.check.interval.ms");
        let interval = Duration::from_millis(interval_ms.max(1) as u64);
        let pace = Pace::new(&self.context.io);
        let steady_for = interval.min(LONGEST_STEADY);
        self.context.steady_clock.now_ms(&self.context.io, steady_for);
        loop {
            self.context.io.sleep(interval).await;
            if self.context.is_over() {
                return;
            }
            let now_ms = self.context.steady_clock.now_ms(&self.context.io, steady_for);
            let behind_s = self.context.steady_clock.take_behind_s();
            let all = logs(&self.context.partitions.borrow());
            for log in all {
                pace.spend(1).await;
                if let Err(error) = retention::learn_ages(&self.context.io, &log).await {
                    let id = log.borrow().id;
                    tracing::warn!(partition = %id, "nobody can tell how old a segment is: {error}");
                }
                // No checkpoint may come before the log is noted as changed.
                behind_s.into_iter().for_each(|(since_s, by_s)| log.borrow_mut().correct_ages(since_s, by_s));
                self.house.give_up_old(&log, now_ms);
            }
            if now_ms.is_some() && !self.context.is_over() {
                self.house.drain_late().await;
            }
        }
    }
}
