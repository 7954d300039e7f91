//! Drives the coordinators of the internal topics' partitions that this core owns.
//!
//! Each such partition has a seat: a machine (see [`crate::coordinator`]) that is loading or active. One task
//! feeds the machines, in the order of the requests but for what waits first ([`admission`]), and appends what they decide
//! to their partitions.
//! Invariants: a machine's records enter its log in the order of its decisions, with nothing between a
//! decision and its records; an answer leaves only when the log is durable up to its end at the time of the
//! decision; a machine whose records cannot be appended is thrown away and loaded anew. What a request means
//! it does not know.

mod admission;
mod loading;
pub(super) mod markers;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::context::ShardContext;
use super::fetch::Fetcher;
use super::maintenance::delete_records::RecordDeleter;
use super::message::{Guard, PartitionId, Reply};
use super::partition::Partition;
use super::reply::ReplyTo;
use super::storage::disk_errors::DiskHealth;
use super::storage::housekeeping::House;
use super::upcalls::{ReplicaEvents, Upcall};
use crate::accounts::{Accounts, Class as Memory, Reservation};
use crate::coordinator::group::config::GroupConfig;
use crate::coordinator::share_state::ShareConfig;
use crate::coordinator::transaction::TransactionConfig;
use crate::coordinator::{self, Context, Kind, Machine, Markers, Producer, Record, Step, Ticket, TopicInfo, Topics};
use crate::io::local::Bell;
use crate::io::{Class, Instant};
use crate::limits::COORDINATOR_BATCH_BYTES;
use crate::metadata::configs::broker_configs::BrokerValues;
use crate::metadata::configs::resource_configs::ResourceKind;
use crate::metadata::image::Topic;
use crate::metadata::{MetadataDelta, MetadataImage};
use crate::protocol::{ErrorCode, Uuid};
use crate::record::BatchBuilder;
use admission::{Aside, LookUps};

/// Inputs that are taken before deadlines are looked at again.
const INPUTS_AT_ONCE: usize = 64;
/// The same in bytes of what members have brought. Its copies are in no account before those who have asked have had their turn.
const COPIED_AT_ONCE: usize = 1 << 20;
/// How long a request waits for room in the journal before it is refused, and what is decided before its machine is thrown
/// away.
const ROOM_WAIT: Duration = Duration::from_secs(5);
/// How long the giving up of records waits for stable storage.
const GIVE_UP_WAIT: Duration = Duration::from_secs(30);
/// How long what is due waits that found no room in the journal.
const ROOM_RETRY: Duration = Duration::from_millis(100);
/// A core that looks at its deadlines so late stood still, and takes what has come meanwhile for as long before it does.
const STOOD_STILL: Duration = Duration::from_secs(1);
/// The part of the memory for groups, and of that for transactional ids, that newcomers leave to those who are known.
const PART_KEPT_FOR_KNOWN: usize = 16;
/// What a batch takes besides its records, at most, in bytes; and a record besides its key and value.
const BATCH_OVERHEAD: usize = 128;

/// The coordinators of one core.
pub(crate) struct Coordinators {
    context: Rc<ShardContext>,
    health: Rc<DiskHealth>,
    house: Rc<House>,
    fetcher: Rc<Fetcher>,
    deleter: Rc<RecordDeleter>,
    replicas: Upcall<dyn ReplicaEvents>,
    seats: RefCell<BTreeMap<PartitionId, Seat>>,
    inputs: RefCell<VecDeque<Input>>,
    bell: Bell,
    look_ups: LookUps,
    /// Requests that wait for room in the journal.
    without_room: Aside,
    topics: RefCell<Arc<Topics>>,
    /// Whether it has the topics: from then on deltas are enough.
    follows: Cell<bool>,
    /// Markers whose decision is durable, with the partition of their coordinator.
    markers: RefCell<VecDeque<(PartitionId, Markers)>>,
    markers_bell: Bell,
    /// Whose markers are being written, until the coordinator has taken that they are, so that one that was loaded anew does
    /// not write them twice: late ones would end the next transaction.
    sending: RefCell<BTreeSet<(PartitionId, String)>>,
    last_ticket: Cell<Ticket>,
    last_load: Cell<u64>,
    /// Whether the last decision that waited for room in the journal found none: the next ones do not wait for it.
    is_starved: Cell<bool>,
    /// When deadlines were to be looked at next, in milliseconds.
    looks_at: Cell<u64>,
    /// See [`COPIED_AT_ONCE`].
    copied: Cell<usize>,
    /// Deadlines wait until then, in milliseconds: without room they come to nothing, and after a pause there is news first.
    tick_at: Cell<u64>,
    /// Growth of a coordinator's log after which its state is written anew, in bytes.
    snapshot_after_bytes: u64,
}

/// A request for the machine over a partition.
struct Asked {
    id: PartitionId,
    request: Box<coordinator::Request>,
    transaction: Option<InTransaction>,
    reply: ReplyTo,
    /// How long it waits for room, once it does.
    waits_until: Option<Instant>,
}

enum Input {
    Request(Asked),
    /// Topics of these names and ids are gone; any may be if there is none.
    TopicsChanged(PartitionId, Option<Arc<Vec<(String, Uuid)>>>),
    MarkersWritten(PartitionId, Markers),
    /// No load needs what is before the offset.
    GiveUp(PartitionId, i64),
}

/// The producer in whose transaction a request's records are to stand, and its guard if they open it there.
pub(super) type InTransaction = (Producer, Option<Guard>);

/// What leaves when the log is durable.
enum Leaving {
    Answer(ReplyTo, coordinator::Reply),
    Markers(Markers),
    FirstNeeded(i64),
}

/// A partition's coordinator.
struct Seat {
    kind: Kind,
    state: State,
    /// Whoever waits for an answer that the machine has not given yet.
    tickets: BTreeMap<Ticket, ReplyTo>,
    /// Answers and markers by the end that must be durable before they leave.
    leaving: VecDeque<(i64, Leaving)>,
    /// Whether a decision's records are still on their way into the log.
    appending: bool,
    /// What the machine keeps in memory.
    held: Reservation,
}

enum State {
    /// The log is being replayed, by the load of this number.
    Loading(u64),
    Active(Machine),
}

impl Seat {
    fn new(kind: Kind, accounts: &Accounts) -> Seat {
        let (state, held) = (State::Loading(0), accounts.nothing(class_of(kind)));
        Seat { kind, state, tickets: BTreeMap::new(), leaving: VecDeque::new(), appending: false, held }
    }

    fn refuse_tickets(&mut self, error: ErrorCode) {
        for reply in std::mem::take(&mut self.tickets).into_values() {
            reply.send(Reply::Coordinate(error.into()));
        }
    }
}

impl Coordinators {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        health: &Rc<DiskHealth>,
        house: &Rc<House>,
        fetcher: &Rc<Fetcher>,
        deleter: &Rc<RecordDeleter>,
        replicas: &Upcall<dyn ReplicaEvents>,
        snapshot_after_bytes: u64,
    ) -> Coordinators {
        Coordinators {
            context: context.clone(),
            health: health.clone(),
            house: house.clone(),
            fetcher: fetcher.clone(),
            deleter: deleter.clone(),
            replicas: replicas.clone(),
            seats: RefCell::default(),
            inputs: RefCell::default(),
            bell: Bell::default(),
            look_ups: LookUps::default(),
            without_room: Aside::default(),
            topics: RefCell::default(),
            follows: Cell::default(),
            markers: RefCell::default(),
            markers_bell: Bell::default(),
            sending: RefCell::default(),
            last_ticket: Cell::default(),
            last_load: Cell::default(),
            is_starved: Cell::default(),
            looks_at: Cell::default(),
            copied: Cell::default(),
            tick_at: Cell::default(),
            snapshot_after_bytes,
        }
    }

    /// Takes a request for the machine over that partition.
    pub(super) fn request(
        &self,
        id: PartitionId,
        request: coordinator::Request,
        transaction: Option<InTransaction>,
        reply: ReplyTo,
    ) {
        self.push(Input::Request(Asked { id, request: Box::new(request), transaction, reply, waits_until: None }));
    }

    /// All markers of a transaction are durable.
    pub(super) fn markers_written(&self, id: PartitionId, markers: Markers) {
        self.push(Input::MarkersWritten(id, markers));
    }

    /// Others of that id may be written.
    pub(super) fn end_sending(&self, id: PartitionId, markers: &Markers) {
        let was_sending = self.sending.borrow_mut().remove(&(id, markers.transactional_id.clone()));
        assert!(was_sending, "{id}: a marker delivery must end exactly once");
        self.markers_bell.ring();
    }

    fn is_loading(&self, id: PartitionId) -> bool {
        self.seats.borrow().get(&id).is_some_and(|seat| matches!(seat.state, State::Loading(_)))
    }

    /// Whether the coordinator still waits for just these.
    fn wants(&self, id: PartitionId, markers: &Markers) -> bool {
        self.seats.borrow().get(&id).is_some_and(|seat| match &seat.state {
            State::Active(machine) => machine.wants(markers),
            // It sends them again when it is loaded.
            State::Loading(_) => false,
        })
    }

    fn push(&self, input: Input) {
        self.inputs.borrow_mut().push_back(input);
        self.bell.ring();
    }

    /// The partition is committed up to `committed_end`: answers that waited for it leave.
    pub(super) fn settle(&self, id: PartitionId, committed_end: i64) {
        let mut seats = self.seats.borrow_mut();
        let Some(seat) = seats.get_mut(&id) else { return };
        while seat.leaving.front().is_some_and(|(end, ..)| *end <= committed_end) {
            match seat.leaving.pop_front().expect("there is a front").1 {
                Leaving::Answer(to, reply) => to.send(Reply::Coordinate(reply)),
                Leaving::Markers(markers) => {
                    self.markers.borrow_mut().push_back((id, markers));
                    self.markers_bell.ring();
                }
                Leaving::FirstNeeded(offset) => self.push(Input::GiveUp(id, offset)),
            }
        }
    }

    /// Answers that wait for their records to be committed do so in vain, for now.
    pub(super) fn refuse_uncommitted(&self, id: PartitionId, error: ErrorCode) {
        let mut seats = self.seats.borrow_mut();
        let Some(seat) = seats.get_mut(&id) else { return };
        for (end, leaving) in std::mem::take(&mut seat.leaving) {
            match leaving {
                Leaving::Answer(to, _) => to.send(Reply::Coordinate(error.into())),
                other => seat.leaving.push_back((end, other)),
            }
        }
    }

    /// The next markers that may be written, and the partition of the coordinator that wants them. Those of an id of which
    /// others are being written wait.
    pub(super) async fn next_markers(&self) -> (PartitionId, Markers) {
        self.markers_bell
            .until(|| {
                let (mut queue, mut sending) = (self.markers.borrow_mut(), self.sending.borrow_mut());
                let mut at = 0;
                while let Some((id, markers)) = queue.get(at) {
                    let key = (*id, markers.transactional_id.clone());
                    if sending.contains(&key) {
                        at += 1;
                        continue;
                    }
                    let (id, markers) = queue.remove(at).expect("it was just there");
                    if self.wants(id, &markers) {
                        sending.insert(key);
                        return Some((id, markers));
                    }
                }
                None
            })
            .await
    }

    /// Whether there is a coordinator over the partition.
    pub(super) fn has_seat(&self, id: PartitionId) -> bool {
        self.seats.borrow().contains_key(&id)
    }

    /// The partition leaves this core.
    pub(super) fn close(&self, id: PartitionId) {
        let Some(mut seat) = self.seats.borrow_mut().remove(&id) else { return };
        seat.refuse_tickets(ErrorCode::NotCoordinator);
        for (_, leaving) in seat.leaving {
            if let Leaving::Answer(to, _) = leaving {
                to.send(Reply::Coordinate(ErrorCode::NotCoordinator.into()));
            }
        }
    }

    /// Whether a machine over the partition has decided what is not in the log yet. Whoever appends to such a
    /// partition directly (a marker) must wait until this is false, and then append and tell
    /// [`Coordinators::coordinator_sees_marker`] without an await between.
    pub(super) fn is_appending(&self, id: PartitionId) -> bool {
        self.seats.borrow().get(&id).is_some_and(|seat| seat.appending)
    }

    fn next_deadline(&self) -> Option<u64> {
        let seats = self.seats.borrow();
        let deadlines = seats.values().filter_map(|seat| match &seat.state {
            State::Active(machine) => machine.next_deadline(),
            State::Loading(_) => None,
        });
        deadlines.min().map(|deadline| deadline.max(self.tick_at.get()))
    }

    fn overdue(&self, now_ms: u64) -> Vec<PartitionId> {
        let seats = self.seats.borrow();
        let is_due = |seat: &Seat| match &seat.state {
            State::Active(machine) => machine.next_deadline().is_some_and(|deadline| deadline <= now_ms),
            State::Loading(_) => false,
        };
        seats.iter().filter(|(_, seat)| is_due(seat)).map(|(id, _)| *id).collect()
    }

    /// Takes the topics of an image; the names and ids of those that are gone, or `None` if nothing that matters has changed. It
    /// costs what has changed, but for the first time.
    fn see(&self, image: &MetadataImage, delta: &MetadataDelta) -> Option<Vec<(String, Uuid)>> {
        let mut seen = self.topics.borrow_mut();
        // Nobody else has it between two decisions.
        let topics = Arc::make_mut(&mut seen);
        let info = |topic: &Topic| {
            let partitions = i32::try_from(topic.partitions.len()).expect("a topic's partitions are bounded");
            TopicInfo { id: topic.id, partitions }
        };
        if !self.follows.replace(true) {
            image.topics.values().for_each(|topic| topics.insert(&topic.name, info(topic)));
            for ((_, group), settings) in
                image.resource_configs.iter().filter(|((kind, _), _)| *kind == ResourceKind::Group)
            {
                topics.set_group_settings(group, settings.clone());
            }
            return Some(Vec::new());
        }
        if delta.topics.is_empty() && delta.groups.is_empty() {
            return None;
        }
        // Those that are gone first, for another one may have the name.
        let gone = delta.topics.iter().filter(|id| !image.topics.contains_key(*id));
        let gone = gone.filter_map(|id| Some((topics.remove(*id)?, *id))).collect();
        delta
            .topics
            .iter()
            .filter_map(|id| image.topics.get(id))
            .for_each(|topic| topics.insert(&topic.name, info(topic)));
        for group in &delta.groups {
            let settings = image.resource_config(ResourceKind::Group, group).cloned().unwrap_or_default();
            topics.set_group_settings(group, settings);
        }
        Some(gone)
    }
}

/// The configs of the coordinators, as Kafka names them.
fn config_of(values: &BrokerValues<'_>, snapshot_after_bytes: u64) -> coordinator::Config {
    let group = GroupConfig::new(|name| values.number(name), |name| values.text(name).unwrap_or_default().to_owned());
    let transaction = TransactionConfig::new(|name| values.number(name));
    let share = ShareConfig::new(|name| values.number(name));
    coordinator::Config { snapshot_after_bytes, group, transaction, share }
}

/// What the memory of a machine is counted as.
fn class_of(kind: Kind) -> Memory {
    match kind {
        Kind::Group | Kind::Share => Memory::Groups,
        Kind::Transaction => Memory::Transactions,
    }
}

impl Coordinators {
    /// Takes a seat for each partition of an internal topic that this core leads, and tells the machines that
    /// there are they if topics have changed.
    pub(super) fn open_coordinators(self: &Rc<Self>, image: &MetadataImage, delta: &MetadataDelta) {
        for kind in Kind::ALL {
            let Some(topic) = image.topic(kind.topic()) else { continue };
            for partition in 0..topic.partitions.len() as i32 {
                let id = PartitionId { topic_id: topic.id, partition };
                let is_new = !self.seats.borrow().contains_key(&id);
                if is_new && self.context.leads_in(id).is_some() {
                    self.load_coordinator(id, kind, Seat::new(kind, &self.context.accounts));
                }
            }
        }
        // Who has once begun to follow the topics misses none: there may be seats again.
        if self.seats.borrow().is_empty() && !self.follows.get() {
            return;
        }
        let Some(gone) = self.see(image, delta).map(Arc::new) else { return };
        for id in self.seats.borrow().keys() {
            self.push(Input::TopicsChanged(*id, Some(gone.clone())));
        }
    }

    /// Whether the coordinator over the partition can record anything; or why it does not even answer.
    fn can_commit(&self, id: PartitionId) -> Result<bool, ErrorCode> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id).filter(|partition| partition.serves()).ok_or(ErrorCode::NotCoordinator)?;
        let is_settled = partition.committed_end() == partition.log.borrow().log_end_offset();
        Some(partition.has_enough_replicas())
            .filter(|enough| *enough || is_settled)
            .ok_or(ErrorCode::CoordinatorNotAvailable)
    }

    /// Feeds the machines, for ever.
    pub(super) async fn coordinate(self: &Rc<Self>) {
        loop {
            let seen = self.bell.rings();
            for _ in 0..INPUTS_AT_ONCE {
                let Some(input) = self.inputs.borrow_mut().pop_front() else { break };
                self.take_input(input).await;
                if self.copied.get() >= COPIED_AT_ONCE {
                    break;
                }
            }
            self.copied.set(0);
            self.tick_overdue().await;
            if !self.inputs.borrow().is_empty() {
                self.context.io.yield_now().await;
                continue;
            }
            let news = self.bell.rung_since(seen);
            match self.next_deadline() {
                Some(deadline) => {
                    self.looks_at.set(deadline.max(self.context.io.now().ms()));
                    let at = Instant(deadline.saturating_mul(1_000_000));
                    futures_lite::future::or(self.context.io.sleep_until(at), news).await;
                }
                None => {
                    self.looks_at.set(u64::MAX);
                    news.await;
                }
            }
        }
    }

    async fn tick_overdue(self: &Rc<Self>) {
        let now_ms = self.context.io.now().ms();
        let expected_ms = self.looks_at.replace(now_ms);
        if now_ms < self.tick_at.get() {
            return;
        }
        let overdue = self.overdue(now_ms);
        // Of a machine that was suspended, say, the members' heartbeats wait in the sockets: nobody is late who could not be heard.
        let still_ms = STOOD_STILL.as_millis() as u64;
        if !overdue.is_empty() && now_ms > expected_ms.saturating_add(still_ms) {
            self.tick_at.set(now_ms + still_ms);
            return;
        }
        for id in overdue {
            let has_room = self.has_coordinator_room();
            if !has_room {
                // What is due and must be recorded is still due.
                self.tick_at.set(now_ms + ROOM_RETRY.as_millis() as u64);
                self.house.wake();
            }
            if !self.health.takes_own_appends() {
                self.replicas.get().note_hindered(id);
            }
            self.decide(id, None, None, has_room, Machine::tick).await;
        }
    }

    async fn take_input(self: &Rc<Self>, input: Input) {
        match input {
            Input::GiveUp(id, offset) => self.give_up(id, offset),
            Input::Request(asked) => {
                let Some((asked, has_room)) = self.admit(asked) else { return };
                let Asked { id, request, transaction, reply, .. } = asked;
                let ticket = self.last_ticket.get() + 1;
                self.last_ticket.set(ticket);
                if planted!(RoomBeforeDecision) && !has_room {
                    return refuse(Some((ticket, reply)), ErrorCode::CoordinatorNotAvailable);
                }
                let act =
                    move |machine: &mut Machine, context: &mut Context<'_>| machine.handle(context, ticket, *request);
                self.decide(id, Some((ticket, reply)), transaction, has_room, act).await;
            }
            // What a load finds may be of a topic that goes meanwhile.
            Input::TopicsChanged(id, Some(gone)) if !gone.is_empty() && self.is_loading(id) => {
                self.put_off(Input::TopicsChanged(id, Some(gone)));
            }
            input if !self.has_coordinator_room() => self.put_off(input),
            Input::TopicsChanged(id, gone) => {
                let gone = gone.as_ref().map(|gone| &gone[..]);
                let act = |machine: &mut Machine, context: &mut Context<'_>| machine.topics_changed(context, gone);
                self.decide(id, None, None, true, act).await;
            }
            Input::MarkersWritten(id, markers) => {
                let act = |machine: &mut Machine, context: &mut Context<'_>| machine.markers_written(context, &markers);
                self.decide(id, None, None, true, act).await;
                self.end_sending(id, &markers);
            }
        }
    }

    /// Takes the input again when the journal has room, or a load may be over.
    fn put_off(self: &Rc<Self>, input: Input) {
        let this = self.clone();
        self.context.io.spawn(Class::Background, async move {
            this.house.wake();
            let until = this.context.io.now() + ROOM_RETRY;
            let is_there = this.context.journal.has_room(COORDINATOR_BATCH_BYTES);
            if is_there || !this.house.wait_for_room(COORDINATOR_BATCH_BYTES, until).await {
                this.context.io.sleep_until(until).await;
            }
            this.push(input);
        });
    }

    /// Lets a machine decide, and appends what it has decided; without room it decides nothing that must be.
    async fn decide(
        self: &Rc<Self>,
        id: PartitionId,
        asked: Option<(Ticket, ReplyTo)>,
        transaction: Option<InTransaction>,
        has_room: bool,
        act: impl FnOnce(&mut Machine, &mut Context<'_>) -> Step,
    ) {
        if let Some(Err(error)) = transaction.map(|(producer, guard)| self.check_transaction(id, producer, guard)) {
            return refuse(asked, error);
        }
        let has_room = match asked.as_ref().map(|_| self.can_commit(id)) {
            Some(Err(error)) => return refuse(asked, error),
            Some(Ok(can_commit)) => has_room && can_commit,
            None => has_room,
        };
        // A member's session begins with its request.
        let now_ms = if asked.is_some() { self.context.io.now().next_ms() } else { self.context.io.now().ms() };
        let step = {
            let mut seats = self.seats.borrow_mut();
            let Some(seat) = seats.get_mut(&id) else {
                return refuse(asked, ErrorCode::NotCoordinator);
            };
            let State::Active(machine) = &mut seat.state else {
                return refuse(asked, ErrorCode::CoordinatorLoadInProgress);
            };
            seat.tickets.extend(asked);
            let step = self.with_context(id, now_ms, (has_room, seat.kind), |context| act(machine, context));
            seat.held.hold(machine.memory_bytes());
            step
        };
        assert!(has_room || step.records.is_empty(), "without room nothing is recorded");
        let epoch = self.context.leads_in(id);
        match self.append_step(id, &step).await {
            // It has resigned meanwhile, and all who waited were told.
            _ if self.context.leads_in(id) != epoch => {}
            true => self.release_step(id, step),
            false => self.reload_coordinator(id),
        }
    }

    fn with_context<T>(
        &self,
        id: PartitionId,
        now_ms: u64,
        (has_room, kind): (bool, Kind),
        act: impl FnOnce(&mut Context<'_>) -> T,
    ) -> T {
        let topics = self.topics.borrow().clone();
        let of_topic = self.context.partitions.borrow().get(&id).map(Partition::max_message_bytes);
        let mut largest_batch =
            of_topic.map_or(self.context.largest_batch, |bytes| bytes.min(self.context.largest_batch));
        if planted!(LargeRecordReloads) {
            largest_batch = usize::MAX;
        }
        let (mut random, memory) = (|| self.context.io.random_u64(), class_of(kind));
        act(&mut Context {
            now_ms,
            wall_clock_ms: self.context.io.wall_clock_ms(),
            clock_is_doubtful: self.context.steady_clock.is_doubtful(&self.context.io),
            topics: &topics,
            has_room,
            largest_record: largest_batch.saturating_sub(BATCH_OVERHEAD),
            memory_left: self.context.accounts.left(memory),
            kept_for_known: self.context.accounts.limit(memory) / PART_KEPT_FOR_KNOWN,
            random: &mut random,
        })
    }

    /// Whether the journal takes a batch of a coordinator now.
    fn has_coordinator_room(&self) -> bool {
        let has_room = self.health.takes_own_appends() && self.context.journal.has_room(COORDINATOR_BATCH_BYTES);
        if has_room {
            self.is_starved.set(false);
        }
        has_room
    }

    /// Appends a step's records; false if they cannot be.
    async fn append_step(&self, id: PartitionId, step: &Step) -> bool {
        if step.records.is_empty() {
            return true;
        }
        let batches = batches_of(&step.records, step.producer, self.context.io.wall_clock_ms());
        let (mut first_offset, epoch) = (None, self.context.leads_in(id));
        for batch in batches {
            if batch.len() > self.context.largest_batch {
                tracing::error!(partition = %id, bytes = batch.len(), "a coordinator's record is too large");
                return false;
            }
            if !self.context.journal.has_room(batch.len()) {
                self.set_appending(id, true);
                let has_room = self.health.takes_own_appends()
                    && self.house.wait_for_room(batch.len(), self.context.io.now() + ROOM_WAIT).await;
                self.set_appending(id, false);
                // After the last checkpoint of a clean stop nobody would replay it.
                if !has_room || !self.health.takes_own_appends() {
                    return false;
                }
            }
            let mut partitions = self.context.partitions.borrow_mut();
            let Some(partition) = partitions.get_mut(&id).filter(|it| it.leads_in() == epoch) else { return false };
            first_offset.get_or_insert(partition.log.borrow().log_end_offset());
            partition.append_own(&self.context.journal, &batch);
            self.replicas.get().tell_followers(partition);
        }
        let mut seats = self.seats.borrow_mut();
        if let (Some(first), Some(State::Active(machine))) =
            (first_offset, seats.get_mut(&id).map(|seat| &mut seat.state))
        {
            machine.appended(first, &step.records);
        }
        true
    }

    /// Lets a log begin at `offset`. If that fails a later offset comes in time.
    fn give_up(self: &Rc<Self>, id: PartitionId, offset: i64) {
        let this = self.clone();
        self.context.io.spawn(Class::Background, async move {
            let deadline = Instant(this.context.io.now().0.saturating_add(GIVE_UP_WAIT.as_nanos() as u64));
            if let Err(error) = this.deleter.give_up_records(id, offset, deadline).await {
                tracing::warn!(partition = %id, offset, error = error.name(), "a coordinator's log keeps what it does not need");
            }
        });
    }

    fn set_appending(&self, id: PartitionId, appending: bool) {
        if let Some(seat) = self.seats.borrow_mut().get_mut(&id) {
            seat.appending = appending;
        }
    }

    /// Lets answers and markers go when all that is in the log now is durable.
    fn release_step(&self, id: PartitionId, step: Step) {
        let ends = self
            .context
            .partitions
            .borrow()
            .get(&id)
            .map(|partition| (partition.log.borrow().log_end_offset(), partition.committed_end()));
        let mut seats = self.seats.borrow_mut();
        let (Some(seat), Some((end, committed_end))) = (seats.get_mut(&id), ends) else { return };
        let is_in_order = seat.leaving.back().is_none_or(|(last, _)| *last <= end);
        assert!(is_in_order, "{id}: answers leave in the order of their decisions");
        for (ticket, reply) in step.replies {
            let to = seat.tickets.remove(&ticket).expect("a ticket is answered once");
            let mut end = end;
            if planted!(CoordinatorAnswersEarly) {
                end = committed_end;
            }
            self.copied.update(|bytes| bytes + reply.bytes_of_members());
            seat.leaving.push_back((end, Leaving::Answer(to, reply)));
        }
        seat.leaving.extend(step.markers.into_iter().map(|markers| (end, Leaving::Markers(markers))));
        seat.leaving.extend(step.first_needed.map(|offset| (end, Leaving::FirstNeeded(offset))));
        drop(seats);
        self.settle(id, committed_end);
    }

    /// A marker that is in the log now: the producer's transaction has ended.
    pub(super) fn coordinator_sees_marker(&self, id: PartitionId, producer_id: i64, committed: bool) {
        let mut seats = self.seats.borrow_mut();
        if let Some(State::Active(machine)) = seats.get_mut(&id).map(|seat| &mut seat.state) {
            machine.transaction_ended(producer_id, committed);
        }
    }

    /// Whether a coordinator's records may stand in that transaction.
    fn check_transaction(&self, id: PartitionId, producer: Producer, guard: Option<Guard>) -> Result<(), ErrorCode> {
        match self.context.partitions.borrow_mut().get_mut(&id).filter(|partition| partition.serves()) {
            Some(partition) => partition.check_own(producer.id, producer.epoch, guard),
            None => Err(ErrorCode::NotCoordinator),
        }
    }
}

fn refuse(asked: Option<(Ticket, ReplyTo)>, error: ErrorCode) {
    if let Some((_, reply)) = asked {
        reply.send(Reply::Coordinate(error.into()));
    }
}

/// The records as batches, each of at most [`COORDINATOR_BATCH_BYTES`] unless a single record is larger.
fn batches_of(records: &[Record], producer: Option<Producer>, now_ms: i64) -> Vec<Vec<u8>> {
    let mut builder = BatchBuilder::new();
    if let Some(Producer { id, epoch }) = producer {
        builder = builder.producer(id, epoch, -1).transactional(true);
    }
    let mut batches = Vec::with_capacity(1);
    for record in records {
        let size = record.size_bytes();
        if !builder.is_empty() && builder.size() + size > COORDINATOR_BATCH_BYTES {
            batches.push(builder.finish());
            builder.clear();
        }
        builder.append(now_ms, Some(&record.key), record.value.as_deref(), &[]);
    }
    batches.push(builder.finish());
    batches
}
