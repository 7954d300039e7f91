//! Routes each request to its handler, after reserving the memory it needs.
//!
//! Invariant: the APIs dispatched here are exactly those that ApiVersions advertises, since both come from
//! [`crate::apis`]. An unsupported API or version closes the connection without a response. The exception is
//! ApiVersions, which responds with its supported versions.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use engine::accounts::{Class as Memory, Reservation};
use engine::io::Class;
use engine::io::local::{self, Receiver};
use engine::protocol::ApiKey;
use futures_lite::future;

use crate::apis::Api;
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp, memory_of, reserve_now};
use crate::handlers::{self, produce};
use crate::limits;
use crate::memory::{until_written, wait_for_memory, with_memory};
use crate::security::changes;
use crate::unpacking::Part;

/// The eventual response to a request that has been started.
pub enum Pending {
    /// The response is ready; `None` once it has been taken.
    Answered(Option<Answer>),
    /// A Produce request whose batches have been sent to their shards.
    Produce(Box<produce::UnderWay>),
    /// A separate task will deliver the response.
    Task(Receiver<Answer>),
}

impl Pending {
    /// Returns the throttle time known before the response is ready (Produce only), so that pipelined requests can be
    /// delayed too.
    pub fn throttle(&self) -> Duration {
        match self {
            Pending::Produce(under_way) => under_way.throttled(),
            Pending::Answered(_) | Pending::Task(_) => Duration::ZERO,
        }
    }

    /// Copies the response, if it is ready, out of shared buffers. Returns the number of bytes copied.
    pub fn copy_out(&mut self) -> usize {
        let mut copied = 0;
        match self {
            Pending::Answered(answer) => copied = answer.as_mut().map_or(0, Answer::copy_out),
            // Produce responses are small.
            Pending::Produce(_) => {}
            Pending::Task(receiver) => receiver.change(|answer| copied = answer.copy_out()),
        }
        copied
    }

    /// Returns true if the response is ready and holds memory of `class`.
    pub fn holds(&mut self, class: Memory) -> bool {
        let mut holds = false;
        match self {
            Pending::Answered(answer) => holds = answer.as_ref().is_some_and(|answer| answer.holds(class)),
            Pending::Produce(_) => {}
            Pending::Task(receiver) => receiver.change(|answer| holds = answer.holds(class)),
        }
        holds
    }

    /// Waits for the response, which can be taken only once. Cancel-safe: the future may be dropped and the method
    /// called again.
    pub async fn answer(&mut self) -> Answer {
        match self {
            Pending::Answered(answer) => answer.take().expect("a response is taken only once"),
            Pending::Produce(under_way) => under_way.answer().await,
            Pending::Task(receiver) => receiver.await.unwrap_or_else(Answer::hang_up),
        }
    }
}

/// Starts handling a request. On return, a Produce has been queued on its shards; a Fetch, ShareFetch, JoinGroup or
/// SyncGroup runs in its own task; any other request is complete.
///
/// # Errors
/// If the connection must be closed.
pub async fn start(broker: &Rc<Broker>, call: Call) -> Result<Pending, HangUp> {
    match call.api_key {
        ApiKey::Produce => {
            room_for_many(broker, &call).await?;
            return Ok(Pending::Produce(Box::new(produce::start(broker, call).await?)));
        }
        ApiKey::Fetch | ApiKey::ShareFetch | ApiKey::JoinGroup | ApiKey::SyncGroup => {
            return Ok(spawn(broker, call));
        }
        _ => {}
    }
    if call.api.changes_the_cluster() {
        changes::catch_up(broker, &call).await;
    }
    let (part, held) = room_to_unpack(broker, &call).await?.unzip();
    let mut answer = serve_timed(broker, &call).await?;
    drop(part);
    if let Some(mut held) = held {
        held.shrink_to(held.bytes().min(answer.memory));
        answer.held.get_or_insert(held);
    }
    let mut answer = match reserve_now(broker.core.accounts(), answer) {
        Ok(answer) => answer,
        // Drop the response, and build it again once memory is available.
        Err(answer) if changes_nothing(call.api_key) => {
            let bytes = answer.memory;
            drop(answer);
            let mut held = reserve(broker, &call, memory_of(bytes), bytes).await?;
            let answer = serve_timed(broker, &call).await?;
            held.shrink_to(held.bytes().min(answer.memory));
            Answer { held: Some(held), ..answer }
        }
        Err(answer) => answer,
    };
    call.count(&answer);
    answer = with_memory(broker, &call.client, answer).await;
    Ok(Pending::Answered(Some(answer)))
}

async fn serve_timed(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let mut work = serve(broker, call);
    poll_fn(|cx| call.timed(|| work.as_mut().poll(cx))).await
}

async fn reserve(broker: &Broker, call: &Call, class: Memory, bytes: usize) -> Result<Reservation, HangUp> {
    wait_for_memory(broker, &call.client, broker.core.accounts().nothing(class), bytes).await
}

/// Reserves memory for decoding a large request and for its response; returns `None` for a small request. The very
/// largest requests run one at a time per pool.
async fn room_to_unpack<'b>(broker: &'b Broker, call: &Call) -> Result<Option<(Part<'b>, Reservation)>, HangUp> {
    if call.size() <= if call.api.waits_unpacked() { limits::SMALL_ADMIN_REQUEST } else { limits::SMALL_REQUEST } {
        return Ok(None);
    }
    let half = match call.api_key {
        ApiKey::ListOffsets | ApiKey::DeleteRecords => &broker.unpacked_for_logs,
        _ => &broker.unpacked,
    };
    let part =
        half.take(&broker.core, &call.client, call.size() * limits::UNPACKED_FACTOR).await.ok_or(HangUp::Gone)?;
    let held = reserve(broker, call, Memory::Answers, part.bytes).await?;
    Ok(Some((part, held)))
}

/// Reserves decoding memory for a produce, fetch or group request with very many array elements. It comes from a
/// separate class, so these requests wait only for each other and never for unread responses.
async fn room_for_many(broker: &Broker, call: &Call) -> Result<(), HangUp> {
    if call.names_many() {
        let bytes = (call.size() * limits::UNPACKED_FACTOR).min(broker.core.accounts().limit(Memory::Replies));
        let held = reserve(broker, call, Memory::Replies, bytes).await?;
        call.unpacked.borrow_mut().push(held);
    }
    Ok(())
}

/// Reserves memory for the non-record part of a fetch response, if that may be large. Even a tiny request can get a
/// response that covers its whole session.
///
/// To avoid deadlock, response memory is always reserved before that of [`reserve_for_many_elements`].
async fn room_for_frame(broker: &Broker, call: &Call) -> Result<(), HangUp> {
    let of_request = if call.size() > limits::SMALL_REQUEST { call.size() * limits::ANSWERED_FACTOR } else { 0 };
    let bytes = match call.api_key {
        ApiKey::Fetch => of_request + handlers::fetch::session_bytes(broker, call),
        ApiKey::ShareFetch => of_request + handlers::share_fetch::session_bytes(broker, call),
        _ => 0,
    };
    if memory_of(bytes) == Memory::Answers {
        let bytes = bytes.min(broker.core.accounts().limit(Memory::Answers) / 2);
        let held = reserve(broker, call, Memory::Answers, bytes).await?;
        call.unpacked.borrow_mut().push(held);
    }
    Ok(())
}

/// Returns true if requests of this API can safely be handled twice.
fn changes_nothing(api_key: ApiKey) -> bool {
    matches!(
        api_key,
        ApiKey::Metadata
            | ApiKey::ListOffsets
            | ApiKey::OffsetForLeaderEpoch
            | ApiKey::OffsetFetch
            | ApiKey::FindCoordinator
            | ApiKey::DescribeGroups
            | ApiKey::ListGroups
            | ApiKey::ApiVersions
            | ApiKey::DescribeAcls
            | ApiKey::DescribeConfigs
            | ApiKey::DescribeLogDirs
            | ApiKey::ListPartitionReassignments
            | ApiKey::DescribeClientQuotas
            | ApiKey::DescribeUserScramCredentials
            | ApiKey::DescribeDelegationToken
            | ApiKey::DescribeQuorum
            | ApiKey::DescribeCluster
            | ApiKey::DescribeProducers
            | ApiKey::DescribeTransactions
            | ApiKey::ListTransactions
            | ApiKey::ConsumerGroupDescribe
            | ApiKey::ListConfigResources
            | ApiKey::DescribeTopicPartitions
            | ApiKey::ShareGroupDescribe
            | ApiKey::ReadShareGroupState
            | ApiKey::ReadShareGroupStateSummary
            | ApiKey::DescribeShareGroupOffsets
    )
}

/// Calls the handler of any API except Produce. Each future is boxed separately. A combined future would be as large as
/// the largest, and every connection would pay for it even when idle.
fn serve<'c>(broker: &'c Rc<Broker>, call: &'c Call) -> Pin<Box<dyn Future<Output = Result<Answer, HangUp>> + 'c>> {
    match call.api {
        Api::Fetch => Box::pin(handlers::fetch::answer(broker, call)),
        Api::JoinGroup => Box::pin(handlers::groups::join(broker, call)),
        Api::SyncGroup => Box::pin(handlers::groups::sync(broker, call)),
        Api::ListOffsets => Box::pin(handlers::offsets::list(broker, call)),
        Api::OffsetForLeaderEpoch => Box::pin(handlers::offsets::for_leader_epoch(broker, call)),
        Api::Metadata => Box::pin(handlers::metadata::metadata(broker, call)),
        Api::DescribeCluster => Box::pin(handlers::metadata::describe_cluster(broker, call)),
        Api::DescribeTopicPartitions => Box::pin(handlers::metadata::describe_topic_partitions(broker, call)),
        Api::SaslHandshake => Box::pin(async { handlers::api_versions::sasl_handshake(call) }),
        Api::SaslAuthenticate => Box::pin(async { handlers::api_versions::sasl_authenticate(call) }),
        Api::ApiVersions => Box::pin(async { handlers::api_versions::api_versions(broker, call) }),
        Api::CreateTopics => Box::pin(handlers::topics::create(broker, call)),
        Api::DeleteTopics => Box::pin(handlers::topics::delete(broker, call)),
        Api::CreatePartitions => Box::pin(handlers::topics::create_partitions(broker, call)),
        Api::InitProducerId => Box::pin(handlers::producer_ids::init(broker, call)),
        Api::DescribeConfigs => Box::pin(handlers::configs::describe(broker, call)),
        Api::AlterConfigs => Box::pin(handlers::configs::alter(broker, call)),
        Api::IncrementalAlterConfigs => Box::pin(handlers::configs::incremental_alter(broker, call)),
        Api::ListConfigResources => Box::pin(async { handlers::configs::list_resources(broker, call) }),
        Api::DeleteRecords => Box::pin(handlers::logs::delete_records(broker, call)),
        Api::DescribeLogDirs => Box::pin(handlers::logs::describe_dirs(broker, call)),
        Api::AlterReplicaLogDirs => Box::pin(handlers::logs::alter_replica_dirs(broker, call)),
        Api::ElectLeaders => Box::pin(handlers::cluster::elect_leaders(broker, call)),
        Api::AlterPartitionReassignments => Box::pin(handlers::cluster::alter_reassignments(broker, call)),
        Api::ListPartitionReassignments => Box::pin(handlers::cluster::list_reassignments(broker, call)),
        Api::DescribeQuorum => Box::pin(handlers::quorum::describe(broker, call)),
        Api::AddRaftVoter => Box::pin(handlers::quorum::add_voter(broker, call)),
        Api::RemoveRaftVoter => Box::pin(handlers::quorum::remove_voter(broker, call)),
        Api::UpdateFeatures => Box::pin(handlers::cluster::update_features(broker, call)),
        Api::UnregisterBroker => Box::pin(handlers::cluster::unregister_broker(broker, call)),
        Api::DescribeAcls => Box::pin(async { handlers::acls::describe(broker, call) }),
        Api::CreateAcls => Box::pin(handlers::acls::create(broker, call)),
        Api::DeleteAcls => Box::pin(handlers::acls::delete(broker, call)),
        Api::DescribeClientQuotas => Box::pin(async { handlers::quotas::describe(broker, call) }),
        Api::AlterClientQuotas => Box::pin(handlers::quotas::alter(broker, call)),
        Api::DescribeUserScramCredentials => Box::pin(async { handlers::credentials::describe_scram(broker, call) }),
        Api::AlterUserScramCredentials => Box::pin(handlers::credentials::alter_scram(broker, call)),
        Api::CreateDelegationToken => Box::pin(handlers::tokens::create(broker, call)),
        Api::RenewDelegationToken => Box::pin(handlers::tokens::renew(broker, call)),
        Api::ExpireDelegationToken => Box::pin(handlers::tokens::expire(broker, call)),
        Api::DescribeDelegationToken => Box::pin(handlers::tokens::describe(broker, call)),
        Api::ConsumerGroupHeartbeat => Box::pin(handlers::consumer_groups::heartbeat(broker, call)),
        Api::ConsumerGroupDescribe => Box::pin(handlers::consumer_groups::describe(broker, call)),
        Api::ShareFetch => Box::pin(handlers::share_fetch::fetch(broker, call)),
        Api::ShareAcknowledge => Box::pin(handlers::share_fetch::acknowledge(broker, call)),
        Api::ShareGroupHeartbeat => Box::pin(handlers::share_groups::heartbeat(broker, call)),
        Api::ShareGroupDescribe => Box::pin(handlers::share_groups::describe(broker, call)),
        Api::DescribeShareGroupOffsets => Box::pin(handlers::share_offsets::describe(broker, call)),
        Api::AlterShareGroupOffsets => Box::pin(handlers::share_offsets::alter(broker, call)),
        Api::DeleteShareGroupOffsets => Box::pin(handlers::share_offsets::delete(broker, call)),
        Api::InitializeShareGroupState => Box::pin(handlers::share_state::initialize(broker, call)),
        Api::ReadShareGroupState => Box::pin(handlers::share_state::read(broker, call)),
        Api::WriteShareGroupState => Box::pin(handlers::share_state::write(broker, call)),
        Api::DeleteShareGroupState => Box::pin(handlers::share_state::delete(broker, call)),
        Api::ReadShareGroupStateSummary => Box::pin(handlers::share_state::summarize(broker, call)),
        Api::FindCoordinator => Box::pin(handlers::coordinators::find(broker, call)),
        Api::Heartbeat => Box::pin(handlers::groups::heartbeat(broker, call)),
        Api::LeaveGroup => Box::pin(handlers::groups::leave(broker, call)),
        Api::DescribeGroups => Box::pin(handlers::groups::describe(broker, call)),
        Api::ListGroups => Box::pin(handlers::groups::list(broker, call)),
        Api::DeleteGroups => Box::pin(handlers::groups::delete(broker, call)),
        Api::OffsetCommit => Box::pin(handlers::group_offsets::commit(broker, call)),
        Api::OffsetFetch => Box::pin(handlers::group_offsets::fetch(broker, call)),
        Api::OffsetDelete => Box::pin(handlers::group_offsets::delete(broker, call)),
        Api::AddPartitionsToTxn => Box::pin(handlers::transactions::add_partitions(broker, call)),
        Api::AddOffsetsToTxn => Box::pin(handlers::transactions::add_offsets(broker, call)),
        Api::EndTxn => Box::pin(handlers::transactions::end(broker, call)),
        Api::WriteTxnMarkers => Box::pin(handlers::transactions::write_markers(broker, call)),
        Api::TxnOffsetCommit => Box::pin(handlers::transactions::commit_offsets(broker, call)),
        Api::DescribeProducers => Box::pin(handlers::transactions::describe_producers(broker, call)),
        Api::DescribeTransactions => Box::pin(handlers::transactions::describe(broker, call)),
        Api::ListTransactions => Box::pin(handlers::transactions::list(broker, call)),
        Api::Produce => unreachable!("Produce requests are dispatched by produce::start"),
    }
}

/// Handles the request in its own task, because it may have to wait for other clients.
fn spawn(broker: &Rc<Broker>, call: Call) -> Pending {
    let (sender, receiver) = local::oneshot();
    let of_task = broker.clone();
    broker.io().spawn(Class::Foreground, async move {
        let answer = serve_beside(&of_task, &call).await.unwrap_or_else(|refusal| {
            tracing::debug!(%refusal, "request rejected; closing the connection");
            refusal.count(&of_task.io().stats().refusals);
            Answer::hang_up()
        });
        call.count(&answer);
        sender.send(answer);
    });
    Pending::Task(receiver)
}

async fn serve_beside(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    // These requests wait for other group members, whose requests need request memory too.
    let waits_for_members = matches!(call.api_key, ApiKey::JoinGroup | ApiKey::SyncGroup);
    if waits_for_members && !call.may_wait(broker.core.accounts(), 0) {
        tracing::debug!("purgatory memory is exhausted; a JoinGroup or SyncGroup request keeps its request memory while it \
             waits");
    }
    room_for_frame(broker, call).await?;
    room_for_many(broker, call).await?;
    let mut served = pin!(serve_timed(broker, call));
    let answer = match waits_for_members {
        true => match future::poll_once(&mut served).await {
            Some(answer) => answer,
            // The coordinator has received the request. If the client disconnects, the member stays until its session
            // times out.
            None => {
                call.unpacked.take();
                call.client.unless_it_leaves(served).await.unwrap_or(Err(HangUp::Gone))
            }
        },
        false => served.await,
    }?;
    call.unpacked.take();
    Ok(until_written(broker, answer))
}
