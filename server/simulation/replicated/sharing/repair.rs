//! Share groups on a partition whose only intact copy of a batch is on a stopped broker.

use super::{Member, prepare};
use crate::replicated::known::Topic;
use crate::replicated::ms;
use crate::replicated::scenarios::with_three_idle;
use crate::replicated::scripted::ScenarioClient;

/// Returns the first offset that a new member acquires within `seconds`.
fn first_delivery(client: &ScenarioClient<'_>, seconds: u64) -> Option<i64> {
    let clients = client.clients.clone();
    client.cluster.world.block_on(client.cluster.clients, move |io| async move {
        let mut member = Member::new(clients.clone(), clients.router(io.clone(), 0), (Topic::Kept, 0), 0);
        let deadline = io.now() + ms(seconds * 1_000);
        while io.now() < deadline {
            member.heartbeat().await.ok();
            match member.fetch(None).await {
                Ok((_, ranges)) if !ranges.is_empty() => return Some(ranges[0].0),
                Ok(_) => {}
                Err(_) => {
                    member.session = 0;
                    member.router.back_off().await;
                }
            }
            io.sleep(ms(500)).await;
        }
        None
    })
}

#[test]
#[ignore = "long"]
fn a_share_group_skips_no_record_that_a_stopped_replica_may_have() {
    with_three_idle(1, Topic::Kept, |cluster, clients, nemesis| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        let world = &cluster.world;
        let leader = &cluster.brokers()[1];
        client.move_to(&[2, 3], 2);
        client.retry(async |_, router, _| prepare(router).await);
        assert_eq!(first_delivery(&client, 5), None, "the log is empty, and the group now exists");
        (0..3).for_each(|value| client.produce(vec![(0, Some(value))]));
        for broker in [&cluster.brokers()[2], leader] {
            world.stop(broker.broker);
            assert!(world.run_until(ms(60_000), || !broker.is_running()), "the broker did not stop");
        }
        let mut paths = world.files(leader.broker).into_iter().map(|(path, _)| path);
        let path = paths.find(|path| path.ends_with("kept-0/00000000000000000000.log")).expect("a segment");
        let mut bytes = world.file_content(leader.broker, &path).expect("the segment exists");
        bytes[65] ^= 1;
        world.put_file(leader.broker, &path, &bytes);
        leader.start(2, false);
        assert_eq!(first_delivery(&client, 100), None);
        nemesis.start_all();
        assert_eq!(first_delivery(&client, 60), Some(0));
        client.move_to(&[1, 2, 3], 3);
    });
}
