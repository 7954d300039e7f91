//! The default durability of new topics, and the changes that must not weaken a topic.

use engine_metadata::configs::broker_configs::ConfigSource;
use engine_metadata::mirrors::MirrorSettings;

use super::*;
use crate::controller::mirrors::{MirrorChange, SourceTopic, Term};

const DEFAULT: &str = "default.topic.durability";
/// The results of [`Cluster::durability`].
const UNSET: (Option<bool>, bool) = (None, false);
const PARTLY_RELAXED: (Option<bool>, bool) = (Some(true), false);
const RELAXED: (Option<bool>, bool) = (Some(true), true);

impl Cluster {
    fn relaxed_by_default() -> Cluster {
        Cluster::new(&[(DEFAULT, "relaxed"), ("remote.log.storage.system.enable", "true")])
    }

    /// Returns whether the topic's own `durability` is `relaxed`, and whether the topic allows receipts.
    fn durability(&self, name: &str) -> (Option<bool>, bool) {
        let topic = self.topic(name);
        (topic.configs.get("durability").map(|value| value == "relaxed"), topic.allows_receipts)
    }

    fn durability_of_new(&mut self, name: &str, configs: &[(&str, &str)]) -> (Option<bool>, bool) {
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), Some((*value).to_owned()))).collect();
        self.create_one(NewTopic { configs, ..topic(name, 1, 1) }).unwrap();
        self.durability(name)
    }

    /// Makes a topic relaxed as the levels below 3 have stored it: without the flag that allows receipts.
    fn relax_without_receipts(&mut self, name: &str) {
        let topic_id = self.topic(name).id;
        let record = MetadataRecord::TopicConfig { topic_id, name: "durability".into(), value: Some("relaxed".into()) };
        self.controller = self.controller.with_records(&[record]);
    }

    fn change_mirror(&mut self, change: MirrorChange) {
        let reply = self.handle(ControllerRequest::ChangeMirror("m".to_owned(), Box::new(change)));
        assert_eq!(reply, ControllerReply::Partitions(vec![Ok(())]));
    }

    /// Creates a mirror, and lets it create or update the copy of a relaxed topic.
    fn mirror(&mut self, name: &str) -> SourceTopic {
        self.change_mirror(MirrorChange::Create {
            settings: MirrorSettings { topics: ".*".to_owned(), ..MirrorSettings::default() },
            source_cluster_id: "source".to_owned(),
            now_ms: 1,
            excluded_topics: String::new(),
        });
        let mirror = self.controller.image().mirrors.all["m"].clone();
        let source = SourceTopic {
            name: name.to_owned(),
            id: Uuid([9; 16]),
            leader_epochs: vec![0],
            replication_factor: 1,
            configs: Some([("durability".to_owned(), "relaxed".to_owned())].into()),
            now_ms: 1,
        };
        let term = Term { mirror_id: mirror.id, number: mirror.term };
        self.change_mirror(MirrorChange::Topics(term, vec![source.clone()]));
        source
    }
}

#[test]
fn the_default_is_stored_in_new_topics_only() {
    let mut cluster = Cluster::relaxed_by_default();
    assert_eq!(cluster.durability_of_new("static", &[]), RELAXED);
    cluster.alter(broker(""), &[(DEFAULT, SET, Some("flushed"))]).unwrap();
    assert_eq!(cluster.durability_of_new("between", &[]), UNSET);
    cluster.alter(broker(""), &[(DEFAULT, SET, Some("relaxed"))]).unwrap();
    assert_eq!(cluster.durability_of_new("dynamic", &[]), RELAXED);
    assert!(cluster.effective("static").durability_relaxed && !cluster.effective("between").durability_relaxed);
    cluster.alter(broker(""), &[(DEFAULT, SET, Some("fast"))]).expect_err("the value is unknown");
}

#[test]
fn a_validation_shows_the_default() {
    let request = ControllerRequest::CreateTopics { topics: vec![topic("t", 1, 1)], validate_only: true };
    let (reply, records) = Cluster::relaxed_by_default().decide(request);
    let ControllerReply::CreateTopics(mut created) = reply else { panic!("expected a CreateTopics reply: {reply:?}") };
    let entry = created.remove(0).result.unwrap().configs.into_iter().find(|it| it.name == "durability").unwrap();
    assert_eq!((entry.value.as_deref(), entry.source), (Some("relaxed"), ConfigSource::DynamicTopic));
    assert_eq!(records, []);
}

#[test]
fn the_default_spares_topics_that_must_flush() {
    let mut cluster = Cluster::relaxed_by_default();
    assert_eq!(cluster.durability_of_new("explicit", &[("durability", "flushed")]), (Some(false), false));
    assert_eq!(cluster.durability_of_new("each", &[("flush.messages", "1")]), UNSET);
    for name in ["__consumer_offsets", "__transaction_state", "__share_group_state", "_schemas"] {
        assert_eq!(cluster.durability_of_new(name, &[]), UNSET, "{name}");
    }
    cluster.alter(broker(""), &[("log.flush.interval.messages", SET, Some("1"))]).unwrap();
    assert_eq!(cluster.durability_of_new("inherited", &[]), UNSET);
    assert_eq!(cluster.durability_of_new("rarely", &[("flush.messages", "2")]), RELAXED);
    cluster.alter(named("rarely"), &[("flush.messages", DELETE, None)]).unwrap();
    assert!(!cluster.effective("rarely").durability_relaxed);
}

/// The flag is permanent, and would make these topics wait for all replicas after a restart of the cluster.
#[test]
fn a_topic_that_always_flushes_never_allows_receipts() {
    let mut cluster = Cluster::relaxed_by_default();
    for name in ["__consumer_offsets", "_schemas"] {
        assert_eq!(cluster.durability_of_new(name, &[("durability", "relaxed")]), PARTLY_RELAXED, "{name}");
        cluster.alter(named(name), &[("durability", SET, Some("relaxed"))]).unwrap();
        assert_eq!(cluster.durability(name), PARTLY_RELAXED, "{name}");
    }
}

#[test]
fn only_setting_the_durability_again_weakens_a_topic_from_below_level_3() {
    let mut cluster = Cluster::relaxed_by_default();
    cluster.durability_of_new("old", &[("durability", "flushed")]);
    cluster.relax_without_receipts("old");
    cluster.alter(named("old"), &[("retention.ms", SET, Some("5"))]).unwrap();
    assert_eq!(cluster.durability("old"), PARTLY_RELAXED);
    cluster.alter(named("old"), &[("durability", SET, Some("relaxed"))]).unwrap();
    assert_eq!(cluster.durability("old"), RELAXED);
}

#[test]
fn a_mirror_relaxes_no_topic() {
    let mut cluster = Cluster::relaxed_by_default();
    for _ in 0..2 {
        cluster.mirror("copy");
        assert_eq!(cluster.durability("copy"), UNSET);
    }
    cluster.change_mirror(MirrorChange::Failover(None, 2));
    assert_eq!(cluster.durability("copy"), UNSET);
}

#[test]
fn a_resync_keeps_the_durability_of_the_replaced_topic() {
    let mut cluster = Cluster::relaxed_by_default();
    let source = cluster.mirror("copy");
    let relax = |cluster: &mut Cluster| cluster.alter(named("copy"), &[("durability", SET, Some("relaxed"))]).unwrap();
    let resync = |cluster: &mut Cluster| {
        let topics = [cluster.topic("copy").id].into();
        cluster.change_mirror(MirrorChange::Resync { topics, sources: vec![source.clone()] });
        cluster.durability("copy")
    };
    cluster.relax_without_receipts("copy");
    assert_eq!(resync(&mut cluster), PARTLY_RELAXED);
    relax(&mut cluster);
    assert_eq!(resync(&mut cluster), RELAXED);
}

#[test]
fn a_restore_weakens_no_topic() {
    for (topic, expected) in
        [(topic("configured", 1, 1), UNSET), (with_config("durability", "relaxed"), PARTLY_RELAXED)]
    {
        let mut cluster = Cluster::relaxed_by_default();
        let step = remote::RemoteRestore::Topic { id: Uuid([7; 16]), topic, pointers: BTreeMap::new() };
        assert_eq!(cluster.handle(ControllerRequest::RestoreRemote(step)), ControllerReply::Done(Ok(())));
        assert_eq!(cluster.durability("configured"), expected);
    }
}
