//! Sends generated requests of every API to a real broker, and checks what each costs.
//!
//! The requests combine long strings, long arrays, repeated elements, and state that earlier requests have stored.
//! After each request and each restart, the test compares the bytes that the broker's allocator has handed out with the
//! bytes that are charged to the memory budget. It also limits the resident size, the bytes written, and the CPU time
//! between two yields.
//!
//! A *round* starts with an empty data directory and restarts the broker several times. An *episode* is a sequence of
//! requests that share their names. `REQUESTS` sets the number of requests, and `SEED` the seed of the first round.
//! `APIS` lists parts of API names, such as `Acl,Config`, and leaves out the other APIs. The broker runs in real time,
//! so a seed repeats a round only approximately.

mod codec;
mod node;
#[path = "../../../engine/wire/build/schema.rs"]
#[allow(dead_code, reason = "shared with the code generator, which uses more of it")]
mod schema;
mod values;

use std::collections::BTreeMap;
use std::time::Duration;

use codec::Schemas;
use corelog_broker::apis::Api;
use engine_metadata::acls::{Operation, PatternType, Permission, ResourceType};
use node::{Connection, Node, Outcome};
use testkit::{FindCoordinator, TestRng};
use values::{Episode, Values};
use wire::protocol::messages::create_acls::AclCreation;
use wire::protocol::messages::create_topics::CreatableTopic;
use wire::protocol::messages::metadata::MetadataRequestTopic;
use wire::protocol::messages::{CreateAclsRequest, CreateTopicsRequest, MetadataRequest, MetadataResponse};
use wire::protocol::{ApiKey, Decoder, ErrorCode, Message, Request, Uuid, request_frame};

use crate::broker::Folder;

const REQUESTS_PER_ROUND: u64 = 2_000;
const RESTARTS_PER_ROUND: u64 = 3;
/// The number of connections that send the same request at once, so that every core serves several.
const CONCURRENT_CONNECTIONS: usize = 24;

/// The requests that begin an episode, in order, and the requests from which the rest of it is chosen.
const SCRIPTS: [(&[ApiKey], &[ApiKey]); 9] = {
    use ApiKey::*;
    [
        (&[JoinGroup, SyncGroup], &[ConsumerGroupHeartbeat, JoinGroup, OffsetCommit, DescribeGroups, Heartbeat]),
        (
            &[ConsumerGroupHeartbeat],
            &[ConsumerGroupHeartbeat, JoinGroup, OffsetCommit, ConsumerGroupDescribe, LeaveGroup, CorelogLag],
        ),
        (&[StreamsGroupHeartbeat], &[StreamsGroupHeartbeat, StreamsGroupDescribe, OffsetCommit, JoinGroup, CorelogLag]),
        (&[OffsetCommit], &[OffsetCommit, OffsetFetch, OffsetDelete, DeleteGroups, ListGroups, CorelogLag]),
        (
            &[Produce, ShareGroupHeartbeat, ShareGroupHeartbeat, ShareFetch],
            &[ShareFetch, ShareAcknowledge, ShareGroupHeartbeat, ShareGroupDescribe, DescribeShareGroupOffsets],
        ),
        (
            &[InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn],
            &[Produce, TxnOffsetCommit, DescribeTransactions, ListTransactions, DescribeProducers, EndTxn],
        ),
        (&[InitializeShareGroupState, ReadShareGroupState], &[WriteShareGroupState, ReadShareGroupState]),
        (&[Produce, Fetch], &[Fetch, ListOffsets, Metadata]),
        (&[CreateDelegationToken], &[RenewDelegationToken, DescribeDelegationToken, ExpireDelegationToken]),
    ]
};

/// How often the requests of one API were sent and succeeded.
#[derive(Default)]
struct Coverage {
    sent: u64,
    answered: u64,
    succeeded: u64,
}

struct Generator {
    schemas: Schemas,
    apis: Vec<ApiKey>,
    /// The name of the planted bug, or an empty string.
    bug: String,
    coverage: BTreeMap<&'static str, Coverage>,
    maxima: BTreeMap<String, i64>,
    sent: u64,
}

impl Generator {
    fn new(bug: String) -> Generator {
        let chosen = std::env::var("APIS").unwrap_or_default();
        let is_chosen = |api: &ApiKey| chosen.split(',').any(|part| api.name().contains(part));
        let apis = ApiKey::ALL.iter().copied().filter(|api| Api::of(*api).is_some()).filter(is_chosen).collect();
        Generator { schemas: Schemas::load(), apis, bug, coverage: BTreeMap::new(), maxima: BTreeMap::new(), sent: 0 }
    }

    /// Runs one round, and returns a description of the first request that cost too much.
    fn run(&mut self, seed: u64, requests: u64) -> Result<(), String> {
        let folder = Folder::new(&format!("generated-{seed}{}", self.bug));
        self.run_round(&folder, seed, requests).map_err(|problem| {
            let log = std::fs::read_to_string(folder.path("log")).unwrap_or_default();
            let last_lines = log.lines().rev().take(5).filter(|line| !line.contains(" INFO "));
            last_lines.fold(format!("seed {seed}: {problem}"), |text, line| format!("{text}\n  {line:.300}"))
        })
    }

    fn run_round(&mut self, folder: &Folder, seed: u64, requests: u64) -> Result<(), String> {
        let mut rng = TestRng::new(seed, 0);
        let shards = [4, 1, 8, 2][seed as usize % 4];
        let has_quorum = seed % 3 == 1;
        let mut node = Node::start(folder, shards, has_quorum, &self.bug)?;
        for restart in 0..=RESTARTS_PER_ROUND {
            let topics = prepare(&node);
            node.check(0, &mut self.maxima).map_err(|problem| format!("after start {restart}: {problem}"))?;
            let end = self.sent + requests / (RESTARTS_PER_ROUND + 1);
            let mut connections =
                ["admin", "application", "guest"].map(|user| Connection::new(node.broker.address, user));
            while self.sent < end {
                let connection = &mut connections[*rng.pick(&[0, 0, 0, 0, 1, 1, 1, 1, 1, 2])];
                self.run_episode(&mut node, connection, &topics, &mut rng)?;
            }
            if restart < RESTARTS_PER_ROUND {
                let Node { broker, base_bytes, .. } = node;
                if rng.one_in(2) {
                    let exited = broker.stop();
                    exited.status.success().then_some(()).ok_or("the broker did not stop cleanly")?;
                } else {
                    drop(broker);
                }
                node = Node::start(folder, shards, has_quorum, &self.bug)?;
                node.base_bytes = base_bytes;
            }
        }
        Ok(())
    }

    fn run_episode(
        &mut self,
        node: &mut Node,
        connection: &mut Connection,
        topics: &[(String, Uuid)],
        rng: &mut TestRng,
    ) -> Result<(), String> {
        let mut episode = Episode::new(rng, topics);
        let script = *rng.pick(&SCRIPTS);
        let is_scripted = rng.one_in(2) && script.0.iter().all(|api| self.apis.contains(api));
        let (first, others) = if is_scripted { script } else { (&[][..], &self.apis[..]) };
        let mut apis = first.to_vec();
        apis.extend((0..rng.between(2, 6)).map(|_| *rng.pick(others)));
        for (position, api) in apis.into_iter().enumerate() {
            let joins = matches!(
                api,
                ApiKey::JoinGroup
                    | ApiKey::ConsumerGroupHeartbeat
                    | ApiKey::ShareGroupHeartbeat
                    | ApiKey::StreamsGroupHeartbeat
            );
            if joins && position >= first.len() && !rng.one_in(3) {
                episode.change_member();
            }
            if self.send(node, connection, api, &mut episode, rng)? == ErrorCode::MemberIdRequired.code() {
                self.send(node, connection, api, &mut episode, rng)?;
            }
        }
        Ok(())
    }

    /// Sends one generated request and checks its costs. Returns the response's error code, or 0 without a response.
    fn send(
        &mut self,
        node: &mut Node,
        connection: &mut Connection,
        api: ApiKey,
        episode: &mut Episode,
        rng: &mut TestRng,
    ) -> Result<i16, String> {
        let version = rng.between(*api.versions().start() as u64, *api.versions().end() as u64) as i16;
        let others = if episode.is_heavy && rng.one_in(30) { CONCURRENT_CONNECTIONS } else { 0 };
        let arrays = self.schemas.arrays(api, version);
        let mut values = Values::new(api, &arrays, episode, rng);
        let frame = self.schemas.write_request(api, version, &mut values);
        let description = format!(
            "{api:?} v{version} of {} bytes on {} connections ({})",
            frame.len(),
            others + 1,
            values.describe()
        );
        // These requests wait for other members, which may never come.
        let may_wait = matches!(api, ApiKey::JoinGroup | ApiKey::SyncGroup);
        let timeout = if may_wait { Duration::from_millis(250) } else { Connection::TIMEOUT };
        let outcome = std::thread::scope(|scope| {
            for _ in 0..others {
                let mut other = Connection::new(node.broker.address, "admin");
                let frame = &frame;
                scope.spawn(move || other.exchange(frame, Duration::from_millis(200), timeout));
            }
            connection.exchange(&frame, Duration::ZERO, timeout)
        });
        self.sent += 1;
        let checked = match outcome {
            Outcome::TimedOut if !may_wait => Err("no response".to_owned()),
            _ => node.check(frame.len() * (others + 1), &mut self.maxima),
        };
        checked.map_err(|problem| format!("{description}: {problem}"))?;
        let coverage = self.coverage.entry(api.name()).or_default();
        coverage.sent += 1;
        let Outcome::Response(frame) = outcome else { return Ok(0) };
        let response = self.schemas.read_response(api, version, &frame);
        let error_code = response.error_code;
        coverage.answered += 1;
        coverage.succeeded += u64::from(error_code == 0);
        episode.learn(api, response);
        Ok(error_code)
    }
}

/// Small requests of any API, for the tests that compare the responses to different clients.
pub(crate) struct Samples {
    schemas: Schemas,
    rng: TestRng,
    topic: (String, Uuid),
}

impl Samples {
    pub(crate) fn new(topic: &str, id: Uuid) -> Samples {
        Samples { schemas: Schemas::load(), rng: TestRng::new(0, 0), topic: (topic.to_owned(), id) }
    }

    /// Returns the frame of another request.
    pub(crate) fn request(&mut self, api: ApiKey, version: i16) -> Vec<u8> {
        let mut episode = Episode::new(&mut self.rng, std::slice::from_ref(&self.topic));
        episode.is_heavy = false;
        let arrays = self.schemas.arrays(api, version);
        self.schemas.write_request(api, version, &mut Values::new(api, &arrays, &episode, &mut self.rng))
    }

    /// Returns the first error at any level of a response.
    pub(crate) fn error(&self, api: ApiKey, version: i16, response: &[u8]) -> ErrorCode {
        ErrorCode::from_code(self.schemas.read_response(api, version, response).error_code).expect("a known code")
    }
}

/// Grants the user `application` all rights on topics, groups and transactional ids, and creates topics. Returns the
/// names and ids of the topics.
fn prepare(node: &Node) -> Vec<(String, Uuid)> {
    fn request<'a>(node: &Node, version: i16, request: &impl Request<'a>) -> Vec<u8> {
        let frame = request_frame(version, 0, None, request).expect("the request encodes").concat();
        match Connection::new(node.broker.address, "admin").exchange(&frame, Duration::ZERO, Connection::TIMEOUT) {
            Outcome::Response(response) => response,
            Outcome::Closed | Outcome::TimedOut => panic!("the broker does not respond:\n{}", node.broker.log()),
        }
    }
    let creations = [ResourceType::Topic, ResourceType::Group, ResourceType::TransactionalId].map(|kind| AclCreation {
        resource_type: kind.code(),
        resource_name: "*".into(),
        resource_pattern_type: PatternType::Literal.code(),
        principal: "User:application".into(),
        host: "*".into(),
        operation: Operation::All.code(),
        permission_type: Permission::Allow.code(),
    });
    request(node, 3, &CreateAclsRequest { creations: creations.to_vec() });
    let topics = [("t".to_owned(), 1), ("wide".to_owned(), 2_000), ("long".repeat(60), 50)];
    let topics = topics.map(|(name, num_partitions)| CreatableTopic {
        name: name.into(),
        num_partitions,
        replication_factor: 1,
        ..Default::default()
    });
    request(node, 7, &CreateTopicsRequest { topics: topics.to_vec(), timeout_ms: 60_000, validate_only: false });
    // The first lookup creates a coordinator's topic.
    for key_type in [0, 1, 2] {
        request(node, 6, &FindCoordinator::keys(["group:AAAAAAAAAAAAAAAAAAAAAQ:0"]).key_type(key_type).build());
    }
    let wanted = topics.map(|topic| MetadataRequestTopic { name: Some(topic.name), ..Default::default() });
    let response = request(node, 12, &MetadataRequest { topics: Some(wanted.to_vec()), ..Default::default() });
    let response = MetadataResponse::decode(&mut Decoder::new(&response[5..]), 12).expect("the response decodes");
    response.topics.into_iter().map(|topic| (topic.name.unwrap_or_default().into_owned(), topic.topic_id)).collect()
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect("the variable is a number"))
}

#[test]
#[ignore = "long"]
fn generated_requests_stay_within_the_limits() {
    let mut generator = Generator::new(String::new());
    let requests = variable("REQUESTS", REQUESTS_PER_ROUND);
    let seeds = (variable("SEED", 0)..).take(requests.div_ceil(REQUESTS_PER_ROUND) as usize);
    let problems = seeds.filter_map(|seed| generator.run(seed, requests.min(REQUESTS_PER_ROUND)).err());
    let problems = problems.inspect(|problem| println!("{problem}")).count();
    println!("{:<32}{:>10}{:>10}{:>10}", "API", "sent", "answered", "succeeded");
    for (api, Coverage { sent, answered, succeeded }) in &generator.coverage {
        println!("{api:<32}{sent:>10}{answered:>10}{succeeded:>10}");
    }
    println!("{} requests; the maxima are {:#?}", generator.sent, generator.maxima);
    assert_eq!(problems, 0, "rounds failed");
    if requests >= REQUESTS_PER_ROUND && std::env::var("APIS").is_err() {
        // The requests that begin an episode store the state that the others use.
        for api in SCRIPTS.iter().flat_map(|(first, _)| *first) {
            assert!(generator.coverage[api.name()].succeeded > 0, "no {api:?} request succeeded");
        }
    }
}

#[cfg(feature = "planted")]
#[test]
fn generator_finds_planted_bugs() {
    for bug in engine_runtime::planted::Bug::MEMORY_BUGS {
        let mut generator = Generator::new(format!("{bug:?}"));
        let mut seeds = (variable("SEED", 0)..).take(50);
        let problem = seeds.find_map(|seed| generator.run(seed, REQUESTS_PER_ROUND).err()).expect("the bug is found");
        println!("{bug:?} is found after {} requests: {problem}", generator.sent);
    }
}
