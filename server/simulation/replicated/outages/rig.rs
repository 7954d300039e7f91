//! Four idle brokers, and the steps that take one partition below its minimum ISR size. Broker 1 is the only controller.

use std::ops::Range;
use std::sync::Arc;

use engine::node::BypassPolicy;
use engine_metadata::MetadataImage;
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::Class;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use testkit::{Fetch, TestRng};
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::messages::produce::ProduceRequest;
use wire::protocol::{ErrorCode, Records, Request};
use wire::record::batches;

use crate::clients::error;
use crate::cluster::{Broker, BrokerOptions};
use crate::connection::Connection;
use crate::replicated::atomic::Writer;
use crate::replicated::known::Topic;
use crate::replicated::load::{self, Clients};
use crate::replicated::nemesis::Nemesis;
use crate::replicated::scripted::{ScenarioClient, TOPIC_RESOURCE};
use crate::replicated::{addresses, broker_options, cluster_of, ms};

pub(super) const LATEST: i64 = -1;
pub(super) const MAX_WAIT_MS: i32 = 500;
/// The pause after each produced batch.
pub(super) const PAUSE_MS: u64 = 200;

pub(in crate::replicated) struct Outage<'a> {
    pub client: ScenarioClient<'a>,
}

/// One partition of a Fetch response.
pub(super) struct Fetched {
    pub error: ErrorCode,
    /// The offsets of the records and markers.
    pub offsets: Vec<i64>,
    pub high_watermark: i64,
    pub stable_end: i64,
}

/// Runs `test` on a partition whose minimum ISR size is the number of its `replicas`. The first replica leads.
pub(in crate::replicated) fn with_outage(topic: Topic, replicas: &'static [i32], test: impl FnOnce(&Outage<'_>)) {
    crate::init_logging();
    let mut rng = TestRng::new(1, 0);
    let options = |_| BrokerOptions {
        journal_bytes: 32 << 20,
        memory_bytes: 32 << 20,
        journal_bypass: BypassPolicy::Off,
        ..broker_options(&mut rng)
    };
    let cluster = cluster_of(World::new(1, Faults::none()), (0..4).map(options).collect());
    cluster.form_cluster(1);
    let clients = Clients::new(1, addresses(&cluster), &[topic], (3, 3), &mut rng);
    clients.runs_admin.set(false);
    clients.stop();
    Nemesis::new(&cluster, &clients, rng).begin();
    let outage = Outage { client: ScenarioClient { cluster: &cluster, clients: &clients, partition_id: (topic, 0) } };
    outage.client.move_to(replicas, replicas.len());
    outage.set_min_isr(["1", "2", "3"][replicas.len() - 1]);
    test(&outage);
}

impl Outage<'_> {
    fn topic(&self) -> &'static str {
        self.client.partition_id.0.name()
    }

    pub(super) fn broker(&self, id: i32) -> &Broker {
        &self.client.cluster.brokers()[id as usize - 1]
    }

    pub(in crate::replicated) fn run_for(&self, milliseconds: u64) {
        self.client.cluster.world.run_for(ms(milliseconds));
    }

    fn wait_for(&self, event: &str, condition: impl FnMut() -> bool) {
        assert!(self.client.cluster.world.run_until(ms(60_000), condition), "no {event}: {:?}", self.state());
    }

    pub(super) fn image(&self) -> Arc<MetadataImage> {
        self.broker(1).image().expect("the controller is running")
    }

    fn state(&self) -> PartitionState {
        self.image().topic(self.topic()).expect("the topic exists").partitions[0].clone()
    }

    /// Waits until the partition has a leader and exactly these ISR members.
    pub(super) fn wait_for_isr(&self, members: &[i32]) {
        self.wait_for("change of the ISR", || {
            let PartitionState { leader, isr, .. } = self.state();
            isr.contains(&leader) && isr.len() == members.len() && members.iter().all(|id| isr.contains(id))
        });
        self.run_for(1_000);
    }

    pub(super) fn set_min_isr(&self, size: &'static str) {
        self.client.set_config(TOPIC_RESOURCE, self.topic(), "min.insync.replicas", size);
    }

    pub(super) fn keep_records_in_journal(&self) {
        self.client.set_config(TOPIC_RESOURCE, self.topic(), "segment.ms", "3600000");
    }

    pub(super) fn kill(&self, id: i32) {
        self.client.kill(self.broker(id));
        self.client.cluster.world.end_gray_faults(self.broker(id).broker);
    }

    pub(in crate::replicated) fn start(&self, id: i32) {
        self.broker(id).start(2, false);
        self.wait_for("start", || self.broker(id).is_ready());
    }

    /// Restarts the only ISR member after a crash, or else after a clean stop.
    pub(super) fn restart(&self, id: i32, crash: Option<CrashKind>) {
        let world = &self.client.cluster.world;
        let broker = self.broker(id);
        match crash {
            Some(kind) => world.crash(broker.broker, kind),
            None => world.stop(broker.broker),
        }
        self.wait_for("stop", || !broker.is_running());
        self.start(id);
        self.wait_for_isr(&[id]);
    }

    pub(super) fn call<R: Request<'static> + 'static>(
        &self,
        id: i32,
        request: R,
        version: i16,
    ) -> R::Response<'static> {
        let cluster = self.client.cluster;
        let address = self.broker(id).address;
        cluster.world.block_on(cluster.clients, move |io| async move {
            Connection::connect(&io, address, "outage").await.call(&request, version).await
        })
    }

    /// Commits one batch with these values.
    pub(in crate::replicated) fn produce(&self, values: Range<u64>) {
        self.client.produce(values.map(|value| (0, Some(value))).collect());
        self.run_for(PAUSE_MS);
    }

    /// Commits 30 values of one key, of which compaction removes most.
    pub(super) fn overwrite_one_key(&self) {
        (0..30).for_each(|value| self.produce(value..value + 1));
        self.run_for(2_000);
    }

    pub(super) fn produce_without_response(&self, value: u64) {
        let cluster = self.client.cluster;
        let partition_id = self.client.partition_id;
        let address = self.broker(self.state().leader).address;
        cluster.world.block_on(cluster.clients, move |io| async move {
            let batch = load::batch_of(&io, &[(0, Some(value))], (-1, -1, -1), false);
            let request = ProduceRequest { acks: 0, ..load::produce_request(partition_id, batch) };
            let mut connection = Connection::connect(&io, address, "outage").await;
            connection.send(&request, 11).await.expect("the leader is running");
            io.sleep(ms(100)).await;
        });
    }

    /// Kills the leader, broker 2, when only broker 3 has flushed a further record.
    pub(in crate::replicated) fn fail_over_with_uncommitted_record(&self) {
        self.client.cluster.world.hang_disks(self.broker(2).broker, ms(1_000));
        self.produce_without_response(0);
        self.kill(2);
        self.wait_for_isr(&[3]);
    }

    /// Writes two transactions of three records each. Kills `follower` before it has flushed the second marker.
    pub(super) fn leave_marker_uncommitted(&self, follower: i32) {
        let ScenarioClient { cluster, clients, partition_id } = self.client;
        let begin = |number| {
            let clients = clients.clone();
            let writer = move |io| Writer::new(clients.router(io, 0), partition_id.0, number).leave_open();
            cluster.world.block_on(cluster.clients, writer)
        };
        let commit = |writer: Writer| {
            cluster.world.io(cluster.clients, 0).spawn(Class::Foreground, writer.finish(true));
            self.run_for(PAUSE_MS);
        };
        commit(begin(0));
        // The coordinator must not wait for the follower.
        let others = Vec::from_iter((1..=4).filter(|id| *id != follower));
        let on_others = |partition_index| ReassignablePartition { partition_index, replicas: Some(others.clone()) };
        let partitions = (0..2).map(on_others).collect();
        let topics = vec![ReassignableTopic { name: "__transaction_state".into(), partitions }];
        self.call(1, AlterPartitionReassignmentsRequest { topics, ..Default::default() }, 1);
        self.run_for(3_000);
        let second = begin(2);
        self.run_for(PAUSE_MS);
        cluster.world.hang_disks(self.broker(follower).broker, ms(1_000));
        commit(second);
        self.kill(follower);
    }

    pub(super) fn fetch(&self, offset: i64, read_committed: bool) -> Fetched {
        let request = Fetch::topic(self.topic())
            .partition(0, offset)
            .wait_for(1, MAX_WAIT_MS)
            .isolation_level(read_committed.into())
            .build();
        let response = self.call(self.state().leader, request, 12);
        let data = &response.responses[0].partitions[0];
        let bytes: Vec<u8> = data.records.iter().flat_map(Records::slices).flatten().copied().collect();
        let stored = batches(&bytes).map(|batch| batch.expect("the batch is complete"));
        let offsets = stored.filter(|it| it.record_count() > 0).flat_map(|it| it.base_offset()..=it.last_offset());
        Fetched {
            error: error(data.error_code),
            offsets: offsets.collect(),
            high_watermark: data.high_watermark,
            stable_end: data.last_stable_offset,
        }
    }

    /// Checks that a fetch at `offset` takes its whole time, and returns neither an error nor records.
    pub(super) fn assert_fetch_waits(&self, offset: i64) {
        let world = &self.client.cluster.world;
        let began = world.now();
        let Fetched { error, offsets, .. } = self.fetch(offset, false);
        assert_eq!((error, offsets), (ErrorCode::None, vec![]), "at offset {offset}");
        assert!(world.now().since(began) >= ms(MAX_WAIT_MS as u64), "the fetch at offset {offset} has not waited");
    }

    pub(super) fn list_offset(&self, timestamp: i64) -> Result<i64, ErrorCode> {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: self.topic().into(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let response = self.call(self.state().leader, request, 8);
        let listed = &response.topics[0].partitions[0];
        if listed.error_code == 0 { Ok(listed.offset) } else { Err(error(listed.error_code)) }
    }
}
