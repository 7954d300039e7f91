//! Tests the meaning of Kafka's settings. `server/tests/process/kafka_configs.rs` tests whole files.

use clap::Parser;
use engine_metadata::configs::broker_configs;
use engine_runtime::io::linux::canonical_host_name;

use crate::cli::Cli;
use crate::config::Settings;

fn read(flags: &[&str], file: &str) -> Result<Settings, String> {
    Cli::parse_from([&["corelog", "--config", "server.properties"], flags].concat())
        .serve
        .settings(Some(file).filter(|file| !file.is_empty()))
}

#[test]
fn every_form_of_host_is_bound_and_advertised_as_in_kafka() {
    let own = format!("{}:9092", canonical_host_name().unwrap());
    for (host, advertised, expected) in [
        ("", "", Some(("[::]:9092", &*own))),
        ("[::]", "", Some(("[::]:9092", &*own))),
        ("0.0.0.0", "", None),
        ("localhost", "", Some(("127.0.0.1:9092", "localhost:9092"))),
        ("127.0.0.2", "", Some(("127.0.0.2:9092", "127.0.0.2:9092"))),
        ("[::1]", "", Some(("[::1]:9092", "[::1]:9092"))),
        ("::1", "", Some(("[::1]:9092", "[::1]:9092"))),
        ("", "PLAINTEXT://a:1", Some(("[::]:9092", "a:1"))),
        ("0.0.0.0", "PLAINTEXT://a:1", Some(("[::]:9092", "a:1"))),
        ("[::]", "plaintext://[2001:db8::1]:1", Some(("[::]:9092", "[2001:db8::1]:1"))),
        ("0.0.0.0", "PLAINTEXT://:9092", Some(("[::]:9092", &*own))),
        ("127.0.0.2", "PLAINTEXT://a:0", Some(("127.0.0.2:9092", "a:9092"))),
        ("0.0.0.0", "SSL://a:1", Some(("[::]:9092", &*own))),
        ("", "PLAINTEXT://0.0.0.0:9092", None),
    ] {
        let file = format!("listeners=PLAINTEXT://{host}:9092,SSL://localhost:9094\nadvertised.listeners={advertised}");
        match (read(&[], &file).map(|mut settings| settings.listeners.remove(0)), expected) {
            (Ok(found), Some(expected)) => {
                assert_eq!((&*found.address.to_string(), &*found.advertised.address()), expected, "{file}")
            }
            (Err(error), None) => assert!(error.contains("advertised.listeners"), "{error}"),
            (found, _) => panic!("{file}: {found:?}"),
        }
    }
    let with_flags = read(&["--listen", "0.0.0.0:9092", "--advertise", "a:1"], "").unwrap();
    assert!(with_flags.listeners[0].address.is_ipv4());
}

#[test]
fn a_broker_derives_its_inter_node_address_from_the_inter_broker_listener() {
    for (flags, lines, bound, advertised) in [
        (&[][..], "listeners=PLAINTEXT://127.0.0.1:9492", "127.0.0.1:10603", "127.0.0.1:10603"),
        (&[], "advertised.listeners=PLAINTEXT://b:1", "[::]:10203", "b:10203"),
        (&[], "listeners=PLAINTEXT://127.0.0.1:7982", "127.0.0.1:9094", "127.0.0.1:9094"),
        (&[], "listeners=PLAINTEXT://127.0.0.1:65000", "127.0.0.1:63889", "127.0.0.1:63889"),
        (
            &[],
            "listeners=PLAINTEXT://127.0.0.1:2111,SSL://127.0.0.2:1000\nsecurity.inter.broker.protocol=SSL",
            "127.0.0.2:2112",
            "127.0.0.2:2112",
        ),
        (&["--cluster-listen", "127.0.0.3:7"], "listeners=PLAINTEXT://127.0.0.1:9492", "127.0.0.3:7", "127.0.0.3:7"),
    ] {
        let file = format!(
            "process.roles=broker\nnode.id=4\ncontroller.listener.names=C\ncontroller.quorum.voters=1@a:9093\n{lines}"
        );
        let cluster = read(flags, &file).unwrap().cluster.unwrap();
        let found = (cluster.listen.to_string(), cluster.endpoints.last().unwrap().address());
        assert_eq!(found, (bound.to_owned(), advertised.to_owned()), "{lines}");
    }
}

#[test]
fn settings_that_would_weaken_membership_are_refused() {
    let controller = "process.roles=controller\ncontroller.listener.names=C\nlisteners=C://127.0.0.1:9093\n\
                      controller.quorum.voters=1@a:9093,2@b:9093\n";
    let auto_join = format!("{controller}controller.quorum.auto.join.enable=true\n");
    read(&[], &format!("{auto_join}node.id=2")).expect("an initial voter has nothing to join");
    assert!(read(&[], &format!("{auto_join}node.id=3")).unwrap().cluster.unwrap().joins_voters);
    let migrating = format!("{controller}node.id=1\nzookeeper.metadata.migration.enable=true");
    assert!(read(&[], &migrating).unwrap_err().contains("corelog mirror"));
}

#[test]
fn internal_and_newer_settings_are_accepted_outside_properties_files() {
    for setting in [
        "unclean.leader.election.interval.ms=10",
        "unstable.api.versions.enable=true",
        "group.share.enable=true",
        "group.coordinator.append.linger.ms=-1",
        "group.streams.initial.rebalance.delay.ms=0",
    ] {
        let configs = read(&["--set", setting], "").unwrap().static_configs();
        broker_configs::Settings::new(1, configs).expect(setting);
    }
}
