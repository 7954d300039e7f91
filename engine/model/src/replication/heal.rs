//! A fair, fault-free scheduler for checking liveness: from any reachable state, it must bring the partition back into
//! service. It uses only protocol actions, with the epoch limits lifted.

use super::spec::*;

pub fn heals(m: &Model, start: &State, back: Mask) -> bool {
    let mut cfg = m.cfg;
    (cfg.epochs, cfg.pepochs, cfg.parked, cfg.lag, cfg.log, cfg.appends) = (15, 200, 0, H as u8 - 1, L as u8, 15);
    let everyone = back == (1 << N) - 1;
    let mut appended = false;
    let m = Model { cfg };
    let mut s = *start;
    let go = |s: &mut State, a: Act| match m.step(s, a) {
        Some(t) => {
            *s = t;
            true
        }
        None => false,
    };
    let mut withdrawal_sent = false;
    for _round in 0..40 {
        if goal_reached(start, &s, back)
            && !(0..N).any(|b| has(back, b) && s.current().incarnation[b] != s.replica[b].incarnation)
        {
            let l = s.current().leader as usize;
            if !everyone || appended || l >= N || s.replica[l].len as usize == L {
                return true;
            }
            // One more record must be accepted and committed.
            appended = go(&mut s, Act::ClientAppend(l as u8)) && go(&mut s, Act::Flush(l as u8));
        }
        // Treat dead brokers as rebooted, so that they pin no metadata version and never respond.
        for b in (0..N).filter(|&b| !has(back, b)) {
            if s.replica[b].role != Role::Unregistered || s.replica[b].applied != NONE {
                let keep = s.replica[b].durable;
                go(&mut s, Act::Reboot { broker: b as u8, keep });
            }
        }
        for b in 0..N {
            let i = b as u8;
            if has(back, b) {
                while go(&mut s, Act::ApplyLatest(i)) || go(&mut s, Act::Apply(i)) {}
                if s.current().incarnation[b] != s.replica[b].incarnation {
                    go(&mut s, Act::Register { broker: i, choice: 0 });
                } else if has(s.current().fenced, b) {
                    go(&mut s, Act::Unfence { broker: i, choice: 0 });
                }
                while go(&mut s, Act::ApplyLatest(i)) || go(&mut s, Act::Apply(i)) {}
                if s.replica[b].durable < s.replica[b].len {
                    go(&mut s, Act::Flush(i));
                }
            } else if !has(s.current().fenced, b) {
                go(&mut s, Act::Fence { broker: i, choice: 0 });
            }
        }
        if s.unfinished {
            go(&mut s, Act::Resume { choice: 0 });
        }
        for by in (0..N as u8).filter(|&b| has(back, b as usize)) {
            go(&mut s, Act::Settle { by });
        }
        if m.cfg.q && s.current().leader == NONE {
            'heard: for heard in (1..(1u8 << N)).rev() {
                for leader in 0..N as u8 {
                    if go(&mut s, Act::QElect { heard, leader }) {
                        break 'heard;
                    }
                }
            }
            continue;
        }
        let c = *s.current();
        if c.leader == NONE {
            continue;
        }
        let l = c.leader as usize;
        if !has(back, l) || s.replica[l].role != Role::Leader || s.replica[l].epoch != c.leader_epoch {
            continue;
        }
        for b in 0..N as u8 {
            for from in (0..N as u8).filter(|&f| has(back, b as usize) && has(back, f as usize)) {
                for at in 0..L as u8 {
                    go(&mut s, Act::Repair { broker: b, from, at });
                }
            }
        }
        for f in (0..N).filter(|&f| f != l && has(back, f) && has(c.replicas, f)) {
            for _ in 0..2 * L {
                let base = s.common_point(l, f);
                if !go(&mut s, Act::Replicate { leader: l as u8, to: f as u8, base }) {
                    break;
                }
            }
            go(&mut s, Act::Flush(f as u8));
            go(&mut s, Act::Ack { from: f as u8, leader: l as u8 });
        }
        let r = s.replica[l];
        if r.request != 0 {
            // Retry the request, and withdraw it if the controller rejects it (R9).
            if !go(&mut s, Act::CommitAlter(l as u8)) && !withdrawal_sent {
                withdrawal_sent = true;
                go(&mut s, Act::Withdraw(l as u8));
            }
        } else {
            withdrawal_sent = false;
            for f in (0..N).filter(|&f| f != l && has(back, f) && has(c.replicas, f) && !has(c.isr, f)) {
                if s.replica[f].role == Role::Follower
                    && r.acked[f] >= r.hw
                    && r.acked[f] >= r.start
                    && r.acked[f] == r.len
                {
                    go(&mut s, Act::RequestExpand { leader: l as u8, add: f as u8 });
                    break;
                }
            }
        }
    }
    goal_reached(start, &s, back)
}

fn goal_reached(start: &State, s: &State, back: Mask) -> bool {
    let everyone = back == (1 << N) - 1;
    let c = *s.current();
    let first = start.current();
    if everyone {
        if c.isr | c.elr == 0 {
            return (0..N).all(|b| !has(first.isr | first.elr, b) || start.replica[b].lost);
        }
        if (0..N).any(|b| {
            has(c.isr | c.elr, b)
                && s.replica[b].hole != 0
                && start.replica[b].hole != 0
                && !holes_are_repairable(start, b)
        }) {
            return true;
        }
        let Some(l) = (0..N).find(|&b| b == c.leader as usize) else {
            // A partition may stay leaderless only if its members are permanently lost.
            return false;
        };
        let r = &s.replica[l];
        return r.role == Role::Leader
            && s.replica.iter().all(|r| r.hole == 0)
            && r.hw == r.len
            && c.isr == c.replicas
            && r.len >= s.committed_len;
    }
    if start.power_lost {
        return (0..N).any(|b| has(back, b) && c.leader as usize == b && s.replica[b].role == Role::Leader);
    }
    // Only one broker returns. It must lead if it was electable and kept its disk.
    let b = (0..N).find(|&b| has(back, b)).unwrap();
    if !has(first.isr | first.elr, b) || start.replica[b].lost {
        return true;
    }
    c.leader as usize == b && s.replica[b].role == Role::Leader
}

/// Returns true if every record in a hole of replica `b` is intact on another replica.
fn holes_are_repairable(s: &State, b: usize) -> bool {
    let r = &s.replica[b];
    (0..r.len as usize).filter(|&i| has(r.hole, i)).all(|i| {
        (0..N).any(|f| {
            f != b && i < s.replica[f].len as usize && !has(s.replica[f].hole, i) && s.replica[f].log[i] == r.log[i]
        })
    })
}
