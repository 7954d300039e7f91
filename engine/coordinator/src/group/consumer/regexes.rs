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
use std::sync::Arc;

use engine_runtime::limits::MAX_STEP_BYTES;
use engine_runtime::memory::heap::block_bytes;
use wire::protocol::ErrorCode;

use super::records::{Change, ConsumerChange};
use super::{ConsumerGroup, GroupContext, GroupError, fail};
use crate::Topics;
use crate::group::VisibleTopics;
use crate::group::subscriptions::TopicNames;
use crate::pattern::Pattern;

/// Why a regex is rejected whose topics cannot be stored.
const TOO_MANY_TOPICS: &str =
    "the names of the matching topics exceed the maximum record size of the group coordinator";
/// Memory of a refresh that is queued or has failed, in bytes, besides the group id and the regex.
const REFRESH_BYTES: usize = 1_000;

/// The stored list of topics that match a subscription regex, and the progress of updating that list.
#[derive(Debug, Clone)]
pub(super) struct RegexEntry {
    pub(super) topics: Arc<TopicNames>,
    /// Monotonic time at which the regex was last matched against the topic names. `None` if the next heartbeat must
    /// start matching it again.
    resolved_at_ms: Option<u64>,
    refresh: RefreshState,
}

/// The status of the background job that updates the list of topics matching a subscription regex.
#[derive(Debug, Clone)]
enum RefreshState {
    Idle,
    InProgress,
    /// The background search for topics that match the subscription regex has finished. The next heartbeat applies the
    /// new topic list to the group.
    Done(ResolvedRegex),
}

impl RegexEntry {
    /// Creates the cache entry for a subscription regex from the `topics` known to match it. The entry starts out
    /// stale, so the next heartbeat triggers a refresh.
    pub(super) fn new(topics: Arc<TopicNames>) -> RegexEntry {
        RegexEntry { topics, resolved_at_ms: None, refresh: RefreshState::Idle }
    }

    /// Returns true if the next heartbeat applies the result of a refresh.
    pub(super) fn has_finished_refresh(&self) -> bool {
        matches!(self.refresh, RefreshState::Done(_))
    }

    /// Returns the memory of the entry and of one refresh, in bytes.
    pub(super) fn memory_bytes(&self, group: &str, regex: &str) -> usize {
        let refreshed = match &self.refresh {
            RefreshState::Done(ResolvedRegex { topics: Ok(topics), .. }) if !Arc::ptr_eq(topics, &self.topics) => {
                topics.memory_bytes()
            }
            _ => 0,
        };
        self.topics.memory_bytes() + refreshed + REFRESH_BYTES + block_bytes(group.len()) + block_bytes(regex.len())
    }

    /// Marks the cached list of topics that match the regex as stale. Called when the cluster's topics change.
    pub(super) fn expire(&mut self) {
        self.resolved_at_ms = None;
    }
}

/// Whether a heartbeat waits while its subscription regex is matched against the topic names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupMode {
    /// The heartbeat waits while its subscription regex is matched against the topic names. Used when the group has no
    /// earlier result for that regex.
    Blocking,
    /// The subscription regex is matched against the topic names in the background. The heartbeat does not wait, and
    /// uses the topics that matched last time.
    Background,
}

/// A search for the topics that match a consumer's subscription regex. It tests one topic name at a time, so that other
/// work can run in between.
pub struct RegexLookup {
    /// Boxed, because a lookup may wait in a queue before it compiles the regex.
    pattern: Option<Box<Pattern>>,
    visible: VisibleTopics,
    /// The last topic name tested against the regex. The search continues with the next name in sort order.
    last: String,
    found: ResolvedRegex,
}

/// The result of matching a subscription regex against all topic names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedRegex {
    group: String,
    regex: String,
    /// The topics that match the regex, or the reason why the regex was rejected. Contains only topics that the client
    /// is authorized to see, which may include internal topics.
    topics: Result<Arc<TopicNames>, String>,
    /// The value of [`Topics::change_count`] when the search for matching topics started. If that counter has increased
    /// since, topics have changed and this result may be out of date.
    changes: u64,
}

impl RegexLookup {
    pub(crate) fn new(group: &str, regex: &str, visible: &VisibleTopics) -> RegexLookup {
        let (group, regex) = (group.to_owned(), regex.to_owned());
        let found = ResolvedRegex { group, regex, topics: Ok(Arc::default()), changes: 0 };
        RegexLookup { pattern: None, visible: visible.clone(), last: String::new(), found }
    }

    /// Continues the search for topics that match the regex. The first call compiles the regex, and each later call
    /// tests one topic name. Returns false when the search is finished.
    pub fn advance(&mut self, topics: &dyn Topics) -> bool {
        let Ok(matching) = &mut self.found.topics else { return false };
        let Some(pattern) = &mut self.pattern else {
            self.found.changes = topics.change_count();
            match Pattern::compile(&self.found.regex) {
                Ok(pattern) => self.pattern = Some(Box::new(pattern)),
                Err(reason) => self.found.topics = Err(reason),
            }
            return true;
        };
        let Some(name) = topics.name_after(&self.last) else { return false };
        self.last.clear();
        self.last.push_str(name);
        match pattern.is_match(name) {
            Ok(true) if matching.record_bytes() > MAX_STEP_BYTES => self.found.topics = Err(TOO_MANY_TOPICS.to_owned()),
            Ok(true) if self.visible.contains(name) => Arc::make_mut(matching).push(name),
            Ok(_) => {}
            Err(error) => self.found.topics = Err(error.to_string()),
        }
        true
    }

    /// Returns the memory of the compiled regex and of the topics found so far, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.pattern.as_deref().map_or(0, Pattern::memory_bytes)
            + self.found.topics().map_or(0, TopicNames::memory_bytes)
    }

    /// Ends the search for matching topics with an error that says it took too long.
    pub fn time_out(&mut self) {
        self.found.topics = Err("matching the subscription regex against all topic names takes too long".to_owned());
    }

    /// Returns the outcome of the finished search: the topics that match the regex, or an error.
    pub fn finish(mut self) -> ResolvedRegex {
        if let Ok(topics) = &mut self.found.topics {
            Arc::make_mut(topics).shrink_to_fit();
        }
        self.found
    }
}

impl ResolvedRegex {
    /// Returns the id of the consumer group whose subscription regex was matched.
    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    /// Returns the matching topics, unless the search has failed.
    pub(super) fn topics(&self) -> Option<&TopicNames> {
        self.topics.as_deref().ok()
    }

    /// Returns the matching topics if they fit into a record, or else the reason why the regex is rejected.
    fn storable(&self, max_record_bytes: usize) -> Result<&Arc<TopicNames>, &str> {
        let topics = self.topics.as_ref().map_err(String::as_str)?;
        let bytes = topics.record_bytes() + self.group.len() + self.regex.len() + super::MEMBER_RECORD_OVERHEAD_BYTES;
        if bytes > max_record_bytes { Err(TOO_MANY_TOPICS) } else { Ok(topics) }
    }
}

impl ConsumerGroup {
    /// Updates the group's regex subscriptions for a member whose regex was `before` and is now `after`. `None` means
    /// no regex. If a search for the topics that match `after` has finished, stores its result.
    ///
    /// Returns true if the group's subscribed topics may have changed.
    pub(super) fn update_regex(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        before: Option<&str>,
        after: Option<&str>,
        resolved_regex: Option<&ResolvedRegex>,
    ) -> bool {
        let mut changed = before != after;
        if changed && before.is_some() {
            self.drop_unused_regexes(cx);
        }
        let done = after.and_then(|regex| self.take_finished_refresh(regex));
        if let Some(resolved_regex) =
            resolved_regex.filter(|resolved_regex| after == Some(&resolved_regex.regex)).or(done.as_ref())
        {
            changed |= self.apply_resolved_regex(cx, resolved_regex);
        }
        changed
    }

    /// Decides whether a heartbeat must start a search for the topics that match its subscription `regex`. Returns:
    /// - `Blocking` if the regex is new to the group. The heartbeat must wait for the result.
    /// - `Background` if the cached result is stale. The refresh is then marked as in progress.
    /// - `None` if the cached result is recent or is already being refreshed.
    pub(crate) fn begin_regex_lookup(&mut self, regex: &str, now_ms: u64, refresh_ms: u64) -> Option<LookupMode> {
        let Some(entry) = self.protocol.regexes.get_mut(regex) else { return Some(LookupMode::Blocking) };
        let is_due = entry.resolved_at_ms.is_none_or(|at| now_ms >= at.saturating_add(refresh_ms));
        if !is_due || !matches!(entry.refresh, RefreshState::Idle) {
            return None;
        }
        entry.refresh = RefreshState::InProgress;
        Some(LookupMode::Background)
    }

    /// Stores the topics that a background refresh found for a subscription regex. The next heartbeat applies them to
    /// the group. The refresh fails if the topics have changed and need more than `memory_left` bytes.
    pub(crate) fn store_resolved_regex(&mut self, mut resolved_regex: ResolvedRegex, memory_left: usize) {
        let Some(entry) = self.protocol.regexes.get_mut(&resolved_regex.regex) else { return };
        match resolved_regex.topics() {
            Some(topics) if *topics == *entry.topics => resolved_regex.topics = Ok(entry.topics.clone()),
            Some(topics) if topics.memory_bytes() > memory_left => {
                resolved_regex.topics = Err("the memory for groups is exhausted".to_owned());
            }
            _ => {}
        }
        entry.refresh = RefreshState::Done(resolved_regex);
    }

    fn take_finished_refresh(&mut self, regex: &str) -> Option<ResolvedRegex> {
        let entry = self.protocol.regexes.get_mut(regex)?;
        match std::mem::replace(&mut entry.refresh, RefreshState::Idle) {
            RefreshState::Done(resolved_regex) => Some(resolved_regex),
            before => {
                entry.refresh = before;
                None
            }
        }
    }

    /// Updates and persists the group's list of topics that match a subscription regex. Returns true if the list
    /// changed.
    fn apply_resolved_regex(&mut self, cx: &mut GroupContext<'_, '_>, resolved_regex: &ResolvedRegex) -> bool {
        let ResolvedRegex { regex, changes, .. } = resolved_regex;
        let topics = resolved_regex.storable(cx.context.max_record_bytes).map_err(str::to_owned);
        let topics = topics.and_then(|it| self.check_matched(regex, it).map(|()| it).map_err(|error| error.1));
        let topics = match topics {
            Ok(topics) => topics,
            Err(reason) => {
                // The regex was acceptable when there were fewer topics. Retry after the refresh interval.
                if let Some(entry) = self.protocol.regexes.get_mut(regex) {
                    tracing::warn!(
                        group = self.id,
                        "failed to refresh a regex subscription ({reason}); keeping the topics that the regex \
                         matched before"
                    );
                    (entry.resolved_at_ms, entry.refresh) = (Some(cx.context.now_ms), RefreshState::Idle);
                }
                return false;
            }
        };
        let changed = self.protocol.regexes.get(regex).is_none_or(|entry| entry.topics != *topics);
        if changed {
            self.change(
                cx,
                Change::Specific(ConsumerChange::Regex(regex.clone(), topics.clone(), cx.context.wall_clock_ms)),
            );
        }
        // The scan may have missed topics that changed while it ran.
        let is_current = *changes == cx.context.topics.change_count();
        let entry = self.protocol.regexes.get_mut(regex).expect("the regex has an entry after its result is applied");
        (entry.resolved_at_ms, entry.refresh) = (is_current.then_some(cx.context.now_ms), RefreshState::Idle);
        changed
    }

    /// Deletes the stored topics of each regex with which no member subscribes any more.
    pub(super) fn drop_unused_regexes(&mut self, cx: &mut GroupContext<'_, '_>) {
        let used =
            BTreeSet::from_iter(self.members.values().filter_map(|member| member.metadata.details.regex.as_ref()));
        for regex in Vec::from_iter(self.protocol.regexes.keys().filter(|regex| !used.contains(regex)).cloned()) {
            self.change(cx, Change::Specific(ConsumerChange::RegexTombstone(regex)));
        }
    }
}

/// Checks that the subscription regex in a consumer group heartbeat is valid, given the result of evaluating it. `None`
/// means that no regex needed evaluating, and passes the check.
///
/// # Errors
/// INVALID_REGULAR_EXPRESSION, with the reason.
pub(crate) fn check_regex(resolved_regex: Option<&ResolvedRegex>, max_record_bytes: usize) -> Result<(), GroupError> {
    let Some(resolved_regex) = resolved_regex else { return Ok(()) };
    let Err(reason) = resolved_regex.storable(max_record_bytes) else { return Ok(()) };
    let regex = &resolved_regex.regex;
    fail(
        ErrorCode::InvalidRegularExpression,
        format!("SubscribedTopicRegex `{regex}` is not a valid regular expression: {reason}."),
    )
}
