//! Tests a controller and its brokers using the engine's real state machines and frame encoding.
//!
//! The quorum is reduced to one sequence of images, and a log to a list of numbers. `nemesis` injects random faults,
//! `scenarios` covers cases that random runs rarely reach, and `checker` verifies a partition's invariants after every
//! event that affects it.

mod broker;
mod checker;
mod disk;
mod nemesis;
mod net;
mod quorum;
mod scenarios;
mod split;

use std::time::Duration;

use broker::Broker;
use checker::Checker;
use engine_control::controller::{ControllerReply, ControllerRequest, NewTopic};
use engine_metadata::MetadataImage;
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::Instant;
use engine_storage::log::PartitionId;
use net::{CONTROLLER, Net};
use quorum::Quorum;

use crate::cluster::ms;

const TOPIC: &str = "t";
const TICK: Duration = Duration::from_millis(5);

/// Returns the partitions of the test topic in `image`.
fn partitions(image: &MetadataImage) -> impl Iterator<Item = (PartitionId, &PartitionState)> {
    let topic = image.topic(TOPIC).into_iter();
    topic.flat_map(|topic| (0..).map(|partition| PartitionId { topic_id: topic.id, partition }).zip(&topic.partitions))
}

struct Cluster {
    net: Net,
    quorum: Quorum,
    /// The brokers, indexed by broker id minus 1.
    brokers: Vec<Broker>,
    checker: Checker,
}

impl Cluster {
    /// Starts `brokers` brokers and creates a topic with one partition per assignment in `replicas`.
    fn new(seed: u64, brokers: i32, replicas: &[Vec<i32>], min_insync_replicas: u64) -> Cluster {
        let mut net = Net::new(seed);
        let brokers = (1..=brokers).map(|id| Broker::new(id, replicas.len(), &mut net)).collect();
        let mut cluster = Cluster { quorum: Quorum::new(&mut net), net, brokers, checker: Checker::default() };
        cluster.ids().for_each(|id| cluster.start(id));
        cluster.wait_for("brokers", ms(1_000), |it| it.ids().all(|id| !it.quorum.image().is_fenced(id)));
        let topic = NewTopic {
            name: TOPIC.to_owned(),
            partitions: -1,
            replication_factor: -1,
            assignments: (0..).zip(replicas.iter().cloned()).collect(),
            configs: vec![("min.insync.replicas".to_owned(), Some(min_insync_replicas.to_string()))],
        };
        cluster.admin_request(ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false });
        assert_eq!(partitions(cluster.quorum.image()).count(), replicas.len());
        cluster.wait_for("the topic", ms(1_000), Cluster::is_healthy);
        cluster
    }

    fn ids(&self) -> impl Iterator<Item = i32> + use<> {
        1..=self.brokers.len() as i32
    }

    fn now(&self) -> Instant {
        self.net.now
    }

    fn broker(&self, id: i32) -> &Broker {
        &self.brokers[id as usize - 1]
    }

    fn broker_mut(&mut self, id: i32) -> &mut Broker {
        &mut self.brokers[id as usize - 1]
    }

    fn state(&self, partition: usize) -> &PartitionState {
        partitions(self.quorum.image()).nth(partition).expect("the partition exists").1
    }

    fn start(&mut self, id: i32) {
        self.brokers[id as usize - 1].start(&mut self.net, &mut self.checker);
    }

    /// Crashes a broker. Its logs keep all durable records and a random prefix of the rest.
    fn crash(&mut self, id: i32) {
        self.brokers[id as usize - 1].crash(&mut self.net);
    }

    /// Reports to the controller that connections to broker `id` are refused.
    fn report_connection_refused(&mut self, id: i32) {
        self.quorum.on_refused(id);
    }

    /// Produces one record to broker `id`. Returns true if the broker considers itself leader and appends it.
    fn produce(&mut self, id: i32, partition: usize) -> bool {
        self.brokers[id as usize - 1].produce(partition, &mut self.net, &mut self.checker)
    }

    /// Sends an admin request to the controller and checks the invariants after each of its entries.
    fn admin_request(&mut self, request: ControllerRequest) -> ControllerReply {
        loop {
            let reply = self.quorum.decide(&request, &mut self.net);
            self.checker.check(self.quorum.image(), &self.brokers);
            match reply {
                Some(reply) => return reply,
                None => self.tick(),
            }
        }
    }

    fn tick(&mut self) {
        self.net.now = self.net.now + TICK;
        while let Some(envelope) = self.net.next_due() {
            match envelope.to {
                CONTROLLER => self.quorum.receive(envelope, &mut self.net),
                id => self.brokers[id as usize - 1].receive(envelope, &mut self.net, &mut self.checker),
            }
            self.checker.check(self.quorum.image(), &self.brokers);
        }
        self.quorum.tick(&mut self.net);
        for broker in &mut self.brokers {
            broker.tick(&mut self.net, &mut self.checker);
        }
        self.checker.check(self.quorum.image(), &self.brokers);
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now() + duration;
        while self.now() < end {
            self.tick();
        }
    }

    /// Runs until `condition` holds and returns the elapsed time. Panics after `max`.
    fn wait_for(&mut self, description: &str, max: Duration, condition: impl Fn(&Cluster) -> bool) -> Duration {
        let began = self.now();
        while !condition(self) {
            let states = || partitions(self.quorum.image()).collect::<Vec<_>>();
            assert!(self.now().since(began) < max, "timed out waiting for {description}: {:?}", states());
            self.tick();
        }
        self.now().since(began)
    }

    /// Returns true if every replica is in sync and exposes its leader's entire log to consumers.
    fn is_healthy(&self) -> bool {
        partitions(self.quorum.image()).enumerate().all(|(partition, (_, state))| {
            let end = || self.broker(state.leader).disk.logs[partition].end();
            let is_fully_visible = |id: &i32| self.broker(*id).visible_end(partition) == Some(end());
            let leads =
                || self.broker(state.leader).replica(partition).is_some_and(|it| it.epoch() == state.leader_epoch);
            let is_unfenced = |id: &i32| !self.quorum.image().is_fenced(*id);
            state.replicas.iter().all(|id| state.isr.contains(id) && is_unfenced(id))
                && leads()
                && state.replicas.iter().all(is_fully_visible)
        })
    }
}
