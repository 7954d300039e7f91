//! Tests the forms of OAuth signing keys (JWKS), and a provider that is down.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair, RsaPublicKeyComponents};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};
use wire::protocol::messages::*;

use crate::broker::{Broker, Folder, await_some};
use crate::cli::Cli;
use crate::client::Client;
use crate::http_api::client::Http;
use crate::metrics::{get, http_address, scrape};
use crate::security::{self, write_file};

const KEYS_METRIC: &str = "corelog_oauth_signing_keys{listener=\"SASL_PLAINTEXT\"}";

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Starts a broker that accepts tokens, and the password `b` of the user `a`.
fn start(folder: &Folder, jwks_url: &str) -> Broker {
    let properties = format!(
        "listeners=SASL_PLAINTEXT://127.0.0.1:0\nsasl.enabled.mechanisms=OAUTHBEARER,PLAIN\n\
         listener.name.sasl_plaintext.plain.sasl.jaas.config=PlainLoginModule required user_a=b;\n\
         connection.failed.authentication.delay.ms=0\nsasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms=100\n\
         sasl.oauthbearer.expected.audience=ours\nsasl.oauthbearer.expected.issuer=ours\n\
         sasl.oauthbearer.jwks.endpoint.url={jwks_url}\n"
    );
    write_file(folder, "server.properties", &properties);
    security::start(folder, "--config server.properties --http 127.0.0.1:0").expect("the broker starts")
}

fn token(algorithm: &str, key_id: &str, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let header = json!({ "alg": algorithm, "kid": key_id });
    let claims = json!({ "sub": "a", "aud": "ours", "iss": "ours", "iat": 1, "exp": 1u64 << 33 });
    let signed = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
    format!("{signed}.{}", encode(sign(signed.as_bytes())))
}

/// Returns whether the broker accepts `token`, or `None` if it closes the connection without a response.
fn log_in(broker: &Broker, token: &str) -> Option<bool> {
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    client.request(&SaslHandshakeRequest { mechanism: "OAUTHBEARER".into() }, 1, |_| ()).expect("a response");
    let request =
        SaslAuthenticateRequest { auth_bytes: format!("n,,\x01auth=Bearer {token}\x01\x01").into_bytes().into() };
    client.request(&request, 2, |it| it.error_code == 0 && it.auth_bytes.is_empty()).ok()
}

/// Serves the JWKS in `document`, or the status 503 while it is `None`.
fn start_provider(document: Arc<Mutex<Option<Value>>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            drop(match &*document.lock().expect("the lock is not poisoned") {
                Some(document) => write!(stream, "HTTP/1.0 200 OK\r\n\r\n{document}"),
                None => write!(stream, "HTTP/1.0 503 Service Unavailable\r\n\r\n"),
            });
        }
    });
    address
}

#[test]
fn token_logins_can_be_retried_until_the_keys_have_loaded() {
    let folder = Folder::new("signing-keys-outage");
    let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("the seed has 32 bytes");
    let valid = token("EdDSA", "k", |text| key.sign(text).as_ref().to_vec());
    let document = Arc::new(Mutex::new(None));
    let publish = |jwks| *document.lock().expect("the lock is not poisoned") = jwks;
    let broker = start(&folder, &format!("http://{}/keys?key=hunter2", start_provider(document.clone())));
    let address = http_address(&broker.log());
    let http = Http::new(address).with_token(&valid);
    let client = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
                  sasl.jaas.config=PlainLoginModule required username=a password=b;";
    write_file(&folder, "client.properties", client);
    let cli = Cli::new(broker.address).with(&["--command-config", &folder.path("client.properties").to_string_lossy()]);

    assert_eq!(log_in(&broker, &valid), None);
    // These are more than the failed logins after which an address must wait.
    (0..30).for_each(|_| http.get("topics").expect_problem(503, "signing keys"));
    await_some("readiness", || (get(address, "/ready").0 == 200).then_some(()));
    assert_eq!(scrape(address).value(KEYS_METRIC), 0.0);
    let explained = cli.run("explain").expect_status(3).stdout;
    assert!(explained.contains("has no OAuth signing keys, so token logins on SASL_PLAINTEXT fail"), "{explained}");
    broker.await_log("cannot admit token logins");
    write_file(&folder, "token", &valid);
    let client = format!(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\nsasl.oauthbearer.token.endpoint.url=file://{}",
        folder.path("token").display()
    );
    write_file(&folder, "client.properties", &client);
    await_some("the hint", || cli.run("topic list --timeout 1s").stderr.contains("no signing keys").then_some(()));

    publish(Some(json!({ "keys": [] })));
    broker.await_log("none of the OAuth signing keys (JWKS) is usable");
    assert_eq!(log_in(&broker, &valid), None);

    publish(Some(json!({ "keys": [{ "kid": "k", "kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key()) }] })));
    assert!(await_some("the keys", || log_in(&broker, &valid)));
    assert_eq!(log_in(&broker, &token("EdDSA", "k", |_| vec![0; 64])), Some(false));
    http.get("topics").expect(200);
    assert_eq!(scrape(address).value(KEYS_METRIC), 1.0);
    cli.ok("explain");
    assert!(!broker.log().contains("hunter2"), "{}", broker.log());
}

#[test]
fn the_forms_of_keys_that_kafka_accepts_are_accepted_and_others_are_logged() {
    let folder = Folder::new("signing-keys-forms");
    let random = SystemRandom::new();
    let rsa = RsaKeyPair::generate(KeySize::Rsa2048).expect("a key");
    let modulus = RsaPublicKeyComponents::<Vec<u8>>::from(rsa.public_key()).n;
    let rsa_key = |id: &str, n: String| json!({ "kid": id, "kty": "RSA", "n": n, "e": "AQAB" });
    let with = |mut key: Value, name: &str, value: &str| {
        key[name] = value.into();
        key
    };
    let mut keys = vec![
        rsa_key("plain", encode(&modulus)),
        with(rsa_key("zero", encode([&[0], &modulus[..]].concat())), "e", "AAEAAQ"),
        rsa_key("padded", BASE64_URL_SAFE.encode(&modulus)),
        rsa_key("standard", BASE64_STANDARD.encode(&modulus) + "\r\n"),
        with(rsa_key("family", encode(&modulus)), "alg", "RSA"),
        with(rsa_key("only", encode(&modulus)), "alg", "PS512"),
        with(rsa_key("encryption", encode(&modulus)), "use", "enc"),
        rsa_key("short", encode(&modulus[..128])),
        rsa_key("garbage\n", "?".to_owned()),
        json!({ "kty": "oct", "k": "AQAB" }),
    ];
    let mut tokens = Vec::new();
    for (id, name, padding, is_valid) in [
        ("plain", "RS256", &signature::RSA_PKCS1_SHA256, true),
        ("plain", "RS384", &signature::RSA_PKCS1_SHA384, true),
        ("plain", "RS512", &signature::RSA_PKCS1_SHA512, true),
        ("plain", "PS256", &signature::RSA_PSS_SHA256, true),
        ("plain", "PS384", &signature::RSA_PSS_SHA384, true),
        ("plain", "PS256", &signature::RSA_PKCS1_SHA256, false),
        ("plain", "HS256", &signature::RSA_PKCS1_SHA256, false),
        ("zero", "RS256", &signature::RSA_PKCS1_SHA256, true),
        ("padded", "RS256", &signature::RSA_PKCS1_SHA256, true),
        ("standard", "RS256", &signature::RSA_PKCS1_SHA256, true),
        ("family", "RS256", &signature::RSA_PKCS1_SHA256, true),
        ("only", "PS512", &signature::RSA_PSS_SHA512, true),
        ("only", "RS256", &signature::RSA_PKCS1_SHA256, false),
        ("encryption", "RS256", &signature::RSA_PKCS1_SHA256, false),
    ] {
        let sign = |text: &[u8]| {
            let mut signature = vec![0; modulus.len()];
            rsa.sign(padding, &random, text, &mut signature).expect("the key can sign");
            signature
        };
        tokens.push((format!("{id} {name}"), token(name, id, sign), is_valid));
    }
    for (curve, name, algorithm) in [
        ("P-256", "ES256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        ("P-384", "ES384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        ("P-521", "ES512", &signature::ECDSA_P521_SHA512_FIXED_SIGNING),
    ] {
        let mut candidates = std::iter::repeat_with(|| EcdsaKeyPair::generate(algorithm).expect("a key"));
        let key = candidates.find(|key| key.public_key().as_ref()[1] == 0).expect("the candidates never end");
        let point = &key.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        // One coordinate omits its leading zero, and the other has one too many.
        keys.push(
            json!({ "kid": curve, "kty": "EC", "crv": curve, "x": encode(&x[1..]), "y": encode([&[0], y].concat()) }),
        );
        let sign = |text: &[u8]| key.sign(&random, text).expect("the key can sign").as_ref().to_vec();
        tokens.push((curve.to_owned(), token(name, curve, sign), true));
    }
    write_file(&folder, "jwks.json", &json!({ "keys": keys }).to_string());
    let broker = start(&folder, "file:jwks.json");
    let wrong = tokens.iter().filter(|(_, token, is_valid)| log_in(&broker, token) != Some(*is_valid));
    assert_eq!(Vec::from_iter(wrong.map(|(case, ..)| case.as_str())), [""; 0]);

    let log = broker.stop().log;
    let skipped = log.lines().filter_map(|line| Some(line.split_once("skipping the key ")?.1.split_once(" of ")?.0));
    assert_eq!(Vec::from_iter(skipped), ["\"encryption\"", "\"short\"", "\"garbage\\n\"", "number 10"], "{log}");
}
