//! Deletes the objects of deleted topics (TS24).
//!
//! Only a purge record in the metadata causes a deletion; an unknown topic id never does. Shard 0 of the unfenced broker
//! with the lowest id deletes the topic's directory twice, an hour apart, because a deposed leader's PUT may arrive late.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::remote::RemoteChange;
use engine_runtime::io::Instant;
use engine_runtime::io::store::StoreError;
use engine_runtime::stats::{RemoteFailure, RemoteTask};
use wire::protocol::Uuid;

use crate::remote::backoff::Backoff;
use crate::remote::names;
use crate::shard::context::remote_tier::RemoteTier;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LATE_WRITE_DELAY: Duration = Duration::from_hours(1);

/// The task that purges topics until the shard shuts down.
pub(in crate::shard) async fn run_purges(remote: Rc<RemoteTier>) {
    let (context, mut first_purges) = (&remote.context, BTreeMap::<Uuid, Instant>::new());
    let mut failures = BTreeMap::<Uuid, (Backoff, StoreError)>::new();
    while !context.is_shutting_down() {
        let reason = failures.values().next().map(|(_, error)| format!("a deleted topic keeps its objects ({error})"));
        context.io.stats().remote.set_failure(RemoteTask::Purge, reason.map(RemoteFailure::Error));
        context.io.sleep(CHECK_INTERVAL).await;
        let image = context.image();
        first_purges.retain(|id, _| image.remote.purges.contains_key(id));
        failures.retain(|id, _| image.remote.purges.contains_key(id));
        let lowest = image.brokers.keys().find(|id| !image.is_fenced(**id));
        if context.is_clustered && lowest != Some(&context.settings.node_id) {
            failures.clear();
            continue;
        }
        for &topic_id in image.remote.purges.keys() {
            let first = first_purges.get(&topic_id).copied();
            if first.is_some_and(|at| context.io.now().since(at) < LATE_WRITE_DELAY) {
                continue;
            }
            if failures.get(&topic_id).is_some_and(|(backoff, _)| context.io.now() < backoff.until) {
                continue;
            }
            let mut backoff = failures.remove(&topic_id).map_or_else(Backoff::default, |(backoff, _)| backoff);
            match (purge(&remote, topic_id).await, first) {
                (Ok(true), Some(_)) => remote.request(RemoteChange::Purged(topic_id)),
                (Ok(true), None) => drop(first_purges.insert(topic_id, context.io.now())),
                (Ok(false), _) => {}
                (Err(error), _) => {
                    backoff.extend(&context.io, Backoff::MAX_IN_BACKGROUND);
                    failures.insert(topic_id, (backoff, error));
                    // During an outage, each further topic could take as long as a request's timeout.
                    if remote.check_owner().await.is_err() {
                        break;
                    }
                }
            }
        }
    }
}

/// Deletes the objects of a topic. Returns true if it found none, in the right store.
async fn purge(remote: &RemoteTier, topic_id: Uuid) -> Result<bool, StoreError> {
    remote.check_owner().await?;
    let (mut after, mut is_empty) = (Some(String::new()), true);
    let mut result = Ok(());
    while let Some(last) = after {
        let (listed, has_more) = remote.client.list(&names::topic_directory(topic_id), &last).await?;
        (after, is_empty) = (listed.last().filter(|_| has_more).cloned(), is_empty && listed.is_empty());
        result = result.and(remote.client.delete_all(listed, |_| true).await);
    }
    result?;
    remote.check_owner().await.map(|()| is_empty)
}
