//! The timer of each group, and the work that is due when it expires.

use super::{Group, GroupCoordinator};
use crate::{Context, Step};

/// The total memory of the groups whose timers one step handles, in bytes. It limits the work and the replies.
const MAX_TICK_BYTES: usize = 4 << 20;

impl GroupCoordinator {
    /// Ensures that the group's timer fires no later than `deadline`.
    pub(super) fn schedule_by(&mut self, id: &str, deadline: Option<u64>) {
        let is_earlier = |deadline: u64| self.scheduled.get(id).is_none_or(|at| deadline < *at);
        if deadline.is_some_and(is_earlier) {
            self.schedule(id, deadline);
        }
    }

    pub(super) fn schedule(&mut self, id: &str, deadline: Option<u64>) {
        if let Some(at) = self.scheduled.remove(id) {
            self.timers.remove(&(at, id.to_owned()));
        }
        if let Some(deadline) = deadline {
            self.scheduled.insert(id.to_owned(), deadline);
            self.timers.insert((deadline, id.to_owned()));
        }
    }

    /// Processes expired group timers, and runs offset expiration and snapshots when they are due.
    pub(crate) fn tick(&mut self, context: &mut Context<'_>) -> Step {
        let mut step = Step::default();
        let now_ms = context.now_ms;
        let due = self.timers.iter().take_while(|(at, _)| *at <= now_ms).map(|(_, id)| id.clone());
        let mut bytes = 0;
        for id in Vec::from_iter(due) {
            // The remaining timers stay due. Without space, each gets its turn, because the first ones may stay due.
            if context.has_space && (step.is_full() || bytes > MAX_TICK_BYTES) {
                break;
            }
            bytes += self.group_bytes(&id);
            if context.has_space {
                self.tick_group(context, &mut step, &id);
                self.update_baselines(context, &mut step, &id);
                continue;
            }
            let ticked = self.try_without_records(context, &id, |groups, context| {
                let mut step = Step::default();
                groups.tick_group(context, &mut step, &id);
                step
            });
            step.replies.extend(ticked.into_iter().flat_map(|ticked| ticked.replies));
        }
        if !context.has_space {
            return step;
        }
        if self.expire_at.is_some_and(|at| at <= now_ms) {
            let has_more = !context.clock_is_suspect && self.continue_expiry(context, &mut step);
            self.expire_at = Some(now_ms + if has_more { 1 } else { self.config.retention_check_interval_ms });
        }
        if self.snapshots.is_due(now_ms) {
            self.continue_snapshot(context, &mut step);
        }
        step
    }

    fn tick_group(&mut self, context: &mut Context<'_>, step: &mut Step, id: &str) {
        let has_shrunk = self.with_group(context, step, id, |group, cx| {
            let size = group.size();
            match_group!(&mut *group, group => group.tick(cx));
            group.size() != size
        });
        if has_shrunk == Some(true) {
            self.downgrade_if_classic(context, step, id, false);
        }
        self.update_memory_usage(id);
        self.remove_if_unused(id);
    }

    /// Returns when [`GroupCoordinator::tick`] should next be called.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let timer = self.timers.first().map(|(at, _)| *at);
        timer.into_iter().chain(self.expire_at).chain(self.snapshots.next_deadline()).min()
    }
}
