//! Replication of one partition: its replicas, and what the controller decides of them.
//!
//! A *seat* is a place in the ISR or the ELR. The *effective min* is the lesser of `min.insync.replicas` and the number of replicas.
//!
//! | | rule |
//! |---|---|
//! | R1 | A leader appends at its log end in its epoch; it may push before its own flush. |
//! | R2 | Durable = contiguous flushed prefix. A truncation is durable before its range is written again. |
//! | R3 | An append may be resent from any batch boundary; an empty one only at the leader's log end: "my log ended here". |
//! | R4 | Refuse an epoch older than the newest known; adopt a newer one (from metadata or an append): matched := 0. A process takes no append and no role before it has applied *its own registration*. |
//! | R5 | Take a batch if base = log end and the epoch before it matches; matched := new end. Same epoch at base: duplicate, skip. Else answer mismatch; the leader resends from the largest common point of the lists. |
//! | R6 | Truncate to base only on proof in the append itself: the record before matches, and the batch at base has another epoch than mine (or the leader's log ended there and mine is of an older epoch). |
//! | R7 | HW = min of durable ends over isr ∪ asked, own included; it moves only while \|committed isr\| >= effective min, all from one metadata version. acks=all answers when HW passes the record. |
//! | R8 | An acked end counts only in its leader epoch and for the incarnation that the leader's metadata names; a new incarnation resets it to 0. |
//! | R9 | AlterPartition commits only if leader epoch, partition epoch and added incarnations are current, the added are unfenced, nothing is due (R23). The leader acts on applied metadata alone. `asked` only grows until a newer partition epoch is applied, whatever the answer. A refused request is *withdrawn* by one that repeats the committed ISR: this bumps the partition epoch. |
//! | R10 | Add a follower only if acked end >= HW and >= epoch start. |
//! | R11 | A metadata version is applied whole. New leader: epoch start := log end, acked := 0, asked := {}. |
//! | R12 | After a restart: recovered prefix (flushed first), checkpointed HW, a new incarnation, no role. |
//! | R13 | In each entry that settles (R23) isr := isr - fenced if an unfenced member is left; if none is, all stay. The first of them unfenced leads, the others leave. |
//! | R14 | Registration fences first: a leader always loses its epoch, a member its isr place by R13. Blank or older disk, or (per partition) an end unproved: no seat, nor the last one (empty isr: offline until R22). |
//! | R15 | elr := {} when \|isr\| >= effective min, else (old isr ∪ old elr) - isr - lost disks; in the same record as a change of isr, replicas, min. |
//! | R16 | Elect an unfenced isr member; if none, an unfenced elr member: isr := {it}, the old isr goes to elr. A leader change (to none too) bumps leader_epoch, each change partition_epoch. Shrink and removal need no epoch bump. |
//! | R17 | A leader answers Fetch/ListOffsets only once HW >= epoch start (before: OFFSET_NOT_AVAILABLE). Follower: hw := max(hw, min(leader's HW, matched)); visible = min(hw, durable). |
//! | R18 | Fill a hole from any replica, zombie or without seat, with the same epoch at these offsets, or by an append of that epoch. |
//! | R19 | (not modelled) log start <= HW; a follower ending below the leader's restarts there, durably; it has no seat. |
//! | R20 | Before an entry takes a due b's isr place, another unfenced isr member must echo (R23). If none does within a lease, all are fenced in this entry and R13 keeps them. |
//! | R21 | Hole = end proved, bytes of a range unreadable, epochs known from the epoch list. It costs no seat by itself. The answered end stops at the first hole; a hole is never sent or read, and matches by its epoch alone. A leader counts its own end past its own holes. |
//! | R22 | Unclean election: only if no isr or elr member is unfenced; of any unfenced replica: isr := {it}, elr := {}, unclean epoch := its leader epoch. Whoever first sees a newer unclean epoch, in an append or in metadata, sets HW := log start and matched := 0, then goes on (R4-R7): no cut is ever below the own HW. |
//! | R23 | *Due*: b's lease ran out, or its newer process registers. *Echo*: a heartbeat answering what the controller sent after that. An entry may fence a due b and leave it in this isr. A fenced member beside an unfenced one = pending: leader (fenced or not) and epochs stay, HW waits for the whole isr, AlterPartition is refused, unfence and registration of the fenced wait; elections go on. Settled when (a) an unfenced member echoes: the fenced leave, it leads if the leader left; (b) all others fall due: the last one's entry, its registration too, fences all, all stay. |
//! | R24 | A leader that cannot store may ask, in the place of an AlterPartition and under its conditions, that another unfenced isr member lead. That is R16's election, which may come at any time here. |
//!
//! What must hold (S1 to S11, L1 to L3) is in `properties.rs`, the bounds of each run in `configs.rs`. Option Q, commit by a
//! majority, is modelled and not built.
//!
//! Not covered: more than three replicas; the log's start, retention, compaction; several batches in a message; the quorum; a
//! registration that is delayed past a newer one; pending removals beside a reassignment or a change of the min; several partitions
//! of a broker; two unclean elections; a hole that is found while the broker runs.

mod configs;
mod heal;
mod properties;
mod spec;
mod symmetry;

use std::time::Instant;

use stateright::Property;

use crate::{Run, Size};
pub use spec::Model;
use spec::*;

impl stateright::Model for Model {
    type State = State;
    type Action = Act;
    fn init_states(&self) -> Vec<State> {
        vec![self.init()]
    }
    fn actions(&self, s: &State, out: &mut Vec<Act>) {
        // Once something is wrong there is nothing more to learn.
        if s.violation == 0 {
            self.enabled(s, out)
        }
    }
    fn next_state(&self, s: &State, a: Act) -> Option<State> {
        self.step(s, a)
    }
    fn properties(&self) -> Vec<Property<Self>> {
        let mut p = properties::safety();
        if self.cfg.liveness {
            p.extend(properties::liveness());
        }
        if let Ok(only) = std::env::var("ONLY") {
            p.retain(|p| p.name.starts_with(&only));
        }
        p
    }
}

impl Run for Model {
    fn name(&self) -> &'static str {
        self.cfg.name
    }
    fn planted(&self) -> bool {
        self.cfg.bugs & !bug::HOT_COPY != 0
    }
    fn size(&self) -> Size {
        const QUICK: [&str; 3] = ["live-rf2-unclean", "live-all-rf2-min1", "live-all-rf3-min1"];
        const LONG: u64 = bug::EXPAND_BEHIND_START | bug::OFFSET_ONLY | bug::NO_INCARNATION_ALTER | bug::ACK_PAST_HOLE;
        match self.cfg.name {
            _ if self.cfg.q => Size::Endless,
            _ if self.planted() && self.cfg.bugs & LONG == 0 => Size::Quick,
            name if QUICK.contains(&name) => Size::Quick,
            name if self.planted() || name.starts_with("quick") || name.starts_with("live") => Size::Long,
            _ => Size::Endless,
        }
    }
    fn line(s: &State) -> String {
        line(s)
    }
    fn all() -> Vec<Model> {
        let all = [configs::correct(), configs::planted(), configs::live(), configs::option_q()];
        all.into_iter().flatten().map(|cfg| Model { cfg }).collect()
    }
}

fn line(s: &State) -> String {
    let logs: Vec<String> = s.replica.iter().enumerate().map(|(b, r)| brief(b, r)).collect();
    let m = s.current();
    let leader = if m.leader == NONE { "-".into() } else { m.leader.to_string() };
    let committed = records(&s.committed[..s.committed_len as usize]);
    format!(
        "e{} pe{} leader {leader} isr {:03b} elr {:03b} fenced {:03b} | {} | committed {committed}",
        m.leader_epoch,
        m.partition_epoch,
        m.isr,
        m.elr,
        m.fenced,
        logs.join("  ")
    )
}

fn records(r: &[Record]) -> String {
    let v: Vec<String> = r.iter().map(|&r| format!("{}{}", epoch_of(r), (b'`' + (r & 15)) as char)).collect();
    format!("[{}]", v.join(" "))
}

fn brief(b: usize, r: &Replica) -> String {
    let role = match r.role {
        Role::Leader => "L",
        Role::Follower => "F",
        Role::Unregistered => "-",
    };
    format!("{b}:{role}{} {}/{} hw{}", r.epoch, records(&r.log[..r.len as usize]), r.durable, r.hw)
}

/// Random walks: deeper than breadth first gets, without the claim of having seen everything. True if something is violated.
pub fn random(model: Model, seconds: u64) -> bool {
    let begun = Instant::now();
    let cfg = model.cfg;
    let props = properties::safety();
    let mut x = 0x9E37_79B9_97F4_A7C1u64;
    let mut next = move || {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        x
    };
    let (mut walks, mut steps, mut deepest) = (0u64, 0u64, 0);
    let mut acts = Vec::new();
    while begun.elapsed().as_secs() < seconds {
        walks += 1;
        let mut s = model.init();
        let mut done = Vec::new();
        for depth in 0..200 {
            acts.clear();
            model.enabled(&s, &mut acts);
            let mut t = None;
            for _ in 0..20 {
                if acts.is_empty() {
                    break;
                }
                let a = acts[(next() % acts.len() as u64) as usize];
                // Faults and controller moves would crowd out the work otherwise.
                let rare = matches!(
                    a,
                    Act::Reboot { .. }
                        | Act::DiskLoss { .. }
                        | Act::Fence { .. }
                        | Act::Elect(_)
                        | Act::RemoveReplica { .. }
                        | Act::SetMin(_)
                        | Act::AskShrink { .. }
                        | Act::FenceTogether
                        | Act::Unclean(_)
                        | Act::Damage { .. }
                );
                if rare && next() % 8 != 0 {
                    continue;
                }
                t = model.step(&s, a);
                if t.is_some() {
                    done.push(a);
                    break;
                }
            }
            let Some(t) = t else { break };
            s = t;
            steps += 1;
            deepest = deepest.max(depth);
            if let Some(p) = props.iter().find(|p| !(p.condition)(&model, &s)) {
                println!(
                    "{:<34} VIOLATED {} in walk {walks}, {} steps, {:.1} s",
                    cfg.name,
                    p.name,
                    done.len(),
                    begun.elapsed().as_secs_f64()
                );
                let mut s = model.init();
                for a in done {
                    s = model.step(&s, a).unwrap();
                    println!("  {a:?}\n    {}", line(&s));
                }
                return true;
            }
        }
    }
    println!("{:<34} {walks} random walks, {steps} steps, longest {deepest}, {seconds} s: no violation", cfg.name);
    false
}
