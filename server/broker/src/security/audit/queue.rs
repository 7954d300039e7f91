//! The audit lines on their way to the thread that writes them.
//!
//! Invariants: each event type has its own capacity, so the lines of one never displace those of another. A line that
//! is dropped, or whose write fails, is counted until a `missing` line with that count has been written.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use serde_json::{Value, json};

use super::AuditEvent;
use crate::limits::AUDIT_QUEUE_BYTES;

enum Message {
    /// `events` is the number of events that are missing if the write fails.
    Line { text: Box<str>, event: AuditEvent, events: u64 },
    /// Requests a confirmation once all earlier lines are written.
    Flush(Sender<()>),
}

/// The counters that both ends share, by event type.
#[derive(Default)]
struct Counters {
    queued_bytes: [AtomicUsize; AuditEvent::ALL.len()],
    missing: [AtomicU64; AuditEvent::ALL.len()],
    /// True from a timeout of a change until the next write.
    is_blocked: AtomicBool,
}

/// The sending end. No method except [`AuditQueue::flush`] blocks.
#[derive(Clone)]
pub struct AuditQueue {
    sender: Sender<Message>,
    counters: Arc<Counters>,
}

/// The end of the thread that writes the lines.
pub struct AuditLines {
    receiver: Receiver<Message>,
    counters: Arc<Counters>,
}

impl AuditQueue {
    /// Creates both ends of an empty queue.
    pub fn open() -> (AuditQueue, AuditLines) {
        let (sender, receiver) = channel();
        let counters = Arc::new(Counters::default());
        (AuditQueue { sender, counters: counters.clone() }, AuditLines { receiver, counters })
    }

    /// Queues the JSON object that `line` returns. Returns false if the capacity for `event` is used up. Each thread
    /// can exceed it by one line, so short lines have no advantage over long ones.
    pub(super) fn try_push(&self, event: AuditEvent, line: impl FnOnce() -> Value) -> bool {
        self.try_push_for(event, 1, line)
    }

    fn try_push_for(&self, event: AuditEvent, events: u64, line: impl FnOnce() -> Value) -> bool {
        let queued_bytes = &self.counters.queued_bytes[event as usize];
        if queued_bytes.load(Relaxed) >= AUDIT_QUEUE_BYTES {
            return false;
        }
        let text = format!("{}\n", line()).into_boxed_str();
        queued_bytes.fetch_add(memory_of(&text), Relaxed);
        drop(self.sender.send(Message::Line { text, event, events }));
        true
    }

    pub(super) fn count_missing(&self, event: AuditEvent, lines: u64) {
        self.counters.missing[event as usize].fetch_add(lines, Relaxed);
    }

    /// Logs that a change has waited in vain, unless that has been logged since the last write.
    pub(super) fn report_blocked(&self) {
        if !self.counters.is_blocked.swap(true, Relaxed) {
            tracing::error!(
                "the output of the audit log is blocked, so changes are slow and are missing from the audit log; check \
                 the disk of --audit-log, or the reader of standard output"
            );
        }
    }

    /// Queues a `missing` line for each event type that has lost lines.
    pub fn report_missing(&self, now_ms: i64) {
        for event in AuditEvent::ALL {
            let lines = self.counters.missing[event as usize].swap(0, Relaxed);
            let line = || json!({ "event": "missing", "of": event.name(), "lines": lines, "time_ms": now_ms });
            if lines > 0 && !self.try_push_for(event, lines, line) {
                self.count_missing(event, lines);
            }
        }
    }

    /// Blocks until the queued lines are written, for at most `timeout`.
    pub fn flush(&self, timeout: Duration) {
        let (written, flushed) = channel();
        drop(self.sender.send(Message::Flush(written)));
        let _ = flushed.recv_timeout(timeout);
    }
}

impl AuditLines {
    /// Passes each line to `write`, until all senders are gone. Blocks the calling thread.
    pub fn write_all(self, mut write: impl FnMut(&str) -> io::Result<()>) {
        for message in self.receiver {
            match message {
                Message::Line { text, event, events } => {
                    if write(&text).is_err() {
                        self.counters.missing[event as usize].fetch_add(events, Relaxed);
                    }
                    self.counters.queued_bytes[event as usize].fetch_sub(memory_of(&text), Relaxed);
                    self.counters.is_blocked.store(false, Relaxed);
                }
                Message::Flush(written) => drop(written.send(())),
            }
        }
    }
}

fn memory_of(text: &str) -> usize {
    text.len() + size_of::<Message>()
}
