//! A consumer that follows the end of every partition of one broker, mostly with a fetch session.
//!
//! It checks nothing itself. In simulation the broker compares the partitions that a fetch skips with a full scan, and this
//! client makes it skip partitions while their leaders, logs and topics change.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use engine_runtime::io::Io;
use testkit::TestRng;
use wire::protocol::ErrorCode;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic};
use wire::protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataResponse};

use crate::connection::{Connection, ConnectionLost};

/// The number of fetches after which the client looks for new partitions and opens another session.
const MAX_FETCHES: u64 = 60;
/// The number of partitions of a topic that the client follows.
const MAX_PARTITIONS: usize = 8;

type Offsets = BTreeMap<(String, i32), i64>;

/// Follows the broker at `address` until `is_stopping` returns true.
pub(crate) async fn subscribe(io: Io, address: SocketAddr, mut rng: TestRng, is_stopping: impl Fn() -> bool) {
    let mut offsets = Offsets::new();
    while !is_stopping() {
        if follow(&io, address, &mut rng, &mut offsets, &is_stopping).await.is_err() {
            io.sleep(Duration::from_millis(rng.between(100, 1_000))).await;
        }
    }
}

async fn follow(
    io: &Io,
    address: SocketAddr,
    rng: &mut TestRng,
    offsets: &mut Offsets,
    is_stopping: &impl Fn() -> bool,
) -> Result<(), ConnectionLost> {
    let mut connection = Connection::open(io, address, 0).await?;
    find_partitions(&mut connection, offsets).await?;
    let isolation_level = rng.below(2) as i8;
    let min_bytes = *rng.pick(&[1, 1, 2_000]);
    let mut session = (0, if rng.one_in(4) { -1 } else { 0 });
    let mut changed = offsets.clone();
    let mut forgotten = Vec::new();
    for _ in (0..MAX_FETCHES).take_while(|_| !is_stopping()) {
        let topic = |((name, partition), offset): (&(String, i32), &i64)| FetchTopic {
            topic: name.clone().into(),
            partitions: vec![FetchPartition {
                partition: *partition,
                fetch_offset: *offset,
                partition_max_bytes: 4 << 10,
                ..Default::default()
            }],
            ..Default::default()
        };
        let request = FetchRequest {
            session_id: session.0,
            session_epoch: session.1,
            isolation_level,
            min_bytes,
            max_bytes: *rng.pick(&[1, 8 << 10]),
            max_wait_ms: rng.below(400) as i32,
            topics: if session.0 == 0 { &*offsets } else { &changed }.iter().map(topic).collect(),
            forgotten_topics_data: std::mem::take(&mut forgotten),
            ..Default::default()
        };
        let frame = connection.request(&request, 12).await?;
        let response = frame.message::<FetchResponse<'_>>();
        if response.error_code != 0 {
            return Ok(());
        }
        session = (response.session_id, if response.session_id == 0 { -1 } else { session.1 + 1 });
        changed.clear();
        for (topic, data) in response.responses.iter().flat_map(|it| it.partitions.iter().map(move |data| (it, data))) {
            let key = (topic.topic.to_string(), data.partition_index);
            if data.error_code == 0 && !rng.one_in(8) {
                let end = if isolation_level == 1 { data.last_stable_offset } else { data.high_watermark };
                offsets.insert(key.clone(), end);
                changed.insert(key, end);
            } else if data.error_code == ErrorCode::OffsetOutOfRange.code() || data.error_code != 0 && rng.one_in(4) {
                offsets.remove(&key);
                let partitions = vec![key.1];
                forgotten.push(ForgottenTopic { topic: key.0.into(), partitions, ..Default::default() });
            }
        }
        io.sleep(Duration::from_millis(rng.between(1, 300))).await;
    }
    Ok(())
}

/// Adds the partitions that `offsets` does not have: at their end if the broker leads them, and otherwise at 0.
async fn find_partitions(connection: &mut Connection, offsets: &mut Offsets) -> Result<(), ConnectionLost> {
    let request = MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
    let metadata = connection.request(&request, 12).await?;
    let latest = |partition_index| ListOffsetsPartition { partition_index, timestamp: -1, ..Default::default() };
    let topics = metadata.message::<MetadataResponse<'_>>().topics.into_iter().map(|topic| ListOffsetsTopic {
        name: topic.name.unwrap_or_default(),
        partitions: topic.partitions.iter().take(MAX_PARTITIONS).map(|it| latest(it.partition_index)).collect(),
    });
    let request = ListOffsetsRequest { replica_id: -1, topics: topics.collect(), ..Default::default() };
    let listed = connection.request(&request, 7).await?;
    for topic in listed.message::<ListOffsetsResponse<'_>>().topics {
        for it in topic.partitions {
            offsets.entry((topic.name.to_string(), it.partition_index)).or_insert(it.offset.max(0));
        }
    }
    Ok(())
}
