//! Schema registries that write concurrently while the brokers fail (schema registry G9 to G11).
//!
//! Each [`Node`] runs the registry's own follower and writer, and starts at one broker, as the registry of a real node
//! does. The [`Ledger`] checks that no id names two schemas, and that no acknowledged version is reported as missing.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use checker::Summary;
use engine::node::schema_log::{LogReply, LogRequest, TOPIC};
use engine_metadata::acls::Operation;
use engine_runtime::io::local::FifoLock;
use engine_runtime::io::sim::{Faults, World};
use engine_runtime::io::{Instant, Io};
use registry::{
    Brokers, Error, Follower, ParseError, Parsers, Permissions, Publisher, Request, Scope, Session, Store, View,
};
use schemas::{Analysis, Fingerprints, Format, Incompatibility, Source};
use serde_json::{Value, json};
use testkit::TestRng;
use wire::protocol::messages::corelog_schemas::{CorelogSchemasRequest, CorelogSchemasResponse};
use wire::protocol::messages::delete_topics::{DeleteTopicsRequest, DeleteTopicsResponse};
use wire::protocol::{ApiError, ErrorCode};

use super::known::Topic;
use super::load::{self, Clients};
use super::nemesis::Nemesis;
use super::scenarios::run_scenario;
use super::scripted::TOPIC_RESOURCE;
use super::{MIN_FAULTS, Router, addresses, broker_options, cluster_of, ms, outcome};
use crate::cluster::Cluster;
use crate::connection::ConnectionLost;
use crate::seed::Outcome;

/// The minimum number of acknowledged registrations per seed.
pub(crate) const MIN_REGISTERED: u64 = 100;
/// The time that one request has for its repetitions.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// The topic configs with which compaction removes deleted schemas within a second or two.
const EAGER_COMPACTION: [(&str, &str); 3] =
    [("segment.ms", "200"), ("min.cleanable.dirty.ratio", "0.01"), ("delete.retention.ms", "1000")];

/// Everything that the registries have reported to their callers.
#[derive(Default)]
pub(super) struct Ledger {
    /// The text of each id that a response has named.
    texts: BTreeMap<i64, String>,
    /// The subject, version and id of each acknowledged registration that no request deletes.
    kept: Vec<(String, i64, i64)>,
    pub registered: u64,
    lookups: u64,
    next_text: u64,
}

impl Ledger {
    fn observe(&mut self, id: i64, text: &str) {
        let first = self.texts.entry(id).or_insert_with(|| text.to_owned());
        assert_eq!(first, text, "the id {id} names two schemas");
    }

    /// A restore may lose versions, but must not reuse their ids.
    pub(super) fn lose_cluster(&mut self) {
        self.kept.clear();
    }

    fn new_text(&mut self) -> String {
        self.next_text += 1;
        format!("schema {}", self.next_text)
    }
}

/// Permits everything, and takes every text for a schema that is compatible with all others.
struct Lenient;

impl Permissions for Lenient {
    fn allows(&self, _: Operation, _: Scope<'_>) -> bool {
        true
    }

    fn audit_denial(&self, _: Operation, _: Scope<'_>) {}
}

impl Parsers for Lenient {
    fn analyze(&self, _: Format, source: &Source) -> Result<Analysis, ParseError> {
        let mut fingerprint = [0; 32];
        fingerprint[..source.text.len()].copy_from_slice(source.text.as_bytes());
        let fingerprints = Fingerprints { forms: [fingerprint; 2], ..Fingerprints::default() };
        Ok(Analysis { texts: [source.text.clone(), source.text.clone()], fingerprints, ..Analysis::default() })
    }

    fn compare(&self, _: Format, _: &Source, _: &Source) -> Result<Vec<Incompatibility>, ParseError> {
        Ok(Vec::new())
    }

    fn serialize(&self, _: Format, _: &Source) -> Result<String, ParseError> {
        unreachable!("the workload has no Protobuf schemas")
    }

    fn reserve(&self, _: usize) -> Result<(), ParseError> {
        Ok(())
    }

    fn has_spare_time(&self) -> bool {
        true
    }
}

/// The registry of one broker. It serves one request at a time.
pub(super) struct Node {
    io: Io,
    broker: i32,
    /// Taken out while a request is under way.
    router: Cell<Option<Router>>,
    follower: Cell<Follower>,
    view: RefCell<Option<Arc<View>>>,
    deadline: Cell<Instant>,
    turn: FifoLock,
    rng: RefCell<TestRng>,
}

impl Brokers for Node {
    async fn call(
        &self,
        broker: Option<i32>,
        request: &LogRequest,
        batch: &[u8],
    ) -> Result<(LogReply, Vec<u8>), ApiError> {
        let body = serde_json::to_vec(request).expect("a request can be serialized").into();
        let mut router = self.router.take().expect("a node sends one request at a time");
        let reply =
            router.request(broker.unwrap_or(self.broker), CorelogSchemasRequest { body, batch: batch.into() }, 0).await;
        self.router.set(Some(router));
        let reply = reply.map_err(|ConnectionLost| ApiError::new(ErrorCode::NetworkException, "No response."))?;
        let response: CorelogSchemasResponse<'_> = reply.message();
        match ErrorCode::from_code(response.error_code).expect("the error code is known") {
            ErrorCode::None => {
                Ok((serde_json::from_slice(&response.body).expect("the body is a reply"), response.batches.to_vec()))
            }
            error => Err(ApiError::new(error, response.error_message.as_deref().unwrap_or_default().to_owned())),
        }
    }

    fn now(&self) -> Duration {
        self.io.now().since(Instant::default())
    }
}

impl Publisher for Node {
    fn publish(&self, view: Option<Arc<View>>) {
        self.view.replace(view);
    }

    fn charge(&self, _: usize) -> Result<(), Error> {
        Ok(())
    }
}

impl Store for Node {
    fn last_view(&self) -> Option<Arc<View>> {
        self.view.borrow().clone()
    }

    async fn catch_up(&self) -> Result<Arc<View>, Error> {
        loop {
            let mut follower = self.follower.take();
            let result = follower.catch_up(self, self).await;
            self.follower.set(follower);
            if result.is_ok() || !self.pause().await {
                return result;
            }
        }
    }

    async fn take_turn(&self) -> Result<impl Sized, Error> {
        Ok(self.turn.lock().await)
    }

    async fn pause(&self) -> bool {
        self.io.sleep(ms(self.random(1, 100))).await;
        self.io.now() < self.deadline.get()
    }

    fn wall_clock_ms(&self) -> i64 {
        self.io.wall_clock_ms()
    }
}

impl Node {
    pub(super) fn new(mut router: Router, broker: i32) -> Node {
        Node {
            io: router.io.clone(),
            broker,
            rng: RefCell::new(TestRng::new(router.rng.below(u64::MAX), 0)),
            router: Cell::new(Some(router)),
            follower: Cell::default(),
            view: RefCell::default(),
            deadline: Cell::default(),
            turn: FifoLock::default(),
        }
    }

    fn random(&self, low: u64, high: u64) -> u64 {
        self.rng.borrow_mut().between(low, high)
    }

    fn restart(&self) {
        self.follower.take();
        self.view.take();
    }

    async fn request(&self, method: &str, path: &str, body: Value) -> Result<Value, Error> {
        self.deadline.set(self.io.now() + REQUEST_TIMEOUT);
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let session = Session::new(&Lenient, &Lenient, "", usize::MAX);
        let reply = match Request::parse(method, path, query, body.to_string().as_bytes())? {
            Request::Query(query) => session.answer(&*registry::view_for(self, &Lenient, &query).await?, &query)?,
            Request::Change(change) => session.change(self, &change).await?.reply,
        };
        Ok(serde_json::to_value(reply).expect("a reply can be serialized"))
    }

    /// Returns the version and the id, or `None` if the registry is unavailable.
    pub(super) async fn register(&self, ledger: &RefCell<Ledger>, subject: &str, text: &str) -> Option<(i64, i64)> {
        let reply = self.request("POST", &format!("/subjects/{subject}/versions"), json!({ "schema": text })).await;
        let reply = reply.inspect_err(|error| assert_eq!(error.status(), 503, "{error}")).ok()?;
        let number = |name: &str| reply[name].as_i64().expect("the reply has the field");
        ledger.borrow_mut().observe(number("id"), text);
        ledger.borrow_mut().registered += 1;
        Some((number("version"), number("id")))
    }

    async fn register_kept(&self, ledger: &RefCell<Ledger>, subject: &str, text: &str) -> Option<()> {
        let (version, id) = self.register(ledger, subject, text).await?;
        ledger.borrow_mut().kept.push((subject.to_owned(), version, id));
        Some(())
    }

    /// Looks an acknowledged registration up by its id, and then by its version.
    async fn look_up(&self, ledger: &RefCell<Ledger>, index: usize) -> Option<()> {
        let (subject, version, id) = ledger.borrow().kept[index].clone();
        for path in [format!("/schemas/ids/{id}"), format!("/subjects/{subject}/versions/{version}")] {
            let reply = self.request("GET", &path, Value::Null).await;
            let check = |error: &Error| assert_eq!(error.status(), 503, "an acknowledged schema is missing: {path}");
            let reply = reply.inspect_err(check).ok()?;
            assert_eq!(reply["id"].as_i64().unwrap_or(id), id, "an acknowledged version has changed: {path}");
            ledger.borrow_mut().observe(id, reply["schema"].as_str().expect("the reply has a schema"));
        }
        ledger.borrow_mut().lookups += 1;
        Some(())
    }

    /// Registers a schema, and deletes it permanently. That frees the highest id.
    async fn register_and_delete(&self, ledger: &RefCell<Ledger>) -> Option<()> {
        let text = ledger.borrow_mut().new_text();
        let subject = text.replace(' ', "-");
        self.register(ledger, &subject, &text).await?;
        let deleted = self.request("DELETE", &format!("/subjects/{subject}"), Value::Null).await;
        // No other request deletes the subject, so a repetition must recognize its own batch.
        deleted.inspect_err(|error| assert_eq!(error.status(), 503, "a deletion has failed: {error}")).ok()?;
        self.request("DELETE", &format!("/subjects/{subject}?permanent=true"), Value::Null).await.ok().map(drop)
    }

    /// Sends one random request, or restarts.
    pub(super) async fn step(&self, ledger: &RefCell<Ledger>) {
        let subject = format!("subject-{}", self.random(0, 3));
        let kept = ledger.borrow().kept.len() as u64;
        match self.random(0, 19) {
            0 => self.restart(),
            1..=3 => _ = self.register_and_delete(ledger).await,
            4..=9 if kept > 0 => _ = self.look_up(ledger, (kept - self.random(1, kept.min(4))) as usize).await,
            10 if kept > 0 => _ = self.look_up(ledger, self.random(0, kept - 1) as usize).await,
            // The nodes race to register the same schema.
            11..=13 => _ = self.register_kept(ledger, &subject, &format!("shared {}", self.now().as_secs())).await,
            _ => {
                let text = ledger.borrow_mut().new_text();
                self.register_kept(ledger, &subject, &text).await;
            }
        }
    }

    /// Creates the topic, and lets compaction work on it all the time.
    pub(super) async fn set_up(&self) {
        while self.call(None, &LogRequest::Create, &[]).await.is_err() {
            self.pause().await;
        }
        let mut router = self.router.take().expect("a node sends one request at a time");
        for (name, value) in EAGER_COMPACTION {
            while load::set_config(&mut router, TOPIC_RESOURCE, TOPIC, name, value).await.is_err() {
                router.back_off().await;
            }
        }
        self.router.set(Some(router));
    }

    /// Sends one DeleteTopics request for the topic, and returns its error code.
    async fn try_to_delete_topic(&self) -> Option<ErrorCode> {
        let mut router = self.router.take().expect("a node sends one request at a time");
        let request = DeleteTopicsRequest { topic_names: vec![TOPIC.into()], timeout_ms: 2_500, ..Default::default() };
        let reply = router.request_any(request, 5).await;
        self.router.set(Some(router));
        let reply = reply.ok()?;
        ErrorCode::from_code(reply.message::<DeleteTopicsResponse<'_>>().responses[0].error_code)
    }

    /// Deletes the topic as an operator does on purpose. The ledger keeps only the meaning of the ids.
    async fn delete_topic(&self, ledger: &RefCell<Ledger>) {
        let mut router = self.router.take().expect("a node sends one request at a time");
        while load::set_config(&mut router, TOPIC_RESOURCE, TOPIC, "schema.registry.owner", "none").await.is_err() {
            router.back_off().await;
        }
        self.router.set(Some(router));
        while self.try_to_delete_topic().await != Some(ErrorCode::UnknownTopicOrPartition) {
            self.pause().await;
        }
        // Every broker learns of the deletion.
        self.io.sleep(ms(2_000)).await;
        ledger.borrow_mut().kept.clear();
    }

    /// Checks that a restarted node has every acknowledged version. Repeats until the registry is available.
    pub(super) async fn audit(&self, ledger: &RefCell<Ledger>) {
        self.restart();
        let listed = loop {
            match self.request("GET", "/schemas", Value::Null).await {
                Ok(listed) => break listed,
                Err(error) => assert_eq!(error.status(), 503, "{error}"),
            }
        };
        let mut ledger = ledger.borrow_mut();
        let mut found = BTreeMap::new();
        for entry in listed.as_array().expect("the reply is a list") {
            let id = entry["id"].as_i64().expect("a version has an id");
            ledger.observe(id, entry["schema"].as_str().expect("a version has a schema"));
            found.insert((entry["subject"].as_str(), entry["version"].as_i64()), id);
        }
        for (subject, version, id) in &ledger.kept {
            let found = found.get(&(Some(subject.as_str()), Some(*version)));
            assert_eq!(found, Some(id), "an acknowledged schema is missing: version {version} of {subject}");
        }
    }
}

/// Runs `work` with a new registry for each broker.
fn with_nodes(
    cluster: &Cluster,
    clients: &Rc<Clients>,
    ledger: &Rc<RefCell<Ledger>>,
    work: impl AsyncFnOnce(&[Node], &RefCell<Ledger>) + 'static,
) {
    let brokers = cluster.brokers().len() as i32;
    let clients = clients.clone();
    let ledger = ledger.clone();
    cluster.world.block_on(cluster.clients, move |io| async move {
        let nodes = Vec::from_iter((1..=brokers).map(|id| Node::new(clients.router(io.clone(), id as u64), id)));
        work(&nodes, &ledger).await
    });
}

/// Runs one seed: a registry for each of three brokers, under the nemesis.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let cluster = cluster_of(World::new(seed, Faults::none()), (0..3).map(|_| broker_options(&mut rng)).collect());
    cluster.form_cluster(3);
    let clients = Clients::new(seed, addresses(&cluster), &[], (3, 3), &mut rng);
    clients.runs_admin.set(false);
    let mut nemesis = Nemesis::new(&cluster, &clients, rng);
    nemesis.begin();
    assert!(cluster.world.run_until(ms(60_000), || cluster.brokers().iter().all(|broker| broker.is_ready())));
    let ledger = Rc::new(RefCell::new(Ledger::default()));
    with_nodes(&cluster, &clients, &ledger, async |nodes, _| nodes[0].set_up().await);
    let mut faults = Faults::swarm(seed, false);
    crate::seed::add_exhaustion_faults(seed, &mut faults);
    cluster.world.set_faults(faults);
    let io = cluster.world.io(cluster.clients, 0);
    let is_stopping = Rc::new(Cell::new(false));
    for broker in 1..=3 {
        let ledger = ledger.clone();
        let is_stopping = is_stopping.clone();
        clients.run(&io, move |_, router| async move {
            let node = Node::new(router, broker);
            let max_pause_ms = node.random(20, 500);
            while !is_stopping.get() {
                node.step(&ledger).await;
                node.io.sleep(ms(node.random(0, max_pause_ms))).await;
            }
        });
    }
    while nemesis.faults < MIN_FAULTS || ledger.borrow().registered < MIN_REGISTERED {
        nemesis.inject_fault();
        if nemesis.faults > 10 * MIN_FAULTS {
            nemesis.stop_random_faults();
        }
        assert!(nemesis.faults < 20 * MIN_FAULTS, "nothing is registered any more: {}", nemesis.describe_state());
    }
    is_stopping.set(true);
    nemesis.quiesce();
    with_nodes(&cluster, &clients, &ledger, async |nodes, ledger| {
        nodes[0].audit(ledger).await;
        // The reservations that were made under the faults must cover every id.
        let highest = ledger.borrow().texts.keys().next_back().copied();
        nodes[0].delete_topic(ledger).await;
        let id = loop {
            if let Some((_, id)) = nodes[1].register(ledger, "last", "last").await {
                break id;
            }
        };
        assert!(Some(id) > highest, "the id {id} follows {highest:?}");
    });
    let Ledger { registered, lookups, .. } = *ledger.borrow();
    let summary = Summary { acknowledged: registered, read: lookups, sent: registered };
    Outcome { summary, ..outcome(&cluster, &clients, nemesis) }
}

fn scenario(test: impl FnOnce(&Cluster, &Rc<Clients>, &Rc<RefCell<Ledger>>)) {
    run_scenario(
        1,
        3,
        &[Topic::Kept],
        |_, clients| clients.stop(),
        |cluster, clients, _| test(cluster, clients, &Rc::default()),
    );
}

/// Three nodes register at the same moment.
pub(crate) fn race_for_an_id() {
    scenario(|cluster, clients, ledger| {
        with_nodes(cluster, clients, ledger, async |nodes, ledger| {
            nodes[0].set_up().await;
            for round in 0..5 {
                let register = async |index: usize| {
                    let name = format!("race-{round}-{index}");
                    nodes[index].register_kept(ledger, &name, &name).await.expect("the registry is available")
                };
                futures_lite::future::zip(register(0), futures_lite::future::zip(register(1), register(2))).await;
            }
            nodes[1].audit(ledger).await;
        })
    });
}

/// Compaction removes the schema with the highest id before a restarted node assigns the next one.
pub(crate) fn compact_the_highest_id() {
    scenario(|cluster, clients, ledger| {
        with_nodes(cluster, clients, ledger, async |nodes, ledger| {
            nodes[0].set_up().await;
            nodes[0].register_and_delete(ledger).await.expect("the registry is available");
            for level in ["NONE", "FULL"].repeat(5) {
                nodes[0].io.sleep(ms(500)).await;
                nodes[0].request("PUT", "/config", json!({ "compatibility": level })).await.expect("the level is set");
            }
            nodes[1].register_kept(ledger, "later", "later").await.expect("the registry is available");
        })
    });
}

/// An operator deletes the topic twice, and each node has loaded an earlier topic.
pub(crate) fn delete_the_topic() {
    scenario(|cluster, clients, ledger| {
        with_nodes(cluster, clients, ledger, async |nodes, ledger| {
            for round in 0..3 {
                if round > 0 {
                    assert_eq!(nodes[0].try_to_delete_topic().await, Some(ErrorCode::PolicyViolation));
                    nodes[0].delete_topic(ledger).await;
                }
                for node in nodes {
                    let text = ledger.borrow_mut().new_text();
                    node.register_kept(ledger, "orders", &text).await.expect("the registry is available");
                }
            }
        })
    });
}

/// A node that has loaded the topic is asked for a schema that another node has just registered.
pub(crate) fn look_up_a_new_id() {
    scenario(|cluster, clients, ledger| {
        with_nodes(cluster, clients, ledger, async |nodes, ledger| {
            for (index, text) in ["first", "second"].into_iter().enumerate() {
                nodes[0].register_kept(ledger, "orders", text).await.expect("the registry is available");
                nodes[1].look_up(ledger, index).await.expect("the registry is available");
            }
        })
    });
}

/// A broker that is cut off from the others has not learned that the topic exists.
pub(crate) fn ask_an_isolated_broker() {
    scenario(|cluster, clients, ledger| {
        let [others @ .., isolated] = cluster.brokers() else { unreachable!("the cluster has three brokers") };
        for other in others {
            cluster.world.block_link(other.broker, isolated.broker);
            cluster.world.block_link(isolated.broker, other.broker);
        }
        cluster.world.run_for(ms(15_000));
        with_nodes(cluster, clients, ledger, async |nodes, ledger| {
            nodes[0].register_kept(ledger, "orders", "first").await.expect("two brokers are a majority");
            assert_eq!(nodes[2].look_up(ledger, 0).await, None, "an isolated broker cannot know the schema");
        });
    });
}

#[test]
#[ignore = "long"]
fn nodes_that_race_get_different_ids() {
    race_for_an_id();
}

#[test]
#[ignore = "long"]
fn a_compacted_id_is_not_reused() {
    compact_the_highest_id();
}

#[test]
#[ignore = "long"]
fn the_ids_of_a_deleted_topic_are_not_reused() {
    delete_the_topic();
}

#[test]
#[ignore = "long"]
fn every_node_finds_a_new_id() {
    look_up_a_new_id();
}

#[test]
#[ignore = "long"]
fn an_isolated_broker_reports_no_schema_as_missing() {
    ask_an_isolated_broker();
}
