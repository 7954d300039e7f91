//! SASL users produce and consume while their ACLs change and the broker crashes.
//!
//! The checker evaluates ACLs independently of the broker. Each decision must match some ACL version that may have been
//! effective between the request and its response. Delegation tokens and sessions must work until they expire and no
//! longer, and no request may be served after a failed re-authentication.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use corelog::security::sasl::scram::{self, Login};
use corelog::security::tokens;
use engine::io::sim::{CrashKind, Faults};
use engine::io::{Class, Instant, Io};
use engine::metadata::acls::{Operation, PatternType, Permission, ResourceType};
use engine::metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use engine::metadata::scram::ScramMechanism::Sha256;
use engine::protocol::messages::*;
use engine::protocol::{ErrorCode, Records};
use engine::record::BatchBuilder;

use crate::chance::Chance;
use crate::cluster::{Cluster, Layout};
use crate::connection::{Connection, Lost};

const TOPICS: [&str; 3] = ["a-1", "a-2", "b-1"];
const PATTERNS: [(PatternType, &str); 6] = [
    (PatternType::Literal, "a-1"),
    (PatternType::Literal, "a-2"),
    (PatternType::Literal, "*"),
    (PatternType::Prefixed, "a-"),
    (PatternType::Prefixed, "a-1"),
    (PatternType::Prefixed, "b"),
];
/// The first user authenticates with PLAIN, the others with SCRAM. Each password equals the user name.
const USERS: [&str; 3] = ["ann", "bob", "eve"];
const SESSION: Duration = Duration::from_secs(3);
const TOKEN_LIFE: Duration = Duration::from_millis(800);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rule {
    user: &'static str,
    pattern: (PatternType, &'static str),
    operation: Operation,
    permission: Permission,
}

impl Rule {
    fn is_about(&self, user: &str, operation: Operation, topic: &str) -> bool {
        let is_of_topic = match self.pattern {
            (PatternType::Literal, name) => name == topic || name == "*",
            (PatternType::Prefixed, prefix) => topic.starts_with(prefix),
        };
        let is_implied = operation == Operation::Describe && self.permission == Permission::Allow;
        is_of_topic
            && ["*", user].contains(&self.user)
            && ([Operation::All, operation].contains(&self.operation) || is_implied)
    }
}

/// A set of ACLs. It may be effective from the request that created it until the response to the next change.
struct Version {
    rules: BTreeSet<Rule>,
    from: Instant,
    until: Instant,
}

impl Version {
    fn allows(&self, user: &str, operation: Operation, topic: &str) -> bool {
        let mut meant = self.rules.iter().filter(|rule| rule.is_about(user, operation, topic)).peekable();
        meant.peek().is_some() && meant.all(|rule| rule.permission == Permission::Allow)
    }
}

/// The ACL history and the violations, shared by all clients of a seed.
struct Judge {
    address: SocketAddr,
    versions: RefCell<Vec<Version>>,
    is_set_up: Cell<bool>,
    violations: RefCell<Vec<String>>,
    /// Counts of operations with only one correct outcome: denied at index 0, allowed at index 1.
    certain: [Cell<u64>; 2],
}

impl Judge {
    fn require(&self, holds: bool, what: impl FnOnce() -> String) {
        self.violations.borrow_mut().extend((!holds).then(what));
    }

    fn judge(
        &self,
        (user, operation, topic): (&str, Operation, &str),
        (asked, answered): (Instant, Instant),
        code: i16,
    ) {
        let versions = self.versions.borrow();
        let in_force = versions.iter().filter(|version| version.from <= answered && asked <= version.until);
        let possible: BTreeSet<bool> = in_force.map(|version| version.allows(user, operation, topic)).collect();
        let is_allowed = code != ErrorCode::TopicAuthorizationFailed.code();
        self.certain[usize::from(is_allowed)].update(|count| count + u64::from(possible.len() == 1));
        self.require(possible.contains(&is_allowed), || {
            format!("{user} got error code {code} for {operation:?} on {topic} at {answered:?}")
        });
    }

    async fn connect(&self, io: &Io, name: &str) -> Result<Connection, Lost> {
        let mut connection = Connection::open(io, self.address, 0).await?;
        let is_in = log_in(&mut connection, name, name, false).await?;
        self.require(is_in, || format!("{name} failed to authenticate"));
        Ok(connection)
    }
}

/// Runs a SASL exchange and returns whether authentication succeeded.
async fn log_in(connection: &mut Connection, name: &str, password: &str, is_token: bool) -> Result<bool, Lost> {
    let is_plain = ["admin", USERS[0]].contains(&name);
    let mechanism = if is_plain { "PLAIN" } else { "SCRAM-SHA-256" };
    let answer = connection.ask(&SaslHandshakeRequest { mechanism: mechanism.into() }, 1).await?;
    assert_eq!(answer.message::<SaslHandshakeResponse<'_>>().error_code, 0);
    let mut say = async |token: Vec<u8>| {
        let answer = connection.ask(&SaslAuthenticateRequest { auth_bytes: token.into() }, 2).await?;
        let told: SaslAuthenticateResponse<'_> = answer.message();
        Ok((told.error_code == 0).then(|| told.auth_bytes.to_vec()))
    };
    if is_plain {
        return Ok(say(format!("\0{name}\0{password}").into()).await?.is_some());
    }
    let login = Login::new(Sha256, name, is_token, "nonce");
    let challenge = say(login.first()).await?.expect("the server always sends a challenge");
    let (last, verifier) = login.last(&challenge, password).expect("the challenge is valid");
    Ok(say(last).await?.inspect(|said| assert_eq!(*said, verifier)).is_some())
}

/// Retries `action` until it succeeds. The pause lets a lost request finish before the next attempt.
async fn insist(io: &Io, mut act: impl AsyncFnMut() -> Result<(), Lost>) {
    while act().await.is_err() {
        io.sleep(Duration::from_millis(200)).await;
    }
}

async fn administrate(io: Io, judge: Rc<Judge>, mut chance: Chance) {
    insist(&io, async || set_up(&mut judge.connect(&io, "admin").await?).await).await;
    judge.is_set_up.set(true);
    loop {
        io.sleep(Duration::from_millis(chance.between(1, 120))).await;
        let mut rules = judge.versions.borrow().last().expect("the initial ACL version exists").rules.clone();
        let rule = match Vec::from_iter(&rules) {
            all if all.len() > chance.below(12) as usize => **chance.pick(&all),
            _ => Rule {
                user: [USERS[0], USERS[1], USERS[2], "*"][*chance.pick(&[0, 1, 2, 3])],
                pattern: *chance.pick(&PATTERNS),
                operation: *chance.pick(&[Operation::All, Operation::Read, Operation::Write, Operation::Describe]),
                permission: if chance.one_in(4) { Permission::Deny } else { Permission::Allow },
            },
        };
        let is_new = !rules.remove(&rule) && rules.insert(rule);
        judge.versions.borrow_mut().push(Version { rules, from: io.now(), until: Instant(u64::MAX) });
        insist(&io, async || change(&mut judge.connect(&io, "admin").await?, rule, is_new).await).await;
        judge.versions.borrow_mut().iter_mut().nth_back(1).expect("a previous ACL version exists").until = io.now();
    }
}

async fn set_up(connection: &mut Connection) -> Result<(), Lost> {
    let topic = |name: &'static str| create_topics::CreatableTopic {
        name: name.into(),
        num_partitions: 1,
        replication_factor: 1,
        ..Default::default()
    };
    connection
        .ask(&CreateTopicsRequest { topics: TOPICS.map(topic).into(), timeout_ms: 1000, validate_only: false }, 7)
        .await?;
    let upsertions = USERS[1..].iter().map(|name| {
        let secret = scram::salted(Sha256, name, &|| 1);
        let (salt, salted_password) = (secret.salt.into(), secret.salted_password.into());
        alter_user_scram_credentials::ScramCredentialUpsertion {
            name: (*name).into(),
            mechanism: Sha256.code(),
            iterations: secret.iterations,
            salt,
            salted_password,
        }
    });
    connection
        .ask(&AlterUserScramCredentialsRequest { upsertions: upsertions.collect(), deletions: Vec::new() }, 0)
        .await
        .map(drop)
}

async fn change(connection: &mut Connection, rule: Rule, is_new: bool) -> Result<(), Lost> {
    let resource = (ResourceType::Topic, rule.pattern.0, rule.pattern.1);
    change_acl(connection, resource, (rule.user, rule.operation, rule.permission), is_new).await
}

/// Creates the ACL if `is_new`, otherwise deletes it.
pub(crate) async fn change_acl(
    connection: &mut Connection,
    (kind, pattern, name): (ResourceType, PatternType, &str),
    (user, operation, permission): (&str, Operation, Permission),
    is_new: bool,
) -> Result<(), Lost> {
    let principal = format!("User:{user}");
    let (kind, operation, permission_type) = (kind.code(), operation.code(), permission.code());
    let code = if is_new {
        let creation = create_acls::AclCreation {
            resource_type: kind,
            resource_name: name.into(),
            resource_pattern_type: pattern.code(),
            principal: principal.into(),
            host: "*".into(),
            operation,
            permission_type,
        };
        connection
            .ask(&CreateAclsRequest { creations: vec![creation] }, 3)
            .await?
            .message::<CreateAclsResponse<'_>>()
            .results[0]
            .error_code
    } else {
        let filter = delete_acls::DeleteAclsFilter {
            resource_type_filter: kind,
            resource_name_filter: Some(name.into()),
            pattern_type_filter: pattern.code(),
            principal_filter: Some(principal.into()),
            host_filter: None,
            operation,
            permission_type,
        };
        connection
            .ask(&DeleteAclsRequest { filters: vec![filter] }, 3)
            .await?
            .message::<DeleteAclsResponse<'_>>()
            .filter_results[0]
            .error_code
    };
    (code == 0).then_some(()).ok_or(Lost)
}

/// Performs a random operation as `user` and checks the authorization decision.
async fn act(io: &Io, judge: &Judge, connection: &mut Connection, user: &str, chance: &mut Chance) -> Result<(), Lost> {
    let (topic, asked) = (*chance.pick(&TOPICS), io.now());
    let operation = *chance.pick(&[Operation::Write, Operation::Read, Operation::Describe]);
    let code = match operation {
        Operation::Write => {
            let mut batch = BatchBuilder::new();
            batch.append(io.wall_clock_ms(), None, Some(user.as_bytes()), &[]);
            let partition_data = vec![produce::PartitionProduceData {
                index: 0,
                records: Some(Records::Chunks(vec![batch.finish().into()])),
            }];
            let topic_data =
                vec![produce::TopicProduceData { name: topic.into(), partition_data, ..Default::default() }];
            let answer = connection
                .ask(&ProduceRequest { acks: -1, timeout_ms: 1000, topic_data, ..Default::default() }, 11)
                .await?;
            answer.message::<ProduceResponse<'_>>().responses[0].partition_responses[0].error_code
        }
        Operation::Read => return read(io, judge, connection, (user, topic), chance.one_in(8)).await,
        _ => {
            let topics = Some(vec![metadata::MetadataRequestTopic { name: Some(topic.into()), ..Default::default() }]);
            let answer = connection.ask(&MetadataRequest { topics, ..Default::default() }, 12).await?;
            answer.message::<MetadataResponse<'_>>().topics[0].error_code
        }
    };
    judge.judge((user, operation, topic), (asked, io.now()), code);
    Ok(())
}

/// Fetches and checks the decision. With `waits`, the fetch waits its full time and must still be authorized at the
/// end.
async fn read(
    io: &Io,
    judge: &Judge,
    connection: &mut Connection,
    (user, topic): (&str, &str),
    waits: bool,
) -> Result<(), Lost> {
    let partitions = vec![fetch::FetchPartition { partition_max_bytes: 1 << 20, ..Default::default() }];
    let topics = vec![fetch::FetchTopic { topic: topic.into(), partitions, ..Default::default() }];
    let (asked, max_wait_ms) = (io.now(), if waits { 200 } else { 0 });
    let request = FetchRequest { max_wait_ms, min_bytes: 1 << 20, max_bytes: 1 << 20, topics, ..Default::default() };
    let code = connection.ask(&request, 12).await?.message::<FetchResponse<'_>>().responses[0].partitions[0].error_code;
    let from = if code == 0 { io.now().min(asked + Duration::from_millis(max_wait_ms as u64)) } else { asked };
    judge.judge((user, Operation::Read, topic), (from, io.now()), code);
    Ok(())
}

/// Runs one connection of a user, ending with a delegation token test, session expiry or a failed re-authentication.
async fn visit(io: &Io, judge: &Judge, user: &'static str, chance: &mut Chance) -> Result<(), Lost> {
    let mut connection = judge.connect(io, user).await?;
    for _ in 0..chance.below(3) {
        let until = io.now() + SESSION / 2;
        while io.now() < until {
            act(io, judge, &mut connection, user, chance).await?;
            io.sleep(Duration::from_millis(chance.below(20))).await;
        }
        let is_in = log_in(&mut connection, user, user, false).await?;
        judge.require(is_in, || format!("{user} failed to re-authenticate"));
    }
    let why = match chance.below(3) {
        0 => return use_token(io, judge, connection, user, chance).await,
        1 => {
            io.sleep(SESSION).await;
            "session expiry"
        }
        _ => {
            io.sleep(SESSION / 2).await;
            // Use a wrong password, or another user's identity.
            let (name, password) = if user == USERS[1] { (USERS[2], USERS[2]) } else { (user, "wrong") };
            let is_in = log_in(&mut connection, name, password, false).await?;
            judge.require(!is_in, || format!("{user} was able to re-authenticate as {name} with password {password}"));
            "a failed re-authentication"
        }
    };
    act(io, judge, &mut connection, user, chance).await?;
    judge.require(false, || format!("{user} is served after {why}"));
    Ok(())
}

async fn use_token(
    io: &Io,
    judge: &Judge,
    mut connection: Connection,
    user: &str,
    chance: &mut Chance,
) -> Result<(), Lost> {
    let request = CreateDelegationTokenRequest { max_lifetime_ms: TOKEN_LIFE.as_millis() as i64, ..Default::default() };
    let (asked, answer) = (io.now(), connection.ask(&request, 3).await?);
    let (token, answered): (CreateDelegationTokenResponse<'_>, _) = (answer.message(), io.now());
    assert_eq!(token.error_code, 0);
    loop {
        let (began, mut connection) = (io.now(), Connection::open(io, judge.address, 0).await?);
        let is_in = log_in(&mut connection, &token.token_id, &tokens::password(&token.hmac), true).await?;
        let (may_live, may_have_ended) =
            (began < answered + TOKEN_LIFE, io.now() + Duration::from_millis(1) >= asked + TOKEN_LIFE);
        judge.require(if is_in { may_live } else { may_have_ended }, || {
            format!("wrong outcome for a token of age {:?}: authenticated={is_in}", began.since(asked))
        });
        if !is_in || !may_live {
            return Ok(());
        }
        act(io, judge, &mut connection, user, chance).await?;
        io.sleep(TOKEN_LIFE / 3).await;
    }
}

async fn live_as(io: Io, judge: Rc<Judge>, user: &'static str, mut chance: Chance) {
    loop {
        io.sleep(Duration::from_millis(50)).await;
        if judge.is_set_up.get() {
            visit(&io, &judge, user, &mut chance).await.ok();
        }
    }
}

/// Runs one seed and returns its violations and trace hash.
fn live(seed: u64) -> (Vec<String>, u64) {
    let settings = [
        ("listeners", "SASL_PLAINTEXT"),
        ("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256"),
        ("sasl.jaas.config", "PlainLoginModule required user_admin=admin user_ann=ann;"),
        ("connections.max.reauth.ms", &SESSION.as_millis().to_string()),
        ("delegation.token.secret.key", "key"),
        ("authorizer.class.name", STANDARD_AUTHORIZER),
        ("super.users", "User:admin"),
    ];
    let layout = Layout {
        journal_bytes: 4 << 20,
        memory_bytes: 32 << 20,
        settings: settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        past_journal_bytes: None,
        snapshot_after_bytes: None,
        segment_descriptors: None,
        data_dirs: 1,
    };
    let (cluster, mut chance) = (Cluster::new(seed, Faults::none(), layout, Rc::default()), Chance::new(seed, 0));
    let first = Version { rules: BTreeSet::new(), from: Instant(0), until: Instant(u64::MAX) };
    let (is_set_up, violations, certain) = Default::default();
    let judge =
        Rc::new(Judge { address: cluster.address, versions: vec![first].into(), is_set_up, violations, certain });
    cluster.world.start(cluster.clients, 1, |io| {
        for (number, user) in (2..).zip(USERS.repeat(2)) {
            io.spawn(Class::Foreground, live_as(io.clone(), judge.clone(), user, Chance::new(seed, number)));
        }
        administrate(io, judge.clone(), Chance::new(seed, 1))
    });
    for _ in 0..3 {
        cluster.start(chance.between(1, 3) as usize, false);
        cluster.world.run_for(Duration::from_millis(chance.between(5_000, 9_000)));
        assert_eq!(cluster.take_failures(), [""; 0]);
        cluster.world.crash(cluster.broker, *chance.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
    }
    let certain = judge.certain.each_ref().map(Cell::get);
    judge.require(certain.iter().all(|count| *count >= 10), || {
        format!("too few unambiguous denials or grants: {certain:?}")
    });
    (judge.violations.take(), cluster.world.trace_hash())
}

fn seeds() -> std::ops::Range<u64> {
    let first = crate::setting("SEED").unwrap_or(0);
    first..first + crate::setting("SEEDS").unwrap_or(10)
}

#[test]
fn each_is_allowed_what_the_acls_of_the_moment_say() {
    crate::show_log();
    for seed in seeds() {
        assert_eq!(live(seed).0, [""; 0], "seed {seed}");
    }
    assert_eq!(live(0).1, live(0).1, "the same seed gives the same trace");
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_of_security_are_found() {
    for bug in engine::planted::Bug::OF_SECURITY {
        engine::planted::plant(Some(bug));
        let found: Vec<String> = seeds().filter_map(|seed| live(seed).0.into_iter().next()).collect();
        println!("{bug:?}: {} of {} seeds, first {:?}", found.len(), seeds().count(), found.first());
        assert!(!found.is_empty(), "{bug:?}");
    }
}
