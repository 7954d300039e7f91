//! Pins the keys that all nodes of a cluster must derive in the same way, whatever their release.

use engine_runtime::link::golden::Samples;
use engine_runtime::link::trust::NODE_NAME;
use engine_runtime::version::Version;

use super::certificates::stores_from_secret;
use super::controller_listener::ControllerListener;
use super::jaas::PLAIN_MODULE;
use super::listener::Protocol;
use super::scope::{Configs, Scope};
use super::tokens::{TokenKey, digest};

#[test]
fn derived_keys_match_the_golden_file() {
    let login = format!(r#"{PLAIN_MODULE} required username="node" password="example";"#);
    let configs = Configs::from([
        ("listener.name.controller.plain.sasl.jaas.config".to_owned(), login),
        ("delegation.token.secret.key".to_owned(), "example".to_owned()),
    ]);
    let listener =
        ControllerListener { name: "CONTROLLER".into(), protocol: Protocol::SaslSsl, mechanism: "PLAIN".into() };
    let derived = listener.derive_secret(&configs, None).expect("a valid login").expect("a password");
    let stores = stores_from_secret(derived.secret.as_bytes()).expect("the secret is long enough");
    let trusted = stores.trusted_certificates().expect("a valid store");
    let (_, ca) = x509_parser::parse_x509_certificate(&trusted[0]).expect("a valid certificate");
    let token_key = TokenKey::new(&Scope::global(&configs)).expect("a key is configured");
    Samples::default()
        .text("the name in a node's certificate", NODE_NAME)
        .text("the cluster secret that the example login gives", &derived.secret)
        .bytes("the public key that this secret gives", ca.public_key().raw)
        .bytes("the issuer, which is the default of the crate rcgen", ca.subject().as_raw())
        .bytes("the stored digest of a delegation token", &digest(&token_key.hmac("id")))
        .check("derived-keys", Version::V1);
}
