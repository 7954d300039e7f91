//! A minimal broker that only carries out the decisions of its `Replica` state machines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use engine_control::controller::brokers::Registration;
use engine_control::controller::sessions::{Heartbeat, SessionTiming};
use engine_metadata::{MetadataImage, brokers};
use engine_replication::lease::LeaderLease;
use engine_replication::message::{Append, AppendError, AppendResponse, Message};
use engine_replication::{BrokerIncarnation, Metadata, Replica, ReplicationTimeouts, Step};
use engine_runtime::io::Instant;
use engine_runtime::link::frame::Sender;
use engine_storage::log::PartitionId;

use super::checker::Checker;
use super::disk::Disk;
use super::net::{CONTROLLER, Content, Envelope, Net};
use super::{TOPIC, ms, partitions};
use crate::cluster::frame_round_trip;

/// Maximum number of records per append.
const APPEND_RECORDS: i64 = 8;
/// Short replication timeouts, so that ISRs shrink often.
pub(super) const TIMEOUTS: ReplicationTimeouts =
    ReplicationTimeouts { lag: Duration::from_secs(1), retry: Duration::from_millis(200) };

pub(super) struct Broker {
    pub id: i32,
    pub disk: Disk,
    pub running: Option<Running>,
    /// The last image applied before a crash. Like a voter, the broker starts from it.
    last_image: Option<Arc<MetadataImage>>,
    pub faults: ActiveFaults,
    /// Whether an operator has confirmed that a missing disk is permanently lost.
    pub is_disk_replaced: bool,
}

/// The end time of each fault injected into a broker.
#[derive(Default)]
pub(super) struct ActiveFaults {
    pub pause: Instant,
    pub stalled_disk: Instant,
    pub full_disk: Instant,
    pub stalled_metadata: Instant,
}

pub(super) struct Running {
    pub process: BrokerIncarnation,
    image: Arc<MetadataImage>,
    /// Replicas by partition index.
    replicas: BTreeMap<usize, (PartitionId, Replica)>,
    pub contacts: LeaderLease,
    nonce: u64,
    next_heartbeat: Instant,
    /// Reconnect time of each broken link, by peer id.
    reconnects: BTreeMap<i32, Instant>,
    /// Messages received while the broker was paused.
    unread: Vec<Envelope>,
    pub is_stopping: bool,
}

impl Running {
    fn is_registered(&self) -> bool {
        self.image.incarnation(self.process.broker) == Some(self.process.incarnation)
    }

    fn send(&self, to: i32, message: &Message, net: &mut Net) {
        let sender =
            Sender { node_id: self.process.broker, incarnation: self.process.incarnation, ..Sender::default() };
        let (sender, message) = frame_round_trip(&sender, message);
        net.send(self.process.broker, to, Content::Frame(sender, message));
    }
}

impl Broker {
    pub(super) fn new(id: i32, partitions: usize, net: &mut Net) -> Broker {
        let disk = Disk::empty(net.random_id(), partitions);
        Broker { id, disk, running: None, last_image: None, faults: ActiveFaults::default(), is_disk_replaced: true }
    }

    pub(super) fn replica(&self, partition: usize) -> Option<&Replica> {
        Some(&self.running.as_ref()?.replicas.get(&partition)?.1)
    }

    pub(super) fn visible_end(&self, partition: usize) -> Option<i64> {
        self.replica(partition)?.visible_end(self.disk.logs[partition].view())
    }

    pub(super) fn accepts_produce(&self, partition: usize, now: Instant) -> bool {
        let contacts = self.running.as_ref().map(|running| &running.contacts);
        self.replica(partition).zip(contacts).is_some_and(|(replica, contacts)| replica.accepts_produce(now, contacts))
    }

    /// Returns true if the broker has the disk that its registered incarnation used.
    pub(super) fn has_own_disk(&self, image: &MetadataImage) -> bool {
        image.incarnation(self.id).is_some_and(|registered| self.disk.incarnations.contains(&registered))
    }

    pub(super) fn start(&mut self, net: &mut Net, checker: &mut Checker) {
        let process = BrokerIncarnation { broker: self.id, incarnation: net.random_id() };
        self.disk.incarnations.push(process.incarnation);
        self.faults.pause = Instant::default();
        let running = Running {
            process,
            image: Arc::default(),
            replicas: BTreeMap::new(),
            contacts: LeaderLease::new(SessionTiming::default().lease),
            nonce: 0,
            next_heartbeat: net.now,
            reconnects: BTreeMap::new(),
            unread: Vec::new(),
            is_stopping: false,
        };
        assert!(self.running.replace(running).is_none(), "the broker is already running");
        self.last_image.clone().into_iter().for_each(|image| self.apply(image, net.now, checker));
    }

    pub(super) fn crash(&mut self, net: &mut Net) {
        let Some(running) = self.running.take() else { return };
        self.last_image = Some(running.image);
        for log in &mut self.disk.logs {
            log.durable += net.rng.below((log.records.len() - log.durable) as u64 + 1) as usize;
            log.truncate(log.durable);
        }
    }

    /// Appends a record if the broker considers itself leader. Ignores the lease, because safety must not depend on it.
    pub(super) fn produce(&mut self, partition: usize, net: &mut Net, checker: &mut Checker) -> bool {
        let replica = self.replica(partition).filter(|it| it.leader() == Some(self.id) && net.now >= self.faults.pause);
        let Some(epoch) = replica.map(Replica::epoch) else { return false };
        let log = &mut self.disk.logs[partition];
        checker.on_append(partition, epoch, log.end(), log.append(epoch, net.rng.below(u64::MAX)));
        true
    }

    pub(super) fn receive(&mut self, envelope: Envelope, net: &mut Net, checker: &mut Checker) {
        let Some(running) = &mut self.running else { return net.lose(&envelope) };
        let now = net.now;
        if now < self.faults.pause {
            return running.unread.push(envelope);
        }
        match envelope.content {
            Content::Frame(sender, message) => {
                self.on_message(
                    BrokerIncarnation { broker: sender.node_id, incarnation: sender.incarnation },
                    message,
                    net,
                    checker,
                );
            }
            Content::Broken => {
                running.reconnects.insert(envelope.from, now + ms(50));
                for (partition, (_, replica)) in &mut running.replicas {
                    replica.on_link_broken(envelope.from, self.disk.logs[*partition].view());
                }
            }
            Content::Nonce(nonce, sent) => {
                sent.into_iter().for_each(|sent| running.contacts.on_heartbeat_response(sent, Duration::ZERO));
                if std::mem::replace(&mut running.nonce, nonce) != nonce {
                    running.next_heartbeat = now;
                }
            }
            Content::Image(image) if image.offset > running.image.offset && now >= self.faults.stalled_metadata => {
                self.apply(image, now, checker);
            }
            Content::AlterRejected(id, change) => {
                let replica = running.replicas.get_mut(&(id.partition as usize));
                replica.into_iter().for_each(|(_, replica)| replica.on_isr_change_rejected(&change));
            }
            _ => {}
        }
    }

    fn apply(&mut self, image: Arc<MetadataImage>, now: Instant, checker: &mut Checker) {
        let running = self.running.as_mut().expect("the broker is running");
        let was_registered = running.is_registered();
        running.image = image.clone();
        if running.is_registered() && !was_registered {
            self.disk.incarnations = vec![running.process.incarnation];
            running.next_heartbeat = now;
        }
        for (id, state) in partitions(&image).filter(|(_, state)| state.replicas.contains(&self.id)) {
            let (partition, min_insync_replicas) =
                (id.partition as usize, image.min_insync_replicas(&image.topics[&id.topic_id]));
            let log = &self.disk.logs[partition];
            let new = || (id, Replica::new(running.process, log.checkpointed, log.view()));
            let (_, replica) = running.replicas.entry(partition).or_insert_with(new);
            replica.apply(
                now,
                Metadata {
                    image: &image,
                    state,
                    min_insync_replicas,
                    allows_unclean_election: false,
                    uses_receipts: false,
                },
                log.view(),
            );
            checker.on_event(partition, self.id, replica, log);
        }
    }

    fn on_message(&mut self, from: BrokerIncarnation, message: Message, net: &mut Net, checker: &mut Checker) {
        let running = self.running.as_mut().expect("the broker is running");
        match message {
            Message::KeepAlive => running.contacts.on_keep_alive(net.now, from),
            Message::Responses(responses) => {
                for (id, response) in responses {
                    let (partition, log) = (id.partition as usize, &self.disk.logs[id.partition as usize]);
                    let Some((_, replica)) = running.replicas.get_mut(&partition) else { continue };
                    replica.on_response(net.now, from, &response, log.view(), TIMEOUTS);
                    checker.on_event(partition, self.id, replica, log);
                }
            }
            Message::Appends(appends) => {
                let is_full = net.now < self.faults.full_disk;
                let response = |(id, (append, batches)): (PartitionId, _)| {
                    Some((
                        id,
                        self.append_as_follower(
                            id.partition as usize,
                            from.broker,
                            &append,
                            batches,
                            is_full,
                            checker,
                        )?,
                    ))
                };
                let responses: Vec<_> = appends.into_iter().filter_map(response).collect();
                if !responses.is_empty() {
                    self.running.as_ref().expect("the broker is running").send(
                        from.broker,
                        &Message::Responses(responses),
                        net,
                    );
                }
            }
        }
    }

    fn append_as_follower(
        &mut self,
        partition: usize,
        leader: i32,
        append: &Append,
        chunks: Vec<Bytes>,
        is_full: bool,
        checker: &mut Checker,
    ) -> Option<AppendResponse> {
        let replicas = &mut self.running.as_mut().expect("the broker is running").replicas;
        let Some((_, replica)) = replicas.get_mut(&partition) else {
            return Some(append.rejected(AppendError::NotReady));
        };
        let (log, mut batches) = (&mut self.disk.logs[partition], Bytes::from(chunks.concat()));
        loop {
            match replica.on_append(leader, append, log.view()) {
                Step::Truncate(_) | Step::Append(_) if is_full => return Some(append.rejected(AppendError::Storage)),
                Step::Truncate(at) => {
                    checker.on_truncate(partition, replica, log, at as usize);
                    log.truncate(at as usize);
                }
                Step::Append(from) => {
                    assert_eq!(from, log.end(), "an append must start at the log end offset");
                    batches.advance((from - append.from) as usize * size_of::<u64>());
                    for offset in from..append.to {
                        checker.on_append(partition, append.epoch, offset, log.append(append.epoch, batches.get_u64()));
                    }
                }
                step @ (Step::Empty(_) | Step::Inherit(_)) => {
                    unreachable!("the log start offset never advances in this test: {step:?}")
                }
                Step::Contradicts(at) => panic!("S2: truncation at {at} is below the high watermark"),
                Step::Respond(response) => return Some(response),
                Step::Done => {
                    checker.on_event(partition, self.id, replica, log);
                    return None;
                }
            }
        }
    }

    pub(super) fn tick(&mut self, net: &mut Net, checker: &mut Checker) {
        let Some(running) = self.running.as_mut().filter(|_| net.now >= self.faults.pause) else { return };
        std::mem::take(&mut running.unread).into_iter().for_each(|envelope| self.receive(envelope, net, checker));
        if net.now >= self.faults.stalled_disk && net.rng.below(2) == 0 {
            self.flush(net, checker);
        }
        self.replicate(net, checker);
        self.send_heartbeat(net);
    }

    fn flush(&mut self, net: &mut Net, checker: &mut Checker) {
        let is_checkpoint = net.rng.below(20) == 0;
        for (partition, (_, replica)) in &mut self.running.as_mut().expect("the broker is running").replicas {
            let log = &mut self.disk.logs[*partition];
            if std::mem::replace(&mut log.durable, log.records.len()) < log.records.len() {
                replica.on_durable(net.now, log.view());
                checker.on_event(*partition, self.id, replica, log);
            }
            log.checkpointed = if is_checkpoint { replica.committed() } else { log.checkpointed };
        }
    }

    /// Sends the replicas' pending responses, ISR changes and appends.
    fn replicate(&mut self, net: &mut Net, checker: &mut Checker) {
        let (running, now) = (self.running.as_mut().expect("the broker is running"), net.now);
        let (mut appends, mut responses) = (BTreeMap::<i32, Vec<_>>::new(), BTreeMap::<i32, Vec<_>>::new());
        for (partition, (id, replica)) in &mut running.replicas {
            let log = &self.disk.logs[*partition];
            let fences: Vec<_> = replica.fences().collect();
            for (to, response) in fences.into_iter().chain(replica.acknowledge(log.view())) {
                responses.entry(to).or_default().push((*id, response));
            }
            let committed = replica.committed();
            if let Some(change) = replica.isr_change(now, log.view(), TIMEOUTS) {
                net.send(self.id, CONTROLLER, Content::Alter(*id, change));
            }
            if let Some(change) = replica.advance_handover(now, &running.contacts, log.view(), TIMEOUTS) {
                net.send(self.id, CONTROLLER, Content::Alter(*id, change));
            }
            // The end of a failed trial commits the records that waited for the joining follower (R28).
            if replica.committed() != committed {
                checker.on_event(*partition, self.id, replica, log);
            }
            for to in running.image.brokers.keys().filter(|to| running.reconnects.get(to).is_none_or(|at| now >= *at)) {
                let Some(offsets) = replica.to_send(now, *to, log.view()) else { continue };
                let offsets = offsets.start..offsets.end.min(offsets.start + APPEND_RECORDS);
                let records = &log.records[offsets.start as usize..offsets.end as usize];
                let batches = vec![records.iter().flat_map(|(value, _)| value.to_be_bytes()).collect()];
                appends.entry(*to).or_default().push((*id, (replica.send(*to, offsets, log.view()), batches)));
            }
        }
        responses.into_iter().for_each(|(to, responses)| running.send(to, &Message::Responses(responses), net));
        appends.into_iter().for_each(|(to, appends)| running.send(to, &Message::Appends(appends), net));
    }

    fn send_heartbeat(&mut self, net: &mut Net) {
        let Some(running) = self.running.as_mut().filter(|running| net.now >= running.next_heartbeat) else { return };
        let (incarnation, is_ready) = (running.process.incarnation, running.is_registered());
        running.next_heartbeat = net.now + if is_ready { SessionTiming::default().heartbeat } else { ms(50) };
        let heartbeat =
            Heartbeat { broker: self.id, incarnation, echo: running.nonce, is_ready, is_stopping: running.is_stopping };
        net.send(self.id, CONTROLLER, Content::Heartbeat(heartbeat, net.now));
        if is_ready {
            let others =
                running.image.brokers.keys().filter(|id| **id != self.id && running.image.topic(TOPIC).is_some());
            return others.for_each(|to| running.send(*to, &Message::KeepAlive, net));
        }
        let registration = Registration {
            broker: brokers::Broker { id: self.id, incarnation, shards: 1, ..Default::default() },
            directories: [(self.disk.directory_id, self.disk.incarnations.clone())].into(),
            suspect_logs: Default::default(),
            recovered_ends: Default::default(),
            is_disk_replaced: self.is_disk_replaced,
        };
        net.send(self.id, CONTROLLER, Content::Register(Box::new(registration), running.nonce));
    }
}
