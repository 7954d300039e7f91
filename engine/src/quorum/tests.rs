use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::controller::{NewTopic, ProducerIds, TopicName};
use crate::io::sim::{CrashKind, Faults, NodeId, World};
use crate::metadata::brokers::Broker;
use crate::protocol::Uuid;

async fn open(io: Io) -> SingleNodeController {
    let settings = Settings::new(1, BTreeMap::new()).expect("the default settings must be valid");
    SingleNodeController::open(io, Path::new("/"), settings, None).await.expect("the metadata log must open")
}

/// Opens the controller and registers its single broker, as startup does.
async fn start(io: Io) -> SingleNodeController {
    let mut controller = open(io).await;
    let broker = Broker { id: 1, shards: 1, ..Broker::default() };
    controller.handle(ControllerRequest::RegisterBroker(broker)).await;
    controller
}

fn create(name: &str, partitions: i32) -> ControllerRequest {
    let topic = NewTopic { name: name.to_owned(), partitions, replication_factor: 1, ..NewTopic::default() };
    ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false }
}

fn delete(name: &str) -> ControllerRequest {
    ControllerRequest::DeleteTopics(vec![TopicName { name: Some(name.to_owned()), id: Uuid::ZERO }])
}

fn ids(reply: &ControllerReply) -> ProducerIds {
    match reply {
        ControllerReply::AllocateProducerIds(Ok(ids)) => *ids,
        other => panic!("expected a block of producer ids, got {other:?}"),
    }
}

fn image_of(world: &World, node: NodeId) -> MetadataImage {
    let image = world.block_on(node, async |io: Io| MetadataImage::clone(&open(io).await.image()));
    world.stop(node);
    image
}

#[test]
fn requests_of_one_commit_see_each_other() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    let image = world.block_on(node, async |io: Io| {
        let mut controller = start(io).await;
        let appended = controller.log.last_index();
        let requests = vec![create("a", 2), create("a", 3), delete("a"), create("a", 5), create("b", 1)];
        let (replies, image) = controller.handle_all(requests).await;
        let is_ok = |reply: &ControllerReply| match reply {
            ControllerReply::CreateTopics(created) => created[0].result.is_ok(),
            ControllerReply::DeleteTopics(deleted) => deleted[0].result.is_ok(),
            _ => false,
        };
        assert_eq!(replies.iter().map(is_ok).collect::<Vec<_>>(), [true, false, true, true, true]);
        let (image, delta) = image.expect("the requests must produce a new image");
        let [a, b] = ["a", "b"].map(|name| image.names[name]);
        assert_eq!(delta.topics.len(), 3, "the delta must include the deleted first topic 'a'");
        assert!(delta.topics.contains(&a) && delta.topics.contains(&b));
        assert_eq!(image.topic("a").expect("topic 'a' must exist").partitions.len(), 5);
        assert_eq!(image.offset, controller.log.last_index());
        assert!(image.offset > appended);
        let (_, unchanged) = controller.handle(create("a", 1)).await;
        assert_eq!(unchanged, None);
        MetadataImage::clone(&image)
    });
    world.stop(node);
    assert_eq!(image.cluster_id.len(), 22);
    assert_eq!(image_of(&world, node), image);
}

#[test]
fn restart_recovers_the_published_image() {
    for seed in 0..40 {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        let mut cluster_id = None;
        for round in 0..4 {
            let kind = if (seed + round) % 2 == 0 { CrashKind::PowerLoss } else { CrashKind::Kill };
            let published = world.block_on(node, async move |io: Io| {
                let mut controller = start(io).await;
                let mut last_id = -1;
                for n in 0..10 {
                    controller.handle(create(&format!("t{round}-{n}"), 1 + n)).await;
                    let (reply, _) = controller.handle(ControllerRequest::AllocateProducerIds { count: 10 }).await;
                    assert!(ids(&reply).first > last_id, "producer ids must not be reused");
                    last_id = ids(&reply).first;
                }
                controller.handle(delete(&format!("t{round}-{}", seed % 10))).await;
                MetadataImage::clone(&controller.image())
            });
            world.crash(node, kind);
            world.run_for(Duration::from_secs(1));
            let found = image_of(&world, node);
            assert_eq!(found, published, "seed {seed}, round {round}");
            assert_eq!(found.topics.size(), 9 * (round as usize + 1));
            assert_eq!(*cluster_id.get_or_insert(found.cluster_id.clone()), found.cluster_id);
        }
    }
}

#[test]
fn a_grown_log_is_compacted() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    let published = world.block_on(node, async |io: Io| {
        let mut controller = start(io).await;
        controller.handle(create("kept", 3)).await;
        for _ in 0..1300 {
            controller.handle(ControllerRequest::AllocateProducerIds { count: 1000 }).await;
        }
        MetadataImage::clone(&controller.image())
    });
    world.stop(node);
    assert_eq!(published.next_producer_id, 1_300_000);
    let content = world.file_content(node, Path::new("/@metadata/log-a")).expect("the metadata log file must exist");
    assert!(content.len() <= 3 << 20, "the log should have been compacted, but has {} bytes", content.len());
    assert_eq!(image_of(&world, node), published);
}

#[test]
fn disk_failure_rejects_request_and_publishes_nothing() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    let mut controller = world.block_on(node, start);
    world.set_faults(Faults { write_error: 1.0, ..Faults::none() });
    let failed = world.block_on(node, async move |_| {
        let (reply, image) = controller.handle(create("t", 1)).await;
        assert_eq!(image, None);
        assert!(controller.has_failed());
        assert_eq!(controller.image().topics.size(), 0);
        let ControllerReply::CreateTopics(created) = reply else { panic!("expected a CreateTopics reply") };
        created[0].result.clone().expect_err("topic creation must fail on a failing disk").error
    });
    assert_eq!(failed, ErrorCode::KafkaStorageError);
}

#[test]
fn encodings_match_the_golden_files() {
    crate::link::samples::check_golden::<message::Message>("quorum-messages");
    crate::link::samples::check_golden::<storage::raft_log::RaftLogRecord>("raft-log-records");
}
