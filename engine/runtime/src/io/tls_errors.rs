//! Explains TLS failures to an operator.
//!
//! rustls applies the rules of the web PKI, which are stricter than Java's. Certificates that worked with Kafka can
//! therefore fail, and the library's error names do not say how to fix them.

use rustls::{AlertDescription, CertificateError, Error};

/// Describes `error`. If a certificate is the cause, the text ends with the remedy.
pub fn describe_tls_error(error: &Error) -> String {
    use AlertDescription as Alert;
    match error {
        Error::InvalidCertificate(error) => describe_certificate_error(error),
        Error::NoCertificatesPresented => {
            "the peer sent no certificate; give it a keystore with an RSA, ECDSA or Ed25519 key, and a certificate \
             from a CA in this node's truststore"
                .to_owned()
        }
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRequired
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate,
        ) => format!("{error}; the peer did not accept this side's certificate, and the peer's log has the reason"),
        _ => error.to_string(),
    }
}

fn describe_certificate_error(error: &CertificateError) -> String {
    use CertificateError as E;
    let cause = match error {
        E::Other(other) => other.0.downcast_ref::<webpki::Error>(),
        _ => None,
    };
    match (error, cause) {
        (_, Some(webpki::Error::UnsupportedCertVersion)) => {
            "the certificate or an intermediate CA is X.509 version 1; sign it again with an extension, for example \
             `openssl x509 -req -extfile <(echo subjectAltName=DNS:NAME)`"
        }
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => {
            "the certificate is marked as a CA; create it again without CA:TRUE, for example with `openssl req -x509 \
             -addext basicConstraints=critical,CA:FALSE`"
        }
        (_, Some(webpki::Error::EndEntityUsedAsCa)) => {
            "an issuer in the certificate chain is not a CA; use an issuer with basicConstraints=CA:TRUE"
        }
        (_, Some(webpki::Error::UnsupportedCriticalExtension)) => {
            "the certificate has an unsupported critical extension; sign it again without marking that extension as \
             critical"
        }
        (E::UnknownIssuer, _) => {
            "the certificate's issuer is unknown; add the CA's certificate, which needs CA:TRUE, to the truststore, \
             and any intermediate CAs to the keystore"
        }
        (
            E::UnsupportedSignatureAlgorithmContext { .. } | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            _,
        ) => {
            "the certificate chain uses an unsupported algorithm, such as SHA-1, MD5 or DSA; sign it again with \
             SHA-256 and an RSA or ECDSA key"
        }
        (E::BadSignature, _) => {
            "a signature cannot be verified; replace any RSA key of fewer than 2048 bits, and check that the \
             truststore has the issuing CA and not another of the same name"
        }
        (E::InvalidPurpose | E::InvalidPurposeContext { .. }, _) => {
            "the certificate's extended key usage does not allow this use; sign it again with clientAuth for a client, \
             serverAuth for a server, or both for a node"
        }
        (E::NotValidForName | E::NotValidForNameContext { .. }, _) => {
            return format!("{error}; sign it again with the host in subjectAltName, because the CN is not used");
        }
        (E::ExpiredContext { .. } | E::NotValidYetContext { .. }, _) => {
            return format!("{error}; renew the certificate, or correct the clock");
        }
        _ => return format!("invalid peer certificate: {error}"),
    }
    .to_owned()
}
