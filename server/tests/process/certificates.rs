//! Tests a broker with the stores that `openssl` and `keytool` create. The unit tests of `security::tls` cover each
//! kind of store and certificate.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;

use corelog_broker::security::tls::{PeerAuth, Tls};

use crate::broker::{Broker, Folder, await_some};
use crate::security::{corelog, start, write_file};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tls");

/// Runs `corelog cluster status` with two fixtures as its stores.
fn status(folder: &Folder, broker: &Broker, keystore: &str, truststore: &str) -> Result<String, String> {
    let store = |kind, name| format!("ssl.{kind}.location={FIXTURES}/{name}\nssl.{kind}.password=store-secret\n");
    let stores = store("keystore", keystore) + &store("truststore", truststore);
    write_file(folder, "client", &format!("security.protocol=SSL\n{stores}"));
    corelog(folder, &format!("cluster status -b {} --command-config client", broker.address))
}

#[test]
fn pkcs12_and_jks_stores_are_used_and_reloaded() {
    let folder = Folder::new("certificates-stores");
    let install = |fixture: &str, name: &str| {
        fs::copy(format!("{FIXTURES}/{fixture}"), folder.path("new")).expect("the fixture exists");
        fs::rename(folder.path("new"), folder.path(name)).expect("the folder is writable");
    };
    install("keytool17.p12", "keystore");
    install("trust.jks", "truststore");
    write_file(
        &folder,
        "server.properties",
        "listeners=SSL://127.0.0.1:0\nssl.client.auth=required\nssl.keystore.type=PKCS12\n\
         ssl.keystore.location=keystore\nssl.keystore.password=store-secret\nssl.key.password=store-secret\n\
         ssl.truststore.location=truststore\nlistener.name.ssl.ssl.truststore.password=store-secret\n",
    );
    let broker = start(&folder, "--config server.properties --audit-log audit").expect("the broker starts");
    assert!(!broker.log().contains("no effect"), "{}", broker.log());
    status(&folder, &broker, "openssl1.p12", "trust.p12").expect("both sides accept the other's certificate");

    status(&folder, &broker, "v1.pem", "ca.crt").expect_err("a version 1 certificate cannot be verified");
    let audit = await_some("a line", || fs::read_to_string(folder.path("audit")).ok().filter(|it| it.ends_with('\n')));
    assert!(audit.contains("version 1") && audit.contains("subjectAltName=DNS:NAME)`"), "{audit}");

    install("two-passwords.p12", "keystore");
    broker.signal("-HUP");
    broker.await_log("keeps its old certificates: the password does not decrypt the private key");
    status(&folder, &broker, "client.pem", "ca.crt").expect("the old keystore is still in use");

    install("v1.pem", "keystore");
    broker.signal("-HUP");
    broker.await_log("has loaded new certificates");
    let message = status(&folder, &broker, "client.pem", "ca.crt").expect_err("the command verifies the broker");
    assert!(message.contains("-extfile"), "{message}");
}

/// Returns the broker's log after its first attempt to fetch the keys from a server that uses `keystore` and sends
/// `response`. The server then keeps the connection open. The broker trusts the CA of the fixtures if `has_truststore`.
fn fetch_jwks(keystore: &str, has_truststore: bool, response: &str) -> String {
    let configs = [("ssl.keystore.location".to_owned(), format!("{FIXTURES}/{keystore}"))].into();
    let tls = Tls::new("JWKS", PeerAuth::Disabled, &configs).expect("the keystore is valid").config();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("the listener is bound");
    let response = response.to_owned();
    std::thread::spawn(move || {
        let (mut socket, _) = listener.accept()?;
        let mut session = rustls::ServerConnection::new(tls).expect("a session");
        let mut stream = rustls::Stream::new(&mut session, &mut socket);
        stream.read_exact(&mut [0; 3])?;
        stream.write_all(response.as_bytes())?;
        std::io::copy(&mut stream, &mut std::io::sink())
    });
    let folder = Folder::new(&format!("certificates-jwks-{}", address.port()));
    let truststore = format!("ssl.truststore.location=\"{FIXTURES}/trust.p12\" ssl.truststore.password=store-secret");
    let options = if has_truststore { truststore.as_str() } else { "" };
    let properties = format!(
        "listeners=SASL_PLAINTEXT://127.0.0.1:0\nsasl.enabled.mechanisms=OAUTHBEARER\n\
         sasl.oauthbearer.expected.issuer=a\nsasl.oauthbearer.expected.audience=b\n\
         sasl.oauthbearer.jwks.endpoint.url=https://{address}/\n\
         listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config=OAuthBearerLoginModule required {options};"
    );
    write_file(&folder, "server.properties", &properties);
    let broker = start(&folder, "--config server.properties").expect("the broker starts");
    broker.await_log("cannot refresh the OAuth signing keys");
    broker.log()
}

/// Asserts that [`fetch_jwks`] fails with a reason that contains `words`. The broker fetches on a thread of low priority,
/// which can time out on an overloaded machine. Such an attempt is repeated.
fn assert_fetch_fails(keystore: &str, has_truststore: bool, response: &str, words: &str) {
    await_some(words, || {
        let log = fetch_jwks(keystore, has_truststore, response);
        let has_reason = |words| log.lines().any(|line| line.contains("cannot refresh") && line.contains(words));
        assert!(has_reason(words) || has_reason("timed out"), "{log}");
        has_reason(words).then_some(())
    });
}

#[test]
fn jwks_endpoint_is_verified_with_the_truststore_of_the_login_module() {
    // The first message shows that the document has arrived.
    for (keystore, has_truststore, words) in
        [("server.pem", true, "is not a JWKS"), ("v1.pem", true, "-extfile"), ("server.pem", false, "certificate")]
    {
        assert_fetch_fails(keystore, has_truststore, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", words);
    }
}

#[test]
fn jwks_fetch_follows_no_redirect_and_is_limited_in_size_and_time() {
    let endless = format!("HTTP/1.1 200 OK\r\n\r\n{}", " ".repeat(2 << 20));
    for (response, words) in [
        ("HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n", "status is 302"),
        (endless.as_str(), "larger than the limit"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{", "timed out"),
    ] {
        assert_fetch_fails("server.pem", true, response, words);
    }
}
