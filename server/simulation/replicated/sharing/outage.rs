//! Share groups on a partition whose new leader cannot commit.

use super::{Member, prepare};
use crate::connection::ConnectionLost;
use crate::replicated::known::Topic;
use crate::replicated::ms;
use crate::replicated::outages::rig::{Outage, with_outage};

/// Returns the ranges that a new member acquires in its first fetch. Fails if that fetch returns an error.
fn join_and_fetch(outage: &Outage<'_>) -> Result<Vec<(i64, i64)>, ConnectionLost> {
    let cluster = outage.client.cluster;
    let clients = outage.client.clients.clone();
    cluster.world.block_on(cluster.clients, move |io| async move {
        let mut member = Member::new(clients.clone(), clients.router(io.clone(), 0), (Topic::Kept, 0), 0);
        for _ in 0..10 {
            member.heartbeat().await.ok();
            io.sleep(ms(300)).await;
        }
        member.router.refresh_from(1).await?;
        member.fetch(None).await.map(|(_, ranges)| ranges)
    })
}

#[test]
fn a_share_group_gets_the_committed_records() {
    with_outage(Topic::Kept, &[2, 3], |outage| {
        outage.client.retry(async |_, router, _| prepare(router).await);
        outage.produce(0..3);
        outage.fail_over_with_uncommitted_record();
        assert_eq!(join_and_fetch(outage).ok(), Some(vec![(0, 2)]));
    });
}

#[test]
fn a_share_group_waits_for_the_latest_offset_without_an_error() {
    with_outage(Topic::Kept, &[2, 3], |outage| {
        outage.produce(0..3);
        outage.fail_over_with_uncommitted_record();
        assert_eq!(join_and_fetch(outage).ok(), Some(vec![]));
    });
}
