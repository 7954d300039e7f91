//! The runs of the election model and their limits.

use super::bug::*;
use super::spec::Budget;
use crate::Size;

#[derive(Clone, Copy)]
pub struct Cfg {
    pub(super) name: &'static str,
    pub(super) size: Size,
    /// The initial ISR, one bit per replica. Replica 0 is the first leader.
    pub(super) isr: u8,
    pub(super) min_isr: u32,
    pub(super) has_stale_elr: bool,
    pub(super) has_unclean_elections: bool,
    pub(super) has_joins: bool,
    pub(super) has_restore: bool,
    pub(super) budget: Budget,
    pub(super) budget_after_restore: Budget,
    /// Whether to check the liveness properties in every state.
    pub(super) liveness: bool,
    pub(super) bugs: u64,
}

pub fn all() -> Vec<Cfg> {
    let none = Budget::default();
    let unclean = Cfg {
        name: "election-unclean",
        size: Size::Quick,
        isr: 0b001,
        min_isr: 1,
        has_stale_elr: false,
        has_unclean_elections: true,
        has_joins: false,
        has_restore: false,
        budget: Budget { appends: 2, fencings: 2, returns: 1, ..none },
        budget_after_restore: Budget { fencings: 1, returns: 3, ..none },
        liveness: true,
        bugs: 0,
    };
    let flagged = Cfg {
        name: "election-flagged",
        isr: 0b011,
        min_isr: 2,
        has_stale_elr: true,
        budget: Budget { appends: 2, shrinks: 1, fencings: 1, ..none },
        ..unclean
    };
    let forced = Cfg {
        name: "election-forced",
        isr: 0b111,
        min_isr: 2,
        has_unclean_elections: false,
        budget: Budget { appends: 1, shrinks: 1, fencings: 1, returns: 1, forced_elections: 1 },
        ..unclean
    };
    let below_min = Cfg { name: "election-forced-min3", min_isr: 3, ..forced };
    let twice =
        Cfg { name: "election-forced-twice", budget: Budget { appends: 2, forced_elections: 2, ..none }, ..forced };
    let restore = Cfg {
        name: "election-restore",
        has_restore: true,
        budget: Budget { appends: 2, fencings: 1, ..none },
        ..forced
    };
    let with = |bugs, cfg| Cfg {
        name: ALL.iter().find(|bug| bug.0 == bugs).unwrap().1,
        bugs,
        liveness: bugs == NO_FALLBACK,
        ..cfg
    };
    vec![
        unclean,
        flagged,
        forced,
        below_min,
        twice,
        restore,
        with(NOT_FROZEN, forced),
        with(ANY_EPOCH, twice),
        with(ANY_INCARNATION, below_min),
        with(KEEP_REPORTS, twice),
        with(LONGEST, Cfg { budget: Budget { appends: 3, ..unclean.budget }, ..unclean }),
        with(NO_WAIT, unclean),
        with(SKIP_SILENT_ELR, flagged),
        with(FORCE_DIRECTLY, forced),
        with(FORCE_ANY, forced),
        with(FAILOVER_IN_CONTEST, forced),
        with(NO_FALLBACK, forced),
        with(KEEP_ISR, restore),
        with(RESTORE_REPORTS, Cfg { budget: Budget { appends: 1, forced_elections: 1, ..none }, ..restore }),
        with(RESTORE_UNFENCED, restore),
        with(SKIP_FENCED, restore),
        with(NEWEST_HAS_ALL, Cfg { budget: Budget { appends: 2, fencings: 2, ..none }, min_isr: 1, ..restore }),
    ]
}
