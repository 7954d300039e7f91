//! Tests the flags, the environment and the TOML file.

mod kafka;

use clap::Parser;
use corelog_broker::security::listener::Protocol;

use corelog_broker::security::listener::ListenerConfig;
use engine::node::MaxDisk;

use super::sizes::{parse_max_disk, parse_memory};
use super::*;
use crate::cli::Cli;

fn settings(flags: &[&str], file: Option<&str>) -> Result<Settings, String> {
    let cli = Cli::try_parse_from([&["corelog"], flags].concat()).map_err(|error| error.to_string())?;
    cli.serve.settings(file)
}

#[test]
fn defaults_listen_on_loopback() {
    let defaults = settings(&[], None).expect("defaults are complete");
    assert_eq!(defaults.listeners, [ListenerConfig::new(Protocol::Plaintext, ([127, 0, 0, 1], 9092).into())]);
    assert_eq!((defaults.node_id, defaults.cores), (1, None));
    let http = |flags: &[&str]| settings(flags, Some("http = '127.0.0.1:2'")).expect("the address is valid").http;
    let at = |port, is_default| Some(HttpAddress { address: ([127, 0, 0, 1], port).into(), is_default });
    assert_eq!(defaults.http, at(9644, true));
    assert_eq!((http(&[]), http(&["--http", "127.0.0.1:3"])), (at(2, false), at(3, false)));
    assert_eq!(http(&["--http", "off"]), None);
    let numbered =
        settings(&["--set", "broker.id=0", "--set", "node.id=0"], None).expect("broker.id and node.id are accepted");
    assert_eq!((numbered.node_id, numbered.broker_configs.is_empty()), (0, true));
}

#[test]
fn parses_multiple_and_retired_data_dirs() {
    let dirs = |flags: &[&str], file| {
        let read = settings(flags, file).expect("the directories are distinct");
        (format_dirs(&read.data_dirs), read.retired_dirs)
    };
    assert_eq!(dirs(&[], None), ("./corelog-data".to_owned(), 0));
    assert_eq!(dirs(&["--data-dir", "/a", "--data-dir", "/b"], None), ("/a,/b".to_owned(), 0));
    assert_eq!(dirs(&["--data-dir", "/a"], Some("data-dir = \"/b, /c\"")), ("/a".to_owned(), 0));
    let file = "data-dir = [\"/b\", \"/c\"]\nretire-dir = \"/d\"";
    assert_eq!(dirs(&[], Some(file)), ("/b,/c,/d".to_owned(), 1));
    assert_eq!(
        settings(&[], Some(file)).expect("the directories are distinct").static_configs()["log.dirs"],
        "/b,/c,/d"
    );
}

#[test]
fn flags_override_file_and_broker_configs_pass_through() {
    let file =
        "node-id = 7\ncores = \"0-1\"\nnum.partitions = 3\nlog.retention.ms = 5\n\"min.insync.replicas\" = \"2\"\n";
    let read = settings(&["--cores", "2", "--set", "num.partitions=8"], Some(file)).expect("the file is valid");
    assert_eq!((read.node_id, read.cores), (7, Some(vec![2])));
    let configs = [("log.retention.ms", "5"), ("min.insync.replicas", "2"), ("num.partitions", "8")];
    assert_eq!(read.broker_configs, configs.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
}

fn with_variables(flags: &[&str], variables: &[(&str, &str)]) -> Serve {
    let serve = Cli::parse_from([&["corelog"], flags].concat()).serve;
    serve.with_environment(variables.iter().map(|(name, value)| (name.into(), value.into()))).unwrap()
}

#[test]
fn every_flag_has_an_equivalent_variable() {
    let merged = |mut serve: Serve| {
        let configs = serve.collect_broker_configs(None).unwrap();
        format!("{configs:?} {:?}", Serve { environment: Environment::default(), set: Vec::new(), ..serve })
    };
    for flag in names::flags().into_iter().filter(|flag| flag != "check-config") {
        let value = match &*flag {
            "set" => "num.partitions=1",
            "remote-verify" => "true",
            _ => "1",
        };
        let is_switch = Cli::try_parse_from(["corelog", &format!("--{flag}")]).is_ok();
        let word = if is_switch { format!("--{flag}") } else { format!("--{flag}={value}") };
        let variable = environment::variable_of(&flag);
        assert_eq!(merged(with_variables(&[], &[(&variable, value)])), merged(with_variables(&[&word], &[])));
    }
}

#[test]
fn variables_override_the_file_and_flags_override_variables() {
    let file = "node-id = 1\nrack = 'file'\ninsecure = true\nnum.partitions = 1\nlog-level = 'warn'\ncores = '5'";
    let variables = [
        ("CORELOG_NODE_ID", "2"),
        ("CORELOG_RACK", "variable"),
        ("CORELOG_INSECURE", "false"),
        ("CORELOG_CORES", ""),
        ("CORELOG_DATA_DIR", "/a,/b"),
        ("CORELOG_LOG", "debug"),
        (
            "CORELOG_SET",
            "num.partitions=2\n\nlog.cleanup.policy=compact,delete\nssl.key.password=a=b\nlog.retention.ms=2",
        ),
    ];
    let serve = with_variables(&["--node-id", "3", "--set", "log.retention.ms=3"], &variables);
    assert_eq!(serve.log_settings(Some(file)).unwrap().levels.to_string(), "debug");
    let read = serve.settings(Some(file)).unwrap();
    assert_eq!((read.node_id, read.security.is_insecure, read.cores), (3, false, Some(vec![5])));
    assert_eq!(read.data_dirs.len(), 2);
    let values = Vec::from_iter(read.broker_configs.values());
    assert_eq!(values, ["variable", "compact,delete", "3", "2", "a=b"]);
    let both = with_variables(&[], &[("CORELOG_LOG", "debug"), ("CORELOG_LOG_LEVEL", "error")]);
    assert_eq!(both.log_settings(None).unwrap().levels.to_string(), "error");
    let error = with_variables(&[], &[("CORELOG_INSECURE", "no")]).settings(None).unwrap_err();
    assert!(error.contains("expected true or false"), "{error}");
}

#[test]
fn invalid_flags_are_rejected_with_a_remedy() {
    let rejected = |flags: &[&str]| settings(flags, None).expect_err("the flags are rejected");
    assert!(rejected(&["--listen", "0.0.0.0:9092", "--insecure"]).contains("--advertise"));
    assert!(rejected(&["--advertise", "0.0.0.0:9092"]).contains("wildcard address"));
    assert!(rejected(&["--advertise", "[::]:9092"]).contains("wildcard address"));
    assert!(rejected(&["--listen", "nonsense"]).contains("HOST:PORT"));
    assert!(rejected(&["--console", "yes"]).contains("read-only"));
    assert!(rejected(&["--console-host", "a.example.org:9644"]).contains("without a scheme or a port"));
    assert!(rejected(&["--http", "on"]).contains("HOST:PORT"));
    assert!(rejected(&["--http", "127.0.0.1:9", "--listen", "127.0.0.1:9"]).contains("both"));
    assert!(rejected(&["--set", "num.partitions"]).contains("KEY=VALUE"));
    assert!(rejected(&["--listen", "MINE://127.0.0.1:1"]).contains("listener.security.protocol.map"));
    assert!(rejected(&["--listen", "127.0.0.1:1,127.0.0.1:2"]).contains("Two listeners"));
    assert!(rejected(&["--advertise", "SSL://a:1"]).contains("no such listener"));
    assert!(rejected(&["--tls-cert", "a.pem"]).contains("SSL://"));
    assert!(!rejected(&["--set", "listener.name.a.ssl.key.password=hunter2"]).contains("hunter2"));
    assert!(rejected(&["--set", "ssl.key.password=${env:NOBODY_HAS_SET_THIS}"]).contains("set it"));
    for name in ["log.dir", "log.dirs"] {
        assert!(rejected(&["--set", &format!("{name}=/big/disk")]).contains("use --data-dir"));
    }
    assert!(rejected(&["--data-dir", "/a", "--data-dir", "/b", "--retire-dir", "/a/"]).contains("/a/ is given twice"));
    assert!(rejected(&["--data-dir", "/a", "--journal-dir", "/a/"]).contains("its own directory"));
    assert!(rejected(&["--journal-dir", "/a", "--retire-journal-dir", "/b"]).contains("start once with only"));
    assert!(rejected(&["--retire-dir", "/a"]).contains("needs a --data-dir"));
    assert!(rejected(&["--set", "node.id=one"]).contains("not a number"));
    assert!(rejected(&["--set", "node.id=1", "--node-id", "2"]).contains("leave one"));
    assert!(rejected(&["--memory", "10"]).contains("a unit such as MiB"));
    assert!(rejected(&["--memory", "10x"]).contains("not a size"));
    assert!(rejected(&["--max-disk", "90x"]).contains("90%"));
    assert!(rejected(&["--max-disk", "101%"]).contains("between"));
    let max_disk = |text| settings(&["--max-disk", text], None).expect("the limit is valid").max_disk;
    assert_eq!(max_disk("2TiB"), Some(MaxDisk::Bytes(2 << 40)));
    assert_eq!(max_disk("85%"), Some(MaxDisk::Percent(85)));
    let error = settings(&["--max-disk", "90"], None).expect_err("the unit is missing");
    assert_eq!(
        error,
        "--max-disk 90 has no unit, so it means bytes, which is too small; add a unit such as MiB or GiB; \
         or give a percentage of the filesystem, such as 90%."
    );
    assert_eq!(
        settings(&["--memory", "536870912"], None)
            .expect("a large size needs no unit")
            .memory
            .map(|size| size.bytes(0)),
        Some(512 << 20)
    );
    let open = ["--listen", "0.0.0.0:9092", "--insecure", "--advertise", "b1:9093"];
    assert_eq!(settings(&open, None).expect("the flags are valid").listeners[0].advertised.address(), "b1:9093");
    let v6 = settings(&["--listen", "[::1]:0"], None).expect("the IPv6 loopback address is valid");
    assert_eq!(v6.static_configs()["advertised.listeners"], "PLAINTEXT://[::1]:0");
}

#[test]
fn reads_unmodified_server_properties() {
    let read = |more: &str| {
        let file = "process.roles=broker,controller\nnode.id=2\nlog.dirs=/a, /b\ncontroller.listener.names=CONTROLLER\n\
            listeners=OUT://:9092,CONTROLLER://127.0.0.1:9093\nadvertised.listeners=out://b:1\nnum.io.threads=8\nno.such.setting=z\n\
            listener.security.protocol.map=OUT:SASL_SSL,CONTROLLER:SSL\nnum.partitions : \\\n 3\n";
        settings(&["--config", "server.properties"], Some(&format!("{file}{more}")))
    };
    let single_node =
        read("controller.quorum.bootstrap.servers=localhost:9093").expect("the single-node file is valid");
    assert_eq!(
        (single_node.node_id, format_dirs(&single_node.data_dirs), single_node.cluster.is_none()),
        (2, "/a,/b".to_owned(), true)
    );
    assert_eq!(Vec::from_iter(single_node.broker_configs.keys()), ["listener.security.protocol.map", "num.partitions"]);
    let [listener] = &single_node.listeners[..] else { panic!("{:?}", single_node.listeners) };
    assert_eq!(
        (listener.name(), listener.protocol, listener.advertised.address()),
        ("OUT", Protocol::SaslSsl, "b:1".to_owned())
    );
    let node = read("controller.quorum.voters=1@a:9093,2@b:9093").expect("the two-node file is valid");
    assert!(node.security.wants_secure_nodes && node.cluster.is_some_and(|cluster| cluster.listen.port() == 9093));
    for (line, remedy) in [
        ("controller.quorum.bootstrap.servers=a:9093,b", "not HOST:PORT"),
        ("create.topic.policy.class.name=com.example.Mine", "not supported"),
        ("listener.name.out.ssl.engine.factory.class=com.example.Mine", "not supported"),
        ("ssl.key.password=${file:/secrets:key}", "config provider"),
    ] {
        assert!(read(line).expect_err(line).contains(remedy), "{line}");
    }
}

/// Reads the properties file of a combined node that listens on `host`. Lines in `extra` replace earlier ones.
fn node_on(host: &str, extra: &str) -> Result<Settings, String> {
    let file = format!(
        "process.roles=broker,controller\nnode.id=1\ncontroller.listener.names=CONTROLLER\n\
         listeners=PLAINTEXT://127.0.0.1:9092,CONTROLLER://{host}:9093\n{extra}"
    );
    settings(&["--config", "server.properties"], Some(&file))
}

#[test]
fn only_the_sole_bootstrap_server_forms_a_cluster_by_itself() {
    for (host, servers, is_voter) in [
        ("127.0.0.11", "127.0.0.11:9093", true),
        ("127.0.0.12", "127.0.0.11:9093", false),
        ("127.0.0.13", "127.0.0.11:9093", false),
        ("127.0.0.11", "127.0.0.11:9193", false),
        ("127.0.0.11", "127.0.0.11:9093,127.0.0.12:9093", false),
        ("", "localhost:9093", true),
        ("", "192.0.2.1:9093", false),
        ("", "192.0.2.1:9093\nadvertised.listeners=CONTROLLER://192.0.2.1:9093", true),
        ("", "192.0.2.1:9093\nadvertised.listeners=CONTROLLER://192.0.2.2:9093", false),
        ("", "127.0.0.11:9093\nadvertised.listeners=CONTROLLER://127.0.0.12:9093", false),
        ("", "127.0.0.1:9093\nadvertised.listeners=CONTROLLER://localhost:9093", true),
    ] {
        let node = node_on(host, &format!("controller.quorum.bootstrap.servers={servers}")).expect(servers);
        let is_local = servers.contains("localhost");
        assert_eq!(node.cluster.is_none(), is_local, "{host} {servers}");
        assert!(node.cluster.is_none_or(|it| it.controllers.len() == usize::from(is_voter)), "{host} {servers}");
    }
}

#[test]
fn settings_that_imply_other_nodes_never_start_a_separate_cluster() {
    for extra in [
        "process.roles=broker",
        "zookeeper.connect=zk:2181",
        "controller.quorum.voters=",
        "controller.quorum.auto.join.enable=true",
    ] {
        assert!(node_on("127.0.0.1", extra).expect_err(extra).contains("controller.quorum.voters"), "{extra}");
    }
    for (flags, file, remedy) in [
        (&["--roles", "broker"][..], None, "--controllers"),
        (&["--set", "process.roles=controller"], None, "--controllers"),
        (&[], Some("process.roles = \"broker\""), "--controllers"),
        (&["--roles", "broker,controller", "--set", "process.roles=broker"], None, "remove one"),
        (&["--controllers", "1@192.0.2.1:9093", "--cluster-listen", "127.0.0.1:9093"], None, "--node-id"),
    ] {
        assert!(settings(flags, file).expect_err(remedy).contains(remedy), "{flags:?}");
    }
    let flags = ["--controllers", "1@127.0.0.1:9093", "--set", "process.roles=controller"];
    assert!(!settings(&flags, None).expect("a dedicated controller").is_broker);
}

#[test]
fn insufficient_memory_error_states_the_minimum() {
    let enough_memory = |bytes, shards| check_memory(bytes, shards, 1 << 30);
    assert_eq!(enough_memory(64 << 20, 2), Ok(64 << 20));
    assert!(enough_memory(2 << 30, 2).expect_err("more than the available memory is rejected").contains("1024MiB"));
    let rejected = enough_memory((96 << 20) - 1, 3).expect_err("too little memory is rejected");
    assert!(rejected.contains("96MiB") && rejected.contains("3 cores") && rejected.contains("--cores"), "{rejected}");
    assert!(enough_memory(32 << 20, 1).expect_err("too little memory is rejected").contains("64MiB"));
}

#[test]
fn parses_sizes() {
    assert_eq!(parse_memory("1.5GB"), Ok(MemorySize::Bytes(3 << 29)));
    assert_eq!(parse_memory("75%").map(|size| size.bytes(2_000)), Ok(1_500));
    assert!(parse_memory("95%").is_err_and(|message| message.contains("between 1% and 90%")));
    // A limit of a few bytes would delete every segment.
    for bad in ["0", "0GiB", "0.9", "90", "1_000", "1e3"] {
        assert!(parse_max_disk(bad).is_err(), "{bad}");
    }
}
