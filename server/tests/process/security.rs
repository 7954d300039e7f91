//! Tests that insecure configurations are rejected at startup, and that `corelog cert` works with `--command-config`.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use engine_runtime::link::connection::{Channel, Greeting, Preamble};
use engine_runtime::link::frame::{HEADER_BYTES, Header, Sender};
use engine_runtime::version::{Version, VersionOffer};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use wire::protocol::ErrorCode;
use wire::protocol::messages::corelog_remote_storage::CorelogRemoteStorageRequest;

use crate::broker::{Broker, Folder, await_some, command};
use crate::staging::{OPEN_BY_DEFAULT, Stage, WITH_ACLS, acl, single_broker};

/// Runs `corelog` in `folder` and returns its stdout on success or its stderr on failure.
pub(crate) fn corelog(folder: &Folder, words: &str) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_corelog"))
        .current_dir(folder.path(""))
        .args(words.split(' '))
        .output()
        .expect("the process runs");
    let text = |bytes| String::from_utf8(bytes).expect("valid UTF-8");
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[expect(clippy::disallowed_methods, reason = "a test makes the files of a process")]
pub(crate) fn write_file(folder: &Folder, name: &str, text: &str) {
    fs::write(folder.path(name), text).expect("the folder is writable");
}

pub(crate) fn start(folder: &Folder, flags: &str) -> Result<Broker, String> {
    let mut command = command(folder);
    command.current_dir(folder.path("")).args(flags.split(' '));
    if !flags.contains("--http ") {
        command.args(["--http", "off"]);
    }
    Broker::spawn(folder, &mut command).map_err(|ended| ended.log)
}

#[test]
fn node_certificates_can_have_wildcards_and_long_names() {
    let folder = Folder::new("certificate-names");
    let longest = "abcdefghi.".repeat(25) + "org";
    corelog(&folder, &format!("cert . --node *.example.org,::1 --node {longest}")).expect("the names are valid");
    let is_valid_for = |stem: &str, host: &str| {
        let certificate = CertificateDer::from_pem_file(folder.path(&format!("node-{stem}.pem"))).expect("a PEM file");
        let parsed = ParsedCertificate::try_from(&certificate).expect("a certificate");
        rustls::client::verify_server_name(&parsed, &ServerName::try_from(host).expect("a host")).is_ok()
    };
    let hosts = ["a.example.org", "::1", "example.org", "a.b.example.org"];
    assert_eq!(hosts.map(|host| is_valid_for("_wildcard.example.org", host)), [true, true, false, false]);
    assert!(is_valid_for(&longest[..240], &longest));

    let long_name = format!("a{longest}");
    let long_label = "a".repeat(64);
    for host in ["*", "*.org", "a.*.org", "a*.example.org", "a..b", "a:9092", "../a", &long_name, &long_label] {
        let error = corelog(&folder, &format!("cert refused --node {host}")).expect_err("the name is invalid");
        assert!(error.contains(&format!("\"{host}\" is not a")), "{error}");
    }
    assert!(corelog(&folder, "cert refused --client *.example.org").is_err());
    assert!(!folder.path("refused").exists());
}

#[test]
fn insecure_configurations_are_rejected() {
    let folder = Folder::new("security-refusals");
    corelog(&folder, "cert . --node a --client admin").expect("the certificates are created");
    write_file(&folder, "short", "secret");
    write_file(&folder, "store.p12", "0\u{82}");
    write_file(&folder, "tls.properties", "controller.quorum.voters=1@127.0.0.1:2\nsecurity.inter.broker.protocol=SSL");
    write_file(&folder, "provider.properties", "delegation.token.secret.key=${vault:/a:key}");
    write_file(&folder, "pasted.properties", "ssl.keystore.key=\n-----BEGIN PRIVATE KEY-----\nMIG2");
    let (open, tls) = ("0.0.0.0:1 --advertise a:1", "--listen SSL://127.0.0.1:0 --tls-cert");
    for (flags, remedy) in [
        (format!("--listen {open}"), "--insecure"),
        (format!("--listen SASL_PLAINTEXT://{open}"), "Use SASL_SSL"),
        (format!("--listen SSL://{open} --tls-cert node-a.pem"), "--tls-ca"),
        (format!("--listen SSL://{open} --tls-cert node-a.pem --tls-ca ca.pem --set ssl.client.auth=requested"), "does not authenticate clients"),
        ("--node-id 1 --controllers 1@a:2 --cluster-listen 0.0.0.0:2".to_owned(), "--cluster-secret"),
        ("--node-id 1 --controllers 1@a:2 --cluster-listen 0.0.0.0:2 --tls-cert client-admin.pem --tls-ca ca.pem".to_owned(), "corelog-node"),
        ("--node-id 1 --controllers 1@127.0.0.1:2 --listen SASL_PLAINTEXT://127.0.0.1:1".to_owned(), "any user of"),
        (format!("--node-id 1 --controllers 1@127.0.0.1:2 {}", WITH_ACLS.join(" ")), "any user of this machine"),
        ("--controllers 1@127.0.0.1:2 --cluster-secret short".to_owned(), "/dev/urandom"),
        ("--config tls.properties --insecure".to_owned(), "between nodes"),
        ("--config provider.properties".to_owned(), "config provider"),
        ("--config pasted.properties".to_owned(), "multi-line PEM"),
        ("--tls-ca ca.pem".to_owned(), "no listener uses TLS"),
        (format!("{tls} node-a.pem --set listener.name.SSL.ssl.client.auth=required"), "listener.name.ssl."),
        (format!("{tls} node-a.pem --set listener.name.ssl.super.users=User:a"), "applies to all listeners"),
        ("--http 0.0.0.0:1".to_owned(), "--metrics-auth"),
        ("--listen SSL://127.0.0.1:0".to_owned(), "corelog cert"),
        (format!("{tls} store.p12"), "keytool -importkeystore"),
        (format!("{tls} ca.pem"), "has no private key"),
        (format!("{tls} node-a.pem --set ssl.client.auth=required"), "--tls-ca"),
        (format!("{tls} node-a.pem --set ssl.enabled.protocols=TLSv1.1"), "TLSv1.3"),
        ("--listen SASL_PLAINTEXT://127.0.0.1:0 --set sasl.enabled.mechanisms=GSSAPI".to_owned(), "must include at least one of"),
        ("--listen SASL_PLAINTEXT://127.0.0.1:0 --set sasl.enabled.mechanisms=OAUTHBEARER --set sasl.oauthbearer.jwks.endpoint.url=http://a/ --set sasl.oauthbearer.expected.issuer=a --set sasl.oauthbearer.expected.audience=a".to_owned(), "https"),
    ] {
        let message = start(&folder, &flags).err().unwrap_or_else(|| panic!("the broker unexpectedly started with {flags}"));
        assert!(message.contains(remedy), "{flags}: {message}");
    }
}

#[test]
fn initial_scram_users_authenticate_and_failures_are_audited() {
    let folder = Folder::new("security-scram");
    corelog(&folder, "cert . --node 127.0.0.1").expect("the certificates are created");
    write_file(&folder, "users", "# The first ones.\nadmin=p\u{e4}ss=word\n");
    let flags = "--listen SASL_SSL://127.0.0.1:0 --tls-cert node-127.0.0.1.pem --scram-users users --audit-log audit";
    let status = |address: SocketAddr, password: &str| {
        let client = "security.protocol=SASL_SSL\nssl.truststore.location=ca.pem\nsasl.mechanism=SCRAM-SHA-512";
        write_file(
            &folder,
            "client",
            &format!("{client}\nsasl.jaas.config=ScramLoginModule required username=admin password=\"{password}\";"),
        );
        corelog(&folder, &format!("cluster status -b {address} --command-config client"))
    };
    let broker = start(&folder, flags).expect("the broker starts");
    status(broker.address, "p\\u00e4ss=word").expect("the correct password is accepted");
    assert!(
        status(broker.address, "guessed")
            .expect_err("a wrong password must be rejected")
            .contains("invalid credentials")
    );
    let audit =
        await_some("a line", || fs::read_to_string(folder.path("audit")).ok().filter(|text| text.ends_with('\n')));
    let line: serde_json::Value = serde_json::from_str(&audit).expect("one line of JSON");
    assert_eq!(
        [&line["event"], &line["principal"], &line["listener"]],
        ["authentication_failed", "User:admin", "SASL_SSL"]
    );
    broker.stop();

    write_file(&folder, "users", "admin=another\n");
    let broker = start(&folder, flags).expect("the broker restarts");
    status(broker.address, "another").expect_err("the users file must be ignored once the cluster has users");
    status(broker.address, "p\\u00e4ss=word").expect("the original password still works");
    for name in ["audit", "ca.key", "node-127.0.0.1.pem", "data", "data/@metadata/log-a"] {
        assert_eq!(fs::metadata(folder.path(name)).expect(name).permissions().mode() & 0o077, 0, "{name}");
    }
}

#[test]
fn a_directory_as_the_remote_store_is_private() {
    let folder = Folder::new("security-store");
    let store = folder.path("store");
    fs::create_dir(&store).expect("the folder is writable");
    let broker = command(&folder);
    let mut shell = Command::new("sh");
    shell.args(["-c", "umask 022 && exec \"$0\" \"$@\""]).arg(broker.get_program()).args(broker.get_args());
    shell.args(["--listen", "127.0.0.1:0", "--http", "off", "--remote-store", &format!("file://{}", store.display())]);
    let _broker = Broker::spawn(&folder, &mut shell).expect("the broker starts");
    let mode = await_some("an entry in the store", || {
        Some(fs::read_dir(&store).ok()?.next()?.ok()?.metadata().ok()?.permissions().mode())
    });
    assert_eq!(mode & 0o077, 0, "{mode:o}");
}

#[test]
fn a_plaintext_controller_listener_starts_with_a_warning_and_serves_no_unknown_gateway() {
    let folder = Folder::new("security-open-quorum");
    let port = SocketAddr::from(([127, 77, 210, 1], 14_000 + std::process::id() as u16 % 2_000));
    let client_port = SocketAddr::new(port.ip(), port.port() + 2_000);
    let properties = format!(
        "node.id=1\nprocess.roles=broker,controller\ncontroller.quorum.voters=1@{port}\n\
         controller.listener.names=CONTROLLER\nlisteners=PLAINTEXT://{client_port},CONTROLLER://{port}\n"
    );
    write_file(&folder, "server.properties", &properties);
    let broker =
        start(&folder, &format!("--config server.properties {}", WITH_ACLS.join(" "))).expect("the broker starts");
    let open = |sender, channel| {
        let greeting = Greeting { sender, offer: VersionOffer::new(Version::LATEST, Version::LATEST) };
        let mut socket = TcpStream::connect(port).expect("the node is listening");
        let opening = greeting.opening(Preamble { to: 1, channel }).expect("the version has the channel");
        socket.write_all(&opening.concat()).expect("the connection is open");
        let mut header = [0; HEADER_BYTES];
        socket.read_exact(&mut header).expect("a process of the same user is admitted");
        (socket, Header::parse(&header, 0).expect("a valid header").sender)
    };
    let (_, node) = open(Sender { node_id: 77, ..Sender::default() }, Channel::Metadata);
    let (mut socket, _) = open(Sender { node_id: 77, ..node }, Channel::Gateway);
    let caller = br#"{"user":"admin","peer":"10.0.0.1:1","listener":"PLAINTEXT"}"#;
    socket.write_all(&[&(caller.len() as u32).to_be_bytes()[..], caller].concat()).expect("the connection is open");
    let mut length = [0; 4];
    socket.read_exact(&mut length).expect("the node responds");
    let mut reply = String::new();
    socket.take(u32::from_be_bytes(length).into()).read_to_string(&mut reply).expect("the node responds");
    assert!(reply.contains("does not know the broker 77"), "{reply}");
    assert!(broker.log().contains("every local process of this node's user"), "{}", broker.log());
}

#[test]
fn a_large_json_body_needs_alter_and_has_a_limit() {
    let folder = Folder::new("security-json");
    let broker = single_broker(&folder, &[WITH_ACLS, OPEN_BY_DEFAULT]);
    let mut client = Stage(broker.address).client();
    let mut send = |entries: usize| {
        let configs = String::from_iter((0..entries).map(|number| format!("\"{number:x}\":\"\",")));
        let body = format!("{{\"restore\":{{\"inherited\":[{{{configs}\"\":\"\"}},0]}}}}").into_bytes().into();
        let read = client.request(&CorelogRemoteStorageRequest { body }, 0, |response| {
            (ErrorCode::from_code(response.error_code), response.error_message.unwrap_or_default().to_string())
        });
        let (error, message) = read.expect("the broker responds");
        assert!(broker.peak_heap_bytes() < 64 << 20, "{} bytes were resident", broker.peak_heap_bytes());
        (error.expect("a known error"), message)
    };
    assert!(!send(50_000).1.contains("request"), "a body within the limit is parsed");
    let (error, message) = send(600_000);
    assert!(error == ErrorCode::InvalidRequest && message.contains("MiB of memory"), "{error:?} {message}");
    Stage(broker.address).allow_only(acl::CLUSTER, "kafka-cluster", acl::DESCRIBE);
    assert_eq!([1, 600_000].map(|entries| send(entries).0), [ErrorCode::ClusterAuthorizationFailed; 2]);
}
