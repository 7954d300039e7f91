//! Tests of config value validation, compared with the responses of Apache Kafka 4.1.0.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::Class;
use engine::protocol::ErrorCode as E;
use engine::protocol::messages::alter_configs;
use engine::protocol::messages::api_versions::ApiVersionsRequest;
use engine::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use super::configs::described;
use super::topic;
use crate::bench::{Bench, Client};

const ALL: (i8, &str) = (4, "");
const ONE: (i8, &str) = (4, "1");

/// Applies one IncrementalAlterConfigs operation and returns the error code and message.
async fn change(
    client: &mut Client,
    (kind, resource): (i8, &str),
    config: &str,
    operation: i8,
    value: &str,
) -> (i16, String) {
    let value = (operation != DELETE).then(|| value.into());
    let config = AlterableConfig { name: config.into(), config_operation: operation, value };
    let resource = AlterConfigsResource { resource_type: kind, resource_name: resource.into(), configs: vec![config] };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    let answer = client.ask(&request, 1).await;
    let answer = &answer.responses[0];
    (answer.error_code, answer.error_message.as_deref().unwrap_or_default().to_owned())
}

const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const TAKEN: i16 = 0;

#[test]
fn a_list_grows_no_longer_than_a_message_can_show_it() {
    Bench::new(65, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        client.ask(&topic("t", 1), 7).await;
        let replicas = |first: usize, count: usize| {
            let replicas: Vec<_> = (first..first + count).map(|partition| format!("{partition}:1")).collect();
            replicas.join(",")
        };
        let (short, more) = (replicas(10_000, 3_750), replicas(20_000, 3_875));
        let names = "n".repeat(30_000);
        for (resource, name, first, second) in [
            ((2, "t"), "leader.replication.throttled.replicas", &short, &more),
            ((4, "1"), "sasl.enabled.mechanisms", &names, &"m".repeat(31_000)),
            ((16, "m"), "metrics", &names, &"m".repeat(31_000)),
        ] {
            assert_eq!(change(&mut client, resource, name, SET, first).await.0, TAKEN, "{name}");
            let (error, why) = change(&mut client, resource, name, APPEND, second).await;
            let sentence =
                "The configuration value cannot be added because it exceeds the maximum value size of 32767 bytes.";
            assert_eq!((error, &*why), (E::InvalidConfig.code(), sentence), "{name}");
            let shown = client.ask(&described(resource.0, resource.1, &[name]), 4).await;
            assert_eq!(shown.results[0].configs[0].value.as_deref(), Some(&**first), "{name}");
        }
    });
}

#[test]
fn who_sends_a_long_value_that_is_invalid_is_told_so() {
    Bench::new(66, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        client.ask(&topic("t", 1), 7).await;
        let long = "é".repeat(16_383);
        for (resource, name, error) in [
            ((2, "t"), "leader.replication.throttled.replicas", E::InvalidConfig),
            ((2, "t"), &*long, E::InvalidConfig),
            ((4, "1"), "log.retention.ms", E::InvalidRequest),
            ((4, &*long), "log.retention.ms", E::InvalidRequest),
        ] {
            let (refused, why) = change(&mut client, resource, name, SET, &long).await;
            assert_eq!(refused, error.code());
            assert!(why.contains('é') && why.len() <= i16::MAX as usize);
        }
    });
}

#[test]
fn who_is_meant_by_a_subscription_to_metrics_is_said_by_what_clients_say() {
    Bench::new(67, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        let invalid = E::InvalidConfig.code();
        // The expected codes are those of Kafka 4.1.0.
        for (value, error) in [
            ("client_id=a=b", invalid),
            ("client_id=", invalid),
            ("client_id=a{2,3}", invalid),
            ("client_id=a,,client_id=b", invalid),
            ("planet=a", invalid),
            ("=a", invalid),
            ("client_id=a=", TAKEN),
            (" client_id = a", TAKEN),
            ("client_id=(?<n>a)\\k<n>", TAKEN),
            ("client_id=a,client_software_name=b.*", TAKEN),
            ("", TAKEN),
        ] {
            assert_eq!(change(&mut client, (16, "m"), "match", SET, value).await.0, error, "{value}");
        }
    });
}

const NOT_DYNAMIC: &str = "Cannot update these configs dynamically";
const OF_ONE_BROKER: &str = "Cannot update these configs at default cluster level, broker id must be specified";
const OF_PRINCIPALS: &str = "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder";

#[test]
fn brokers_take_while_they_run_what_kafkas_take() {
    Bench::new(69, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        // Expected error text at broker level and at cluster level; empty means accepted.
        for (name, value, of_one, of_all) in [
            ("listener.name.plaintext.max.connections", "10", "", ""),
            // Kafka accepts 0, after which no client can connect to undo it.
            ("listener.name.plaintext.max.connections", "0", "at least 1", "at least 1"),
            ("max.connections", "0", "at least 1", "at least 1"),
            ("listener.name.plaintext.max.connections", "x", "Not a number of type INT", "Not a number of type INT"),
            ("listener.name.plaintext.max.connection.creation.rate", "10", "", ""),
            ("listener.name.plaintext.num.network.threads", "4", "", ""),
            ("listener.name.other.max.connections.per.ip", "5", "", OF_ONE_BROKER),
            ("listener.name.plaintext.sasl.enabled.mechanisms", "PLAIN", "", OF_ONE_BROKER),
            ("listener.name.plaintext.num.partitions", "4", "", OF_ONE_BROKER),
            ("listener.name.plaintext.plugin.secret", "4", "", OF_ONE_BROKER),
            ("metric.reporters", "org.apache.kafka.common.metrics.JmxReporter", "", ""),
            ("metric.reporters", "", "", ""),
            ("metric.reporters", "no.such.Class", "no.such.Class", "no.such.Class"),
            ("listener.security.protocol.map", "PLAINTEXT:plaintext, X:SSL", "", OF_ONE_BROKER),
            ("listener.security.protocol.map", "PLAINTEXT:SSL", "PLAINTEXT", OF_ONE_BROKER),
            ("listener.security.protocol.map", "PLAINTEXT:PLAINTEXT,X:Y", "X:Y", OF_ONE_BROKER),
            ("principal.builder.class", OF_PRINCIPALS, "", OF_ONE_BROKER),
            ("server.max.startup.time.ms", "1", NOT_DYNAMIC, NOT_DYNAMIC),
            ("unstable.api.versions.enable", "true", NOT_DYNAMIC, NOT_DYNAMIC),
            ("internal.metadata.delete.delay.millis", "1", NOT_DYNAMIC, NOT_DYNAMIC),
        ] {
            for (resource, expected) in [(ONE, of_one), (ALL, of_all)] {
                let (error, why) = change(&mut client, resource, name, SET, value).await;
                let code = if expected.is_empty() { TAKEN } else { E::InvalidRequest.code() };
                assert_eq!(error, code, "{name}={value} of {resource:?}: {why}");
                assert!(why.contains(expected), "{name}={value} of {resource:?}: {why}");
                if error == TAKEN {
                    let shown = client.ask(&described(resource.0, resource.1, &[name]), 4).await;
                    let shown = &shown.results[0].configs[0];
                    let value = if name.contains("plugin") { None } else { Some(value) };
                    assert_eq!((shown.value.as_deref(), shown.is_sensitive), (value, value.is_none()), "{name}");
                }
            }
            for resource in [ONE, ALL] {
                let (error, why) = change(&mut client, resource, name, DELETE, "").await;
                assert!(error == TAKEN || of_one == NOT_DYNAMIC, "{name}: {why}");
            }
        }
    });
}

#[test]
fn threads_change_by_the_double_or_the_half_at_most() {
    Bench::new(70, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        let (most, least) = ("value should not be greater than double", "value should be at least half");
        for (resource, name, operation, value, expected) in [
            (ONE, "num.io.threads", SET, "100", most),
            (ALL, "num.io.threads", SET, "17", most),
            (ALL, "num.io.threads", SET, "16", ""),
            (ONE, "num.io.threads", SET, "32", ""),
            (ONE, "num.io.threads", SET, "15", least),
            (ALL, "num.io.threads", SET, "1", ""),
            (ONE, "num.io.threads", DELETE, "", least),
            (ONE, "background.threads", SET, "4", least),
            (ONE, "num.network.threads", SET, "7", most),
            (ONE, "num.recovery.threads.per.data.dir", SET, "5", most),
            (ONE, "num.replica.fetchers", SET, "0", "value should be at least 1"),
            (ONE, "num.replica.fetchers", SET, "3", most),
            (ONE, "remote.log.reader.threads", SET, "21", most),
        ] {
            let (error, why) = change(&mut client, resource, name, operation, value).await;
            let code = if expected.is_empty() { TAKEN } else { E::InvalidRequest.code() };
            assert_eq!(error, code, "{name}={value} of {resource:?}: {why}");
            assert!(why.contains(expected), "{name}={value} of {resource:?}: {why}");
        }
    });
}

#[test]
fn a_listeners_own_bound_of_connections_acts() {
    Bench::new(71, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        let name = "listener.name.plaintext.max.connections";
        assert_eq!(change(&mut client, ONE, name, SET, "2").await.0, TAKEN);
        let mut second = Client::connect(&io, address, "c").await;
        second.ask(&ApiVersionsRequest::default(), 0).await;
        let is_answered = Rc::new(Cell::new(false));
        let (io_of_third, answered) = (io.clone(), is_answered.clone());
        io.spawn(Class::Foreground, async move {
            let mut third = Client::connect(&io_of_third, address, "c").await;
            third.ask(&ApiVersionsRequest::default(), 0).await;
            answered.set(true);
        });
        io.sleep(Duration::from_secs(5)).await;
        assert!(!is_answered.get(), "a third connection waits at the limit");
        assert_eq!(change(&mut client, ONE, name, DELETE, "").await.0, TAKEN);
        io.sleep(Duration::from_secs(5)).await;
        assert!(is_answered.get(), "the third connection is served once the limit is removed");
    });
}

#[test]
fn all_configs_of_sasl_are_replaced_for_one_broker_at_a_time() {
    Bench::new(72, &[]).ask(|io, address| async move {
        let mut client = Client::connect(&io, address, "c").await;
        let replace = |resource: &'static str, configs: &[(&'static str, &'static str)]| {
            let config = |(name, value): &(&'static str, &'static str)| alter_configs::AlterableConfig {
                name: (*name).into(),
                value: Some((*value).into()),
            };
            let configs = configs.iter().map(config).collect();
            let resource =
                alter_configs::AlterConfigsResource { resource_type: 4, resource_name: resource.into(), configs };
            alter_configs::AlterConfigsRequest { resources: vec![resource], validate_only: false }
        };
        let (mechanisms, service) = ("sasl.enabled.mechanisms", "sasl.kerberos.service.name");
        for configs in [&[(mechanisms, "PLAIN"), (service, "kafka")][..], &[(mechanisms, "SCRAM-SHA-256")]] {
            assert_eq!(client.ask(&replace("1", configs), 2).await.responses[0].error_code, TAKEN);
            let refused = client.ask(&replace("", configs), 2).await;
            let refused = &refused.responses[0];
            assert_eq!(refused.error_code, E::InvalidRequest.code());
            assert!(refused.error_message.as_deref().is_some_and(|why| why.starts_with(OF_ONE_BROKER)));
        }
        let shown = client.ask(&described(4, "1", &[mechanisms, service]), 4).await;
        let shown: Vec<_> = shown.results[0].configs.iter().map(|config| config.value.as_deref()).collect();
        assert_eq!(shown, [Some("SCRAM-SHA-256"), None], "AlterConfigs resets omitted configs");
    });
}
