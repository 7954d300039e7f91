//! The controlled shutdown of a broker in a cluster.
//!
//! 1. The broker announces that it is about to stop, and the controller nominates its successors. The broker waits for
//!    those handovers, and for a degraded broker to rejoin the ISRs that need it.
//! 2. The broker stops its producers, and lets the followers copy the partitions that it still leads. Those have no
//!    successor, for example because all their replicas are stopping, but the fencing may still give them a new leader.
//! 3. The broker tells the leaders of its other partitions that it is leaving, and waits until that fails no batch.
//! 4. The broker asks to be fenced. The controller refuses the requests of a fenced leader, so this cannot come earlier.
//! 5. The broker waits until the other stopping brokers are fenced too. They need it as a follower and as a voter.
//! 6. The broker tells the leaders that it is exiting. Without a quorum it is still in their ISRs, so they stop their
//!    producers, and it waits for their last records.
//!
//! Below level 4, steps 3 and 6 are omitted.

use std::pin::pin;
use std::time::Duration;

use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_control::quorum::member::Member;
use engine_metadata::MetadataImage;
use engine_metadata::brokers::FenceReason;
use engine_metadata::degraded::{BrokerCondition, MIN_COPIES};
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::{Class, Instant};
use engine_storage::shard::message::StopStep;
use engine_storage::shard::replicas::STOP_NOTICE_TIMEOUT;
use futures_lite::future::{or, pending};

use super::core::Core;

/// The longest time for the first step unless handovers are open, and for the second without progress.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time for followers that keep making progress, over all steps. The systemd unit, the
/// Compose file and the chart give a stopping node two minutes.
const MAX_HANDOVER_TIME: Duration = Duration::from_mins(1);
/// The time for the second step if the first has reached its timeout.
const MIN_FLUSH_TIME: Duration = Duration::from_secs(1);
/// How long the broker waits for a controller that does not respond.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which the broker repeats its announcement, to find out whether a controller still responds.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of partitions named in the warning that stopping this broker will leave partitions under min ISR.
const MAX_LISTED_PARTITIONS: usize = 10;

/// Takes the steps on the metadata core.
pub(super) async fn leave_cluster(core: &Core, member: &Member) {
    let io = core.io();
    let id = core.config().node_id;
    let deadline = io.now() + MAX_HANDOVER_TIME;
    if has_degraded_peer(&member.image(), id) {
        tracing::info!("another broker is degraded; waiting for it to rejoin the ISRs before this broker stops");
    }
    for shard in 0..core.shards() {
        let announced = core.call(shard, async |core| core.shard().replication().announce_shutdown());
        io.spawn(Class::Foreground, async move { _ = announced.await });
    }
    let fencing_timeout = prepare(core, member, deadline).await;
    stop_producers(core, deadline.max(io.now() + MIN_FLUSH_TIME)).await;
    notify_leaders(core, member, StopStep::Leaving).await;
    warn_about_shutdown(&member.image(), id);
    if io.timeout(fencing_timeout, member.controlled_shutdown()).await.is_none() {
        tracing::warn!(
            "controlled shutdown timed out before the controller moved partition leadership away; stopping anyway"
        );
    }
    if member.image().is_fenced(id) {
        let is_last = |image: &MetadataImage| !image.has_stopping_broker();
        io.timeout_at(deadline, or(member.wait_for(is_last), announce_while_controller_responds(core, member))).await;
    }
    notify_leaders(core, member, StopStep::Exiting).await;
}

/// Takes the first step. Returns how long the broker then waits for its fencing, which is zero without a controller.
async fn prepare(core: &Core, member: &Member, deadline: Instant) -> Duration {
    let io = core.io();
    let id = core.config().node_id;
    let prepared = async {
        member.wait_for(|image| is_prepared(image, id)).await;
        CONTROLLER_TIMEOUT
    };
    let controller_lost = async {
        announce_while_controller_responds(core, member).await;
        Duration::ZERO
    };
    let mut ended = pin!(or(prepared, controller_lost));
    if let Some(fencing_timeout) = io.timeout(PREPARATION_TIMEOUT, ended.as_mut()).await {
        return fencing_timeout;
    }
    let handed_over = async {
        member.wait_for(|image| image.nominations.count(id) == 0).await;
        CONTROLLER_TIMEOUT
    };
    io.timeout_at(deadline, or(ended, handed_over)).await.unwrap_or(CONTROLLER_TIMEOUT)
}

async fn notify_leaders(core: &Core, member: &Member, step: StopStep) {
    if !member.image().guards_clean_stops() || core.shards() == 0 {
        return;
    }
    let notified = core.call(0, async move |core| core.shard().replication().notify_leaders(step).await);
    // A shard that hangs must not keep the broker from stopping.
    let unconfirmed = core.io().timeout(STOP_NOTICE_TIMEOUT + MIN_FLUSH_TIME, notified).await.flatten();
    if let (Some(partitions @ 1..), StopStep::Leaving) = (unconfirmed, step) {
        tracing::warn!(
            partitions,
            "stopping without the confirmation of some leaders, which are down, unreachable or slow; producers without \
             idempotence may repeat the records that were in flight. Check the other nodes"
        );
    }
}

async fn announce_while_controller_responds(core: &Core, member: &Member) {
    let io = core.io();
    let id = core.config().node_id;
    let announce = async || {
        let incarnation = member.joined().await.sender.incarnation;
        let request = ControllerRequest::SetCondition { id, incarnation, condition: Some(BrokerCondition::Stopping) };
        if !matches!(member.request(io, request).await, Some(ControllerReply::Done(Ok(())))) {
            pending::<()>().await;
        }
    };
    while io.timeout(CONTROLLER_TIMEOUT, announce()).await.is_some() {
        io.sleep(ANNOUNCEMENT_INTERVAL).await;
    }
}

/// Returns true if the first step is complete for broker `own`.
fn is_prepared(image: &MetadataImage, own: i32) -> bool {
    // The announcement does not replace the condition that an operator has set. Such a broker is drained already.
    let is_announced =
        matches!(image.conditions.get(&own), Some(BrokerCondition::Stopping | BrokerCondition::LeavesIsr));
    let mut states = image.topics.values().flat_map(|topic| &topic.partitions);
    let is_moving = |it: &PartitionState| it.successor == Some(own) || it.leader == own && image.is_handover_due(it);
    let must_hand_over = !image.is_fenced(own) && (!is_announced || states.any(is_moving));
    !must_hand_over && !needs_degraded_broker(image, own)
}

async fn stop_producers(core: &Core, deadline: Instant) {
    let stop = |shard| {
        core.call(shard, async move |core| {
            core.shard().replication().stop_producers(PREPARATION_TIMEOUT, deadline).await
        })
    };
    let count = async {
        let mut records = 0;
        for stopped in Vec::from_iter((0..core.shards()).map(stop)) {
            records += stopped.await.unwrap_or(0);
        }
        if records > 0 {
            tracing::warn!(
                records,
                "stopping before every electable replica has the records that this broker acknowledged with acks=1; up \
                 to this many are lost if another replica leads next. To avoid this, drain a node before stopping it"
            );
        }
    };
    // A shard that hangs must not keep the broker from being fenced.
    core.io().timeout_at(deadline + MIN_FLUSH_TIME, count).await;
}

fn has_degraded_peer(image: &MetadataImage, own: i32) -> bool {
    image.conditions.keys().any(|id| *id != own && may_rejoin(image, *id))
}

/// Logs a warning that lists the partitions that will be under min ISR once this broker stops.
fn warn_about_shutdown(image: &MetadataImage, own: i32) {
    let mut at_risk = image.topics.values().flat_map(|topic| {
        let min = image.min_insync_replicas(topic);
        let is_at_risk =
            move |(_, it): &(i32, &PartitionState)| it.isr.contains(&own) && it.isr.len() <= it.effective_min_isr(min);
        (0..).zip(&topic.partitions).filter(is_at_risk).map(move |(index, _)| (&topic.name, index))
    });
    let named: Vec<String> =
        at_risk.by_ref().take(MAX_LISTED_PARTITIONS).map(|(topic, index)| format!("{topic}-{index}")).collect();
    if !named.is_empty() {
        let count = named.len() + at_risk.count();
        tracing::warn!(
            "stopping this broker leaves {count} partition(s) with too few in-sync replicas to accept \
             records, including {}",
            named.join(", ")
        );
    }
}

/// Returns true if broker `id` is degraded and may still be running. Its fault can get it fenced from time to time.
fn may_rejoin(image: &MetadataImage, id: i32) -> bool {
    image.is_degraded(id) && image.brokers[&id].status.fence.is_none_or(|reason| reason == FenceReason::Unresponsive)
}

/// Returns true if an ISR needs a running, degraded broker to rejoin, so that it can spare broker `own`.
fn needs_degraded_broker(image: &MetadataImage, own: i32) -> bool {
    let can_rejoin = |id: &i32| *id != own && may_rejoin(image, *id);
    has_degraded_peer(image, own)
        && image.topics.values().any(|topic| {
            let min = image.min_insync_replicas(topic);
            topic.partitions.iter().any(|it| {
                let is_at_risk = it.isr.contains(&own) && it.isr.len() <= it.effective_min_isr(min).max(MIN_COPIES);
                is_at_risk && it.replicas.iter().any(|id| can_rejoin(id) && !it.isr.contains(id))
            })
        })
}
