//! The audit log: one JSON line per failed authentication, denied operation and administrative change.
//!
//! Invariants: auditing never blocks a core, and lines have a limited size. Each event type has its own rate limit, so
//! a flood of one cannot suppress another. Dropped lines are counted in a summary line. Callers must not pass secrets.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::mpsc::SyncSender;

use serde_json::{Value, json};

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
    /// rate limit, separate from that of administrative changes.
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

    /// Returns how many audit log lines of this event type may be written per second. Administrative changes get a
    /// higher limit, because they matter most and only authorized clients cause them.
    fn lines_per_second(self) -> u32 {
        if self == AuditEvent::Change { 10 * limits::AUDIT_LINES_PER_SECOND } else { limits::AUDIT_LINES_PER_SECOND }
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

/// A rate-limited handle for writing to the audit log. Each core has its own. One more is shared by the inter-node
/// listener and the HTTP port.
///
/// Its methods take times in milliseconds since the Unix epoch.
#[derive(Default)]
pub struct Audit {
    /// Channel to the writer thread; `None` if auditing is disabled.
    lines: Option<SyncSender<String>>,
    /// Per event type: the lines written in the current second, and the dropped lines not yet reported.
    counts: [(AtomicU32, AtomicU64); AuditEvent::ALL.len()],
}

impl Audit {
    /// Creates a handle that sends to `lines`. `None` disables auditing.
    pub fn new(lines: Option<SyncSender<String>>) -> Audit {
        Audit { lines, counts: Default::default() }
    }

    /// Returns another handle that writes to the same audit log but is rate-limited independently.
    pub fn fork(&self) -> Audit {
        Audit::new(self.lines.clone())
    }

    /// Returns true if auditing is enabled.
    pub fn is_enabled(&self) -> bool {
        self.lines.is_some()
    }

    /// Writes an audit line with the fields of the JSON object returned by `details`. The line is dropped and counted
    /// if it exceeds the rate limit or the queue is full.
    pub fn record(&self, now_ms: i64, event: AuditEvent, actor: &Actor<'_>, details: impl FnOnce() -> Value) {
        let (written, dropped) = &self.counts[event as usize];
        let line = || {
            let mut line = details();
            line["principal"] = actor.principal.map(truncate_text).into();
            (line["peer"], line["listener"]) = (actor.peer.to_string().into(), actor.listener.into());
            actor.gateway.into_iter().for_each(|node| line["gateway_node"] = node.into());
            line
        };
        match written.load(Relaxed) < event.lines_per_second() {
            _ if !self.is_enabled() => {}
            true if self.send(now_ms, event.name(), line()) => _ = written.fetch_add(1, Relaxed),
            _ => _ = dropped.fetch_add(1, Relaxed),
        }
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
        for (event, (written, dropped)) in AuditEvent::ALL.iter().zip(&self.counts) {
            written.store(0, Relaxed);
            let lines = dropped.swap(0, Relaxed);
            if lines > 0 && !self.send(now_ms, "missing", json!({ "of": event.name(), "lines": lines })) {
                dropped.fetch_add(lines, Relaxed);
            }
        }
    }

    fn send(&self, now_ms: i64, event: &str, mut line: Value) -> bool {
        (line["time_ms"], line["event"]) = (now_ms.into(), event.into());
        self.lines.as_ref().is_some_and(|lines| lines.try_send(format!("{line}\n")).is_ok())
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
