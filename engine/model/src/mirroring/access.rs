//! Model of the access that a standby grants, while its source changes ACLs, elects controllers and is restored.
//!
//! # Rules
//!
//! - **M16** A round *holds* a denial of Write to every user before it adds a permission. The controller seals only if
//!   the operator has decided on the held denial, and accepts no ACL afterwards.
//! - **M26** A round asks the source's *active controller* for its epoch and offset, and stores them in the metadata.
//!   If either has stepped back, or a later epoch has begun within the stored offsets, the source stays damaged *until
//!   the operator accepts it*.
//!
//! # Abstractions
//!
//! The source has one permission and one denial, and loses no record in its restore. A round reads the ACLs together
//! with the controller's offset, and applies them in later steps. A restored source that shows none of those signs when
//! a round asks it is *unrecognizable*, and nothing is promised about it.

use stateright::{Model, Property};

use crate::{Run, Size};

/// The highest offset and epoch of the source's metadata log.
const MAX_OFFSET: u8 = 4;
const MAX_EPOCH: u8 = 2;

pub mod bug {
    crate::bugs! {
        0 IGNORES_STEP "step-back-ignored" "M26: a round does not compare the controller's offset";
        1 IN_MEMORY "history-in-memory" "M26: a restart of the standby forgets the controller's offset";
        2 HEALS "step-back-heals" "M26: the damage ends when the source has reached its old offset again";
        3 ASKS_BROKER "offset-of-lagging-broker" "M26: a round takes the offset of any broker";
        4 NEVER_ASKS "denial-dropped-unasked" "M16: sealing needs no decision on a held denial";
        5 ALLOWS_FIRST "permission-before-hold" "M16: a round adds the permission before it holds the denial";
        6 IGNORES_START "epoch-start-ignored" "M26: a round does not ask where a later epoch has begun";
    }
}
use bug::*;

#[derive(Clone, Copy)]
pub struct Cfg {
    name: &'static str,
    bugs: u64,
}

/// The metadata of the source.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Source {
    epoch: u8,
    /// The offset before the first entry of `epoch`.
    epoch_start: u8,
    offset: u8,
    allows: bool,
    denies: bool,
}

impl Source {
    fn is_behind(self, (epoch, offset): (u8, u8)) -> bool {
        self.epoch < epoch || self.offset < offset || (self.epoch > epoch && self.epoch_start < offset)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    source: Source,
    backup: Option<Source>,
    is_restored: bool,
    /// The epoch and the offset in the standby's metadata.
    stored: (u8, u8),
    is_damaged: bool,
    /// The source as the current round has read it.
    round: Option<Source>,
    allows: bool,
    is_held: bool,
    is_decided: bool,
    is_sealed: bool,
    /// The checker's own knowledge: the newest answer, and whether an answer that is not accepted was behind it.
    newest_answer: (u8, u8),
    has_shown_loss: bool,
    has_taken_old_acls: bool,
    /// True if the source had the denial when the permission was read.
    needs_denial: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    ToggleAllow,
    Deny,
    Elect,
    BackUp,
    Restore,
    BeginRound,
    BeginRoundAtLaggingBroker,
    Hold,
    TakeAllow,
    RestartStandby,
    Accept,
    Decide,
    Seal,
}

impl Cfg {
    fn bug(&self, bug: u64) -> bool {
        self.bugs & bug != 0
    }

    fn begin_round(&self, s: &mut State, answer: Source) {
        s.has_shown_loss |= s.source.is_behind(s.newest_answer);
        s.newest_answer = (s.source.epoch, s.source.offset);
        s.is_damaged &= !self.bug(HEALS);
        let answer = if self.bug(IGNORES_START) { Source { epoch_start: answer.offset, ..answer } } else { answer };
        s.is_damaged |= answer.is_behind(s.stored) && !self.bug(IGNORES_STEP);
        s.round = None;
        if !s.is_damaged {
            s.stored = (answer.epoch, answer.offset);
            s.round = Some(s.source);
        }
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut s = *before;
        let can_write = s.source.offset < MAX_OFFSET;
        match action {
            _ if s.is_sealed => return None,
            Action::ToggleAllow if can_write => {
                s.source.allows = !s.source.allows;
                s.source.offset += 1;
            }
            Action::Deny if can_write && !s.source.denies => {
                s.source.denies = true;
                s.source.offset += 1;
            }
            Action::Elect if can_write && s.source.epoch < MAX_EPOCH => {
                s.source.epoch += 1;
                s.source.epoch_start = s.source.offset;
                s.source.offset += 1;
            }
            Action::BackUp if s.backup.is_none() => s.backup = Some(s.source),
            Action::Restore if !s.is_restored => {
                s.source = s.backup?;
                s.is_restored = true;
            }
            Action::BeginRound => self.begin_round(&mut s, before.source),
            Action::BeginRoundAtLaggingBroker if self.bug(ASKS_BROKER) => {
                self.begin_round(&mut s, Source { offset: before.source.offset.checked_sub(1)?, ..before.source });
            }
            Action::Hold if s.round?.denies => s.is_held = true,
            Action::TakeAllow if !s.round?.denies || s.is_held || self.bug(ALLOWS_FIRST) => {
                s.allows = s.round?.allows;
                s.needs_denial = s.round?.denies;
                s.has_taken_old_acls |= s.has_shown_loss;
            }
            Action::RestartStandby => {
                s.round = None;
                if self.bug(IN_MEMORY) {
                    s.stored = (0, 0);
                    s.is_damaged = false;
                }
            }
            Action::Accept if s.is_damaged => {
                s.stored = (0, 0);
                s.is_damaged = false;
                s.newest_answer = (0, 0);
                s.has_shown_loss = false;
            }
            Action::Decide if s.is_held => s.is_decided = true,
            Action::Seal if !s.is_held || s.is_decided || self.bug(NEVER_ASKS) => s.is_sealed = true,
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
        out.extend([ToggleAllow, Deny, Elect, BackUp, Restore, BeginRound, BeginRoundAtLaggingBroker]);
        out.extend([Hold, TakeAllow, RestartStandby, Accept, Decide, Seal]);
    }

    fn next_state(&self, s: &State, action: Action) -> Option<State> {
        self.step(s, action).filter(|next| next != s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no ACL comes from a source that has shown a loss", |_, s: &State| !s.has_taken_old_acls),
            Property::always("only a restored source is damaged", |_, s: &State| s.is_restored || !s.is_damaged),
            Property::always("only the operator drops a denial", |_, s: &State| {
                !(s.is_sealed && s.allows && s.needs_denial) || s.is_decided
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
        [Cfg { name: "mirror-access", bugs: 0 }].into_iter().chain(planted).collect()
    }
}
