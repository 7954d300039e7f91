//! The login to the console at an OpenID provider.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, thread};

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};

use crate::broker::{Broker, Folder, await_some, command};
use crate::http_api::client::{Http, Reply};
use crate::http_api::{column, http_address};
use crate::security::{self, write_file};

const CONSOLE_URL: &str = "https://console.example.org/";
const FLAGS: &str = "--console-url https://console.example.org --console-oidc-client-id console \
                     --console-oidc-secret-file secret";
/// The beginning of each code, token and client secret.
const HIDDEN: &str = "hidden-";

type Parameters = BTreeMap<String, String>;

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn signing_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("the seed has 32 bytes")
}

/// A fault of the provider.
#[derive(Clone)]
enum Fault {
    /// Sends this status and body.
    Respond(u16, String),
    /// Sends the head and a part of the body, and then nothing.
    Stall,
}

#[derive(Default)]
struct ProviderState {
    metadata: Value,
    claims: Value,
    /// `None` for a public client.
    secret: Option<String>,
    /// The authorization request of each unused code.
    codes: BTreeMap<String, Parameters>,
    fault: Option<Fault>,
    requests: usize,
    stalled: Vec<TcpStream>,
    /// The signatures of the tokens, and the verifiers.
    seen_secrets: Vec<String>,
}

impl ProviderState {
    fn exchange(&mut self, authorization: Option<&str>, form: &Parameters) -> (u16, String) {
        let field = |name| form.get(name).map(String::as_str);
        let basic = |secret| format!("Basic {}", BASE64_STANDARD.encode(format!("console:{secret}")));
        let wants_header = self.metadata["token_endpoint_auth_methods_supported"] != json!(["client_secret_post"]);
        let is_client = match &self.secret {
            Some(secret) if wants_header => authorization == Some(basic(secret).as_str()),
            secret => field("client_id") == Some("console") && field("client_secret") == secret.as_deref(),
        };
        let is_granted = self.codes.remove(&form["code"]).is_some_and(|request| {
            request["redirect_uri"] == form["redirect_uri"]
                && request["code_challenge"] == encode(digest(&SHA256, form["code_verifier"].as_bytes()))
        });
        if !is_client || !is_granted {
            let error = if is_client { "invalid_grant" } else { "invalid_client" };
            return (400, json!({ "error": error, "error_description": form["code"] }).to_string());
        }
        let signed = format!("{}.{}", encode(r#"{"alg":"EdDSA"}"#), encode(self.claims.to_string()));
        let signature = encode(signing_key().sign(signed.as_bytes()));
        let tokens = json!({
            "access_token": format!("{signed}.{signature}"),
            "token_type": "Bearer",
            "id_token": "hidden-id",
            "refresh_token": "hidden-refresh",
        });
        self.seen_secrets.extend([signature, form["code_verifier"].clone()]);
        (200, tokens.to_string())
    }
}

/// A provider with the client `console`, at which every login is that of `ada`.
#[derive(Clone)]
struct Provider {
    issuer: String,
    state: Arc<Mutex<ProviderState>>,
}

impl Provider {
    fn start() -> Provider {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let issuer = format!("http://{}/realm/", listener.local_addr().expect("the socket is bound"));
        let state = ProviderState {
            metadata: json!({
                "issuer": issuer,
                "authorization_endpoint": format!("{issuer}authorize?tenant=ours"),
                "token_endpoint": format!("{issuer}token"),
                "authorization_response_iss_parameter_supported": true,
            }),
            claims: json!({ "sub": "ada", "aud": "ours", "iss": issuer, "iat": 1, "exp": 1u64 << 33 }),
            secret: Some("hidden-secret".to_owned()),
            ..ProviderState::default()
        };
        let provider = Provider { issuer, state: Arc::new(Mutex::new(state)) };
        let serving = provider.clone();
        thread::spawn(move || listener.incoming().flatten().for_each(|stream| serving.serve(stream)));
        provider
    }

    fn state(&self) -> MutexGuard<'_, ProviderState> {
        self.state.lock().expect("the lock is not poisoned")
    }

    fn serve(&self, mut stream: TcpStream) {
        let mut reader = BufReader::new(&stream);
        let head = Vec::from_iter(reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
        let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
        let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().expect("a length"))];
        reader.read_exact(&mut body).expect("the request has its body");
        let mut state = self.state();
        state.requests += 1;
        let (status, body) = match (state.fault.clone(), head[0].as_str()) {
            (Some(Fault::Stall), _) => {
                drop(write!(stream, "HTTP/1.0 200 OK\r\n\r\n{{"));
                return state.stalled.push(stream);
            }
            (Some(Fault::Respond(status, body)), _) => (status, body),
            (None, "GET /realm/.well-known/openid-configuration HTTP/1.1") => (200, state.metadata.to_string()),
            (None, "POST /realm/token HTTP/1.1") => {
                state.exchange(header("authorization: "), &serde_urlencoded::from_bytes(&body).expect("a form"))
            }
            (None, _) => (404, String::new()),
        };
        drop(state);
        drop(write!(stream, "HTTP/1.0 {status} Status\r\nLocation: /realm/token\r\n\r\n{body}"));
    }
}

/// A login of which the provider has approved.
#[derive(Clone)]
struct Approved {
    /// Has the cookie of the login.
    browser: Http,
    request: Parameters,
    response: Value,
}

impl Approved {
    fn finish(&self) -> Reply {
        self.browser.post("session/oidc/callback", self.response.clone())
    }

    fn with(&self, name: &str, value: impl Into<Value>) -> Approved {
        let mut changed = self.clone();
        changed.response[name] = value.into();
        changed
    }
}

fn write_files(folder: &Folder, issuer: &str) {
    let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": encode(signing_key().public_key()) });
    write_file(folder, "jwks.json", &json!({ "keys": [key] }).to_string());
    write_file(folder, "secret", "\u{feff}hidden-secret\r\n");
    let settings = format!(
        r#"listen = "SASL_PLAINTEXT://127.0.0.1:0"
        sasl.enabled.mechanisms = "OAUTHBEARER,PLAIN"
        listener.name.sasl_plaintext.plain.sasl.jaas.config = "PlainLoginModule required user_a=b;"
        listener.name.sasl_plaintext.sasl.oauthbearer.expected.issuer = "{issuer}"
        sasl.oauthbearer.expected.audience = "ours"
        sasl.oauthbearer.jwks.endpoint.url = "file:jwks.json"
        "#
    );
    write_file(folder, "corelog.toml", &settings);
}

/// A node that logs everything, behind a proxy for [`CONSOLE_URL`].
struct Console {
    broker: Broker,
    http: Http,
    provider: Provider,
    folder: Folder,
}

impl Console {
    fn start(test: &str, provider: &Provider, flags: &str) -> Console {
        let folder = Folder::new(test);
        write_files(&folder, &provider.issuer);
        let flags = format!("--config corelog.toml --http 127.0.0.1:0 --log-level trace --audit-log audit {flags}");
        let broker = security::start(&folder, &flags).expect("the broker starts");
        let http = Http::new(http_address(&broker.log())).with_header("Host", "console.example.org");
        Console { broker, http, provider: provider.clone(), folder }
    }

    fn begin(&self) -> Reply {
        self.http.post("session/oidc", json!({}))
    }

    #[track_caller]
    fn approve(&self) -> Approved {
        let begun = self.begin().expect(200);
        let url = begun.json()["url"].as_str().expect("a URL").to_owned();
        let query = url.strip_prefix(&format!("{}authorize?", self.provider.issuer)).expect("the provider's page");
        let request: Parameters = serde_urlencoded::from_str(query).expect("a query");
        let code = format!("{HIDDEN}{}", request["state"]);
        self.provider.state().codes.insert(code.clone(), request.clone());
        let cookie = begun.headers["set-cookie"].split(';').next().expect("a cookie");
        let response = json!({ "state": request["state"], "code": code, "iss": self.provider.issuer });
        Approved { browser: self.http.with_header("Cookie", cookie), request, response }
    }

    /// Stops the node, checks that its logs have no secret, and returns them.
    fn stop(self) -> String {
        let log = self.broker.stop().log + &fs::read_to_string(self.folder.path("audit")).expect("the audit log");
        for secret in self.provider.state().seen_secrets.iter().map(String::as_str).chain([HIDDEN]) {
            assert_eq!(log.lines().find(|line| line.contains(secret)), None);
        }
        log
    }
}

#[track_caller]
fn assert_fails(reply: Reply, status: u16, words: &str) {
    reply.expect_problem(status, words);
    assert!(!reply.body.contains(HIDDEN), "{reply}");
    assert!(reply.headers.get("set-cookie").is_none_or(|cookie| cookie.contains("Max-Age=0;")), "{reply}");
}

#[test]
fn a_code_opens_one_session() {
    let provider = Provider::start();
    let console = Console::start("oidc-login", &provider, &format!("{FLAGS} --console-oidc-scopes openid,kafka"));
    let offer = json!({ "issuer": provider.issuer, "console_url": CONSOLE_URL });
    assert_eq!(console.http.get("session").json()["oidc"], offer);
    assert_eq!(provider.state().requests, 0);
    assert!(console.begin().headers["set-cookie"].ends_with("; Max-Age=600; HttpOnly; SameSite=Strict; Secure"));

    let login = console.approve();
    let names = ["tenant", "response_type", "client_id", "scope", "code_challenge_method", "redirect_uri"];
    let expected = ["ours", "code", "console", "openid kafka", "S256", CONSOLE_URL];
    assert_eq!(names.map(|name| login.request[name].as_str()), expected);
    let opened = login.finish().expect(200);
    assert!(opened.headers["set-cookie"].ends_with("; Secure") && !opened.body.contains(HIDDEN), "{opened}");
    let session = console.http.in_session(&opened);
    assert_eq!(session.get("session").json()["principal"], "User:ada");
    session.get("topics").expect(200);
    assert_eq!(provider.state().requests, 2);
    assert_fails(login.finish(), 401, "invalid_grant");

    provider.state().secret = Some("hidden-next".to_owned());
    assert_fails(console.approve().finish(), 503, "invalid_client");
    write_file(&console.folder, "secret", "hidden-next");
    console.approve().finish().expect(200);
    assert!(console.stop().contains("invalid_client; check --console-oidc-client-id"));
}

#[test]
fn a_client_can_be_public_or_send_its_secret_in_the_body() {
    let provider = Provider::start();
    provider.state().metadata["token_endpoint_auth_methods_supported"] = json!(["client_secret_post"]);
    Console::start("oidc-post", &provider, FLAGS).approve().finish().expect(200);
    provider.state().secret = None;
    let public = Console::start("oidc-public", &provider, &FLAGS.replace(" --console-oidc-secret-file secret", ""));
    let login = public.approve();
    assert_eq!(login.request["scope"], "openid");
    login.finish().expect(200);
}

#[test]
fn a_foreign_response_does_not_reach_the_provider() {
    let provider = Provider::start();
    let console = Console::start("oidc-foreign", &provider, FLAGS);
    let login = console.approve();
    let other_node = Console::start("oidc-other-node", &provider, FLAGS).approve();
    let requests = provider.state().requests;
    let in_browser = |browser: Http| Approved { browser, ..login.clone() };
    for (wrong, words) in [
        (login.with("state", "other"), "wrong state"),
        (login.with("state", ""), "wrong state"),
        (in_browser(console.approve().browser), "wrong state"),
        (in_browser(console.http.clone()), "did not begin in this browser"),
        (login.with("iss", "https://other.example.org"), "does not name the issuer"),
        (login.with("iss", Value::Null), "does not name the issuer"),
        (login.with("error", "access_denied"), "refused the login (access_denied)"),
        (login.with("error", "hidden-text"), "refused the login (unknown error)"),
        (login.with("code", Value::Null), "refused the login"),
    ] {
        assert_fails(wrong.finish(), 401, words);
    }
    let mut moved = other_node;
    moved.browser.address = console.http.address;
    assert_fails(moved.finish(), 401, "load balancer");
    let from_other_site = login.browser.with_header("Sec-Fetch-Site", "cross-site");
    assert_fails(from_other_site.post("session/oidc", json!({})), 403, "other sites");
    assert_fails(in_browser(from_other_site).finish(), 403, "other sites");
    let redirect = "https://other.example.org/";
    assert_fails(login.with("redirect_uri", redirect).finish(), 400, "unknown field");
    assert_fails(console.http.post("session/oidc", json!({ "redirect_uri": redirect })), 400, "unknown field");
    assert_eq!(provider.state().requests, requests);
    login.finish().expect(200);
    assert!(console.stop().lines().any(|line| line.contains("\"OIDC\"") && line.contains("wrong state")));
}

#[test]
fn a_code_or_token_for_another_purpose_fails() {
    let provider = Provider::start();
    let console = Console::start("oidc-purpose", &provider, FLAGS);
    let stolen = console.approve().response["code"].clone();
    assert_fails(console.approve().with("code", stolen).finish(), 401, "invalid_grant");

    let login = console.approve();
    for request in provider.state().codes.values_mut() {
        request.insert("redirect_uri".to_owned(), "https://other.example.org/".to_owned());
    }
    assert_fails(login.finish(), 401, "invalid_grant");

    for (claim, value) in [("aud", json!("other")), ("iss", json!("other")), ("exp", json!(2))] {
        let valid = std::mem::replace(&mut provider.state().claims[claim], value);
        assert_fails(console.approve().finish(), 401, "does not accept it");
        provider.state().claims[claim] = valid;
    }
    let log = console.stop();
    assert!(["another audience", "another issuer", "has expired"].iter().all(|it| log.contains(it)), "{log}");
}

#[test]
fn an_unusable_response_of_the_provider_is_explained() {
    let provider = Provider::start();
    let console = Console::start("oidc-responses", &provider, FLAGS);
    let oversized = " ".repeat(1 << 20) + "{}";
    for (name, value, words) in [
        ("issuer", provider.issuer.trim_end_matches('/'), "has the issuer"),
        ("authorization_endpoint", "http://other.example.org/", "must use https"),
        ("authorization_endpoint", "javascript://localhost/%0aalert(1)", "must use https"),
        ("token_endpoint", "http://other.example.org/", "must use https"),
        ("token_endpoint", "", "is not JSON with"),
        ("padding", oversized.as_str(), "larger than the limit"),
    ] {
        let valid = std::mem::replace(&mut provider.state().metadata[name], value.into());
        assert_fails(console.begin(), 503, words);
        provider.state().metadata[name] = valid;
    }
    let tokens = |token: &str| json!({ "access_token": token, "token_type": "bearer" }).to_string();
    for (status, body, words) in [
        (200, tokens("hidden-opaque"), "opaque"),
        (200, tokens("hidden-opaque.with.dots"), "opaque"),
        (200, json!("hidden-token").to_string(), "is not JSON with"),
        (200, oversized, "larger than the limit"),
        (400, json!({ "error": "hidden-code" }).to_string(), "unknown error"),
        (307, String::new(), "the HTTP status is 307"),
        (502, "hidden-page".to_owned(), "the HTTP status is 502"),
    ] {
        let login = console.approve();
        provider.state().fault = Some(Fault::Respond(status, body));
        assert_fails(login.finish(), 503, words);
        provider.state().fault = None;
    }
    console.stop();
}

#[test]
fn a_provider_that_hangs_gets_four_requests_and_delays_no_password_login() {
    let provider = Provider::start();
    let console = Console::start("oidc-hanging", &provider, FLAGS);
    let logins = Vec::from_iter((0..40).map(|_| console.approve()));
    provider.state().fault = Some(Fault::Stall);
    let open_requests = || {
        let mut state = provider.state();
        state.stalled.retain(|stream| {
            stream.set_nonblocking(true).expect("the socket is open");
            stream.peek(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        });
        state.stalled.len()
    };
    let problems = thread::scope(|scope| {
        let waiting = Vec::from_iter(logins.iter().map(|login| scope.spawn(|| login.finish().body)));
        await_some("the exchanges", || (open_requests() >= 4).then_some(()));
        console.http.log_in("a", "b").get("topics").expect(200);
        assert_eq!(open_requests(), 4, "the password login has not waited for an exchange to end");
        Vec::from_iter(waiting.into_iter().map(|thread| thread.join().expect("the request has a response")))
    });
    let count = |words| problems.iter().filter(|body| body.contains(words)).count();
    assert!(count("timed out") >= 4, "{problems:?}");
    assert_eq!(count("timed out") + count("Too many logins"), logins.len(), "{problems:?}");
    provider.state().fault = None;
    console.approve().finish().expect(200);
    console.stop();
}

#[test]
fn a_node_starts_while_the_provider_is_down() {
    let provider = Provider::start();
    provider.state().fault = Some(Fault::Stall);
    let console = Console::start("oidc-down", &provider, FLAGS);
    console.http.log_in("a", "b");
    assert_eq!(provider.state().requests, 0);
    provider.state().fault = Some(Fault::Respond(503, String::new()));
    assert_fails(console.begin(), 503, "the HTTP status is 503");
    console.broker.await_log("a login to the console has failed");
    provider.state().fault = None;
    console.approve().finish().expect(200);
}

#[test]
fn the_limits_on_logins_protect_the_provider() {
    let provider = Provider::start();
    let flags = format!("{FLAGS} --set max.connections.per.ip.overrides=127.0.0.9:0,127.0.0.1:1");
    let console = Console::start("oidc-limits", &provider, &flags);
    assert_fails(console.http.with_source([127, 0, 0, 9]).post("session/oidc", json!({})), 403, "is 0");
    assert_eq!(provider.state().requests, 0);
    let login = console.approve().with("code", "hidden-guess");
    await_some("the limit on failures", || {
        let requests = provider.state().requests;
        let is_limited = login.finish().status == 429;
        assert_eq!(provider.state().requests, requests + usize::from(!is_limited));
        is_limited.then_some(())
    });

    let _connection = TcpStream::connect(console.broker.address).expect("the broker is listening");
    await_some("the limit on connections", || console.begin().body.contains("max.connections.per.ip").then_some(()));
}

#[test]
fn two_logins_of_one_user_share_nothing_if_their_groups_differ() {
    let provider = Provider::start();
    let flags = format!(
        "{FLAGS} --set sasl.oauthbearer.groups.claim.name=groups --set super.users=User:a \
         --set authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    );
    let console = Console::start("oidc-groups", &provider, &flags);
    let admin = console.http.log_in("a", "b");
    ["t1", "t2", "t3", "t4"].iter().for_each(|topic| admin.create_topic(topic, 1));
    let acl = json!({ "principal": "Group:billing", "operation": "read", "resource_type": "topic", "name": "*" });
    admin.post("acls", json!({ "acls": [acl] })).expect(204);
    admin.post("/registry/subjects/t1-value/versions", json!({ "schema": "\"string\"" })).expect(200);
    let log_in = |groups: Value| {
        provider.state().claims["groups"] = groups;
        console.approve().finish()
    };
    let member = console.http.in_session(&log_in(json!(["billing"])).expect(200));
    let other = console.http.in_session(&log_in(json!(["shipping"])).expect(200));

    let first = await_some("the ACL", || Some(member.get("topics?limit=1").json()).filter(|it| it["total"] != 0));
    let next = format!("topics?limit=1&cursor={}", first["next_cursor"].as_str().expect("a cursor"));
    assert_eq!(column(&other.get(&next).expect(200).json()["items"], "name"), json!([]));
    assert_eq!(member.get(&next).expect(200).json()["items"].as_array().map(Vec::len), Some(1));
    for path in ["topics/t1/records", "topics/t1/schemas", "/registry/subjects/t1-value/versions/1"] {
        assert_eq!([&member, &other, &member].map(|http| http.get(path).status), [200, 403, 200], "{path}");
    }
    let too_many = (0..257).map(|number| number.to_string());
    assert_fails(log_in(too_many.collect()), 401, "too many groups");
}

/// Returns the output of `--check-config`, as an error if the configuration is invalid.
fn check_config(folder: &Folder, flags: &str, variables: &[(&str, &str)]) -> Result<String, String> {
    let mut command = command(folder);
    command.current_dir(folder.path("")).args(["--check-config", "--config", "corelog.toml"]);
    let output = command.args(flags.split_whitespace()).envs(variables.iter().copied()).output().expect("it runs");
    let log = String::from_utf8(output.stderr).expect("valid UTF-8");
    assert!(!log.contains(HIDDEN), "{log}");
    if output.status.success() { Ok(log) } else { Err(log) }
}

#[test]
fn the_settings_can_be_in_the_file_or_the_environment() {
    let provider = Provider::start();
    let folder = Folder::new("oidc-sources");
    write_files(&folder, &provider.issuer);
    let settings = fs::read_to_string(folder.path("corelog.toml")).expect("the file exists");
    let own = "console-url = 'https://file.example.org'\nconsole-oidc-client-id = 'console'\n\
               console-oidc-secret-file = 'secret'\nconsole-oidc-scopes = ['openid', 'groups']";
    write_file(&folder, "corelog.toml", &format!("{settings}{own}"));
    let variable = [("CORELOG_CONSOLE_URL", "https://variable.example.org")];
    for (flags, variables, host) in [
        ("", &[][..], "file.example.org"),
        ("", &variable[..], "variable.example.org"),
        ("--console-url https://flag.example.org", &variable[..], "flag.example.org"),
    ] {
        let log = check_config(&folder, flags, variables).expect("the settings are valid");
        assert!(log.contains(host), "{log}");
    }
    let missing = check_config(&folder, "", &[("CORELOG_CONSOLE_OIDC_SECRET_FILE", "missing")]);
    assert!(missing.is_err_and(|log| log.contains("file missing cannot be read")));
}

#[test]
fn invalid_settings_prevent_the_start() {
    let folder = Folder::new("oidc-settings");
    let provider = Provider::start();
    write_files(&folder, &provider.issuer);
    write_file(&folder, "empty", "\n");
    write_file(&folder, "two", "hidden-one\nhidden-two\n");
    check_config(&folder, FLAGS, &[]).expect("the settings are valid");
    let with_url = |url| FLAGS.replace("https://console.example.org", url);
    let with_secret = |file| FLAGS.replace("file secret", &format!("file {file}"));
    let with_issuer =
        |url| format!("{FLAGS} --set listener.name.sasl_plaintext.sasl.oauthbearer.expected.issuer={url}");
    for (flags, words) in [
        ("--console-oidc-client-id console".to_owned(), "needs --console-url"),
        ("--console-oidc-secret-file secret".to_owned(), "need --console-oidc-client-id"),
        (with_url("http://console.example.org"), "--console-url is invalid"),
        (with_url("https://console.example.org/kafka"), "--console-url is invalid"),
        (with_url("https://ada:hidden-password@console.example.org"), "--console-url is invalid"),
        (with_url("console.example.org:9644"), "--console-url is invalid"),
        (with_secret("missing"), "file missing cannot be read"),
        (with_secret("empty"), "file empty is empty"),
        (with_secret("two"), "expected one line"),
        (with_issuer("http://login.example.org"), "expected an https URL"),
        (with_issuer("ours"), "expected an https URL"),
        (format!("{FLAGS} --console-oidc-scopes ,"), "--console-oidc-scopes is empty"),
        (format!("{FLAGS} --set sasl.enabled.mechanisms=PLAIN"), "needs a client listener with the SASL mechanism"),
    ] {
        let log = check_config(&folder, &flags, &[]).expect_err(&flags);
        assert!(log.contains(words), "{flags}: {log}");
    }
    assert_eq!(provider.state().requests, 0);
}
