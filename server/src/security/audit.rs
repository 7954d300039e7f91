//! The audit: a line of JSON for each failed authentication, denied operation and administrative change.
//!
//! The invariant: a core never waits for it, a line is bounded, and a flood of one kind of event takes no lines from another. What is
//! left out is counted in a line of its own. Those who call it give it no secrets.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::mpsc::SyncSender;

use serde_json::{Value, json};

use crate::limits;

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// TLS or SASL has not let a client in.
    AuthenticationFailed,
    /// The ACLs have not let it do something.
    Denied,
    /// It has asked for a change that it may ask for.
    Change,
    /// Nothing has come of that. Anybody can ask for what cannot be done, which must take no lines from changes.
    Refused,
    /// It has made, renewed or ended a delegation token, which needs no right either.
    Token,
}

impl Event {
    const ALL: [Event; 5] = [Event::AuthenticationFailed, Event::Denied, Event::Change, Event::Refused, Event::Token];

    fn name(self) -> &'static str {
        match self {
            Event::AuthenticationFailed => "authentication_failed",
            Event::Denied => "denied",
            Event::Change => "change",
            Event::Refused => "change_refused",
            Event::Token => "token_change",
        }
    }

    /// Changes are of those who may make them, and matter most.
    fn lines_a_second(self) -> u32 {
        if self == Event::Change { 10 * limits::AUDIT_LINES_A_SECOND } else { limits::AUDIT_LINES_A_SECOND }
    }
}

/// To whom it has happened.
pub struct Who<'a> {
    /// `User:name`; of a failed authentication that for which it was tried, if there is such a one.
    pub principal: Option<&'a str>,
    /// From where.
    pub peer: SocketAddr,
    /// By which listener.
    pub listener: &'a str,
}

/// The audit of one core, or of the ports that no core's connections come by. Times are milliseconds since 1970.
#[derive(Default)]
pub struct Audit {
    /// `None` if there is no audit.
    lines: Option<SyncSender<String>>,
    /// By kind of event: lines written in this second, and those left out.
    counts: [(AtomicU32, AtomicU64); Event::ALL.len()],
}

impl Audit {
    /// One that sends its lines there.
    pub fn new(lines: Option<SyncSender<String>>) -> Audit {
        Audit { lines, counts: Default::default() }
    }

    /// One that writes to the same place, and has bounds of its own.
    pub fn another(&self) -> Audit {
        Audit::new(self.lines.clone())
    }

    /// Whether anybody reads it.
    pub fn is_on(&self) -> bool {
        self.lines.is_some()
    }

    /// Writes a line with the fields of the object that `what` gives.
    pub fn note(&self, now_ms: i64, event: Event, who: &Who<'_>, what: impl FnOnce() -> Value) {
        let (written, missing) = &self.counts[event as usize];
        let line = || {
            let mut line = what();
            line["principal"] = who.principal.map(short).into();
            (line["peer"], line["listener"]) = (who.peer.to_string().into(), who.listener.into());
            line
        };
        match written.load(Relaxed) < event.lines_a_second() {
            _ if !self.is_on() => {}
            true if self.send(now_ms, event.name(), line()) => _ = written.fetch_add(1, Relaxed),
            _ => _ = missing.fetch_add(1, Relaxed),
        }
    }

    /// Writes that of a failed authentication.
    pub fn note_failure(&self, now_ms: i64, who: &Who<'_>, mechanism: &str, reason: &str) {
        self.note(
            now_ms,
            Event::AuthenticationFailed,
            who,
            || json!({ "mechanism": mechanism, "reason": short(reason) }),
        );
    }

    /// To be called each second.
    pub fn tick(&self, now_ms: i64) {
        for (event, (written, missing)) in Event::ALL.iter().zip(&self.counts) {
            written.store(0, Relaxed);
            let lines = missing.swap(0, Relaxed);
            if lines > 0 && !self.send(now_ms, "missing", json!({ "of": event.name(), "lines": lines })) {
                missing.fetch_add(lines, Relaxed);
            }
        }
    }

    fn send(&self, now_ms: i64, event: &str, mut line: Value) -> bool {
        (line["time_ms"], line["event"]) = (now_ms.into(), event.into());
        self.lines.as_ref().is_some_and(|lines| lines.try_send(format!("{line}\n")).is_ok())
    }
}

/// As much as a line has of a text that a client has chosen.
pub fn short(text: &str) -> &str {
    &text[..text.floor_char_boundary(limits::AUDIT_TEXT_BYTES)]
}

/// These in lists of which each fits a line. Beyond so many lists the last says how many more there are.
pub fn listed(items: impl IntoIterator<Item = impl ToString>, most: usize) -> Vec<Vec<String>> {
    let (mut items, mut lists, mut bytes) = (items.into_iter(), Vec::<Vec<String>>::new(), limits::AUDIT_LIST_BYTES);
    while let Some(item) = items.next() {
        if bytes >= limits::AUDIT_LIST_BYTES && lists.len() < most {
            lists.push(Vec::new());
            bytes = 0;
        }
        let list = lists.last_mut().expect("there may be one");
        if bytes >= limits::AUDIT_LIST_BYTES {
            list.push(format!("and {} more", 1 + items.count()));
            break;
        }
        let item = item.to_string();
        bytes += short(&item).len() + "\"\",".len();
        list.push(short(&item).to_owned());
    }
    lists
}
