//! The runs of the mirroring model and their limits.

use super::bug::*;
use super::source::Content;
use super::spec::{Action, Budget, LeaderAction, SourceAction};
use crate::Size;

#[derive(Clone, Copy)]
pub struct Cfg {
    pub(super) name: &'static str,
    pub(super) size: Size,
    /// At most four source writes fit into a record's history.
    pub(super) budget: Budget,
    pub(super) has_transaction: bool,
    /// Whether the source commits in a separate step, and a new source leader may have an old HW.
    pub(super) has_lagging_hw: bool,
    pub(super) has_promotion: bool,
    pub(super) has_failover: bool,
    /// The search starts after these actions, which count against the budget.
    pub(super) prefix: &'static [Action],
    pub(super) bugs: u64,
}

/// The leader has copied the first record of the transaction.
const OPEN: &[Action] = &[
    Action::Source(SourceAction::Write(Content::Transactional)),
    Action::Leader(0, LeaderAction::Check),
    Action::Leader(0, LeaderAction::Fetch),
];

/// Both replicas have the first record of the transaction. The source then ends the transaction and writes two records.
const ENDED: &[Action] = &[
    Action::Source(SourceAction::Write(Content::Transactional)),
    Action::Leader(0, LeaderAction::Check),
    Action::Leader(0, LeaderAction::Fetch),
    Action::Leader(0, LeaderAction::Replicate),
    Action::Source(SourceAction::Write(Content::Marker)),
    Action::Source(SourceAction::Write(Content::Data)),
    Action::Source(SourceAction::Write(Content::Data)),
];

pub fn all() -> Vec<Cfg> {
    let base = Budget { source_writes: 2, elections: 1, ..Budget::default() };
    let run = |name, budget| Cfg {
        name,
        size: Size::Quick,
        budget,
        has_transaction: false,
        has_lagging_hw: false,
        has_promotion: false,
        has_failover: false,
        prefix: &[],
        bugs: 0,
    };
    let three = Budget { source_writes: 3, ..base };
    let diverge = run("mirror-diverge", Budget { source_unclean: 2, ..three });
    let elect = run("mirror-elections", Budget { source_unclean: 1, elections: 2, ..base });
    let gaps = run("mirror-gaps", Budget { source_unclean: 1, compactions: 1, ..three });
    let lower = run("mirror-lower-epoch", Budget { source_unclean: 2, compactions: 1, elections: 0, ..three });
    let trim = run("mirror-retention", Budget { source_unclean: 1, retentions: 1, elections: 0, ..three });
    let recreate = run("mirror-recreate", Budget { recreations: 1, compactions: 1, ..three });
    let skip_budget = Budget { source_writes: 4, retentions: 1, compactions: 1, ..base };
    let skip = Cfg { has_transaction: true, prefix: ENDED, ..run("mirror-skip", skip_budget) };
    let failover = |name, budget| Cfg { has_failover: true, ..run(name, Budget { local_writes: 1, ..budget }) };
    let seal = Cfg { has_transaction: true, ..failover("mirror-seal", Budget { retentions: 1, ..base }) };
    let unclean = failover("mirror-seal-unclean", Budget { shrinks: 1, elections: 2, ..base });
    let attach = failover("mirror-attach", Budget { source_unclean: 1, elections: 0, ..base });
    let promote_budget = Budget { source_clean: 1, source_unclean: 1, elections: 0, ..base };
    let promote = Cfg { has_promotion: true, has_lagging_hw: true, ..run("mirror-promote", promote_budget) };
    let mut runs = vec![diverge, elect, gaps, lower, trim, recreate, skip, seal, unclean, attach, promote];

    let long = |name, like: Cfg, budget| Cfg { name, size: Size::Long, budget, ..like };
    let twice = long("mirror-diverge-elections", diverge, Budget { elections: 2, ..diverge.budget });
    let tail = long("mirror-gaps-elections", gaps, Budget { elections: 2, ..gaps.budget });
    let lower_four = long("mirror-lower-epoch-four", lower, Budget { source_writes: 4, ..lower.budget });
    let open = Cfg { prefix: OPEN, ..skip };
    runs.extend([
        twice,
        tail,
        lower_four,
        long("mirror-retention-elections", trim, Budget { elections: 1, ..trim.budget }),
        long("mirror-skip-open", open, Budget { compactions: 0, ..skip_budget }),
        long("mirror-skip-twice", skip, Budget { retentions: 2, source_clean: 1, ..skip_budget }),
        long("mirror-seal-elections", seal, Budget { elections: 2, ..seal.budget }),
        long("mirror-seal-open", Cfg { prefix: OPEN, ..seal }, Budget { elections: 3, ..unclean.budget }),
        long("mirror-attach-gaps", attach, Budget { local_writes: 0, retentions: 1, ..lower.budget }),
        long(
            "mirror-promote-elections",
            Cfg { has_transaction: true, ..promote },
            Budget { elections: 1, ..promote_budget },
        ),
        long("mirror-promote-retention", promote, Budget { retentions: 1, ..promote_budget }),
    ]);

    for &(bugs, name, _) in ALL {
        let host = match bugs {
            START_AT_RESUME | START_ONCE | SKIP_NEEDS_BATCH | KEEP_UNCHECKED => trim,
            SKIP_NO_RESET | SKIP_RESET_LAST | SKIP_LOCAL_DELETE | SKIP_DELETES_FILLERS => skip,
            PREVIOUS_FROM_POSITION | POSITION_ONLY_RISES | POSITION_NO_VERSION => diverge,
            POSITION_ANY_EPOCH => twice,
            POSITION_UNSETTLED => tail,
            POSITION_AT_BATCH => gaps,
            LOWER_EPOCH => lower_four,
            TOPIC_BY_NAME => recreate,
            NO_RESET | NO_ABORT | ANY_RESET | WRITABLE_EARLY => seal,
            EARLY_CUT => Cfg { budget: Budget { shrinks: 0, ..unclean.budget }, ..unclean },
            RESEAL_SHORT | TRUST_LONG | REPORT_ONCE => unclean,
            OLD_WATERMARK | PROMOTE_UNCHECKED => promote,
            ATTACH_BEYOND_CUT | ATTACH_BY_OFFSET | NO_EPOCH_GAP | LOCAL_LOOKUP => attach,
            _ => gaps,
        };
        runs.push(Cfg { name, bugs, ..host });
    }
    runs
}
