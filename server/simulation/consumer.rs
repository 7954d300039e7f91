//! Simulated consumers. They fetch partitions, occasionally seek backwards, and query log start and end offsets.

use std::rc::Rc;
use std::time::Duration;

use checker::{Rule, payload};
use engine_runtime::io::Io;
use testkit::TestRng;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};
use wire::protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use wire::protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use wire::protocol::{ErrorCode, Uuid};
use wire::record::{BatchView, Scratch, batches};

use crate::clients::{CHURN, Clients, error, partition_key};
use crate::connection::{Connection, ConnectionLost};

/// The ListOffsets timestamp that requests the log end offset.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// A consumer's position in one partition.
pub(crate) struct FetchPosition {
    pub(crate) name: String,
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    /// The highest (end, start) offsets that any client had seen before the current request was sent.
    floor: (i64, i64),
    /// Whether retention has deleted the record at `offset`.
    is_out_of_range: bool,
    pub(crate) closed: bool,
}

impl FetchPosition {
    pub(crate) fn new(name: String, topic: Uuid, partition: i32) -> FetchPosition {
        FetchPosition { name, topic, partition, offset: 0, floor: (0, 0), is_out_of_range: false, closed: false }
    }

    fn update_floor(&mut self, clients: &Clients) {
        let (history, key) = (clients.history.borrow(), partition_key(self.topic, self.partition));
        self.floor = (history.end(key), history.start(key));
    }
}

struct Consumer {
    clients: Rc<Clients>,
    io: Io,
    rng: TestRng,
    followed: Vec<FetchPosition>,
}

/// Consumes until the clients stop.
pub(crate) async fn consume(clients: Rc<Clients>, io: Io, number: u64) {
    let rng = clients.rng(0x200 + number);
    let mut consumer = Consumer { clients, io, rng, followed: Vec::new() };
    while !consumer.clients.is_stopping() {
        let Ok(mut connection) =
            Connection::open(&consumer.io, consumer.clients.address, consumer.clients.crashes.get()).await
        else {
            consumer.io.sleep(Duration::from_millis(20)).await;
            continue;
        };
        while !consumer.clients.is_stopping() {
            if consumer.step(&mut connection).await.is_err() {
                break;
            }
        }
    }
}

impl Consumer {
    async fn step(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        self.followed.retain(|followed| !followed.closed);
        if self.followed.is_empty() || self.rng.one_in(100) {
            let some = self.clients.random_partitions(&self.io, &mut self.rng, 6).await;
            self.followed =
                some.into_iter().map(|(topic, index)| FetchPosition::new(topic.name, topic.id, index)).collect();
        }
        match self.rng.below(20) {
            0 => self.list_offsets(connection).await,
            1 => self.query_epochs(connection).await,
            2 => {
                // Seek backwards to reread records, possibly from disk.
                for followed in &mut self.followed {
                    followed.offset = self.rng.below(followed.offset as u64 + 1) as i64;
                }
                Ok(())
            }
            _ => {
                let wait = self.rng.log_below(10) as i32;
                let max_bytes = 100 << self.rng.below(14);
                let version = self.rng.between(12, 17) as i16;
                let got_records =
                    fetch(&self.clients, connection, &mut self.followed, (version, wait, max_bytes)).await?;
                if !got_records {
                    self.io.sleep(Duration::from_millis(self.rng.between(1, 20))).await;
                }
                Ok(())
            }
        }
    }

    async fn list_offsets(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        let timestamp = *self.rng.pick(&[LATEST, EARLIEST]);
        self.followed.iter_mut().for_each(|followed| followed.update_floor(&self.clients));
        let request = list_offsets_request(self.followed.iter(), timestamp);
        let reply = connection.request(&request, self.rng.between(4, 9) as i16).await?;
        let response: ListOffsetsResponse<'_> = reply.message();
        for (followed, topic) in self.followed.iter().zip(&response.topics) {
            let reported = &topic.partitions[0];
            let key = partition_key(followed.topic, followed.partition);
            match error(reported.error_code) {
                ErrorCode::None if has_stable_name(&self.clients, followed) && timestamp == LATEST => {
                    self.clients.history.borrow_mut().end_seen(key, followed.floor.0, reported.offset);
                }
                ErrorCode::None if has_stable_name(&self.clients, followed) => {
                    self.clients.start_seen(key, followed.floor.1, reported.offset, self.io.now());
                }
                ErrorCode::None | ErrorCode::UnknownTopicOrPartition => {}
                ErrorCode::NotLeaderOrFollower | ErrorCode::KafkaStorageError => {}
                other => {
                    let description = format!("ListOffsets returned {other:?}");
                    self.clients.history.borrow_mut().report_violation(Rule::Stuck, Some(key), description);
                }
            }
        }
        Ok(())
    }

    async fn query_epochs(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        self.followed.iter_mut().for_each(|followed| followed.update_floor(&self.clients));
        let topic = |followed: &FetchPosition| OffsetForLeaderTopic {
            topic: followed.name.clone().into(),
            partitions: vec![OffsetForLeaderPartition {
                partition: followed.partition,
                current_leader_epoch: -1,
                leader_epoch: 0,
            }],
        };
        let topics = self.followed.iter().map(topic).collect();
        let request = OffsetForLeaderEpochRequest { replica_id: -1, topics };
        let reply = connection.request(&request, 4).await?;
        let response: OffsetForLeaderEpochResponse<'_> = reply.message();
        for (followed, topic) in self.followed.iter().zip(&response.topics) {
            let reported = &topic.partitions[0];
            // There is only one leader epoch, so its end offset is the durable end of the log.
            if error(reported.error_code) == ErrorCode::None
                && reported.leader_epoch == 0
                && has_stable_name(&self.clients, followed)
            {
                let key = partition_key(followed.topic, followed.partition);
                self.clients.history.borrow_mut().end_seen(key, followed.floor.0, reported.end_offset);
            }
        }
        Ok(())
    }
}

/// Builds a ListOffsets request for the given partitions.
fn list_offsets_request<'a>(
    followed: impl Iterator<Item = &'a FetchPosition>,
    timestamp: i64,
) -> ListOffsetsRequest<'static> {
    let topic = |followed: &FetchPosition| ListOffsetsTopic {
        name: followed.name.clone().into(),
        partitions: vec![ListOffsetsPartition {
            partition_index: followed.partition,
            current_leader_epoch: -1,
            timestamp,
        }],
    };
    ListOffsetsRequest { replica_id: -1, topics: followed.map(topic).collect(), ..Default::default() }
}

/// Resets out-of-range positions to the log start offset. Returns true if any position was reset.
async fn reset_to_earliest(
    clients: &Clients,
    connection: &mut Connection,
    followed: &mut [FetchPosition],
) -> Result<bool, ConnectionLost> {
    let mut behind: Vec<_> = followed.iter_mut().filter(|followed| followed.is_out_of_range).collect();
    if behind.is_empty() {
        return Ok(false);
    }
    let request = list_offsets_request(behind.iter().map(|followed| &**followed), EARLIEST);
    let reply = connection.request(&request, 4).await?;
    let response: ListOffsetsResponse<'_> = reply.message();
    let mut advanced = false;
    for (followed, topic) in behind.iter_mut().zip(&response.topics) {
        let reported = &topic.partitions[0];
        if error(reported.error_code) != ErrorCode::None {
            continue;
        }
        if has_stable_name(clients, followed) {
            let key = partition_key(followed.topic, followed.partition);
            clients.start_seen(key, followed.floor.1, reported.offset, connection.now());
            if reported.offset <= followed.offset {
                let description =
                    format!("offset {} is out of range, but the log begins at {}", followed.offset, reported.offset);
                clients.history.borrow_mut().report_violation(Rule::WentBack, Some(key), description);
                followed.closed = true;
            }
        }
        (followed.offset, followed.is_out_of_range, advanced) = (reported.offset, false, true);
    }
    Ok(advanced)
}

/// Returns whether the topic name identifies a single topic. The churn topic is recreated under the same name, so
/// responses by name are ambiguous.
fn has_stable_name(clients: &Clients, followed: &FetchPosition) -> bool {
    !clients.load.churn || followed.name != CHURN
}

/// Sends one Fetch for all positions. Returns true if it received records or advanced a position.
pub(crate) async fn fetch(
    clients: &Clients,
    connection: &mut Connection,
    followed: &mut [FetchPosition],
    (version, max_wait_ms, max_bytes): (i16, i32, i32),
) -> Result<bool, ConnectionLost> {
    followed.iter_mut().for_each(|followed| followed.update_floor(clients));
    let mut topics: Vec<FetchTopic<'_>> = Vec::new();
    for followed in followed.iter().filter(|followed| version >= 13 || has_stable_name(clients, followed)) {
        let partition = FetchPartition {
            partition: followed.partition,
            fetch_offset: followed.offset,
            partition_max_bytes: max_bytes,
            ..Default::default()
        };
        let by_name = version < 13;
        let (name, topic_id) =
            if by_name { (followed.name.clone(), Uuid::ZERO) } else { (String::new(), followed.topic) };
        match topics.iter_mut().find(|topic| *topic.topic == *name && topic.topic_id == topic_id) {
            Some(topic) => topic.partitions.push(partition),
            None => topics.push(FetchTopic { topic: name.into(), topic_id, partitions: vec![partition] }),
        }
    }
    let request = FetchRequest { max_wait_ms, min_bytes: 1, max_bytes: 1 << 20, topics, ..Default::default() };
    let reply = connection.request(&request, version).await?;
    let response: FetchResponse<'_> = reply.message();
    let mut got_records = false;
    for topic in &response.responses {
        for data in &topic.partitions {
            let is_match = |followed: &&mut FetchPosition| {
                followed.partition == data.partition_index
                    && (if version < 13 { followed.name == *topic.topic } else { followed.topic == topic.topic_id })
            };
            let followed = followed.iter_mut().find(is_match).expect("the response contains only requested partitions");
            got_records |= handle_partition_data(clients, connection, followed, data);
        }
    }
    Ok(got_records | reset_to_earliest(clients, connection, followed).await?)
}

/// Records one partition of a Fetch response in the history. Returns true if it had records or a corrupt offset was
/// skipped.
fn handle_partition_data(
    clients: &Clients,
    connection: &Connection,
    followed: &mut FetchPosition,
    data: &PartitionData<'_>,
) -> bool {
    let key = partition_key(followed.topic, followed.partition);
    let mut history = clients.history.borrow_mut();
    tracing::trace!(%key, offset = followed.offset, error = ?error(data.error_code), hw = data.high_watermark, bytes = data.records.as_ref().map_or(0, |r| r.slices().map(|s| s.len()).sum::<usize>()), "take");
    match error(data.error_code) {
        ErrorCode::None => {}
        ErrorCode::CorruptMessage => {
            history.read_corrupt(key, followed.offset);
            followed.offset += 1;
            return true;
        }
        ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId => {
            followed.closed = history.is_delete_sent(followed.topic.0);
            return false;
        }
        ErrorCode::OffsetOutOfRange if clients.load.min_retention.is_some() => {
            followed.is_out_of_range = true;
            return false;
        }
        ErrorCode::OffsetOutOfRange => {
            history.end_seen(key, followed.offset, -1);
            followed.closed = true;
            return false;
        }
        ErrorCode::NotLeaderOrFollower | ErrorCode::KafkaStorageError => return false,
        other => {
            history.report_violation(Rule::Stuck, Some(key), format!("Fetch returned {other:?}"));
            followed.closed = true;
            return false;
        }
    }
    history.end_seen(key, followed.floor.0, data.high_watermark);
    drop(history);
    clients.start_seen(key, followed.floor.1, data.log_start_offset, connection.now());
    let mut history = clients.history.borrow_mut();
    let bytes: Vec<u8> =
        data.records.as_ref().map_or(Vec::new(), |records| records.slices().collect::<Vec<_>>().concat());
    let mut records = Vec::new();
    if let Err(description) = unpack(&bytes, &mut records) {
        history.read_garbage(key, followed.offset, description);
        followed.closed = true;
        return false;
    }
    history.read(key, followed.offset, data.high_watermark, &records);
    clients.record_observed(records.iter().map(|(_, value)| *value), connection.crashes);
    if let Some((last, _)) = records.last() {
        if *last < followed.offset {
            history.report_violation(
                Rule::Gap,
                Some(key),
                format!("a fetch from offset {} returned only earlier records", followed.offset),
            );
            followed.closed = true;
        }
        followed.offset = followed.offset.max(last + 1);
    }
    !records.is_empty()
}

/// Appends the (offset, value) pairs of all batches in `bytes` to `records`.
fn unpack(bytes: &[u8], records: &mut Vec<(i64, u64)>) -> Result<(), String> {
    for batch in batches(bytes) {
        unpack_batch(&batch.map_err(|error| format!("invalid batch: {error}"))?, records)?;
    }
    Ok(())
}

/// Verifies the batch's CRC and appends its (offset, value) pairs to `records`.
pub(crate) fn unpack_batch(batch: &BatchView<'_>, records: &mut Vec<(i64, u64)>) -> Result<(), String> {
    if !batch.crc_ok() {
        return Err("a batch's CRC does not match".to_owned());
    }
    let mut plain = Vec::new();
    let found = batch.records(&mut Scratch::new(), &mut plain, 64 << 20).map_err(|error| error.to_string())?;
    for record in found {
        let record = record.map_err(|error| error.to_string())?;
        let value = record.value.and_then(payload::read).ok_or("the record value was not written by any producer")?;
        records.push((batch.base_offset() + i64::from(record.offset_delta), value));
    }
    Ok(())
}
