use wire::protocol::Uuid;

use super::*;
use crate::offsets::LeaderEpochs;

const FOLLOWER: BrokerIncarnation = BrokerIncarnation { broker: 2, incarnation: Uuid::ZERO };

/// Runs `test` with a leader whose log spans offsets `5..10` and a follower whose log spans `start..10`.
fn with_follower_from(start: i64, test: impl FnOnce(&mut Leader, LogView<'_>)) {
    let mut epochs = LeaderEpochs::default();
    epochs.assign(0, 0);
    let log = LogView { start: 5, end: 10, durable_end: 10, epochs: &epochs, bounds: Default::default() };
    let mut leader = Leader::new(BrokerIncarnation { broker: 1, ..FOLLOWER }, 0, 10);
    leader.followers.push(Progress { is_fenced: false, last_sent: Some((5, 10)), ..Progress::new(FOLLOWER, 10) });
    leader.on_response(
        Instant::default(),
        FOLLOWER,
        &AppendResponse::Durable(0, start, 10),
        log,
        ReplicationTimeouts::default(),
    );
    test(&mut leader, log);
}

#[test]
fn follower_with_old_log_start_is_not_added_to_isr() {
    for (start, is_behind) in [(3, true), (5, false)] {
        with_follower_from(start, |leader, log| {
            assert_eq!(leader.to_send(Instant::default(), 2, 10, log).is_some(), is_behind);
            assert_eq!(
                leader.isr_change(Instant::default(), 10, log, ReplicationTimeouts::default()).is_none(),
                is_behind
            );
        });
    }
}

#[test]
fn leader_with_storage_errors_hands_over_to_healthy_follower() {
    for (rejects_for, follower_is_full, hands_over) in [(2, false, true), (0, false, false), (2, true, false)] {
        with_follower_from(5, |leader, log| {
            (leader.followers[0].is_in_isr, leader.followers[0].has_storage_error) = (true, follower_is_full);
            let (first, timeouts) = (Instant::default(), ReplicationTimeouts::default());
            [first, first + Duration::from_secs(rejects_for)]
                .into_iter()
                .for_each(|at| leader.on_storage_error(at, log));
            assert_eq!(leader.request_handover(first + Duration::from_secs(3), false, log, timeouts), hands_over);
        });
    }
}

#[test]
fn only_progress_ends_the_pause_of_a_follower_that_was_not_ready() {
    for (error, acknowledged, resumes) in
        [(AppendError::NotReady, 9, true), (AppendError::NotReady, 8, false), (AppendError::Storage, 9, false)]
    {
        with_follower_from(5, |leader, log| {
            let now = Instant::default();
            leader.followers[0].durable_end = Some(8);
            for response in [AppendResponse::Rejected((0, 0), error), AppendResponse::Durable(0, 5, acknowledged)] {
                leader.on_response(now, FOLLOWER, &response, log, ReplicationTimeouts::default());
            }
            assert_eq!(leader.to_send(now, 2, 10, log).is_some(), resumes);
        });
    }
}

#[test]
fn low_watermark_includes_elr_members() {
    with_follower_from(3, |leader, log| {
        assert_eq!(leader.low_watermark(log), 5);
        leader.followers[0].is_in_elr = true;
        assert_eq!(leader.low_watermark(log), 3);
    });
}

/// A leader with the followers 2 and 3 in its ISR, whose own disk takes no time.
struct Partition {
    leader: Leader,
    epochs: LeaderEpochs,
    now: Instant,
    end: i64,
    high_watermark: i64,
}

impl Partition {
    fn new(min_isr: usize) -> Partition {
        let mut epochs = LeaderEpochs::default();
        epochs.assign(0, 0);
        let mut leader = Leader::new(BrokerIncarnation { broker: 1, ..FOLLOWER }, 0, 0);
        leader.min_isr = min_isr;
        leader.is_staying = true;
        for broker in [2, 3] {
            let new = Progress::new(BrokerIncarnation { broker, ..FOLLOWER }, 0);
            leader.followers.push(Progress { is_fenced: false, is_staying: true, is_in_isr: true, ..new });
        }
        Partition { leader, epochs, now: Instant::default(), end: 0, high_watermark: 0 }
    }

    /// Appends a record every 50 ms for up to `ticks` times, while each follower trails by its number of records in
    /// `lags`. Returns the brokers of the first request.
    fn run(&mut self, ticks: u32, lags: [i64; 2]) -> Option<Vec<i32>> {
        let timeouts = ReplicationTimeouts::default();
        let mut lease = LeaderLease::new(Duration::from_secs(2));
        (0..ticks).find_map(|_| {
            self.now = self.now + Duration::from_millis(50);
            self.end += 1;
            let end = self.end;
            let log = LogView { start: 0, end, durable_end: end, epochs: &self.epochs, bounds: Default::default() };
            lease.on_heartbeat_response(self.now, Duration::ZERO);
            for (broker, lag) in [2, 3].into_iter().zip(lags) {
                let peer = BrokerIncarnation { broker, ..FOLLOWER };
                lease.on_keep_alive(self.now, peer);
                if end >= lag {
                    self.leader.on_response(self.now, peer, &AppendResponse::Durable(0, 0, end - lag), log, timeouts);
                }
            }
            self.high_watermark = self.high_watermark.max(self.leader.committable_end(log).unwrap_or(0));
            self.leader.request_handover_if_isolated(self.now, &lease, timeouts.lag, timeouts);
            self.leader.update_all_lag(self.now, log, timeouts);
            let change = self.leader.isr_change(self.now, self.high_watermark, log, timeouts)?;
            Some(change.isr.iter().map(|(broker, _)| *broker).collect())
        })
    }
}

#[test]
fn a_follower_that_always_trails_a_little_joins() {
    let mut partition = Partition::new(2);
    partition.leader.followers[1].is_in_isr = false;
    assert_eq!(partition.run(10, [0, 2]), Some(vec![1, 2, 3]));
    assert!(partition.leader.durable_end_of(3) >= Some(partition.high_watermark));
}

#[test]
fn a_follower_joins_during_a_handover_only_with_the_target() {
    for (min_isr, durable_end, joins) in [(2, 9, false), (2, 10, true), (3, 9, true)] {
        let mut partition = Partition::new(min_isr);
        let Partition { leader, epochs, now, .. } = &mut partition;
        let log = LogView { start: 0, end: 10, durable_end: 10, epochs, bounds: Default::default() };
        let timeouts = ReplicationTimeouts::default();
        let mut lease = LeaderLease::new(Duration::from_secs(2));
        lease.on_heartbeat_response(*now, Duration::ZERO);
        leader.followers[0].durable_end = Some(5);
        leader.followers[1].durable_end = Some(durable_end);
        leader.followers[1].is_in_isr = false;
        leader.handover = Some(Handover::new(*now, 2, HandoverKind::Required));
        assert_eq!(leader.advance_handover(*now, &lease, log, timeouts), None);
        assert_eq!(leader.write_mode(1), crate::WriteMode::Paused);
        assert_eq!(leader.isr_change(*now, 5, log, timeouts).is_some(), joins);
    }
}

#[test]
fn a_follower_that_trails_far_delays_no_commit() {
    let mut partition = Partition::new(2);
    partition.leader.followers[1].is_in_isr = false;
    for _ in 0..100 {
        assert_eq!(partition.run(1, [0, 10]), None);
        assert_eq!(partition.high_watermark, partition.end);
    }
}

#[test]
fn a_degraded_or_slow_follower_leaves_only_an_isr_that_can_spare_it() {
    for (min_isr, other_stays, leaves) in [(1, true, true), (2, true, true), (3, true, false), (1, false, false)] {
        for (is_degraded, lag) in [(true, 0), (false, 4)] {
            let mut partition = Partition::new(min_isr);
            partition.leader.followers[0].is_staying = other_stays;
            partition.leader.followers[1].is_unwanted = is_degraded;
            assert_eq!(partition.run(300, [0, lag]), leaves.then(|| vec![1, 2]));
        }
    }
}

#[test]
fn a_degraded_follower_replaces_one_that_is_overdue() {
    let mut partition = Partition::new(2);
    partition.leader.followers[1].is_in_isr = false;
    partition.leader.followers[1].is_unwanted = true;
    assert_eq!(partition.run(300, [0, 4]), None);
    assert_eq!(partition.run(110, [i64::MAX, 4]), Some(vec![1, 3]));
}

#[test]
fn a_leader_whose_data_reaches_no_follower_hands_over_before_it_shrinks() {
    for (has_reconnected, requested) in [(true, vec![2, 3]), (false, vec![1])] {
        let mut partition = Partition::new(1);
        partition.leader.followers.iter_mut().for_each(|it| it.has_reconnected = has_reconnected);
        assert_eq!(partition.run(110, [i64::MAX; 2]), Some(requested));
    }
}

#[test]
fn a_follower_that_cannot_store_its_backlog_is_not_returning() {
    for (has_storage_error, backlog) in [(false, Backlog::Returning), (true, Backlog::Other)] {
        let mut partition = Partition::new(2);
        partition.leader.followers[1].is_in_isr = false;
        partition.leader.followers[1].has_storage_error = has_storage_error;
        assert_eq!(partition.leader.backlog_of(partition.now, 3), Some(backlog));
    }
}

/// Runs `test` with the leader of a relaxed partition. Broker 2 is in the ISR, and has received the offsets up to 10.
/// Broker 3 is outside. Both have flushed up to 8, which is the high watermark.
fn with_receipts(test: impl FnOnce(&mut Leader, LogView<'_>)) {
    let mut epochs = LeaderEpochs::default();
    epochs.assign(0, 0);
    let log = LogView { start: 0, end: 12, durable_end: 8, epochs: &epochs, bounds: Default::default() };
    let mut leader = Leader::new(BrokerIncarnation { broker: 1, ..FOLLOWER }, 0, 0);
    leader.min_isr = 2;
    leader.uses_receipts = true;
    for (broker, received_end) in [(2, 10), (3, 8)] {
        let mut progress = Progress::new(BrokerIncarnation { broker, ..FOLLOWER }, 12);
        progress.update_lag(Instant::default(), 0);
        leader.followers.push(Progress { is_fenced: false, is_in_isr: broker == 2, ..progress });
        receive(&mut leader, broker, received_end, log);
    }
    assert_eq!(leader.acknowledged_end(log), 10);
    test(&mut leader, log);
}

fn receive(leader: &mut Leader, broker: i32, received_end: i64, log: LogView<'_>) {
    let peer = BrokerIncarnation { broker, ..FOLLOWER };
    let receipt = AppendResponse::Receipt(0, 0, 8, received_end);
    leader.on_response(Instant::default(), peer, &receipt, log, ReplicationTimeouts::default());
    leader.advance_acknowledged_end(log);
}

#[test]
fn a_follower_joins_only_with_the_acknowledged_records() {
    with_receipts(|leader, log| {
        let isr_change = |leader: &mut Leader| leader.isr_change(Instant::default(), 8, log, Default::default());
        assert_eq!(isr_change(leader), None);
        assert!(leader.followers[1].trial.is_running());
        receive(leader, 2, 12, log);
        assert_eq!(leader.acknowledged_end(log), 10, "the end neither falls nor passes a follower on trial");
        receive(leader, 3, 10, log);
        assert_eq!(isr_change(leader).map(|change| change.isr.len()), Some(3));
    });
}

#[test]
fn receipts_do_not_count_below_the_minimum_isr_size() {
    with_receipts(|leader, log| {
        leader.min_isr = 3;
        receive(leader, 2, 12, log);
        assert_eq!(leader.acknowledged_end(log), 10);
    });
}

#[cfg(feature = "planted")]
#[test]
fn a_planted_join_at_the_high_watermark_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::JoinAtHighWatermark));
    assert!(std::panic::catch_unwind(a_follower_joins_only_with_the_acknowledged_records).is_err());
}
