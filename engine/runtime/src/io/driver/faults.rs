//! Fault injection in the driver, for whole-process tests. Built only with the `faults` feature.
//!
//! `CORELOG_FAULT` holds comma-separated rules of the form `<fault>:<operation>:<n>[+]`:
//! - The fault is `eio`, `enospc`, `ecanceled`, `short` (halves the result), `delay` (by one second) or `unflushed`.
//! - The operation is `write`, `durable-write`, `sync` or `read`.
//! - `n` selects the n-th completion of that operation on each core, counting from 1. `+` also selects all later ones.
//!
//! The kernel still performs the operation, as a real disk that reports an error may have done. `unflushed` applies
//! only to `durable-write`: it counts submissions rather than completions, and omits the flush.

use super::op::Op;

const DELAY_NS: u64 = 1_000_000_000;

/// How a completion is reported after fault injection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultAction {
    /// Report the completion immediately with this result.
    Report(i32),
    /// Report the real result after this many nanoseconds.
    Delay(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Error(i32),
    Short,
    Delay,
    Unflushed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Write,
    DurableWrite,
    Sync,
    Read,
}

#[derive(Debug)]
struct Rule {
    fault: Fault,
    target: Target,
    first: u64,
    repeats: bool,
    seen: u64,
}

/// The fault injection rules and their operation counters.
#[derive(Debug, Default)]
pub(super) struct Faults(Vec<Rule>);

impl Faults {
    /// Parses the rules in `CORELOG_FAULT`.
    ///
    /// # Panics
    /// Panics if a rule is malformed, so that a test cannot pass without injecting its fault.
    pub(super) fn from_environment() -> Faults {
        Faults::parse(&std::env::var("CORELOG_FAULT").unwrap_or_default())
    }

    fn parse(rules: &str) -> Faults {
        let rules = rules.split(',').filter(|rule| !rule.is_empty());
        Faults(rules.map(|rule| parse(rule).unwrap_or_else(|| panic!("invalid CORELOG_FAULT rule: {rule}"))).collect())
    }

    /// Applies fault injection to an operation that is about to be submitted. If a rule for the `unflushed` fault
    /// selects it, a write that should also flush (RWF_DSYNC) is turned into a plain write.
    pub(super) fn on_submit(&mut self, op: &mut Op) {
        for rule in self.0.iter_mut().filter(|rule| rule.fault == Fault::Unflushed) {
            if rule.fires(op, 0)
                && let Op::Write { durable, .. } = op
            {
                *durable = false;
            }
        }
    }

    /// Applies the fault injection rules to a completed operation. Returns whether to report its real result,
    /// report an altered one, or delay it.
    pub(super) fn on_complete(&mut self, op: &Op, result: i32) -> FaultAction {
        let mut action = FaultAction::Report(result);
        for rule in self.0.iter_mut().filter(|rule| rule.fault != Fault::Unflushed) {
            if rule.fires(op, result) {
                action = match rule.fault {
                    Fault::Error(errno) => FaultAction::Report(-errno),
                    Fault::Short => FaultAction::Report(if result > 0 { (result / 2).max(1) } else { result }),
                    Fault::Delay => FaultAction::Delay(DELAY_NS),
                    Fault::Unflushed => unreachable!(
                        "the `unflushed` fault was applied to a completion, but it is valid only for submissions"
                    ),
                };
            }
        }
        action
    }
}

impl Rule {
    /// Returns true if this rule injects its fault into `op`. A rule selects operations by type and sequence number, so
    /// each call with a matching type advances its counter. `result`, the kernel's result, is only logged.
    fn fires(&mut self, op: &Op, result: i32) -> bool {
        if !self.target.matches(op) {
            return false;
        }
        self.seen += 1;
        let fired = self.seen == self.first || (self.repeats && self.seen > self.first);
        if fired {
            // Tests match this log line to verify that the rule fired.
            let (fault, operation, number) = (self.fault, self.target, self.seen);
            tracing::warn!(
                ?fault,
                ?operation,
                number,
                result,
                "a fault is injected into this I/O operation for testing; this is not a real failure"
            );
        }
        fired
    }
}

impl Target {
    fn matches(self, op: &Op) -> bool {
        match self {
            Target::Write => matches!(op, Op::Write { .. }),
            Target::DurableWrite => matches!(op, Op::Write { durable: true, .. }),
            Target::Sync => matches!(op, Op::Sync { .. }),
            Target::Read => matches!(op, Op::Read { .. }),
        }
    }
}

fn parse(rule: &str) -> Option<Rule> {
    let mut parts = rule.split(':');
    let fault = match parts.next()? {
        "eio" => Fault::Error(libc::EIO),
        "enospc" => Fault::Error(libc::ENOSPC),
        "ecanceled" => Fault::Error(libc::ECANCELED),
        "short" => Fault::Short,
        "delay" => Fault::Delay,
        "unflushed" => Fault::Unflushed,
        _ => return None,
    };
    let target = match parts.next()? {
        "write" => Target::Write,
        "durable-write" => Target::DurableWrite,
        "sync" => Target::Sync,
        "read" => Target::Read,
        _ => return None,
    };
    if fault == Fault::Unflushed && target != Target::DurableWrite {
        return None;
    }
    let count = parts.next()?;
    let (count, repeats) = count.strip_suffix('+').map_or((count, false), |count| (count, true));
    let first = count.parse().ok().filter(|first| *first > 0)?;
    parts.next().is_none().then_some(Rule { fault, target, first, repeats, seen: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use std::rc::Rc;

    fn sync() -> Op {
        let file = crate::io::system::eventfd().expect("failed to create an eventfd");
        Op::Sync { file: Rc::new(file), metadata: false }
    }

    #[test]
    fn rule_fires_on_nth_completion() {
        let mut faults = Faults::parse("eio:sync:2,ecanceled:sync:4+,eio:write:1");
        let mut results = (0..5).map(|_| faults.on_complete(&sync(), 0));
        let expected = [0, -libc::EIO, 0, -libc::ECANCELED, -libc::ECANCELED].map(FaultAction::Report);
        assert!(expected.iter().all(|expected| results.next() == Some(*expected)));
    }

    #[test]
    fn short_results_make_progress() {
        let mut faults = Faults::parse("short:sync:1+");
        assert_eq!(faults.on_complete(&sync(), 8192), FaultAction::Report(4096));
        assert_eq!(faults.on_complete(&sync(), 1), FaultAction::Report(1));
        assert_eq!(faults.on_complete(&sync(), -libc::EIO), FaultAction::Report(-libc::EIO));
    }

    #[test]
    fn a_durable_write_loses_its_flush() {
        let file = Rc::new(crate::io::system::eventfd().expect("failed to create an eventfd"));
        let mut faults = Faults::parse("unflushed:durable-write:2+");
        let flushed = [0; 3].map(|_| {
            let mut op = Op::Write { file: file.clone(), position: 0, bytes: Bytes::new(), durable: true };
            faults.on_submit(&mut op);
            matches!(op, Op::Write { durable: true, .. })
        });
        assert_eq!(flushed, [true, false, false]);
    }

    #[test]
    #[should_panic(expected = "invalid CORELOG_FAULT rule")]
    fn invalid_rule_panics() {
        Faults::parse("eio:write:0");
    }
}
