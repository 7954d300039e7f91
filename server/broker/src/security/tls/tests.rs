//! Tests with the output of common `openssl` and `keytool` commands. `generate.sh`, next to the files, has the
//! commands.

use rustls::{ClientConnection, Connection, ServerConnection};

use super::*;
use crate::security::stores::Store;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/tls");
const STORE_PASSWORD: &str = "ssl.keystore.password=store-secret";
const KEY_PASSWORD: &str = "ssl.key.password=key-secret";
const TRUST_PASSWORD: &str = "ssl.truststore.password=store-secret";

/// Returns the configs for two fixtures, and the `NAME=VALUE` pairs in `more`.
fn configs(keystore: &str, truststore: &str, more: &[&str]) -> Configs {
    let stores = [("keystore", keystore), ("truststore", truststore)];
    let stores = stores.map(|(kind, name)| (format!("ssl.{kind}.location"), format!("{FIXTURES}/{name}")));
    let more = more.iter().map(|it| it.split_once('=').unwrap()).map(|(name, value)| (name.into(), value.into()));
    stores.into_iter().chain(more).collect()
}

fn stores(configs: &Configs) -> Stores {
    Stores::read(&Scope::global(configs)).unwrap()
}

fn fixture(name: &str) -> Vec<u8> {
    credentials::files::read_file(format!("{FIXTURES}/{name}").as_ref()).unwrap()
}

fn subjects(certificates: &[CertificateDer<'_>]) -> String {
    Vec::from_iter(certificates.iter().map(|it| CertificateInfo::parse(it).unwrap().subject)).join(" ")
}

/// Runs a handshake with mutual authentication in memory. Returns the subjects of the chain that the client sent, or
/// the first error and the side that found it.
fn handshake(server: &Configs, client: &Configs) -> Result<String, String> {
    let server = Tls::new("SSL", PeerAuth::Required, server).map_err(|reason| format!("startup: {reason}"))?;
    let client = ClientConnection::new(client_config(&stores(client))?.into(), "localhost".try_into().unwrap());
    let mut client = Connection::from(client.unwrap());
    let mut server = Connection::from(ServerConnection::new(server.config()).unwrap());
    let transfer = |from: &mut Connection, to: &mut Connection, receiver: &str| {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            to.read_tls(&mut unread).unwrap();
            to.process_new_packets().map_err(|error| format!("{receiver}: {}", describe_tls_error(&error)))?;
        }
        Ok::<(), String>(())
    };
    for _ in 0..2 {
        transfer(&mut client, &mut server, "server")?;
        transfer(&mut server, &mut client, "client")?;
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok(subjects(server.peer_certificates().unwrap()))
}

#[track_caller]
fn assert_refused<T>(result: Result<T, String>, words: &[&str]) {
    let message = result.err().unwrap_or_else(|| panic!("expected an error with {words:?}"));
    assert!(
        words.iter().all(|it| message.contains(it))
            && !message.contains("store-secret")
            && !message.contains("key-secret"),
        "{words:?}: {message}"
    );
}

#[test]
fn keystores_of_openssl_and_keytool_work_for_servers_and_clients() {
    let (p521, chained, keytool) = ("CN=p521", "CN=chained CN=intermediate CN=ca", "CN=keytool CN=ca");
    for (keystore, passwords, chain) in [
        ("server.pem", &[][..], "CN=server"),
        ("p521.pem", &[], p521),
        ("ed25519.pem", &[], "CN=ed25519"),
        ("pkcs1.pem", &[], "CN=server"),
        ("sec1.pem", &[], p521),
        ("pkcs8-aes.pem", &[KEY_PASSWORD], p521),
        ("pkcs8-3des.pem", &[KEY_PASSWORD], p521),
        ("pkcs8-pbe-sha1-3des.pem", &[KEY_PASSWORD], p521),
        ("unordered.pem", &[], chained),
        ("bag-attributes.pem", &[], chained),
        ("openssl3.p12", &[STORE_PASSWORD, "ssl.keystore.type=PKCS12"], chained),
        ("openssl1.p12", &[STORE_PASSWORD, "ssl.keystore.type=pkcs12"], chained),
        ("empty-password.p12", &[], chained),
        ("two-passwords.p12", &[STORE_PASSWORD, KEY_PASSWORD], chained),
        ("keytool17.p12", &[STORE_PASSWORD, "ssl.keystore.type=JKS"], keytool),
        ("keytool8.p12", &[STORE_PASSWORD], keytool),
        ("keystore.jks", &[STORE_PASSWORD, KEY_PASSWORD], chained),
    ] {
        let both = configs(keystore, "ca.crt", passwords);
        assert_eq!(handshake(&both, &both).as_deref(), Ok(chain), "{keystore}");
    }
}

#[test]
fn unusable_keystores_are_refused_with_the_remedy() {
    let wrong = "ssl.keystore.password=guess";
    for (keystore, passwords, remedy) in [
        ("rsa1024.pem", &[][..], "RSA of 2048"),
        ("dsa.jks", &[STORE_PASSWORD], "-keyalg RSA"),
        ("traditional-encrypted.pem", &[KEY_PASSWORD], "openssl pkcs8"),
        ("pkcs8-pbe-md5-des.pem", &[KEY_PASSWORD], "openssl pkcs8"),
        ("pkcs8-aes.pem", &[], "set ssl.key.password"),
        ("pkcs8-pbe-sha1-3des.pem", &["ssl.key.password=guess"], "set ssl.key.password"),
        ("openssl3.p12", &[], "set ssl.keystore.password"),
        ("openssl3.p12", &[wrong], "ssl.keystore.password is wrong"),
        ("keystore.jks", &[wrong, KEY_PASSWORD], "ssl.keystore.password is wrong"),
        ("keystore.jks", &[STORE_PASSWORD], "set ssl.key.password"),
        ("two-passwords.p12", &[STORE_PASSWORD], "set ssl.key.password"),
        ("trust.p12", &[STORE_PASSWORD], "has no private key"),
        ("openssl3.p12", &[STORE_PASSWORD, "ssl.keystore.type=BCFKS"], "keytool -importkeystore"),
    ] {
        assert_refused(Tls::new("SSL", PeerAuth::Disabled, &configs(keystore, "ca.crt", passwords)), &[remedy]);
    }
}

#[test]
fn truststores_trust_the_same_certificates_as_in_java() {
    for (truststore, password, trusted) in [
        ("trust.p12", &[TRUST_PASSWORD][..], "CN=ca"),
        ("trust.jks", &[TRUST_PASSWORD], "CN=ca"),
        ("trust.jks", &[], "CN=ca"),
        // Java finds no trusted certificate in this one.
        ("openssl-trust.p12", &[TRUST_PASSWORD], "CN=ca"),
        ("keytool17.p12", &[TRUST_PASSWORD], "CN=keytool CN=ca"),
        ("openssl3.p12", &[TRUST_PASSWORD], "CN=chained"),
        ("keystore.jks", &[TRUST_PASSWORD], "CN=chained"),
    ] {
        let certificates = stores(&configs("server.pem", truststore, password)).trusted_certificates();
        assert_eq!(certificates.map(|it| subjects(&it)).as_deref(), Ok(trusted), "{truststore}");
    }
    let without_password = stores(&configs("server.pem", "trust.p12", &[]));
    assert_refused(without_password.trusted_certificates(), &["set ssl.truststore.password"]);
}

#[test]
fn client_certificates_are_accepted_or_refused_with_the_remedy() {
    let connect = |keystore, truststore| {
        let passwords = [STORE_PASSWORD, TRUST_PASSWORD];
        handshake(&configs("server.pem", truststore, &passwords), &configs(keystore, "ca.crt", &passwords))
    };
    // This one has neither alternative names nor an extended key usage, and its root CA is signed with SHA-1.
    assert_eq!(connect("client.pem", "ca.crt").as_deref(), Ok("CN=client"));
    assert_eq!(connect("below-v1-ca.pem", "v1-ca.crt").as_deref(), Ok("CN=below-v1-ca CN=v1-ca"));
    assert_eq!(connect("self-signed.p12", "self-signed.p12").as_deref(), Ok("CN=self-signed"));
    for (keystore, truststore, remedy) in [
        ("v1.pem", "ca.crt", "-extfile"),
        ("req-x509.pem", "req-x509.pem", "CA:FALSE"),
        ("sha1.pem", "ca.crt", "SHA-256"),
        ("below-rsa1024-ca.pem", "rsa1024-ca.crt", "2048 bits"),
        ("server-only.pem", "ca.crt", "clientAuth"),
        ("client.pem", "client.pem", "add the CA's certificate"),
        ("self-signed.p12", "ca.crt", "add the CA's certificate"),
    ] {
        assert_refused(connect(keystore, truststore), &["server: ", remedy]);
    }
}

#[test]
fn any_server_certificate_is_served_and_the_client_gives_the_remedy() {
    for (keystore, truststore, remedy) in [
        ("v1.pem", "ca.crt", "-extfile"),
        ("req-x509.pem", "req-x509.pem", "CA:FALSE"),
        ("sha1.pem", "ca.crt", "SHA-256"),
        ("client.pem", "ca.crt", "subjectAltName"),
    ] {
        let result = handshake(&configs(keystore, "ca.crt", &[]), &configs("client.pem", truststore, &[]));
        assert_refused(result, &["client: ", remedy]);
    }
}

#[test]
fn a_trusted_peer_cannot_issue_certificates() {
    let with = |keystore| configs(keystore, "self-signed.p12", &[STORE_PASSWORD, TRUST_PASSWORD]);
    let (peer, forged) = (with("self-signed.p12"), with("forged.pem"));
    assert_eq!(handshake(&peer, &peer).as_deref(), Ok("CN=self-signed"));
    assert_refused(handshake(&peer, &forged), &["server: ", "issuer is unknown"]);
    assert_refused(handshake(&forged, &peer), &["client: ", "issuer is unknown"]);

    // The same holds next to a CA.
    let trusted = [stores(&peer), stores(&configs("server.pem", "ca.crt", &[]))];
    let verifier =
        trust::client_verifier(&trusted.map(|it| it.trusted_certificates().unwrap()).concat(), true).unwrap();
    let is_admitted = |keystore| {
        let key = stores(&with(keystore)).certified_key().unwrap();
        verifier.verify_client_cert(&key.cert[0], &[], UnixTime::now()).is_ok()
    };
    assert_eq!(["self-signed.p12", "client.pem", "forged.pem"].map(is_admitted), [true, true, false]);
}

#[test]
fn node_certificates_that_no_node_can_verify_prevent_startup() {
    for (keystore, truststore, remedy) in [
        ("v1.pem", "ca.crt", "corelog-node"),
        ("req-x509.pem", "req-x509.pem", "CA:FALSE"),
        ("sha1.pem", "ca.crt", "SHA-256"),
        ("server-only.pem", "ca.crt", "both for a node"),
    ] {
        let tls = Tls::new("CLUSTER", PeerAuth::Nodes(Trust::default()), &configs(keystore, truststore, &[]));
        assert_refused(tls, &[remedy, "--cluster-secret"]);
    }
}

#[test]
fn trusted_certificates_without_effect_are_named() {
    let warnings = |truststore| {
        let trusted = stores(&configs("server.pem", truststore, &[TRUST_PASSWORD])).trusted_certificates().unwrap();
        trust::ineffective_certificates(&trusted).concat()
    };
    assert_eq!(["ca.crt", "v1-ca.crt", "self-signed.p12", "keytool17.p12"].map(warnings), [""; 4]);
    assert!(warnings("rsa1024-ca.crt").contains("CN=rsa1024-ca has an RSA key of fewer than 2048 bits"));
    assert!(warnings("dsa.jks").contains("CN=dsa has a DSA key"));
    assert!(warnings("client.pem").contains("add the certificate of its CA, CN=ca"));
}

#[test]
fn pem_may_have_any_layout_but_must_be_complete() {
    let chain = |bytes: Vec<u8>| {
        Stores { keys: Some(Store::new(bytes)), ..Stores::default() }.certified_key().map(|key| subjects(&key.cert))
    };
    let [pem, ca, other] = ["client.pem", "ca.crt", "v1.pem"].map(|name| String::from_utf8(fixture(name)).unwrap());
    for text in [
        format!("\u{feff}{}", pem.replace('\n', "\r\n")),
        pem.replace('\n', "\n    "),
        pem.replace('\n', " "),
        pem.replace('\n', ""),
        format!("{pem}# {ca}"),
    ] {
        assert_eq!(chain(text.clone().into()).as_deref(), Ok("CN=client"), "{text}");
    }
    assert_eq!(chain([b"friendlyName: \xe4\n", pem.as_bytes()].concat()).as_deref(), Ok("CN=client"));
    assert_refused(chain(format!("{pem}{}", &ca[..200]).into()), &["incomplete"]);
    let certificate_at = |pem: &str| pem.find("-----BEGIN CERTIFICATE").unwrap();
    let mismatched = [&pem[..certificate_at(&pem)], &other[certificate_at(&other)..]].concat();
    assert_refused(chain(mismatched.into()), &["matches its private key"]);
}

#[test]
fn truncated_stores_are_refused() {
    for name in ["keystore.jks", "trust.jks", "empty-password.p12"] {
        let bytes = fixture(name);
        let read = |length| Stores { trusted: Some(Store::new(&bytes[..length])), ..Stores::default() };
        assert!(read(bytes.len()).trusted_certificates().is_ok(), "{name}");
        assert!((0..bytes.len()).all(|length| read(length).trusted_certificates().is_err()), "{name}");
    }
}
