//! The topics that members' regular expressions stand for.
//!
//! An expression is looked up for a heartbeat of a member that has it: the first one, and then whenever topics have
//! changed or the last time is long ago. What it stands for is recorded, for all members that have it, and is of
//! the topics that the member may see whose heartbeat it was (KIP-848, as Kafka does it). A [`LookUp`] takes as long as
//! there are topics and as the expression wants, in pieces, beside the groups. Only the first one is waited for: later ones
//! are for the heartbeat that comes next when they are done.
//! Invariant: a topic that none of them may see is in no expression for longer than
//! `group.consumer.regex.refresh.interval.ms` after that was decided. Who may see what it does not know.

use std::collections::BTreeSet;

use super::records::{Change, ConsumerChange};
use super::{ConsumerGroup, Failure, Turn, fail};
use crate::coordinator::Topics;
use crate::coordinator::group::Visible;
use crate::coordinator::pattern::Pattern;
use crate::protocol::ErrorCode;

/// What an expression stands for, as it was recorded.
#[derive(Debug, Clone)]
pub(super) struct Expression {
    pub(super) topics: BTreeSet<String>,
    /// When it was looked up, on the clock of deadlines; `None` if it must be with the next heartbeat.
    looked_up_ms: Option<u64>,
    again: Again,
}

/// Whether an expression is being looked up once more.
#[derive(Debug, Clone)]
enum Again {
    No,
    UnderWay,
    /// The next heartbeat takes it.
    Done(LookedUp),
}

impl Expression {
    /// As it was recorded.
    pub(super) fn new(topics: BTreeSet<String>) -> Expression {
        Expression { topics, looked_up_ms: None, again: Again::No }
    }

    /// Topics are other ones than before.
    pub(super) fn expire(&mut self) {
        self.looked_up_ms = None;
    }
}

/// What a heartbeat has to do with the look-up that it asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Nobody knows what its expression stands for: it waits.
    First,
    /// It is decided by what is known.
    Beside,
}

/// An expression that is being compared with the names of all topics, one after another.
pub(crate) struct LookUp {
    pattern: Option<Pattern>,
    visible: Visible,
    /// The topic that was looked at last.
    last: String,
    found: LookedUp,
}

/// What an expression stands for, as it was looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookedUp {
    group: String,
    regex: String,
    /// The visible topics whose names match, the internal ones too: whether they are wanted is the expression's say. Or why
    /// it is no expression.
    topics: Result<BTreeSet<String>, String>,
    /// [`Topics::changes`] when it began.
    changes: u64,
}

impl LookUp {
    pub(crate) fn new(group: &str, regex: &str, visible: &Visible) -> LookUp {
        let (group, regex) = (group.to_owned(), regex.to_owned());
        let found = LookedUp { group, regex, topics: Ok(BTreeSet::new()), changes: 0 };
        LookUp { pattern: None, visible: visible.clone(), last: String::new(), found }
    }

    /// Looks at the next topic; at first it compiles the expression. Whether there is more to do.
    pub(crate) fn go_on(&mut self, topics: &Topics) -> bool {
        let Ok(matching) = &mut self.found.topics else { return false };
        let Some(pattern) = &self.pattern else {
            self.found.changes = topics.changes();
            match Pattern::compile(&self.found.regex) {
                Ok(pattern) => self.pattern = Some(pattern),
                Err(why) => self.found.topics = Err(why),
            }
            return true;
        };
        let Some(name) = topics.name_after(&self.last) else { return false };
        self.last.clear();
        self.last.push_str(name);
        if pattern.is_match(name) && self.visible.has(name) {
            matching.insert(name.to_owned());
        }
        true
    }

    /// It has taken too long.
    pub(crate) fn give_up(&mut self) {
        self.found.topics = Err("it takes too long to be compared with the names of all topics".to_owned());
    }

    /// What it has found, when there is nothing more to do.
    pub(crate) fn finish(self) -> LookedUp {
        self.found
    }
}

impl LookedUp {
    /// The group that wanted to know.
    pub(crate) fn group(&self) -> &str {
        &self.group
    }
}

impl ConsumerGroup {
    /// The expression of a member after its heartbeat. Whether its topics may be other ones.
    pub(super) fn follow_regex(
        &mut self,
        turn: &mut Turn<'_, '_>,
        before: Option<&str>,
        after: Option<&str>,
        looked_up: Option<&LookedUp>,
    ) -> bool {
        let mut changed = before != after;
        if changed && let Some(before) = before {
            self.drop_regex(turn, before);
        }
        let done = after.and_then(|regex| self.take_done(regex));
        if let Some(looked_up) = looked_up.filter(|looked_up| after == Some(&looked_up.regex)).or(done.as_ref()) {
            changed |= self.take_topics(turn, looked_up);
        }
        changed
    }

    /// Whether the expression must be looked up before a member that has it is answered, or beside that; `None` if not at all.
    /// The latter is under way from now on.
    pub(crate) fn wants_look_up(&mut self, regex: &str, now_ms: u64, refresh_ms: u64) -> Option<Wait> {
        let Some(known) = self.expressions.get_mut(regex) else { return Some(Wait::First) };
        let is_due = known.looked_up_ms.is_none_or(|at| now_ms >= at.saturating_add(refresh_ms));
        if !is_due || !matches!(known.again, Again::No) {
            return None;
        }
        known.again = Again::UnderWay;
        Some(Wait::Beside)
    }

    /// An expression has been looked up beside the group's heartbeats.
    pub(crate) fn note_looked_up(&mut self, looked_up: LookedUp) {
        if let Some(known) = self.expressions.get_mut(&looked_up.regex) {
            known.again = Again::Done(looked_up);
        }
    }

    fn take_done(&mut self, regex: &str) -> Option<LookedUp> {
        let known = self.expressions.get_mut(regex)?;
        match std::mem::replace(&mut known.again, Again::No) {
            Again::Done(looked_up) => Some(looked_up),
            before => {
                known.again = before;
                None
            }
        }
    }

    /// Whether its topics are other ones.
    fn take_topics(&mut self, turn: &mut Turn<'_, '_>, looked_up: &LookedUp) -> bool {
        let LookedUp { regex, topics, changes, .. } = looked_up;
        let topics = match topics {
            Ok(topics) => topics,
            Err(why) => {
                // It was none to refuse when there were fewer topics. It is tried again in its time.
                if let Some(known) = self.expressions.get_mut(regex) {
                    tracing::warn!(group = self.id, "the topics of a regular expression stay as they are: {why}");
                    (known.looked_up_ms, known.again) = (Some(turn.context.now_ms), Again::No);
                }
                return false;
            }
        };
        let changed = self.expressions.get(regex).is_none_or(|known| known.topics != *topics);
        if changed {
            self.change(
                turn,
                Change::Specific(ConsumerChange::Regex(regex.clone(), topics.clone(), turn.context.wall_clock_ms)),
            );
        }
        // Topics that have changed meanwhile may have been passed already.
        let is_of_now = *changes == turn.context.topics.changes();
        let known = self.expressions.get_mut(regex).expect("it is known now");
        (known.looked_up_ms, known.again) = (is_of_now.then_some(turn.context.now_ms), Again::No);
        changed
    }

    /// An expression that nobody has is not kept.
    pub(super) fn drop_regex(&mut self, turn: &mut Turn<'_, '_>, regex: &str) {
        let is_used = self.members.values().any(|member| member.metadata.regex.as_deref() == Some(regex));
        if !is_used && self.expressions.contains_key(regex) {
            self.change(turn, Change::Specific(ConsumerChange::RegexEnd(regex.to_owned())));
        }
    }
}

/// Whether a member may have the expression that was looked up for it, if one was.
///
/// # Errors
/// Why it may not.
pub(crate) fn check_regex(looked_up: Option<&LookedUp>) -> Result<(), Failure> {
    match looked_up {
        Some(LookedUp { regex, topics: Err(why), .. }) => fail(
            ErrorCode::InvalidRegularExpression,
            format!("SubscribedTopicRegex `{regex}` is not a valid regular expression: {why}."),
        ),
        _ => Ok(()),
    }
}
