use std::cell::Cell;

use futures_lite::future::block_on;

use super::*;

const ACTOR: Actor<'static> = Actor {
    principal: Some("User:a"),
    peer: SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1),
    listener: "SSL",
    gateway: None,
};

/// Returns a change with `lines` lines of 1 KiB.
fn change(audit: &Audit, event: AuditEvent, lines: usize) -> PendingChanges {
    let mut pending = PendingChanges::default();
    audit.record_change(0, event, &ACTOR, json!({}), vec![vec!["x".repeat(1 << 10)]; lines], &mut pending);
    pending
}

/// Waits on a clock of its own, and returns the time that has passed.
fn wait(pending: PendingChanges) -> Duration {
    let start = engine_runtime::io::linux::now();
    let waited = Cell::new(Duration::ZERO);
    block_on(pending.write(|| start + waited.get(), async |time| waited.set(waited.get() + time)));
    waited.get()
}

/// Returns the lines of a queue whose senders are gone.
fn lines_of(output: AuditLines) -> Vec<Value> {
    let mut lines = Vec::new();
    output.write_all(|line| {
        lines.push(serde_json::from_str(line)?);
        Ok(())
    });
    lines
}

#[test]
fn a_change_waits_five_seconds_for_a_blocked_output_and_takes_no_other_capacity() {
    let (queue, output) = AuditQueue::open();
    let audit = Audit::new(Some(queue));
    assert_eq!(wait(change(&audit, AuditEvent::Token, 500)), Duration::from_secs(5));
    assert_eq!(wait(change(&audit, AuditEvent::Change, 50)), Duration::ZERO);
    assert_eq!(wait(change(&audit, AuditEvent::Change, 500)), Duration::from_secs(5));
    audit.record_auth_failure(0, &ACTOR, "PLAIN", "wrong");
    drop(audit);
    let lines = lines_of(output);
    let count = |event: &str| lines.iter().filter(|line| line["event"] == event).count();
    assert!((51..=limits::AUDIT_QUEUE_BYTES >> 10).contains(&count("change")));
    assert_eq!(count("authentication_failed"), 1);
}

#[test]
fn failed_writes_and_abandoned_changes_count_as_missing() {
    let (queue, output) = AuditQueue::open();
    let audit = Audit::new(Some(queue.clone()));
    drop(change(&audit, AuditEvent::Change, 500));
    let mut lines = Vec::new();
    std::thread::scope(|scope| {
        // The first attempt to report the missing lines fails too.
        let mut has_space = false;
        let lines = &mut lines;
        let write = move |line: &str| {
            if !has_space {
                has_space = line.contains("missing");
                return Err(std::io::ErrorKind::StorageFull.into());
            }
            lines.push(serde_json::from_str::<Value>(line)?);
            Ok(())
        };
        scope.spawn(move || output.write_all(write));
        for _ in 0..3 {
            queue.flush(Duration::from_mins(1));
            audit.tick(7);
        }
        drop((audit, queue));
    });
    assert_eq!(lines, [json!({ "event": "missing", "of": "change", "lines": 500, "time_ms": 7 })]);
}
