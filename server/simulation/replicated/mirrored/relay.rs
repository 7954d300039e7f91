//! A relay in front of a source's broker, which makes it a hostile source or one of another vendor.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine_runtime::io::sim::NodeId;
use engine_runtime::io::{Class, Io, Stream};
use testkit::TestRng;
use wire::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::protocol::messages::fetch::{FetchRequest, FetchResponse};
use wire::protocol::messages::find_coordinator::{FindCoordinatorRequest, FindCoordinatorResponse};
use wire::protocol::messages::list_groups::{ListGroupsRequest, ListGroupsResponse, ListedGroup};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use wire::protocol::{
    ApiKey, Decoder, Message, Records, RequestHeader, ResponseHeader, next_frame, request_frame, response_frame,
};
use wire::record::batches;

use super::pair::{Pair, TOPIC, is_hidden};
use super::quota::{Quota, Throttling};
use super::{redpanda, settings};
use crate::cluster::{Cluster, PORT};
use crate::replicated::ms;

/// How the relay changes responses.
#[derive(Clone)]
pub(super) enum Tampering {
    None,
    /// Changes the batches of each partition in a Fetch response.
    Batches(fn(&mut Vec<Vec<u8>>)),
    /// Announces a Fetch response of this size, and sends zeros slowly and without an end.
    Endless(u32),
    /// Overwrites a few bytes in one of this many responses of any API.
    Noise(u64),
    /// Lists a group whose id only Kafka accepts.
    LongGroupId,
    /// Holds the requests of this API back until the tampering changes.
    Held(ApiKey),
    /// Never returns the batches that [`is_hidden`] recognizes.
    Gaps,
    /// Has those gaps, and Redpanda's API versions and topic configs. The given configs replace its defaults.
    Redpanda(redpanda::Configs),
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

/// Returns a decoder for the body of the response to `request`.
pub(super) fn body_of<'a>(frame: &'a [u8], request: &RequestHeader<'_>) -> Decoder<'a> {
    let mut decoder = Decoder::new(frame);
    ResponseHeader::decode(&mut decoder, request.api_key, request.api_version).expect("the header decodes");
    decoder
}

fn change_batches(frame: &[u8], request: &RequestHeader<'_>, change: fn(&mut Vec<Vec<u8>>)) -> Vec<Bytes> {
    let mut decoder = body_of(frame, request);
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

pub(crate) struct Relay {
    pub node: NodeId,
    io: Io,
    upstream: SocketAddr,
    /// The address of each broker of the source, and that of its relay.
    routes: Vec<(SocketAddr, SocketAddr)>,
    pub quota: Quota,
    /// True if Metadata ends at version 7, and reports the leader epoch 0 for every partition.
    pub has_outdated_epochs: Cell<bool>,
    pub(super) tampering: RefCell<Tampering>,
    pub has_held_request: Cell<bool>,
    /// True while a source with gaps returns no records at all, as a broker does that is short of memory.
    pub withholds_records: Cell<bool>,
    rng: RefCell<TestRng>,
}

impl Relay {
    /// Puts a relay in front of each broker of `source`, for a `mirror` that has not started.
    pub(crate) fn between(source: &Cluster, mirror: &Cluster, seed: u64) -> Vec<Rc<Relay>> {
        let world = &source.world;
        let nodes = Vec::from_iter(source.brokers().iter().map(|_| world.add_node()));
        let addresses = Vec::from_iter(nodes.iter().map(|node| SocketAddr::new(world.address(*node), PORT)));
        let routes = Vec::from_iter(source.brokers().iter().map(|it| it.address).zip(addresses.iter().copied()));
        mirror.set_mirror_source(addresses);
        let start = |(node, &(upstream, address)): (NodeId, &(SocketAddr, SocketAddr))| {
            let relay = Rc::new(Relay {
                node,
                io: world.io(node, 0),
                upstream,
                routes: routes.clone(),
                quota: Quota::default(),
                has_outdated_epochs: Cell::new(false),
                tampering: RefCell::new(Tampering::None),
                withholds_records: Cell::new(false),
                has_held_request: Cell::new(false),
                rng: RefCell::new(TestRng::new(seed, 0)),
            });
            relay.io.spawn(Class::Foreground, relay.clone().accept(address));
            relay
        };
        nodes.into_iter().zip(&routes).map(start).collect()
    }

    /// Puts a relay in front of the single-node source of a pair that has not started.
    pub(super) fn insert(pair: &Pair, seed: u64, tampering: Tampering) -> Rc<Relay> {
        let relay = Relay::between(&pair.source.cluster, &pair.mirror.cluster, seed).remove(0);
        relay.tampering.replace(tampering);
        pair.source.relay.set(Some(relay.node));
        relay
    }

    /// Starts a single-node source behind a relay, and a mirror of its ten records.
    pub(super) fn start(seed: u64) -> (Pair, Rc<Relay>) {
        let pair = Pair::stopped(seed, 1, 1);
        let relay = Relay::insert(&pair, seed, Tampering::None);
        pair.source.start();
        pair.mirror.start();
        pair.source.create_topic(TOPIC, &[1], &[]);
        pair.source.produce(10);
        pair.source.commit_offset(3);
        pair.mirror.create_mirror(settings(".*"));
        pair.assert_equal(TOPIC);
        (pair, relay)
    }

    async fn accept(self: Rc<Relay>, address: SocketAddr) {
        let listener = self.io.listen(address).await.expect("the port is free");
        loop {
            // The world injects errors here too.
            let Ok((stream, _)) = listener.accept().await else {
                self.io.sleep(ms(10)).await;
                continue;
            };
            let relay = self.clone();
            self.io.spawn(Class::Foreground, async move {
                relay.serve(stream).await;
            });
        }
    }

    /// Serves a Fetch without a session. It reads on in each partition that has returned only hidden batches.
    async fn fetch_across_gaps(&self, broker: &Stream, buffer: &mut BytesMut, frame: &[u8]) -> Option<Vec<Bytes>> {
        let mut decoder = Decoder::new(frame);
        let header = RequestHeader::decode(&mut decoder).expect("the header decodes");
        let version = header.api_version;
        let request = FetchRequest::decode(&mut decoder, version).expect("the request decodes");
        let mut request = FetchRequest { session_id: 0, session_epoch: -1, ..request };
        loop {
            let sent = request_frame(version, header.correlation_id, header.client_id.as_deref(), &request);
            broker.write(sent.expect("the request encodes")).await.ok()?;
            let body = read_frame(broker, buffer).await?;
            if self.withholds_records.get() {
                self.io.sleep(ms(500)).await;
                return Some(change_batches(&body, &header, Vec::clear));
            }
            let response = FetchResponse::decode(&mut body_of(&body, &header), version).expect("the response decodes");
            let asked = request.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            let mut is_complete = true;
            for (asked, found) in asked.zip(response.responses.iter().flat_map(|topic| &topic.partitions)) {
                let all = Vec::from_iter(found.records.iter().flat_map(Records::slices).flat_map(batches).flatten());
                if let Some(last) = all.last().filter(|_| all.iter().all(|batch| is_hidden(batch.bytes()))) {
                    asked.fetch_offset = last.last_offset() + 1;
                    is_complete = false;
                }
            }
            if is_complete {
                return Some(change_batches(&body, &header, |all| all.retain(|batch| !is_hidden(batch))));
            }
        }
    }

    /// Returns the host of the relay for a broker's `host`. A response with an error can have an empty host.
    fn route(&self, host: &str) -> String {
        let route = self.routes.iter().find(|(real, _)| real.ip().to_string() == host);
        route.map_or(String::new(), |(_, relay)| relay.ip().to_string())
    }

    /// Applies the routes, the quota and the outdated epochs to the response `body`. Also returns the throttle time.
    fn adapt(&self, request: &[u8], body: Bytes, throttling: &mut Throttling) -> (Vec<u8>, Duration) {
        let mut decoder = Decoder::new(request);
        let header = RequestHeader::decode(&mut decoder).expect("the header decodes");
        let version = header.api_version;
        let mut throttle = Duration::ZERO;
        let frame = match header.api_key {
            ApiKey::ApiVersions if self.has_outdated_epochs.get() => {
                let mut response =
                    ApiVersionsResponse::decode(&mut body_of(&body, &header), version).expect("the response decodes");
                let metadata = response.api_keys.iter_mut().filter(|api| api.api_key == ApiKey::Metadata.code());
                metadata.for_each(|api| api.max_version = 7);
                response_frame::<ApiVersionsRequest<'_>>(version, header.correlation_id, &response)
            }
            ApiKey::Metadata => {
                let mut response =
                    MetadataResponse::decode(&mut body_of(&body, &header), version).expect("the response decodes");
                response.brokers.iter_mut().for_each(|broker| broker.host = self.route(&broker.host).into());
                if self.has_outdated_epochs.get() {
                    response.topics.iter_mut().flat_map(|it| &mut it.partitions).for_each(|it| it.leader_epoch = 0);
                }
                response_frame::<MetadataRequest<'_>>(version, header.correlation_id, &response)
            }
            ApiKey::FindCoordinator => {
                let mut response = FindCoordinatorResponse::decode(&mut body_of(&body, &header), version)
                    .expect("the response decodes");
                response.host = self.route(&response.host).into();
                response_frame::<FindCoordinatorRequest<'_>>(version, header.correlation_id, &response)
            }
            ApiKey::Fetch => {
                let request = FetchRequest::decode(&mut decoder, version).expect("the request decodes");
                let mut response =
                    FetchResponse::decode(&mut body_of(&body, &header), version).expect("the response decodes");
                throttle = throttling.apply(&self.quota, self.io.now(), &request, (&mut response, body.len()));
                response_frame::<FetchRequest<'_>>(version, header.correlation_id, &response)
            }
            _ => return (body.to_vec(), throttle),
        };
        (frame.expect("the response encodes").concat().split_off(size_of::<u32>()), throttle)
    }

    async fn serve(&self, client: Stream) -> Option<()> {
        let broker = self.io.connect(self.upstream).await.ok()?;
        let mut requests = BytesMut::new();
        let mut responses = BytesMut::new();
        let mut throttling = Throttling::default();
        loop {
            let request = read_frame(&client, &mut requests).await?;
            let header = RequestHeader::decode(&mut Decoder::new(&request)).expect("the header decodes");
            while matches!(*self.tampering.borrow(), Tampering::Held(key) if key == header.api_key) {
                self.has_held_request.set(true);
                self.io.sleep(ms(10)).await;
            }
            let has_gaps = matches!(*self.tampering.borrow(), Tampering::Gaps | Tampering::Redpanda(_));
            if has_gaps && header.api_key == ApiKey::Fetch {
                client.write(self.fetch_across_gaps(&broker, &mut responses, &request).await?).await.ok()?;
                continue;
            }
            broker.write(framed(&request)).await.ok()?;
            let body = read_frame(&broker, &mut responses).await?;
            let (mut body, throttle) = self.adapt(&request, body, &mut throttling);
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
                (Tampering::Redpanda(configs), _) => {
                    redpanda::rewrite(&body, &header, configs).unwrap_or_else(|| framed(&body))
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
            if !throttle.is_zero() {
                self.io.sleep(throttle).await;
            }
        }
    }
}
