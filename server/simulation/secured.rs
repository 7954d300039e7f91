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

use corelog_broker::security::sasl::scram;
use corelog_broker::security::tokens;
use engine::node::BypassPolicy;
use engine_client::scram::Login;
use engine_metadata::acls::{Operation, PatternType, Permission, ResourceType};
use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use engine_metadata::scram::ScramMechanism::Sha256;
use engine_runtime::io::sim::{CrashKind, Faults};
use engine_runtime::io::{Class, Instant, Io};
use testkit::{CreateTopics, Fetch, Produce, TestRng};
use wire::protocol::ErrorCode;
use wire::protocol::messages::*;
use wire::record::BatchBuilder;

use crate::cluster::{BrokerOptions, Cluster};
use crate::connection::{Connection, ConnectionLost};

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
const TOKEN_LIFETIME: Duration = Duration::from_millis(800);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rule {
    user: &'static str,
    pattern: (PatternType, &'static str),
    operation: Operation,
    permission: Permission,
}

impl Rule {
    fn applies_to(&self, user: &str, operation: Operation, topic: &str) -> bool {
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
struct AclVersion {
    rules: BTreeSet<Rule>,
    from: Instant,
    until: Instant,
}

impl AclVersion {
    fn allows(&self, user: &str, operation: Operation, topic: &str) -> bool {
        let mut matching = self.rules.iter().filter(|rule| rule.applies_to(user, operation, topic)).peekable();
        matching.peek().is_some() && matching.all(|rule| rule.permission == Permission::Allow)
    }
}

/// The ACL history and the violations, shared by all clients of a seed.
struct AclChecker {
    address: SocketAddr,
    versions: RefCell<Vec<AclVersion>>,
    is_set_up: Cell<bool>,
    violations: RefCell<Vec<String>>,
    /// Counts of operations with only one correct outcome: denied at index 0, allowed at index 1.
    certain: [Cell<u64>; 2],
}

impl AclChecker {
    fn require(&self, holds: bool, description: impl FnOnce() -> String) {
        self.violations.borrow_mut().extend((!holds).then(description));
    }

    fn check(
        &self,
        (user, operation, topic): (&str, Operation, &str),
        (sent_at, received_at): (Instant, Instant),
        code: i16,
    ) {
        let versions = self.versions.borrow();
        let effective = versions.iter().filter(|version| version.from <= received_at && sent_at <= version.until);
        let possible: BTreeSet<bool> = effective.map(|version| version.allows(user, operation, topic)).collect();
        let is_allowed = code != ErrorCode::TopicAuthorizationFailed.code();
        self.certain[usize::from(is_allowed)].update(|count| count + u64::from(possible.len() == 1));
        self.require(possible.contains(&is_allowed), || {
            format!("{user} got error code {code} for {operation:?} on {topic} at {received_at:?}")
        });
    }

    async fn connect(&self, io: &Io, name: &str) -> Result<Connection, ConnectionLost> {
        let mut connection = Connection::open(io, self.address, 0).await?;
        let is_authenticated = log_in(&mut connection, name, name, false).await?;
        self.require(is_authenticated, || format!("{name} failed to authenticate"));
        Ok(connection)
    }
}

/// Runs a SASL exchange and returns whether authentication succeeded.
async fn log_in(
    connection: &mut Connection,
    name: &str,
    password: &str,
    is_token: bool,
) -> Result<bool, ConnectionLost> {
    let is_plain = ["admin", USERS[0]].contains(&name);
    let mechanism = if is_plain { "PLAIN" } else { "SCRAM-SHA-256" };
    let reply = connection.request(&SaslHandshakeRequest { mechanism: mechanism.into() }, 1).await?;
    assert_eq!(reply.message::<SaslHandshakeResponse<'_>>().error_code, 0);
    let mut authenticate = async |token: Vec<u8>| {
        let reply = connection.request(&SaslAuthenticateRequest { auth_bytes: token.into() }, 2).await?;
        let reported: SaslAuthenticateResponse<'_> = reply.message();
        Ok((reported.error_code == 0).then(|| reported.auth_bytes.to_vec()))
    };
    if is_plain {
        return Ok(authenticate(format!("\0{name}\0{password}").into()).await?.is_some());
    }
    let login = Login::new(Sha256, name, is_token, "nonce");
    let challenge = authenticate(login.first()).await?.expect("the server always sends a challenge");
    let (last, verifier) = login.last(&challenge, password).expect("the challenge is valid");
    Ok(authenticate(last).await?.inspect(|server_final| assert_eq!(*server_final, verifier)).is_some())
}

/// Retries `action` until it succeeds. The pause lets a lost request finish before the next attempt.
async fn retry(io: &Io, mut action: impl AsyncFnMut() -> Result<(), ConnectionLost>) {
    while action().await.is_err() {
        io.sleep(Duration::from_millis(200)).await;
    }
}

async fn run_admin(io: Io, checker: Rc<AclChecker>, mut rng: TestRng) {
    retry(&io, async || set_up(&mut checker.connect(&io, "admin").await?).await).await;
    checker.is_set_up.set(true);
    loop {
        io.sleep(Duration::from_millis(rng.between(1, 120))).await;
        let mut rules = checker.versions.borrow().last().expect("the initial ACL version exists").rules.clone();
        let rule = match Vec::from_iter(&rules) {
            all if all.len() > rng.below(12) as usize => **rng.pick(&all),
            _ => Rule {
                user: [USERS[0], USERS[1], USERS[2], "*"][*rng.pick(&[0, 1, 2, 3])],
                pattern: *rng.pick(&PATTERNS),
                operation: *rng.pick(&[Operation::All, Operation::Read, Operation::Write, Operation::Describe]),
                permission: if rng.one_in(4) { Permission::Deny } else { Permission::Allow },
            },
        };
        let is_new = !rules.remove(&rule) && rules.insert(rule);
        checker.versions.borrow_mut().push(AclVersion { rules, from: io.now(), until: Instant(u64::MAX) });
        retry(&io, async || change(&mut checker.connect(&io, "admin").await?, rule, is_new).await).await;
        checker.versions.borrow_mut().iter_mut().nth_back(1).expect("a previous ACL version exists").until = io.now();
    }
}

async fn set_up(connection: &mut Connection) -> Result<(), ConnectionLost> {
    connection.request(&CreateTopics::topics(TOPICS, 1).timeout_ms(1000).build(), 7).await?;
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
        .request(&AlterUserScramCredentialsRequest { upsertions: upsertions.collect(), deletions: Vec::new() }, 0)
        .await
        .map(drop)
}

async fn change(connection: &mut Connection, rule: Rule, is_new: bool) -> Result<(), ConnectionLost> {
    let resource = (ResourceType::Topic, rule.pattern.0, rule.pattern.1);
    change_acl(connection, resource, (rule.user, rule.operation, rule.permission), is_new).await
}

/// Creates the ACL if `is_new`, otherwise deletes it.
pub(crate) async fn change_acl(
    connection: &mut Connection,
    (kind, pattern, name): (ResourceType, PatternType, &str),
    (user, operation, permission): (&str, Operation, Permission),
    is_new: bool,
) -> Result<(), ConnectionLost> {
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
            .request(&CreateAclsRequest { creations: vec![creation] }, 3)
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
            .request(&DeleteAclsRequest { filters: vec![filter] }, 3)
            .await?
            .message::<DeleteAclsResponse<'_>>()
            .filter_results[0]
            .error_code
    };
    (code == 0).then_some(()).ok_or(ConnectionLost)
}

/// Performs a random operation as `user` and checks the authorization decision.
async fn random_operation(
    io: &Io,
    checker: &AclChecker,
    connection: &mut Connection,
    user: &str,
    rng: &mut TestRng,
) -> Result<(), ConnectionLost> {
    let (topic, sent_at) = (*rng.pick(&TOPICS), io.now());
    let operation = *rng.pick(&[Operation::Write, Operation::Read, Operation::Describe]);
    let code = match operation {
        Operation::Write => {
            let mut batch = BatchBuilder::new();
            batch.append(io.wall_clock_ms(), None, Some(user.as_bytes()), &[]);
            let request = Produce::topic(topic).batch(0, batch.finish()).timeout_ms(1000).build();
            let reply = connection.request(&request, 11).await?;
            reply.message::<ProduceResponse<'_>>().responses[0].partition_responses[0].error_code
        }
        Operation::Read => return read(io, checker, connection, (user, topic), rng.one_in(8)).await,
        _ => {
            let topics = Some(vec![metadata::MetadataRequestTopic { name: Some(topic.into()), ..Default::default() }]);
            let reply = connection.request(&MetadataRequest { topics, ..Default::default() }, 12).await?;
            reply.message::<MetadataResponse<'_>>().topics[0].error_code
        }
    };
    checker.check((user, operation, topic), (sent_at, io.now()), code);
    Ok(())
}

/// Fetches and checks the decision. With `waits`, the fetch waits its full time and must still be authorized at the
/// end.
async fn read(
    io: &Io,
    checker: &AclChecker,
    connection: &mut Connection,
    (user, topic): (&str, &str),
    waits: bool,
) -> Result<(), ConnectionLost> {
    let sent_at = io.now();
    let max_wait_ms = if waits { 200 } else { 0 };
    let request = Fetch::topic(topic).partition(0, 0).wait_for(1 << 20, max_wait_ms).max_bytes(1 << 20).build();
    let code =
        connection.request(&request, 12).await?.message::<FetchResponse<'_>>().responses[0].partitions[0].error_code;
    let from = if code == 0 { io.now().min(sent_at + Duration::from_millis(max_wait_ms as u64)) } else { sent_at };
    checker.check((user, Operation::Read, topic), (from, io.now()), code);
    Ok(())
}

/// Runs one connection of a user, ending with a delegation token test, session expiry or a failed re-authentication.
async fn run_session(
    io: &Io,
    checker: &AclChecker,
    user: &'static str,
    rng: &mut TestRng,
) -> Result<(), ConnectionLost> {
    let mut connection = checker.connect(io, user).await?;
    for _ in 0..rng.below(3) {
        let until = io.now() + SESSION / 2;
        while io.now() < until {
            random_operation(io, checker, &mut connection, user, rng).await?;
            io.sleep(Duration::from_millis(rng.below(20))).await;
        }
        let is_authenticated = log_in(&mut connection, user, user, false).await?;
        checker.require(is_authenticated, || format!("{user} failed to re-authenticate"));
    }
    let reason = match rng.below(3) {
        0 => return use_token(io, checker, connection, user, rng).await,
        1 => {
            io.sleep(SESSION).await;
            "session expiry"
        }
        _ => {
            io.sleep(SESSION / 2).await;
            // Use a wrong password, or another user's identity.
            let (name, password) = if user == USERS[1] { (USERS[2], USERS[2]) } else { (user, "wrong") };
            let is_authenticated = log_in(&mut connection, name, password, false).await?;
            checker.require(!is_authenticated, || {
                format!("{user} was able to re-authenticate as {name} with password {password}")
            });
            "a failed re-authentication"
        }
    };
    random_operation(io, checker, &mut connection, user, rng).await?;
    checker.require(false, || format!("{user} is served after {reason}"));
    Ok(())
}

async fn use_token(
    io: &Io,
    checker: &AclChecker,
    mut connection: Connection,
    user: &str,
    rng: &mut TestRng,
) -> Result<(), ConnectionLost> {
    let request =
        CreateDelegationTokenRequest { max_lifetime_ms: TOKEN_LIFETIME.as_millis() as i64, ..Default::default() };
    let (sent_at, reply) = (io.now(), connection.request(&request, 3).await?);
    let (token, received_at): (CreateDelegationTokenResponse<'_>, _) = (reply.message(), io.now());
    assert_eq!(token.error_code, 0);
    loop {
        let (began, mut connection) = (io.now(), Connection::open(io, checker.address, 0).await?);
        let is_authenticated = log_in(&mut connection, &token.token_id, &tokens::password(&token.hmac), true).await?;
        let (may_be_valid, may_have_ended) =
            (began < received_at + TOKEN_LIFETIME, io.now() + Duration::from_millis(1) >= sent_at + TOKEN_LIFETIME);
        checker.require(if is_authenticated { may_be_valid } else { may_have_ended }, || {
            format!("wrong outcome for a token of age {:?}: authenticated={is_authenticated}", began.since(sent_at))
        });
        if !is_authenticated || !may_be_valid {
            return Ok(());
        }
        random_operation(io, checker, &mut connection, user, rng).await?;
        io.sleep(TOKEN_LIFETIME / 3).await;
    }
}

async fn run_user(io: Io, checker: Rc<AclChecker>, user: &'static str, mut rng: TestRng) {
    loop {
        io.sleep(Duration::from_millis(50)).await;
        if checker.is_set_up.get() {
            run_session(&io, &checker, user, &mut rng).await.ok();
        }
    }
}

/// Runs one seed and returns its violations and trace hash.
fn run_seed(seed: u64) -> (Vec<String>, u64) {
    let settings = [
        ("listeners", "SASL_PLAINTEXT"),
        ("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256"),
        ("sasl.jaas.config", "PlainLoginModule required user_admin=admin user_ann=ann;"),
        ("connections.max.reauth.ms", &SESSION.as_millis().to_string()),
        ("delegation.token.secret.key", "key"),
        ("authorizer.class.name", STANDARD_AUTHORIZER),
        ("super.users", "User:admin"),
    ];
    let options = BrokerOptions {
        journal_bytes: 4 << 20,
        memory_bytes: 32 << 20,
        settings: settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        journal_bypass: BypassPolicy::Off,
        snapshot_after_bytes: None,
        segment_descriptors: None,
        journal_grows: false,
        data_dirs: 1,
    };
    let (cluster, mut rng) = (Cluster::new(seed, Faults::none(), options, Rc::default()), TestRng::new(seed, 0));
    let first = AclVersion { rules: BTreeSet::new(), from: Instant(0), until: Instant(u64::MAX) };
    let (is_set_up, violations, certain) = Default::default();
    let checker =
        Rc::new(AclChecker { address: cluster.address, versions: vec![first].into(), is_set_up, violations, certain });
    cluster.world.start(cluster.clients, 1, |io| {
        for (number, user) in (2..).zip(USERS.repeat(2)) {
            io.spawn(Class::Foreground, run_user(io.clone(), checker.clone(), user, TestRng::new(seed, number)));
        }
        run_admin(io, checker.clone(), TestRng::new(seed, 1))
    });
    for _ in 0..3 {
        cluster.start(rng.between(1, 3) as usize, false);
        cluster.world.run_for(Duration::from_millis(rng.between(5_000, 9_000)));
        assert_eq!(cluster.take_failures(), [""; 0]);
        cluster.world.crash(cluster.broker, *rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
    }
    let certain = checker.certain.each_ref().map(Cell::get);
    checker.require(certain.iter().all(|count| *count >= 10), || {
        format!("too few unambiguous denials or grants: {certain:?}")
    });
    (checker.violations.take(), cluster.world.trace_hash())
}

fn seeds() -> std::ops::Range<u64> {
    testkit::selected_seeds(10)
}

#[test]
#[ignore = "long"]
fn authorization_follows_current_acls() {
    crate::init_logging();
    for seed in seeds() {
        assert_eq!(run_seed(seed).0, [""; 0], "seed {seed}");
    }
    assert_eq!(run_seed(0).1, run_seed(0).1, "the same seed gives the same trace");
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_of_security_are_found() {
    for bug in engine_runtime::planted::Bug::SECURITY_BUGS {
        engine_runtime::planted::plant(Some(bug));
        let found: Vec<String> = seeds().filter_map(|seed| run_seed(seed).0.into_iter().next()).collect();
        println!("{bug:?}: {} of {} seeds, first {:?}", found.len(), seeds().count(), found.first());
        assert!(!found.is_empty(), "{bug:?}");
    }
}
