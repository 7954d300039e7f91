//! Model of the clean stops and restarts of one partition's brokers, in any order, with and without a quorum.
//!
//! A stopping broker announces its stop to the controller, stops its producers, gives *notice* to the other replicas,
//! asks to be fenced, gives *final notice*, and exits. The announcement and the fencing may fail, or commit late. The
//! *flag* is the partition's `has_stale_elr`. Rules that begin with R are those of the `replication` model. HW is the
//! high watermark.
//!
//! # Rules
//!
//! - **G1** A leader counts a follower as *stopping* if its image shows that broker's announcement, or the follower has
//!   given notice. The ISR is *short* if its members that are not stopping followers are fewer than the minimum. A
//!   leader that is stopping itself rejects producers' batches while the ISR is short.
//! - **G2** While the ISR is short, the leader rejects `acks=all` before the append, and appends `acks=1` only if its
//!   image has the flag. Otherwise it parks the batch and requests the flag by an ISR change (R9), or rejects the batch
//!   without the controller's lease. The leader also requests the flag if the ISR is short and it has acknowledged
//!   records above the HW. The flag *does not count* while a proposal is outstanding and a member of the maximal ISR
//!   has given notice, because the expansion may have cleared the flag unseen.
//! - **G3** The controller keeps the flag while the ISR has fewer than the minimum of members without an announcement.
//!   It clears the flag otherwise, in the record of the ISR change, and when the last ISR member loses its disk.
//! - **G4** While the flag is set, no ELR member wins a clean election or succeeds a leader. An unclean election takes
//!   an unfenced ELR member first, and is then recorded as clean.
//! - **G5** Before it asks to be fenced, a broker gives notice, *whether or not its image shows it in the ISR*, and
//!   keeps replicating. If the ISR is then short, the leader confirms once the running members of the maximal ISR have
//!   flushed the log as it was at that moment. Otherwise it confirms at once.
//! - **G6** After its fencing, or a failed attempt at it, the broker gives final notice, *whatever its image shows*.
//!   While the broker is in the maximal ISR, the leader appends no producer's batch, and confirms once the broker has
//!   flushed the whole log. Otherwise the leader confirms at once. The broker then exits.
//! - **G7** A stopping node takes no new request, and sends the responses of its stored batches before it exits.
//! - **G8** *Both* notices go to every other running replica, and a follower confirms at once. Each process remembers
//!   the sender's incarnation across leader epochs, so a new leader knows the notices that its predecessor confirmed.
//!   A replica that was down gets the notice when its link opens, *before any answer to an append*. An *image
//!   check* is as safe: from its notice on, a broker answers an append only if its image has that leader epoch and
//!   shows it in the ISR. If the quorum vanishes while that image lags, the stop then needs its time limit.
//! - **G9** A leader proposes no follower that has given notice. It proposes *no follower at all* while such a broker
//!   is in the maximal ISR, or once it has stopped its own producers. A follower that has restarted knows no notice.
//!
//! The `properties` module defines the invariants, and `configs` the limits of each run.
//!
//! # Abstractions
//!
//! A batch has one record, and every append is flushed at once. A parked or rejected batch is in no log, so it is
//! modelled as a batch that has not arrived. An image that catches up becomes the newest one. In place of a partition
//! epoch, a leader has a flag that says whether its image is current. A handover is one step, which the `handover`
//! model justifies. A restart includes the registration and the unfencing. A stopping leader stops its producers at
//! once, because until then it accepts only batches that a running leader accepts too.
//!
//! There is no clock, so no stop reaches its time limit. A lost quorum is a controller that takes no steps. The
//! liveness properties check that no stop needs the time limit.
//!
//! # Limitations
//!
//! The model does not cover: a withdrawn handover (H8); followers on trial; relaxed durability; reassignments; a change
//! of the minimum; the fencing of a broker that neither stops nor has crashed.

mod configs;
mod controller;
mod properties;
mod replicas;
mod state;

use stateright::{Model, Property};

use crate::{Run, Size};
pub use configs::Cfg;
use controller::ControllerAction;
use replicas::BrokerAction;
use state::State;

pub mod bug {
    crate::bugs! {
        0 IGNORE_NOTICE "short-ignores-notices" "G1: only an announcement makes a follower count as stopping";
        1 COUNT_SINGLY "short-counts-one-follower" "G1: the leader does not count its stopping followers together";
        2 APPEND_ALL "short-appends-acks-all" "G2: the leader rejects `acks=all` only below the minimum";
        3 NO_FLAG "short-appends-without-flag" "G2: the leader appends `acks=1` without the flag";
        4 NO_LATE_FLAG "no-flag-for-earlier-records" "G2: only a parked batch makes the leader request the flag";
        5 CLEAR_EARLY "flag-ignores-announcements" "G3: the controller clears the flag if the ISR has its minimum";
        6 KEEP_FLAG "flag-outlives-disk" "G3: the flag stays when the last ISR member loses its disk";
        7 ELECT_STALE "stale-elr-elected" "G4: an ELR member wins a clean election despite the flag";
        8 SUCCEED_STALE "stale-elr-succeeds" "G4: an ELR member succeeds a leader despite the flag";
        9 UNCLEAN_ANY "unclean-ignores-elr" "G4: an unclean election takes any unfenced replica";
        10 CONFIRM_AT_ONCE "notice-confirmed-at-once" "G5: the leader confirms a notice without waiting";
        11 AWAIT_SENDER "notice-awaits-only-sender" "G5: the leader waits only for the follower that gave notice";
        12 NO_FINAL "no-final-notice" "G6: a broker exits after its attempt to be fenced";
        13 ONLY_IN_ISR "notices-only-in-isr" "G6: a broker gives notice only if its image shows it in the ISR";
        14 UNLESS_REMOVED "no-final-notice-once-removed" "G6: a broker exits once its image shows its removal";
        15 APPEND_AFTER_FINAL "appends-after-final-notice" "G6: the leader appends while an ISR member exits";
        16 DROP_RESPONSES "exit-drops-responses" "G7: a node exits with unsent responses";
        17 FINAL_TO_LEADER "final-notice-only-to-leader" "G8: the followers get no final notice";
        18 NOTICE_TO_LEADER "notice-only-to-leader" "G8: the followers get only the final notice";
        19 NOTICE_ONCE "notice-not-repeated" "G8: a replica that was down never gets the notice";
        20 AWAIT_EXITED "notice-awaits-exited-member" "G5: a confirmation waits for a member that has exited";
        21 JOIN_AFTER_NOTICE "joins-after-notice" "G9: the leader proposes a follower that has given notice";
        22 JOIN_BESIDE_NOTICE "joins-beside-notice" "G9: a follower joins while a member that gave notice remains";
        23 JOIN_BEHIND "joins-stopping-leader-behind" "G9: a stopping leader proposes a follower that misses records";
        25 JOIN_STOPPING "joins-stopping-leader" "G9: a stopping leader proposes a follower that has its whole log";
        26 STALE_FLAG "flag-counts-beside-proposal" "G2: the leader relies on a flag that its proposal may clear";
        24 IMAGE_CHECK_ENDS "claim-image-check-ends-stops" "G8, too strong: the image check never delays a stop";
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Controller(ControllerAction),
    Broker(u8, BrokerAction),
}

impl Model for Cfg {
    type State = State;
    type Action = Action;
    fn init_states(&self) -> Vec<State> {
        vec![State::new(self)]
    }
    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        if self.liveness || s.can_still_fail(self) {
            self.controller_actions(s, out);
            self.broker_actions(s, out);
        }
    }
    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut s = *before;
        match action {
            Action::Controller(action) => self.step_controller(&mut s, action)?,
            Action::Broker(id, action) => self.step_broker(&mut s, id, action)?,
        }
        (s != *before).then_some(s)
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
