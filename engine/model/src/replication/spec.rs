//! The replication protocol of one partition, as a transition system.
//!
//! The parent module states the rules. Every decision of a broker or the controller is a function in this module; the
//! checker only picks the next event. Each planted bug is a `bug(...)` test in the rule that it breaks.
//!
//! Each abstraction only *adds* behaviours:
//!
//! - The leader has no per-follower send position and may send any batch at any time. The mismatch response only
//!   selects the next position, so it is not modelled.
//! - A message is either delivered directly (never if lost, again if duplicated) or parked in a small bag. A parked
//!   message may arrive late, repeatedly and after its sender has died.
//! - A crash and restart are one step, `Reboot`, because a stopped broker is indistinguishable from one whose messages
//!   are delayed. A rebooted broker is inactive until it has registered.
//! - The metadata quorum is one list of versions. Each broker applies them in order or skips ahead by snapshot.
//! - The metadata does not say which brokers are degraded. Any broker may be treated as degraded at any time.

pub const N: usize = 3; // brokers
pub const L: usize = 4; // maximum log length
pub const H: usize = 6; // metadata versions that the slowest broker may lag behind
pub const K: usize = 2; // parked messages
pub const NONE: u8 = 7;
const MIN_COPIES: u32 = 2; // members that a removal for degradation leaves, whatever the min (R27)

/// A record (a batch): leader epoch in the high bits, an id unique to this append in the low bits.
pub type Record = u8;
pub type Mask = u8;

pub fn epoch_of(r: Record) -> u8 {
    r >> 4
}
pub fn has(m: Mask, b: usize) -> bool {
    m & (1 << b) != 0
}
pub fn bit(b: usize) -> Mask {
    1 << b
}
pub fn size(m: Mask) -> u32 {
    m.count_ones()
}
fn members(m: Mask) -> impl Iterator<Item = usize> {
    (0..N).filter(move |&b| has(m, b))
}

/// Planted bugs, as bits of `Cfg::bugs`. With no bit set, the protocol is as specified.
pub mod bug {
    crate::bugs! {
        type u128;
        0 HW_COMMITTED_ISR "hw-committed-isr" "HW is the minimum over the committed ISR only, not the maximal ISR";
        1 ACK_BEFORE_DURABLE "ack-before-durable" "a follower acknowledges what it has only in memory";
        2 HW_UNDER_MIN "hw-under-min-isr" "HW advances while |ISR| < min.insync.replicas, although ELR members are electable";
        3 EXPAND_BEHIND_START "expand-behind-epoch-start" "ISR expands with a follower at the HW but behind the leader's epoch start offset";
        4 TRUNCATE_TO_HW "truncate-to-hw" "a new follower truncates to its HW instead of to the common point by epoch";
        5 TRUNCATE_VOLATILE "truncation-not-durable" "a truncation is only in memory when the range is overwritten";
        6 ALTER_EARLY "alter-before-commit" "the leader acts on its AlterPartition request before it is committed";
        7 ZOMBIE_APPEND "zombie-append" "a follower accepts an append from an epoch older than the newest it knows";
        8 EMPTY_DISK_STAYS "empty-disk-stays" "a broker that returns with an empty or older disk stays in the ISR or ELR";
        9 OFFSET_ONLY "match-offset-only" "an append is matched by offset only, without the epoch of the record before";
        10 STALE_ELR "stale-elr" "ELR is not cleared when the ISR is back at min.insync.replicas";
        11 NO_INCARNATION_ALTER "alter-without-incarnation" "AlterPartition does not name the incarnation of the member to add";
        12 SAME_EPOCH_RESTART "restart-keeps-epoch" "a leader that restarts quickly keeps its leader epoch";
        13 DROP_ON_REJECT "drop-pending-on-reject" "the leader forgets a rejected expansion without a newer partition epoch";
        14 MIN_OVER_MAXIMAL "min-isr-over-maximal" "|ISR| >= min.insync is tested on the maximal instead of the committed ISR";
        15 NEW_LEADER_EXPOSES "new-leader-exposes-known-hw" "a new leader returns its HW as the latest offset before that has reached its epoch start";
        65 INHERITED_DESPITE_ELR "inherited-despite-elr" "below the min, a leader commits up to its epoch start although the ELR has members";
        64 FETCH_WAITS "fetch-waits-for-epoch-start" "a leader serves no fetch until its HW has reached its epoch start";
        16 HW_UNMATCHED "follower-hw-unmatched" "a follower adopts the leader's HW up to its durable end before its log is matched";
        17 ACK_UNMATCHED "ack-unmatched" "a follower acknowledges its durable end before its log is matched";
        18 ACK_NO_INCARNATION "ack-without-incarnation" "the leader counts a durable end from another incarnation of the follower";
        19 TRUNCATE_BY_NUMBER "truncate-by-number" "the leader orders truncation to an offset, and the follower obeys a delayed duplicate";
        20 EMPTY_LAST_STAYS "empty-last-isr-stays" "the last ISR member stays in the ISR even if it returns with an empty disk";
        21 UNREGISTERED_FOLLOWS "unregistered-follows" "a restarted broker accepts appends before it has applied its own registration";
        22 STALE_REGISTRATION "stale-registration-leads" "a restarted broker takes a leader role from metadata older than its registration";
        23 SHRINK_BEFORE_COMMIT "shrink-before-commit" "the leader stops waiting for a member as soon as it has asked for its removal";
        24 Q_ANY "q-commits-old-epoch" "option Q only: HW may rest on a record of an older epoch (Raft paper, section 5.4.2)";
        25 Q_SMALL "q-small-election" "option Q only: election hears one member fewer than |ISR| - min + 1";
        27 Q_FENCE_SHRINKS "q-controller-shrinks" "option Q only: the controller shrinks the ISR by itself when it fences";
        28 Q_SHRINK_UNCHECKED "q-shrink-unchecked" "option Q only: the leader shrinks the ISR to members that are missing records below HW";
        29 NO_WITHDRAW "no-withdraw" "liveness: a rejected request is only retried, never withdrawn by a new partition epoch";
        30 LAST_IS_ALL "elr-never-elected" "liveness: the controller elects from the ISR only, never from ELR";
        31 HOT_COPY "hot-copy-not-electable" "not a bug: an older disk goes undetected if the broker is not electable after registration";
        32 REGISTER_FIRST "register-before-fence" "liveness: a registration removes a broker from the ISR although the remaining members are unresponsive";
        33 FENCE_SINGLY "fence-one-by-one" "liveness: members that die together are fenced one by one, so only the last stays in the ISR";
        34 HOLE_YIELDS "hole-yields-to-silent" "liveness: a member with a hole leaves the ISR in favour of an intact but unresponsive one";
        35 REMEMBERED "remembered-eligibility" "a broker removed from the ISR by its registration joins the ELR if it has the same disk";
        36 UNCLEAN_EARLY "unclean-despite-elr" "an unclean election although an ELR member is alive and unfenced";
        37 UNCLEAN_UNMARKED "unclean-unmarked" "the partition record does not mark an epoch as unclean, so followers truncate below their HW";
        38 HW_KEPT "hw-kept-across-unclean" "a replica that passes an unclean epoch keeps its HW";
        39 REPAIR_ANY "repair-any-epoch" "a hole is filled from a replica that has another epoch at this offset";
        40 HOLE_ANY "hole-matches-any" "a hole matches any of the leader's records, so a follower acknowledges records it never had";
        42 UNCLEAN_UNSENT "unclean-not-in-append" "an append does not carry its unclean epoch; followers learn it only from metadata";
        43 SETTLE_SILENT "settle-without-echo" "liveness: a pending removal is settled by a member that did not echo";
        44 ALTER_PENDING "alter-while-pending" "liveness: AlterPartition is accepted while a removal is pending";
        45 REGISTER_PENDING "register-while-pending" "liveness: a registration immediately completes the broker's pending ISR removal";
        47 IN_FLIGHT_STRICT "in-flight-shrink" "not a bug: L3 is also required for a replica that an in-flight request removes after the power \
             loss, before any broker is due";
        48 HW_SKIPS_PENDING "hw-skips-pending" "the leader does not wait for a fenced member whose removal is pending";
        49 KEEPS_PENDING "registration-keeps-pending" "a broker with an empty disk registers while its removal is pending, and stays electable";
        50 FORGETS_FAILOVER "controller-forgets-failover" "liveness: a new controller does not look for the elections that its predecessor left undone";
        51 RESUMES_IF_FENCED "resume-only-if-fenced" "liveness: a new controller looks for overdue elections only if a broker is fenced";
        52 REGISTER_AS_LEADER "register-while-leader" "a fenced broker registers while the partition still names it as leader";
        53 ALTER_OVERDUE "alter-by-fenced-leader" "liveness: AlterPartition is accepted from a fenced leader whose whole ISR is fenced";
        54 UNCLEAN_LEADERLESS "unclean-if-leaderless" "an unclean election is allowed whenever there is no leader, even if a clean one is overdue";
        55 REVOKE_LATE "register-before-revoke" "a registration is committed first, and the lost disk stays electable until a later entry";
        56 ELR_LATE "min-before-elr" "a lower min.insync.replicas is committed first, and the ELR is cleared in a later entry";
        57 MOVE_MIN_LEADER_ONLY "move-min-leader-only" "only the leader keeps the min during a move; the controller counts the added replicas for the ELR";
        58 MOVE_KEEPS_ELR "move-keeps-elr" "a move that takes over a reassignment lowers the min, and leaves the ELR as it was";
        46 DEGRADE_TO_ONE "degrade-to-one" "a degraded broker is removed if the min remains, even a min of 1";
        59 DEGRADE_TOGETHER "degrade-together" "one request removes two degraded brokers, as each counts the other";
        60 NEEDED_BEHIND "needed-rejoins-behind" "a degraded broker that the ISR needs is proposed without R10";
        61 JOINING_BEHIND "joining-proposed-behind" "a joining follower is proposed without R10";
        62 JOINING_COUNTS "joining-counts-for-min" "a joining follower counts towards the min";
        63 TRIAL_CLEARS_PROPOSED "trial-clears-proposed" "a leader that ends a trial also clears `proposed`";
        41 ACK_PAST_HOLE "ack-past-hole" "a follower acknowledges its durable end past a hole";
        26 Q_NOPROMISE "q-no-promise" "option Q only: members report their log end without promising the new epoch first";
    }
}

/// Bounds and faults of one run.
#[derive(Clone, Copy, Debug)]
pub struct Cfg {
    pub name: &'static str,
    pub replicas: usize,
    pub isr: Mask, // initial ISR
    pub min: u8,
    pub log: u8,       // maximum log length
    pub appends: u8,   // total client appends
    pub epochs: u8,    // highest leader epoch
    pub pepochs: u8,   // highest partition epoch
    pub reboots: u8,   // crashes that keep what was durable
    pub losses: u8,    // reboots with an empty or older disk
    pub parked: usize, // messages in the bag
    pub park_acks: bool,
    pub together: bool,         // the controller may fence the whole ISR in one entry
    pub pending: bool,          // a fence entry may leave the ISR for a later entry to settle
    pub split: bool,            // a change may take several entries (R25); needs `pending`
    pub alters: bool,           // only AlterPartition is parked, shrinks too
    pub cold: bool,             // all brokers may lose power, and some never return
    pub unclean: bool,          // one unclean election
    pub corruptions: u8,        // reboots that find a hole
    pub lag: u8,                // metadata versions that the slowest broker may lag behind, at most H - 1
    pub shrink: bool,           // the leader may request an ISR shrink at any time
    pub prefix: &'static [Act], // a directed scenario: the search starts after these events
    pub elect: bool,            // preferred election, controlled shutdown, handover (R24), degraded leader (R27)
    pub degrades: bool,         // the leader may request the removal of degraded followers (R27)
    pub trials: bool,           // followers may join in two steps (R28)
    pub reassign: bool,         // add and remove replicas
    pub moves: bool,            // reassignments that complete when the added replicas are in sync (R26)
    pub set_min: bool,          // the operator changes min.insync.replicas
    pub learn: bool,            // a follower learns a newer epoch from an append, not only from metadata
    pub q: bool,                // option Q: commit by majority
    pub liveness: bool,         // also check L1 to L3
    pub bugs: u128,
}

/// One version of the metadata log, as far as this partition is concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Meta {
    pub leader: u8,
    pub leader_epoch: u8,
    pub partition_epoch: u8,
    pub isr: Mask,
    pub elr: Mask,
    pub fenced: Mask,
    pub replicas: Mask,
    pub adding: Mask,
    pub removing: Mask,
    pub keeps_min: bool, // the replicas in `adding` do not raise the effective min
    pub min: u8,
    pub unclean: u8, // the last leader epoch that began uncleanly
    pub incarnation: [u8; N],
}

impl Meta {
    pub fn effective_min(&self) -> u32 {
        (self.min as u32).min(size(if self.keeps_min { self.replicas & !self.adding } else { self.replicas }))
    }

    /// R26. Ends a reassignment, and drops the replicas in `leaving`.
    fn end_move(&mut self, leaving: Mask) {
        self.replicas &= !leaving;
        self.isr &= !leaving;
        self.adding = 0;
        self.removing = 0;
    }

    /// R26. Returns true if the reassignment can complete.
    fn is_move_done(&self) -> bool {
        let is_enough = size(self.removing) <= size(self.adding) || self.replicas & !self.removing & !self.isr == 0;
        self.adding & !self.isr == 0 && is_enough && self.isr & self.fenced == 0
    }

    /// Returns true if the ISR has both fenced and unfenced members, so that a removal is pending (R23).
    pub fn pending(&self) -> bool {
        self.isr & self.fenced != 0 && self.isr & !self.fenced != 0
    }

    /// Returns true if the fenced broker `b` must wait for a later entry before it is unfenced or registered: its
    /// removal is pending (R23), or it is still the leader (R25).
    pub fn holds(&self, b: usize) -> bool {
        has(self.fenced & self.isr, b) && (self.pending() || self.leader == b as u8)
    }

    /// Returns true if the leader does not yet reflect which brokers are fenced (R25).
    pub fn election_is_overdue(&self) -> bool {
        match self.leader {
            NONE => (self.isr | self.elr) & !self.fenced != 0,
            _ => self.isr & !self.fenced == 0,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Role {
    #[default]
    Unregistered,
    Follower,
    Leader,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Replica {
    pub incarnation: u8,
    pub applied: u8, // index in `metadata`; NONE while the registration has not been made
    pub role: Role,
    pub epoch: u8, // newest leader epoch known
    pub log: [Record; L],
    pub len: u8,
    pub disk: [Record; L], // the log found after a restart; `log[..durable]` unless a bug is planted
    pub disk_len: u8,
    pub durable: u8, // durable end
    pub matched: u8, // follower: end up to which the log is known to equal the leader's in this epoch
    pub hw: u8,
    pub unclean_epoch: u8, // newest unclean epoch known; `hw` was learnt since, and is checkpointed with it
    pub hole: u8,          // offsets whose bytes are unreadable; their epochs are known from the epoch list
    pub lost: bool,        // the disk lost durable records, and the controller does not know yet
    // leader only
    pub start: u8, // epoch start offset
    pub acked: [u8; N],
    pub request: Mask, // ISR last requested in this partition epoch; 0 = none
    pub request_add: u8,
    pub request_incarnation: u8,
    pub proposed: Mask, // additions requested in this partition epoch; the maximal ISR is `isr | proposed`
    pub joining: Mask,  // followers outside the ISR that are on trial (R28)
    pub degrade_min: u8, // ghost: the effective min when `request` was made, if it is for degradation; else 0
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Msg {
    Append { to: u8, epoch: u8, unclean: u8, base: u8, prev: u8, record: Record, hw: u8 },
    Ack { from: u8, epoch: u8, incarnation: u8, end: u8 },
    Alter { from: u8, epoch: u8, pepoch: u8, isr: Mask, add: u8, incarnation: u8, degrade_min: u8 },
    Truncate { to: u8, epoch: u8, end: u8 },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct State {
    pub metadata: [Meta; H],
    pub versions: u8,
    pub replica: [Replica; N],
    pub parked: [Option<Msg>; K],
    pub next_id: u8,
    pub reboots: u8,
    pub losses: u8,
    pub corruptions: u8,
    pub power_lost: bool, // the total power loss has happened
    pub dead: Mask,       // brokers that never return after the power loss
    pub due: bool,        // an ISR removal has become due since the power loss
    pub cold: Mask,       // returning brokers that were electable and had their disks at the power loss
    // The active controller's memory, which a new controller does not inherit.
    pub unfinished: bool, // the controller knows that a later entry must look at this partition
    pub unrevoked: Mask,  // planted bug only: registered brokers that are still electable with a lost disk
    // Ghost state: records acknowledged with acks=all or exposed to consumers, and the epoch that first committed each.
    pub committed: [Record; L],
    pub committed_len: u8,
    pub committed_epoch: [u8; L],
    pub unclean_at: u8,    // the epoch of the unclean election
    pub avoidable: bool,   // an electable replica was alive and unfenced at that election
    pub era: u8,           // the unclean epoch that `committed` counts from: set when its leader begins
    pub past: [Record; L], // records committed in epochs before `era`, including by zombie leaders
    pub past_len: u8,
    pub violation: u8,
}

pub const V_DIVERGED: u8 = 1; // two different records committed at one offset
pub const V_TRUNCATED: u8 = 2; // a committed record was truncated on an electable replica, or in or after its commit epoch
pub const V_BELOW_HW: u8 = 4; // a truncation went below the replica's own HW
pub const V_IMPOSSIBLE: u8 = 8; // a case that the rules call impossible happened
pub const V_UNCLEAN: u8 = 16; // an unclean election lost a committed record that a live, unfenced, electable replica had
pub const V_HOLE: u8 = 32; // a hole was filled with another record, or its replica added to the ISR below HW
pub const V_FEW_COPIES: u8 = 64; // a removal for degradation left too few unfenced members

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Act {
    ClientAppend(u8),
    Flush(u8),
    Replicate { leader: u8, to: u8, base: u8 },
    ParkAppend { leader: u8, to: u8, base: u8 },
    ParkTruncate { leader: u8, to: u8 },
    Ack { from: u8, leader: u8 },
    ParkAck { from: u8 },
    DeliverParked(u8),
    DropParked(u8),
    RequestExpand { leader: u8, add: u8 },
    RequestShrink { leader: u8, remove: u8 },
    RemoveDegraded { leader: u8, remove: Mask },
    StartTrial { leader: u8, follower: u8 },
    EndTrial { leader: u8, follower: u8 },
    Withdraw(u8),
    CommitAlter(u8),
    ParkAlter(u8),
    Rejected(u8),
    Fence { broker: u8, choice: u8 },
    Unfence { broker: u8, choice: u8 },
    Register { broker: u8, choice: u8 },
    Elect(u8),
    QElect { heard: Mask, leader: u8 }, // option Q
    AddReplica(u8),
    RemoveReplica { broker: u8, choice: u8 },
    StartMove { target: Mask, keeps_min: bool },
    CancelMove,
    SetMin(u8),
    Apply(u8),
    ApplyLatest(u8),
    Reboot { broker: u8, keep: u8 },
    DiskLoss { broker: u8, keep: u8 },
    FenceTogether,
    FencePending(u8),
    Settle { by: u8 },
    FenceOnly(u8),
    UnfenceOnly(u8),
    Resume { choice: u8 },
    Revoke(u8),
    ClearElr,
    NewController,
    PowerLoss { dead: Mask },
    Unclean(u8),
    Corrupt { broker: u8, at: u8 },
    Repair { broker: u8, from: u8, at: u8 },
}

pub struct Model {
    pub cfg: Cfg,
}

impl Model {
    pub fn bug(&self, b: u128) -> bool {
        self.cfg.bugs & b != 0
    }

    pub fn init(&self) -> State {
        let c = &self.cfg;
        let all = (1 << c.replicas) - 1;
        let elr = if size(c.isr) < (c.min as u32).min(size(all)) { all & !c.isr } else { 0 };
        let m = Meta {
            leader: 0,
            leader_epoch: 1,
            partition_epoch: 1,
            isr: c.isr,
            elr,
            fenced: 0,
            replicas: all,
            adding: 0,
            removing: 0,
            keeps_min: false,
            min: c.min,
            unclean: 0,
            incarnation: [1; N],
        };
        let mut s = State {
            metadata: [Meta::default(); H],
            versions: 1,
            replica: [Replica::default(); N],
            parked: [None; K],
            next_id: 1,
            reboots: 0,
            losses: 0,
            corruptions: 0,
            power_lost: false,
            dead: 0,
            due: false,
            cold: 0,
            unfinished: false,
            unrevoked: 0,
            committed: [0; L],
            committed_len: 0,
            committed_epoch: [0; L],
            unclean_at: 0,
            avoidable: false,
            era: 0,
            past: [0; L],
            past_len: 0,
            violation: 0,
        };
        s.metadata[0] = m;
        for (b, r) in s.replica.iter_mut().enumerate() {
            r.incarnation = 1;
            r.epoch = 1;
            r.role = if b == 0 { Role::Leader } else { Role::Follower };
            if b >= c.replicas && !c.reassign && !c.moves {
                *r = Replica { incarnation: 1, applied: NONE, ..Default::default() }; // this broker is unused
            }
        }
        for a in c.prefix {
            s = self.step(&s, *a).unwrap_or_else(|| panic!("{}: {a:?} does nothing", c.name));
        }
        s
    }

    // ---- events -------------------------------------------------------------------------------

    pub fn enabled(&self, s: &State, out: &mut Vec<Act>) {
        let c = &self.cfg;
        let n = N;
        let cur = s.current();
        let free = s.parked[..c.parked].iter().any(|m| m.is_none());
        for b in 0..n {
            let r = &s.replica[b];
            let i = b as u8;
            if !has(cur.replicas, b) && !c.reassign && !c.moves {
                continue;
            }
            if has(s.dead, b) {
                if !has(cur.fenced, b) {
                    out.extend((0..2).map(|choice| Act::Fence { broker: i, choice }));
                    self.pending_moves(cur, b, out);
                }
                continue;
            }
            if r.role == Role::Leader {
                if s.next_id <= c.appends && r.len < c.log {
                    out.push(Act::ClientAppend(i));
                }
                let m = &s.metadata[r.applied as usize];
                for f in (0..n).filter(|&f| f != b && has(m.replicas, f)) {
                    for base in (0..=r.len).filter(|&x| !has(r.hole, x as usize)) {
                        let msg = self.append_msg(s, b, f, base);
                        if self.append_matters(s, f, &msg) {
                            out.push(Act::Replicate { leader: i, to: f as u8, base });
                        }
                        if free && !c.alters && !s.parked.contains(&Some(msg)) && self.may_park(s, f, &msg) {
                            out.push(Act::ParkAppend { leader: i, to: f as u8, base });
                        }
                    }
                    if self.bug(bug::TRUNCATE_BY_NUMBER) && free && s.replica[f].role == Role::Follower {
                        out.push(Act::ParkTruncate { leader: i, to: f as u8 });
                    }
                    if s.replica[f].role == Role::Follower
                        && s.replica[f].epoch == r.epoch
                        && self.ack_end(s, f) > r.acked[f]
                    {
                        out.push(Act::Ack { from: f as u8, leader: i });
                    }
                    if !has(m.isr, f) && r.request == 0 && self.may_expand(r, m, f) && m.partition_epoch < c.pepochs {
                        out.push(Act::RequestExpand { leader: i, add: f as u8 });
                    }
                    if c.shrink
                        && has(m.isr, f)
                        && r.request == 0
                        && m.partition_epoch < c.pepochs
                        && self.q_may_shrink(r, b, m, f)
                    {
                        out.push(Act::RequestShrink { leader: i, remove: f as u8 });
                    }
                    if has(r.joining, f) {
                        out.push(Act::EndTrial { leader: i, follower: f as u8 });
                    } else if c.trials && !has(m.isr, f) {
                        out.push(Act::StartTrial { leader: i, follower: f as u8 });
                    }
                }
                if c.degrades && r.request == 0 && m.partition_epoch < c.pepochs {
                    let removals = (1..1 << N).filter(|&remove| self.may_remove_degraded(m, remove));
                    out.extend(removals.map(|remove| Act::RemoveDegraded { leader: i, remove }));
                }
                if r.request != 0 {
                    out.push(Act::CommitAlter(i));
                    if r.request != m.isr {
                        out.push(Act::Withdraw(i));
                    }
                    if free && (r.request_add != NONE || (c.alters && r.request != m.isr)) {
                        out.push(Act::ParkAlter(i));
                    }
                    if self.bug(bug::DROP_ON_REJECT) && r.request_add != NONE {
                        out.push(Act::Rejected(i));
                    }
                }
            }
            if r.durable < r.len {
                out.push(Act::Flush(i));
            }
            if c.park_acks && free && r.role == Role::Follower && self.ack_end(s, b) > 0 {
                out.push(Act::ParkAck { from: i });
            }
            if r.applied != NONE && r.applied + 1 < s.versions {
                out.push(Act::Apply(i));
                if r.applied + 2 < s.versions {
                    out.push(Act::ApplyLatest(i));
                }
            }
            if s.reboots < c.reboots && !s.power_lost {
                for keep in r.durable..=r.len {
                    out.push(Act::Reboot { broker: i, keep });
                }
            }
            if s.losses < c.losses && !s.power_lost {
                for keep in 0..r.durable {
                    out.push(Act::DiskLoss { broker: i, keep });
                }
            }
            if s.corruptions < c.corruptions && !s.power_lost {
                for at in 0..r.durable {
                    out.push(Act::Corrupt { broker: i, at });
                }
            }
            for at in (0..r.len).filter(|&at| has(r.hole, at as usize)) {
                for from in (0..n).filter(|&f| f != b) {
                    out.push(Act::Repair { broker: i, from: from as u8, at });
                }
            }
            // the controller
            if c.unclean && s.unclean_at == 0 && has(cur.replicas, b) && !has(cur.fenced, b) && self.may_be_unclean(cur)
            {
                out.push(Act::Unclean(i));
            }
            if s.versions <= c.lag || s.trimmable() {
                for choice in 0..2 {
                    if cur.incarnation[b] != r.incarnation {
                        out.push(Act::Register { broker: i, choice });
                    } else if has(cur.fenced, b) {
                        out.push(Act::Unfence { broker: i, choice });
                    }
                    if !has(cur.fenced, b) {
                        out.push(Act::Fence { broker: i, choice });
                    }
                    if c.reassign && has(cur.replicas, b) && size(cur.replicas) > 1 {
                        out.push(Act::RemoveReplica { broker: i, choice });
                    }
                }
                if !has(cur.fenced, b) {
                    self.pending_moves(cur, b, out);
                } else if c.split {
                    out.extend((cur.incarnation[b] == r.incarnation).then_some(Act::UnfenceOnly(i)));
                    out.extend(r.lost.then_some(Act::Revoke(i)));
                }
                // R24, R27. The ELR has members only while the ISR is below its min (R15).
                let is_successor = has(cur.isr, b) || has(cur.elr, b) && cur.isr & cur.fenced == 0;
                if c.elect && is_successor && !has(cur.fenced, b) && cur.leader != i && cur.leader != NONE && !c.q {
                    out.push(Act::Elect(i));
                }
                if c.reassign && !has(cur.replicas, b) {
                    out.push(Act::AddReplica(i));
                }
            }
        }
        if c.q && cur.leader == NONE {
            for heard in 1..(1u8 << N) {
                for leader in members(heard) {
                    out.push(Act::QElect { heard, leader: leader as u8 });
                }
            }
        }
        if c.together && size(cur.isr & !cur.fenced) > 1 {
            out.push(Act::FenceTogether);
        }
        if c.cold && !s.power_lost {
            for dead in (0..cur.replicas).filter(|d| d & !cur.replicas == 0) {
                out.push(Act::PowerLoss { dead });
            }
        }
        if s.unfinished {
            out.extend((0..2).map(|choice| Act::Resume { choice }));
        }
        if s.unfinished || s.unrevoked != 0 {
            out.push(Act::NewController);
        }
        if c.set_min && c.split && cur.elr != 0 {
            out.push(Act::ClearElr);
        }
        if c.moves {
            for target in 1..(1 << N) {
                out.extend([false, true].map(|keeps_min| Act::StartMove { target, keeps_min }));
            }
            out.push(Act::CancelMove);
        }
        if c.set_min {
            out.push(Act::SetMin(if cur.min == 1 { 2 } else { 1 }));
        }
        for (k, parked) in s.parked[..c.parked].iter().enumerate() {
            if parked.is_some() {
                out.push(Act::DeliverParked(k as u8));
                out.push(Act::DropParked(k as u8));
            }
        }
    }

    fn pending_moves(&self, cur: &Meta, b: usize, out: &mut Vec<Act>) {
        if self.cfg.pending && has(cur.isr, b) {
            out.push(Act::FencePending(b as u8));
            if cur.pending() {
                out.push(Act::Settle { by: b as u8 });
            }
            if self.cfg.split && cur.isr & !cur.fenced == bit(b) {
                out.push(Act::FenceOnly(b as u8)); // with another unfenced member, this is `FencePending`
            }
        }
    }

    pub fn step(&self, last: &State, act: Act) -> Option<State> {
        let mut s = *last;
        let ok = match act {
            Act::ClientAppend(l) => self.client_append(&mut s, l as usize),
            Act::Flush(b) => self.flush(&mut s, b as usize),
            Act::Replicate { leader, base, .. } | Act::ParkAppend { leader, base, .. }
                if has(s.replica[leader as usize].hole, base as usize) =>
            {
                false
            }
            Act::Replicate { leader, to, base } => {
                let m = self.append_msg(&s, leader as usize, to as usize, base);
                self.on_append(&mut s, m)
            }
            Act::ParkAppend { leader, to, base } => {
                let m = self.append_msg(&s, leader as usize, to as usize, base);
                s.park(self.cfg.parked, m)
            }
            Act::ParkTruncate { leader, to } => {
                let end = s.common_point(leader as usize, to as usize);
                let epoch = s.replica[leader as usize].epoch;
                end < s.replica[to as usize].len && s.park(self.cfg.parked, Msg::Truncate { to, epoch, end })
            }
            Act::Ack { from, .. } => {
                let m = self.ack_msg(&s, from as usize);
                self.on_ack(&mut s, m)
            }
            Act::ParkAck { from } => {
                let m = self.ack_msg(&s, from as usize);
                s.park(self.cfg.parked, m)
            }
            Act::DeliverParked(k) => match s.parked[k as usize] {
                Some(m @ Msg::Append { .. }) => self.on_append(&mut s, m),
                Some(m @ Msg::Ack { .. }) => self.on_ack(&mut s, m),
                Some(m @ Msg::Alter { .. }) => self.on_alter(&mut s, m),
                Some(Msg::Truncate { to, epoch, end }) => self.on_truncate_by_number(&mut s, to as usize, epoch, end),
                None => false,
            },
            Act::DropParked(k) => {
                s.parked[k as usize] = None;
                true
            }
            Act::RequestExpand { leader, add } => self.request_isr_change(&mut s, leader as usize, add as usize, true),
            Act::RequestShrink { leader, remove } => {
                self.request_isr_change(&mut s, leader as usize, remove as usize, false)
            }
            Act::RemoveDegraded { leader, remove } => self.request_degraded_removal(&mut s, leader as usize, remove),
            Act::StartTrial { leader, follower } => {
                s.replica[leader as usize].joining |= bit(follower as usize);
                true
            }
            Act::EndTrial { leader, follower } => self.end_trial(&mut s, leader as usize, follower as usize),
            Act::Withdraw(_) if self.bug(bug::NO_WITHDRAW) => false,
            Act::Withdraw(l) => {
                let m = s.metadata[s.replica[l as usize].applied as usize];
                let r = &mut s.replica[l as usize];
                r.request = m.isr;
                r.degrade_min = 0;
                r.request_add = NONE;
                r.request_incarnation = 0;
                true
            }
            Act::CommitAlter(l) => {
                let m = s.alter_msg(l as usize);
                self.on_alter(&mut s, m)
            }
            Act::ParkAlter(l) => {
                let m = s.alter_msg(l as usize);
                s.park(self.cfg.parked, m)
            }
            Act::Rejected(l) => self.on_alter_rejected(&mut s, l as usize),
            Act::Fence { broker, choice } => self.fence(&mut s, broker as usize, choice),
            Act::Unfence { broker, choice } => {
                let mut m = *s.current();
                let in_isr = has(m.isr, broker as usize);
                let waits = self.cfg.pending && in_isr && m.pending();
                m.fenced &= !bit(broker as usize);
                !waits && self.commit(&mut s, m, 0, choice, in_isr)
            }
            Act::FencePending(b) => self.fence_pending(&mut s, b as usize),
            Act::Settle { by } => self.settle(&mut s, by as usize),
            Act::FenceOnly(b) => {
                s.due |= s.power_lost;
                self.change_status_only(&mut s, b as usize)
            }
            Act::UnfenceOnly(b) => !s.current().holds(b as usize) && self.change_status_only(&mut s, b as usize),
            Act::Resume { choice } => {
                let m = *s.current();
                self.commit(&mut s, m, 0, choice, false)
            }
            Act::Revoke(b) => self.revoke(&mut s, b as usize),
            Act::ClearElr => {
                let m = *s.current();
                self.commit(&mut s, m, m.elr, 0, false)
            }
            Act::NewController => self.change_controller(&mut s),
            Act::Register { broker, choice } => self.register(&mut s, broker as usize, choice),
            Act::Elect(b) if has(s.current().elr, b as usize) => {
                let m = Meta { leader: b, isr: bit(b as usize), ..*s.current() };
                self.commit(&mut s, m, 0, 0, false)
            }
            Act::Elect(b) => {
                let mut m = *s.current();
                m.leader = b;
                m.leader_epoch += 1;
                m.partition_epoch += 1;
                self.push(&mut s, m)
            }
            Act::QElect { heard, leader } => self.q_elect(&mut s, heard, leader as usize),
            Act::AddReplica(b) => {
                let mut m = *s.current();
                m.replicas |= bit(b as usize);
                self.commit(&mut s, m, 0, 0, false)
            }
            Act::RemoveReplica { broker, choice } => {
                let mut m = *s.current();
                m.replicas &= !bit(broker as usize);
                m.isr &= m.replicas;
                m.isr != 0 && self.commit(&mut s, m, 0, choice, false)
            }
            Act::StartMove { target, keeps_min } => {
                let mut m = *s.current();
                m.replicas &= !(m.adding & !target & !m.isr & !m.elr);
                m.adding = target & (!m.replicas | m.adding);
                m.removing = m.replicas & !target;
                m.replicas |= target;
                m.keeps_min |= keeps_min;
                self.commit(&mut s, m, 0, 0, false)
            }
            Act::CancelMove => {
                let mut m = *s.current();
                m.end_move(m.adding);
                m.isr != 0 && self.commit(&mut s, m, 0, 0, false)
            }
            Act::SetMin(v) => {
                let mut m = *s.current();
                m.min = v;
                if self.bug(bug::ELR_LATE) {
                    s.unfinished = true;
                    self.push(&mut s, m)
                } else {
                    self.commit(&mut s, m, 0, 0, false)
                }
            }
            Act::Apply(b) => {
                let to = s.replica[b as usize].applied.saturating_add(1);
                self.apply(&mut s, b as usize, to)
            }
            Act::ApplyLatest(b) => {
                let to = s.versions - 1;
                self.apply(&mut s, b as usize, to)
            }
            Act::Reboot { broker, keep } => {
                s.reboots += 1;
                self.reboot(&mut s, broker as usize, keep)
            }
            Act::DiskLoss { broker, keep } => {
                s.losses += 1;
                s.replica[broker as usize].lost = true;
                self.reboot(&mut s, broker as usize, keep)
            }
            Act::FenceTogether => {
                let mut m = *s.current();
                m.fenced |= m.isr;
                s.due |= s.power_lost;
                self.commit(&mut s, m, 0, 0, false)
            }
            Act::PowerLoss { dead } => {
                let m = *s.current();
                for b in members(m.replicas) {
                    let keep = s.replica[b].durable;
                    self.reboot(&mut s, b, keep);
                    if has((m.isr | m.elr) & !dead, b) && !s.replica[b].lost {
                        s.cold |= bit(b);
                    }
                }
                s.power_lost = true;
                s.dead = dead;
                true
            }
            Act::Unclean(b) => self.elect_uncleanly(&mut s, b as usize),
            Act::Corrupt { broker, at } => {
                let b = broker as usize;
                s.corruptions += 1;
                let keep = s.replica[b].durable;
                s.replica[b].hole |= bit(at as usize);
                self.reboot(&mut s, b, keep)
            }
            Act::Repair { broker, from, at } => self.repair(&mut s, broker as usize, from as usize, at),
        };
        if !ok {
            return None;
        }
        s.trim();
        (s != *last).then_some(s)
    }

    // ---- the leader ---------------------------------------------------------------------------

    /// R1. A leader appends at its log end, in its epoch.
    fn client_append(&self, s: &mut State, l: usize) -> bool {
        let id = s.next_id;
        let r = &mut s.replica[l];
        if r.role != Role::Leader {
            return false;
        }
        s.next_id += 1;
        r.log[r.len as usize] = r.epoch << 4 | id;
        r.len += 1;
        true
    }

    /// R2. Completes a flush, making the whole log durable. A crash may also keep any longer prefix than was flushed.
    fn flush(&self, s: &mut State, b: usize) -> bool {
        let volatile = self.bug(bug::TRUNCATE_VOLATILE);
        let r = &mut s.replica[b];
        for i in 0..r.len as usize {
            // Replay skips an entry at or below the end already reached: without a durable truncation
            // the old record wins.
            if !volatile || i >= r.disk_len as usize {
                r.disk[i] = r.log[i];
            }
        }
        r.disk_len = if volatile { r.disk_len.max(r.len) } else { r.len };
        r.durable = r.len;
        if r.role == Role::Leader {
            self.advance_hw(s, b);
        }
        true
    }

    /// R3. Builds an append with the batch at `base` (none at the log end), the preceding epoch and the HW.
    fn append_msg(&self, s: &State, l: usize, to: usize, base: u8) -> Msg {
        let r = &s.replica[l];
        let prev = if base == 0 { 0 } else { epoch_of(r.log[base as usize - 1]) };
        let record = if base < r.len { r.log[base as usize] } else { 0 };
        Msg::Append { to: to as u8, epoch: r.epoch, unclean: r.unclean_epoch, base, prev, record, hw: r.hw }
    }

    fn append_matters(&self, s: &State, f: usize, m: &Msg) -> bool {
        let mut t = *s;
        self.on_append(&mut t, *m) && t.replica[f] != s.replica[f]
    }

    /// Returns true if parking this append can lead to states that direct delivery cannot reach.
    fn may_park(&self, _s: &State, _f: usize, m: &Msg) -> bool {
        matches!(m, Msg::Append { record, .. } if *record != 0) || self.cfg.parked > 1
    }

    /// R17. Returns the offset below which the replica serves fetches from its own disk.
    pub fn fetchable_end(&self, r: &Replica) -> u8 {
        let is_waiting = r.role == Role::Leader && r.hw < r.start && self.bug(bug::FETCH_WAITS);
        if is_waiting { 0 } else { r.hw.min(r.durable) }
    }

    /// R17. Returns the leader's answer to ListOffsets for the latest offset, or `None` for OFFSET_NOT_AVAILABLE.
    pub fn latest_offset(&self, r: &Replica) -> Option<u8> {
        (r.hw >= r.start || self.bug(bug::NEW_LEADER_EXPOSES)).then_some(r.hw)
    }

    /// R7. HW = min of durable ends over the maximal ISR, only while |committed ISR| >= min.insync.
    /// Below the min, it stops at the epoch start, and needs an empty ELR.
    /// It also waits for joining followers (R28).
    fn advance_hw(&self, s: &mut State, l: usize) {
        let r = s.replica[l];
        let m = s.metadata[r.applied as usize];
        let mut over = m.isr | r.proposed | r.joining;
        if self.bug(bug::HW_COMMITTED_ISR) {
            over = m.isr;
        }
        if self.bug(bug::ALTER_EARLY) && r.request != 0 {
            over = r.request;
        }
        if self.bug(bug::SHRINK_BEFORE_COMMIT) && r.request != 0 && r.request_add == NONE {
            over = r.request;
        }
        if self.bug(bug::HW_SKIPS_PENDING) && m.pending() {
            over &= !m.fenced;
        }
        let mut counted = m.isr;
        if self.bug(bug::MIN_OVER_MAXIMAL) || self.bug(bug::ALTER_EARLY) {
            counted = over;
        }
        if self.bug(bug::JOINING_COUNTS) {
            counted |= r.joining;
        }
        let is_under_min = size(counted) < m.effective_min() && !self.bug(bug::HW_UNDER_MIN);
        if is_under_min && (self.cfg.q || m.elr != 0 && !self.bug(bug::INHERITED_DESPITE_ELR)) {
            return;
        }
        let durable_end = |f: usize| if f == l { r.durable } else { r.acked[f] };
        let mut end = members(over).map(durable_end).min().unwrap_or(0).min(r.durable);
        if is_under_min {
            end = end.min(r.start);
        }
        if self.cfg.q {
            // Option Q: the largest offset durable on >= min.insync members of the committed ISR, the
            // leader included, and only at a record of the leader's own epoch.
            let on = |set: Mask, e: u8| members(set).filter(|&f| durable_end(f) >= e).count() as u32;
            let shrinking = m.isr & !r.proposed; // also after a withdrawal, until a newer partition epoch
            end = (0..=r.durable)
                .rev()
                .find(|&e| on(m.isr, e) >= m.effective_min() && on(shrinking, e) >= m.effective_min())
                .unwrap_or(0);
            if end > 0 && epoch_of(r.log[end as usize - 1]) != r.epoch && !self.bug(bug::Q_ANY) {
                return;
            }
        }
        for i in r.hw..end {
            let i = i as usize;
            if r.epoch < s.era {
                // A zombie from before the unclean epoch.
                if i < s.past_len as usize && s.past[i] != r.log[i] {
                    s.violation |= V_DIVERGED;
                }
                s.past[i] = r.log[i];
                s.past_len = s.past_len.max(i as u8 + 1);
            } else if i < s.committed_len as usize {
                if s.committed[i] != r.log[i] {
                    s.violation |= V_DIVERGED;
                }
            } else {
                s.committed[i] = r.log[i];
                s.committed_epoch[i] = r.epoch;
                s.committed_len = i as u8 + 1;
            }
        }
        s.replica[l].hw = r.hw.max(end);
    }

    /// R8. A durable end counts if it is of this epoch and of the follower's registered incarnation.
    fn on_ack(&self, s: &mut State, m: Msg) -> bool {
        let Msg::Ack { from, epoch, incarnation, end } = m else { return false };
        let f = from as usize;
        let Some(l) = (0..N).find(|&l| s.replica[l].role == Role::Leader && s.replica[l].epoch == epoch) else {
            return false;
        };
        let known = s.metadata[s.replica[l].applied as usize].incarnation[f];
        if known != incarnation && !self.bug(bug::ACK_NO_INCARNATION) {
            return false;
        }
        if s.replica[l].acked[f] >= end {
            return false;
        }
        s.replica[l].acked[f] = end;
        self.advance_hw(s, l);
        true
    }

    /// R10. Only a follower with every record that can be committed may be added: durable end >= HW and
    /// >= the epoch start (the HW that a new leader knows may be behind the true one).
    fn may_expand(&self, r: &Replica, m: &Meta, f: usize) -> bool {
        if self.bug(bug::JOINING_BEHIND) && has(r.joining, f) {
            return true;
        }
        if self.bug(bug::NEEDED_BEHIND) && !self.can_spare(m, bit(f)) {
            return true;
        }
        r.acked[f] >= r.hw && (r.acked[f] >= r.start || self.bug(bug::EXPAND_BEHIND_START))
    }

    /// R27. Returns true if the ISR has enough unfenced members without the brokers in `degraded`.
    fn can_spare(&self, m: &Meta, degraded: Mask) -> bool {
        let mut needed = m.effective_min().max(MIN_COPIES);
        if self.bug(bug::DEGRADE_TO_ONE) {
            needed = m.effective_min();
        }
        size(m.isr & !m.fenced & !degraded) >= needed
    }

    /// R27. Returns true if a leader that has applied `m` may remove all of `degraded` in one request.
    fn may_remove_degraded(&self, m: &Meta, degraded: Mask) -> bool {
        if degraded & !m.isr != 0 || has(degraded, m.leader as usize) {
            return false;
        }
        if self.bug(bug::DEGRADE_TOGETHER) {
            return members(degraded).all(|f| self.can_spare(m, bit(f)));
        }
        self.can_spare(m, degraded)
    }

    /// R27. Requests an ordinary shrink (R9), and marks it for S12.
    fn request_degraded_removal(&self, s: &mut State, l: usize, degraded: Mask) -> bool {
        let m = s.metadata[s.replica[l].applied as usize];
        let r = &mut s.replica[l];
        r.request = m.isr & !degraded;
        r.request_add = NONE;
        r.request_incarnation = 0;
        r.degrade_min = m.effective_min() as u8;
        true
    }

    /// R28. Gives up a trial. If the follower has been proposed, the HW still waits for it (R9).
    fn end_trial(&self, s: &mut State, l: usize, f: usize) -> bool {
        s.replica[l].joining &= !bit(f);
        if self.bug(bug::TRIAL_CLEARS_PROPOSED) {
            s.replica[l].proposed &= !bit(f);
        }
        self.advance_hw(s, l);
        true
    }

    /// Option Q: a shrink must leave every record below HW on >= min.insync members of the new ISR.
    fn q_may_shrink(&self, r: &Replica, l: usize, m: &Meta, f: usize) -> bool {
        let new = m.isr & !bit(f);
        let on = members(new).filter(|&g| g == l || r.acked[g] >= r.hw).count() as u32;
        !self.cfg.q || on >= m.effective_min() || self.bug(bug::Q_SHRINK_UNCHECKED)
    }

    /// R9. Requests an ISR change. This affects only the maximal ISR, which cannot shrink until a newer partition epoch
    /// is applied.
    fn request_isr_change(&self, s: &mut State, l: usize, f: usize, add: bool) -> bool {
        let m = s.metadata[s.replica[l].applied as usize];
        let r = &mut s.replica[l];
        if add {
            r.request = m.isr | bit(f);
            r.request_add = f as u8;
            r.request_incarnation = m.incarnation[f];
            r.proposed |= bit(f);
        } else {
            r.request = m.isr & !bit(f);
            r.request_add = NONE;
            r.request_incarnation = 0;
            if self.cfg.q {
                r.proposed |= bit(f); // under option Q, this set also tracks requested removals
            }
        }
        self.advance_hw(s, l);
        true
    }

    /// Planted bug only: the leader forgets its request after an INELIGIBLE_REPLICA response.
    fn on_alter_rejected(&self, s: &mut State, l: usize) -> bool {
        let cur = *s.current();
        let r = &mut s.replica[l];
        let a = r.request_add as usize;
        if !has(cur.fenced, a) && cur.incarnation[a] == r.request_incarnation {
            return false;
        }
        r.request = 0;
        r.proposed = 0;
        self.advance_hw(s, l);
        true
    }

    // ---- the follower -------------------------------------------------------------------------

    /// R4 to R6. Handles an append on a follower: accepts it, skips a duplicate, or truncates on a proven conflict.
    /// Older epochs are rejected.
    fn on_append(&self, s: &mut State, msg: Msg) -> bool {
        let Msg::Append { to, epoch, unclean, base, prev, record, hw } = msg else { return false };
        let f = to as usize;
        let r = &mut s.replica[f];
        if r.role == Role::Unregistered && !self.bug(bug::UNREGISTERED_FOLLOWS) {
            return false;
        }
        if epoch < r.epoch && !self.bug(bug::ZOMBIE_APPEND) {
            return false;
        }
        if epoch <= r.epoch && r.role == Role::Leader {
            return false;
        }
        if epoch > r.epoch {
            if !self.cfg.learn {
                return false;
            }
            self.follow(s, f, epoch);
        }
        if !self.bug(bug::UNCLEAN_UNSENT) {
            self.observe_unclean_epoch(&mut s.replica[f], unclean);
        }
        if self.bug(bug::HW_UNMATCHED) {
            let r = &mut s.replica[f];
            r.hw = r.hw.max(hw.min(r.durable));
        }
        let r = &mut s.replica[f];
        let at = base as usize;
        if base > r.len {
            return true; // mismatch: the follower reports its log end and epochs
        }
        let any = |r: &Replica, i: usize| has(r.hole, i) && self.bug(bug::HOLE_ANY);
        if base > 0 && epoch_of(r.log[at - 1]) != prev && !self.bug(bug::OFFSET_ONLY) && !any(r, at - 1) {
            return true; // mismatch
        }
        if base == r.len {
            if record != 0 {
                r.log[at] = record;
                r.len += 1;
            }
            r.matched = r.len;
        } else {
            let mine = epoch_of(r.log[at]);
            if record != 0 && any(r, at) {
                r.matched = r.matched.max(base + 1);
            } else if record != 0 && mine == epoch_of(record) {
                r.matched = r.matched.max(base + 1); // a duplicate; it fills a hole
                if has(r.hole, at) && !self.bug(bug::ACK_PAST_HOLE) {
                    self.fill(s, f, at, record);
                }
            } else if record == 0 && mine == epoch {
                r.matched = r.matched.max(base); // an old message: the leader has appended since
            } else {
                if mine >= epoch && !self.bug(bug::ZOMBIE_APPEND) {
                    s.violation |= V_IMPOSSIBLE; // the leader's older epochs cannot have changed
                }
                self.truncate(s, f, base); // proven conflict; the append itself follows when resent
            }
        }
        let r = &mut s.replica[f];
        r.hw = r.hw.max(hw.min(r.matched)); // visible: min(this, durable)
        true
    }

    fn follow(&self, s: &mut State, f: usize, epoch: u8) {
        let r = &mut s.replica[f];
        r.role = Role::Follower;
        r.epoch = epoch;
        r.clear_leader();
        r.matched = 0;
        if self.bug(bug::TRUNCATE_TO_HW) && r.hw < r.len {
            let to = r.hw;
            self.truncate(s, f, to);
        }
    }

    fn truncate(&self, s: &mut State, f: usize, to: u8) {
        let r = &s.replica[f];
        let begun = s.unclean_at == s.era && r.epoch >= s.era;
        let is_electable = has(s.current().isr | s.current().elr, f) && begun;
        for i in to as usize..r.len as usize {
            // A non-electable replica may follow a zombie leader and drop records that a newer epoch committed without
            // it. Nothing is lost, since it receives them again.
            if i < s.committed_len as usize
                && r.log[i] == s.committed[i]
                && (is_electable || s.committed_epoch[i] <= r.epoch)
                && r.epoch >= s.era
            {
                s.violation |= V_TRUNCATED;
            }
        }
        if to < r.hw {
            s.violation |= V_BELOW_HW;
        }
        let r = &mut s.replica[f];
        for i in to as usize..L {
            r.log[i] = 0;
            if !self.bug(bug::TRUNCATE_VOLATILE) {
                r.disk[i] = 0;
            }
        }
        r.len = to;
        r.hole &= bit(to as usize) - 1;
        r.durable = r.durable.min(to);
        r.matched = r.matched.min(to);
        r.hw = r.hw.min(to);
        if !self.bug(bug::TRUNCATE_VOLATILE) {
            r.disk_len = r.disk_len.min(to);
        }
    }

    /// Planted bug only: truncates to an offset given by the leader, without proof of a conflict.
    fn on_truncate_by_number(&self, s: &mut State, f: usize, epoch: u8, end: u8) -> bool {
        let r = &s.replica[f];
        if r.role != Role::Follower || epoch < r.epoch || end >= r.len {
            return false;
        }
        if epoch > r.epoch {
            self.follow(s, f, epoch);
        }
        self.truncate(s, f, end);
        true
    }

    fn ack_end(&self, s: &State, f: usize) -> u8 {
        let r = &s.replica[f];
        if self.bug(bug::ACK_BEFORE_DURABLE) {
            r.matched
        } else if self.bug(bug::ACK_UNMATCHED) {
            r.durable
        } else if self.bug(bug::ACK_PAST_HOLE) || self.bug(bug::HOLE_ANY) {
            r.durable.min(r.matched)
        } else {
            r.durable.min(r.matched).min(r.hole.trailing_zeros() as u8) // R21: acknowledge only up to the first hole
        }
    }

    fn ack_msg(&self, s: &State, f: usize) -> Msg {
        let r = &s.replica[f];
        Msg::Ack { from: f as u8, epoch: r.epoch, incarnation: r.incarnation, end: self.ack_end(s, f) }
    }

    /// R22. Resets the HW on a newer unclean epoch, because the old HW says nothing about the logs after it.
    fn observe_unclean_epoch(&self, r: &mut Replica, unclean: u8) {
        if unclean > r.unclean_epoch {
            r.unclean_epoch = unclean;
            r.matched = 0;
            if !self.bug(bug::HW_KEPT) {
                r.hw = 0;
            }
        }
    }

    /// R18. Fills a hole from any replica with the same epoch at that offset, even a zombie or non-electable one.
    fn repair(&self, s: &mut State, b: usize, from: usize, at: u8) -> bool {
        let (r, q) = (s.replica[b], s.replica[from]);
        let i = at as usize;
        if !has(r.hole, i) || at >= q.len || has(q.hole, i) || has(s.dead, from) {
            return false;
        }
        if epoch_of(q.log[i]) != epoch_of(r.log[i]) && !self.bug(bug::REPAIR_ANY) {
            return false;
        }
        self.fill(s, b, i, q.log[i]);
        true
    }

    fn fill(&self, s: &mut State, b: usize, at: usize, record: Record) {
        let r = &mut s.replica[b];
        if r.log[at] != record {
            s.violation |= V_HOLE;
        }
        r.log[at] = record;
        r.disk[at] = record;
        r.hole &= !bit(at);
    }

    // ---- both ---------------------------------------------------------------------------------

    /// R11. A metadata version is applied as a whole: epoch, role, ISR, min.insync, incarnations.
    fn apply(&self, s: &mut State, b: usize, to: u8) -> bool {
        if s.replica[b].applied == NONE || to >= s.versions || to <= s.replica[b].applied {
            return false;
        }
        let old = s.metadata[s.replica[b].applied as usize];
        let m = s.metadata[to as usize];
        let r = &mut s.replica[b];
        r.applied = to;
        if m.incarnation[b] != r.incarnation && !self.bug(bug::STALE_REGISTRATION) {
            return true; // metadata from before this incarnation assigns no role
        }
        self.observe_unclean_epoch(r, m.unclean);
        let newer = m.leader_epoch > r.epoch || (r.role == Role::Unregistered && m.leader_epoch >= r.epoch);
        if newer && m.leader == b as u8 {
            r.role = Role::Leader;
            r.epoch = m.leader_epoch;
            r.clear_leader();
            r.matched = 0;
            r.start = r.len;
            self.begin_era(s, b);
            self.advance_hw(s, b);
        } else if newer {
            self.follow(s, b, m.leader_epoch);
        } else if r.role == Role::Leader && r.epoch == m.leader_epoch {
            for f in 0..N {
                if m.incarnation[f] != old.incarnation[f] && !self.bug(bug::ACK_NO_INCARNATION) {
                    r.acked[f] = 0;
                }
            }
            if m.partition_epoch != old.partition_epoch {
                r.request = 0;
                r.request_add = 0;
                r.request_incarnation = 0;
                r.proposed = 0;
                r.degrade_min = 0;
            }
            r.joining &= m.replicas & !m.isr;
            self.advance_hw(s, b);
        } else if r.role == Role::Unregistered {
            r.role = Role::Follower; // knows a newer epoch from its own log; never with a real controller
            s.violation |= V_IMPOSSIBLE;
        }
        true
    }

    /// Updates ghost state when an uncleanly elected leader starts: only the committed records on its disk stay
    /// committed.
    fn begin_era(&self, s: &mut State, b: usize) {
        let r = s.replica[b];
        if s.unclean_at == s.era || r.epoch < s.unclean_at {
            return;
        }
        s.era = s.unclean_at;
        (s.past, s.past_len) = (s.committed, s.committed_len);
        let n = (0..s.committed_len.min(r.disk_len) as usize).take_while(|&i| r.disk[i] == s.committed[i]).count();
        if s.avoidable && n < s.committed_len as usize {
            s.violation |= V_UNCLEAN;
        }
        for i in n..L {
            (s.committed[i], s.committed_epoch[i]) = (0, 0);
        }
        s.committed_len = n as u8;
    }

    /// R12. Restarts a broker with the first `keep` records, no role and no in-memory state.
    fn reboot(&self, s: &mut State, b: usize, keep: u8) -> bool {
        let old = s.replica[b];
        let mut r = Replica {
            incarnation: old.incarnation + 1,
            applied: NONE,
            lost: old.lost,
            unclean_epoch: old.unclean_epoch,
            ..Default::default()
        };
        let resurrect = self.bug(bug::TRUNCATE_VOLATILE) && !old.lost;
        let (from, n) = if resurrect { (old.disk, old.disk_len.max(keep)) } else { (old.log, keep) };
        for (i, &record) in from.iter().enumerate().take(n as usize) {
            r.log[i] = if resurrect && i >= old.disk_len as usize { old.log[i] } else { record };
        }
        r.len = n;
        r.hole = old.hole & (bit(n as usize) - 1);
        r.disk = r.log;
        r.disk_len = n;
        r.durable = n; // recovery flushes the recovered log before responding
        r.hw = old.hw.min(n); // the checkpointed HW
        r.epoch = if n == 0 { 0 } else { epoch_of(r.log[n as usize - 1]) };
        if self.bug(bug::STALE_REGISTRATION) || self.bug(bug::UNREGISTERED_FOLLOWS) {
            r.applied = old.applied;
            if self.bug(bug::STALE_REGISTRATION) && old.applied != NONE {
                let m = s.metadata[old.applied as usize];
                if m.leader == b as u8 && m.leader_epoch >= r.epoch {
                    r.role = Role::Leader;
                    r.epoch = m.leader_epoch;
                    r.start = r.len;
                }
            }
        }
        s.replica[b] = r;
        true
    }

    // ---- the controller -----------------------------------------------------------------------

    /// R13. Fences an unresponsive broker and removes it from the ISR.
    fn fence(&self, s: &mut State, b: usize, choice: u8) -> bool {
        let mut m = *s.current();
        let in_isr = has(m.isr, b);
        m.fenced |= self.fenced_with(s, &m, b, bug::FENCE_SINGLY);
        s.due |= s.power_lost && in_isr;
        self.commit(s, m, 0, choice, in_isr)
    }

    /// R23. Fences a broker but leaves its ISR removal pending, because no other member has echoed yet. The partition
    /// state is unchanged, even if the broker is the leader.
    fn fence_pending(&self, s: &mut State, b: usize) -> bool {
        let mut m = *s.current();
        m.fenced |= bit(b);
        s.due |= s.power_lost;
        m.pending() && self.commit(s, m, 0, 0, false)
    }

    /// R23. Completes pending removals after the unfenced member `by` has echoed. `by` becomes leader if the leader was
    /// removed. If the last unfenced member becomes due instead, `fence` or `register` fences all members and keeps
    /// them in the ISR.
    fn settle(&self, s: &mut State, by: usize) -> bool {
        let mut m = *s.current();
        let is_alive = |f: usize| m.incarnation[f] == s.replica[f].incarnation;
        if !m.pending() || !has(m.isr & !m.fenced, by) || !(is_alive(by) || self.bug(bug::SETTLE_SILENT)) {
            return false;
        }
        if m.leader == NONE || has(m.fenced, m.leader as usize) {
            m.leader = by as u8; // any unfenced member is safe (see `fence`), but an unresponsive one costs another lease
        }
        self.commit(s, m, 0, 0, true)
    }

    /// R25. Fences or unfences a broker in an entry that has no space left for this partition.
    fn change_status_only(&self, s: &mut State, b: usize) -> bool {
        let mut m = *s.current();
        m.fenced ^= bit(b);
        s.unfinished = m.election_is_overdue();
        self.push(s, m)
    }

    /// R25. Makes a lost disk non-electable, in an entry that precedes the broker's registration.
    fn revoke(&self, s: &mut State, b: usize) -> bool {
        let mut m = *s.current();
        if m.holds(b) || !has(m.isr | m.elr, b) {
            return false;
        }
        if has(s.unrevoked, b) {
            s.unrevoked &= !bit(b);
            s.replica[b].lost = false;
        }
        m.isr &= !bit(b);
        self.commit(s, m, bit(b), 0, false)
    }

    /// R25. Replaces the controller between two entries. The new one finds the remaining work in the metadata.
    fn change_controller(&self, s: &mut State) -> bool {
        let m = *s.current();
        let looks = !self.bug(bug::FORGETS_FAILOVER) && (m.fenced != 0 || !self.bug(bug::RESUMES_IF_FENCED));
        s.unfinished = looks && m.election_is_overdue();
        // A registered broker does not report its loss again.
        members(std::mem::take(&mut s.unrevoked)).for_each(|b| s.replica[b].lost = false);
        true
    }

    /// R20. Returns the brokers to fence along with `b`: the whole ISR if no other member responds within a lease. In
    /// the model, a broker responds if its registered incarnation is running.
    fn fenced_with(&self, s: &State, m: &Meta, b: usize, unordered: u128) -> Mask {
        let is_alive = |f: usize| m.incarnation[f] == s.replica[f].incarnation;
        let heard = members(m.isr & !m.fenced & !bit(b)).any(is_alive);
        if heard || !has(m.isr, b) || self.cfg.q || self.bug(unordered) { bit(b) } else { bit(b) | m.isr }
    }

    /// R13. Removes fenced members from the ISR, unless all members are fenced.
    fn drop_fenced(&self, m: &mut Meta) {
        if m.isr & !m.fenced != 0 && self.controller_shrinks(m) {
            m.isr &= !m.fenced;
        }
    }

    /// Returns true if the controller may shrink the ISR. Under option Q only the leader may, since only it knows the
    /// members' log ends.
    fn controller_shrinks(&self, m: &Meta) -> bool {
        !self.cfg.q || (self.bug(bug::Q_FENCE_SHRINKS) && size(m.isr) > m.effective_min())
    }

    /// R14. Registers a new incarnation. The broker is fenced first, so that a leader loses its epoch. An empty or
    /// older disk, or an unproven log end, removes it from the ISR and ELR, even as the last member. A known hole does
    /// not.
    fn register(&self, s: &mut State, b: usize, choice: u8) -> bool {
        let mut m = *s.current();
        let member = has(m.isr, b);
        if self.cfg.pending && m.pending() && member && has(m.fenced, b) {
            if self.bug(bug::KEEPS_PENDING) {
                m.incarnation[b] = s.replica[b].incarnation;
                s.replica[b].applied = s.versions - 1;
                s.replica[b].lost = false;
                return self.commit(s, m, 0, choice, false);
            }
            if !self.bug(bug::REGISTER_PENDING) {
                return false; // R23: wait until the pending removal settles
            }
        }
        if self.cfg.split && has(m.fenced, b) {
            let is_unrevoked = s.replica[b].lost && has(m.isr | m.elr, b);
            let is_planted = match m.holds(b) {
                true => self.bug(bug::REGISTER_AS_LEADER) && !is_unrevoked,
                false => self.bug(bug::REVOKE_LATE) && is_unrevoked,
            };
            if is_planted {
                m.incarnation[b] = s.replica[b].incarnation;
                s.replica[b].applied = s.versions - 1;
                s.unrevoked |= if is_unrevoked { bit(b) } else { 0 };
                return self.push(s, m);
            }
            if m.holds(b) {
                return false; // R25: wait until the leader has lost its epoch
            }
        }
        s.due |= s.power_lost && member;
        let settle = member || !self.cfg.pending;
        let lost = s.replica[b].lost && !self.bug(bug::EMPTY_DISK_STAYS);
        m.incarnation[b] = s.replica[b].incarnation;
        let mut lost_disks = 0;
        if !self.bug(bug::SAME_EPOCH_RESTART) {
            m.fenced |= if member && has(m.fenced, b) && self.bug(bug::REGISTER_PENDING) {
                0
            } else {
                self.fenced_with(s, s.current(), b, bug::REGISTER_FIRST)
            };
            if settle {
                self.drop_fenced(&mut m);
            }
        }
        if s.replica[b].hole != 0 && size(m.isr) > 1 && self.bug(bug::HOLE_YIELDS) {
            m.isr &= !bit(b);
        }
        let electable = has(m.isr, b) || (has(s.current().isr | s.current().elr, b) && size(m.isr) < m.effective_min());
        let lost = lost && (electable || !self.bug(bug::HOT_COPY));
        if lost {
            if !(self.bug(bug::EMPTY_LAST_STAYS) && m.isr == bit(b)) {
                m.isr &= !bit(b);
            }
            lost_disks = bit(b);
        }
        if self.bug(bug::REMEMBERED) && !lost && has(s.current().isr, b) {
            m.elr |= bit(b);
        }
        // The broker applies metadata only from its own registration onwards.
        if s.replica[b].applied == NONE {
            s.replica[b].applied = s.versions - 1;
        }
        let before = s.versions;
        if !self.commit(s, m, lost_disks, choice, settle) {
            return false;
        }
        debug_assert!(s.versions > before || s.versions as usize <= H);
        s.replica[b].lost = false;
        true
    }

    /// R9. Handles AlterPartition. It is rejected unless the leader epoch, partition epoch and added member's
    /// incarnation are current and that member is unfenced.
    fn on_alter(&self, s: &mut State, msg: Msg) -> bool {
        let Msg::Alter { from, epoch, pepoch, isr, add, incarnation, degrade_min } = msg else { return false };
        let mut m = *s.current();
        if m.leader != from || m.leader_epoch != epoch || m.partition_epoch != pepoch {
            return false;
        }
        if isr & !m.replicas != 0 || (self.cfg.pending && m.pending() && !self.bug(bug::ALTER_PENDING)) {
            return false; // R23: wait until the pending removal settles
        }
        if m.election_is_overdue() && !self.bug(bug::ALTER_OVERDUE) {
            return false; // R25: the leader is fenced
        }
        if add != NONE {
            if has(m.fenced, add as usize) {
                return false;
            }
            if m.incarnation[add as usize] != incarnation && !self.bug(bug::NO_INCARNATION_ALTER) {
                return false;
            }
        }
        if self.cfg.q && size(isr) < m.effective_min() {
            return false;
        }
        if add != NONE {
            let r = &s.replica[add as usize];
            if r.incarnation == m.incarnation[add as usize] && r.hole & (bit(s.committed_len as usize) - 1) != 0 {
                s.violation |= V_HOLE;
            }
        }
        m.isr = isr;
        let unchanged = isr == s.current().isr;
        if unchanged {
            m.partition_epoch += 1;
        }
        let accepted = self.commit(s, m, 0, 0, false);
        if accepted && degrade_min != 0 && size(s.current().isr & !m.fenced) < MIN_COPIES.max(degrade_min as u32) {
            s.violation |= V_FEW_COPIES;
        }
        if accepted && s.power_lost && !s.due && !self.bug(bug::IN_FLIGHT_STRICT) {
            s.cold &= s.current().isr | s.current().elr; // counts as accepted before the power loss
        }
        accepted
    }

    /// R15, R16. Derives the ELR and leader from the new ISR, fencing and replica set, and commits them as one record.
    /// If `settle` is true, fenced members leave the ISR (R13); otherwise they stay pending (R23).
    fn commit(&self, s: &mut State, mut m: Meta, lost_disks: Mask, choice: u8, settle: bool) -> bool {
        let old = *s.current();
        m.isr &= m.replicas;
        if settle || !self.cfg.pending {
            self.drop_fenced(&mut m);
        }
        if m.is_move_done() {
            m.end_move(m.removing);
        }
        m.keeps_min &= m.adding != 0;
        let keeps_elr = self.bug(bug::MOVE_KEEPS_ELR) && m.keeps_min && !old.keeps_min;
        let min = Meta { keeps_min: m.keeps_min && !self.bug(bug::MOVE_MIN_LEADER_ONLY), ..m }.effective_min();
        let previously_electable = (old.isr | old.elr) & m.replicas & !lost_disks;
        let remembered = if self.bug(bug::REMEMBERED) { m.elr & !lost_disks } else { 0 };
        let elr = |m: &Meta| {
            if remembered & !m.isr != 0 {
                remembered & !m.isr
            } else if size(m.isr) >= min {
                if self.bug(bug::STALE_ELR) || keeps_elr { old.elr & m.replicas & !m.isr & !lost_disks } else { 0 }
            } else {
                previously_electable & !m.isr
            }
        };
        m.elr = elr(&m);
        let valid = m.leader != NONE
            && has(m.isr, m.leader as usize)
            && (!has(m.fenced, m.leader as usize) || (self.cfg.pending && m.pending()));
        if valid {
            if choice > 0 {
                return false;
            }
        } else if self.cfg.q {
            if choice > 0 {
                return false;
            }
            m.leader = NONE; // an election round: the members must first promise the new epoch
        } else {
            let mut pool = m.isr & !m.fenced;
            let from_elr = pool == 0 && !self.bug(bug::LAST_IS_ALL);
            if from_elr {
                pool = m.elr & !m.fenced;
            }
            match members(pool).nth(choice as usize) {
                Some(b) => {
                    m.leader = b as u8;
                    if from_elr {
                        m.isr = bit(b);
                        m.elr = elr(&m);
                    }
                }
                None if pool == 0 && choice == 0 => m.leader = NONE,
                None => return false,
            }
        }
        if m.leader != old.leader || (self.cfg.q && m.leader == NONE && old.leader != NONE) {
            m.leader_epoch += 1;
        }
        // R25: a new min needs no partition record unless it changes the ELR.
        let p = |m: &Meta| (m.leader, m.leader_epoch, m.isr, m.elr, m.replicas, if self.cfg.split { 0 } else { m.min });
        s.unfinished = false;
        let reassignment = |m: &Meta| (m.adding, m.removing, m.keeps_min);
        if (p(&m), reassignment(&m)) != (p(&old), reassignment(&old)) && m.partition_epoch == old.partition_epoch {
            m.partition_epoch += 1;
        }
        self.push(s, m)
    }

    /// R22. Returns true if an unclean election is allowed: no ISR or ELR member is unfenced.
    fn may_be_unclean(&self, m: &Meta) -> bool {
        let is_leaderless = m.leader == NONE && self.bug(bug::UNCLEAN_LEADERLESS);
        (m.isr | m.elr) & !m.fenced == 0 || self.bug(bug::UNCLEAN_EARLY) || is_leaderless
    }

    fn elect_uncleanly(&self, s: &mut State, b: usize) -> bool {
        let mut m = *s.current();
        if self.bug(bug::UNCLEAN_EARLY) {
            m.fenced |= m.isr; // the last ISR member dies; instead of an ELR member another is elected
        }
        let electable = (m.isr | m.elr) & !m.fenced;
        s.avoidable = members(electable).any(|f| m.incarnation[f] == s.replica[f].incarnation);
        m.leader = b as u8;
        m.leader_epoch += 1;
        m.partition_epoch += 1;
        m.isr = bit(b);
        m.elr = 0;
        s.unclean_at = m.leader_epoch;
        if !self.bug(bug::UNCLEAN_UNMARKED) {
            m.unclean = m.leader_epoch;
        }
        self.push(s, m)
    }

    fn push(&self, s: &mut State, m: Meta) -> bool {
        if m.leader_epoch > self.cfg.epochs || m.partition_epoch > self.cfg.pepochs {
            return false;
        }
        s.trim();
        if s.versions as usize == H || s.versions > self.cfg.lag {
            return false;
        }
        s.metadata[s.versions as usize] = m;
        s.versions += 1;
        true
    }

    /// Option Q: elects `best` among the members in `heard`, which have applied the election's epoch and reported their
    /// last epoch and durable end.
    fn q_elect(&self, s: &mut State, heard: Mask, best: usize) -> bool {
        let cur = *s.current();
        let promised = |b: usize| {
            let r = &s.replica[b];
            self.bug(bug::Q_NOPROMISE)
                || (r.role != Role::Unregistered && r.epoch == cur.leader_epoch && cur.incarnation[b] == r.incarnation)
        };
        let need = size(cur.isr) + 1 - cur.effective_min().min(size(cur.isr));
        let need = if self.bug(bug::Q_SMALL) { need.saturating_sub(1).max(1) } else { need };
        if heard & !cur.isr != 0 || size(heard) < need || !members(heard).all(promised) {
            return false;
        }
        let rank = |b: usize| {
            let r = &s.replica[b];
            let last = if r.durable == 0 { 0 } else { epoch_of(r.log[r.durable as usize - 1]) };
            (last, r.durable)
        };
        if cur.leader != NONE || !has(heard & !cur.fenced, best) {
            return false;
        }
        if members(heard).any(|b| rank(b) > rank(best)) {
            return false;
        }
        let mut m = cur;
        m.leader = best as u8;
        m.leader_epoch += 1;
        m.partition_epoch += 1;
        self.push(s, m)
    }
}

impl Replica {
    fn clear_leader(&mut self) {
        self.start = 0;
        self.acked = [0; N];
        self.request = 0;
        self.request_add = 0;
        self.request_incarnation = 0;
        self.proposed = 0;
        self.joining = 0;
        self.degrade_min = 0;
    }
}

impl State {
    pub fn current(&self) -> &Meta {
        &self.metadata[self.versions as usize - 1]
    }

    fn first_needed(&self) -> u8 {
        self.replica.iter().map(|r| r.applied).filter(|&a| a != NONE).min().unwrap_or(self.versions - 1)
    }

    fn trimmable(&self) -> bool {
        self.first_needed() > 0
    }

    /// Drop the versions that every broker has applied.
    fn trim(&mut self) {
        let d = self.first_needed();
        if d == 0 {
            return;
        }
        for i in 0..H {
            self.metadata[i] =
                if i + (d as usize) < self.versions as usize { self.metadata[i + d as usize] } else { Meta::default() };
        }
        self.versions -= d;
        for r in &mut self.replica {
            if r.applied != NONE {
                r.applied -= d;
            }
        }
    }

    fn park(&mut self, limit: usize, m: Msg) -> bool {
        if self.parked.contains(&Some(m)) {
            return false;
        }
        let Some(slot) = self.parked[..limit].iter().position(|p| p.is_none()) else { return false };
        self.parked[slot] = Some(m);
        self.parked[..limit].sort();
        true
    }

    fn alter_msg(&self, l: usize) -> Msg {
        let r = &self.replica[l];
        let pepoch = self.metadata[r.applied as usize].partition_epoch;
        Msg::Alter {
            from: l as u8,
            epoch: r.epoch,
            pepoch,
            isr: r.request,
            add: r.request_add,
            incarnation: r.request_incarnation,
            degrade_min: r.degrade_min,
        }
    }

    pub fn common_point(&self, a: usize, b: usize) -> u8 {
        let (a, b) = (&self.replica[a], &self.replica[b]);
        (0..a.len.min(b.len)).take_while(|&i| epoch_of(a.log[i as usize]) == epoch_of(b.log[i as usize])).count() as u8
    }
}
