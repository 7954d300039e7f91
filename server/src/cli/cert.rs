//! `corelog cert`: creates a CA and issues node and client certificates.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use engine::link::trust::NODE_NAME;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use crate::security::certificates::failed;
use crate::security::stores::read_text;

const DAY: Duration = Duration::from_secs(86_400);
/// How long an authority lives.
const AUTHORITY_DAYS: u32 = 3650;
/// Clocks may be behind by so much.
const BACKDATED: Duration = Duration::from_secs(3600);

/// What `corelog cert` is to make.
#[derive(Debug, Args)]
pub struct Wanted {
    /// Where the files go. An authority is made there, unless it has one: ca.pem, and ca.key, which no node or client needs
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// A node, by the names and addresses that clients reach it by, such as a.example.org,10.0.0.1; may be repeated
    #[arg(long, value_name = "HOST,...")]
    node: Vec<String>,
    /// A client, whose principal is User:CN=NAME; may be repeated
    #[arg(long, value_name = "NAME")]
    client: Vec<String>,
    /// How long the certificates of nodes and clients hold
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=i64::from(AUTHORITY_DAYS)))]
    days: u32,
}

/// Makes them, and says what it has made. Those of the same names are replaced: so they are renewed.
///
/// # Errors
/// A sentence that says why not.
pub fn make(wanted: &Wanted) -> Result<(), String> {
    let is_name = |name: &str| {
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:_-@".contains(&byte))
            && (1..=64).contains(&name.len())
    };
    let mut names =
        wanted.node.iter().flat_map(|hosts| hosts.split(',')).chain(wanted.client.iter().map(String::as_str));
    if let Some(name) = names.find(|name| !is_name(name)) {
        return Err(format!("\"{name}\" is no name for a certificate; take up to 64 letters, digits and . : _ - @"));
    }
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&wanted.dir);
    made.map_err(|error| format!("{} cannot be made: {error}", wanted.dir.display()))?;
    let (authority, authority_pem) = authority(&wanted.dir)?;
    for hosts in &wanted.node {
        let hosts: Vec<&str> = hosts.split(',').collect();
        let mut params = params(hosts[0], &[&hosts[..], &[NODE_NAME]].concat(), wanted.days)?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        issue(&wanted.dir.join(format!("node-{}.pem", hosts[0])), &params, &authority, "for --tls-cert")?;
    }
    for name in &wanted.client {
        let mut params = params(name, &[], wanted.days)?;
        params.extended_key_usages = vec![ClientAuth];
        let (key, certificate) =
            issue(&wanted.dir.join(format!("client-{name}.pem")), &params, &authority, &format!("User:CN={name}"))?;
        let stores = [
            ("keystore.key", key),
            ("keystore.certificate.chain", certificate),
            ("truststore.certificates", authority_pem.clone()),
        ];
        let stores = stores.map(|(name, pem)| format!("ssl.{name}={}\n", pem.trim().replace('\n', "\\n"))).concat();
        let path = wanted.dir.join(format!("client-{name}.properties"));
        write(&path, &format!("security.protocol=SSL\nssl.keystore.type=PEM\nssl.truststore.type=PEM\n{stores}"))?;
        println!("{}: the same, for --command-config and Java's clients", path.display());
    }
    Ok(())
}

/// That of the directory, and its certificate.
fn authority(dir: &Path) -> Result<(Issuer<'static, KeyPair>, String), String> {
    let (certificate, key) = (dir.join("ca.pem"), dir.join("ca.key"));
    if !certificate.exists() && !key.exists() {
        let mut params = params("Corelog authority", &[], AUTHORITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pair = KeyPair::generate().map_err(failed)?;
        write(&key, &pair.serialize_pem())?;
        write(&certificate, &params.self_signed(&pair).map_err(failed)?.pem())?;
        println!("{}: for --tls-ca and all clients, until {}", certificate.display(), params.not_after.date());
        println!("{}: signs for all; keep it away from the nodes", key.display());
    }
    let (certificate, key) = (read_text(&certificate)?, read_text(&key)?);
    let issuer = KeyPair::from_pem(&key).and_then(|key| Issuer::from_ca_cert_pem(&certificate, key));
    Ok((
        issuer.map_err(|error| format!("ca.pem and ca.key in {} are no authority: {error}", dir.display()))?,
        certificate,
    ))
}

#[expect(clippy::disallowed_methods, reason = "the command has no core with an Io")]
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

/// Writes a new key with its certificate, and gives both.
fn issue(
    path: &Path,
    params: &CertificateParams,
    authority: &Issuer<'_, KeyPair>,
    what: &str,
) -> Result<(String, String), String> {
    let key = KeyPair::generate().map_err(failed)?;
    let (certificate, key) = (params.signed_by(&key, authority).map_err(failed)?.pem(), key.serialize_pem());
    write(path, &format!("{key}{certificate}"))?;
    println!("{}: {what}, until {}", path.display(), params.not_after.date());
    Ok((key, certificate))
}

/// For its owner alone, and whole or not at all: a broker may be reading it.
#[expect(clippy::disallowed_methods, reason = "the command has no core with an Io")]
fn write(path: &Path, text: &str) -> Result<(), String> {
    let new = path.with_added_extension("new");
    drop(std::fs::remove_file(&new));
    let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&new);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written
        .and_then(|()| std::fs::rename(&new, path))
        .map_err(|error| format!("{} cannot be written: {error}", path.display()))
}
