//! Gives each kind of file to its reader in the ways that people, editors and shells save text.

use std::ffi::OsString;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use clap::Parser;
use corelog::mirror_dir::MirrorDir;
use credentials::client::{Credentials, Sasl};
use credentials::properties::Configs;
use credentials::stores::Stores;
use testkit::{TestRng, selected_seeds};

use super::{check_config, login_file};
use crate::broker::{Broker, Folder, command, unsized_command};
use crate::cli::{Cli, Ran};

use crate::metrics::http_address;
use crate::security::{self, write_file};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Change {
    Accents,
    StraySpaces,
    EmptyLines,
    Crlf,
    Utf8Bom,
    Utf16Le,
    Utf16Be,
}

const OF_TEXT: [Change; 4] = [Change::Accents, Change::StraySpaces, Change::EmptyLines, Change::Crlf];
const OF_ENCODING: [Change; 3] = [Change::Utf8Bom, Change::Utf16Le, Change::Utf16Be];

/// A kind of file, with a sample.
#[derive(Default)]
struct Kind<'a> {
    name: &'a str,
    text: &'a str,
    /// The start of a comment, if the format has comments.
    comment: Option<&'a str>,
    /// A part of the result of the clean sample.
    expected: &'a str,
    /// Whether a space at the end of a line could be part of the value, so that the reader must refuse it.
    refuses_spaces: bool,
    /// Whether a file without a byte order mark may have any bytes.
    may_be_binary: bool,
}

impl Kind<'_> {
    fn saved(&self, changes: &[Change], rng: &mut TestRng) -> Vec<u8> {
        let has = |change| changes.contains(&change);
        let comment = self.comment.filter(|_| has(Change::Accents)).map(|start| format!("{start} Größe à C:\\users"));
        let mut text = String::new();
        for line in comment.as_deref().into_iter().chain(self.text.lines()) {
            if has(Change::EmptyLines) {
                text += *rng.pick(&["\n", "\n\n", " \t\n"]);
            }
            if has(Change::StraySpaces) {
                text += &format!("{}{line}{}\n", rng.pick(&["", "  ", "\t"]), rng.pick(&[" ", " \t"]));
            } else {
                text += &format!("{line}\n");
            }
        }
        if has(Change::Crlf) {
            text = text.replace('\n', "\r\n");
        }
        let marked = format!("\u{feff}{text}");
        match changes.last() {
            Some(Change::Utf8Bom) => marked.into_bytes(),
            Some(Change::Utf16Le) => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Some(Change::Utf16Be) => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            _ => text.into_bytes(),
        }
    }

    /// Saves the sample in `folder` with each change, and with seeded combinations. `read` returns the meaning of the
    /// file, or the reader's message.
    fn check(&self, folder: &Folder, read: impl Fn() -> Result<String, String>) {
        let read_as = |bytes: &[u8]| {
            fs::write(folder.path(self.name), bytes).expect("the folder is writable");
            read()
        };
        let assert_refused = |bytes: &[u8], cause: &str| {
            let message = read_as(bytes).expect_err(cause);
            assert!([self.name, cause].iter().all(|it| message.contains(it)), "{}, {cause}: {message}", self.name);
        };
        let clean = read_as(self.text.as_bytes());
        assert!(clean.as_ref().is_ok_and(|it| it.contains(self.expected)), "{}: {clean:?}", self.name);

        let singles = OF_TEXT.into_iter().chain(OF_ENCODING).map(|change| (vec![change], TestRng::new(0, 0)));
        let combinations = selected_seeds(2).map(|seed| {
            let mut rng = TestRng::new(seed, self.text.len() as u64);
            let mut changes = Vec::from_iter(OF_TEXT.into_iter().filter(|_| !rng.one_in(3)));
            changes.push(*rng.pick(&OF_ENCODING));
            (changes, rng)
        });
        for (changes, mut rng) in singles.chain(combinations) {
            let bytes = self.saved(&changes, &mut rng);
            if self.refuses_spaces && changes.contains(&Change::StraySpaces) {
                assert_refused(&bytes, "has a space");
            } else {
                assert_eq!(read_as(&bytes), clean, "{} with {changes:?}: {}", self.name, bytes.escape_ascii());
            }
        }
        assert_refused(b"\xef\xbb\xbf\ncaf\xe9", "line 2 of file");
        if !self.may_be_binary {
            assert_refused(
                &Vec::from_iter(self.text.encode_utf16().flat_map(u16::to_le_bytes)),
                "save the file as UTF-8",
            );
        }
    }
}

fn outcome(ran: Ran) -> Result<String, String> {
    if ran.status == 0 { Ok(ran.stdout) } else { Err(ran.stderr) }
}

/// Returns the configs of a broker with one `flag`, whose value is the path `name` in `folder`.
fn broker_configs(folder: &Folder, flag: &str, name: &str) -> Result<String, String> {
    let words: [OsString; 5] =
        ["corelog".into(), "--data-dir".into(), folder.data().into(), flag.into(), folder.path(name).into()];
    let serve = corelog::cli::Cli::parse_from(words).serve.with_environment([])?;
    let file = serve.read_file()?;
    Ok(format!("{:?}", serve.settings(file.as_deref())?.broker_configs))
}

#[test]
fn configuration_files() {
    let folder = Folder::new("forms-configuration");
    let comment = Some("#");
    let text = "rack = 'Zürich'\n[log]\nretention.ms = 5";
    Kind { name: "a.toml", text, comment, expected: "\"Zürich\"", ..Kind::default() }
        .check(&folder, || broker_configs(&folder, "--config", "a.toml"));

    let text = "num.partitions=3\nbroker.rack = Z\\u00fcrich";
    let properties = |name| Kind { name, text, comment, expected: "\"Zürich\"", ..Kind::default() };
    properties("a.properties").check(&folder, || broker_configs(&folder, "--config", "a.properties"));
    fs::create_dir_all(folder.path("root/mnt/shared/config")).expect("the folder is writable");
    properties("root/mnt/shared/config/server.properties")
        .check(&folder, || broker_configs(&folder, "--kafka-image", "root"));

    let provided = |class: &str, path: &str, key: &str| {
        let class = format!("org.apache.kafka.common.config.provider.{class}ConfigProvider");
        let rack = format!("${{p:{}:{key}}}", folder.path(path).display());
        let text = format!("config.providers=p\nconfig.providers.p.class={class}\nbroker.rack={rack}");
        write_file(&folder, "b.properties", &text);
        broker_configs(&folder, "--config", "b.properties")
    };
    properties("values").check(&folder, || provided("File", "values", "broker.rack"));
    Kind { name: "zone", text: "Zürich", expected: "\"Zürich\"", ..Kind::default() }
        .check(&folder, || provided("Directory", "", "zone"));
}

#[test]
fn files_of_clients() {
    let folder = Folder::new("forms-clients");
    let comment = Some("#");
    let text = &login_file("PLAIN", "a", "Stra\\u00dfe-1");
    Kind { name: "client", text, comment, expected: "Straße-1", ..Kind::default() }.check(&folder, || {
        let Some(Sasl::Password(login)) = Credentials::read(&folder.path("client"))?.sasl else { panic!("no login") };
        Ok(login.password)
    });

    let text = "bootstrap.servers=a:1, b:2\nsecurity.protocol=PLAINTEXT";
    Kind { name: "m.properties", text, comment, expected: "(\"b\", 2)", ..Kind::default() }
        .check(&folder, || Ok(format!("{:?}", MirrorDir::open(&folder.path(""), false)?.load("m")?.bootstrap)));

    let url = format!("sasl.oauthbearer.token.endpoint.url=file://{}", folder.path("token").display());
    write_file(&folder, "oauth", &format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\n{url}"));
    Kind { name: "token", text: "a.b.c", expected: "Bearer a.b.c\x01", ..Kind::default() }.check(&folder, || {
        let Some(Sasl::OAuth(source)) = Credentials::read(&folder.path("oauth"))?.sasl else { panic!("no token") };
        source.first_message().map(|message| String::from_utf8_lossy(&message).into_owned())
    });

    let configs = Configs::from([("ssl.truststore.location".to_owned(), folder.path("ca.pem").display().to_string())]);
    let text = include_str!("../../fixtures/tls/ca.crt");
    Kind { name: "ca.pem", text, comment, expected: "Certificate", may_be_binary: true, ..Kind::default() }
        .check(&folder, || Ok(format!("{:?}", Stores::read(&&configs)?.trusted_certificates()?)));

    fs::create_dir(folder.path("corelog")).expect("the folder is writable");
    let text = "{\n\"current\": \"Zürich\",\n\"contexts\": {\"Zürich\": {\"bootstrap\": [\"a:1\"]}}\n}";
    Kind { name: "corelog/contexts.json", text, expected: "Zürich", ..Kind::default() }.check(&folder, || {
        let mut list = Cli::new("a:1").command("context list");
        outcome(list.env("XDG_CONFIG_HOME", folder.path("")).output().expect("the process runs").into())
    });
}

#[test]
fn credentials_of_brokers() {
    let folder = Folder::new("forms-credentials");
    let text = "admin=Straße-1\napp=a=b#c";
    let expected = r#"[("admin", "Straße-1"), ("app", "a=b#c")]"#;
    Kind { name: "users", text, comment: Some("#"), expected, ..Kind::default() }
        .check(&folder, || Ok(format!("{:?}", credentials::users::read(&folder.path("users"))?)));

    // The secret is one byte too short, so any byte that the reader adds to it shows.
    let text = &"s".repeat(31);
    Kind { name: "secret", text, expected: "short", may_be_binary: true, ..Kind::default() }.check(&folder, || {
        let message = check_config(&folder, "--controllers 1@127.0.0.1:1 --cluster-secret secret").stderr;
        if message.contains("fewer than 32 bytes") { Ok("short".to_owned()) } else { Err(message) }
    });

    let text = "0123456789abcdef0123";
    Kind { name: "token", text, expected: "200", ..Kind::default() }.check(&folder, || {
        let broker = security::start(&folder, "--listen 127.0.0.1:0 --http 127.0.0.1:0 --metrics-auth token")?;
        broker.await_log("metrics on ");
        Ok(status_of_metrics(&broker, text))
    });
}

/// Returns the status line of a request for the metrics with a bearer `token`.
fn status_of_metrics(broker: &Broker, token: &str) -> String {
    let mut stream = TcpStream::connect(http_address(&broker.log())).expect("the broker listens");
    write!(stream, "GET /metrics HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n")
        .expect("the request is sent");
    BufReader::new(stream).lines().next().expect("a response").expect("a status line")
}

#[test]
fn files_of_logins() {
    let folder = Folder::new("forms-logins");
    let start = || {
        let mut command = command(&folder);
        command.current_dir(folder.path("")).env("KAFKA_OPTS", "-Djava.security.auth.login.config=jaas.conf");
        command.args(["--listen", "SASL_PLAINTEXT://127.0.0.1:0", "--http", "off"]);
        command.args(["--set", "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256"]);
        Broker::spawn(&folder, &mut command).map_err(|exited| exited.log)
    };
    let log_in = |broker: &Broker, mechanism: &str, user: &str| {
        write_file(&folder, user, &login_file(mechanism, user, "Stra\\u00dfe-1"));
        Cli::new(broker.address).with(&["--command-config", &folder.path(user).to_string_lossy()])
    };
    let text = "KafkaServer {\nPlainLoginModule required\nuser_admin=\"Straße-1\";\n};";
    Kind { name: "jaas.conf", text, comment: Some("//"), ..Kind::default() }
        .check(&folder, || start().and_then(|broker| outcome(log_in(&broker, "PLAIN", "admin").run("user list"))));

    write_file(&folder, "jaas.conf", text);
    let broker = start().expect("the broker starts");
    let admin = log_in(&broker, "PLAIN", "admin");
    let with_file = admin.with(&["--password-file", &folder.path("password").to_string_lossy()]);
    Kind { name: "password", text: "Straße-1", refuses_spaces: true, ..Kind::default() }.check(&folder, || {
        outcome(with_file.run("user set app"))?;
        outcome(log_in(&broker, "SCRAM-SHA-256", "app").run("user list"))
    });
}

#[test]
fn signing_keys() {
    let folder = Folder::new("forms-signing-keys");
    let url = format!("sasl.oauthbearer.jwks.endpoint.url=file://{}", folder.path("keys.json").display());
    let settings = "listeners=SASL_PLAINTEXT://127.0.0.1:0\nsasl.enabled.mechanisms=OAUTHBEARER\n\
                    sasl.oauthbearer.expected.audience=a\nsasl.oauthbearer.expected.issuer=a";
    write_file(&folder, "a.properties", &format!("{settings}\n{url}"));
    let text = "{\"keys\": [\n{\"kty\": \"OKP\", \"crv\": \"Ed25519\", \"kid\": \"clé\",\n\
                \"x\": \"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo\"}\n]}";
    Kind { name: "keys.json", text, ..Kind::default() }.check(&folder, || {
        let ran = check_config(&folder, "--config a.properties");
        if ran.stderr.contains("keys") { Err(ran.stderr) } else { outcome(ran) }
    });
}

#[test]
fn topics_and_schemas() {
    let folder = Folder::new("forms-topics");
    let mut command = unsized_command(&folder);
    command.args(["--memory", "256MiB", "--journal", "16MiB", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    let broker = Broker::spawn(&folder, &mut command).expect("the broker starts");
    broker.await_log("metrics on ");
    let run = |words: &str, name: &str| {
        outcome(Cli::new(broker.address).with(&[&folder.path(name).to_string_lossy()]).run(words))
    };
    let text = "[[topic]]\nname = 'orders'\npartitions = 3\nconfig.retention.ms = '7d'\n\
                [[quota]]\nuser = 'Zoë'\nproduce = '1MiB/s'";
    Kind { name: "topics.toml", text, comment: Some("#"), expected: "604800000", ..Kind::default() }.check(
        &folder,
        || {
            let file = folder.path("topics.toml");
            outcome(Cli::new(broker.address).with(&["--file", &file.to_string_lossy()]).run("apply --dry-run --json"))
        },
    );

    for (name, text, comment) in [
        ("a.avsc", "{\"type\": \"enum\", \"name\": \"E\",\n\"doc\": \"Größe\",\n\"symbols\": [\"A\"]}", None),
        ("a.proto", "syntax = \"proto3\";\nmessage M {\nint64 cents = 1;\n}", Some("//")),
        ("a.json", "{\"title\": \"Größe\",\n\"type\": \"string\"}", None),
    ] {
        Kind { name, text, comment, expected: "\"version\":1", ..Kind::default() }
            .check(&folder, || run(&format!("schema register {name} --json"), name));
    }
}
