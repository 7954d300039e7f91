//! Tests the commands of server/docs/cli.md for topics, records, ACLs, users, quotas, contexts and completion.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use testkit::{FindCoordinator, Produce};
use wire::protocol::messages::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::record::BatchBuilder;

use crate::broker::{Broker, Folder, await_some};
use crate::cli::{Cli, Ran};
use crate::client::{Client, TOPIC};
use crate::cluster::Cluster;
use crate::security::{start, write_file};

/// One command of each kind that contacts the cluster.
const COMMANDS: [&str; 16] = [
    "topic list",
    "topic create new",
    "topic describe t",
    "topic alter t -p 9",
    "topic delete t --yes",
    "topic trim t --to latest --yes",
    "topic produce t",
    "topic consume t",
    "acl list",
    "acl set --user a --cluster --operation all",
    "acl delete --user a --yes",
    "user list",
    "user delete a --yes",
    "quota list",
    "quota set --user a --produce 1MiB",
    "quota delete --user a --yes",
];

pub(crate) fn single_node(test: &str) -> (Folder, Broker, Cli) {
    let folder = Folder::new(test);
    let broker = Broker::start(&folder, "").expect("the broker starts");
    let cli = Cli::new(broker.address);
    (folder, broker, cli)
}

pub(crate) fn produce(cli: &Cli, words: &str, input: impl AsRef<[u8]>) {
    cli.run_with_input(&format!("topic produce {words}"), input.as_ref()).expect_status(0);
}

pub(crate) fn numbers(range: std::ops::Range<u32>) -> String {
    range.map(|number| format!("{number}\n")).collect()
}

fn records(cli: &Cli, words: &str) -> Vec<Value> {
    let lines = cli.ok(&format!("topic consume {words} --json"));
    lines.lines().map(|line| serde_json::from_str(line).expect("a JSON line")).collect()
}

#[test]
fn topics_are_created_changed_trimmed_and_deleted() {
    let (_folder, _broker, cli) = single_node("commands-topics");
    cli.ok("topic create orders --dry-run");
    assert_eq!(cli.json("topic list"), json!([]));
    cli.ok("topic create orders -p 2 -c retention.ms=7d -c retention.bytes=1GiB");
    cli.fails("topic create orders", 1, "--if-not-exists");
    cli.ok("topic create orders --if-not-exists");
    cli.fails("topic create one orders", 1, "--if-not-exists");
    assert_eq!(cli.ok("topic create one two one").matches("Created topic").count(), 2);
    cli.ok("topic delete one two --yes");
    cli.fails("topic create other -r 3", 1, "eplication factor");
    cli.fails("topic create other -c retention.ms=1GiB", 2, "expected a duration");
    cli.fails("topic describe odrers", 1, "Did you mean orders?");
    cli.fails("topic describe a/b", 1, "not a valid topic name");
    assert!(cli.ok("topic describe orders").contains("604800000 (7 d)"));

    let config = |name: &str| cli.json("topic describe orders")["configs"][name].clone();
    cli.ok("topic alter orders -p 3 -c retention.ms=8d");
    for config in
        ["retention.ms=1d", "retention.ms= 1000", "cleanup.policy=compact", "unclean.leader.election.enable=TRUE"]
    {
        cli.with(&["-c", config]).fails("topic alter orders", 2, "--yes");
    }
    cli.ok("topic alter orders -c retention.ms=1d --dry-run");
    cli.fails("topic alter orders -p 2 -c retention.ms=9d", 1, "cannot be removed");
    cli.fails("topic alter orders -c retension.ms=9d", 1, "Did you mean retention.ms?");
    assert_eq!(config("retention.ms")["value"], "691200000");
    cli.ok("topic alter orders --unset retention.bytes --yes");
    assert_eq!(config("retention.bytes")["source"], "default");
    assert_eq!(cli.json("topic list")[0]["partitions"], 3);

    produce(&cli, "orders -p 1", numbers(0..10));
    cli.fails("topic trim orders -p 1 --to 11 --yes", 1, "ends at offset 10");
    cli.fails("topic trim orders -p 7 --to 1 --yes", 1, "no partition 7");
    cli.fails("topic trim orders -p 1 --to 9", 2, "--yes");
    cli.ok("topic trim orders --to latest --dry-run");
    cli.ok("topic trim orders -p 1 --to 4 --yes");
    assert_eq!(cli.ok("topic consume orders"), numbers(4..10));
    let partition = &cli.json("topic describe orders")["partitions"][1];
    assert_eq!([&partition["start_offset"], &partition["end_offset"]], [4, 10]);

    cli.fails("topic delete orders", 2, "--yes");
    cli.fails("topic delete orders absent --yes", 1, "absent does not exist");
    cli.ok("topic delete orders --dry-run");
    cli.json("topic delete orders --yes");
    assert_eq!(cli.json("topic list"), json!([]));
}

#[test]
#[ignore = "long"]
fn records_are_selected_and_copied_without_loss() {
    let (_folder, _broker, cli) = single_node("commands-records");
    cli.ok("topic create a -p 3");
    let written = [
        json!({"partition": 0, "offset": 0, "timestamp": 1000, "key": null, "value": "", "headers": []}),
        json!({"partition": 0, "offset": 1, "timestamp": 2000, "key": "k", "value": null, "headers": [
            {"key": "h", "value": null}, {"key": "h", "value": {"base64": "/w=="}}]}),
        json!({"partition": 2, "offset": 0, "timestamp": 3000, "key": {"base64": "gAA="}, "value": "a\n\u{1b}", "headers": []}),
    ];
    produce(&cli, "a --format json", written.iter().map(|record| format!("{record}\n")).collect::<String>());
    assert_eq!(records(&cli, "a"), written);
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        cli.ok(&format!("topic create {codec} -p 3"));
        produce(&cli, &format!("{codec} --format json -z {codec}"), cli.ok("topic consume a --format json"));
        assert_eq!(records(&cli, codec), written);
    }
    assert_eq!(records(&cli, "a --from @1500 --until 1970-01-01T00:00:03Z"), written[1..2]);
    assert_eq!(records(&cli, "a --key k"), written[1..2]);
    assert_eq!(records(&cli, "a --grep ^a"), written[2..]);
    assert_eq!(records(&cli, "a --from -1"), written[1..]);
    assert_eq!(records(&cli, "a -n 1"), written[..1]);
    assert!(records(&cli, "a --from -15m").is_empty() && records(&cli, "a --from latest").is_empty());

    // Kafka's murmur2 of "abc" is 479470107.
    cli.ok("topic create keyed -p 10");
    produce(&cli, "keyed --key-separator : -H from=test", "abc:x:y");
    assert_eq!(cli.ok("topic consume keyed -p 7 --key-separator = --grep test"), "abc=x:y\n");

    cli.ok("topic create small -c max.message.bytes=2000");
    produce(&cli, "small", numbers(0..3000));
    assert_eq!(cli.ok("topic consume small"), numbers(0..3000));
    for (flags, input, message) in [
        (
            "--format json",
            "{\"value\":\"v\"}\n{\"key\":\"k\"}\n".to_owned(),
            "Line 2 is invalid: missing field `value`",
        ),
        ("--format json", "{\"value\":\"v\",\"partition\":1}".to_owned(), "--repartition"),
        ("--key-separator :", "v".to_owned(), "key separator"),
        ("", "v".repeat(3000), "acknowledged 0 records"),
    ] {
        let ran = cli.run_with_input(&format!("topic produce small {flags}"), input.as_bytes());
        let status = if message.starts_with("Line 2") { 3 } else { 1 };
        assert!(ran.status == status && ran.stderr.contains(message), "{ran:?}");
    }
    assert_eq!(cli.ok("topic consume small --from 3000"), "v\n");
    cli.fails("topic consume small --grep (", 2, "unclosed group");
    cli.fails("topic produce smal", 1, "Did you mean small?");

    for words in ["topic list", "topic consume small"] {
        let (reader, closed) = std::io::pipe().expect("a pipe");
        drop(reader);
        Ran::from(cli.command(words).stdout(closed).output().expect("the process runs")).expect_status(0);
        let full = fs::File::create("/dev/full").expect("the device exists");
        Ran::from(cli.command(words).stdout(full).output().expect("the process runs")).expect_status(1);
    }
}

#[test]
fn consume_reports_the_offsets_behind_an_open_transaction() {
    let (_folder, broker, cli) = single_node("commands-transaction");
    cli.ok(&format!("topic create {TOPIC}"));
    produce(&cli, TOPIC, "before");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let find = FindCoordinator::key("open").key_type(1).build();
    let init = InitProducerIdRequest {
        transactional_id: Some("open".into()),
        transaction_timeout_ms: 600_000,
        ..Default::default()
    };
    let (id, epoch) = await_some("a producer id", || {
        client.request(&find, 3, |_| ()).ok()?;
        client.request(&init, 4, |it| (it.error_code == 0).then_some((it.producer_id, it.producer_epoch))).ok()?
    });
    let add = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: "open".into(),
        v3_and_below_producer_id: id,
        v3_and_below_producer_epoch: epoch,
        v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: TOPIC.into(), partitions: vec![0] }],
        ..Default::default()
    };
    let mut batch = BatchBuilder::new().producer(id, epoch, 0).transactional(true);
    batch.append(0, None, Some(b"open"), &[]);
    let write =
        Produce::topic(TOPIC).batch(0, batch.finish()).transactional_id(Some("open")).timeout_ms(30_000).build();
    await_some("a transactional record", || {
        client.request(&add, 3, |_| ()).ok()?;
        client.request(&write, 9, |it| (it.responses[0].partition_responses[0].error_code == 0).then_some(())).ok()?
    });
    produce(&cli, TOPIC, "after");

    let ran = cli.run(&format!("topic consume {TOPIC}")).expect_status(3);
    assert!(ran.stdout == "before\n" && ran.stderr.contains("offsets 1 to 2 of"), "{ran:?}");
    assert_eq!(cli.ok(&format!("topic consume {TOPIC} --until 1")), "before\n");
    assert_eq!(cli.ok(&format!("topic consume {TOPIC} --uncommitted")), "before\nopen\nafter\n");
}

#[test]
fn produce_and_consume_leave_a_broker_that_hangs() {
    let cluster = Cluster::of_three(178, &[0, 1, 2]);
    // One producer waits for the metadata of the hung broker. The other can wait for its acknowledgement.
    let spawn = |through, words: &str| {
        let mut command = cluster.cli(through).command(&format!("topic {words} {TOPIC} --timeout 12s"));
        command.stdin(Stdio::piped()).spawn().expect("it runs")
    };
    let mut consumer = spawn(0, "consume --from 1 --follow -n 4");
    let mut producers = [0, 1].map(|through| spawn(through, "produce"));
    let mut lines = BufReader::new(consumer.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    let mut write = |line: &str| {
        for producer in &mut producers {
            writeln!(producer.stdin.as_mut().expect("a pipe"), "{line}").expect("the producer runs");
        }
    };
    write("before");
    assert_eq!(Vec::from_iter(lines.by_ref().take(2)), ["before"; 2]);
    crate::broker::signal(&cluster.nodes[&0], "-STOP");
    write("after");
    for tool in producers.into_iter().chain([consumer]) {
        Ran::from(tool.wait_with_output().expect("the tool ends")).expect_status(0);
    }
    assert_eq!(Vec::from_iter(lines), ["after"; 2]);
}

#[test]
fn produce_and_consume_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::of_three(177, &[0, 1, 2]);
    let cli =
        Cli::new(format!("{},{}", cluster.client_address(0), cluster.client_address(1))).with(&["--timeout", "60s"]);
    let topic = TOPIC;
    let mut consumer =
        cli.command(&format!("topic consume {topic} --from 1 --follow -n 2000")).spawn().expect("it runs");
    let mut producer = cli.command(&format!("topic produce {topic}")).stdin(Stdio::piped()).spawn().expect("it runs");
    let (mut input, mut output) =
        (producer.stdin.take().expect("a pipe"), BufReader::new(consumer.stdout.take().expect("a pipe")));
    let mut consumed = String::new();
    for round in 0..20 {
        input.write_all(numbers(round * 100..(round + 1) * 100).as_bytes()).expect("the producer runs");
        if round == 10 {
            cluster.kill(0);
        }
        (0..100)
            .for_each(|_| assert_ne!(output.read_line(&mut consumed).expect("a line"), 0, "the consumer has ended"));
    }
    drop(input);
    Ran::from(producer.wait_with_output().expect("the producer ends")).expect_status(0);
    Ran::from(consumer.wait_with_output().expect("the consumer ends")).expect_status(0);
    assert_eq!(consumed, numbers(0..2000));
    assert_eq!(cli.ok(&format!("topic consume {topic} --from 1")), consumed);

    // Without a quorum, the topics can still be listed, and a change has an unknown outcome.
    cluster.kill(2);
    let cli = cluster.cli(1);
    assert!(cli.ok("topic list").contains(topic));
    let ran = cli.run("topic create new").expect_status(1);
    cli.fails("export --timeout 2s", 1, "may be outdated");
    let check = cli.run_with_input("apply -f - --check --scope all --timeout 2s", b"topic = []").expect_status(1);
    assert!(check.stderr.contains("may be outdated"), "{check:?}");
    assert!(ran.stderr.contains("majority") && ran.stderr.contains("may still take effect"), "{ran:?}");
}

#[test]
#[ignore = "long"]
fn users_acls_and_quotas_take_effect() {
    let folder = Folder::new("commands-security");
    write_file(&folder, "users", "admin=first\n");
    let flags = "--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users users --set super.users=User:admin \
                 --set authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let broker = start(&folder, flags).expect("the broker starts");
    let log_in = |user: &str, password: &str| {
        let login = format!("sasl.jaas.config=ScramLoginModule required username={user} password={password};");
        write_file(
            &folder,
            password,
            &format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n{login}"),
        );
        Cli::new(broker.address).with(&["--command-config", &folder.path(password).to_string_lossy()])
    };
    let (admin, app) = (log_in("admin", "first"), log_in("app", "second"));
    Cli::new(broker.address).fails("topic list", 1, "--command-config");
    app.fails("topic list", 1, "invalid credentials");
    admin.fails("user set app", 2, "--password-file");
    admin.fails("user set app --password-file -", 1, "must not be empty");
    admin.run_with_input("user set app --password-file -", b"second\n").expect_status(0);
    assert_eq!(admin.json("user list")[1], json!({"name": "app", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]}));

    admin.ok("topic create t");
    produce(&admin, "t", "v");
    assert_eq!(app.json("topic list"), json!([]));
    COMMANDS[1..].iter().for_each(|words| app.fails(words, 1, "Permission denied: this needs "));
    admin.ok("acl set --user app --topic t --operation describe");
    app.fails("topic consume t", 1, "corelog acl set --user User:app --operation read --topic t");
    app.fails("topic delete t --yes", 1, "needs Delete on the topic t");
    assert!(app.run_with_input("topic produce t", b"w").expect_status(1).stderr.contains("needs Write on the topic t"));
    admin.fails("acl set --user app --group g --operation write", 2, "has no operation write");
    admin.fails("acl set --user app --topic t", 2, "No operation");
    admin.ok("acl set --user app --topic t --group g --prefixed --producer --consumer");
    produce(&app, "t", "w");
    assert_eq!(app.ok("topic consume t"), "v\nw\n");
    admin.ok("acl set --user * --topic t --operation read --deny");
    app.fails("topic consume t", 1, "needs Read");
    let acls = |flags: &str| admin.json(&format!("acl list {flags}")).as_array().map_or(0, Vec::len);
    assert_eq!(["", "--user app", "--topic t", "--topic t --prefixed", "--deny"].map(acls), [7, 6, 2, 4, 1]);
    admin.fails("acl delete --yes", 2, "Select the ACLs");
    admin.fails("acl delete --user app", 2, "--yes");
    admin.fails("acl delete --group g --yes", 1, "--prefixed");
    admin.ok("acl delete --user app --prefixed --yes");
    assert_eq!(acls(""), 2);
    admin.ok("acl delete --topic t --yes");
    assert_eq!([acls(""), acls("--deny")], [1, 1]);
    admin.ok("acl delete --topic t --deny --yes");

    admin.ok("quota set --user app --default-client-id --produce 1MiB/s --request-percentage 50");
    admin.ok("quota set --ip 10.0.0.1 --connections 5 --dry-run");
    admin.fails("quota set --produce 1MiB", 2, "--user");
    admin.fails("quota delete --user app --yes", 1, "does not exist");
    admin.ok("quota delete --user app --default-client-id --only request-percentage --yes");
    let quota = json!({"entity": {"user": "app", "client-id": null}, "limits": {"producer_byte_rate": 1_048_576.0}});
    assert_eq!((admin.json("quota list"), admin.json("quota list --user other")), (json!([quota]), json!([])));

    admin.fails("user delete ap --yes", 1, "Did you mean app?");
    admin.ok("user delete app --yes");
    app.fails("topic list", 1, "invalid credentials");
}

#[test]
fn every_command_reports_an_unreachable_or_hung_cluster() {
    let hung = TcpListener::bind("127.0.0.1:0").expect("a free port");
    for words in COMMANDS {
        Cli::new("127.0.0.1:1").fails(words, 1, "Check that the cluster is running");
        let cli = Cli::new(hung.local_addr().expect("a bound socket"));
        cli.fails(&format!("{words} --timeout 50ms"), 1, "Check that the cluster is running");
    }
    Cli::new("localhost").fails("topic list", 2, "expected HOST:PORT");
}

#[test]
fn a_change_is_not_repeated_after_its_response_is_lost() {
    let (_folder, broker, cli) = single_node("commands-lost-response");
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let through_proxy = Cli::new(proxy.local_addr().expect("a bound socket"));
    let address = broker.address;
    // Forwards requests and responses, but closes the connection in place of a CreateTopics response.
    std::thread::spawn(move || -> std::io::Result<()> {
        fn frame(from: &mut impl std::io::Read) -> std::io::Result<Vec<u8>> {
            let mut frame = vec![0; 4];
            from.read_exact(&mut frame)?;
            frame.resize(4 + u32::from_be_bytes([frame[0], frame[1], frame[2], frame[3]]) as usize, 0);
            from.read_exact(&mut frame[4..]).map(|()| frame)
        }
        loop {
            let (mut client, mut server) = (proxy.accept()?.0, std::net::TcpStream::connect(address)?);
            while let Ok(request) = frame(&mut client) {
                server.write_all(&request)?;
                let response = frame(&mut server)?;
                if request[4..6] == [0, 19] && request.ends_with(&[0, 0]) {
                    break;
                }
                client.write_all(&response)?;
            }
        }
    });
    // `apply` reads first, so the client knows the cluster and would retry a read.
    let ran = through_proxy.run_with_input("apply -f - --yes", b"[[topic]]\nname = 't'").expect_status(1);
    assert!(ran.stderr.contains("may have been made") && !ran.stderr.contains("already exists"), "{ran:?}");
    cli.ok("topic describe t");
}

#[test]
fn contexts_and_completion_find_the_cluster() {
    let (folder, broker, cli) = single_node("commands-contexts");
    cli.ok("topic create orders");
    let binary = Path::new(env!("CARGO_BIN_EXE_corelog"));
    let shell = |script: &str| -> Ran {
        let path = format!("{}:/usr/bin:/bin", binary.parent().expect("a directory").display());
        let mut bash = Command::new("bash");
        bash.args(["-c", script]).env_clear().env("PATH", path).env("XDG_CONFIG_HOME", folder.path("config"));
        bash.env("ADDRESS", broker.address.to_string()).output().expect("bash runs").into()
    };
    let complete = |words: &str, last: &str| {
        let set = format!("COMP_WORDS=(corelog {words} '{last}'); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))");
        let script =
            format!("eval \"$(corelog completions bash)\"; {set}; _corelog corelog '{last}'; echo ${{COMPREPLY[*]}}");
        shell(&script).expect_status(0).stdout.trim().to_owned()
    };
    assert_eq!(complete("cluster", "repl"), "replace-disk");
    // Bash splits an address at the colon.
    let address = broker.address.to_string().replace(':', " : ");
    await_some("a topic name", || (complete(&format!("topic describe -b {address}"), "or") == "orders").then_some(()));
    assert_eq!(complete("topic describe -b 127.0.0.1 : 1", "or"), "");

    shell("for n in 1 2 3 4; do corelog context set down$n -b 127.0.0.1:1 & done; corelog context set up -b $ADDRESS --use; wait")
        .expect_status(0);
    assert_eq!(shell("corelog context list --json").json()["contexts"].as_object().map(|all| all.len()), Some(5));
    let file = fs::metadata(folder.path("config/corelog/contexts.json")).expect("the file exists");
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    assert_eq!(complete("context use", "u"), "up");
    for (script, status) in [
        ("corelog topic describe orders", 0),
        ("corelog topic --context down1 describe orders", 1),
        ("CORELOG_CONTEXT=down1 corelog topic describe orders", 1),
        ("CORELOG_BOOTSTRAP=127.0.0.1:1 corelog topic describe orders", 1),
        ("CORELOG_BOOTSTRAP=127.0.0.1:1 corelog topic describe orders --context up", 0),
        ("corelog context use absent", 1),
        ("corelog context use down1 && CORELOG_BOOTSTRAP_SERVER=$ADDRESS corelog topic describe orders", 0),
        ("corelog context delete down1 && corelog context use down1", 1),
    ] {
        assert_eq!(shell(script).status, status, "{script}");
    }
}
