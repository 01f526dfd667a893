//! Names the flaws for which rustls refuses a certificate although it comes from the right CA.
//! OpenSSL accepts most of these certificates, so their owners do not suspect them.

use std::error::Error as StdError;
use std::io;

use tokio_rustls::rustls::{CertificateError, Error};

/// Why a certificate cannot be used, whichever CA is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; {remedy}")]
pub struct CertificateFlaw {
    /// What is wrong.
    pub problem: &'static str,
    /// What to do.
    pub remedy: &'static str,
}

impl CertificateFlaw {
    /// The flaw that has caused this error, if there is one.
    pub fn of(error: &Error) -> Option<Self> {
        use CertificateError as Bad;
        let Error::InvalidCertificate(error) = error else { return None };
        let (problem, remedy) = match error {
            Bad::NotValidForNameContext { presented, .. } if presented.is_empty() => (
                "the server's certificate has no subjectAltName, and a common name does not count",
                "issue it again with the host name or IP address as a subjectAltName",
            ),
            Bad::InvalidPurpose | Bad::InvalidPurposeContext { .. } => (
                "the extendedKeyUsage of the server's certificate does not allow this use",
                "issue it again with serverAuth",
            ),
            Bad::UnsupportedSignatureAlgorithmContext { .. }
            | Bad::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => (
                "the certificate is signed with an unsupported algorithm, such as SHA-1 or P-521",
                "issue it again with SHA-256, from a CA with an RSA, P-256, P-384 or Ed25519 key",
            ),
            Bad::Other(other) => match other.0.downcast_ref()? {
                webpki::Error::UnsupportedCertVersion => (
                    "the certificate has X.509 version 1, but version 3 is required",
                    "issue it again with a subjectAltName, for example by adding `-extfile <(echo \
                     subjectAltName=DNS:HOST)` to `openssl x509 -req`",
                ),
                webpki::Error::CaUsedAsEndEntity => (
                    "the server's certificate is marked as a CA, as `openssl req -x509` does",
                    "issue it again with `-addext basicConstraints=CA:FALSE`",
                ),
                webpki::Error::EndEntityUsedAsCa => (
                    "the issuer of the certificate is not marked as a CA",
                    "issue the intermediate certificate again with basicConstraints=CA:TRUE",
                ),
                webpki::Error::UnsupportedCriticalExtension => (
                    "the certificate has an unknown critical extension",
                    "issue it again without that extension, or do not mark it as critical",
                ),
                _ => return None,
            },
            _ => return None,
        };
        Some(Self { problem, remedy })
    }
}

/// The error of rustls among an error and its sources.
pub fn rustls_cause<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a Error> {
    // `source` skips the error that an `io::Error` wraps.
    std::iter::successors(Some(error), |&error| error.source())
        .find_map(|error| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())
}

/// A server has presented a certificate with this flaw.
#[derive(Debug, thiserror::Error)]
#[error("the TLS handshake has failed")]
struct Refused(#[source] CertificateFlaw);

/// Replaces the error of a client's handshake, if a flaw has caused it.
pub(crate) fn explain_handshake(error: io::Error) -> io::Error {
    match rustls_cause(&error).and_then(CertificateFlaw::of) {
        Some(flaw) => io::Error::new(error.kind(), Refused(flaw)),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use leasehold_types::with_causes;
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair};
    use rustls_pki_types::PrivateKeyDer;
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;

    use crate::tls::certificates::provider;
    use crate::tls::config::{TlsClient, TlsFiles};

    const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIHUMIGHAhQC7EzusguAI5+UWPDbYrpGRg7uPDAFBgMrZXAwDTELMAkGA1UEAwwC
djEwHhcNMjcwMTA1MjA0NzA0WhcNMjcwMjA0MjA0NzA0WjANMQswCQYDVQQDDAJ2
MTAqMAUGAytlcAMhAMLPwJIvyj9VAYMyn1xJPHueOokTKnG+dy8jNE+A4rwXMAUG
AytlcANBAM3UU8JjDeSlMRQTJXuCPI6eGw3nWu1IYhatQLEDF0emYzqkr9c89UML
9OwCdGGtxxzbxZO7sQRFWtWcFDZpAwE=
-----END CERTIFICATE-----
";

    /// The error of a client that trusts the server's self-signed certificate.
    async fn handshake_error(change: fn(&mut CertificateParams)) -> Option<String> {
        let (directory, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::new(["node".to_owned()]).unwrap();
        change(&mut params);
        let (certificate, ca) = (params.self_signed(&key).unwrap(), directory.path().join("ca"));
        std::fs::write(&ca, certificate.pem()).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let server = ServerConfig::builder_with_provider(provider());
        let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let server = server.with_single_cert(vec![certificate.der().clone()], key).unwrap();
        let client = TlsClient::load(&TlsFiles { ca: Some(ca), ..TlsFiles::default() }).unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let accept = TlsAcceptor::from(Arc::new(server)).accept(far);
        let (connected, _) = tokio::join!(client.connect("node", near), accept);
        connected.err().map(|error| with_causes(&error))
    }

    #[tokio::test]
    async fn a_refused_handshake_names_the_flaw_of_the_certificate() {
        assert_eq!(handshake_error(|_| {}).await, None);
        let cases: [(fn(&mut CertificateParams), _); 3] = [
            (|it| it.subject_alt_names.clear(), "no subjectAltName"),
            (|it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained), "marked as a CA"),
            (|it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth], "serverAuth"),
        ];
        for (change, cause) in cases {
            let error = handshake_error(change).await.expect(cause);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn an_own_certificate_with_version_1_is_refused_with_its_file_and_the_cause() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name, pem: &str| {
            std::fs::write(directory.path().join(name), pem).unwrap();
            Some(directory.path().join(name))
        };
        let files = TlsFiles {
            certificate: file("worker.pem", VERSION_1),
            key: file("worker.key", &KeyPair::generate().unwrap().serialize_pem()),
            ca: file("ca.pem", VERSION_1),
        };
        let error = with_causes(&TlsClient::load(&files).unwrap_err());
        assert!(error.contains("worker.pem") && error.contains("X.509 version 1"), "{error}");
    }
}
