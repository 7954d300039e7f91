//! In simulation, compares what a fetch assumes about the partitions that it skips with a scan of all of them.
//!
//! Both checks panic with a message that begins with "lost wake-up".

use std::time::Duration;

use engine_coordinator::fetching::{FetchEntry, FetchPartitions, PartitionOffsets, Placeholders, TopicKey};
use engine_metadata::image::{MetadataImage, Topic};
use engine_runtime::io::YieldBudget;
use engine_storage::shard::message::{Read, ReadFrom, ReadPart};
use wire::protocol::ErrorCode;

use super::{follower_in_rack, read_from};
use crate::broker::Broker;
use crate::handlers::access::allows;
use crate::handlers::route::{self, FanOut};
use crate::request::RequestContext;
use crate::security::authorizer::{Operation, Resource};

/// How often the check waits for a mark that a task sets: after the lease has expired, or before a log is reset.
const MAX_RETRIES: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(1);

fn topic_of<'i>(image: &'i MetadataImage, entry: &FetchEntry) -> Option<&'i Topic> {
    let topic = match &entry.key.topic {
        TopicKey::Name(name) => image.topic(name),
        TopicKey::Id(id) => image.topics.get(id),
    };
    topic.map(|topic| &**topic)
}

/// Checks that every unmarked partition exists, may be read, has no follower in `rack`, and has nothing to report.
pub(super) fn check_routing(
    broker: &Broker,
    context: &RequestContext,
    rack: Option<&str>,
    partitions: &FetchPartitions,
) {
    let image = broker.image();
    for (_, entry) in partitions.subscription.iter().filter(|(_, entry)| !entry.is_marked()) {
        let readable = |topic: &&Topic| allows(broker, context, Operation::Read, Resource::Topic(&topic.name));
        let topic = topic_of(&image, entry).filter(readable);
        let found = topic.and_then(|topic| route::find_with_shard(broker, topic, entry.key.partition).ok());
        let Some((id, _)) = found else { panic!("lost wake-up: the client can no longer read {entry:?}") };
        let follower = rack.and_then(|rack| follower_in_rack(rack, broker, &image, id, entry.value.params.offset));
        assert!(follower.is_none(), "lost wake-up: {entry:?} has a preferred read replica");
        let is_finished = entry.offsets_if_at_end(partitions.mode()).is_some_and(|offsets| entry.has_sent(offsets));
        assert!(is_finished, "lost wake-up: the client has not received everything of {entry:?}");
    }
}

/// Reads every partition in which the client is assumed to be at the end. The result must have the assumed offsets and
/// nothing else, unless the shard has marked the partition.
pub(super) async fn check_offsets(broker: &Broker, image: &MetadataImage, partitions: &FetchPartitions) {
    let subscription = &partitions.subscription;
    let mode = partitions.mode();
    let yield_budget = YieldBudget::new(broker.io());
    let mut fan_out = FanOut::new(broker);
    for (slot, entry) in subscription.iter().filter(|(_, entry)| entry.offsets_if_at_end(mode).is_some()) {
        yield_budget.spend(1).await;
        let found = topic_of(image, entry).and_then(|it| route::find_with_shard(broker, it, entry.key.partition).ok());
        if let Some((id, shard)) = found {
            fan_out.add_to(shard, slot as usize, read_from(id, &entry.value.params, mode));
        }
    }
    let read = |shard, parts: Vec<ReadFrom>| {
        // Only a read of the last batches shows that they are placeholders.
        let min_one_batch = mode.placeholders == Placeholders::Omitted;
        let read = Read { read_committed: mode.read_committed, max_bytes: 0, min_one_batch, parts };
        broker.core.read(shard, read)
    };
    let groups = fan_out.into_groups();
    let replies: Vec<_> = groups.iter().map(|group| read(group.shard, group.parts.clone())).collect();
    for (group, reply) in groups.iter().zip(replies) {
        let Some(results) = reply.await else { return };
        for (slot, result) in group.positions.iter().map(|slot| *slot as u32).zip(results) {
            let entry = &subscription[slot];
            let is_missed =
                || offsets_if_empty(&result) != entry.offsets_if_at_end(mode) && !subscription.marks().contains(slot);
            for _ in 0..MAX_RETRIES {
                if is_missed() && result.error == ErrorCode::NotLeaderOrFollower {
                    broker.io().sleep(RETRY_DELAY).await;
                    // The reply shows that the shard's core has run since.
                    read(group.shard, Vec::new()).await;
                }
            }
            assert!(!is_missed(), "lost wake-up: a read of {entry:?} returns {result:?}");
        }
    }
}

fn offsets_if_empty(result: &ReadPart) -> Option<PartitionOffsets> {
    let ReadPart { high_watermark, last_stable_offset, log_start_offset, .. } = *result;
    let has_records = result.exceeds_limit || result.is_remote || !result.records.is_empty();
    let is_empty = result.error == ErrorCode::None && result.diverging_epoch.is_none() && !has_records;
    is_empty.then_some(PartitionOffsets { high_watermark, last_stable_offset, log_start_offset })
}
