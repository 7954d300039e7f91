//! Large requests, replies and failovers must not disturb heartbeats or Raft.

use engine_control::controller::elections::ElectionType;
use engine_runtime::link::field::Field;
use engine_runtime::link::frame;
use engine_runtime::version::Version;

use super::*;

const BYTES_PER_SECOND: u64 = 4_000_000;

/// Creates the most topics that one request may. With `validate_only`, each has a long config, which the reply repeats.
fn create_many_topics(validate_only: bool) -> ControllerRequest {
    let config = ("leader.replication.throttled.replicas".to_owned(), Some("0:1,".repeat(600) + "0:1"));
    let topic = |number| NewTopic {
        name: format!("{number:0249}"),
        partitions: 1,
        replication_factor: 1,
        configs: validate_only.then(|| config.clone()).into_iter().collect(),
        ..NewTopic::default()
    };
    ControllerRequest::CreateTopics { topics: (0..10_000).map(topic).collect(), validate_only }
}

fn encoded_bytes(value: &impl Field) -> u64 {
    let chunks =
        frame::encode(&Sender::default(), Version::LATEST, value).expect("the latest version has every message");
    chunks.iter().map(|chunk| chunk.len() as u64).sum()
}

impl Cluster {
    /// Starts three voters and one node without a vote. Returns the cluster and its active controller.
    fn with_slow_links(seed: u64, bytes_per_second: u64) -> (Cluster, usize) {
        let mut cluster = Cluster { listed: 3, ..Cluster::new(seed, 4, Faults::none()) };
        (0..4).for_each(|id| cluster.start(id));
        cluster.wait_for("a cluster", ms(3_000), Cluster::is_healthy);
        cluster.run_for(ms(1_000));
        for (from, to) in cluster.nodes.iter().flat_map(|from| cluster.nodes.iter().map(move |to| (from, to))) {
            cluster.world.limit_bandwidth(from.machine, to.machine, bytes_per_second);
        }
        let active = cluster.active().expect("a healthy cluster has an active controller");
        (cluster, active)
    }

    fn term(&self, id: usize) -> u64 {
        match self.reply(id, ControllerRequest::DescribeQuorum) {
            ControllerReply::DescribeQuorum(Ok(Some(state))) => state.term,
            other => panic!("{other:?}"),
        }
    }

    /// Runs `load`, and asserts that it fences no broker and causes no election.
    fn assert_undisturbed_by(&self, active: usize, load: impl FnOnce()) {
        let (term, offset) = (self.term(active), self.nodes[active].member.image().offset);
        load();
        self.run_for(ms(3_000));
        for image in self.images.borrow().range(offset..).map(|(_, image)| image) {
            let fenced: Vec<_> = image.brokers.keys().filter(|id| image.is_fenced(**id)).collect();
            assert!(fenced.is_empty(), "brokers {fenced:?} were fenced");
        }
        assert_eq!(self.term(active), term, "the voters held an election");
    }

    /// Sends `request` through all nodes except `active` at once, and returns one reply and the time until the last.
    /// Meanwhile each of those nodes must be able to commit a change.
    fn exchange_with_others(&self, active: usize, request: &ControllerRequest) -> (ControllerReply, Duration) {
        let (others, began) = ((0..self.nodes.len()).filter(|id| *id != active), self.world.now());
        let replies: Vec<_> = others.clone().map(|id| self.send(id, request.clone())).collect();
        while replies.iter().any(|reply| reply.borrow().is_none()) {
            let blocks: Vec<_> =
                others.clone().map(|id| self.send(id, ControllerRequest::AllocateProducerIds { count: 1 })).collect();
            self.wait_for("producer ids", ms(1_000), |_| blocks.iter().all(|block| block.borrow().is_some()));
            self.run_for(ms(50));
        }
        (replies[0].take().expect("all replies have arrived"), self.world.now().since(began))
    }
}

/// Asserts that `took` leaves no time to have sent `bytes` twice.
fn assert_sent_once(bytes: u64, took: Duration) {
    assert!(bytes >= 26_000_000, "only {bytes} bytes were sent");
    assert!(took < ms(1_000 * bytes / BYTES_PER_SECOND + 2_000), "sending {bytes} bytes took {took:?}");
}

#[test]
#[ignore = "long"]
fn large_reply_over_a_slow_link_fences_no_broker() {
    let (cluster, active) = Cluster::with_slow_links(1, BYTES_PER_SECOND);
    cluster.assert_undisturbed_by(active, || {
        let request = create_many_topics(true);
        let (reply, took) = cluster.exchange_with_others(active, &request);
        assert_sent_once(encoded_bytes(&reply), took - ms(1_000 * encoded_bytes(&request) / BYTES_PER_SECOND));
    });
}

#[test]
#[ignore = "long"]
fn large_request_over_a_slow_link_fences_no_broker() {
    let (cluster, active) = Cluster::with_slow_links(1, BYTES_PER_SECOND);
    let partitions = vec![("x".repeat(26_000), 0); 1_000];
    let request = ControllerRequest::ElectLeaders { kind: ElectionType::Preferred, partitions };
    cluster.assert_undisturbed_by(active, || {
        let (_, took) = cluster.exchange_with_others(active, &request);
        assert_sent_once(encoded_bytes(&request), took);
        // No second copy is ahead of the next request.
        let next = cluster.send(3, ControllerRequest::DescribeQuorum);
        cluster.wait_for("the next reply", ms(500), |_| next.borrow().is_some());
    });
}

/// The voters get the entry from Raft. The other node gets it from the log or, with an even seed, in a snapshot.
#[test]
#[ignore = "long"]
fn large_entry_over_a_slow_link_causes_no_election() {
    for seed in [1, 2] {
        let (cluster, active) = Cluster::with_slow_links(seed, BYTES_PER_SECOND / 3);
        cluster.assert_undisturbed_by(active, || {
            cluster.reply(active, create_many_topics(false));
            cluster.wait_for("the topics", ms(10_000), |it| {
                it.nodes.iter().all(|node| node.member.image().partition_count == 10_000)
            });
        });
    }
}

/// The failover has more records than one entry can hold, and the controller is paused in the middle of it.
#[test]
#[ignore = "long"]
fn failover_of_300_000_partitions_survives_a_controller_change() {
    let mut cluster = Cluster::new(1, 5, Faults::none());
    (0..5).for_each(|id| cluster.start(id));
    cluster.wait_for("a cluster", ms(3_000), Cluster::is_healthy);
    let active = cluster.active().expect("a healthy cluster has an active controller");
    let [leader, follower] = [1, 2].map(|step| (active + step) % 5);
    for number in 0..30 {
        let topic = NewTopic {
            name: format!("t{number}"),
            partitions: -1,
            replication_factor: -1,
            assignments: (0..10_000).map(|index| (index, vec![leader as i32, follower as i32])).collect(),
            configs: Vec::new(),
        };
        cluster.reply(active, ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false });
    }
    let moved = || {
        let image = cluster.nodes[follower].member.image();
        image.topics.values().flat_map(|topic| &topic.partitions).filter(|it| it.leader == follower as i32).count()
    };
    cluster.world.crash(cluster.nodes[leader].machine, CrashKind::Kill);
    assert!(cluster.world.run_until(ms(1_000), || cluster.nodes[follower].member.image().is_fenced(leader as i32)));
    cluster.world.pause(cluster.nodes[active].machine, ms(10_000));
    cluster.world.run_for(ms(300));
    assert!((1..100_000).contains(&moved()));
    cluster.world.run_for(ms(3_000));
    assert_eq!(moved(), 300_000);
}
