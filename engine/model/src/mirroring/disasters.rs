//! Model of a standby with a short disk, whose source can fall silent, lose its history, or refuse its ACLs.
//!
//! # Rules
//!
//! - **M25** The copy pauses if the disk is full. If the cluster's own producers need space, the copy's records are
//!   deleted first, *unless the copy has stopped or is sealed*.
//! - **M26** A round compares the source's log with the copy. It then takes ACLs and the offset only from a source
//!   that has passed, *through the same connection*. The log start follows only such a source.
//! - **M27** The stranded offsets are reported only from an answer that the source gave *after the sealing*. A failover
//!   needs no answer.
//! - **M28** The offset does not wait for the ACLs. A promotion does.
//!
//! # Abstractions
//!
//! There is one mirrored partition, one ACL and one group. A record takes one unit of space. The source loses its
//! history only once a record has been copied, so that a comparison can show it. M14 is in [`super::pipeline`].

use stateright::{Model, Property};

use crate::{Run, Size};

/// The most records of the source and of the cluster's own topic, and the records that the disk holds.
const RECORDS: u8 = 3;
const DISK: u8 = 3;

pub mod bug {
    crate::bugs! {
        0 OLDEST_FIRST "copy-displaces-own-records" "M25: a full disk deletes any record to let the copy continue";
        1 STOPPED_IS_SPARE "stopped-copy-deleted-first" "M25: a stopped copy counts as existing elsewhere";
        2 NO_SURVEY "damaged-source-trusted" "M26: a round takes ACLs and offsets without comparing the logs";
        3 RECONNECTS "survey-outlives-connection" "M26: a round reads the ACLs through a new connection";
        4 START_UNCHECKED "start-of-other-history" "M26: the log start follows a source that has not passed";
        5 STALE_END "stale-end-reported" "M27: an answer from before the sealing counts";
        6 FAILOVER_WAITS "failover-needs-source" "M27: a failover waits for an answer of the source";
        7 OFFSET_WAITS "offsets-wait-for-acls" "M28: a failure of the ACLs stops the offsets";
        8 PROMOTES_EARLY "promotion-without-acls" "M28: a promotion does not wait for the ACLs";
    }
}
use bug::*;

#[derive(Clone, Copy)]
pub struct Cfg {
    name: &'static str,
    bugs: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    source_end: u8,
    is_damaged: bool,
    is_silent: bool,
    refuses_acls: bool,
    /// The source's end in its last answer, and whether the topic was sealed then.
    answer: Option<(u8, bool)>,
    /// True while the round has a connection through which the source has passed the comparison.
    is_trusted: bool,
    is_stopped: bool,
    copy_start: u8,
    copy_end: u8,
    own_start: u8,
    own_end: u8,
    has_acls: bool,
    has_offset: bool,
    /// The source's records beyond the cut at the sealing, and whether that was a promotion.
    sealed: Option<(u8, bool)>,
    has_taken_damage: bool,
    has_displaced_only_copy: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Produce,
    ProduceLocally,
    LoseHistory,
    ToggleSilence,
    ToggleAcls,
    Copy,
    Survey,
    TakeAcls,
    TakeOffset,
    FollowStart,
    FailOver,
    Promote,
}

impl State {
    fn is_full(&self) -> bool {
        self.copy_end - self.copy_start + self.own_end - self.own_start == DISK
    }

    /// Returns true if the copy has a record that the source is known to have too.
    fn has_spare_record(&self) -> bool {
        self.copy_start < self.copy_end && !self.is_stopped && self.sealed.is_none()
    }
}

impl Cfg {
    fn bug(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    /// Deletes the cluster's oldest own record.
    fn delete_own(&self, s: &mut State, is_for_copy: bool) -> Option<()> {
        s.has_displaced_only_copy |= is_for_copy || s.has_spare_record();
        (s.own_start < s.own_end).then(|| s.own_start += 1)
    }

    /// Returns the stranded offsets that the status shows, or `None` if it says that they are unknown.
    fn reported(&self, s: &State) -> Option<u8> {
        let (end, _) = s.answer.filter(|(_, was_sealed)| *was_sealed || self.bug(STALE_END))?;
        (!s.is_stopped).then(|| end.saturating_sub(s.copy_end))
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut s = *before;
        let is_copying = s.sealed.is_none();
        let may_take = is_copying && s.is_trusted && !s.is_silent;
        match action {
            Action::Produce if s.source_end < RECORDS => s.source_end += 1,
            Action::ProduceLocally if s.own_end < RECORDS => {
                let is_spare = s.has_spare_record() || self.bug(STOPPED_IS_SPARE) && s.copy_start < s.copy_end;
                if s.is_full() && is_spare {
                    s.has_displaced_only_copy |= !s.has_spare_record() && s.own_start < s.own_end;
                    s.copy_start += 1;
                } else if s.is_full() {
                    self.delete_own(&mut s, false)?;
                }
                s.own_end += 1;
            }
            Action::LoseHistory if s.copy_end > 0 => {
                s.is_damaged = true;
                s.is_trusted &= self.bug(RECONNECTS);
            }
            Action::ToggleSilence => s.is_silent = !s.is_silent,
            Action::ToggleAcls => s.refuses_acls = !s.refuses_acls,
            Action::Copy if is_copying && !s.is_silent && !s.is_damaged && s.copy_end < s.source_end => {
                if s.is_full() {
                    self.bug(OLDEST_FIRST).then_some(())?;
                    self.delete_own(&mut s, true)?;
                }
                s.copy_end += 1;
            }
            Action::Survey if !s.is_silent => {
                s.answer = Some((s.source_end, !is_copying));
                s.is_stopped |= s.is_damaged;
                s.is_trusted = !s.is_damaged || self.bug(NO_SURVEY);
            }
            Action::TakeAcls if may_take && !s.refuses_acls => {
                s.has_acls = true;
                s.has_taken_damage |= s.is_damaged;
            }
            Action::TakeOffset if may_take && !(s.refuses_acls && self.bug(OFFSET_WAITS)) => {
                s.has_offset = true;
                s.has_taken_damage |= s.is_damaged;
            }
            Action::FollowStart if (may_take || self.bug(START_UNCHECKED)) && s.copy_start < s.copy_end => {
                s.copy_start += 1;
                s.has_taken_damage |= s.is_damaged;
            }
            Action::FailOver if is_copying && !(s.is_silent && self.bug(FAILOVER_WAITS)) => {
                s.sealed = Some((s.source_end - s.copy_end, false));
            }
            Action::Promote if may_take && s.copy_end == s.source_end && s.has_offset => {
                (s.has_acls || self.bug(PROMOTES_EARLY)).then_some(())?;
                s.sealed = Some((0, true));
            }
            _ => return None,
        }
        Some(s)
    }
}

impl Model for Cfg {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, out: &mut Vec<Action>) {
        use Action::*;
        out.extend([Produce, ProduceLocally, LoseHistory, ToggleSilence, ToggleAcls, Copy, Survey]);
        out.extend([TakeAcls, TakeOffset, FollowStart, FailOver, Promote]);
    }

    fn next_state(&self, s: &State, action: Action) -> Option<State> {
        self.step(s, action).filter(|next| next != s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("an only copy is not displaced", |_, s: &State| !s.has_displaced_only_copy),
            Property::always("nothing comes from another history", |_, s: &State| !s.has_taken_damage),
            Property::always("no stranded offset is left out of a count", |c: &Cfg, s: &State| {
                s.sealed.zip(c.reported(s)).is_none_or(|((stranded, _), reported)| reported >= stranded)
            }),
            Property::always("a failover is possible", |c: &Cfg, s: &State| {
                s.sealed.is_some() || c.step(s, Action::FailOver).is_some()
            }),
            Property::always("a healthy source's offset can be copied", |c: &Cfg, s: &State| {
                let copied = c.step(s, Action::Survey).and_then(|next| c.step(&next, Action::TakeOffset));
                s.sealed.is_some() || s.is_silent || s.is_damaged || copied.is_some()
            }),
            Property::always("a promoted cluster has the ACLs", |_, s: &State| {
                s.sealed.is_none_or(|(_, is_promoted)| !is_promoted || s.has_acls)
            }),
        ]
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
        Size::Quick
    }
    fn format_state(s: &State) -> String {
        format!("{s:?}")
    }
    fn all() -> Vec<Cfg> {
        let planted = ALL.iter().map(|&(bugs, name, _)| Cfg { name, bugs });
        [Cfg { name: "mirror-disasters", bugs: 0 }].into_iter().chain(planted).collect()
    }
}
