//! Safety (S) and liveness (L) properties, checked in every reachable state.

use super::spec::*;
use stateright::Property;

/// Checks the violations recorded during transitions.
///
/// S1: no two records are committed at one offset. S2: no truncation removes a committed record or goes below the
/// replica's own HW. In addition, no unclean election loses records of a live electable replica, no hole is filled with
/// a different record, no replica joins the ISR with a hole, and no case that the rules exclude occurs.
fn no_violation(m: &Model, s: &State) -> bool {
    let ignore = if m.cfg.q { V_BELOW_HW } else { 0 };
    s.violation & !(ignore | V_FEW_COPIES) == 0
}

/// S3. A leader has every record committed in an earlier epoch.
fn leader_is_complete(_: &Model, s: &State) -> bool {
    s.replica.iter().filter(|r| r.role == Role::Leader && r.epoch >= s.era).all(|r| {
        (0..s.committed_len as usize)
            .all(|i| s.committed_epoch[i] >= r.epoch || (i < r.len as usize && r.log[i] == s.committed[i]))
    })
}

/// S4. Every ISR and ELR member has every committed record on disk, unless it lost its disk and has not registered
/// since. This implies that no acknowledged record is lost and that only complete replicas join the ISR or ELR.
fn electable_replicas_are_complete(m: &Model, s: &State) -> bool {
    if m.cfg.q || s.unclean_at > s.era {
        return true;
    }
    let c = s.current();
    (0..N).filter(|&b| has(c.isr | c.elr, b) && !s.replica[b].lost).all(|b| {
        let r = &s.replica[b];
        r.disk_len >= s.committed_len && (0..s.committed_len as usize).all(|i| r.disk[i] == s.committed[i])
    })
}

/// S5. Log matching: equal epoch at an offset means equal logs up to there.
fn logs_match(_: &Model, s: &State) -> bool {
    for a in 0..N {
        for b in 0..a {
            let (x, y) = (&s.replica[a], &s.replica[b]);
            let n = x.len.min(y.len) as usize;
            if let Some(i) = (0..n).rev().find(|&i| epoch_of(x.log[i]) == epoch_of(y.log[i]))
                && x.log[..=i] != y.log[..=i]
            {
                return false;
            }
        }
    }
    true
}

/// S6. Every record that a replica exposes, below its HW and durable end, is committed. Follower reads are therefore
/// safe, and logs agree below the HW.
fn visible_is_committed(m: &Model, s: &State) -> bool {
    s.replica.iter().all(|r| {
        let n = m.fetchable_end(r);
        let (len, records) =
            if r.unclean_epoch.max(r.epoch) >= s.era { (s.committed_len, &s.committed) } else { (s.past_len, &s.past) };
        n <= len && (0..n as usize).all(|i| r.log[i] == records[i])
    })
}

/// S7. A client that tracks leader epochs never sees the latest offset decrease: a leader's answer to ListOffsets
/// covers everything exposed in earlier epochs.
fn latest_offset_is_monotonic(m: &Model, s: &State) -> bool {
    s.replica.iter().filter(|r| r.role == Role::Leader && r.epoch >= s.era).all(|r| {
        let exposed =
            (0..s.committed_len as usize).filter(|&i| s.committed_epoch[i] < r.epoch).max().map_or(0, |i| i as u8 + 1);
        m.latest_offset(r).is_none_or(|latest| latest >= exposed)
    })
}

/// S8. One leader per epoch.
fn one_leader_per_epoch(_: &Model, s: &State) -> bool {
    let leads = |b: &&Replica| b.role == Role::Leader;
    s.replica.iter().filter(leads).all(|a| s.replica.iter().filter(leads).filter(|b| b.epoch == a.epoch).count() == 1)
}

/// S9. While its ISR allows the HW to advance, the newest leader waits for every replica that the controller could
/// elect. This is Vanlightly's ReplicationQuorumSuperset.
fn leader_waits_for_the_electable(m: &Model, s: &State) -> bool {
    let c = s.current();
    m.cfg.q
        || s.replica.iter().filter(|r| r.role == Role::Leader && r.epoch == c.leader_epoch).all(|r| {
            let known = &s.metadata[r.applied as usize];
            size(known.isr) < known.effective_min() && known.elr != 0
                || (c.isr | c.elr) & !(known.isr | r.proposed) == 0
        })
}

/// S12. A committed removal for degradation leaves at least two unfenced members, and at least the effective min that
/// the leader knew. A higher min may overtake the request, because it does not bump the partition epoch (R25).
fn degrading_keeps_copies(_: &Model, s: &State) -> bool {
    s.violation & V_FEW_COPIES == 0
}

/// S13. A running leader serves every offset below its own HW, without another replica. Holes are exempt (R21).
fn leader_serves_below_hw(m: &Model, s: &State) -> bool {
    m.cfg.q || s.replica.iter().filter(|r| r.role == Role::Leader).all(|r| m.fetchable_end(r) == r.hw)
}

/// L1. If faults stop and all brokers return, a fair schedule elects a leader, brings all replicas into the ISR,
/// commits the whole log and one more append, and repairs every hole that has a copy. A state is exempt if all
/// electable replicas lost their disks, or one has a hole with no copy.
fn can_heal(m: &Model, s: &State) -> bool {
    s.power_lost || super::heal::heals(m, s, (1 << N) - 1)
}

/// L2. If only one broker returns, and it is electable and has its disk, it becomes leader. Checked for each broker.
fn can_heal_with_one_broker(m: &Model, s: &State) -> bool {
    s.power_lost || (0..N).all(|b| super::heal::heals(m, s, 1 << b))
}

/// L3. All brokers lose power at once and some never return. If a returning broker was electable and has its disk, a
/// leader is elected, whatever the order of lease expiries and registrations. An in-flight AlterPartition accepted
/// before any broker is due counts as preceding the power loss.
fn cold_start(m: &Model, s: &State) -> bool {
    s.cold == 0 || super::heal::heals(m, s, ((1 << N) - 1) & !s.dead)
}

pub fn safety() -> Vec<Property<Model>> {
    vec![
        Property::always("S1/S2/S10/S11 no divergent commit, no committed record truncated", no_violation),
        Property::always("S3 leader has all committed", leader_is_complete),
        Property::always("S4 ISR and ELR members have all committed on disk", electable_replicas_are_complete),
        Property::always("S5 log matching", logs_match),
        Property::always("S6 visible is committed", visible_is_committed),
        Property::always("S7 the latest offset never decreases", latest_offset_is_monotonic),
        Property::always("S8 one leader per epoch", one_leader_per_epoch),
        Property::always("S9 leader waits for all electable", leader_waits_for_the_electable),
        Property::always("S12 degrading keeps the min and two members", degrading_keeps_copies),
        Property::always("S13 leader serves all below its HW", leader_serves_below_hw),
    ]
}

pub fn liveness() -> Vec<Property<Model>> {
    vec![
        Property::always("L1 recovers when all brokers return", can_heal),
        Property::always("L2 recovers when one electable replica returns", can_heal_with_one_broker),
        Property::always("L3 cold start", cold_start),
    ]
}
