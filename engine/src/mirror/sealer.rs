//! Makes the sealed partitions that a shard leads writable (M17, M18).
//!
//! Invariant: a cut is reported only when its reset marker is committed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::metadata::mirrors::{Cut, PartitionUpdate};
use engine_runtime::io::YieldBudget;
use engine_runtime::io::local::Notify;
use engine_storage::log::PartitionId;
use engine_storage::shard::mirroring::Leadership;

use super::Mirroring;

/// How long one pass waits for commits.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The log may need its markers.
    Inspect,
    AwaitCommit(Cut),
    Done,
}

pub(super) struct Sealer {
    mirroring: Rc<Mirroring>,
    /// Each sealed partition that the shard leads, with its leader epoch.
    partitions: RefCell<BTreeMap<PartitionId, (i32, Step)>>,
    assigned: Notify,
}

impl Sealer {
    pub(super) fn new(mirroring: &Rc<Mirroring>) -> Sealer {
        Sealer { mirroring: mirroring.clone(), partitions: RefCell::default(), assigned: Notify::default() }
    }

    /// Replaces the partitions. Each is inspected once in every leader epoch.
    pub(super) fn assign(&self, led: Vec<Leadership>) {
        let before = self.partitions.take();
        let entry = |at: Leadership| {
            (
                at.id,
                before
                    .get(&at.id)
                    .copied()
                    .filter(|(epoch, _)| *epoch == at.epoch)
                    .unwrap_or((at.epoch, Step::Inspect)),
            )
        };
        self.partitions.replace(led.into_iter().map(entry).collect());
        self.assigned.notify();
    }

    fn set_step(&self, at: Leadership, step: Step) {
        if let Some(entry) = self.partitions.borrow_mut().get_mut(&at.id).filter(|(epoch, _)| *epoch == at.epoch) {
            entry.1 = step;
        }
    }

    fn unfinished(&self) -> Option<Vec<(Leadership, Step)>> {
        let partitions = self.partitions.borrow();
        let all = partitions.iter().map(|(&id, &(epoch, step))| (Leadership { id, epoch }, step));
        Some(Vec::from_iter(all.filter(|(_, step)| *step != Step::Done))).filter(|all| !all.is_empty())
    }

    /// Never returns.
    pub(super) async fn run(self: Rc<Sealer>) {
        let io = self.mirroring.io();
        let shard = self.mirroring.core.shard();
        let yield_budget = YieldBudget::new(io);
        loop {
            let mut appended = Vec::new();
            for (at, mut step) in self.assigned.wait_until(|| self.unfinished()).await {
                yield_budget.spend(1).await;
                if step == Step::Inspect {
                    step = shard.seal_mirrored(at).await.map_or(step, |cut| cut.map_or(Step::Done, Step::AwaitCommit));
                    self.set_step(at, step);
                }
                if let Step::AwaitCommit(cut) = step {
                    appended.push((at, cut));
                }
            }
            let end = |cut: &Cut| if planted!(MirrorWritableBeforeCommit) { 0 } else { cut.reset_offset + 1 };
            let ends = Vec::from_iter(appended.iter().map(|(at, cut)| (*at, end(cut))));
            let are_committed = shard.wait_for_commits(&ends, io.now() + COMMIT_TIMEOUT).await;
            for ((at, cut), _) in appended.into_iter().zip(are_committed).filter(|(_, is_committed)| *is_committed) {
                self.mirroring.updates.push(at, PartitionUpdate::Cut(cut));
                self.set_step(at, Step::Done);
            }
            io.sleep(RETRY_DELAY).await;
        }
    }
}
