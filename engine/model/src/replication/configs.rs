//! The runs of the replication model, with the limits and faults of each.

use super::spec::{Act, Cfg, bug};

const BASE: Cfg = Cfg {
    name: "",
    replicas: 3,
    isr: 0b111,
    min: 2,
    log: 2,
    appends: 2,
    epochs: 2,
    pepochs: 3,
    reboots: 0,
    losses: 0,
    parked: 0,
    park_acks: false,
    together: true,
    pending: false,
    split: false,
    alters: false,
    cold: false,
    unclean: false,
    corruptions: 0,
    lag: 5,
    shrink: true,
    prefix: &[],
    elect: true,
    degrades: false,
    trials: false,
    reassign: false,
    moves: false,
    set_min: false,
    learn: true,
    q: false,
    liveness: false,
    bugs: 0,
};

/// One record, the third replica outside the ISR.
const OUT: Cfg = Cfg { isr: 0b011, log: 1, appends: 1, epochs: 2, pepochs: 3, ..BASE };
/// All brokers lose power, followed by lease expiries and registrations in every order.
const COLD: Cfg = Cfg {
    log: 1,
    appends: 1,
    min: 1,
    epochs: 5,
    pepochs: 9,
    lag: 2,
    shrink: false,
    elect: false,
    cold: true,
    liveness: true,
    ..BASE
};
/// Like `COLD`, plus pending removals, ISR shrinks, elections and an AlterPartition in flight.
const COLD_ALL: Cfg = Cfg { shrink: true, elect: true, pending: true, parked: 1, alters: true, ..COLD };
/// A record of epoch 1, then an unclean election of the other replica.
const UNCLEAN: Cfg = Cfg { replicas: 2, isr: 0b01, min: 1, epochs: 3, pepochs: 4, elect: false, unclean: true, ..BASE };
const HOLE: Cfg = Cfg { replicas: 2, isr: 0b11, min: 1, epochs: 3, pepochs: 4, corruptions: 1, ..BASE };
/// ISR removals may stay pending until another member echoes (R23).
const PENDING: Cfg = Cfg { pending: true, lag: 2, ..OUT };
/// A change may take several entries, with a change of controller between them (R25).
const SPLIT: Cfg = Cfg { split: true, replicas: 2, isr: 0b11, min: 1, epochs: 3, pepochs: 4, ..PENDING };
/// Like `COLD_ALL`, with changes that take several entries.
const COLD_SPLIT: Cfg = Cfg { split: true, replicas: 2, isr: 0b11, epochs: 3, pepochs: 4, ..COLD_ALL };
/// A partition with one replica and a min of 2 is reassigned, by operations and by hand (R26).
const MOVE: Cfg = Cfg { replicas: 1, isr: 0b001, moves: true, elect: false, epochs: 1, pepochs: 4, lag: 1, ..OUT };
/// Members leave a full ISR only by degradation (R27) or fencing.
const DEGRADE: Cfg = Cfg { degrades: true, isr: 0b111, shrink: false, epochs: 1, lag: 1, ..OUT };
/// The second of two replicas joins in two steps (R28).
const TRIAL: Cfg = Cfg { trials: true, replicas: 2, isr: 0b01, min: 1, lag: 2, ..OUT };
/// Two appends that compete for offset 0 in two epochs.
const RIVAL: Cfg = Cfg { log: 1, appends: 2, epochs: 2, pepochs: 2, ..BASE };

pub fn correct() -> Vec<Cfg> {
    let mut all = vec![
        Cfg { name: "quick-rf2-min1", replicas: 2, isr: 0b11, min: 1, epochs: 3, pepochs: 4, ..BASE },
        Cfg { name: "quick-rf2-min2-crash", replicas: 2, isr: 0b11, epochs: 3, pepochs: 3, reboots: 1, ..BASE },
        Cfg {
            name: "quick-rf2-min2-loss",
            replicas: 2,
            isr: 0b11,
            log: 1,
            appends: 2,
            epochs: 3,
            pepochs: 4,
            losses: 1,
            ..BASE
        },
        Cfg { lag: 3, name: "quick-rf3-min2-out", ..OUT },
        Cfg { name: "quick-rf3-pending", isr: 0b111, ..PENDING },
        Cfg { name: "quick-rf2-split-crash", appends: 2, reboots: 1, ..SPLIT },
        Cfg { name: "quick-rf2-split-loss", min: 2, losses: 1, ..SPLIT },
        Cfg { name: "quick-rf2-split-min", set_min: true, appends: 2, ..SPLIT },
        Cfg { name: "quick-rf2-split-unclean", unclean: true, min: 2, epochs: 4, pepochs: 5, ..SPLIT },
        Cfg { name: "quick-move", ..MOVE },
        Cfg { name: "quick-move-failover", epochs: 2, pepochs: 3, lag: 2, ..MOVE },
        Cfg { name: "quick-move-rf2", replicas: 2, isr: 0b011, min: 3, ..MOVE },
        Cfg { name: "quick-degrade", min: 1, pending: true, parked: 1, alters: true, ..DEGRADE },
        Cfg { name: "quick-degrade-rejoin", trials: true, epochs: 2, pepochs: 4, ..DEGRADE },
        Cfg { name: "quick-degrade-min3", trials: true, min: 3, epochs: 2, ..DEGRADE },
        Cfg { name: "quick-trial", log: 2, appends: 2, ..TRIAL },
        Cfg { name: "quick-trial-loss", losses: 1, parked: 1, alters: true, ..TRIAL },
        Cfg { name: "quick-rf2-unclean", ..UNCLEAN },
        Cfg { name: "quick-rf2-hole", log: 1, appends: 2, ..HOLE },
    ];
    // Each planted bug's configuration must pass with the bug disabled.
    for c in planted() {
        all.push(Cfg { name: format!("without-{}", c.name).leak(), bugs: 0, ..c });
    }
    all.extend([
        Cfg { name: "rf2-min1-crash", replicas: 2, isr: 0b11, min: 1, epochs: 3, pepochs: 4, reboots: 1, ..BASE },
        Cfg { name: "rf2-min2-crash2", replicas: 2, isr: 0b11, log: 1, epochs: 4, pepochs: 5, reboots: 2, ..BASE },
        Cfg {
            name: "rf2-min2-parked",
            replicas: 2,
            isr: 0b11,
            log: 2,
            appends: 2,
            epochs: 3,
            pepochs: 4,
            parked: 1,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf2-min2-crash-loss",
            replicas: 2,
            isr: 0b11,
            log: 1,
            appends: 2,
            epochs: 3,
            pepochs: 5,
            reboots: 1,
            losses: 1,
            ..BASE
        },
        Cfg {
            name: "pending-rf2-min1",
            replicas: 2,
            isr: 0b11,
            min: 1,
            log: 2,
            appends: 2,
            epochs: 3,
            pepochs: 4,
            lag: 5,
            ..PENDING
        },
        Cfg {
            name: "pending-rf2-crash",
            replicas: 2,
            isr: 0b11,
            appends: 2,
            epochs: 4,
            pepochs: 5,
            reboots: 1,
            lag: 3,
            ..PENDING
        },
        Cfg {
            name: "pending-rf2-min1-loss",
            replicas: 2,
            isr: 0b11,
            min: 1,
            appends: 2,
            epochs: 4,
            pepochs: 5,
            losses: 1,
            lag: 3,
            ..PENDING
        },
        Cfg { name: "pending-rf3-out", ..PENDING },
        Cfg { name: "pending-rf3-out-crash", reboots: 1, lag: 1, ..PENDING },
        Cfg { name: "pending-rf3-rival", isr: 0b111, min: 1, appends: 2, pepochs: 3, ..PENDING },
        Cfg { name: "split-rf3", replicas: 3, isr: 0b111, min: 2, lag: 1, ..SPLIT },
        Cfg { name: "split-rf3-min", replicas: 3, set_min: true, epochs: 2, pepochs: 3, ..SPLIT },
        Cfg { name: "rf2-unclean-crash", reboots: 1, ..UNCLEAN },
        Cfg { name: "rf2-unclean-loss", log: 1, losses: 1, ..UNCLEAN },
        Cfg { name: "rf2-unclean-parked", log: 1, parked: 1, park_acks: true, ..UNCLEAN },
        Cfg { name: "rf3-unclean", lag: 2, replicas: 3, isr: 0b011, log: 1, shrink: false, ..UNCLEAN },
        Cfg { name: "rf3-unclean-min2", lag: 2, replicas: 3, isr: 0b011, min: 2, log: 1, shrink: false, ..UNCLEAN },
        Cfg { name: "rf2-hole-log2", lag: 2, epochs: 2, ..HOLE },
        Cfg { name: "rf2-hole-two", lag: 2, log: 1, corruptions: 2, ..HOLE },
        Cfg { name: "rf2-hole-crash", log: 1, reboots: 1, ..HOLE },
        Cfg { name: "rf3-hole-min2", lag: 2, corruptions: 1, min: 2, ..OUT },
        Cfg { lag: 2, name: "rf3-min2-rival", pepochs: 3, ..RIVAL },
        Cfg { lag: 2, name: "rf3-min1-rival", min: 1, pepochs: 3, ..RIVAL },
        Cfg { lag: 2, name: "rf3-min2-elr", isr: 0b001, epochs: 3, pepochs: 4, ..OUT },
        Cfg { lag: 2, name: "rf3-min2-out-crash", reboots: 1, ..OUT },
        Cfg { lag: 2, name: "rf3-min2-out-loss", losses: 1, ..OUT },
        Cfg { name: "rf3-min2-out-parked", parked: 1, park_acks: true, lag: 2, ..OUT },
        Cfg { lag: 2, name: "rf3-reassign", replicas: 2, isr: 0b011, reassign: true, epochs: 2, pepochs: 4, ..OUT },
        Cfg {
            name: "rf2-set-min",
            replicas: 2,
            set_min: true,
            isr: 0b11,
            log: 1,
            appends: 2,
            epochs: 3,
            pepochs: 5,
            ..BASE
        },
        Cfg {
            name: "rf2-min1-hot-copy",
            bugs: bug::HOT_COPY,
            min: 1,
            replicas: 2,
            isr: 0b11,
            log: 1,
            appends: 2,
            epochs: 3,
            pepochs: 4,
            losses: 1,
            ..BASE
        },
        Cfg { name: "rf3-min2-hot-copy", bugs: bug::HOT_COPY, lag: 2, losses: 1, pepochs: 2, ..RIVAL },
        Cfg {
            name: "rf3-deep-hot-copy",
            bugs: bug::HOT_COPY,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 3,
            losses: 2,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep",
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 3,
            losses: 1,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep-min1",
            min: 1,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 3,
            losses: 1,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep-pending",
            pending: true,
            min: 1,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 3,
            losses: 1,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep-split",
            pending: true,
            split: true,
            set_min: true,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 3,
            losses: 1,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep-degrade",
            degrades: true,
            trials: true,
            pending: true,
            split: true,
            set_min: true,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 3,
            losses: 1,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep-unclean",
            min: 1,
            unclean: true,
            corruptions: 1,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 3,
            losses: 1,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep-move",
            moves: true,
            set_min: true,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 2,
            parked: 2,
            park_acks: true,
            ..BASE
        },
        Cfg {
            name: "rf3-deep-reassign",
            reassign: true,
            set_min: true,
            log: 4,
            appends: 6,
            epochs: 8,
            pepochs: 40,
            reboots: 2,
            parked: 2,
            park_acks: true,
            ..BASE
        },
    ]);
    all
}

/// Liveness: from every reachable state a fair schedule without faults heals the partition.
pub fn liveness_runs() -> Vec<Cfg> {
    let with = |b: u128, c: Cfg| Cfg { name: bug::ALL.iter().find(|x| x.0 == b).unwrap().1, bugs: b, ..c };
    let rf2 = Cfg { replicas: 2, isr: 0b11, epochs: 3, pepochs: 4, liveness: true, ..BASE };
    vec![
        Cfg { name: "live-rf2-min2-crash", log: 1, reboots: 1, ..rf2 },
        Cfg { name: "live-rf2-min1-loss", min: 1, log: 1, appends: 1, losses: 1, ..rf2 },
        Cfg { name: "live-rf3-min2-out", lag: 3, liveness: true, ..OUT },
        Cfg { name: "live-rf3-min2-rival", lag: 2, liveness: true, ..RIVAL },
        Cfg { name: "live-degrade", trials: true, epochs: 2, liveness: true, ..DEGRADE },
        Cfg { name: "live-cold-rf2-min1", replicas: 2, isr: 0b11, ..COLD },
        Cfg { name: "live-cold-rf3-min1", prefix: ON_ALL, epochs: 4, pepochs: 6, ..COLD },
        Cfg { name: "live-cold-rf3-min2", prefix: ON_ALL, epochs: 4, pepochs: 6, min: 2, ..COLD },
        Cfg { name: "live-cold-rf2-hole", liveness: true, cold: true, log: 1, appends: 1, ..HOLE },
        Cfg { name: "live-cold-rf2-loss", replicas: 2, isr: 0b11, losses: 1, ..COLD },
        Cfg { name: "live-cold-rf2-crash", replicas: 2, isr: 0b11, lag: 1, reboots: 1, ..COLD },
        Cfg { name: "live-rf2-hole", log: 1, appends: 1, liveness: true, ..HOLE },
        Cfg { name: "live-rf2-unclean", liveness: true, log: 1, ..UNCLEAN },
        Cfg { name: "live-all-rf2-min1", replicas: 2, isr: 0b11, epochs: 3, pepochs: 4, ..COLD_ALL },
        Cfg { name: "live-all-rf2-loss", replicas: 2, isr: 0b11, epochs: 3, pepochs: 4, losses: 1, ..COLD_ALL },
        Cfg { name: "live-all-rf3-min1", prefix: ON_ALL, epochs: 2, pepochs: 3, lag: 1, ..COLD_ALL },
        Cfg { name: "live-all-rf3-crash", prefix: ON_ALL, epochs: 2, pepochs: 3, lag: 1, reboots: 1, ..COLD_ALL },
        Cfg { name: "live-split-rf2-min1", ..COLD_SPLIT },
        Cfg { name: "live-split-rf2-min2", min: 2, ..COLD_SPLIT },
        Cfg { name: "live-split-rf2-loss", losses: 1, lag: 1, ..COLD_SPLIT },
        Cfg {
            name: "live-split-rf3",
            replicas: 3,
            isr: 0b111,
            prefix: ON_ALL,
            epochs: 2,
            pepochs: 3,
            lag: 1,
            ..COLD_SPLIT
        },
        Cfg { name: "more-rf2-min1", replicas: 2, isr: 0b11, epochs: 4, pepochs: 6, ..COLD_ALL },
        Cfg { name: "more-rf2-min2", replicas: 2, isr: 0b11, min: 2, epochs: 4, pepochs: 6, ..COLD_ALL },
        Cfg { name: "more-rf2-crash", replicas: 2, isr: 0b11, epochs: 3, pepochs: 4, reboots: 1, ..COLD_ALL },
        Cfg { name: "more-rf2-hole", corruptions: 1, replicas: 2, isr: 0b11, epochs: 3, pepochs: 4, ..COLD_ALL },
        Cfg { name: "more-rf3-min1", prefix: ON_ALL, epochs: 3, pepochs: 4, lag: 1, ..COLD_ALL },
        Cfg { name: "more-rf3-min2", prefix: ON_ALL, epochs: 3, pepochs: 4, lag: 1, min: 2, ..COLD_ALL },
        Cfg { name: "more-rf3-min1-lag", prefix: ON_ALL, epochs: 2, pepochs: 3, ..COLD_ALL },
        with(bug::SETTLE_SILENT, Cfg { replicas: 2, isr: 0b11, ..COLD_ALL }),
        with(bug::ALTER_PENDING, Cfg { replicas: 2, isr: 0b11, ..COLD_ALL }),
        with(bug::REGISTER_PENDING, Cfg { replicas: 2, isr: 0b11, ..COLD_ALL }),
        with(bug::IN_FLIGHT_STRICT, Cfg { replicas: 2, isr: 0b11, ..COLD_ALL }),
        with(bug::FORGETS_FAILOVER, COLD_SPLIT),
        with(bug::RESUMES_IF_FENCED, COLD_SPLIT),
        with(bug::ALTER_OVERDUE, COLD_SPLIT),
        with(bug::REGISTER_FIRST, Cfg { replicas: 2, isr: 0b11, ..COLD }),
        with(bug::FENCE_SINGLY, Cfg { replicas: 2, isr: 0b11, ..COLD }),
        with(bug::HOLE_YIELDS, Cfg { liveness: true, cold: true, log: 1, appends: 1, ..HOLE }),
        with(bug::NO_WITHDRAW, Cfg { min: 1, log: 1, appends: 1, losses: 1, ..rf2 }),
        with(bug::LAST_IS_ALL, rf2),
    ]
}

/// Initial actions that commit one record on all three replicas.
const ON_ALL: &[Act] = &[
    Act::ClientAppend(0),
    Act::Replicate { leader: 0, to: 1, base: 0 },
    Act::Replicate { leader: 0, to: 2, base: 0 },
    Act::Flush(0),
    Act::Flush(1),
    Act::Flush(2),
    Act::Ack { from: 1, leader: 0 },
    Act::Ack { from: 2, leader: 0 },
];

/// Initial actions: brokers 0 and 2 hold a record of epoch 1. Broker 1 is elected in epoch 2, appends a conflicting
/// record, and is about to be fenced.
const ZOMBIE_E2: &[Act] = &[
    Act::ClientAppend(0),
    Act::Replicate { leader: 0, to: 2, base: 0 },
    Act::Flush(2),
    Act::Elect(1),
    Act::Apply(1),
    Act::ClientAppend(1),
];

/// Returns the runs for option Q (commit by majority), including its planted bugs.
pub fn option_q() -> Vec<Cfg> {
    let with = |b: u128, c: Cfg| Cfg { name: bug::ALL.iter().find(|x| x.0 == b).unwrap().1, bugs: b, ..c };
    let q = Cfg { q: true, elect: false, together: false, lag: 3, ..BASE };
    let q1 = Cfg { log: 1, appends: 2, epochs: 5, pepochs: 5, shrink: false, ..q };
    let q2 = Cfg { log: 1, appends: 2, epochs: 3, pepochs: 5, ..q };
    let fig8 = Cfg { log: 2, appends: 3, epochs: 7, pepochs: 9, shrink: false, prefix: OLD_EPOCH_COMMIT, ..q };
    vec![
        Cfg { name: "q-rf3-elections", ..q1 },
        Cfg { name: "q-rf3-shrink", ..q2 },
        Cfg { name: "q-rf3-figure8", ..fig8 },
        with(bug::Q_ANY, fig8),
        with(bug::Q_SMALL, q1),
        with(bug::Q_NOPROMISE, q1),
        with(bug::Q_FENCE_SHRINKS, q2),
        with(bug::Q_SHRINK_UNCHECKED, q2),
    ]
}

/// The scenario of section 5.4.2 of the Raft paper. Broker 0 appends 1a. Broker 1 is elected by 1 and 2 in epoch 3 and
/// appends 3b. Broker 0 is elected by 0 and 2 in epoch 5. Epochs 2 and 4 are the election rounds.
const OLD_EPOCH_COMMIT: &[Act] = &[
    Act::ClientAppend(0),
    Act::Flush(0),
    Act::Fence { broker: 0, choice: 0 },
    Act::Apply(1),
    Act::Apply(2),
    Act::QElect { heard: 0b110, leader: 1 },
    Act::Apply(1),
    Act::ClientAppend(1),
    Act::Flush(1),
    Act::ApplyLatest(0),
    Act::Apply(2),
    Act::Fence { broker: 1, choice: 0 },
    Act::Unfence { broker: 0, choice: 0 },
    Act::ApplyLatest(0),
    Act::ApplyLatest(2),
    Act::QElect { heard: 0b101, leader: 0 },
    Act::Apply(0),
];

/// Returns the smallest configuration that exposes each planted bug.
pub fn planted() -> Vec<Cfg> {
    let with = |b: u128, c: Cfg| Cfg { name: bug::ALL.iter().find(|x| x.0 == b).unwrap().1, bugs: b, ..c };
    let rf2 = Cfg { replicas: 2, isr: 0b11, epochs: 2, pepochs: 3, ..BASE };
    let rival2 = Cfg { replicas: 2, isr: 0b11, ..RIVAL };
    vec![
        with(bug::HW_COMMITTED_ISR, OUT),
        with(bug::ACK_BEFORE_DURABLE, Cfg { reboots: 1, ..rival2 }),
        with(bug::HW_UNDER_MIN, rf2),
        with(bug::EXPAND_BEHIND_START, OUT),
        with(bug::TRUNCATE_TO_HW, rf2),
        with(bug::TRUNCATE_VOLATILE, rival2),
        with(bug::ALTER_EARLY, OUT),
        with(bug::ZOMBIE_APPEND, Cfg { min: 1, pepochs: 3, ..RIVAL }),
        with(bug::EMPTY_DISK_STAYS, Cfg { losses: 1, ..rival2 }),
        with(bug::OFFSET_ONLY, Cfg { pepochs: 3, ..BASE }),
        with(bug::STALE_ELR, Cfg { isr: 0b001, ..OUT }),
        with(bug::NO_INCARNATION_ALTER, Cfg { losses: 1, epochs: 1, pepochs: 2, ..OUT }),
        with(bug::SAME_EPOCH_RESTART, Cfg { reboots: 1, epochs: 1, ..RIVAL }),
        with(bug::DROP_ON_REJECT, Cfg { parked: 1, min: 1, epochs: 1, pepochs: 2, ..OUT }),
        with(bug::MIN_OVER_MAXIMAL, Cfg { isr: 0b001, ..OUT }),
        with(bug::NEW_LEADER_EXPOSES, rf2),
        with(bug::FETCH_WAITS, rf2),
        with(bug::INHERITED_DESPITE_ELR, Cfg { epochs: 3, pepochs: 4, log: 1, ..rf2 }),
        with(bug::HW_UNMATCHED, Cfg { isr: 0b011, min: 1, ..RIVAL }),
        with(bug::ACK_UNMATCHED, rival2),
        with(bug::ACK_NO_INCARNATION, Cfg { losses: 1, min: 1, epochs: 3, pepochs: 5, ..rival2 }),
        with(bug::TRUNCATE_BY_NUMBER, Cfg { parked: 1, ..rival2 }),
        with(bug::EMPTY_LAST_STAYS, Cfg { losses: 1, min: 1, epochs: 3, pepochs: 4, ..rival2 }),
        with(
            bug::UNREGISTERED_FOLLOWS,
            Cfg { reboots: 1, epochs: 3, pepochs: 3, shrink: false, prefix: ZOMBIE_E2, ..RIVAL },
        ),
        with(bug::STALE_REGISTRATION, Cfg { reboots: 1, ..RIVAL }),
        with(bug::SHRINK_BEFORE_COMMIT, rf2),
        with(bug::REMEMBERED, Cfg { min: 1, reboots: 1, epochs: 3, pepochs: 4, ..rival2 }),
        with(bug::UNCLEAN_EARLY, Cfg { lag: 2, unclean: true, ..OUT }),
        with(bug::UNCLEAN_UNMARKED, UNCLEAN),
        with(bug::HW_KEPT, UNCLEAN),
        with(bug::UNCLEAN_UNSENT, UNCLEAN),
        with(bug::REPAIR_ANY, Cfg { log: 1, ..HOLE }),
        with(bug::HOLE_ANY, Cfg { log: 1, ..HOLE }),
        with(bug::ACK_PAST_HOLE, Cfg { log: 1, ..HOLE }),
        with(bug::HW_SKIPS_PENDING, Cfg { min: 1, pending: true, ..rf2 }),
        with(bug::KEEPS_PENDING, Cfg { min: 1, pending: true, losses: 1, ..rf2 }),
        with(bug::REGISTER_AS_LEADER, Cfg { appends: 2, reboots: 1, ..SPLIT }),
        with(bug::UNCLEAN_LEADERLESS, Cfg { unclean: true, isr: 0b01, ..SPLIT }),
        with(bug::REVOKE_LATE, Cfg { losses: 1, ..SPLIT }),
        with(bug::MOVE_MIN_LEADER_ONLY, MOVE),
        with(bug::MOVE_KEEPS_ELR, Cfg { pepochs: 5, ..MOVE }),
        with(bug::ELR_LATE, Cfg { set_min: true, min: 2, ..SPLIT }),
        with(bug::DEGRADE_TO_ONE, Cfg { min: 1, ..DEGRADE }),
        with(bug::DEGRADE_TOGETHER, DEGRADE),
        with(bug::NEEDED_BEHIND, Cfg { pepochs: 4, ..DEGRADE }),
        with(bug::JOINING_BEHIND, TRIAL),
        with(bug::JOINING_COUNTS, Cfg { replicas: 3, min: 2, epochs: 1, lag: 1, ..TRIAL }),
        with(bug::TRIAL_CLEARS_PROPOSED, TRIAL),
    ]
}
