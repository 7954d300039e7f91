//! Tests the ways to log in, and the flags that restrict the API.

use std::io::Write;
use std::net::{IpAddr, UdpSocket};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};

use super::cases::{self, Access};
use super::client::Http;
use super::{PASSWORD, column, http_address, secure_properties, start, start_open, start_secure};
use crate::broker::{Folder, await_some};
use crate::cluster::Cluster;
use crate::security::{corelog, write_file};
use crate::staging::{Stage, WITH_ACLS};

/// Checks the identity of a client, and that an endpoint other than a public one accepts it.
#[track_caller]
fn assert_identity(http: &Http, principal: &str, method: &str) {
    let session = http.get("session").expect(200).json();
    assert_eq!([&session["principal"], &session["method"]], [principal, method], "{session}");
    http.get("topics").expect(200);
}

#[track_caller]
fn assert_rejected(http: &Http, reason: &str) {
    assert_eq!(http.get("session").expect(200).json()["principal"], Value::Null);
    http.get("topics").expect_problem(401, reason);
}

#[test]
fn a_sasl_listener_needs_a_password_on_loopback_too() {
    let folder = Folder::new("http-passwords");
    write_file(&folder, "users", "bob=p\u{e4}ss:word\n");
    let (_broker, http) = start_secure(&folder, "--scram-users users --insecure");
    assert_rejected(&http, "A login is required");
    assert_eq!(http.get("session").json()["methods"], json!(["password"]));
    // A browser would keep a password that it was asked for, and send it with forged requests.
    assert!(!http.get("topics").headers["www-authenticate"].contains("Basic"));
    for (user, password) in [("ada", PASSWORD), ("bob", "p\u{e4}ss:word")] {
        assert_identity(&http.with_password(user, password), &format!("User:{user}"), "password");
        assert_identity(&http.log_in(user, password), &format!("User:{user}"), "password");
    }
    let (unknown, wrong) = (http.try_log_in("carol", PASSWORD), http.try_log_in("bob", PASSWORD));
    assert_eq!(unknown.body, wrong.body, "the response must not reveal whether the user exists");
    for (user, password) in [("ada", "wrong"), ("ada", ""), ("", ""), ("admin\0ada", PASSWORD), ("bob,r=x", "x")] {
        let reply = http.try_log_in(user, password);
        reply.expect_problem(401, "not valid");
        assert!(!reply.headers.contains_key("set-cookie"), "{reply}");
    }
    assert_rejected(&http.with_password("bob", "wrong"), "not valid");
    assert_rejected(&http.with_token("token"), "No listener accepts this kind of login");
    assert_rejected(&http.with_header("Authorization", "Basic !"), "must use Basic or Bearer");
}

#[test]
fn a_session_needs_both_secrets_and_ends_with_a_logout_or_a_new_password() {
    let folder = Folder::new("http-sessions");
    let (_broker, http) = start_secure(&folder, "");
    let admin = http.log_in("admin", PASSWORD);
    let set_password = |password| admin.send("PUT", "users/bob", json!({ "password": password })).expect(200);
    admin.allow("bob", "read", "topic", "t");
    admin.create_topic("t", 1);
    set_password("first");
    let login = await_some("the user", || Some(http.try_log_in("bob", "first")).filter(|it| it.status == 200));
    let cookie = &login.headers["set-cookie"];
    assert!(cookie.contains("; HttpOnly") && cookie.contains("; SameSite=Strict"), "{cookie}");
    let (bob, other) = (http.in_session(&login), http.log_in("bob", "first"));
    assert_identity(&bob, "User:bob", "password");
    assert_eq!(bob.get("session").json()["csrf_token"], Value::Null);
    assert_rejected(&bob.without_header("X-CSRF-Token"), "A login is required");
    assert_rejected(&bob.without_header("Cookie"), "log in again");
    let token = login.json()["csrf_token"].clone();
    assert_rejected(&other.with_header("X-CSRF-Token", token.as_str().expect("a token")), "log in again");

    let [mut stream, mut other_stream] = [&bob, &other].map(|it| it.get("topics/t/records/stream").expect(200));
    bob.send("DELETE", "session", Value::Null).expect(204);
    assert_rejected(&bob, "log in again");
    stream.expect_error_event(401);
    assert_identity(&other, "User:bob", "password");

    set_password("second");
    other.await_status("topics", 401);
    other_stream.expect_error_event(401);
    http.try_log_in("bob", "first").expect(401);
    let bob = http.log_in("bob", "second");
    admin.send("DELETE", "users/bob", Value::Null).expect(204);
    bob.await_status("topics", 401);
}

#[test]
fn failed_logins_are_limited_per_user_and_address() {
    let folder = Folder::new("http-failed-logins");
    // Without SCRAM, a failure is fast enough to reach the limit on a slow machine too.
    let properties = secure_properties() + "sasl.enabled.mechanisms=PLAIN\n";
    let (_broker, http) = start(&folder, "--listen SASL_PLAINTEXT://127.0.0.1:0", &properties);
    let (session, mut failures) = (http.log_in("ada", PASSWORD), 0);
    // The limit is lifted every few seconds, so the checks are repeated until none coincides with that.
    await_some("the limit", || {
        let guess = http.with_password("admin", "guess").get("topics");
        if guess.status == 401 {
            failures += 1;
            return None;
        }
        guess.expect_problem(429, "Too many logins");
        assert!(guess.headers.contains_key("retry-after"), "{guess}");
        http.with_source([127, 0, 0, 2]).log_in("admin", PASSWORD);
        session.get("topics").expect(200);
        // Behind a proxy, other users have the same address.
        http.log_in("eve", PASSWORD);
        (http.try_log_in("admin", PASSWORD).status == 429).then_some(())
    });
    assert!(failures >= 20, "the limit was reached after {failures} failures");
}

#[test]
fn connection_limits_apply_before_a_password_is_checked() {
    let folder = Folder::new("http-login-limits");
    let limits = "max.connections.per.ip.overrides=127.0.0.3:0,127.0.0.1:1\n";
    let (broker, http) = start(&folder, "--listen SASL_PLAINTEXT://127.0.0.1:0", &(secure_properties() + limits));
    let banned = http.with_source([127, 0, 0, 3]);
    for password in ["guess", PASSWORD] {
        banned.try_log_in("admin", password).expect_problem(403, "max.connections.per.ip");
        banned.with_password("admin", password).get("topics").expect_problem(403, "max.connections.per.ip");
    }
    let kafka_client = Stage(broker.address).client();
    await_some("the limit", || (http.try_log_in("admin", PASSWORD).status == 429).then_some(()));
    drop(kafka_client);
    // The connection that the API keeps for a caller does not count.
    let admin = http.with_password("admin", PASSWORD);
    admin.await_status("topics", 200);
    admin.get("topics").expect(200);
}

#[test]
fn the_connection_rate_limits_logins() {
    let folder = Folder::new("http-login-rate");
    let properties = secure_properties() + "sasl.enabled.mechanisms=PLAIN\nmax.connection.creation.rate=1\n";
    let (_broker, http) = start(&folder, "--listen SASL_PLAINTEXT://127.0.0.1:0", &properties);
    let limited = await_some("the limit", || Some(http.try_log_in("admin", PASSWORD)).filter(|it| it.status != 200));
    limited.expect_problem(429, "max.connection.creation.rate");
}

#[test]
fn beyond_loopback_anonymous_callers_need_the_console_flag() {
    let folder = Folder::new("http-exposed");
    let flags = "--listen 0.0.0.0:0 --advertise localhost:1 --insecure --http 0.0.0.0:0";
    let (broker, http) = start(&folder, flags, "");
    assert_rejected(&http, "--console on");
    http.post("topics", json!({ "name": "t" })).expect(401);
    assert_eq!(["/metrics", "/ready"].map(|path| http.get(path).status), [200; 2]);
    assert!(broker.log().contains("set --console on"), "{}", broker.log());
    broker.stop();

    let (_broker, http) = start(&folder, &format!("{flags} --console on"), "");
    assert_identity(&http, "User:ANONYMOUS", "anonymous");
}

#[test]
fn only_a_trusted_certificate_is_an_identity() {
    let folder = Folder::new("http-certificates");
    corelog(&folder, "cert . --node 127.0.0.1 --client admin").expect("the certificates are created");
    corelog(&folder, "cert other --client admin").expect("a second CA is created");
    let tls = "--tls-cert node-127.0.0.1.pem --tls-ca ca.pem";
    let (broker, http) = start(&folder, &format!("--listen SSL://127.0.0.1:0 {tls}"), "");
    assert!(broker.log().contains(&format!("web console on https://{}/", http.address)), "{}", broker.log());
    let [trusted, untrusted, without] =
        [Some("client-admin.pem"), Some("other/client-admin.pem"), None].map(|name| http.with_tls(&folder, name));
    assert_identity(&trusted, "User:CN=admin", "certificate");
    assert_rejected(&untrusted, "certificate that the cluster trusts");
    assert_rejected(&without, "certificate that the cluster trusts");
    assert_rejected(&http, "Use https");
    // A browser presents its certificate for the requests of other sites too.
    trusted.with_header("Sec-Fetch-Site", "cross-site").get("topics").expect(403);
    broker.stop();

    // This listener needs a certificate and a password. The password determines the user.
    let properties = secure_properties() + "listener.name.sasl_ssl.ssl.client.auth=required\n";
    let (_broker, http) = start(&folder, &format!("--listen SASL_SSL://127.0.0.1:0 {tls}"), &properties);
    let [trusted, untrusted, without] =
        [Some("client-admin.pem"), Some("other/client-admin.pem"), None].map(|name| http.with_tls(&folder, name));
    assert_rejected(&trusted, "A login is required");
    let login = trusted.try_log_in("ada", PASSWORD).expect(200);
    assert!(login.headers["set-cookie"].contains("; Secure"), "{:?}", login.headers);
    assert_identity(&trusted.in_session(&login), "User:ada", "password");
    for client in [untrusted, without, http] {
        assert_rejected(&client.with_password("ada", PASSWORD), "No listener accepts");
        assert_rejected(&client.in_session(&login), "log in again");
    }
}

#[test]
fn a_token_is_an_identity_until_it_expires() {
    let folder = Folder::new("http-tokens");
    let [key, other_key] = [7, 8].map(|seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("a valid seed"));
    let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    let jwks = json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key().as_ref()) }] });
    write_file(&folder, "jwks.json", &jwks.to_string());
    let properties = "sasl.enabled.mechanisms=OAUTHBEARER\nsasl.oauthbearer.jwks.endpoint.url=file:jwks.json\n\
                      sasl.oauthbearer.expected.audience=ours\nsasl.oauthbearer.expected.issuer=ours\n\
                      sasl.oauthbearer.clock.skew.seconds=0\n";
    let (_broker, http) = start(&folder, "--listen SASL_PLAINTEXT://127.0.0.1:0", properties);
    let token = |key: &Ed25519KeyPair, audience: &str, expiry_s: u64| {
        let claims = json!({ "sub": "ada", "aud": audience, "iss": "ours", "iat": 1, "exp": expiry_s }).to_string();
        let signed = format!("{}.{}", encode(br#"{"alg":"EdDSA"}"#), encode(claims.as_bytes()));
        format!("{signed}.{}", encode(key.sign(signed.as_bytes()).as_ref()))
    };
    let (valid, log_in) = (token(&key, "ours", 1 << 33), |token: &str| http.post("session", json!({ "token": token })));
    assert_identity(&http.with_token(&valid), "User:ada", "token");
    assert_identity(&http.in_session(&log_in(&valid).expect(200)), "User:ada", "token");
    for invalid in [token(&key, "ours", 2), token(&key, "other", 1 << 33), token(&other_key, "ours", 1 << 33)] {
        assert_rejected(&http.with_token(&invalid), "not valid");
        log_in(&invalid).expect_problem(401, "not valid");
    }
    assert_rejected(&http.with_password("ada", &valid), "No listener accepts");

    let login = await_some("a login before the expiry", || {
        let now = std::time::UNIX_EPOCH.elapsed().expect("the clock is set");
        Some(log_in(&token(&key, "ours", now.as_secs() + 2))).filter(|reply| reply.status == 200)
    });
    http.in_session(&login).await_status("topics", 401);
}

#[test]
fn a_caller_is_anonymous_only_where_a_kafka_client_could_be() {
    let folder = Folder::new("http-anonymous");
    let (broker, http) = start_open(&folder);
    assert!(broker.log().contains(&format!("web console on http://{}/", http.address)), "{}", broker.log());
    assert_identity(&http, "User:ANONYMOUS", "anonymous");
    http.create_topic("t", 1);
    // A request with invalid credentials must not run as the anonymous user.
    http.with_password("ada", PASSWORD).get("topics").expect(401);
    http.with_header("X-CSRF-Token", "ended").get("topics").expect(401);
    broker.stop();

    let (broker, http) = start(&folder, &format!("--listen 127.0.0.1:0 {}", WITH_ACLS.join(" ")), "");
    assert_identity(&http, "User:ANONYMOUS", "anonymous");
    http.get("topics/t").expect_problem(403, "permission-denied");
    broker.stop();

    let (_broker, http) = start(&folder, "--listen 127.0.0.1:0 --insecure --http 0.0.0.0:0", "");
    assert_rejected(&http, "Bind --http to the address of a listener");
    http.get("/metrics").expect(200);
}

/// Returns the address from which this machine reaches other networks. This sends no packet.
fn external_address() -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect("198.51.100.1:9")?;
    Ok(socket.local_addr()?.ip())
}

/// The unit tests of `gateway::login` check the condition of this rule also on machines that have only loopback.
#[test]
fn a_password_needs_tls_beyond_loopback() {
    let Some(ip) = external_address().ok().filter(|ip| !ip.is_loopback()) else {
        // The test harness would hide the output of `eprintln`.
        let message = b"SKIPPED a_password_needs_tls_beyond_loopback: this machine has only loopback addresses\n";
        return std::io::stderr().write_all(message).expect("stderr is writable");
    };
    let folder = Folder::new("http-beyond-loopback");
    corelog(&folder, &format!("cert . --node {ip}")).expect("the certificates are created");
    let listeners = format!("--listen SASL_PLAINTEXT://{ip}:0 --listen SASL_SSL://{ip}:0 --tls-cert node-{ip}.pem");
    let (_broker, local) = start(&folder, &format!("{listeners} --insecure --http 0.0.0.0:0"), &secure_properties());
    let (remote, login) = (Http::new((ip, local.address.port()).into()), local.try_log_in("ada", PASSWORD).expect(200));
    assert_rejected(&remote, "needs TLS");
    assert_eq!(remote.get("session").json()["accepts_secrets"], false);
    assert_rejected(&remote.with_password("ada", PASSWORD), "need TLS");
    assert_rejected(&remote.in_session(&login), "log in again");
    remote.try_log_in("ada", PASSWORD).expect_problem(401, "need TLS");
    assert_identity(&remote.with_tls(&folder, None).log_in("ada", PASSWORD), "User:ada", "password");
}

#[test]
fn a_read_only_console_rejects_every_change() {
    let folder = Folder::new("http-read-only");
    let (broker, http) = start(&folder, "--listen 127.0.0.1:0 --console read-only", "");
    Stage(broker.address).create("secret-topic", &[&[0]], &[]);
    assert_eq!(http.get("session").json()["is_read_only"], true);
    for case in cases::all(&http, 1) {
        let reply = case.send(&http);
        match case.method != "GET" && case.access != Access::Public {
            true => reply.expect_problem(403, "--console read-only"),
            false => assert_ne!(reply.status, 403, "{reply}"),
        }
    }
    assert_eq!(column(&http.all_pages("topics?limit=9"), "name"), json!(["secret-topic"]));
    assert_eq!(http.all_pages("topics/secret-topic/records?limit=9"), json!([]));
}

#[test]
fn a_disabled_console_serves_only_metrics_and_probes() {
    let folder = Folder::new("http-off");
    let (broker, http) = start(&folder, "--listen 127.0.0.1:0 --console off", "");
    for path in ["/", "openapi.json", "session", "topics"] {
        http.get(path).expect_problem(404, "--console off");
    }
    http.post("topics", json!({ "name": "t" })).expect(404);
    http.get("/console/index.html").expect(404);
    assert_eq!(["/metrics", "/live", "/ready"].map(|path| http.get(path).status), [200; 3]);
    assert!(!broker.log().contains("web console"), "{}", broker.log());
}

#[test]
fn the_metrics_and_the_api_do_not_share_credentials() {
    let (folder, token) = (Folder::new("http-metrics-auth"), "0123456789abcdef");
    write_file(&folder, "token", token);
    let (_broker, http) = start_secure(&folder, "--metrics-auth token");
    for admin in [http.log_in("admin", PASSWORD), http.with_password("admin", PASSWORD)] {
        assert_eq!(["topics", "/metrics"].map(|path| admin.get(path).status), [200, 401]);
    }
    assert_eq!(["topics", "/metrics"].map(|path| http.with_token(token).get(path).status), [401, 200]);
    assert_eq!(["/", "/metrics", "/api/../metrics"].map(|path| http.get(path).status), [200, 401, 404]);
}

#[test]
fn a_broker_responds_for_a_dedicated_controller() {
    let mut cluster = Cluster::new(202, &[0]);
    let endpoint = format!("{}:{}", cluster.client_address(0).ip(), cluster.client_address(0).port() + 6_000);
    cluster.start(0, &["--controller-listen", &endpoint, "--roles", "controller"]);
    cluster.start(1, &[]);
    (0..2).for_each(|number| cluster.await_ready(number));
    let [controller, broker] = [0, 1].map(|number| Http::new(http_address(&cluster.log(number))));
    for path in ["/", "cluster"] {
        controller.get(path).expect_problem(404, "A dedicated controller has no console");
    }
    controller.get("/metrics").expect(200);
    broker.create_topic("t", 1);
    let overview = await_some("health", || Some(broker.get("cluster").json()).filter(|it| it["healthy"] == true));
    assert_eq!(column(&overview["nodes"], "roles"), json!([["controller"], ["broker"]]));
    assert_eq!(overview["controller"], 0);
    cluster.kill(0);
    let overview = await_some("the outage", || Some(broker.get("cluster").json()).filter(|it| it["healthy"] == false));
    assert_eq!(column(&overview["nodes"], "roles"), json!([["controller"], ["broker"]]));
}
