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
use super::{ConsumerGroup, GroupContext, GroupError, fail};
use crate::coordinator::Topics;
use crate::coordinator::group::VisibleTopics;
use crate::coordinator::pattern::Pattern;
use crate::protocol::ErrorCode;

/// The stored list of topics that match a subscription regex, and the progress of updating that list.
#[derive(Debug, Clone)]
pub(super) struct RegexEntry {
    pub(super) topics: BTreeSet<String>,
    /// Monotonic time at which the regex was last matched against the topic names. `None` if the next heartbeat must
    /// start matching it again.
    resolved_at_ms: Option<u64>,
    refresh: RefreshState,
}

/// The progress of matching a subscription regex against the topic names again, in the background.
#[derive(Debug, Clone)]
enum RefreshState {
    Idle,
    InProgress,
    /// Matching the regex has finished. The next heartbeat applies the new topic list to the group.
    Done(ResolvedRegex),
}

impl RegexEntry {
    /// Creates an entry from the stored topics of a regex. The next heartbeat matches the regex against the topic names
    /// again.
    pub(super) fn new(topics: BTreeSet<String>) -> RegexEntry {
        RegexEntry { topics, resolved_at_ms: None, refresh: RefreshState::Idle }
    }

    /// Marks the result as stale because topic metadata has changed.
    pub(super) fn expire(&mut self) {
        self.resolved_at_ms = None;
    }
}

/// Whether a heartbeat waits while its subscription regex is matched against the topic names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookupMode {
    /// The regex has not been resolved before, so the heartbeat waits for the result.
    Blocking,
    /// The heartbeat uses the previous result while the lookup runs in the background.
    Background,
}

/// An incremental match of a subscription regex against all topic names.
pub(crate) struct RegexLookup {
    pattern: Option<Pattern>,
    visible: VisibleTopics,
    /// The last topic name tested.
    last: String,
    found: ResolvedRegex,
}

/// The result of matching a subscription regex against all topic names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedRegex {
    group: String,
    regex: String,
    /// The visible topics that match, including internal topics, or the reason why the regex was rejected.
    topics: Result<BTreeSet<String>, String>,
    /// The value of [`Topics::change_count`] when matching started. A different value later means that the result may
    /// be out of date.
    changes: u64,
}

impl RegexLookup {
    pub(crate) fn new(group: &str, regex: &str, visible: &VisibleTopics) -> RegexLookup {
        let (group, regex) = (group.to_owned(), regex.to_owned());
        let found = ResolvedRegex { group, regex, topics: Ok(BTreeSet::new()), changes: 0 };
        RegexLookup { pattern: None, visible: visible.clone(), last: String::new(), found }
    }

    /// Compiles the regex on the first call, and tests one topic on each later call. Returns false when finished.
    pub(crate) fn advance(&mut self, topics: &Topics) -> bool {
        let Ok(matching) = &mut self.found.topics else { return false };
        let Some(pattern) = &self.pattern else {
            self.found.changes = topics.change_count();
            match Pattern::compile(&self.found.regex) {
                Ok(pattern) => self.pattern = Some(pattern),
                Err(reason) => self.found.topics = Err(reason),
            }
            return true;
        };
        let Some(name) = topics.name_after(&self.last) else { return false };
        self.last.clear();
        self.last.push_str(name);
        if pattern.is_match(name) && self.visible.contains(name) {
            matching.insert(name.to_owned());
        }
        true
    }

    /// Fails the lookup because it has taken too long.
    pub(crate) fn time_out(&mut self) {
        self.found.topics = Err("matching the regex against all topic names takes too long".to_owned());
    }

    /// Returns the result of a finished lookup.
    pub(crate) fn finish(self) -> ResolvedRegex {
        self.found
    }
}

impl ResolvedRegex {
    /// Returns the id of the group that requested the lookup.
    pub(crate) fn group(&self) -> &str {
        &self.group
    }
}

impl ConsumerGroup {
    /// Handles a member's regex changing from `before` to `after`, and applies any finished lookup. Returns true if the
    /// subscribed topics may have changed.
    pub(super) fn update_regex(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        before: Option<&str>,
        after: Option<&str>,
        resolved_regex: Option<&ResolvedRegex>,
    ) -> bool {
        let mut changed = before != after;
        if changed && let Some(before) = before {
            self.drop_regex(cx, before);
        }
        let done = after.and_then(|regex| self.take_finished_refresh(regex));
        if let Some(resolved_regex) =
            resolved_regex.filter(|resolved_regex| after == Some(&resolved_regex.regex)).or(done.as_ref())
        {
            changed |= self.apply_resolved_regex(cx, resolved_regex);
        }
        changed
    }

    /// Decides whether a heartbeat needs `regex` matched against the topic names, and whether it must wait for the
    /// result. Returns `None` if the stored result is recent or is already being refreshed. Marks a new background
    /// refresh as in progress.
    pub(crate) fn begin_regex_lookup(&mut self, regex: &str, now_ms: u64, refresh_ms: u64) -> Option<LookupMode> {
        let Some(entry) = self.regexes.get_mut(regex) else { return Some(LookupMode::Blocking) };
        let is_due = entry.resolved_at_ms.is_none_or(|at| now_ms >= at.saturating_add(refresh_ms));
        if !is_due || !matches!(entry.refresh, RefreshState::Idle) {
            return None;
        }
        entry.refresh = RefreshState::InProgress;
        Some(LookupMode::Background)
    }

    /// Stores the topics that a background refresh found for a subscription regex. The next heartbeat applies them to
    /// the group.
    pub(crate) fn store_resolved_regex(&mut self, resolved_regex: ResolvedRegex) {
        if let Some(entry) = self.regexes.get_mut(&resolved_regex.regex) {
            entry.refresh = RefreshState::Done(resolved_regex);
        }
    }

    fn take_finished_refresh(&mut self, regex: &str) -> Option<ResolvedRegex> {
        let entry = self.regexes.get_mut(regex)?;
        match std::mem::replace(&mut entry.refresh, RefreshState::Idle) {
            RefreshState::Done(resolved_regex) => Some(resolved_regex),
            before => {
                entry.refresh = before;
                None
            }
        }
    }

    /// Applies and persists a lookup result. Returns true if the matching topics changed.
    fn apply_resolved_regex(&mut self, cx: &mut GroupContext<'_, '_>, resolved_regex: &ResolvedRegex) -> bool {
        let ResolvedRegex { regex, topics, changes, .. } = resolved_regex;
        let topics = match topics {
            Ok(topics) => topics,
            Err(reason) => {
                // The regex was acceptable when there were fewer topics. Retry after the refresh interval.
                if let Some(entry) = self.regexes.get_mut(regex) {
                    tracing::warn!(
                        group = self.id,
                        "failed to refresh a regex subscription; keeping its previous topics: {reason}"
                    );
                    (entry.resolved_at_ms, entry.refresh) = (Some(cx.context.now_ms), RefreshState::Idle);
                }
                return false;
            }
        };
        let changed = self.regexes.get(regex).is_none_or(|entry| entry.topics != *topics);
        if changed {
            self.change(
                cx,
                Change::Specific(ConsumerChange::Regex(regex.clone(), topics.clone(), cx.context.wall_clock_ms)),
            );
        }
        // The scan may have missed topics that changed while it ran.
        let is_current = *changes == cx.context.topics.change_count();
        let entry = self.regexes.get_mut(regex).expect("the regex has an entry after its result is applied");
        (entry.resolved_at_ms, entry.refresh) = (is_current.then_some(cx.context.now_ms), RefreshState::Idle);
        changed
    }

    /// Deletes the entry of `regex` if no member uses it any more.
    pub(super) fn drop_regex(&mut self, cx: &mut GroupContext<'_, '_>, regex: &str) {
        let is_used = self.members.values().any(|member| member.metadata.regex.as_deref() == Some(regex));
        if !is_used && self.regexes.contains_key(regex) {
            self.change(cx, Change::Specific(ConsumerChange::RegexTombstone(regex.to_owned())));
        }
    }
}

/// Checks that the regex lookup for a heartbeat, if there was one, succeeded.
///
/// # Errors
/// INVALID_REGULAR_EXPRESSION, with the reason.
pub(crate) fn check_regex(resolved_regex: Option<&ResolvedRegex>) -> Result<(), GroupError> {
    match resolved_regex {
        Some(ResolvedRegex { regex, topics: Err(reason), .. }) => fail(
            ErrorCode::InvalidRegularExpression,
            format!("SubscribedTopicRegex `{regex}` is not a valid regular expression: {reason}."),
        ),
        _ => Ok(()),
    }
}
