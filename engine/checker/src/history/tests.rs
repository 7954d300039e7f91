//! Tests that each rule accepts a correct history and detects a history that violates only that rule.

use super::*;

const P: Partition = Partition { topic: [1; 16], number: 0 };

/// Runs `scenario` after an idempotent stream has sent values 0 to 9, and returns the violated rules.
fn violated_rules(scenario: impl FnOnce(&mut History)) -> Vec<Rule> {
    let mut history = History::default();
    history.open_stream(1, P, true);
    history.sent(1, 0..5);
    history.sent(1, 5..10);
    history.topic_seen(P.topic, false);
    scenario(&mut history);
    let mut rules: Vec<_> = history.finish().1.into_iter().map(|violation| violation.rule).collect();
    rules.dedup();
    rules
}

fn sweep(history: &mut History, records: &[(i64, u64)]) {
    history.begin_sweep();
    history.read(P, 0, 100, records);
    history.end_sweep(&BTreeSet::from([P.topic]));
}

fn in_order(values: Range<u64>) -> Vec<(i64, u64)> {
    values.clone().map(|value| (value as i64, value)).collect()
}

#[test]
fn correct_history_has_no_violations() {
    let rules = violated_rules(|history| {
        history.acknowledged(P, 0..5, 0);
        history.acknowledged(P, 0..5, 0); // a duplicate, acknowledged at the original offset
        history.read(P, 2, 5, &in_order(0..5));
        history.end_seen(P, 5, 5);
        sweep(history, &in_order(0..10)); // an unacknowledged batch may be present
        assert_eq!(history.summary(), Summary { sent: 10, acknowledged: 5, read: 15 });
    });
    assert_eq!(rules, []);
}

#[test]
fn detects_violation_of_each_rule() {
    type Scenario = fn(&mut History);
    let cases: [(Rule, Scenario); 13] = [
        (Rule::Lost, |history| {
            history.acknowledged(P, 0..5, 0);
            sweep(history, &in_order(0..4));
        }),
        (Rule::Lost, |history| {
            history.read(P, 0, 5, &in_order(0..5));
            sweep(history, &[]);
        }),
        (Rule::Duplicate, |history| {
            history.acknowledged(P, 0..5, 0);
            history.acknowledged(P, 0..5, 5);
        }),
        (Rule::Phantom, |history| history.read(P, 0, 100, &[(0, 77)])),
        (Rule::Changed, |history| {
            history.acknowledged(P, 0..5, 0);
            history.acknowledged(P, 5..10, 0);
        }),
        (Rule::Gap, |history| history.read(P, 0, 100, &[(0, 0), (2, 1)])),
        (Rule::Order, |history| {
            history.acknowledged(P, 0..5, 5);
            history.acknowledged(P, 5..10, 0);
        }),
        (Rule::Hole, |history| history.acknowledged(P, 5..10, 0)),
        (Rule::Corrupt, |history| history.read_corrupt(P, 3)),
        (Rule::WentBack, |history| {
            history.acknowledged(P, 0..5, 0);
            let floor = history.end(P);
            history.end_seen(P, floor, 4);
        }),
        (Rule::PastEnd, |history| history.read(P, 0, 4, &in_order(0..5))),
        (Rule::Producer, |history| {
            history.producer_id(1000);
            history.producer_id(1000);
        }),
        (Rule::Topic, |history| history.end_sweep(&BTreeSet::new())),
    ];
    for (rule, scenario) in cases {
        assert_eq!(violated_rules(scenario), [rule]);
    }
}

#[test]
fn deleted_topic_may_lose_data_but_not_reappear() {
    let rules = violated_rules(|history| {
        history.acknowledged(P, 0..5, 0);
        history.topic_delete_sent(P.topic);
        history.end_sweep(&BTreeSet::new());
    });
    assert_eq!(rules, []);
    let rules = violated_rules(|history| {
        history.topic_delete_sent(P.topic);
        history.topic_deleted(P.topic);
        let deleted = history.is_deleted(P.topic);
        history.topic_seen(P.topic, deleted);
    });
    assert_eq!(rules, [Rule::Topic]);
}

#[test]
fn records_before_log_start_are_not_lost() {
    let with_log_start = |start| {
        violated_rules(|history| {
            history.acknowledged(P, 5..10, 7);
            history.start_seen(P, 0, start);
            assert_eq!(history.value_before(P, 9), Some(6));
            history.begin_sweep();
            history.read(P, 10, 100, &[(10, 8), (11, 9)]);
            history.end_sweep(&BTreeSet::from([P.topic]));
        })
    };
    assert_eq!(with_log_start(10), []);
    // Values 0 to 4 may have been at offsets 0 to 6, provided that enough of those offsets were deleted.
    assert_eq!(with_log_start(9), [Rule::Lost]);
    assert_eq!(with_log_start(4), [Rule::Lost, Rule::Hole]);
}

#[test]
fn unread_values_of_deleted_topic_need_free_offsets() {
    let second_at = |offset| {
        violated_rules(|history| {
            history.acknowledged(P, 5..10, offset);
            history.topic_delete_sent(P.topic);
        })
    };
    assert_eq!(second_at(5), []);
    assert_eq!(second_at(4), [Rule::Hole]);
}
