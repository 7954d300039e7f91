//! Tests that each rule accepts a correct history and detects a history that violates only that rule.

use super::*;

const P: Partition = Partition { topic: [1; 16], number: 0 };
const Q: Partition = Partition { topic: [1; 16], number: 1 };

/// Runs `scenario` and returns the violated rules. Beforehand, transaction 1 (writer 1) sends 10 to P and 11 to Q, and
/// transaction 2 (writer 2) sends 20 and 21.
fn violated_rules(scenario: impl FnOnce(&mut Transactions)) -> Vec<Rule> {
    let mut history = Transactions::default();
    for transaction in [1, 2] {
        history.begin(transaction, transaction, false);
        history.sent(transaction, 10 * transaction, P);
        history.sent(transaction, 10 * transaction + 1, Q);
    }
    scenario(&mut history);
    let mut rules: Vec<_> = history.finish().into_iter().map(|violation| violation.rule).collect();
    rules.dedup();
    rules
}

fn committed(records: &[(i64, u64)]) -> CommittedRead {
    CommittedRead { committed: records.to_vec(), aborted: Vec::new() }
}

fn aborted(records: &[(i64, u64)]) -> CommittedRead {
    CommittedRead { committed: Vec::new(), aborted: records.to_vec() }
}

fn end(history: &mut Transactions, transaction: u64, commit: bool) {
    history.end_sent(transaction, commit);
    history.ended(transaction, commit);
}

/// Runs a sweep in which both partitions hold the value of transaction 1, then that of transaction 2.
fn sweep(
    history: &mut Transactions,
    first: fn(&[(i64, u64)]) -> CommittedRead,
    second: fn(&[(i64, u64)]) -> CommittedRead,
) {
    history.begin_sweep();
    for (partition, number) in [(P, 0), (Q, 1)] {
        history.read_committed(partition, 9, &first(&[(0, 10 + number)]));
        history.read_committed(partition, 9, &second(&[(2, 20 + number)]));
    }
    history.end_sweep(&BTreeMap::new());
}

#[test]
fn correct_history_has_no_violations() {
    let rules = violated_rules(|history| {
        history.acknowledged(10, 0);
        history.ends_seen(P, 0, 1, 0);
        history.acknowledged(11, 0);
        history.acknowledged(20, 2);
        end(history, 1, true);
        history.ends_seen(P, 0, 3, 2);
        // The commit gets no response, so either outcome is allowed.
        history.end_sent(2, true);
        sweep(history, committed, aborted);
        assert_eq!(history.counts(), (1, 1, 4));
    });
    assert_eq!(rules, []);
}

#[test]
fn detects_atomicity_violations() {
    type Scenario = fn(&mut Transactions);
    let cases: [(Rule, Scenario); 11] = [
        // Aborted, but read as committed.
        (Rule::Torn, |history| {
            history.end_sent(1, true);
            history.ended(1, false);
            history.read_committed(P, 9, &committed(&[(0, 10)]));
        }),
        // Committed, but read as aborted.
        (Rule::Torn, |history| {
            end(history, 1, true);
            history.read_committed(P, 9, &aborted(&[(0, 10)]));
        }),
        // No commit response; one value is read as committed and the other as aborted.
        (Rule::Torn, |history| {
            history.end_sent(1, true);
            history.read_committed(P, 9, &committed(&[(0, 10)]));
            history.read_committed(Q, 9, &aborted(&[(0, 11)]));
        }),
        // One value is missing.
        (Rule::Torn, |history| {
            end(history, 1, true);
            history.begin_sweep();
            history.read_committed(P, 9, &committed(&[(0, 10)]));
            history.end_sweep(&BTreeMap::new());
        }),
        // The values are committed but the offset is not.
        (Rule::Torn, |history| {
            history.offset_sent(1);
            end(history, 1, true);
            sweep(history, committed, aborted);
        }),
        // The offset is committed although the transaction was aborted.
        (Rule::Torn, |history| {
            history.offset_sent(1);
            history.end_sent(1, true);
            history.ended(1, false);
            history.offset_seen(1, 0, 1);
        }),
        (Rule::Dirty, |history| history.read_committed(P, 9, &committed(&[(0, 10)]))),
        (Rule::Dirty, |history| {
            history.end_sent(1, false);
            history.read_committed(P, 9, &committed(&[(0, 10)]));
        }),
        (Rule::Lost, |history| {
            history.acknowledged(10, 0);
            history.begin_sweep();
            history.end_sweep(&BTreeMap::new());
        }),
        (Rule::Duplicate, |history| history.read_uncommitted(P, &[(0, 10), (1, 10)])),
        (Rule::Phantom, |history| history.read_uncommitted(P, &[(0, 11)])),
    ];
    for (at, (rule, scenario)) in cases.into_iter().enumerate() {
        assert_eq!(violated_rules(scenario), [rule], "case {at}");
    }
}

#[test]
fn last_stable_offset_must_not_pass_open_transaction() {
    let passes = |before: fn(&mut Transactions)| {
        violated_rules(|history| {
            history.acknowledged(10, 4);
            before(history);
            history.ends_seen(P, 0, 9, 5);
        })
    };
    assert_eq!(passes(|_| {}), [Rule::Unstable]);
    assert_eq!(passes(|history| history.end_sent(1, false)), []);
    assert_eq!(passes(|history| history.producer_sent(1)), []);
    assert_eq!(passes(|history| history.producer_sent(2)), [Rule::Unstable]);
    assert_eq!(violated_rules(|history| history.ends_seen(P, 0, 3, 4)), [Rule::Unstable]);
    assert_eq!(violated_rules(|history| history.ends_seen(P, 4, 9, 3)), [Rule::WentBack]);
    let past = |history: &mut Transactions| {
        history.end_sent(1, true);
        history.read_committed(P, 4, &committed(&[(4, 10)]));
    };
    assert_eq!(violated_rules(past), [Rule::Unstable]);
    let timed_out = |history: &mut Transactions| {
        history.begin(3, 3, true);
        history.sent(3, 30, P);
        history.acknowledged(30, 0);
        history.ends_seen(P, 0, 9, 5);
    };
    assert_eq!(violated_rules(timed_out), []);
}

#[test]
fn fenced_producer_must_be_rejected() {
    let rules = violated_rules(|history| {
        let first = history.producer_initialized(1);
        history.accepted("a batch", first, history.producers(1));
        history.producer_initialized(1);
        // This request was sent before the producer was fenced.
        history.accepted("a batch", first, first);
    });
    assert_eq!(rules, []);
    let rules = violated_rules(|history| {
        let first = history.producer_initialized(1);
        history.producer_initialized(1);
        history.accepted("a batch", first, history.producers(1));
    });
    assert_eq!(rules, [Rule::Fenced]);
}

#[test]
fn offsets_of_transactions_do_not_go_back() {
    let two = |history: &mut Transactions| {
        for transaction in [5, 6] {
            history.begin(transaction, 1, false);
            history.offset_sent(transaction);
            history.end_sent(transaction, true);
            history.offset_seen(1, 0, transaction);
        }
    };
    assert_eq!(violated_rules(two), []);
    let back = |history: &mut Transactions| {
        two(history);
        history.offset_seen(1, history.offset(1), 5);
    };
    assert_eq!(violated_rules(back), [Rule::Offset]);
    assert_eq!(violated_rules(|history| history.offset_seen(1, 0, 1)), [Rule::Phantom]);
}

#[test]
fn detects_dependency_cycles() {
    // G1c: each transaction read the other's write.
    let each_other = |history: &mut Transactions| {
        for transaction in [1, 2] {
            history.end_sent(transaction, true);
        }
        history.read_within(1, &committed(&[(2, 20)]));
        history.read_within(2, &committed(&[(0, 10)]));
        sweep(history, committed, committed);
    };
    assert_eq!(violated_rules(each_other), [Rule::Cycle]);
    let one_way = |history: &mut Transactions| {
        for transaction in [1, 2] {
            history.end_sent(transaction, true);
        }
        history.read_within(2, &committed(&[(0, 10)]));
        sweep(history, committed, committed);
    };
    assert_eq!(violated_rules(one_way), []);
    // G1c with real-time order: the writing transaction began after the reading one had committed.
    let from_the_future = |history: &mut Transactions| {
        end(history, 1, true);
        history.begin(3, 3, false);
        history.sent(3, 30, P);
        end(history, 3, true);
        history.read_within(1, &committed(&[(4, 30)]));
        sweep(history, committed, committed);
        history.read_committed(P, 9, &committed(&[(4, 30)]));
    };
    // There is also a `Dirty` violation, because transaction 2 is visible without a commit request.
    assert!(violated_rules(from_the_future).contains(&Rule::Cycle));
    // G0: one writer's transactions are ordered differently in P and Q.
    let crossed = |history: &mut Transactions| {
        history.begin(3, 1, false);
        history.sent(3, 30, P);
        history.sent(3, 31, Q);
        history.end_sent(1, true);
        history.end_sent(3, true);
        history.read_committed(P, 9, &committed(&[(0, 10), (1, 30)]));
        history.read_committed(Q, 9, &committed(&[(0, 31), (1, 11)]));
    };
    assert_eq!(violated_rules(crossed), [Rule::Cycle]);
    // Transactions of different writers may interleave.
    let interleaved = |history: &mut Transactions| {
        history.end_sent(1, true);
        history.end_sent(2, true);
        history.read_committed(P, 9, &committed(&[(0, 10), (1, 20)]));
        history.read_committed(Q, 9, &committed(&[(0, 21), (1, 11)]));
    };
    assert_eq!(violated_rules(interleaved), []);
}
