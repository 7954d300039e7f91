//! Model of one partition with tiered storage: uploads, eviction, deletion of objects, elections and switching.
//!
//! A *round* uploads one data object and a manifest for sequence number S, and then requests a commit. The *pointer* in
//! the metadata names one manifest, which names the data objects of `[start, remote end)`. Each replica acts on its own
//! *image* of the metadata, which may lag. A replica holds `[local start, end)` on disk, and knows the leader epochs
//! from its log start. HW is the high watermark.
//!
//! # Rules
//!
//! The numbers are those of the tiered storage design. Only the modelled part of each rule is given.
//!
//! - **TS5** The controller accepts a commit only in the current leader epoch, for a tiered, unfrozen partition, with
//!   S = sequence + 1. A round ends when the applied sequence reaches S or the epoch ends. It has succeeded only if the
//!   applied pointer names its manifest.
//! - **TS7** A leader runs one round or sweep at a time. It requests the commit after all PUTs have finished, and
//!   deletes the dropped objects after the round has succeeded.
//! - **TS8** An object begins at `max(remote end, log start)` and ends at or below the last stable offset.
//! - **TS10** A replica evicts below `min(remote end, HW)`, if the pointer is unfrozen and has the replica's
//!   generation. An unclean epoch resets the HW to the local start.
//! - **TS11** A full disk never moves the log start.
//! - **TS12** Only a leader applies retention. The next round commits the log start and drops the objects below it. A
//!   replica about to lead raises its log start and HW to the pointer's start, and empties a shorter log there.
//! - **TS13** An object may be deleted if its S is at most the sequence of a committed pointer that does not name it.
//!   A leader that finds orphans with the next S makes an empty commit.
//! - **TS14** To *resume* at an offset, a replica first loads the log state, and then replaces its log in one step. The
//!   offset, log start and generation are *one snapshot of the source*. The replica takes that generation even if its
//!   own is greater, and then applies TS23 again. A new leader epoch cancels the resume. A new generation cancels a
//!   resume from the store.
//! - **TS15** A follower that cannot match the leader's local log resumes between the leader's local start and the
//!   remote end. *At its first match after an unclean election*, it also does so if its log start is above the
//!   leader's, and then does not keep its own log start.
//! - **TS16** After TS23 and TS12, if the pointer names objects and the log starts below the remote end, a replica
//!   leads only if its log reaches that end with the pointer's last epoch. It resumes there from the store if its log
//!   is shorter, or if *the unclean epoch is greater than the pointer's last epoch*. Otherwise it stays offline.
//! - **TS17** The manifest lists the transaction if the uploader has it open at the remote end, with its outcome, its
//!   last record and its marker. A new leader that has it open since below that end, and not that marker, appends
//!   one. It commits only if its own last record is the listed one, and otherwise *revokes* a committed transaction.
//!   *An unlisted transaction stays open.* Only the producer state, and no index, hides a revoked transaction.
//! - **TS23** Switching off empties and unfreezes the pointer, sets its end to its start, and raises its sequence and
//!   generation. Whenever the image *or an append* has a greater generation than the replica, the replica first stores
//!   it together with log start := local start.
//! - **TS25** A frozen partition has no commit, deletion or eviction. Freezing does not raise the sequence.
//!
//! The `properties` module defines the invariants, and `configs` the limits of each run.
//!
//! # Abstractions
//!
//! A record is its offset, leader epoch and kind. Every offset may be a segment boundary. There is at most one
//! transaction. A follower may lose the producer state when it restarts at the log start, so replicas may disagree
//! about where the transaction begins. A restore is the unclean election of an empty replica.
//!
//! Appends arrive and are durable immediately, also from a deposed leader. The ISR stands for the ELR
//! too. A restart of the leader is an election of the same replica. An image that catches up becomes the newest one.
//!
//! Requests to the store may take effect at any later time, so the invariants assume the worst: an object is missing
//! until its PUT has finished and from the moment its DELETE is sent, but a reader may still get it. A leader sweeps as
//! early as it may. A commit request stays in the network for ever.
//!
//! # Limitations
//!
//! The model does not cover: sequence numbers; pages; reads (TS18 to TS22); corruption; the owner marker; topic
//! deletion; a rollback of the metadata, adoption and restore (TS25, TS26); compaction bounds; a coordinator that
//! commits after an unclean election, which may have lost records of the open transaction, as in Kafka.

mod configs;
mod properties;
mod spec;
mod transaction;

use stateright::{Model, Property};

use crate::{Run, Size};
pub use configs::Cfg;
use spec::{Action, State};

pub mod bug {
    crate::bugs! {
        0 EVICT_ON_PUT "evict-on-put" "TS10: a leader evicts once its PUTs have finished";
        1 COMMIT_EARLY "commit-before-put" "TS7: the commit is requested before the PUTs have finished";
        2 NO_EPOCH_CHECK "commit-any-epoch" "TS5: the controller accepts a deposed leader's commit";
        3 SWEEP_NEXT "sweep-next-sequence" "TS13: a sweep also deletes objects with S = sequence + 1";
        4 DELETE_ON_TIMEOUT "delete-after-timeout" "TS5: a leader deletes a round's objects when its commit times out";
        5 DELETE_EARLY "delete-before-commit" "TS7: dropped objects are deleted before the commit";
        6 UPLOAD_UNSTABLE "upload-above-hw" "TS8: an object ends above the high watermark";
        7 RESET_EARLY "reset-before-load" "TS14: the log is reset before the log state is loaded";
        8 OFF_KEEPS_END "off-keeps-end" "TS23: switching off keeps the remote end";
        9 EVICT_FROZEN "evict-while-frozen" "TS25: a replica evicts although the pointer is frozen";
        10 LEAD_BY_OFFSET "lead-by-offset" "TS16: a new leader compares only its log end with the remote end";
        11 CHECK_WITHOUT_OBJECTS "resume-without-objects" "TS16: the check precedes TS12 and applies without objects";
        12 FULL_DISK_MOVES_START "full-disk-moves-start" "TS11: a follower's --max-disk moves its log start";
        13 SUCCESS_BY_SEQUENCE "success-by-sequence" "TS5: a round counts as committed once the sequence reaches S";
        14 NO_FLOOR "no-start-floor" "TS12: a new leader ignores the pointer's start";
        15 NO_EMPTY_COMMIT "no-empty-commit" "TS13: orphans with the next S do not cause a commit";
        16 EVICT_ABOVE_HW "evict-above-hw" "TS10: a replica evicts above its own high watermark";
        17 GENERATION_BY_IMAGE "generation-by-image-only" "TS23: a follower ignores the generation in an append";
        18 RESUME_KEEPS_GENERATION "resume-keeps-generation" "TS14: a resume never lowers the generation";
        19 RESUME_MIXED "resume-mixed-snapshot" "TS14: the log start and generation are newer than the resume offset";
        20 RESUME_OUTLIVES_OFF "resume-outlives-off" "TS14: only a new leader epoch cancels a resume from the store";
        21 UNCLEAN_KEEPS_START "unclean-keeps-start" "TS15: a follower keeps its log start across an unclean election";
        22 UNCLEAN_THIS_EPOCH "unclean-this-epoch" "TS16: a differing log resumes only in the unclean epoch itself";
        23 COMMIT_UNLISTED "commit-unlisted" "TS17: a leader commits a transaction that the manifest does not list";
        24 COMMIT_PART "commit-part" "TS17: a leader commits a transaction although its last records are lost";
        25 REVOKE_LOCALLY "revoke-locally" "TS17: readers of the store are not told of a revoked transaction";
        26 INDEX_REVOKED "index-revoked" "TS17: an index lists a revoked transaction as aborted";
    }
}

impl Model for Cfg {
    type State = State;
    type Action = Action;
    fn init_states(&self) -> Vec<State> {
        vec![self.init()]
    }
    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        self.enabled(s, out)
    }
    fn next_state(&self, s: &State, action: Action) -> Option<State> {
        Some(self.step(s, action)).filter(|next| next != s)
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
