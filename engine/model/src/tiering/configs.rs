//! The runs of the tiering model and their limits.

use super::bug::*;
use super::spec::{Action, Budget};
use super::transaction::{COMMIT, DATA};
use crate::Size;

#[derive(Clone, Copy)]
pub struct Cfg {
    pub(super) name: &'static str,
    pub(super) size: Size,
    pub(super) replicas: u8,
    /// The initial ISR, one bit per replica. Replica 0 is the first leader.
    pub(super) isr: u8,
    /// The maximum log end offset.
    pub(super) records: u8,
    pub(super) budget: Budget,
    /// Whether to check that the partition heals from every state.
    pub(super) liveness: bool,
    /// Whether one producer runs a transaction.
    pub(super) has_transaction: bool,
    /// Whether a follower that restarts at the leader's log start loses the producer state. The replicas then disagree
    /// about where the transaction begins.
    pub(super) forgets_producer: bool,
    /// The search starts after these actions.
    pub(super) prefix: &'static [Action],
    pub(super) bugs: u64,
}

/// Retention deletes the first record of the open transaction.
const FIRST_DELETED: &[Action] = &[Action::Write { leader: 0, kind: DATA }, Action::Retain(0)];

/// The leader commits a transaction of three records and uploads the first. The follower has two of them.
const PARTLY_UPLOADED: &[Action] = &[
    Action::Write { leader: 0, kind: DATA },
    Action::Write { leader: 0, kind: DATA },
    Action::Replicate { leader: 0, follower: 1, resume_offset: 0 },
    Action::Replicate { leader: 0, follower: 1, resume_offset: 0 },
    Action::Write { leader: 0, kind: DATA },
    Action::Write { leader: 0, kind: COMMIT },
    Action::BeginRound { leader: 0, to: 1 },
    Action::FinishPuts(0),
    Action::Commit { round: 0 },
];

pub fn all() -> Vec<Cfg> {
    let base = Budget { rounds: 1, elections: 1, unclean: 1, ..Budget::default() };
    // Two replicas, of which the second is outside the ISR.
    let quick = |name, records, budget| Cfg {
        name,
        size: Size::Quick,
        replicas: 2,
        isr: 0b01,
        records,
        budget,
        liveness: true,
        has_transaction: false,
        forgets_producer: false,
        prefix: &[],
        bugs: 0,
    };
    let long = |name, records, budget| Cfg { size: Size::Long, ..quick(name, records, budget) };
    // A planted bug must violate a safety property, unless it is one of those that only prevent progress.
    let with = |bugs, cfg| {
        let liveness = [CHECK_WITHOUT_OBJECTS, NO_EMPTY_COMMIT, UNCLEAN_THIS_EPOCH].contains(&bugs);
        Cfg { name: ALL.iter().find(|bug| bug.0 == bugs).unwrap().1, bugs, liveness, ..cfg }
    };

    let retention = quick("tiering-retention", 2, Budget { rounds: 2, retentions: 1, ..base });
    let diverging = Cfg { isr: 0b11, ..quick("tiering-diverging", 1, Budget { elections: 3, shrinks: 1, ..base }) };
    let switching = quick("tiering-switching", 1, Budget { rounds: 2, switches: 2, ..base });
    let frozen = quick("tiering-frozen", 1, Budget { freezes: 1, switches: 1, ..base });
    // An open transaction stops the uploads, so these runs do not check that the partition heals.
    let transactional =
        |name, records, budget| Cfg { has_transaction: true, liveness: false, ..quick(name, records, budget) };
    let handover = Budget { elections: 2, unclean: 0, retentions: 1, ..base };
    let disagreeing = Cfg { forgets_producer: true, ..transactional("tiering-disagreeing", 2, handover) };
    let lost_marker = transactional("tiering-lost-marker", 3, base);
    let twice_unclean = Budget { rounds: 2, elections: 2, unclean: 2, ..base };
    let returning = Cfg { prefix: PARTLY_UPLOADED, ..transactional("tiering-revoked-returns", 4, twice_unclean) };
    let after_deletion = |name| Cfg {
        size: Size::Long,
        prefix: FIRST_DELETED,
        ..transactional(name, 3, Budget { unclean: 1, ..handover })
    };
    vec![
        disagreeing,
        lost_marker,
        returning,
        after_deletion("tiering-agreeing-3"),
        Cfg { forgets_producer: true, ..after_deletion("tiering-disagreeing-3") },
        retention,
        diverging,
        switching,
        frozen,
        Cfg { replicas: 1, ..quick("tiering-single", 3, Budget { rounds: 3, retentions: 1, switches: 2, ..base }) },
        long("tiering-unclean-twice", 2, Budget { elections: 2, unclean: 2, retentions: 1, switches: 1, ..base }),
        long("tiering-switching-2", 2, Budget { rounds: 2, switches: 2, ..base }),
        long("tiering-retention-3", 3, Budget { rounds: 2, retentions: 1, ..base }),
        Cfg {
            isr: 0b11,
            ..long("tiering-failover", 2, Budget { rounds: 2, elections: 2, shrinks: 1, retentions: 1, ..base })
        },
        Cfg { isr: 0b11, ..long("tiering-wipe", 2, Budget { rounds: 2, unclean: 0, wipes: 1, switches: 2, ..base }) },
        Cfg { replicas: 3, isr: 0b011, ..long("tiering-3", 2, Budget { switches: 1, ..base }) },
        Cfg { replicas: 3, isr: 0b011, ..long("tiering-3-retention", 2, Budget { retentions: 1, ..base }) },
        Cfg {
            isr: 0b11,
            size: Size::Endless,
            liveness: false,
            ..quick("tiering-deep", 2, Budget { rounds: 2, elections: 2, shrinks: 1, switches: 2, ..base })
        },
        with(EVICT_ON_PUT, retention),
        with(COMMIT_EARLY, retention),
        with(NO_EPOCH_CHECK, retention),
        with(SWEEP_NEXT, retention),
        with(DELETE_ON_TIMEOUT, retention),
        with(DELETE_EARLY, retention),
        with(UPLOAD_UNSTABLE, diverging),
        with(RESET_EARLY, retention),
        with(OFF_KEEPS_END, switching),
        with(EVICT_FROZEN, frozen),
        with(LEAD_BY_OFFSET, diverging),
        with(CHECK_WITHOUT_OBJECTS, retention),
        with(FULL_DISK_MOVES_START, retention),
        with(SUCCESS_BY_SEQUENCE, Cfg { budget: Budget { rounds: 3, ..retention.budget }, records: 1, ..retention }),
        with(NO_FLOOR, retention),
        with(NO_EMPTY_COMMIT, switching),
        with(EVICT_ABOVE_HW, retention),
        with(GENERATION_BY_IMAGE, switching),
        with(RESUME_KEEPS_GENERATION, switching),
        with(RESUME_MIXED, switching),
        with(RESUME_OUTLIVES_OFF, switching),
        with(UNCLEAN_KEEPS_START, retention),
        with(UNCLEAN_THIS_EPOCH, diverging),
        with(COMMIT_UNLISTED, disagreeing),
        with(COMMIT_PART, lost_marker),
        with(REVOKE_LOCALLY, lost_marker),
        with(INDEX_REVOKED, returning),
    ]
}
