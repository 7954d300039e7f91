//! A source that behaves as Kafka 2.1 to 2.3 do during a reassignment: its Metadata has outdated leader epochs.

use std::rc::Rc;

use engine::mirror::api::Action;
use engine_metadata::mirrors::StopReason;
use wire::protocol::ApiKey;
use wire::record::batch::set_leader_epoch;

use super::pair::{Pair, TOPIC};
use super::relay::{Relay, Tampering};
use super::settings;
use crate::replicated::ms;

/// Mirrors ten records of a leader whose epoch is above the one that Metadata reports. Returns that leader's relay.
fn start() -> (Pair, Rc<Relay>) {
    let pair = Pair::stopped(1, 3, 1);
    let mut relays = Relay::between(&pair.source.cluster, &pair.mirror.cluster, 1);
    relays.iter().for_each(|relay| relay.has_outdated_epochs.set(true));
    pair.source.start();
    pair.mirror.start();
    pair.source.create_topic(TOPIC, &[2], &[]);
    pair.source.produce(5);
    pair.source.move_to(&[1]);
    pair.source.produce(5);
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    (pair, relays.remove(0))
}

#[test]
fn outdated_epochs_delay_neither_the_copy_nor_its_promotion() {
    let (pair, _relay) = start();
    pair.mirror.sync();
    assert_eq!(pair.mirror.status().problems, Vec::<String>::new());
    pair.mirror.act(Action::Promote { topics: None, needs_fence: false });
    pair.mirror.wait_until_writable();
    assert_eq!(pair.mirror.cut().map(|cut| cut.offset), Some(10));
}

/// M10: no request has an epoch or a topic id, so only the epoch of a batch shows that the history may have changed.
#[test]
fn other_history_between_two_fetches_stops_the_partition() {
    let (pair, relay) = start();
    relay.tampering.replace(Tampering::Held(ApiKey::Fetch));
    assert!(pair.world.run_until(ms(10_000), || relay.has_held_request.get()), "the mirror does not fetch");
    pair.source.delete_topic();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(15);
    relay.tampering.replace(Tampering::Batches(|all| all.iter_mut().for_each(|batch| set_leader_epoch(batch, 9))));
    assert_eq!(pair.mirror.wait_for_stop(), StopReason::Diverged);
    assert_eq!(pair.mirror.offsets(TOPIC), 0..10);
}
