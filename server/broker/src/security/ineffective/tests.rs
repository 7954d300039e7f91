//! Tests the nodes without TLS. `server/tests/process/ineffective.rs` has the cases that need certificates.

use std::sync::Arc;

use engine_metadata::brokers::{Broker, Endpoint};

use super::*;
use crate::security::controller_listener::ControllerListener;
use crate::security::listener::{ListenerConfig, Protocol};
use crate::security::scope::Configs;

fn configs(settings: &[(&str, &str)]) -> Configs {
    settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn security(protocols: &[Protocol], settings: &[(&str, &str)], flags: &SecurityConfig) -> Security {
    let listeners = Vec::from_iter(protocols.iter().map(|it| ListenerConfig::new(*it, ([127, 0, 0, 1], 0).into())));
    Security::new(&listeners, &configs(settings), flags).expect("the node starts")
}

fn warnings(protocols: &[Protocol], settings: &[(&str, &str)], flags: &SecurityConfig) -> String {
    static_warnings(&security(protocols, settings, flags), flags).join("\n")
}

#[test]
fn static_settings_that_no_port_reads_are_reported() {
    let flags = SecurityConfig::default();
    for (name, value, reason) in [
        ("ssl.client.auth", "required", "no listener of this node uses TLS"),
        ("connections.max.reauth.ms", "1000", "no listener of this node uses SASL"),
        ("listener.name.plaintext.ssl.client.auth", "required", "does not use TLS"),
        ("listener.name.plaintext.sasl.enabled.mechanisms", "PLAIN", "does not use SASL"),
        ("listener.name.http.ssl.enabled.protocols", "TLSv1.3", "--metrics-auth"),
        ("listener.name.http.sasl.enabled.mechanisms", "PLAIN", "HTTP port"),
        ("listener.name.cluster.ssl.truststore.location", "ca.pem", "between nodes"),
        ("listener.name.nope.max.connections", "5", NO_SUCH_LISTENER),
        ("listener.name.PLAINTEXT.max.connections", "5", NO_SUCH_LISTENER),
        ("listener.name.cluster.max.connection.creation.rate", "5", NO_SUCH_LISTENER),
    ] {
        let warning = warnings(&[Protocol::Plaintext], &[(name, value)], &flags);
        assert!(warning.contains(reason) && warning.ends_with(name), "{name}: {warning}");
    }
    for name in ["listener.name.sasl_plaintext.plain.sasl.jaas.config", "sasl.oauthbearer.expected.issuer"] {
        let warning = warnings(&[Protocol::SaslPlaintext], &[(name, "a")], &flags);
        assert!(warning.contains("mechanism") && warning.ends_with(name), "{name}: {warning}");
    }
}

#[test]
fn static_settings_with_an_effect_or_their_default_are_not_reported() {
    let settings = [
        ("connections.max.reauth.ms", "1000"),
        ("listener.name.plaintext.max.connections", "5"),
        ("listener.name.sasl_plaintext.scram-sha-256.connections.max.reauth.ms", "5"),
        ("max.connections", "5"),
        ("ssl.client.auth", "none"),
        ("ssl.keystore.location", ""),
        ("super.users", "User:admin; User:CN=a,OU=b;"),
    ];
    assert_eq!(warnings(&[Protocol::Plaintext, Protocol::SaslPlaintext], &settings, &SecurityConfig::default()), "");
}

#[test]
fn a_cluster_secret_replaces_the_credentials_of_the_controller_listener() {
    let listener = ControllerListener {
        name: "CONTROLLER".to_owned(),
        protocol: Protocol::SaslSsl,
        mechanism: "PLAIN".to_owned(),
    };
    let login = ("listener.name.controller.plain.sasl.jaas.config", "a");
    let flags = SecurityConfig { controller_listener: Some(listener), ..SecurityConfig::default() };
    assert_eq!(warnings(&[], &[login], &flags), "");

    let flags = SecurityConfig { cluster_secret: Some("secret".into()), ..flags };
    assert!(warnings(&[], &[login], &flags).ends_with(login.0));
    let stores = [
        ("listener.name.cluster.ssl.keystore.location", "own.pem"),
        ("listener.name.cluster.ssl.truststore.location", "copied.pem"),
        ("listener.name.controller.ssl.truststore.location", "copied.pem"),
    ];
    let expected = format!("--cluster-secret: {}, {}", stores[0].0, stores[2].0);
    assert!(warnings(&[], &stores, &flags).ends_with(&expected));
}

#[test]
fn malformed_super_users_are_reported() {
    for entry in ["admin,bob", "admin", "user:a", "User:", "User:a,User:b", "User:CN=a, User:CN=b", "User:a,b"] {
        let list = format!("User:root;{entry}");
        let warning = warnings(&[Protocol::Plaintext], &[("super.users", &list)], &SecurityConfig::default());
        assert!(warning.starts_with(&format!("the entry '{entry}' of super.users")), "{warning}");
    }
}

#[test]
fn dynamic_configs_without_effect_are_refused_unless_they_are_stored() {
    let security = security(&[Protocol::Plaintext], &[], &SecurityConfig::default());
    for name in [
        "ssl.client.auth",
        "ssl.enabled.protocols",
        "sasl.enabled.mechanisms",
        "listener.name.ssl.ssl.client.auth",
        "listener.name.plaintext.super.users",
        "listener.name.plaintext.authorizer.class.name",
        "listener.name.cluster.ssl.truststore.location",
        "listener.name.SSL.ssl.truststore.location",
        "listener.name.plaintext.max.connections.per.ip",
        "listener.name.plaintext.connections.max.idle.ms",
        "listener.name.plaintext.socket.request.max.bytes",
        "listener.name.plaintext.socket.connection.setup.timeout.ms",
        "listener.name.plaintext.plain.max.connections",
        "listener.name.PLAINTEXT.max.connections",
        "listener.name.nope.max.connections",
    ] {
        let mut image = MetadataImage::default();
        let node = LocalNode { id: 1, security: &security, image: &image };
        assert!(node.check_dynamic(Some(1), name, "5").is_err_and(|reason| reason.contains(name)), "{name}");

        image.broker_configs.insert(1, configs(&[(name, "5")]));
        let node = LocalNode { id: 1, security: &security, image: &image };
        assert_eq!(node.check_dynamic(Some(1), name, "5"), Ok(()));
        assert!(node.check_dynamic(Some(1), name, "6").is_err(), "{name}");
        assert!(node.dynamic_warnings()[0].ends_with(&format!("delete {name} --node 1`")), "{name}");
    }
}

#[test]
fn dynamic_configs_that_tools_set_are_accepted_and_reported() {
    let security = security(&[Protocol::Plaintext], &[], &SecurityConfig::default());
    for (name, has_effect) in [
        ("listener.name.internal.ssl.truststore.location", false),
        ("listener.name.plaintext.ssl.keystore.location", false),
        ("listener.name.plaintext.num.network.threads", false),
        ("num.io.threads", false),
        ("plugin.option", false),
        ("listener.name.plaintext.max.connections", true),
        ("max.connections.per.ip", true),
    ] {
        let mut image = MetadataImage::default();
        assert_eq!(LocalNode { id: 1, security: &security, image: &image }.check_dynamic(Some(1), name, "5"), Ok(()));
        image.broker_configs.insert(1, configs(&[(name, "5")]));
        let warnings = LocalNode { id: 1, security: &security, image: &image }.dynamic_warnings();
        assert_eq!(warnings.is_empty(), has_effect, "{name}: {warnings:?}");
    }
}

#[test]
fn a_limit_may_name_the_listener_of_another_broker() {
    let security = security(&[Protocol::Plaintext], &[], &SecurityConfig::default());
    let endpoints = vec![Endpoint { listener: "OUT".to_owned(), host: "b".to_owned(), port: 1 }];
    let mut image = MetadataImage::default();
    image.brokers.insert(2, Arc::new(Broker { id: 2, endpoints, ..Broker::default() }));
    let node = LocalNode { id: 1, security: &security, image: &image };
    let is_accepted = |name| [None, Some(1), Some(2)].map(|broker| node.check_dynamic(broker, name, "5").is_ok());
    assert_eq!(is_accepted("listener.name.out.max.connections"), [true, false, true]);
    assert_eq!(is_accepted("listener.name.plaintext.max.connections"), [true, true, false]);
    assert_eq!(is_accepted("listener.name.nope.max.connections"), [false; 3]);
}
