//! The record locks of a share group while the replicas of a partition change.

use super::{ACCEPT, Member, offsets, prepare};
use crate::cluster::Cluster;
use crate::replicated::known::Topic;
use crate::replicated::load::{self, Clients};
use crate::replicated::ms;
use crate::replicated::scenarios::run_scenario;
use crate::replicated::scripted::ScenarioClient;

#[test]
fn locks_outlast_the_removal_of_a_follower() {
    let idle = |_: &Cluster, clients: &Clients| clients.stop();
    run_scenario(1, 3, &[Topic::Kept], idle, |cluster, clients, _| {
        let partition_id = (Topic::Kept, 0);
        let client = ScenarioClient { cluster, clients, partition_id };
        client.move_to(&[1, 2, 3], 3);
        client.retry(async |_, router, _| prepare(router).await);
        client.produce((0..5).map(|key| (key, Some(key))).collect());
        let clients = clients.clone();
        cluster.world.block_on(cluster.clients, move |io| async move {
            let mut member = Member::new(clients.clone(), clients.router(io.clone(), 0), partition_id, 0);
            let (metadata, locked) = loop {
                member.router.back_off().await;
                member.session = 0;
                if member.heartbeat().await.is_ok()
                    && let Ok(fetched) = member.fetch(None).await
                    && offsets(&fetched.1).count() == 5
                {
                    break fetched;
                }
            };
            load::reassign(&mut member.router, partition_id, Some(vec![1, 2])).await.expect("a broker responds");
            io.sleep(ms(50)).await;
            member.router.refresh_from(1).await.expect("the leader responds");
            assert_eq!(member.router.partition(partition_id).expect("a leader").epoch, metadata.epoch + 1);
            member.acknowledge(&metadata, &locked, ACCEPT).await.expect("the member still has its locks");
        });
    });
}
