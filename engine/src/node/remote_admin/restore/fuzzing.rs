//! Passes arbitrary objects with correct checksums to the parsers, and to the code that uses their results without I/O.
//!
//! The `remote` fuzz target and a mutation test call [`exercise`]. No input may cause a panic.

use std::collections::BTreeMap;

use bytes::Bytes;
use engine_control::controller::{Controller, ControllerRequest, MetadataLimits};
use engine_metadata::acls::{AclBinding, AclRule, Operation, PatternType, Permission, ResourcePattern, ResourceType};
use engine_metadata::brokers::Broker;
use engine_metadata::configs::resource_configs::ResourceKind;
use engine_metadata::configs::topic_configs::TopicConfig;
use engine_metadata::quotas::{EntityType, PRODUCER_BYTE_RATE};
use engine_metadata::records::encode_all;
use engine_metadata::{MetadataRecord, Settings};
use engine_runtime::io::YieldBudget;
use engine_storage::log::PartitionId;
use engine_storage::log::maintenance::log_state::LogState;
use engine_storage::log::producers::aborted::AbortedTransaction;
use engine_storage::remote::backup::{
    self, BrokerDefaults, Contents, SavedMetadata, SavedOffset, SavedOffsets, SavedTopic,
};
use engine_storage::remote::index::{ObjectIndex, RemoteChecksumRange, parse_state};
use engine_storage::remote::manifest::{BatchId, Checksum, CrossingTransaction, Entry, Manifest, Outcome, unseal};
use engine_storage::remote::names::{self, RoundId};
use engine_storage::remote::position::{Dated, Position};
use engine_storage::remote::retention::{RetentionPolicy, as_unit};
use engine_storage::remote::settings::{SavedSetting, describe};
use futures_lite::future::block_on;
use wire::protocol::Uuid;
use wire::record::{BatchBuilder, batches};

use super::{Backup, StoredPartition, offsets, procedure, settings, topic_request};

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };
const ROUND: RoundId = RoundId { sequence: 9, nonce: 1 };
const MAX_BYTES: usize = 4 << 20;
const POLICY: RetentionPolicy =
    RetentionPolicy { deletes: true, compacts: false, ms: 9, bytes: 9, by_record_time: false };

/// Exercises one kind of object. Returns `None` if the object is not valid.
type Exercise = fn(&[u8]) -> Option<()>;

/// The kinds of object, in the order of the first input byte.
const KINDS: [(&str, Exercise); 9] = [
    ("manifest", manifest),
    ("page", page),
    ("metadata", metadata),
    ("offsets", saved_offsets),
    ("defaults", defaults),
    ("index", index),
    ("state", state),
    ("part", part),
    ("setting", setting),
];

/// Treats `input` as an object whose checksum is correct. Its first byte selects the kind of object. Returns true if
/// the object is valid.
pub fn exercise(input: &[u8]) -> bool {
    input.split_first().is_some_and(|(kind, bytes)| KINDS[usize::from(*kind) % KINDS.len()].1(bytes).is_some())
}

/// Returns a valid input for each kind of object, with its name.
pub fn seeds() -> Vec<(String, Vec<u8>)> {
    let objects = [object(0, 10), object(10, 30)];
    let (page_entry, page) = Entry::encode_page(ID, ROUND, &objects).expect("the page is valid");
    let last = BatchId { offset: 41, epoch: 2 };
    let crossing =
        CrossingTransaction { producer_id: 7, first_offset: 35, marker: last, outcome: Outcome::Committed(last) };
    let manifest = Manifest {
        topic: topic().name,
        partitions: 2,
        configs: topic().configs,
        inherited: Some(dated(POLICY)),
        leader_epoch: 3,
        start: 5,
        end: 40,
        end_epoch: 2,
        crossing: vec![crossing],
        pages: vec![page_entry],
        objects: vec![object(30, 40)],
        ..Manifest::default()
    };
    let metadata = SavedMetadata {
        cluster_id: "old".to_owned(),
        brokers: [1].into(),
        topics: vec![topic()],
        purges: vec![Uuid([8; 16]).to_string()],
        next_producer_id: 1_000,
        schema_ids_end: None,
        settings: setting_records().into_iter().map(SavedSetting::of).collect(),
    };
    let offset = SavedOffset { partition: 0, offset: 5, metadata: "m".to_owned() };
    let offsets = SavedOffsets::from([("g".to_owned(), [(topic().id, vec![offset])].into())]);
    let defaults = BrokerDefaults { retention: POLICY, offsets_retention_ms: 60_000 };
    let aborted = AbortedTransaction { producer_id: 7, first_offset: 1, last_offset: 12, last_stable_offset: 13 };
    let ranges = vec![range(0, 3, 0, 0), range(3, 6, 0, 100), range(6, 10, 1, 0)];
    let mut batch = BatchBuilder::new();
    batch.append(5, None, Some(b"value"), &[]);
    let contents = [
        json(&manifest),
        page,
        json(&dated(metadata)),
        json(&dated(offsets)),
        json(&dated(defaults)),
        ObjectIndex { ranges, aborted: vec![aborted] }.encode().to_vec(),
        LogState::sample().encode().to_vec(),
        batch.finish(),
    ];
    let records = setting_records().into_iter().map(|record| (KINDS.len() - 1, encode_all(&[record]).to_vec()));
    let seed = |(number, (kind, bytes)): (usize, (usize, Vec<u8>))| {
        (format!("{number:02}-{}", KINDS[kind].0), [&[kind as u8], &bytes[..]].concat())
    };
    contents.into_iter().enumerate().chain(records).enumerate().map(seed).collect()
}

fn json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("a seed can be serialized")
}

fn dated<T>(contents: T) -> Dated<T> {
    Dated { position: Position { restores: 1, metadata_offset: 50 }, contents }
}

fn object(from: i64, to: i64) -> Entry {
    Entry { stem: ROUND.stem(from), from, to, bytes: 300, parts: 2, max_timestamp: 5, ..Entry::default() }
}

fn range(from: i64, to: i64, part: u32, position: u32) -> RemoteChecksumRange {
    RemoteChecksumRange { from, to, part, position, length: 100, crc: 0, max_timestamp: 5 }
}

fn topic() -> SavedTopic {
    let configs = [("remote.storage.enable", "true"), ("retention.ms", "1000"), ("cleanup.policy", "delete")];
    let configs = configs.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    SavedTopic { name: "t".to_owned(), id: ID.topic_id.to_string(), partitions: 2, replication_factor: 1, configs }
}

fn setting_records() -> Vec<MetadataRecord> {
    let resource = ResourcePattern { kind: ResourceType::Topic, pattern: PatternType::Literal, name: "t".into() };
    let rule = AclRule {
        principal: "User:a".into(),
        host: "*".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    };
    vec![
        MetadataRecord::BrokerConfig { broker: None, name: "log.retention.ms".into(), value: Some("1000".into()) },
        MetadataRecord::ResourceConfig {
            kind: ResourceKind::Group,
            resource: "g".into(),
            name: "consumer.session.timeout.ms".into(),
            value: Some("50000".into()),
        },
        MetadataRecord::ClientQuota {
            entity: [(EntityType::User, Some("a".into()))].into(),
            key: PRODUCER_BYTE_RATE.into(),
            value: Some(1024.0),
        },
        MetadataRecord::Acl { binding: AclBinding { resource, rule }, removed: false },
    ]
}

/// The controller of a new cluster with one broker.
struct NewCluster(Controller);

impl NewCluster {
    fn new() -> NewCluster {
        let configs = [("remote.log.storage.system.enable".to_owned(), "true".to_owned())].into();
        let mut controller = Controller::new(Settings::new(1, configs).expect("the settings are valid"));
        controller.set_limits(MetadataLimits { partitions: 300, setting_bytes: 1 << 20, ..MetadataLimits::NONE });
        let mut cluster = NewCluster(controller);
        cluster.handle(&ControllerRequest::RegisterBroker(Broker { id: 1, shards: 1, ..Broker::default() }));
        cluster
    }

    /// Handles `request`, and checks that the nodes can use the resulting metadata.
    fn handle(&mut self, request: &ControllerRequest) {
        let decision = block_on(self.0.handle(request, &mut || 1, &YieldBudget::default()));
        let decoded = MetadataRecord::decode_all(encode_all(&decision.records));
        assert_eq!(decoded.map(|records| records.len()), Ok(decision.records.len()));
        self.0 = decision.after;
        let image = self.0.image();
        BrokerDefaults::of(image, self.0.settings());
        for topic in image.topics.values() {
            TopicConfig::resolve(&topic.configs, &image.broker_values(self.0.settings()));
        }
    }

    fn restore_topic(
        &mut self,
        backup: &Backup,
        saved: Option<&SavedTopic>,
        partitions: BTreeMap<i32, StoredPartition>,
    ) {
        if let Ok(Some(planned)) = procedure::plan_topic(backup, saved, partitions, RetentionPolicy::SHORTEST) {
            planned.topic.validate().expect("a valid description stays valid");
            let id = planned.topic.id.parse().expect("a valid topic has an id");
            self.handle(&topic_request(id, planned.topic, 1, planned.pointers));
        }
    }

    fn restore_settings(&mut self, saved: &[SavedSetting]) {
        let records: Vec<_> = saved.iter().map(|it| it.record().expect("a valid backup has valid settings")).collect();
        records.iter().for_each(|record| drop(describe(record)));
        settings::batches(records).values().for_each(|records| self.handle(&settings::request_for(records)));
    }
}

fn empty_backup() -> Backup {
    Backup { max_partitions: 100, ..Backup::default() }
}

/// Uses `object` as retention and the sweep do.
fn use_object(object: &Entry, log_bytes: u64) {
    POLICY.limits().allows_deleting(&as_unit(object.summary()), log_bytes, Some(1 << 40));
    for name in object.names(ID).take(3) {
        assert_eq!(names::partition_of(&name), Some(ID));
        assert!(names::parse(&name).is_some_and(|(sequence, _)| sequence <= ROUND.sequence));
        assert!(names::offset_of(&name) == Some(object.from) && object.has_name(ID, &name));
    }
}

fn manifest(json: &[u8]) -> Option<()> {
    let manifest = Manifest::parse(json, ID.partition, ROUND.sequence).ok()?;
    let sealed = manifest.encode(ID, ROUND, usize::MAX).expect("a manifest that was read can be written");
    assert!(unseal(&sealed).is_some());
    let oldest = manifest.entries().next().map(Entry::summary).unwrap_or_default();
    let pointer = manifest.pointer(ROUND, Checksum::of(&sealed), oldest);
    manifest.entries().for_each(|entry| use_object(entry, pointer.bytes));
    let stored = StoredPartition::of(ID, String::new(), pointer, manifest);
    NewCluster::new().restore_topic(&empty_backup(), None, [(ID.partition, stored)].into());
    Some(())
}

fn page(json: &[u8]) -> Option<()> {
    // The manifest describes the page as it is.
    let objects = serde_json::from_slice::<Vec<Entry>>(json).ok().filter(|objects| !objects.is_empty())?;
    let entry = Entry::of_page(ROUND.stem(objects[0].from), &objects, Checksum::of(json));
    entry.validate(true, ROUND.sequence).ok()?;
    let objects = entry.parse_page(json).ok()?;
    objects.iter().for_each(|object| use_object(object, entry.bytes));
    Entry::encode_page(ID, ROUND, &objects).expect("a page that was read can be written");
    Some(())
}

/// Parses a backup, and checks that no invalid item is left.
fn parse_backup<T: Contents>(bytes: &[u8]) -> Option<Dated<T>> {
    let (parsed, _) = backup::parse::<T>(bytes, MAX_BYTES).ok()?;
    let (_, rejected) = backup::parse::<T>(&json(&parsed), usize::MAX).expect("a backup that was read can be written");
    assert_eq!(rejected.into_descriptions().next(), None);
    Some(parsed)
}

fn metadata(json: &[u8]) -> Option<()> {
    let saved = parse_backup::<SavedMetadata>(json)?.contents;
    let mut cluster = NewCluster::new();
    cluster.restore_settings(&saved.settings);
    saved.topics.iter().for_each(|topic| cluster.restore_topic(&empty_backup(), Some(topic), BTreeMap::new()));
    Some(())
}

fn saved_offsets(json: &[u8]) -> Option<()> {
    let saved = parse_backup::<SavedOffsets>(json)?.contents;
    let mut cluster = NewCluster::new();
    cluster.restore_topic(&empty_backup(), Some(&topic()), BTreeMap::new());
    let image = cluster.0.image();
    for offsets in saved.values().flat_map(BTreeMap::values) {
        let commit = offsets::commit_of(image, &image.topics[&ID.topic_id], offsets);
        assert!(commit.partitions.len() <= topic().partitions);
        assert!(commit.partitions.iter().all(|it| it.committed_offset >= 0));
    }
    Some(())
}

fn defaults(json: &[u8]) -> Option<()> {
    let backup = Backup { defaults: Some(parse_backup(json)?), ..empty_backup() };
    let mut cluster = NewCluster::new();
    cluster.restore_topic(&backup, Some(&SavedTopic { configs: BTreeMap::new(), ..topic() }), BTreeMap::new());
    assert!(cluster.0.image().topics.contains_key(&ID.topic_id), "valid defaults give valid configs");
    Some(())
}

fn index(bytes: &[u8]) -> Option<()> {
    // The manifest describes the index as it is.
    let ranges = ObjectIndex::decode(bytes)?.ranges;
    let object = Entry {
        bytes: ranges.iter().map(|range| u64::from(range.length)).sum(),
        parts: ranges.last()?.part.wrapping_add(1),
        ..object(ranges.first()?.from, ranges.last()?.to)
    };
    object.validate(false, ROUND.sequence).ok()?;
    let index = ObjectIndex::parse(bytes, &object).ok()?;
    for offset in [object.from, object.from.midpoint(object.to - 1), object.to - 1] {
        let ranges = index.ranges_from(offset);
        assert!((ranges[0].from..ranges[0].to).contains(&offset));
        let mut in_part = ranges.iter().take_while(|range| range.part == ranges[0].part);
        assert!(in_part.all(|range| range.position + range.length > ranges[0].position));
    }
    Some(())
}

fn state(bytes: &[u8]) -> Option<()> {
    let state = parse_state(bytes, &object(0, 100), 5, MAX_BYTES).ok()?;
    parse_state(&state.encode(), &object(0, 100), 5, MAX_BYTES).expect("a state that was read can be written");
    state.exercise(100, 5);
    Some(())
}

fn part(bytes: &[u8]) -> Option<()> {
    let to = batches(bytes).flatten().last()?.last_offset().checked_add(1).filter(|to| *to > 0)?;
    range(0, to, 0, 0).validate_batches(bytes).ok()?;
    assert!(batches(bytes).all(|batch| batch.is_ok_and(|batch| (0..to).contains(&batch.base_offset()))));
    Some(())
}

/// Takes the bytes of a metadata record, which a fuzzer changes more easily than their hexadecimal form.
fn setting(bytes: &[u8]) -> Option<()> {
    let setting = SavedSetting::of(MetadataRecord::decode(&mut Bytes::copy_from_slice(bytes)).ok()?);
    setting.record().ok()?;
    NewCluster::new().restore_settings(&[setting]);
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the JSON pointer of every value in `value`.
    fn paths(value: &Value, path: String) -> Vec<String> {
        let children: Vec<_> = match value {
            Value::Object(map) => map.iter().flat_map(|(key, child)| paths(child, format!("{path}/{key}"))).collect(),
            Value::Array(list) => {
                (0..).zip(list).flat_map(|(at, child)| paths(child, format!("{path}/{at}"))).collect()
            }
            _ => Vec::new(),
        };
        children.into_iter().chain([path]).collect()
    }

    fn extremes(value: &Value) -> Vec<Value> {
        let edges = [0, 1 << 30, 1 << 31, 1 << 32, 1 << 61, 1 << 62, i64::MAX];
        let numbers = edges.into_iter().flat_map(|edge| [edge, edge - 1, -edge - 1]);
        match value {
            Value::Number(_) => numbers.map(Value::from).chain([json!(u64::MAX), json!(8_000_000)]).collect(),
            Value::String(text) => {
                let texts = ["", "x", "-1", "compact", "../../x", "__consumer_offsets", "9223372036854775807"];
                let derived = [text.replace(".9-", ".10-"), format!("{text}/.."), "1".repeat(40_000)];
                texts.map(Value::from).into_iter().chain(derived.map(Value::from)).collect()
            }
            Value::Array(list) => {
                vec![json!([]), [&list[..], &list[..]].concat().into(), list.iter().rev().cloned().collect()]
            }
            Value::Bool(flag) => vec![json!(!flag)],
            Value::Object(_) | Value::Null => vec![json!({}), Value::Null],
        }
    }

    fn mutations(bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        if let Ok(seed) = serde_json::from_slice::<Value>(bytes) {
            for path in paths(&seed, String::new()) {
                for extreme in extremes(seed.pointer(&path).expect("the path exists")) {
                    let mut changed = seed.clone();
                    *changed.pointer_mut(&path).expect("the path exists") = extreme;
                    all.push(json(&changed));
                }
            }
            return all;
        }
        let numbers = [0, -1, i64::MAX, i64::MIN].into_iter().flat_map(|it: i64| [it.to_be_bytes(), it.to_le_bytes()]);
        for number in numbers {
            for piece in [&number[..], &number[..4], &number[4..], &number[..1]] {
                let replace = |at| [&bytes[..at], piece, &bytes[at + piece.len()..]].concat();
                all.extend((0..=bytes.len() - piece.len()).map(replace));
            }
        }
        all.sort();
        all.dedup();
        all
    }

    #[test]
    fn extreme_values_in_any_field_cause_no_panic() {
        for (name, seed) in seeds() {
            assert!(exercise(&seed), "{name} is valid");
            let results: Vec<_> = mutations(&seed[1..]).iter().map(|it| exercise(&[&seed[..1], it].concat())).collect();
            assert!(results.contains(&true) && results.contains(&false), "{name}");
        }
    }
}
