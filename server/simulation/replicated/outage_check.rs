//! The check that consumers read on while a replica stays away.

use std::sync::Arc;

use engine_metadata::MetadataImage;
use engine_metadata::partitions::NO_LEADER;
use testkit::{Fetch, TestRng};
use wire::protocol::messages::fetch::FetchResponse;
use wire::protocol::{ErrorCode, Records};
use wire::record::batches;

use super::{Router, addresses, ms};
use crate::clients::error;
use crate::cluster::{Broker, Cluster};

/// Returns the newest metadata that a running broker has.
pub(super) fn newest_image(cluster: &Cluster) -> Arc<MetadataImage> {
    let images = cluster.brokers().iter().filter_map(Broker::image);
    images.max_by_key(|image| image.offset).expect("a broker is running")
}

/// Demands that the leader of each (topic, partition, end), if there is one, serves the last record below `end` within
/// 20 seconds. That record must have been committed before the outage. Returns how many of the leaders were below their
/// minimum ISR size.
pub(super) fn read_committed_records(cluster: &Cluster, ends: impl Iterator<Item = (&'static str, i32, i64)>) -> u64 {
    let deadline = cluster.world.now() + ms(20_000);
    let mut below_minimum = 0;
    for (name, partition, end) in ends.filter(|(.., end)| *end > 0) {
        loop {
            let image = newest_image(cluster);
            let topic = image.topic(name).expect("the topic exists");
            let state = &topic.partitions[partition as usize];
            if state.leader == NO_LEADER {
                break;
            }
            let request = Fetch::topic_id(topic.id).partition(partition, end - 1).wait_for(1, 300).build();
            let addresses = addresses(cluster);
            let leader = state.leader;
            let result = cluster.world.block_on(cluster.clients, move |io| async move {
                let mut router = Router::new(io.clone(), addresses, TestRng::new(io.random_u64(), 0));
                let reply = router.request(leader, request, 17).await.ok()?;
                let response: FetchResponse<'_> = reply.message();
                let reported = &response.responses[0].partitions[0];
                let bytes: Vec<u8> = reported.records.iter().flat_map(Records::slices).flatten().copied().collect();
                Some((error(reported.error_code), batches(&bytes).next().is_some()))
            });
            if result == Some((ErrorCode::None, true)) {
                below_minimum += u64::from(state.isr.len() < state.effective_min_isr(image.min_insync_replicas(topic)));
                break;
            }
            assert!(
                cluster.world.now() < deadline,
                "{name}-{partition} is unreadable at {} during an outage: {result:?} from {state:?}",
                end - 1
            );
            cluster.world.run_for(ms(200));
        }
    }
    below_minimum
}
