//! Model of the planned changes of one partition's leader, and of the answers that producers get during them.
//!
//! The `replication` model allows the election of any ISR member at any time, so its invariants hold for a handover
//! too. This model simplifies replication, and adds what that model omits: `acks=1`, errors, and parked batches.
//!
//! A *nomination* names the leader's *successor* in the partition's metadata. The *target* is the offset that the
//! replicas must reach before the successor is elected. An election is *forced* if it does not follow H5: a timeout
//! (H7), the failover of a dead or fenced leader, or a failure case of replication R24 or R27. Rules that begin with R
//! are those of the `replication` model. HW is the high watermark.
//!
//! # Rules
//!
//! - **H1** In place of every planned election, the controller nominates an unfenced ISR member. A nomination bumps the
//!   partition epoch.
//! - **H2** A reassignment or cancellation that removes a living leader nominates a remaining ISR member, and completes
//!   only with the election.
//! - **H3** A leader that sees a nomination and has the controller's lease parks client batches. The target is its log
//!   end at that time.
//! - **H4** Markers, coordinators, mirrors and `acks=0` keep appending. The target is fixed.
//! - **H5** The leader requests the election (R24) once every replica that the HW waits for has flushed the target:
//!   the leader itself, the maximal ISR, *and the followers on trial* (R28). The request is valid only for the current
//!   leader and partition epochs, and may be delayed or duplicated. ISR shrinks continue meanwhile.
//! - **H6** A nomination ends when the leader changes, or the successor is fenced or leaves the ISR. The leader resumes
//!   only when it applies metadata without a nomination. If the move is still required, the controller nominates again.
//!   The engine does so in the same record, which is the case in which the leader skips the image between the two.
//! - **H7** The controller forces the election (election N4), or cancels an optional move, only if the leader has made
//!   no request for a timeout, or at a shutdown's deadline. A leader in a required handover keeps reporting, with or
//!   without progress and *also after it has resumed* (H11), by an AlterPartition with the unchanged ISR. A leader
//!   that waits only for its own disk falls silent. A new controller restarts the timer.
//! - **H8** Without the lease, the leader withdraws its request (R9) and resumes. A request that was sent may commit
//!   nevertheless. Until the leader applies a newer partition epoch, it therefore acknowledges `acks=1` only once
//!   committed, *even if the lease returns*. When the lease returns, the leader takes a new target.
//! - **H9** A leader that applies a newer leader epoch of its own keeps its waiting batches, however many epochs it
//!   has skipped, unless it has stepped down in between. It still resets the acknowledged ends (R11). A follower
//!   answers a stale append with `NotReady`, not `Fenced`, if the sender also leads the follower's newer epoch.
//! - **H10** In a required handover, the leader removes an awaited member without progress by an ordinary ISR shrink,
//!   if the minimum remains.
//! - **H11** While an awaited member makes no progress, the leader resumes its producers, *unless it has requested the
//!   election in the current partition epoch*. A required handover keeps its nomination, and the leader pauses again
//!   with a new target when the member has progressed or left. In an optional handover the leader requests the
//!   unchanged ISR, on which the controller ends an optional nomination.
//!
//! The `properties` module defines the invariants, and `configs` the limits of each run.
//!
//! # Abstractions
//!
//! There are three replicas, and a batch has one record. A follower receives, flushes and acknowledges a batch in one
//! step, also from a deposed leader. An image that catches up becomes the newest one. A parked batch is in no log, so
//! it is modelled as a batch that has not arrived.
//!
//! In place of a partition epoch, a leader has a flag that says whether its image is current. Its requests may commit
//! at any time while the flag is set. Progress reports, withdrawals and lease expiries thus need no limit.
//!
//! There is no clock. For the invariants, a dead or hung broker and a lost quorum are processes that take no more
//! steps. The liveness properties inject each of these faults into every state.
//!
//! # Limitations
//!
//! The model does not cover: restarts; the ELR and an ISR below `min.insync.replicas`; pending removals (R23); added
//! replicas; request timeouts; a leader that loses contact with both the controller and its followers; share locks.

mod configs;
mod properties;
mod spec;

use stateright::{Model, Property};

use crate::{Run, Size};
pub use configs::Cfg;
use spec::{Action, State};

pub mod bug {
    crate::bugs! {
        0 ELECT_DIRECTLY "elect-without-nomination" "H1: the controller elects the successor at once";
        1 REMOVE_DIRECTLY "reassignment-deposes-leader" "H2: a reassignment removes the leader at once";
        2 NO_PARKING "no-parking" "H3: the leader appends client batches after taking the target";
        3 OMIT_TAIL "request-omits-unflushed-tail" "H5: the replicas need to reach only the leader's durable end";
        4 OMIT_THIRD "request-omits-third-replica" "H5: the leader waits only for itself and the successor";
        5 OMIT_LEADER "request-omits-leader" "H5: the leader does not wait for its own flush";
        6 OMIT_PROPOSED "request-omits-proposed" "H5: the leader does not wait for a proposed ISR member";
        7 OMIT_TRIAL "request-omits-trial" "H5: the leader does not wait for a follower on trial";
        8 NO_SHRINK "no-shrink-while-parked" "H10: only the lag timeout removes a stuck follower";
        9 KEEP_DEAD_SUCCESSOR "nomination-outlives-successor" "H6: a successor outside the ISR stays nominated";
        10 KEEP_AFTER_ELECTION "nomination-outlives-election" "H6: a leader change keeps the nomination";
        11 NO_NEW_TIMER "new-controller-without-timer" "H7: a new controller starts no timer for an open nomination";
        12 NEVER_RESUME "parked-without-lease" "H8: a leader without the lease keeps parking";
        13 ACK_AT_ONCE "resume-acks-at-once" "H8: a leader that has sent its request acknowledges uncommitted batches";
        14 ACK_WITH_LEASE "lease-releases-acks" "H8: the return of the lease acknowledges uncommitted batches";
        15 OLD_TARGET "lease-keeps-target" "H8: the leader uses its old target when the lease returns";
        16 FAIL_WAITING "new-epoch-fails-batches" "H9: a new epoch of the same leader fails the waiting batches";
        17 FENCE_SAME_LEADER "follower-fences-same-leader" "H9: a follower answers every stale append with `Fenced`";
        18 KEEP_ACKED_ENDS "new-epoch-keeps-acked-ends" "H9: a new epoch of the same leader keeps acknowledged ends";
        19 WAIT_AS_FOLLOWER "batches-outlive-step-down" "H9: a leader that steps down keeps its waiting batches";
        20 REPORT_ONLY_PROGRESS "reports-only-progress" "H7: a leader sends no report while a member is stuck";
        21 RESUME_SILENTLY "resumed-leader-is-silent" "H7: a leader that has resumed sends no report";
        22 SHRINK_BELOW_MIN "handover-shrinks-below-min" "H10: the leader removes a member that the minimum needs";
        23 NEVER_RESUME_STALLED "parked-beside-stuck-follower" "H11: the leader keeps parking without progress";
        24 RESUME_AFTER_REQUEST "resumes-after-request" "H11: the leader resumes after it has requested the election";
        25 RESUME_KEEPS_TARGET "second-pause-keeps-target" "H11: the leader pauses again with its old target";
        26 NEVER_PAUSE_AGAIN "no-second-pause" "H11: the leader does not pause again";
        27 NO_CANCEL "optional-never-cancelled" "H11: the unchanged ISR does not end an optional nomination";
    }
}

impl Model for Cfg {
    type State = State;
    type Action = Action;
    fn init_states(&self) -> Vec<State> {
        vec![self.init()]
    }
    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        self.candidates(s, out)
    }
    fn next_state(&self, s: &State, action: Action) -> Option<State> {
        self.step(s, action)
    }
    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl Run for Cfg {
    fn name(&self) -> &'static str {
        self.name
    }
    fn planted(&self) -> bool {
        self.bugs != 0
    }
    fn size(&self) -> Size {
        self.size
    }
    fn format_state(s: &State) -> String {
        s.to_string()
    }
    fn all() -> Vec<Cfg> {
        configs::all()
    }
}
