//! Tests multi-partition transactions and their coordinators under random crashes.
//!
//! Clients begin transactions, write, and then commit, abort or disappear. A committed transaction must be fully
//! visible, any other must be invisible, and no transaction may stay open past its timeout.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine::node::{Core, NodeConfig};
use engine_control::controller::{ControllerRequest, NewTopic};
use engine_coordinator::transaction::{TransactionReply, TransactionRequest};
use engine_coordinator::{Producer, TRANSACTION_TOPIC, partition_of};
use engine_runtime::io::local::Notify;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::io::{Class, Io};
use engine_storage::shard::message::{
    ListOffset, PartitionId, Produce, ProducePart, Read, ReadFrom, Reply, Request, Verification, VerificationGuard,
    VerifyTransaction,
};
use wire::protocol::ErrorCode;
use wire::record::BatchBuilder;

use crate::node::broker::{send_batches, verify_transaction};
use crate::node::committed::consume_committed;
use crate::node::test_node::TestNode;

const PARTITIONS: i32 = 4;
const COORDINATORS: i32 = 3;
const CLIENTS: u64 = 4;
const TIMEOUT_MS: i32 = 3000;

/// A transaction's outcome as its client knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TxnOutcome {
    /// The client got no successful EndTxn response.
    Unknown,
    Committed,
    Aborted,
}

#[derive(Default)]
struct History {
    /// Each transaction's outcome and written values, by transaction number.
    transactions: BTreeMap<u64, (TxnOutcome, BTreeSet<String>)>,
    last_id: i64,
}

type Shared = Rc<RefCell<History>>;

struct Client {
    io: Io,
    core: Core,
    history: Shared,
    /// The transactional id.
    name: String,
    bumps_epoch: bool,
}

impl Client {
    async fn coordinate(&self, request: TransactionRequest) -> Result<TransactionReply, ErrorCode> {
        let topic_id = self.core.image().topic(TRANSACTION_TOPIC).ok_or(ErrorCode::NotCoordinator)?.id;
        let id = PartitionId { topic_id, partition: partition_of(&self.name, COORDINATORS as usize) };
        let request = Request::Coordinate(id, engine_coordinator::Request::Transaction(request));
        match self.core.request(self.core.shard_of(id), request).await {
            Some(Reply::Coordinate(engine_coordinator::Reply::Transaction(reply))) => Ok(reply),
            Some(Reply::Coordinate(engine_coordinator::Reply::Rejected(error))) => Err(error),
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    async fn producer(&self, request: TransactionRequest) -> Result<Producer, ErrorCode> {
        self.coordinate(request).await.map(|reply| match reply {
            TransactionReply::Producer(producer) => producer,
            other => panic!("unexpected reply: {other:?}"),
        })
    }

    async fn init(&self) -> Producer {
        loop {
            self.history.borrow_mut().last_id += 1;
            let spare_id = self.history.borrow().last_id;
            let transactional_id = self.name.clone();
            let init = TransactionRequest::InitProducerId {
                transactional_id,
                timeout_ms: TIMEOUT_MS,
                expected: None,
                spare_id,
            };
            match self.producer(init).await {
                Ok(producer) => return producer,
                Err(_) => self.io.sleep(Duration::from_millis(20)).await,
            }
        }
    }

    fn partition(&self, index: i32) -> PartitionId {
        PartitionId { topic_id: self.core.image().topic("t").expect("the topic exists").id, partition: index }
    }

    /// Adds a partition to the transaction and returns the verification guard, if one is needed. With transaction
    /// version 1, the client adds the partition and the broker verifies it. With version 2, the broker adds it.
    async fn guard(
        &self,
        producer: Producer,
        sequence: i32,
        index: i32,
    ) -> Result<Option<VerificationGuard>, ErrorCode> {
        if !self.bumps_epoch {
            self.add(producer, index, false).await?;
        }
        let id = self.partition(index);
        let Producer { id: producer_id, epoch } = producer;
        let wanted =
            VerifyTransaction { id, producer_id, epoch, first_sequence: sequence, bumps_epoch: self.bumps_epoch };
        let verified = verify_transaction(&self.core, wanted).await.expect("a running node replies");
        let Verification::NeedsCoordinator(guard) = verified? else { return Ok(None) };
        self.add(producer, index, !self.bumps_epoch).await?;
        Ok(Some(guard))
    }

    async fn add(&self, producer: Producer, index: i32, verify_only: bool) -> Result<(), ErrorCode> {
        for _ in 0..50 {
            let add = TransactionRequest::AddPartitions {
                transactional_id: self.name.clone(),
                producer,
                partitions: [("t".to_owned(), [index].into())].into(),
                bumps_epoch: self.bumps_epoch,
                verify_only,
            };
            match self.coordinate(add).await {
                Ok(TransactionReply::Partitions(results)) if results[0].2 == ErrorCode::None => return Ok(()),
                Ok(TransactionReply::Partitions(results)) => return Err(results[0].2),
                Err(ErrorCode::ConcurrentTransactions) => self.io.sleep(Duration::from_millis(5)).await,
                Err(error) => return Err(error),
                other => panic!("unexpected reply: {other:?}"),
            }
        }
        Err(ErrorCode::ConcurrentTransactions)
    }

    async fn write(&self, producer: Producer, sequence: i32, index: i32, value: &str) -> Result<(), ErrorCode> {
        let guard = self.guard(producer, sequence, index).await?;
        let mut batch = BatchBuilder::new().producer(producer.id, producer.epoch, sequence).transactional(true);
        batch.append(self.io.wall_clock_ms(), None, Some(value.as_bytes()), &[]);
        let part = ProducePart { id: self.partition(index), records: batch.finish().into(), guard };
        let deadline = self.io.now() + Duration::from_secs(10);
        let produce = Produce {
            acks: -1,
            version: 12,
            origin: (0, 0),
            sent_at: Default::default(),
            deadline,
            parts: [part].into(),
        };
        let results = send_batches(&self.core, produce, &Notify::default()).results().await;
        assert_ne!(results[0].error, ErrorCode::InvalidTxnState, "{} was verified for {value}", self.name);
        if results[0].error == ErrorCode::None { Ok(()) } else { Err(results[0].error) }
    }

    async fn run(self) {
        loop {
            let mut producer = self.init().await;
            let mut sequences = [0; PARTITIONS as usize];
            while let Ok(next) = self.transaction(producer, &mut sequences).await {
                if next != producer {
                    sequences = [0; PARTITIONS as usize];
                }
                producer = next;
            }
        }
    }

    async fn transaction(
        &self,
        producer: Producer,
        sequences: &mut [i32; PARTITIONS as usize],
    ) -> Result<Producer, ErrorCode> {
        let number = self.history.borrow().transactions.len() as u64;
        self.history.borrow_mut().transactions.insert(number, (TxnOutcome::Unknown, BTreeSet::new()));
        for record in 0..1 + self.io.random_u64() % 4 {
            let index = (self.io.random_u64() % PARTITIONS as u64) as i32;
            let value = format!("{number}/{record}/{index}");
            self.history
                .borrow_mut()
                .transactions
                .get_mut(&number)
                .expect("the transaction is in the history")
                .1
                .insert(value.clone());
            self.write(producer, sequences[index as usize], index, &value).await?;
            sequences[index as usize] += 1;
        }
        match self.io.random_u64() % 12 {
            // Stall past the transaction timeout and then continue. The coordinator must fence the producer.
            0 => self.io.sleep(Duration::from_millis(TIMEOUT_MS as u64 * 3)).await,
            // Restart without ending the transaction.
            1 => return Err(ErrorCode::UnknownServerError),
            _ => {}
        }
        let committed = !self.io.random_u64().is_multiple_of(3);
        let end = || TransactionRequest::End {
            transactional_id: self.name.clone(),
            producer,
            committed,
            bumps_epoch: self.bumps_epoch,
            spare_id: -1,
        };
        // Simulate lost responses: a retry must get the same result.
        let mut result = self.producer(end()).await;
        while result.is_ok() && self.io.random_u64().is_multiple_of(4)
            || result == Err(ErrorCode::ConcurrentTransactions)
        {
            self.io.sleep(Duration::from_millis(3)).await;
            result = self.producer(end()).await;
        }
        let next = result?;
        let outcome = if committed { TxnOutcome::Committed } else { TxnOutcome::Aborted };
        self.history.borrow_mut().transactions.get_mut(&number).expect("the transaction is in the history").0 = outcome;
        Ok(next)
    }
}

fn start_node(world: &World, node: NodeId, history: &Shared, shards: usize, clients: bool) -> TestNode {
    let config = NodeConfig { snapshot_after_bytes: Some(2_000), ..TestNode::config(shards) };
    let history = history.clone();
    TestNode::start(world, node, config, move |core| {
        let history = history.clone();
        async move {
            make_topics(&core).await;
            for number in (0..CLIENTS).filter(|_| clients) {
                let (io, name) = (core.io().clone(), format!("client-{number}"));
                let (core, history) = (core.clone(), history.clone());
                let client = Client { io: io.clone(), core, history, name, bumps_epoch: number % 2 == 0 };
                io.spawn(Class::Foreground, client.run());
            }
        }
    })
}

async fn make_topics(core: &Core) {
    let topic = |name: &str, partitions| NewTopic {
        name: name.into(),
        partitions,
        replication_factor: 1,
        ..NewTopic::default()
    };
    let topics = vec![topic(TRANSACTION_TOPIC, COORDINATORS), topic("t", PARTITIONS)];
    core.controller(ControllerRequest::CreateTopics { topics, validate_only: false }).await;
}

async fn ends(core: &Core, id: PartitionId) -> (i64, i64) {
    let part = |read_committed| ListOffset {
        id,
        current_leader_epoch: -1,
        timestamp: -1,
        read_committed,
        allow_follower: false,
    };
    let request = Request::ListOffsets(vec![part(true), part(false)]);
    let Some(Reply::ListOffsets(listed)) = core.request(core.shard_of(id), request).await else {
        panic!("a running node replies");
    };
    (listed[0].offset, listed[1].offset)
}

async fn read_committed(core: Core) -> BTreeSet<String> {
    let topic_id = core.image().topic("t").expect("the topic exists").id;
    let mut all = BTreeSet::new();
    for partition in 0..PARTITIONS {
        let id = PartitionId { topic_id, partition };
        let (last_stable_offset, high_watermark) = ends(&core, id).await;
        assert_eq!(last_stable_offset, high_watermark, "every transaction of {partition} has ended");
        let (mut values, mut offset) = (BTreeMap::new(), 0);
        while offset < high_watermark {
            let from = ReadFrom::new(id, offset, 1000);
            let read = Read { read_committed: true, max_bytes: 1000, min_one_batch: true, parts: vec![from] };
            let parts = core.read(core.shard_of(id), read).await.expect("a running node replies");
            offset = consume_committed(&parts[0], offset, &mut values);
        }
        let count = values.len();
        let before = all.len();
        all.extend(values.into_values());
        assert_eq!(all.len(), before + count, "a value is duplicated");
    }
    all
}

/// Runs one seed with three crashes. Returns the numbers of unknown, committed and aborted transactions.
fn run_seed(seed: u64) -> [usize; 3] {
    let world = World::new(seed, Faults::none());
    let node = world.add_node();
    let history: Shared = Rc::new(RefCell::new(History { last_id: 1000, ..History::default() }));
    for run in 0..3u64 {
        let ready = start_node(&world, node, &history, [1, 3, 2][((seed + run) % 3) as usize], true);
        assert!(
            world.run_until(Duration::from_secs(60), || ready.core().is_some()),
            "seed {seed}: the node must start"
        );
        world.run_for(Duration::from_millis(300 + (seed * 131 + run * 977) % 9000));
        drop(ready);
        world.crash(node, if (seed + run).is_multiple_of(2) { CrashKind::PowerLoss } else { CrashKind::Kill });
        world.run_for(Duration::from_secs(40));
    }
    let ready = start_node(&world, node, &history, 2, false);
    assert!(world.run_until(Duration::from_secs(60), || ready.core().is_some()), "seed {seed}: the node must start");
    // No client returns, so open transactions must end by timeout.
    world.run_for(Duration::from_millis(TIMEOUT_MS as u64 + 2000));
    let core = ready.core().expect("the node is ready");
    let visible = world.block_on(node, |_| read_committed(core));
    let mut counts = [0; 3];
    let mut expected = 0;
    for (number, (outcome, values)) in &history.borrow().transactions {
        let there = values.iter().filter(|value| visible.contains(*value)).count();
        let whole = there == values.len();
        match outcome {
            TxnOutcome::Committed => assert!(whole, "seed {seed}: {number} is committed, {there} of {values:?}"),
            TxnOutcome::Aborted => assert_eq!(there, 0, "seed {seed}: {number} is aborted: {values:?}"),
            TxnOutcome::Unknown => assert!(whole || there == 0, "seed {seed}: {number} is torn: {there} of {values:?}"),
        }
        expected += there;
        counts[*outcome as usize] += 1;
    }
    assert_eq!(visible.len(), expected, "seed {seed}: unexpected values are visible");
    counts
}

#[test]
#[ignore = "long"]
fn transactions_are_atomic_across_crashes() {
    let seeds = testkit::selected_seeds(6);
    let mut sum = [0; 3];
    for seed in seeds.clone() {
        let counts = run_seed(seed);
        (0..3).for_each(|at| sum[at] += counts[at]);
    }
    println!("{} committed, {} aborted, {} unknown over the seeds {seeds:?}", sum[1], sum[2], sum[0]);
    assert!(sum[1] > 10 && sum[2] > 10);
}
