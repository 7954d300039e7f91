//! Model of one mirrored partition: copying, divergence, skips, sealing and consumers that move.
//!
//! The *source* has elections, retention, compaction and one transaction. The mirror has two replicas. Each replica
//! acts on its own *image* of the metadata, which may lag. A log is *settled* if every ISR member has confirmed, in the
//! current leader epoch, that its log has the same batches and ends at the same offset. HW is the high watermark. The
//! [`pipeline`] module models the rounds that copy group offsets, and [`disasters`] a damaged source and a short disk.
//! [`access`] models the held denials, and a restore that loses only metadata.
//!
//! # Rules
//!
//! The numbers are those of the mirroring design. Only the modelled part of each rule is given.
//!
//! - **M3** The leader appends a batch only at the batch's base offset.
//! - **M4** Only a later batch proves a gap. Fillers cover the gap.
//! - **M5** Nothing else takes an offset before sealing.
//! - **M6** The log start follows the source's, up to the committed end.
//! - **M7** If the source's start has passed the log end, the leader deletes its whole log *on every ISR member*. It
//!   then appends *first the reset marker* and then fillers, up to the first batch, *or up to the source's start if the
//!   source is empty*. *Only M6 deletes these.*
//! - **M9** The position holds a source epoch, *the log end at the time of the request*, *the source epoch of the
//!   offset before that end*, and *a version*. The leader requests a position if a batch's epoch differs from the
//!   position's, *in either direction*. Its log must be *settled*. It appends nothing until its image has that version.
//!   The controller accepts only the next version, and only from the current leader epoch. A filler has the source
//!   epoch of the batch after it. A skip without a batch has the source's current leader epoch.
//! - **M10** After a change of either leader, the leader asks where the source epoch of its last offset ends. The
//!   answer must *name that epoch* and reach the log end. Every Fetch names the source's leader epoch at the time of
//!   the check. The last batch must match unless the source has removed it. *If the source's start has reached the log
//!   end, no check is possible. The leader then deletes its log, as in M7, before it appends another source epoch.*
//! - **M11** A partition stops if M10 fails or the source topic has another id.
//! - **M17** Sealing begins with the promotion epoch. The cut is the start of the first epoch at or above that epoch.
//!   A leader aborts the open transaction and appends a reset marker, *unless its log has a reset marker of such an
//!   epoch*. It accepts no producer before that.
//! - **M18** The leader reports the cut when the reset marker is committed, and the partition becomes writable. *After
//!   an unclean election, the leader reports the cut again.*
//! - **M19** A promotion begins when the source is fenced and has no open transaction, and the committed end equals
//!   *the source's log end, in the source leader epoch in which M10 passed*.
//! - **M20** A failover begins at any time.
//! - **M21** The old source attaches if its log end does not exceed the cut, and *its last batch has the epoch that
//!   the position gives for that offset*.
//! - **M22** Local leader epochs are above the source's.
//! - **M23** While mirroring, no epoch ends. Later, every epoch below the promotion epoch ends at the cut. *The leader
//!   gives that answer only after the reset marker is committed.*
//!
//! # Abstractions
//!
//! A batch and a filler have one offset. A gap after the source's start stands for a start inside a batch. A fetch and
//! its appends are one step, but a follower copies one batch at a time, so a new leader may have any prefix of them.
//! A restart of the leader is an election of the same replica. An image that catches up becomes the newest one. A
//! position request stays in the network for its whole leader epoch. The model has no clock, so a wait proves nothing.
//!
//! The fence takes effect on all brokers of the source at once. The source accepts no write after sealing has begun.
//! Consumers and `attach` have no state: the properties evaluate them in every state.
//!
//! # Limitations
//!
//! The model does not cover: an unclean election in the mirror before sealing; a deposed source leader that still
//! answers; removed tombstones and markers (M12); the drained producer state (M17); retention after sealing. A consumer
//! is not told of records that the source itself lost below the cut.

pub mod access;
mod configs;
pub mod disasters;
pub mod pipeline;
mod properties;
mod source;
mod spec;

use stateright::{Model, Property};

use crate::{Run, Size};
pub use configs::Cfg;
use spec::{Action, State};

pub mod bug {
    crate::bugs! {
        0 STALE_APPEND "append-after-stale-check" "M3: a response is appended although the log end has moved";
        1 EMPTY_IS_GAP "empty-response-is-gap" "M4: an empty response below the source's HW counts as a gap";
        2 LOCAL_MARKER "local-marker-in-mirror" "M5: a coordinator's marker takes an offset";
        3 START_AT_RESUME "start-at-resume-offset" "M6: the log start is set to the offset at which copying resumes";
        4 START_ONCE "start-not-retried" "M6: the leader tries each start of the source only once";
        5 SKIP_NO_RESET "skip-without-reset" "M7: a skip appends only fillers";
        6 SKIP_RESET_LAST "skip-reset-last" "M7: the reset marker follows the fillers";
        7 SKIP_LOCAL_DELETE "skip-deletes-on-leader" "M7: a skip does not wait for the follower's deletion";
        8 SKIP_DELETES_FILLERS "skip-deletes-to-batch" "M7: a skip deletes up to the first batch";
        9 SKIP_NEEDS_BATCH "skip-needs-batch" "M7: no skip happens while the source is empty";
        10 PREVIOUS_FROM_POSITION "previous-from-position" "M9: the epoch before is the old position's newest epoch";
        11 POSITION_AT_BATCH "position-at-batch" "M9: the position's offset is the batch's, after the fillers";
        12 POSITION_ONLY_RISES "position-only-rises" "M9: only a greater source epoch needs a position";
        13 POSITION_UNSETTLED "position-when-committed" "M9: a follower may still have batches above the log end";
        14 POSITION_NO_VERSION "position-without-version" "M9: the controller accepts a delayed position request";
        15 POSITION_ANY_EPOCH "position-any-epoch" "M9: the controller accepts a deposed leader's position";
        16 NO_CHECK "no-check-after-election" "M10: a check stays valid after an election in the source";
        17 LOWER_EPOCH "accept-lower-epoch" "M10: an answer for a lower epoch passes if it reaches the log end";
        18 KEEP_UNCHECKED "keep-unchecked-log" "M10: the leader keeps a log that ends at the source's start";
        19 TOPIC_BY_NAME "topic-by-name" "M11: the source's topic id is not compared";
        20 NO_RESET "no-reset-marker" "M17: the marker that ends sealing keeps the producer state";
        21 NO_ABORT "seal-without-abort" "M17: sealing does not abort the open transaction";
        22 RESEAL_SHORT "reseal-short-log" "M17: a new leader also seals if its log ends at or below the marker";
        23 TRUST_LONG "trust-long-log" "M17: a log that ends above the recorded marker counts as sealed";
        24 ANY_RESET "any-reset-seals" "M17: the reset marker of a skip counts as that of sealing";
        25 WRITABLE_EARLY "writable-before-commit" "M18: the leader reports the cut before the markers are committed";
        26 REPORT_ONCE "cut-reported-once" "M18: the recorded cut stays after an unclean election";
        27 OLD_WATERMARK "promote-on-watermark" "M19: the committed end is compared with the source's HW";
        28 PROMOTE_UNCHECKED "promote-unchecked" "M19: the offsets are compared without a current M10 check";
        29 ATTACH_BEYOND_CUT "attach-beyond-cut" "M21: attach does not compare the log end with the cut";
        30 ATTACH_BY_OFFSET "attach-by-offset" "M21: attach compares only the log end with the cut";
        31 NO_EPOCH_GAP "no-epoch-gap" "M22: local leader epochs start at 0";
        32 LOCAL_LOOKUP "source-epoch-lookup" "M23: a source epoch is looked up in the local log";
        33 EARLY_CUT "cut-answered-early" "M23: a leader answers with the cut before the reset marker is committed";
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
        properties::all()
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
        format!("{s:?}")
    }
    fn all() -> Vec<Cfg> {
        configs::all()
    }
}
