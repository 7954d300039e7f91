//! `corelog cert`: creates a CA and issues node and client certificates.

use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use corelog_broker::security::certificates::failed;
use credentials::files::read_text;
use credentials::stores::encode_pkcs12;
use engine_runtime::link::trust::NODE_NAME;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};

const DAY: Duration = Duration::from_secs(86_400);
/// Validity of a generated CA certificate, in days.
const CA_VALIDITY_DAYS: u32 = 3650;
/// How far a certificate's start of validity is backdated, to tolerate clock skew.
const BACKDATED: Duration = Duration::from_secs(3600);
/// The password of the files for browsers, which refuse a file without one. Only the mode of a file protects it.
const BROWSER_PASSWORD: &str = "corelog";
/// The limit of X.509 on a common name. Clients compare a host with the alternative names, which may be longer.
const MAX_COMMON_NAME_BYTES: usize = 64;
/// The limit of DNS on a name.
const MAX_HOST_BYTES: usize = 253;
/// The limit of DNS on the part of a name between two dots.
const MAX_LABEL_BYTES: usize = 63;
/// The longest part of a file name that comes from a host. File systems allow 255 bytes in all.
const MAX_FILE_STEM_BYTES: usize = 240;

/// Arguments of `corelog cert`.
#[derive(Debug, Args)]
pub struct CertArgs {
    /// Output directory. A CA (ca.pem and ca.key) is created there unless one exists. Nodes and clients do not need
    /// ca.key
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Issue a node certificate for the host names and IP addresses that clients use to reach the node, such as
    /// a.example.org,10.0.0.1. A name may be a wildcard, such as *.example.org. May be repeated
    #[arg(long, value_name = "HOST,...")]
    node: Vec<String>,
    /// Issue a client certificate for the principal User:CN=NAME. May be repeated
    #[arg(long, value_name = "NAME")]
    client: Vec<String>,
    /// Validity of the node and client certificates, in days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=i64::from(CA_VALIDITY_DAYS)))]
    days: u32,
}

/// Generates the requested certificates and prints the files written. Existing files with the same names are replaced,
/// which renews them.
///
/// # Errors
/// If a name or the existing CA is invalid, or a file cannot be written.
pub fn generate(args: &CertArgs) -> Result<(), String> {
    args.node.iter().flat_map(|hosts| hosts.split(',')).try_for_each(check_host)?;
    if let Some(name) = args.client.iter().find(|name| !is_word(name, b".:_-@", MAX_COMMON_NAME_BYTES)) {
        return Err(format!(
            "\"{name}\" is not a valid client name; use up to {MAX_COMMON_NAME_BYTES} letters, digits and . : _ - @"
        ));
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&args.dir);
    created.map_err(|error| format!("Cannot create directory {}: {error}", args.dir.display()))?;
    let (ca, ca_pem) = load_or_create_ca(&args.dir)?;
    for hosts in &args.node {
        let hosts: Vec<&str> = hosts.split(',').collect();
        let common_name = prefix(hosts[0], MAX_COMMON_NAME_BYTES);
        let mut params = params(common_name, &[&hosts[..], &[NODE_NAME]].concat(), args.days)?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        let file = format!("node-{}.pem", prefix(&hosts[0].replace('*', "_wildcard"), MAX_FILE_STEM_BYTES));
        issue(&args.dir.join(file), &params, &ca, "node key and certificate for --tls-cert")?;
    }
    for name in &args.client {
        let mut params = params(name, &[], args.days)?;
        params.extended_key_usages = vec![ClientAuth];
        let (key, certificate) =
            issue(&args.dir.join(format!("client-{name}.pem")), &params, &ca, &format!("User:CN={name}"))?;
        let stores = [
            ("keystore.key", key.serialize_pem()),
            ("keystore.certificate.chain", certificate.pem()),
            ("truststore.certificates", ca_pem.clone()),
        ];
        let stores = stores.map(|(name, pem)| format!("ssl.{name}={}\n", pem.trim().replace('\n', "\\n"))).concat();
        let path = args.dir.join(format!("client-{name}.properties"));
        write(&path, format!("security.protocol=SSL\nssl.keystore.type=PEM\nssl.truststore.type=PEM\n{stores}"))?;
        println!("{}: client configuration for --command-config and Java clients", path.display());
        let path = path.with_extension("p12");
        write(&path, encode_pkcs12(&key.serialize_der(), certificate.der(), BROWSER_PASSWORD))?;
        println!(
            "{}: import it into a browser for the web console; its password is {BROWSER_PASSWORD}",
            path.display()
        );
    }
    Ok(())
}

fn is_word(text: &str, punctuation: &[u8], max_bytes: usize) -> bool {
    (1..=max_bytes).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

fn prefix(ascii: &str, max_bytes: usize) -> &str {
    &ascii[..ascii.len().min(max_bytes)]
}

/// Checks that TLS clients can match `host`. Most of them ignore a wildcard that only one label follows.
fn check_host(host: &str) -> Result<(), String> {
    let domain = host.strip_prefix("*.").filter(|domain| domain.contains('.')).unwrap_or(host);
    if domain.contains('*') {
        return Err(format!(
            "\"{host}\" is not a valid wildcard; begin it with *. and add at least two labels, as in *.example.org"
        ));
    }
    let is_name = host.len() <= MAX_HOST_BYTES && domain.split('.').all(|it| is_word(it, b"_-", MAX_LABEL_BYTES));
    if is_name || host.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    Err(format!(
        "\"{host}\" is not a host name or an IP address; give no port, and use up to {MAX_HOST_BYTES} letters, digits \
         and . _ -, with 1 to {MAX_LABEL_BYTES} between dots"
    ))
}

/// Loads the CA in `dir`, creating it if absent. Returns the issuer and its certificate as PEM.
fn load_or_create_ca(dir: &Path) -> Result<(Issuer<'static, KeyPair>, String), String> {
    let (certificate, key) = (dir.join("ca.pem"), dir.join("ca.key"));
    if !certificate.exists() && !key.exists() {
        let mut params = params("Corelog authority", &[], CA_VALIDITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pair = KeyPair::generate().map_err(failed)?;
        write(&key, pair.serialize_pem())?;
        write(&certificate, params.self_signed(&pair).map_err(failed)?.pem())?;
        println!(
            "{}: CA certificate for --tls-ca and all clients, valid until {}",
            certificate.display(),
            params.not_after.date()
        );
        println!("{}: CA private key; keep it secret and do not copy it to the nodes", key.display());
    }
    let (certificate, key) = (read_text(&certificate)?, read_text(&key)?);
    let issuer = KeyPair::from_pem(&key).and_then(|key| Issuer::from_ca_cert_pem(&certificate, key));
    Ok((
        issuer
            .map_err(|error| format!("ca.pem and ca.key in directory {} are not a valid CA: {error}", dir.display()))?,
        certificate,
    ))
}

#[expect(clippy::disallowed_methods, reason = "this command runs without an Io")]
fn params(name: &str, hosts: &[&str], days: u32) -> Result<CertificateParams, String> {
    let mut params =
        CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>()).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) =
        ((SystemTime::now() - BACKDATED).into(), (SystemTime::now() + DAY * days).into());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Generates a key and a signed certificate, writes them to `path`, and returns both.
fn issue(
    path: &Path,
    params: &CertificateParams,
    ca: &Issuer<'_, KeyPair>,
    description: &str,
) -> Result<(KeyPair, Certificate), String> {
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = params.signed_by(&key, ca).map_err(failed)?;
    write(path, key.serialize_pem() + &certificate.pem())?;
    println!("{}: {description}, valid until {}", path.display(), params.not_after.date());
    Ok((key, certificate))
}

/// Writes a file with mode 0600. The replacement is atomic, because a broker may be reading the file.
#[expect(clippy::disallowed_methods, reason = "this command runs without an Io")]
fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<(), String> {
    let new = path.with_added_extension("new");
    drop(std::fs::remove_file(&new));
    let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&new);
    let written = file.and_then(|mut file| file.write_all(content.as_ref()).and_then(|()| file.sync_all()));
    written
        .and_then(|()| std::fs::rename(&new, path))
        .map_err(|error| format!("File {} cannot be written: {error}", path.display()))
}
