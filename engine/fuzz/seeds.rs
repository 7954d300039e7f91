//! Generates the fuzzing seed corpus in `seeds/<target>/`. After a format change, run
//! `scripts/check/fuzz.sh seeds`. Most seeds of `security` and the inputs of past findings are not generated.

use std::path::{Path, PathBuf};

use wire::protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig};
use wire::protocol::messages::fetch::{FetchPartition, FetchTopic};
use wire::protocol::messages::metadata::MetadataRequestTopic;
use wire::protocol::messages::produce::{PartitionProduceData, TopicProduceData};
use wire::protocol::messages::{CreateTopicsRequest, FetchRequest, MetadataRequest, ProduceRequest};
use wire::protocol::{ApiKey, Encoder, Message, Records, Request, RequestHeader};
use wire::record::{BatchBuilder, Codec};

const NOW: i64 = 1_700_000_000_000;

fn main() -> std::io::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    frames(&root.join("frame"))?;
    requests(&root.join("request"))?;
    #[cfg(feature = "files")]
    files(&root.join("file"))?;
    #[cfg(feature = "files")]
    objects(&root.join("remote"))?;
    key_stores(&root.join("security"))?;
    mirrored_batches(&root.join("mirror"))?;
    batches(&root.join("batch"))
}

fn save(folder: &Path, name: &str, bytes: &[u8]) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    std::fs::write(PathBuf::from(folder).join(name), bytes)
}

/// Writes a seed for each file kind of the `file` target, and checks that the parsers accept it.
#[cfg(feature = "files")]
fn files(folder: &Path) -> std::io::Result<()> {
    let directory = corelog_fuzz::Directory::of_killed_node();
    for (kind, (name, _)) in (0..).zip(corelog_fuzz::KINDS) {
        let seed = directory.seed(kind);
        // The target empties the index of a segment.
        assert_eq!(directory.inspect(kind, &seed), Some(u64::from(name == "log")), "{name}");
        save(folder, name, &[&[kind], &seed[..]].concat())?;
    }
    metadata_records(folder)
}

/// Writes a seed for each kind of metadata record. The latest level has the kinds of all levels.
#[cfg(feature = "files")]
fn metadata_records(folder: &Path) -> std::io::Result<()> {
    use engine_metadata::MetadataRecord;
    use engine_metadata::brokers::Broker;
    use engine_metadata::records::encode_all;
    use engine_runtime::link::field::Field;
    use engine_runtime::version::Version;
    use wire::protocol::Uuid;

    // Most samples refer to this broker or this topic.
    let context = encode_all(&[
        MetadataRecord::RegisterBroker(Broker { id: 3, ..Broker::default() }),
        MetadataRecord::Topic { id: Uuid([3; 16]), name: "t".into() },
    ]);
    let samples = MetadataRecord::samples(0, Version::LATEST);
    for records in samples.chunk_by(|one, other| std::mem::discriminant(one) == std::mem::discriminant(other)) {
        let kind: String = format!("{:?}", records[0]).chars().take_while(char::is_ascii_alphabetic).collect();
        let seed = [&[corelog_fuzz::METADATA_RECORDS], &context[..], &encode_all(records)].concat();
        assert!(corelog_fuzz::apply_metadata_records(&seed[1..]), "{kind}");
        save(folder, &format!("records-{kind}"), &seed)?;
    }
    Ok(())
}

/// Writes the objects of level 1, and those that level 2 has changed.
#[cfg(feature = "files")]
fn objects(folder: &Path) -> std::io::Result<()> {
    use engine::node::remote_admin::fuzzing::{exercise, seeds};
    use engine_metadata::MetadataRecord;
    use engine_metadata::records::encode_all;

    for (name, seed) in seeds() {
        save(folder, &name, &seed)?;
        let newer = match MetadataRecord::decode(&mut seed[1..].to_vec().into()) {
            Ok(MetadataRecord::Acl { mut binding, removed }) => {
                binding.rule.host = "10.0.0.0/8".into();
                [&seed[..1], &encode_all(&[MetadataRecord::Acl { binding, removed }])].concat()
            }
            _ if name.ends_with("metadata") => [&seed[..seed.len() - 2], br#","schema_ids_end":1001}}"#].concat(),
            _ => continue,
        };
        assert!(exercise(&newer), "{name}");
        save(folder, &format!("{name}-level-2"), &newer)?;
    }
    Ok(())
}

fn key_stores(folder: &Path) -> std::io::Result<()> {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../server/tests/fixtures/tls");
    for name in ["ed25519.pem", "sec1.pem", "pkcs8-aes.pem", "keystore.jks", "trust.jks", "empty-password.p12"] {
        save(folder, &name.replace('.', "-"), &[vec![9], std::fs::read(fixtures.join(name))?].concat())?;
    }
    Ok(())
}

fn frames(folder: &Path) -> std::io::Result<()> {
    save(folder, "two", &[3, 1, 0, 0, 0, 2, b'a', b'b', 0, 0, 0, 1, b'c'])?;
    save(folder, "empty-and-partial", &[1, 1, 0, 0, 0, 0, 0, 0, 0, 9, b'x'])?;
    save(folder, "negative", &[2, 1, 0xff, 0xff, 0xff, 0xff])?;
    save(folder, "huge", &[2, 1, 0x7f, 0xff, 0xff, 0xff])
}

fn request<'a, R: Request<'a>>(request: &R, version: i16) -> Vec<u8> {
    let mut encoder = Encoder::new();
    let client_id = Some("seed".into());
    RequestHeader { api_key: R::API_KEY, api_version: version, correlation_id: 1, client_id }.encode(&mut encoder);
    request.encode(&mut encoder, version);
    encoder.finish_contiguous().expect("the seed request must encode").to_vec()
}

fn requests(folder: &Path) -> std::io::Result<()> {
    // The oldest and newest version of each API, with a zeroed body. Most do not parse, but they lead the fuzzer to the
    // API.
    for api_key in ApiKey::ALL {
        for version in [*api_key.versions().start(), *api_key.versions().end()] {
            let mut encoder = Encoder::new();
            RequestHeader { api_key, api_version: version, correlation_id: 1, client_id: None }.encode(&mut encoder);
            let mut bytes = encoder.finish_contiguous().expect("the seed header must encode").to_vec();
            bytes.extend([0; 16]);
            save(folder, &format!("{}-{version}", api_key.name()), &bytes)?;
        }
    }
    for version in ProduceRequest::VERSIONS {
        let records = Some(Records::Chunks(vec![batch(Codec::None).into()]));
        let data = PartitionProduceData { index: 1, records };
        let topic = TopicProduceData { name: "topic".into(), partition_data: [data].into(), ..Default::default() };
        let body = ProduceRequest { acks: -1, timeout_ms: 1000, topic_data: [topic].into(), ..Default::default() };
        save(folder, &format!("Produce-{version}-full"), &request(&body, version))?;
    }
    for version in [4, 7, 12, 18] {
        let partition = FetchPartition { partition: 1, partition_max_bytes: 1 << 20, ..Default::default() };
        let topic = FetchTopic { topic: "topic".into(), partitions: vec![partition], ..Default::default() };
        let body = FetchRequest { max_wait_ms: 500, min_bytes: 1, topics: vec![topic], ..Default::default() };
        save(folder, &format!("Fetch-{version}-full"), &request(&body, version))?;
    }
    for version in [0, 9, 13] {
        let topic = MetadataRequestTopic { name: Some("topic".into()), ..Default::default() };
        let body = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
        save(folder, &format!("Metadata-{version}-full"), &request(&body, version))?;
    }
    for version in [2, 7] {
        let config = CreatableTopicConfig { name: "retention.ms".into(), value: Some("1".into()) };
        let topic = CreatableTopic {
            name: "topic".into(),
            num_partitions: 3,
            replication_factor: 1,
            configs: vec![config],
            ..Default::default()
        };
        let body = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1000, ..Default::default() };
        save(folder, &format!("CreateTopics-{version}-full"), &request(&body, version))?;
    }
    Ok(())
}

fn batch(codec: Codec) -> Vec<u8> {
    let mut builder = BatchBuilder::new().codec(codec).producer(7, 2, 40);
    builder.append(NOW - 5, Some(b"key"), Some(b"value"), &[]);
    builder.append(NOW, None, Some(b""), &[(b"trace", Some(b"1")), (b"none", None)]);
    builder.append(NOW - 9, Some(b""), None, &[(b"", Some(b""))]);
    builder.finish()
}

fn mirrored_batches(folder: &Path) -> std::io::Result<()> {
    let at = |offset: i64, batch: Vec<u8>| [&offset.to_be_bytes()[..], &batch[8..]].concat();
    let marker = wire::record::control::reset_marker(NOW).to_vec();
    let records = [at(10, batch(Codec::None)), at(20, batch(Codec::Lz4)), at(23, marker)].concat();
    save(folder, "gap-and-marker", &[&[10, 0, 1][..], &records].concat())?;
    save(folder, "skip", &[&[5, 10, 1][..], &records].concat())
}

fn batches(folder: &Path) -> std::io::Result<()> {
    let section = batch(Codec::None)[61..].to_vec();
    for codec in Codec::ALL {
        // The topic keeps the codec, or compresses with the next one.
        let id = codec.id();
        for (name, rules) in [("kept", 7), ("recompressed", (id + 1) % 5), ("stamped", 7 | 8)] {
            let sealed = [&[rules, 1][..], &batch(codec)].concat();
            save(folder, &format!("{}-{name}", codec.name()), &sealed)?;
        }
        let by_section = [&[7, 2 | id << 2, 3][..], &section].concat();
        save(folder, &format!("{}-section", codec.name()), &by_section)?;
    }
    let two = [&[7, 0][..], &batch(Codec::None), &batch(Codec::Lz4)].concat();
    save(folder, "two-batches", &two)?;
    save(folder, "cut", &two[..100])
}
