//! Committing and fetching group offsets, and an observer client that only fetches them.

use std::rc::Rc;

use checker::Rule;
use engine_runtime::io::Io;
use testkit::TestRng;
use wire::protocol::ErrorCode;
use wire::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use wire::protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
};

use crate::clients::{Topic, error};
use crate::connection::ConnectionLost;
use crate::members::{CLASSIC, CONSUMER};
use crate::shared::{ReconnectingClient, Shared, is_transient, partition_key_of};
use crate::transactions::group_of;

/// The member identity sent with an offset commit.
#[derive(Debug, Clone)]
pub(crate) struct Committer {
    pub(crate) group: &'static str,
    pub(crate) member: String,
    /// The generation (classic protocol) or member epoch (KIP-848).
    pub(crate) generation: i32,
}

/// Commits one offset and returns the error code. `Err` means the connection was lost and the outcome is unknown.
pub(crate) async fn commit(
    connection: &mut ReconnectingClient,
    topic: &Topic,
    committer: &Committer,
    (partition, offset): (i32, i64),
    newest: i32,
) -> Result<ErrorCode, ConnectionLost> {
    let shared = connection.shared.clone();
    let partition_id = partition_key_of(topic, partition);
    shared.groups.borrow_mut().commit_sent(committer.group, partition_id, offset);
    let requested =
        OffsetCommitRequestPartition { partition_index: partition, committed_offset: offset, ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: committer.group.into(),
        generation_id_or_member_epoch: committer.generation,
        member_id: committer.member.clone().into(),
        topics: vec![OffsetCommitRequestTopic {
            name: topic.name.clone().into(),
            partitions: vec![requested],
            ..Default::default()
        }],
        ..Default::default()
    };
    let reply = connection.request(&request, 9).await?;
    let reported = error(reply.message::<OffsetCommitResponse<'_>>().topics[0].partitions[0].error_code);
    tracing::debug!(?committer, partition, offset, ?reported, "commit");
    if reported == ErrorCode::None {
        let mut groups = shared.groups.borrow_mut();
        groups.accepted(committer.group, partition_id, committer.generation, newest);
        groups.commit_acknowledged(committer.group, partition_id, offset);
        shared.record_acknowledged();
    }
    Ok(reported)
}

/// Fetches and checks the committed offset of each partition (-1 if none). Returns `None` on an error response.
pub(crate) async fn committed(
    connection: &mut ReconnectingClient,
    rng: &mut TestRng,
    topic: &Topic,
    group: &str,
    partitions: &[i32],
) -> Result<Option<Vec<i64>>, ConnectionLost> {
    let shared = connection.shared.clone();
    let floors: Vec<i64> = partitions
        .iter()
        .map(|index| shared.groups.borrow().observed_offset(group, partition_key_of(topic, *index)))
        .collect();
    let Some(offsets) = fetch_offsets(connection, rng, topic, group, partitions).await? else { return Ok(None) };
    for ((partition, floor), offset) in partitions.iter().zip(floors).zip(&offsets) {
        shared.groups.borrow_mut().offset_fetched(group, partition_key_of(topic, *partition), floor, *offset);
    }
    Ok(Some(offsets))
}

async fn fetch_offsets(
    connection: &mut ReconnectingClient,
    rng: &mut TestRng,
    topic: &Topic,
    group: &str,
    partitions: &[i32],
) -> Result<Option<Vec<i64>>, ConnectionLost> {
    let topics = vec![OffsetFetchRequestTopics {
        name: topic.name.clone().into(),
        partition_indexes: partitions.to_vec(),
        ..Default::default()
    }];
    let requested = OffsetFetchRequestGroup {
        group_id: group.to_owned().into(),
        member_epoch: -1,
        topics: Some(topics),
        ..Default::default()
    };
    let request = OffsetFetchRequest { groups: vec![requested], require_stable: rng.one_in(2), ..Default::default() };
    let reply = connection.request(&request, rng.between(8, 9) as i16).await?;
    let response: OffsetFetchResponse<'_> = reply.message();
    let reported = &response.groups[0];
    let group_error = error(reported.error_code);
    if group_error != ErrorCode::None {
        if !is_transient(group_error) {
            report_violation(&connection.shared, format!("OffsetFetch for {group} returned {group_error:?}"));
        }
        return Ok(None);
    }
    let reported = &reported.topics[0].partitions;
    let is_complete = reported.iter().all(|partition| error(partition.error_code) == ErrorCode::None);
    Ok(is_complete.then(|| reported.iter().map(|partition| partition.committed_offset).collect()))
}

fn report_violation(shared: &Shared, description: String) {
    shared.groups.borrow_mut().report_violation(Rule::Stuck, description);
}

/// Fetches and checks the offset that a writer committed transactionally (0 if none). Returns `None` on an error
/// response.
pub(crate) async fn committed_by(
    connection: &mut ReconnectingClient,
    rng: &mut TestRng,
    topic: &Topic,
    writer: u64,
) -> Result<Option<u64>, ConnectionLost> {
    let shared = connection.shared.clone();
    let floor = shared.transactions.borrow().offset(writer);
    let Some(offsets) = fetch_offsets(connection, rng, topic, &group_of(writer), &[0]).await? else { return Ok(None) };
    let offset = offsets[0].max(0) as u64;
    match offset {
        0 if floor == 0 => {}
        offset => shared.transactions.borrow_mut().offset_seen(writer, floor, offset),
    }
    Ok(Some(offset))
}

/// Fetches committed offsets until the workload stops.
pub(crate) async fn observe(shared: Rc<Shared>, io: Io) {
    let mut rng = shared.rng(0x600);
    let topic = shared.topic(&io).await;
    let mut connection = ReconnectingClient::new(shared.clone(), io);
    let partitions: Vec<i32> = (0..topic.partitions).collect();
    while !shared.is_stopping() {
        connection.pause(rng.between(1, 40)).await;
        let _ = match rng.below(3) {
            0 => committed(&mut connection, &mut rng, &topic, CLASSIC, &partitions).await.map(drop),
            1 => committed(&mut connection, &mut rng, &topic, CONSUMER, &partitions).await.map(drop),
            _ => {
                let writer = rng.below(shared.load.writers);
                committed_by(&mut connection, &mut rng, &topic, writer).await.map(drop)
            }
        };
    }
}
