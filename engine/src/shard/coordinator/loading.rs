//! Loads of coordinators: a partition's log becomes a machine again.
//!
//! Invariant: whoever has begun the last load of a seat is the one who fills it. What the records mean it does not
//! know.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use super::{Coordinators, Input, Seat, State, class_of, config_of};
use crate::coordinator::{Kind, Machine, Producer};
use crate::io::Class;
use crate::limits::COORDINATOR_LOAD_BYTES;
use crate::log::partition::reader::Found;
use crate::protocol::ErrorCode;
use crate::record::validate::DEFAULT_MAX_DECOMPRESSED_BYTES;
use crate::record::{BatchView, Scratch, batches, control};
use crate::shard::message::PartitionId;
use crate::shard::partition::Partition;
use crate::shard::replicas::repairs::REPAIR_PATIENCE;

/// How long a load pauses that waits for the log to become durable.
const LOAD_PAUSE: Duration = Duration::from_millis(5);
/// How long a load pauses that cannot read the log.
const LOAD_RETRY: Duration = Duration::from_secs(1);
/// After so many tries it goes on without a segment whose file is gone: the rest of its groups or transactions is worth more.
const LOAD_TRIES: usize = 3;

impl Coordinators {
    /// Replays the partition's log into a new machine, which then has the seat.
    pub(super) fn load_coordinator(self: &Rc<Self>, id: PartitionId, kind: Kind, mut seat: Seat) {
        let load = self.last_load.get() + 1;
        self.last_load.set(load);
        assert!(seat.tickets.is_empty(), "{id}: pending requests must be rejected before a coordinator loads");
        seat.state = State::Loading(load);
        seat.held.hold(0);
        let previous = self.seats.borrow_mut().insert(id, seat);
        assert!(previous.is_none(), "{id}: a partition must have at most one coordinator");
        let this = self.clone();
        self.context.io.spawn(Class::Foreground, async move {
            let values = this.context.image.borrow().clone();
            let config = config_of(&values.broker_values(&this.context.settings), this.snapshot_after_bytes);
            if let Some(machine) = this.replay_log(id, load, || Machine::new(kind, &config)).await {
                this.seat_machine(id, (load, kind), machine);
            }
        });
    }

    /// The machine's decisions could not be appended: back to what the log says.
    pub(super) fn reload_coordinator(self: &Rc<Self>, id: PartitionId) {
        let Some(mut seat) = self.seats.borrow_mut().remove(&id) else { return };
        seat.refuse_tickets(ErrorCode::CoordinatorNotAvailable);
        tracing::warn!(partition = %id, "a coordinator's records could not be appended; it is loaded anew");
        self.load_coordinator(id, seat.kind, seat);
    }

    fn is_current_load(&self, id: PartitionId, load: u64) -> bool {
        let seats = self.seats.borrow();
        seats.get(&id).is_some_and(|seat| matches!(seat.state, State::Loading(current) if current == load))
    }

    fn seat_machine(&self, id: PartitionId, (load, kind): (u64, Kind), mut machine: Machine) {
        if !self.is_current_load(id, load) {
            return;
        }
        self.with_context(id, self.context.io.now().next_ms(), (true, kind), |context| machine.loaded(context));
        if let Some(seat) = self.seats.borrow_mut().get_mut(&id) {
            seat.held.hold(machine.memory_bytes());
            seat.state = State::Active(machine);
        }
        let (used, limit) = (self.context.accounts.used(class_of(kind)), self.context.accounts.limit(class_of(kind)));
        if used > limit {
            tracing::warn!(
                partition = %id,
                used,
                limit,
                "coordinators have loaded more than --memory leaves them, and take nothing new: give this broker as much as the one that wrote it"
            );
        }
        self.push(Input::TopicsChanged(id, None));
    }

    /// Replays the log from its start to its end, some of it in memory at a time. `None` if somebody else has
    /// the seat by now.
    async fn replay_log(&self, id: PartitionId, load: u64, empty: impl Fn() -> Machine) -> Option<Machine> {
        let mut replay = Replay { id, machine: empty(), scratch: Scratch::new(), plain: Vec::new(), offset: 0 };
        let (began, mut tries) = (self.context.io.now(), 0);
        loop {
            if !self.is_current_load(id, load) {
                return None;
            }
            let known = |partition: &Partition| (partition.log.clone(), partition.committed_end());
            let (log, committed_end) = self.context.partitions.borrow().get(&id).map(known)?;
            let (start, end) = (log.borrow().log_start_offset(), log.borrow().log_end_offset());
            if start > replay.offset {
                // What was given up meanwhile may have said that something is over. All that is not stands anew behind it.
                (replay.machine, replay.offset) = (empty(), start);
            }
            if replay.offset >= end {
                break;
            }
            if replay.offset >= committed_end {
                self.context.io.sleep(LOAD_PAUSE).await;
                continue;
            }
            let read = self.fetcher.read_log(&log, replay.offset, committed_end, COORDINATOR_LOAD_BYTES, true);
            let may_be_repaired =
                || self.context.io.now().since(began) < REPAIR_PATIENCE && self.context.has_other_replicas(id);
            match read.await {
                // What was given up meanwhile may have lain before what it found.
                _ if log.borrow().log_start_offset() > replay.offset => {}
                Ok(Found::Batches(chunks)) if !chunks.is_empty() => {
                    tries = 0;
                    chunks.iter().for_each(|chunk| replay.take(chunk));
                }
                Ok(Found::Batches(_) | Found::TooLarge) => self.context.io.sleep(LOAD_PAUSE).await,
                // After a start of all, those that could repair it may not be up yet. What is forgotten now is given up on them too.
                Ok(Found::Damaged) if may_be_repaired() => {
                    self.context.io.sleep(LOAD_RETRY).await;
                }
                Ok(Found::Damaged) => {
                    let end = self.fetcher.end_of_damage(&log, replay.offset).await;
                    let end = end.unwrap_or(0).max(replay.offset + 1);
                    tracing::error!(
                        partition = %id,
                        from = replay.offset,
                        to = end,
                        "a coordinator's log is damaged, and what it said there is forgotten: groups may lack offsets, and \
                         transactions may stay open (kafka-transactions find-hanging, abort)"
                    );
                    replay.pass_loss(end);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound && tries >= LOAD_TRIES && !may_be_repaired() => {
                    let segments = log.borrow().segments().to_vec();
                    let lost = segments.iter().find(|segment| segment.end_offset > replay.offset);
                    let end = lost.map_or(replay.offset + 1, |segment| segment.end_offset);
                    tracing::error!(partition = %id, from = replay.offset, to = end, "a part of a coordinator's log is lost: {error}");
                    replay.pass_loss(end);
                    tries = 0;
                }
                Err(error) => {
                    tries += 1;
                    tracing::error!(partition = %id, "a coordinator's log cannot be read, which is tried until it can: {error}");
                    self.context.io.sleep(LOAD_RETRY).await;
                }
            }
            self.context.io.yield_now().await;
        }
        let millis = self.context.io.now().since(began).as_millis() as u64;
        tracing::debug!(partition = %id, end = replay.offset, millis, "a coordinator is loaded");
        Some(replay.machine)
    }
}

/// A log on its way into a machine.
struct Replay {
    id: PartitionId,
    machine: Machine,
    scratch: Scratch,
    plain: Vec<u8>,
    /// One past the last offset that has been replayed.
    offset: i64,
}

impl Replay {
    fn take(&mut self, chunk: &[u8]) {
        for batch in batches(chunk) {
            let batch = batch.expect("a log gives whole batches");
            if batch.last_offset() >= self.offset {
                self.take_batch(&batch);
                self.offset = batch.last_offset() + 1;
            }
        }
    }

    /// What lies before `end` is lost.
    fn pass_loss(&mut self, end: i64) {
        self.machine.replay_loss();
        self.offset = end;
    }

    fn take_batch(&mut self, batch: &BatchView<'_>) {
        let attributes = batch.attributes();
        if attributes.is_control() {
            return self.take_marker(batch);
        }
        let producer =
            attributes.is_transactional().then(|| Producer { id: batch.producer_id(), epoch: batch.producer_epoch() });
        let records = batch.records(&mut self.scratch, &mut self.plain, DEFAULT_MAX_DECOMPRESSED_BYTES);
        let records = match records {
            Ok(records) => records,
            Err(error) => return complain(self.id, batch.base_offset(), &error),
        };
        for record in records {
            let offset = batch.base_offset();
            match record {
                Ok(record) => {
                    let key = record.key.unwrap_or_default();
                    let offset = offset + i64::from(record.offset_delta);
                    if let Err(error) = self.machine.replay(offset, producer, key, record.value) {
                        complain(self.id, offset, &error);
                    }
                }
                Err(error) => return complain(self.id, offset, &error),
            }
        }
    }

    fn take_marker(&mut self, batch: &BatchView<'_>) {
        match control::parse_marker(batch) {
            Ok(Some(marker)) => self.machine.transaction_ended(batch.producer_id(), marker.committed),
            Ok(None) => {}
            Err(error) => complain(self.id, batch.base_offset(), &error),
        }
    }
}

/// A record that no machine of this version wrote is passed over: the rest of the log is still good.
fn complain(id: PartitionId, offset: i64, error: &dyn std::fmt::Display) {
    tracing::warn!(partition = %id, offset, "a coordinator's log holds what is no record of it: {error}");
}
