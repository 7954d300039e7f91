//! `corelog cert`: creates a CA and issues node and client certificates.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use corelog_broker::security::certificates::failed;
use credentials::stores::{encode_pkcs12, read_text};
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

/// Arguments of `corelog cert`.
#[derive(Debug, Args)]
pub struct CertArgs {
    /// Output directory. A CA (ca.pem and ca.key) is created there unless one exists. Nodes and clients do not need
    /// ca.key
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Issue a node certificate for the host names and IP addresses that clients use to reach the node, such as
    /// a.example.org,10.0.0.1. May be repeated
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
    let is_name = |name: &str| {
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:_-@".contains(&byte))
            && (1..=64).contains(&name.len())
    };
    let mut names = args.node.iter().flat_map(|hosts| hosts.split(',')).chain(args.client.iter().map(String::as_str));
    if let Some(name) = names.find(|name| !is_name(name)) {
        return Err(format!("\"{name}\" is not a valid certificate name; use up to 64 letters, digits and . : _ - @"));
    }
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&args.dir);
    created.map_err(|error| format!("Cannot create directory {}: {error}", args.dir.display()))?;
    let (ca, ca_pem) = load_or_create_ca(&args.dir)?;
    for hosts in &args.node {
        let hosts: Vec<&str> = hosts.split(',').collect();
        let mut params = params(hosts[0], &[&hosts[..], &[NODE_NAME]].concat(), args.days)?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        issue(
            &args.dir.join(format!("node-{}.pem", hosts[0])),
            &params,
            &ca,
            "node key and certificate for --tls-cert",
        )?;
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
