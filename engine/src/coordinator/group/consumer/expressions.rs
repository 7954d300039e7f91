//! Resolves subscription regexes to the topics that they match (KIP-848).
//!
//! A heartbeat triggers a lookup when its regex is new to the group, when topics have changed, or when the refresh
//! interval has passed. The result is written to the log and applies to all members with that regex. As in Kafka, it
//! contains only topics visible to the member whose heartbeat triggered the lookup.
//!
//! The cost of a [`RegexLookup`] grows with the number of topics and the complexity of the regex, so it runs
//! incrementally, concurrently with group requests. Only the first lookup of a regex delays its heartbeat. The result
//! of a refresh is applied by the next heartbeat.
//!
//! Invariant: once no member is authorized to see a topic, the topic leaves all results within
//! `group.consumer.regex.refresh.interval.ms`. The caller makes the authorization decisions.

use std::collections::BTreeSet;

use super::records::{Change, ConsumerChange};
use super::{ConsumerGroup, Failure, Turn, fail};
use crate::coordinator::Topics;
use crate::coordinator::group::Visible;
use crate::coordinator::pattern::Pattern;
use crate::protocol::ErrorCode;

/// The persisted topics of a subscription regex, and the state of its refresh.
#[derive(Debug, Clone)]
pub(super) struct Expression {
    pub(super) topics: BTreeSet<String>,
    /// Monotonic time of the last lookup. `None` if the next heartbeat must start a new one.
    looked_up_ms: Option<u64>,
    again: Again,
}

/// The state of a background refresh of a regex.
#[derive(Debug, Clone)]
enum Again {
    No,
    UnderWay,
    /// The refresh has finished; the next heartbeat applies the result.
    Done(LookedUp),
}

impl Expression {
    /// Creates an entry from persisted topics. The entry is due for a refresh.
    pub(super) fn new(topics: BTreeSet<String>) -> Expression {
        Expression { topics, looked_up_ms: None, again: Again::No }
    }

    /// Marks the result as stale because topic metadata has changed.
    pub(super) fn expire(&mut self) {
        self.looked_up_ms = None;
    }
}

/// Whether a heartbeat waits for the regex lookup that it triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The regex has not been resolved before, so the heartbeat waits for the result.
    First,
    /// The heartbeat uses the previous result while the lookup runs in the background.
    Beside,
}

/// An incremental match of a subscription regex against all topic names.
pub(crate) struct LookUp {
    pattern: Option<Pattern>,
    visible: Visible,
    /// The last topic name tested.
    last: String,
    found: LookedUp,
}

/// The result of matching a subscription regex against all topic names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookedUp {
    group: String,
    regex: String,
    /// The visible topics that match, including internal topics, or the reason why the regex was rejected.
    topics: Result<BTreeSet<String>, String>,
    /// The value of [`Topics::change_count`] when the lookup started.
    changes: u64,
}

impl LookUp {
    pub(crate) fn new(group: &str, regex: &str, visible: &Visible) -> LookUp {
        let (group, regex) = (group.to_owned(), regex.to_owned());
        let found = LookedUp { group, regex, topics: Ok(BTreeSet::new()), changes: 0 };
        LookUp { pattern: None, visible: visible.clone(), last: String::new(), found }
    }

    /// Compiles the regex on the first call, and tests one topic on each later call. Returns false when finished.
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

    /// Fails the lookup because it has taken too long.
    pub(crate) fn give_up(&mut self) {
        self.found.topics = Err("matching the regex against all topic names takes too long".to_owned());
    }

    /// Returns the result of a finished lookup.
    pub(crate) fn finish(self) -> LookedUp {
        self.found
    }
}

impl LookedUp {
    /// Returns the id of the group that requested the lookup.
    pub(crate) fn group(&self) -> &str {
        &self.group
    }
}

impl ConsumerGroup {
    /// Handles a member's regex changing from `before` to `after`, and applies any finished lookup. Returns true if the
    /// subscribed topics may have changed.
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

    /// Returns how `regex` must be looked up for a heartbeat, or `None` if no lookup is needed. A background refresh is
    /// marked as in progress.
    pub(crate) fn wants_look_up(&mut self, regex: &str, now_ms: u64, refresh_ms: u64) -> Option<Wait> {
        let Some(known) = self.expressions.get_mut(regex) else { return Some(Wait::First) };
        let is_due = known.looked_up_ms.is_none_or(|at| now_ms >= at.saturating_add(refresh_ms));
        if !is_due || !matches!(known.again, Again::No) {
            return None;
        }
        known.again = Again::UnderWay;
        Some(Wait::Beside)
    }

    /// Stores the result of a background refresh for the next heartbeat to apply.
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

    /// Applies and persists a lookup result. Returns true if the matching topics changed.
    fn take_topics(&mut self, turn: &mut Turn<'_, '_>, looked_up: &LookedUp) -> bool {
        let LookedUp { regex, topics, changes, .. } = looked_up;
        let topics = match topics {
            Ok(topics) => topics,
            Err(why) => {
                // The regex was acceptable when there were fewer topics. Retry after the refresh interval.
                if let Some(known) = self.expressions.get_mut(regex) {
                    tracing::warn!(group = self.id, "failed to refresh a regex subscription; keeping its previous topics: {why}");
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
        // The scan may have missed topics that changed while it ran.
        let is_of_now = *changes == turn.context.topics.changes();
        let known = self.expressions.get_mut(regex).expect("the regex has an entry after its result is applied");
        (known.looked_up_ms, known.again) = (is_of_now.then_some(turn.context.now_ms), Again::No);
        changed
    }

    /// Deletes the entry of `regex` if no member uses it any more.
    pub(super) fn drop_regex(&mut self, turn: &mut Turn<'_, '_>, regex: &str) {
        let is_used = self.members.values().any(|member| member.metadata.regex.as_deref() == Some(regex));
        if !is_used && self.expressions.contains_key(regex) {
            self.change(turn, Change::Specific(ConsumerChange::RegexEnd(regex.to_owned())));
        }
    }
}

/// Checks that the regex lookup for a heartbeat, if there was one, succeeded.
///
/// # Errors
/// INVALID_REGULAR_EXPRESSION, with the reason.
pub(crate) fn check_regex(looked_up: Option<&LookedUp>) -> Result<(), Failure> {
    match looked_up {
        Some(LookedUp { regex, topics: Err(why), .. }) => fail(
            ErrorCode::InvalidRegularExpression,
            format!("SubscribedTopicRegex `{regex}` is not a valid regular expression: {why}."),
        ),
        _ => Ok(()),
    }
}
