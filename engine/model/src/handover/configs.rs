//! The runs of the handover model and their limits.

use super::bug::*;
use super::spec::{Acks, Budget, MoveKind};
use crate::Size;

#[derive(Clone, Copy)]
pub struct Cfg {
    pub(super) name: &'static str,
    pub(super) size: Size,
    /// The initial ISR, one bit per replica. Replica 0 is the first leader.
    pub(super) isr: u8,
    /// The minimum ISR size, which only H10 heeds.
    pub(super) min_isr: u32,
    pub(super) budget: Budget,
    pub(super) acks: &'static [Acks],
    pub(super) move_kinds: &'static [MoveKind],
    /// Whether a leader acknowledges `acks=1` before its own flush.
    pub(super) acks_before_flush: bool,
    /// Whether followers join the ISR, with or without a trial.
    pub(super) has_joins: bool,
    /// Whether a leader may take any awaited follower for stuck (H10, H11), any number of times.
    pub(super) has_stalls: bool,
    /// Whether a leader may lose and regain the controller's lease, any number of times.
    pub(super) has_lease_expiry: bool,
    /// Whether to check the liveness properties in every state.
    pub(super) liveness: bool,
    pub(super) bugs: u64,
}

pub fn all() -> Vec<Cfg> {
    let base = Budget { batches: 1, moves: 1, ..Budget::default() };
    let quick = |name, budget| Cfg {
        name,
        size: Size::Quick,
        isr: 0b111,
        min_isr: 2,
        budget,
        acks: &[Acks::One, Acks::All],
        move_kinds: &[MoveKind::Optional, MoveKind::Required, MoveKind::Removal],
        acks_before_flush: false,
        has_joins: false,
        has_stalls: false,
        has_lease_expiry: true,
        liveness: true,
        bugs: 0,
    };
    let long = |name, budget| Cfg { size: Size::Long, liveness: false, ..quick(name, budget) };
    // A planted bug must violate an invariant, unless it is one of those that only prevent progress.
    let with = |bugs, cfg| {
        let liveness = [
            NO_SHRINK,
            KEEP_DEAD_SUCCESSOR,
            KEEP_AFTER_ELECTION,
            NO_NEW_TIMER,
            NEVER_RESUME,
            NEVER_RESUME_STALLED,
            NEVER_PAUSE_AGAIN,
            NO_CANCEL,
        ]
        .contains(&bugs);
        Cfg { name: ALL.iter().find(|bug| bug.0 == bugs).unwrap().1, bugs, liveness, ..cfg }
    };

    let every_acks = &[Acks::Zero, Acks::One, Acks::All];
    let single = Cfg { acks: every_acks, ..quick("handover-single", Budget { batches: 2, ..base }) };
    let joining = Cfg { isr: 0b011, has_joins: true, ..quick("handover-joining", base) };
    let removal = quick("handover-follower-removal", Budget { removals: 1, ..base });
    let stalls = Cfg {
        has_stalls: true,
        has_lease_expiry: false,
        move_kinds: &[MoveKind::Optional, MoveKind::Required],
        ..quick("handover-stalls", Budget { batches: 2, ..base })
    };
    let stalls_min3 = Cfg { name: "handover-stalls-min3", min_isr: 3, ..stalls };
    let stalls_joining =
        Cfg { name: "handover-stalls-joining", isr: 0b011, has_joins: true, liveness: false, ..stalls };
    // The leadership returns to a broker that may have skipped the images in between (H9).
    let skipping = Cfg {
        acks: &[Acks::All],
        has_lease_expiry: false,
        ..quick("handover-skipped-epochs", Budget { batches: 2, moves: 0, failovers: 2, ..base })
    };
    vec![
        single,
        quick("handover-shrinking", Budget { shrinks: 1, ..base }),
        Cfg { has_lease_expiry: false, ..quick("handover-failover", Budget { failovers: 1, ..base }) },
        joining,
        removal,
        skipping,
        stalls,
        stalls_min3,
        stalls_joining,
        Cfg { has_stalls: true, ..quick("handover-stalls-lease", base) },
        Cfg {
            acks_before_flush: true,
            move_kinds: &[MoveKind::Optional],
            ..quick("handover-twice", Budget { moves: 2, ..base })
        },
        long("handover-faults", Budget { shrinks: 1, failovers: 1, ..base }),
        Cfg { acks: every_acks, ..long("handover-single-3", Budget { batches: 3, ..base }) },
        Cfg { move_kinds: &[MoveKind::Optional], ..long("handover-twice-2", Budget { batches: 2, moves: 2, ..base }) },
        long("handover-shrinking-2", Budget { batches: 2, shrinks: 1, ..base }),
        Cfg { has_joins: true, has_lease_expiry: false, ..long("handover-rejoining", Budget { shrinks: 1, ..base }) },
        Cfg {
            acks: &[Acks::All],
            has_lease_expiry: false,
            ..long("handover-skipped-epochs-3", Budget { failovers: 3, removals: 1, ..skipping.budget })
        },
        with(ELECT_DIRECTLY, single),
        with(REMOVE_DIRECTLY, single),
        with(NO_PARKING, single),
        with(OMIT_TAIL, single),
        with(OMIT_THIRD, single),
        with(OMIT_LEADER, single),
        with(OMIT_PROPOSED, joining),
        with(OMIT_TRIAL, joining),
        with(NO_SHRINK, single),
        with(KEEP_DEAD_SUCCESSOR, single),
        with(KEEP_AFTER_ELECTION, single),
        with(NO_NEW_TIMER, single),
        with(NEVER_RESUME, single),
        with(ACK_AT_ONCE, single),
        with(ACK_WITH_LEASE, single),
        with(OLD_TARGET, single),
        with(FAIL_WAITING, removal),
        with(FENCE_SAME_LEADER, removal),
        with(KEEP_ACKED_ENDS, skipping),
        with(WAIT_AS_FOLLOWER, skipping),
        with(REPORT_ONLY_PROGRESS, stalls),
        with(RESUME_SILENTLY, stalls_min3),
        with(SHRINK_BELOW_MIN, stalls),
        with(NEVER_RESUME_STALLED, stalls_min3),
        with(RESUME_AFTER_REQUEST, stalls_joining),
        with(RESUME_KEEPS_TARGET, stalls_min3),
        with(NEVER_PAUSE_AGAIN, stalls_min3),
        with(NO_CANCEL, stalls),
    ]
}
