//! Makes the sealed partitions that a shard leads writable (M17, M18).
//!
//! Invariant: a cut is reported only when its reset marker is committed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::mirrors::{Cut, PartitionUpdate};
use engine_runtime::io::YieldBudget;
use engine_runtime::io::local::Notify;
use engine_storage::log::PartitionId;
use engine_storage::shard::Refusal;
use engine_storage::shard::reports::mirrors::{CopyReport, Leadership};

use super::Mirroring;

/// How long one pass waits for commits.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const CANNOT_SEAL: &str = "the partition is not writable yet";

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
        // The status shows these reports. They are replaced in each pass.
        let mut _reports: Vec<Rc<CopyReport>> = Vec::new();
        loop {
            let mut appended = Vec::new();
            let mut problems: Vec<(PartitionId, Rc<str>)> = Vec::new();
            for (at, mut step) in self.assigned.wait_until(|| self.unfinished()).await {
                yield_budget.spend(1).await;
                if step == Step::Inspect {
                    match shard.seal_mirrored(at).await {
                        Ok(cut) => step = cut.map_or(Step::Done, Step::AwaitCommit),
                        Err(Refusal::Changed) => {}
                        Err(refusal) => problems.push((at.id, format!("{CANNOT_SEAL}, because {refusal}").into())),
                    }
                    self.set_step(at, step);
                }
                if let Step::AwaitCommit(cut) = step {
                    appended.push((at, cut));
                }
            }
            let end = |cut: &Cut| {
                if planted!(MirrorWritableBeforeCommit) {
                    return 0;
                }
                cut.reset_offset + 1
            };
            let ends = Vec::from_iter(appended.iter().map(|(at, cut)| (*at, end(cut))));
            let are_committed = shard.wait_for_commits(&ends, io.now() + COMMIT_TIMEOUT).await;
            for ((at, cut), is_committed) in appended.into_iter().zip(are_committed) {
                if is_committed {
                    self.mirroring.updates.push(at, PartitionUpdate::Cut(cut));
                    self.set_step(at, Step::Done);
                } else {
                    problems
                        .push((at.id, format!("{CANNOT_SEAL}, because a local replica has not stored the end").into()));
                }
            }
            // A partition may have been attached again, and then has the report of its copy.
            problems.retain(|(id, _)| self.partitions.borrow().contains_key(id));
            let report = |(id, problem)| {
                let report = shard.mirror_reports.open(id);
                report.problem.replace(Some(problem));
                report
            };
            _reports = problems.into_iter().map(report).collect();
            io.sleep(RETRY_DELAY).await;
        }
    }
}
