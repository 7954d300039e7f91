//! Model of one partition's replication: its replicas and the controller's decisions about them.
//!
//! A replica is *electable* if it is in the ISR or the ELR. The *effective min* is the lesser of `min.insync.replicas`
//! and the number of replicas (R26). HW is the high watermark. `matched` is the offset up to which a follower's log is
//! known to match its leader's.
//! `proposed` is the set of replicas that the leader has requested to add to the ISR. The *epoch
//! start* is the leader's log end when its epoch began.
//!
//! # Rules
//!
//! - **R1** A leader appends at its log end, in its own epoch. It may push records before flushing them.
//! - **R2** The durable part of a log is its contiguous flushed prefix. A truncation is durable before the follower
//!   appends or acknowledges anything else. This model needs only that it is durable before its range is rewritten. The
//!   marks of the `relaxed` model need the whole rule.
//! - **R3** An append may be resent from any batch boundary. An empty append is sent only at the leader's log end, and
//!   states that the log ended there.
//! - **R4** A replica rejects an epoch older than the newest it knows. It adopts a newer one, from metadata or an
//!   append, and resets `matched` to 0. A process accepts no append and no role until it has applied *its own
//!   registration*.
//! - **R5** A follower accepts a batch if its base offset is the log end and the preceding epoch matches; `matched`
//!   becomes the new end. A batch with the same epoch at its base is a duplicate and is skipped. Otherwise the follower
//!   reports a mismatch, and the leader resends from the highest common point of the epoch lists.
//! - **R6** A follower truncates to the base offset only on proof in the append itself: the preceding record matches,
//!   and either the batch has a different epoch than the local one, or the leader's log ended there and the local
//!   record has an older epoch.
//! - **R7** The HW is the minimum durable end over the ISR and `proposed`, including the leader. It advances only while
//!   the committed ISR has at least the effective min members, all read from one metadata version. An `acks=all`
//!   request completes when the HW passes its record. Below the min, a leader whose metadata has an *empty ELR* still
//!   advances the HW, up to the epoch start. The winner of an unclean election thus serves its log.
//! - **R8** An acknowledged end offset counts only in its leader epoch, and for the incarnation named in the leader's
//!   metadata. A new incarnation resets it to 0.
//! - **R9** AlterPartition commits only if the leader epoch, partition epoch and added incarnations are current, the
//!   added brokers are unfenced, and no broker is due (R23). The leader acts only on applied metadata. Whatever the
//!   response, `proposed` only grows until a newer partition epoch is applied. A rejected request is *withdrawn* by one
//!   that repeats the committed ISR, which bumps the partition epoch.
//! - **R10** A follower is added to the ISR only if its acknowledged end has reached both the HW and the epoch start.
//! - **R11** A metadata version is applied atomically. A new leader sets the epoch start to its log end, resets
//!   acknowledged ends to 0 and clears `proposed`.
//! - **R12** After a restart, a replica has its recovered prefix (flushed first), its checkpointed HW, a new
//!   incarnation and no role.
//! - **R13** Each metadata entry that settles (R23) removes the fenced members from the ISR if an unfenced member
//!   remains. Otherwise all stay; the first to be unfenced leads, and the others leave.
//! - **R14** Registration first fences the broker: a leader always loses its epoch, and a member leaves the ISR under
//!   R13. A replica with an empty or older disk, or whose log end is unproven, is no longer electable, even if it was
//!   the last one. With an empty ISR, the partition is offline until R22.
//! - **R15** The ELR is empty when the ISR has at least the effective min members. Otherwise it is the old ISR and ELR,
//!   minus the new ISR and lost disks. It is updated in the same record as any change of ISR or replicas, and no later
//!   than a change of the min (R25).
//! - **R16** The controller elects an unfenced ISR member. If there is none, it elects an unfenced ELR member, which
//!   becomes the whole ISR while the old ISR moves to the ELR. A leader change, including to no leader, bumps the
//!   leader epoch; every change bumps the partition epoch. Shrinks and removals need no leader epoch bump.
//! - **R17** A leader serves every offset below its own HW. Only the latest offset (ListOffsets) waits until the HW
//!   has reached the epoch start, and is OFFSET_NOT_AVAILABLE until then. A follower sets
//!   `hw := max(hw, min(leader's HW, matched))` and exposes records below `min(hw, durable)`.
//! - **R18** A hole (R21) may be filled from any replica with the same epoch at those offsets, even a zombie or
//!   non-electable one, or by an append of that epoch.
//! - **R19** (Not modelled.) The log start offset never exceeds the HW. A follower whose log ends below the leader's
//!   log start durably restarts there; it is not electable.
//! - **R20** Before an entry removes a due broker from the ISR, another unfenced ISR member must echo (R23). If none
//!   does within a lease, they are all fenced, and R13 keeps them in the ISR. An echo counts for all entries of a
//!   failover (R25), but only for the controller that received it.
//! - **R21** A *hole* is an unreadable range in a log whose end is proven; its epochs are known from the epoch list. A
//!   hole does not by itself make a replica non-electable. A follower acknowledges only up to its first hole. A hole is
//!   never sent or read, and matches by epoch only. A leader counts its own end past its holes.
//! - **R22** An unclean election is allowed only if no ISR or ELR member is unfenced. Any unfenced replica may win: it
//!   becomes the whole ISR, the ELR is cleared, and its leader epoch becomes the unclean epoch. On first seeing a newer
//!   unclean epoch, in an append or in metadata, a replica resets its HW to the log start and `matched` to 0, then
//!   follows R4 to R7. A replica therefore never truncates below its own HW. (Not modelled:) A follower whose log
//!   starts above the new leader's restarts with an empty log.
//! - **R23** A broker is *due* when its lease has expired or a newer process registers for it. An *echo* is a heartbeat
//!   that responds to a message the controller sent after that. An entry may fence a due broker and leave it in the
//!   ISR. An ISR with both fenced and unfenced members is *pending*: the leader (fenced or not) and epochs stay, the HW
//!   waits for the whole ISR, AlterPartition is rejected, and unfencing and registration of the fenced members wait.
//!   Elections continue. The ISR *settles* in one of two ways. (a) An unfenced member echoes: in that entry or a later
//!   one, the fenced members leave, and it leads if there is no other leader. (b) All others become due: the entry for
//!   the last one, which may be its registration, fences all, and all stay.
//! - **R24** A leader that cannot write may request, in place of an AlterPartition and under the same conditions, that
//!   another unfenced member of the ISR or the ELR lead. A member of the ELR becomes the whole ISR, and the former ISR
//!   joins the ELR. The model allows the first election at any time, and the second whenever the ISR is unfenced.
//! - **R25** A change may take several entries, and other changes or a new controller may come between them.
//!   (a) Fencing and unfencing commit the broker's status *first*. Until a partition's record follows, its ISR may be
//!   pending (R23) or its election *overdue*: it has a leader although the whole ISR is fenced, or none although an
//!   electable replica is unfenced. While a fenced broker is the leader, AlterPartition is rejected, and its
//!   registration and unfencing wait. Every new controller looks for overdue elections. (b) A registration and a lower
//!   min are committed *last*, no earlier than the entries that make replicas non-electable for them. A new min bumps
//!   the partition epoch only if it changes the ELR.
//! - **R26** A reassignment adds its new replicas at once. It completes, and drops the old ones, in the record that has
//!   all added replicas in an unfenced ISR. A *move* is a reassignment with `keeps_min_isr`: until it ends, the added
//!   replicas do not count for the effective min. The flag is in the partition's record, so the leader (R7) and the
//!   controller (R15) use the same min. A reassignment that replaces another drops, in its first record, the added
//!   replicas that it omits and that cannot be elected.
//! - **R27** A leader may request the removal of *degraded* followers (R9) only if, in its metadata, the requested ISR
//!   keeps at least the effective min and at least two unfenced members. A degraded broker rejoins only under R10 and
//!   R19, even if the ISR needs it. The controller replaces a degraded leader, without a request, by an unfenced ISR
//!   member. If none can take over, the leader is unfenced, no removal is pending and the ISR is below the effective
//!   min, it may elect an unfenced ELR member as in R24. The model's elections for R24 need no request, and cover both.
//! - **R28** A leader may put a follower outside the ISR on *trial*, by adding it to the set `joining`. The HW then
//!   also waits for the follower, but never decreases. `joining` never counts towards the effective min. The leader
//!   proposes the follower only under R10. It may end a trial at any time, which leaves `proposed` unchanged (R9).
//!
//! The `properties` module defines S1 to S13 and L1 to L3, and `configs` the limits of each run. Option Q, commit by
//! majority, is modelled but not implemented.
//!
//! This model allows the election of any unfenced ISR member at any time, which includes every planned change of
//! leader. The `handover` model checks when such an election may happen, so that it also keeps `acks=1` records.
//!
//! # Limitations
//!
//! The model does not cover: more than three replicas; the log start offset, retention and compaction; several batches
//! per message; the metadata quorum; a registration delayed past a newer one; pending removals during a reassignment;
//! several partitions per broker, except as entries that skip this partition; the delay between an echo and the entry
//! that relies on it; two unclean elections; a hole found while the broker runs; degradation during a reassignment;
//! a request that both adds and removes members.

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
        // Do not explore beyond a violation.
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
        const QUICK: [&str; 7] = [
            "quick-move",
            "quick-degrade",
            "quick-trial",
            "live-rf2-unclean",
            "live-split-rf3",
            "live-all-rf2-min1",
            "live-all-rf3-min1",
        ];
        const LONG: u128 = bug::EXPAND_BEHIND_START | bug::OFFSET_ONLY | bug::NO_INCARNATION_ALTER | bug::ACK_PAST_HOLE;
        match self.cfg.name {
            _ if self.cfg.q => Size::Endless,
            _ if self.planted() && self.cfg.bugs & LONG == 0 => Size::Quick,
            name if QUICK.contains(&name) => Size::Quick,
            name if self.planted() || name.starts_with("quick") || name.starts_with("live") => Size::Long,
            _ => Size::Endless,
        }
    }
    fn format_state(s: &State) -> String {
        line(s)
    }
    fn all() -> Vec<Model> {
        let all = [configs::correct(), configs::planted(), configs::liveness_runs(), configs::option_q()];
        all.into_iter().flatten().map(|cfg| Model { cfg }).collect()
    }
}

fn line(s: &State) -> String {
    let logs: Vec<String> = s.replica.iter().enumerate().map(|(b, r)| format_replica(b, r)).collect();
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

fn format_replica(b: usize, r: &Replica) -> String {
    let role = match r.role {
        Role::Leader => "L",
        Role::Follower => "F",
        Role::Unregistered => "-",
    };
    format!("{b}:{role}{} {}/{} hw{}", r.epoch, records(&r.log[..r.len as usize]), r.durable, r.hw)
}

/// Takes random walks for `seconds`. They go deeper than breadth-first search but are not exhaustive. Returns true if a
/// safety property is violated.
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
                // Make faults and controller actions rare, or they would crowd out replication.
                let rare = matches!(
                    a,
                    Act::Reboot { .. }
                        | Act::DiskLoss { .. }
                        | Act::Fence { .. }
                        | Act::Elect(_)
                        | Act::RemoveReplica { .. }
                        | Act::StartMove { .. }
                        | Act::CancelMove
                        | Act::SetMin(_)
                        | Act::RequestShrink { .. }
                        | Act::RemoveDegraded { .. }
                        | Act::StartTrial { .. }
                        | Act::FenceTogether
                        | Act::FenceOnly(_)
                        | Act::ClearElr
                        | Act::Unclean(_)
                        | Act::Corrupt { .. }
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
