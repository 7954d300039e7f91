//! The audit log: one JSON line per failed authentication, denied operation and administrative change.
//!
//! Invariants: auditing never blocks a core, and lines have a limited size. Changes have no rate limit, and their
//! requests wait while the queue is full. Each other event type has its own rate limit, so a flood of one cannot
//! suppress another. Dropped lines are counted in a summary line. Callers must not pass secrets.

mod queue;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use engine_runtime::io::Instant;
use serde_json::{Value, json};

pub use self::queue::{AuditLines, AuditQueue};
use crate::limits;

/// The type of an audit event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditEvent {
    /// A client failed TLS or SASL authentication.
    AuthenticationFailed,
    /// The ACLs denied an operation.
    Denied,
    /// An authorized client requested an administrative change.
    Change,
    /// A request for an administrative change was rejected. Any client can cause this event, so it has its own rate
    /// limit and cannot crowd successful changes out of the audit log.
    Rejected,
    /// A delegation token was created, renewed or expired.
    ///
    /// Users need no ACL for these operations, so they could flood the audit log. This event type therefore has its own
    /// queue, separate from that of administrative changes.
    Token,
}

impl AuditEvent {
    const ALL: [AuditEvent; 5] = [
        AuditEvent::AuthenticationFailed,
        AuditEvent::Denied,
        AuditEvent::Change,
        AuditEvent::Rejected,
        AuditEvent::Token,
    ];

    fn name(self) -> &'static str {
        match self {
            AuditEvent::AuthenticationFailed => "authentication_failed",
            AuditEvent::Denied => "denied",
            AuditEvent::Change => "change",
            AuditEvent::Rejected => "change_refused",
            AuditEvent::Token => "token_change",
        }
    }
}

/// The client that an audit event is about.
pub struct Actor<'a> {
    /// The principal, `User:name`. For a failed authentication this is the attempted user, if that user exists.
    pub principal: Option<&'a str>,
    /// The client's socket address.
    pub peer: SocketAddr,
    /// The name of the listener that the client connected to.
    pub listener: &'a str,
    /// The id of the node whose HTTP API has named the principal and the address. `None` for a direct connection.
    pub gateway: Option<i32>,
}

/// A handle for writing to the audit log, with its own rate limits. Each core has one. One more is shared by the
/// inter-node listener and the HTTP port.
///
/// Its methods take times in milliseconds since the Unix epoch.
#[derive(Default)]
pub struct Audit {
    /// `None` if auditing is disabled.
    queue: Option<AuditQueue>,
    /// The lines of each event type that were written in the current second.
    written: [AtomicU32; AuditEvent::ALL.len()],
}

impl Audit {
    /// Creates a handle that sends to `queue`. `None` disables auditing.
    pub fn new(queue: Option<AuditQueue>) -> Audit {
        Audit { queue, written: Default::default() }
    }

    /// Returns another handle that writes to the same audit log but is rate-limited independently.
    pub fn fork(&self) -> Audit {
        Audit::new(self.queue.clone())
    }

    /// Returns true if auditing is enabled.
    pub fn is_enabled(&self) -> bool {
        self.queue.is_some()
    }

    /// Writes an audit line for an event that has changed nothing, with the fields of the JSON object returned by
    /// `details`. The line is dropped and counted if it exceeds the rate limit or the queue is full.
    pub fn record(&self, now_ms: i64, event: AuditEvent, actor: &Actor<'_>, details: impl FnOnce() -> Value) {
        let Some(queue) = &self.queue else { return };
        let written = &self.written[event as usize];
        if written.load(Relaxed) < limits::AUDIT_LINES_PER_SECOND
            && queue.try_push(event, || with_common_fields(details(), now_ms, event, actor))
        {
            written.fetch_add(1, Relaxed);
        } else {
            queue.count_missing(event, 1);
        }
    }

    /// Writes one audit line for each of `lists`, as the field `changes` beside those of the JSON object `details`. The
    /// lines that do not fit into the queue are added to `pending`, unless the change was rejected.
    pub fn record_change(
        &self,
        now_ms: i64,
        event: AuditEvent,
        actor: &Actor<'_>,
        details: Value,
        lists: Vec<Vec<String>>,
        pending: &mut PendingChanges,
    ) {
        let Some(queue) = self.queue.clone() else { return };
        if event == AuditEvent::Rejected {
            return lists.iter().for_each(|list| self.record(now_ms, event, actor, || with_changes(&details, list)));
        }
        let fields = with_common_fields(details, now_ms, event, actor);
        pending.0.push_back(PendingChange { queue, event, fields, lists: lists.into() });
        pending.push_lines();
    }

    /// Writes an audit line for a failed authentication.
    pub fn record_auth_failure(&self, now_ms: i64, actor: &Actor<'_>, mechanism: &str, reason: &str) {
        self.record(
            now_ms,
            AuditEvent::AuthenticationFailed,
            actor,
            || json!({ "mechanism": mechanism, "reason": truncate_text(reason) }),
        );
    }

    /// Resets the audit log's per-second rate limits, and logs how many lines were dropped. Must be called once per
    /// second.
    pub fn tick(&self, now_ms: i64) {
        self.written.iter().for_each(|written| written.store(0, Relaxed));
        self.queue.iter().for_each(|queue| queue.report_missing(now_ms));
    }
}

fn with_common_fields(mut line: Value, now_ms: i64, event: AuditEvent, actor: &Actor<'_>) -> Value {
    line["time_ms"] = now_ms.into();
    line["event"] = event.name().into();
    line["principal"] = actor.principal.map(truncate_text).into();
    line["peer"] = actor.peer.to_string().into();
    line["listener"] = actor.listener.into();
    actor.gateway.into_iter().for_each(|node| line["gateway_node"] = node.into());
    line
}

fn with_changes(fields: &Value, changes: &[String]) -> Value {
    let mut line = fields.clone();
    line["changes"] = changes.into();
    line
}

/// The lines of one request's changes that did not fit into the queue, oldest first. They stay in the request's own
/// memory. If this is dropped, they count as missing.
#[derive(Default)]
pub struct PendingChanges(VecDeque<PendingChange>);

struct PendingChange {
    queue: AuditQueue,
    event: AuditEvent,
    fields: Value,
    lists: VecDeque<Vec<String>>,
}

impl Drop for PendingChange {
    fn drop(&mut self) {
        self.queue.count_missing(self.event, self.lists.len() as u64);
    }
}

impl PendingChanges {
    /// Returns true if all lines are in the queue.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Moves lines to the queue until it is full. Returns true if any line has moved.
    fn push_lines(&mut self) -> bool {
        let mut has_moved = false;
        while let Some(change) = self.0.front_mut() {
            while let Some(list) = change.lists.front() {
                if !change.queue.try_push(change.event, || with_changes(&change.fields, list)) {
                    return has_moved;
                }
                change.lists.pop_front();
                has_moved = true;
            }
            self.0.pop_front();
        }
        has_moved
    }

    /// Waits until all lines are in the queue. Gives up if the queue takes none for [`limits::MAX_AUDIT_WAIT`].
    pub async fn write(mut self, now: impl Fn() -> Instant, sleep: impl AsyncFn(Duration)) {
        let mut deadline = now() + limits::MAX_AUDIT_WAIT;
        while let Some(change) = self.0.front() {
            if now() >= deadline {
                return change.queue.report_blocked();
            }
            sleep(limits::AUDIT_POLL_INTERVAL).await;
            if self.push_lines() {
                deadline = now() + limits::MAX_AUDIT_WAIT;
            }
        }
    }
}

/// Truncates client-supplied text to the length allowed in an audit line.
pub fn truncate_text(text: &str) -> &str {
    &text[..text.floor_char_boundary(limits::AUDIT_TEXT_BYTES)]
}

/// Splits `items` into at most `max` lists, each short enough for one audit log line. If not all items fit, the last
/// list ends with "and N more".
pub fn split_into_lists(items: impl IntoIterator<Item = impl ToString>, max: usize) -> Vec<Vec<String>> {
    let (mut items, mut lists, mut bytes) = (items.into_iter(), Vec::<Vec<String>>::new(), limits::AUDIT_LIST_BYTES);
    while let Some(item) = items.next() {
        if bytes >= limits::AUDIT_LIST_BYTES && lists.len() < max {
            lists.push(Vec::new());
            bytes = 0;
        }
        let list = lists.last_mut().expect("the maximum number of lists per audit event is at least 1");
        if bytes >= limits::AUDIT_LIST_BYTES {
            list.push(format!("and {} more", 1 + items.count()));
            break;
        }
        let item = item.to_string();
        bytes += truncate_text(&item).len() + "\"\",".len();
        list.push(truncate_text(&item).to_owned());
    }
    lists
}

#[cfg(test)]
mod tests;
