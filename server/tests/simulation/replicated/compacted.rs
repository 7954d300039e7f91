//! Replicas of a compacted log that could come to differ: by a key that is written once or twice, and never again.

use super::known::Topic;
use super::ms;
use super::scenarios::with_three_idle;
use super::scripted::{BROKER_RESOURCE, Client, TOPIC_RESOURCE};

const KEY: u64 = 0;

/// Writes other keys for some seconds: segments are sealed and compacted meanwhile, and tombstones go.
fn go_on(client: &Client<'_>, first_key: u64) {
    for key in (first_key..).step_by(3).take(40) {
        client.put((key..key + 3).map(|key| (key, Some(key))).collect());
        client.cluster.world.run_for(ms(150));
    }
}

/// K5: a replica that has never seen a tombstone has to know, also after a crash, that some are gone. Else one that has missed them
/// goes on with its values when this one leads.
pub(crate) fn lead_with_a_copy() {
    with_three_idle(Topic::Keyed, |cluster, clients, nemesis| {
        let (client, brokers) = (Client { cluster, clients, place: (Topic::Keyed, 0) }, cluster.brokers());
        client.move_to(&[1, 3], 2);
        client.put(vec![(KEY, Some(1))]);
        client.kill(&brokers[2]);
        client.put(vec![(KEY, None)]);
        go_on(&client, 100);
        client.move_to(&[1, 2, 3], 2);
        client.kill(&brokers[1]);
        brokers[1].start(1, false);
        client.move_to(&[2, 1, 3], 2);
        nemesis.start_all();
        client.move_to(&[2, 1, 3], 3);
    });
}

/// K10: a replica is elected uncleanly in the midst of its catch-up. It lacks a value for the sake of a later one that it has not got,
/// and another replica still has the first.
pub(crate) fn elect_half_a_copy() {
    with_three_idle(Topic::Risky, |cluster, clients, nemesis| {
        let (client, brokers) = (Client { cluster, clients, place: (Topic::Risky, 0) }, cluster.brokers());
        client.move_to(&[2, 3], 2);
        client.put(vec![(KEY, Some(1))]);
        client.kill(&brokers[2]);
        go_on(&client, 100);
        client.put(vec![(KEY, Some(2))]);
        go_on(&client, 1_000);
        client.set(TOPIC_RESOURCE, "risky", "leader.replication.throttled.replicas", "*");
        client.set(BROKER_RESOURCE, "2", "leader.replication.throttled.rate", "2000");
        client.move_to(&[2, 3, 1], 1);
        cluster.world.run_for(ms(3_000));
        client.kill(&brokers[1]);
        client.move_to(&[1, 3, 2], 1);
        client.set(TOPIC_RESOURCE, "risky", "leader.replication.throttled.replicas", "");
        nemesis.start_all();
    });
}

#[test]
fn a_copy_that_leads_after_a_crash_brings_no_deleted_key_back() {
    lead_with_a_copy();
}

#[test]
fn replicas_are_alike_after_half_a_copy_was_elected() {
    elect_half_a_copy();
}
