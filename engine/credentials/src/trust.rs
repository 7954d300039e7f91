//! Builds rustls's certificate verifiers from a truststore. All verification is done by rustls.
//!
//! A truststore may hold the self-signed certificates of individual peers. rustls treats every trusted certificate as a
//! CA, so such a peer could issue itself a certificate with any name. Invariant, as in Java: a trusted certificate that
//! is not a CA admits only the peer that presents exactly that certificate.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};
use x509_parser::public_key::PublicKey;

/// The smallest RSA key whose signatures rustls verifies, in bits.
const MIN_RSA_BITS: usize = 2048;
/// The number of certificates after its own that a peer's chain may use, as with Java's
/// `jdk.tls.maxCertificateChainLength`.
const MAX_INTERMEDIATES: usize = 10;

/// Returns the verifier of client certificates. Unless `is_mandatory`, it admits clients without a certificate.
pub fn client_verifier(
    trusted: &[CertificateDer<'static>],
    is_mandatory: bool,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let verifiers = Verifiers::new(trusted, |roots| {
        let builder = WebPkiClientVerifier::builder_with_provider(roots, default_provider().into());
        if is_mandatory { builder.build() } else { builder.allow_unauthenticated().build() }
    });
    Ok(Arc::new(verifiers?))
}

/// Returns the verifier of server certificates.
pub fn server_verifier(trusted: &[CertificateDer<'static>]) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let build = |roots| WebPkiServerVerifier::builder_with_provider(roots, default_provider().into()).build();
    Ok(Arc::new(Verifiers::new(trusted, build)?))
}

/// Returns a verifier that checks only the signatures of the handshake, and names the CAs of all `verifiers` to the
/// client. Returns `None` if there are none.
pub fn deferred_verifier(verifiers: &[Arc<dyn ClientCertVerifier>]) -> Option<Arc<dyn ClientCertVerifier>> {
    let hints = verifiers.iter().flat_map(|verifier| verifier.root_hint_subjects()).cloned().collect();
    Some(Arc::new(Deferred { signatures: verifiers.first()?.clone(), hints }))
}

#[derive(Debug)]
struct Deferred {
    signatures: Arc<dyn ClientCertVerifier>,
    hints: Vec<DistinguishedName>,
}

impl ClientCertVerifier for Deferred {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}

/// Describes the trusted certificates that admit peers in Kafka but cannot do so here, with the remedy.
pub fn ineffective_certificates(trusted: &[CertificateDer<'_>]) -> Vec<String> {
    let parsed: Vec<_> = trusted.iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1)).collect();
    let describe = |certificate: &X509Certificate<'_>| {
        let (subject, issuer) = (certificate.subject(), certificate.issuer());
        match certificate.public_key().parsed() {
            Ok(PublicKey::RSA(key)) if key.key_size() < MIN_RSA_BITS => Some(format!(
                "{subject} has an RSA key of fewer than {MIN_RSA_BITS} bits; replace it and the certificates it issued"
            )),
            Ok(PublicKey::DSA(_)) => {
                Some(format!("{subject} has a DSA key; replace it and the certificates it issued"))
            }
            _ if !is_ca(certificate) && parsed.iter().all(|other| other.subject() != issuer) => {
                Some(format!("{subject} is neither a CA nor self-signed; add the certificate of its CA, {issuer}"))
            }
            _ => None,
        }
    };
    parsed.iter().filter_map(describe).collect()
}

/// Returns true if a trusted certificate may issue others. Version 1 has no extension that could deny it.
fn is_ca(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() == X509Version::V1 || certificate.is_ca()
}

/// Returns the intermediate certificates from which rustls may build a path to a trusted CA.
///
/// rustls tries every order of the certificates that have the same subject, and does so on the core and before the peer
/// is authenticated. Ten such certificates take seconds. A real chain repeats at most one subject, for a CA that is
/// cross-signed or has changed its key. Later repetitions are therefore ignored, which leaves at most two paths.
fn usable_intermediates<'a>(presented: &[CertificateDer<'a>]) -> Vec<CertificateDer<'a>> {
    let mut subjects = BTreeSet::new();
    let mut has_repeated = false;
    let mut is_usable = |der: &CertificateDer<'_>| {
        let Ok(certificate) = webpki::EndEntityCert::try_from(der) else { return false };
        subjects.insert(certificate.subject().to_vec()) || !std::mem::replace(&mut has_repeated, true)
    };
    presented.iter().take(MAX_INTERMEDIATES).filter(|der| is_usable(der)).cloned().collect()
}

/// Two verifiers of rustls, and the choice between them.
#[derive(Debug)]
struct Verifiers<V: ?Sized> {
    /// The trusted certificates that are not CAs.
    peers: Vec<CertificateDer<'static>>,
    /// Trusts the whole truststore. Verifies the certificates in `peers`, and all handshake signatures.
    all: Arc<V>,
    /// Trusts only the CAs, and verifies all other certificates. `None` if the truststore has no CA.
    cas: Option<Arc<V>>,
}

impl<V: ?Sized> Verifiers<V> {
    fn new(
        trusted: &[CertificateDer<'static>],
        build: impl Fn(Arc<RootCertStore>) -> Result<Arc<V>, VerifierBuilderError>,
    ) -> Result<Verifiers<V>, String> {
        let verifier = |certificates: &[CertificateDer<'static>]| {
            let mut roots = RootCertStore::empty();
            for certificate in certificates {
                roots.add(certificate.clone()).map_err(|error| {
                    format!("the truststore contains an unusable certificate ({error}); remove or replace it")
                })?;
            }
            build(roots.into()).map_err(|error| format!("the truststore is unusable: {error}"))
        };
        let (cas, peers): (Vec<_>, Vec<_>) =
            trusted.iter().cloned().partition(|der| X509Certificate::from_der(der).is_ok_and(|(_, it)| is_ca(&it)));
        Ok(Verifiers { peers, all: verifier(trusted)?, cas: (!cas.is_empty()).then(|| verifier(&cas)).transpose()? })
    }

    fn select(&self, end_entity: &CertificateDer<'_>) -> Result<&V, Error> {
        match self.peers.iter().any(|peer| peer[..] == end_entity[..]) {
            true => Ok(&*self.all),
            false => self.cas.as_deref().ok_or(CertificateError::UnknownIssuer.into()),
        }
    }
}

/// Implements the methods that both verifier traits have for handshake signatures.
macro_rules! delegate_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.all.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.all.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.all.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for Verifiers<dyn ClientCertVerifier> {
    fn client_auth_mandatory(&self) -> bool {
        self.all.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.all.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.select(end_entity)?.verify_client_cert(end_entity, &usable_intermediates(intermediates), now)
    }

    delegate_signatures!();
}

impl ServerCertVerifier for Verifiers<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let intermediates = usable_intermediates(intermediates);
        self.select(end_entity)?.verify_server_cert(end_entity, &intermediates, name, ocsp_response, now)
    }

    delegate_signatures!();
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    type Issuer = CertifiedIssuer<'static, KeyPair>;

    fn certificate(name: &str, is_ca: bool, issuer: Option<&Issuer>) -> Issuer {
        let mut params = CertificateParams::new(["localhost".to_owned()]).expect("the name is valid");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        let key = KeyPair::generate().expect("a key is generated");
        match issuer {
            Some(issuer) => Issuer::signed_by(params, key, issuer),
            None => Issuer::self_signed(params, key),
        }
        .expect("the certificate is signed")
    }

    /// Verifies `leaf` as a client and as a server.
    fn verify(root: &Issuer, leaf: &Issuer, chain: &[&Issuer]) -> [Result<(), Error>; 2] {
        let trusted = [root.der().clone()];
        let chain: Vec<_> = chain.iter().map(|it| it.der().clone()).collect();
        let name = ServerName::try_from("localhost").expect("the name is valid");
        let client = client_verifier(&trusted, true).expect("the CA is usable");
        let server = server_verifier(&trusted).expect("the CA is usable");
        [
            client.verify_client_cert(leaf.der(), &chain, UnixTime::now()).map(drop),
            server.verify_server_cert(leaf.der(), &chain, &name, &[], UnixTime::now()).map(drop),
        ]
    }

    #[test]
    fn many_issuers_of_one_name_do_not_exhaust_the_path_search() {
        let root = certificate("root", true, None);
        let issuers = [(); 10].map(|()| certificate("x", true, None));
        let leaf = certificate("leaf", false, Some(&issuers[0]));
        // The search ends with another error after 200,000 paths.
        let unknown = Err(CertificateError::UnknownIssuer.into());
        assert_eq!(verify(&root, &leaf, &issuers.each_ref()), [unknown.clone(), unknown]);
    }

    #[test]
    fn chain_with_a_changed_ca_key_is_accepted_in_any_order() {
        let root = certificate("root", true, None);
        let old = certificate("issuer", true, Some(&root));
        let new = certificate("issuer", true, Some(&old));
        let leaf = certificate("leaf", false, Some(&new));
        assert_eq!(verify(&root, &leaf, &[&new, &old, &root]), [Ok(()), Ok(())]);
        assert_eq!(verify(&root, &leaf, &[&root, &old, &new]), [Ok(()), Ok(())]);
    }
}
