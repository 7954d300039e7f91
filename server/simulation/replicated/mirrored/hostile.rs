//! A hostile source: a relay in front of a real broker changes its responses, or delays a request.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use engine::mirror::api::Action;
use engine_metadata::metadata::mirrors::StopReason;
use engine_runtime::io::{Class, Io, Stream};
use testkit::TestRng;
use wire::protocol::messages::fetch::{FetchRequest, FetchResponse};
use wire::protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse, ListedGroup};
use wire::protocol::{ApiKey, Decoder, Message, Records, RequestHeader, ResponseHeader, next_frame, response_frame};
use wire::record::batches;

use super::pair::{Pair, TOPIC};
use super::settings;
use crate::cluster::PORT;
use crate::replicated::ms;

/// How the relay changes responses.
#[derive(Clone)]
enum Tampering {
    None,
    /// Changes the batches of each partition in a Fetch response.
    Batches(fn(&mut Vec<Vec<u8>>)),
    /// Announces a Fetch response of this size, and sends zeros slowly and without an end.
    Endless(u32),
    /// Overwrites a few bytes in one of this many responses of any API.
    Noise(u64),
    /// Lists a group whose id only Kafka accepts.
    LongGroupId,
    /// Holds OffsetForLeaderEpoch requests back until the tampering changes.
    HeldEpochCheck,
}

async fn read_frame(stream: &Stream, buffer: &mut BytesMut) -> Option<Bytes> {
    loop {
        if let Some(frame) = next_frame(buffer, 64 << 20).expect("the frame size is within the limit") {
            return Some(frame);
        }
        buffer.reserve(16 << 10);
        let (result, filled) = stream.read(std::mem::take(buffer)).await;
        *buffer = filled;
        result.ok().filter(|bytes| *bytes > 0)?;
    }
}

fn framed(body: &[u8]) -> Vec<Bytes> {
    vec![[&(body.len() as u32).to_be_bytes(), body].concat().into()]
}

fn change_batches(frame: &[u8], request: &RequestHeader<'_>, change: fn(&mut Vec<Vec<u8>>)) -> Vec<Bytes> {
    let mut decoder = Decoder::new(frame);
    ResponseHeader::decode(&mut decoder, ApiKey::Fetch, request.api_version).expect("the header decodes");
    let mut response = FetchResponse::decode(&mut decoder, request.api_version).expect("the response decodes");
    for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
        let bytes = partition.records.iter().flat_map(Records::slices).collect::<Vec<_>>().concat();
        let mut rest = &bytes[..];
        let sizes = batches(&bytes).map(|batch| batch.expect("the batch is complete").total_size());
        let mut all = Vec::from_iter(sizes.map(|size| rest.split_off(..size).expect("the batch is there").to_vec()));
        if !all.is_empty() {
            change(&mut all);
            partition.records = Some(Records::Chunks(vec![all.concat().into()]));
        }
    }
    response_frame::<FetchRequest<'_>>(request.api_version, request.correlation_id, &response).expect("it encodes")
}

struct Relay {
    io: Io,
    address: SocketAddr,
    upstream: SocketAddr,
    tampering: RefCell<Tampering>,
    has_held_request: Cell<bool>,
    rng: RefCell<TestRng>,
}

impl Relay {
    /// Starts a single-node source behind a relay, and a mirror of its ten records.
    fn start(seed: u64) -> (Pair, Rc<Relay>) {
        let pair = Pair::stopped(seed, 1, 1);
        let node = pair.world.add_node();
        let relay = Rc::new(Relay {
            io: pair.world.io(node, 0),
            address: SocketAddr::new(pair.world.address(node), PORT),
            upstream: pair.source.cluster.address,
            tampering: RefCell::new(Tampering::None),
            has_held_request: Cell::new(false),
            rng: RefCell::new(TestRng::new(seed, 0)),
        });
        relay.io.spawn(Class::Foreground, relay.clone().accept());
        pair.mirror.cluster.set_mirror_source(vec![relay.address]);
        pair.source.start();
        pair.mirror.start();
        pair.source.create_topic(TOPIC, &[1], &[]);
        pair.source.produce(10);
        pair.source.commit_offset(3);
        pair.mirror.create_mirror(settings(".*"));
        pair.assert_equal(TOPIC);
        (pair, relay)
    }

    async fn accept(self: Rc<Relay>) {
        let listener = self.io.listen(self.address).await.expect("the port is free");
        while let Ok((stream, _)) = listener.accept().await {
            let relay = self.clone();
            self.io.spawn(Class::Foreground, async move {
                relay.serve(stream).await;
            });
        }
    }

    async fn serve(&self, client: Stream) -> Option<()> {
        let broker = self.io.connect(self.upstream).await.ok()?;
        let mut requests = BytesMut::new();
        let mut responses = BytesMut::new();
        let [real, own] = [self.upstream, self.address].map(|address| address.ip().to_string().into_bytes());
        loop {
            let request = read_frame(&client, &mut requests).await?;
            let header = RequestHeader::decode(&mut Decoder::new(&request)).expect("the header decodes");
            while header.api_key == ApiKey::OffsetForLeaderEpoch
                && matches!(*self.tampering.borrow(), Tampering::HeldEpochCheck)
            {
                self.has_held_request.set(true);
                self.io.sleep(ms(10)).await;
            }
            broker.write(framed(&request)).await.ok()?;
            let mut body = read_frame(&broker, &mut responses).await?.to_vec();
            while let Some(at) = body.windows(real.len()).position(|bytes| bytes == real) {
                body[at..at + real.len()].copy_from_slice(&own);
            }
            let tampering = self.tampering.borrow().clone();
            let response = match (tampering, header.api_key) {
                (Tampering::Batches(change), ApiKey::Fetch) => change_batches(&body, &header, change),
                (Tampering::Endless(size), ApiKey::Fetch) => {
                    client.write(vec![size.to_be_bytes().to_vec().into()]).await.ok()?;
                    loop {
                        client.write(vec![vec![0; 10].into()]).await.ok()?;
                        self.io.sleep(ms(100)).await;
                    }
                }
                (Tampering::LongGroupId, ApiKey::ListGroups) => {
                    let groups = vec![ListedGroup { group_id: "g".repeat(2_049).into(), ..Default::default() }];
                    let response = ListGroupsResponse { groups, ..Default::default() };
                    response_frame::<ListGroupsRequest<'_>>(header.api_version, header.correlation_id, &response)
                        .ok()?
                }
                (Tampering::Noise(rarity), _) => {
                    let mut rng = self.rng.borrow_mut();
                    for _ in 0..if rng.one_in(rarity) { rng.between(1, 3) } else { 0 } {
                        let at = rng.below(body.len() as u64) as usize;
                        let run = *rng.pick(&[1, 1, 1, 4, 8]);
                        let byte = *rng.pick(&[0, 1, 2, 0x3f, 0x7f, 0x80, 0xff]);
                        body[at..].iter_mut().take(run).for_each(|old| *old = byte);
                    }
                    framed(&body)
                }
                _ => framed(&body),
            };
            client.write(response).await.ok()?;
        }
    }
}

/// Adds five records, which the mirror gets in one response that `change` alters.
fn add_changed_batches(change: fn(&mut Vec<Vec<u8>>)) -> Pair {
    let (pair, relay) = Relay::start(1);
    pair.mirror.set_paused(true);
    pair.source.produce(5);
    relay.tampering.replace(Tampering::Batches(change));
    pair.mirror.set_paused(false);
    pair
}

#[test]
fn group_with_a_long_id_is_reported() {
    let (pair, relay) = Relay::start(1);
    relay.tampering.replace(Tampering::LongGroupId);
    pair.mirror.wait_for("a problem", |status| status.problems.iter().any(|it| it.contains("2,048 bytes")));
    pair.mirror.sync();
    relay.tampering.replace(Tampering::None);
    pair.mirror.wait_for("the end of the problem", |status| status.problems.is_empty());
}

/// M10: OffsetForLeaderEpoch has only the topic's name, so the new topic answers with its shorter log.
#[test]
pub(crate) fn topic_that_is_recreated_during_the_epoch_check_has_not_diverged() {
    let (pair, relay) = Relay::start(1);
    pair.mirror.set_paused(true);
    relay.tampering.replace(Tampering::HeldEpochCheck);
    pair.mirror.set_paused(false);
    assert!(pair.world.run_until(ms(10_000), || relay.has_held_request.get()), "the mirror checks no epoch");
    pair.source.delete_topic();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(3);
    relay.tampering.replace(Tampering::None);
    assert_eq!(pair.mirror.wait_for_stop(), StopReason::TopicRecreated);
}

#[test]
fn partial_last_batch_is_fetched_again() {
    let pair = add_changed_batches(|all| {
        all.truncate(3);
        all.iter_mut().skip(2).for_each(|batch| batch.truncate(70));
    });
    pair.assert_equal(TOPIC);
}

#[test]
fn corrupt_or_unordered_batch_stops_the_partition() {
    let changes: [fn(&mut Vec<Vec<u8>>); 3] = [
        |all| all.iter_mut().filter(|batch| batch[7] == 12).for_each(|batch| batch[65] ^= 1),
        |all| all.iter_mut().filter(|batch| batch[7] == 12).for_each(|batch| batch[7] = 3),
        |all| all.iter_mut().filter(|batch| batch[7] == 12).for_each(|batch| batch[0] = 0x7f),
    ];
    for change in changes {
        let pair = add_changed_batches(change);
        assert_eq!(pair.mirror.wait_for_stop(), StopReason::InvalidBatch);
        let mut expected = pair.source.read(TOPIC).batches;
        expected.split_off(&12);
        assert_eq!(pair.mirror.read(TOPIC).batches, expected);
    }
}

#[test]
#[ignore = "long"]
fn oversized_or_endless_response_ends_only_its_connection() {
    for size in [u32::MAX, i32::MAX as u32, 200 << 20, 4 << 20] {
        let (pair, relay) = Relay::start(1);
        relay.tampering.replace(Tampering::Endless(size));
        pair.world.run_for(ms(1_000));
        pair.source.produce(5);
        pair.world.run_for(ms(40_000));
        let status = pair.mirror.wait_for("a problem", |status| !status.problems.is_empty());
        assert!(status.lag_ms >= Some(30_000) && status.lag_offsets != Some(0), "{status:?}");
        relay.tampering.replace(Tampering::None);
        pair.assert_equal(TOPIC);
    }
}

/// A source that lies can make a copy wrong. It must not harm the broker, nor keep a new copy from being right.
#[test]
#[ignore = "long"]
fn random_bytes_in_responses_do_not_harm_the_broker() {
    let first = crate::env_number("SEED").unwrap_or(0);
    for seed in first..first + crate::env_number("SEEDS").unwrap_or(3) {
        println!("seed {seed}");
        let (pair, relay) = Relay::start(seed);
        relay.tampering.replace(Tampering::Noise(2 + seed % 3 * 4));
        for step in 0..300 {
            pair.source.produce(1);
            pair.world.run_for(ms(200));
            if step % 30 == 29 {
                pair.mirror.try_act(Action::Resync { topics: vec![TOPIC.to_owned()], is_dry_run: false }).ok();
            }
        }
        relay.tampering.replace(Tampering::None);
        pair.world.run_for(ms(20_000));
        assert_eq!(pair.mirror.cluster.take_failures(), Vec::<String>::new());
        pair.mirror.act(Action::Delete { deletes_topics: true });
        pair.mirror.create_mirror(settings(".*"));
        pair.assert_equal(TOPIC);
    }
}
