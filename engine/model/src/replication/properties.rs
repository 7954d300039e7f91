//! What must hold in every reachable state.

use super::spec::*;
use stateright::Property;

/// S1. No two records were ever committed at one offset; S2. no truncation removed a committed record
/// or went below the replica's own HW; no unclean election lost what a live seat had, no hole was filled with
/// another record or joined the ISR; and no case that the rules call impossible occurred.
fn no_violation(m: &Model, s: &State) -> bool {
    let ignore = if m.cfg.q { V_BELOW_HW } else { 0 };
    s.violation & !ignore == 0
}

/// S3. Whoever acts as leader of an epoch has every record committed in an earlier epoch.
fn leader_is_complete(_: &Model, s: &State) -> bool {
    s.replica.iter().filter(|r| r.role == Role::Leader && r.epoch >= s.era).all(|r| {
        (0..s.committed_len as usize)
            .all(|i| s.committed_epoch[i] >= r.epoch || (i < r.len as usize && r.log[i] == s.committed[i]))
    })
}

/// S4. Every member of ISR and ELR has every committed record on its disk (unless the disk itself was
/// lost and the broker has not registered since). This is "nothing acknowledged is lost", "an ISR member
/// added lacks nothing" and "ELR never contains a member lacking a committed record" in one.
fn seats_are_complete(m: &Model, s: &State) -> bool {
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
            if let Some(i) = (0..n).rev().find(|&i| epoch_of(x.log[i]) == epoch_of(y.log[i])) {
                if x.log[..=i] != y.log[..=i] {
                    return false;
                }
            }
        }
    }
    true
}

/// S6. What a replica may show (below min(HW, durable end)) is committed: follower reads are safe and
/// logs agree below HW.
fn visible_is_committed(_: &Model, s: &State) -> bool {
    s.replica.iter().all(|r| {
        let n = r.hw.min(r.durable);
        let (len, records) =
            if r.passed.max(r.epoch) >= s.era { (s.committed_len, &s.committed) } else { (s.past_len, &s.past) };
        n <= len && (0..n as usize).all(|i| r.log[i] == records[i])
    })
}

/// S7. A client that follows leader epochs never sees the HW move back: a leader that answers
/// (HW >= its epoch start) is not behind anything exposed in an earlier epoch.
fn hw_never_back(m: &Model, s: &State) -> bool {
    s.replica.iter().filter(|r| r.role == Role::Leader && r.epoch >= s.era).all(|r| {
        let answers = r.hw >= r.start || m.bug(bug::NEW_LEADER_EXPOSES);
        let exposed =
            (0..s.committed_len as usize).filter(|&i| s.committed_epoch[i] < r.epoch).max().map_or(0, |i| i as u8 + 1);
        !answers || r.hw >= exposed
    })
}

/// S8. One leader per epoch.
fn one_leader_per_epoch(_: &Model, s: &State) -> bool {
    let leads = |b: &&Replica| b.role == Role::Leader;
    s.replica.iter().filter(leads).all(|a| s.replica.iter().filter(leads).filter(|b| b.epoch == a.epoch).count() == 1)
}

/// S9. The newest leader, while its ISR lets the HW move, waits for everyone whom the controller could
/// elect. (Vanlightly's ReplicationQuorumSuperset.)
fn leader_waits_for_the_electable(m: &Model, s: &State) -> bool {
    let c = s.current();
    m.cfg.q
        || s.replica.iter().filter(|r| r.role == Role::Leader && r.epoch == c.leader_epoch).all(|r| {
            let known = &s.metadata[r.applied as usize];
            size(known.isr) < known.effective_min() || (c.isr | c.elr) & !(known.isr | r.asked) == 0
        })
}

/// L1. From here, if faults stop and every broker is back, a fair schedule reaches: a leader, all replicas
/// in the ISR, all of its log committed, and one more append committed; no hole that had a copy is left.
/// Exempt: no seat left (all lost), or a hole of a seat without any copy.
fn can_heal(m: &Model, s: &State) -> bool {
    s.dark || super::heal::heals(m, s, (1 << N) - 1)
}

/// L2. The same with only one broker back (each in turn): if it has a seat now and its disk, it leads.
fn can_heal_alone(m: &Model, s: &State) -> bool {
    s.dark || (0..N).all(|b| super::heal::heals(m, s, 1 << b))
}

/// L3. All lost power at once and some never return: if one of those that do had a seat then and has its
/// disk, a leader comes, whatever leases ran out and whoever registered in which order so far. An
/// AlterPartition in flight then that is taken before anything is due counts as taken before.
fn cold_start(m: &Model, s: &State) -> bool {
    s.cold == 0 || super::heal::heals(m, s, ((1 << N) - 1) & !s.dead)
}

pub fn safety() -> Vec<Property<Model>> {
    vec![
        Property::always("S1/S2/S10/S11 no divergent commit, no committed record truncated", no_violation),
        Property::always("S3 leader has all committed", leader_is_complete),
        Property::always("S4 ISR and ELR members have all committed on disk", seats_are_complete),
        Property::always("S5 log matching", logs_match),
        Property::always("S6 visible is committed", visible_is_committed),
        Property::always("S7 exposed HW never back", hw_never_back),
        Property::always("S8 one leader per epoch", one_leader_per_epoch),
        Property::always("S9 leader waits for all electable", leader_waits_for_the_electable),
    ]
}

pub fn liveness() -> Vec<Property<Model>> {
    vec![
        Property::always("L1 heals with all back", can_heal),
        Property::always("L2 heals with one seat back", can_heal_alone),
        Property::always("L3 cold start", cold_start),
    ]
}
