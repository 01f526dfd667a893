//! TLS for both sides of a connection. Certificates, keys and CAs are reloaded when their files
//! change.
//!
//! Only TLS 1.3 is used. Sessions are not resumed, because a resumed one would not be checked
//! against a new CA.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::server::VerifierBuilderError;
use tokio_rustls::rustls::{ClientConfig, Error, RootCertStore};

use crate::reload::{LoadError, Reloadable, redact_if_secret};
use crate::tls::dates::{check_ca_replacement, check_chain_replacement};
use crate::tls::flaw::{CertificateFlaw, explain_handshake};

/// The files for one side of a TLS connection, all in PEM format. End with
/// `..TlsFiles::default()`, because later versions can add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate that this side presents, followed by any intermediate certificates. A server
    /// needs one.
    pub certificate: Option<PathBuf>,
    /// The private key of the certificate.
    pub key: Option<PathBuf>,
    /// The CA certificates for verifying the other side. Required for a client. Without them, a
    /// server does not request client certificates.
    pub ca: Option<PathBuf>,
}

/// Why the TLS files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadTls {
    /// A file has no certificate or no key, or is malformed.
    #[error("{what} is not in PEM format, or is missing in its file")]
    // The source error is omitted, because it could leak file contents.
    Pem {
        /// The expected item, such as "the private key".
        what: &'static str,
    },
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(Error),
    /// This side's own certificate cannot be used.
    #[error(transparent)]
    Flaw(CertificateFlaw),
    /// The CAs cannot be used.
    #[error("the CA cannot be used")]
    Ca(#[from] VerifierBuilderError),
    /// A path is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
}

impl From<Error> for BadTls {
    fn from(error: Error) -> Self {
        CertificateFlaw::of(&error).map_or(Self::Tls(error), Self::Flaw)
    }
}

/// A client or server TLS configuration, with its certificates for diagnostics.
pub struct LoadedTls<T> {
    /// The settings for rustls.
    pub config: Arc<T>,
    /// The certificates in these settings.
    pub certificates: CertificatesInUse,
}

/// The certificates of a client or server, with the paths of their files.
#[derive(Clone, Debug, Default)]
pub struct CertificatesInUse {
    /// The chain that this side presents.
    pub chain: Option<(PathBuf, Vec<CertificateDer<'static>>)>,
    /// The CAs that this side trusts.
    pub ca: Option<(PathBuf, Vec<CertificateDer<'static>>)>,
}

/// The client's side of TLS.
#[derive(Clone, Debug)]
pub(crate) struct TlsClient {
    pub(crate) config: Reloadable<LoadedTls<ClientConfig>>,
    /// Whether to connect without TLS if the server does not speak it.
    pub(crate) plain_text: bool,
}

impl TlsClient {
    pub(crate) fn load(files: &TlsFiles) -> Result<Self, LoadError> {
        let config = load_tls(files, move |pair, ca| {
            let roots = ca.ok_or(BadTls::Missing("the CA of the server's certificate"))?;
            let builder = ClientConfig::builder_with_provider(provider());
            let builder =
                builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
            let mut config = match pair {
                Some((certificates, key)) => builder.with_client_auth_cert(certificates, key)?,
                None => builder.with_no_client_auth(),
            };
            config.alpn_protocols = vec![b"h2".to_vec()];
            config.resumption = Resumption::disabled();
            Ok(config)
        })?;
        Ok(Self { config, plain_text: false })
    }

    /// Performs the TLS handshake. The server's certificate must be valid for `host`.
    pub(crate) async fn connect<S>(&self, host: &str, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        tokio_rustls::TlsConnector::from(self.config.get().config.clone())
            .connect(name, stream)
            .await
            .map_err(explain_handshake)
    }
}

/// The rustls crypto provider. It is always passed explicitly, so that an application with two
/// providers need not install a process-wide default.
pub fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but leases are not long-lived secrets"
    )]
    Arc::new(ring::default_provider())
}

type Pair = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Reads the files, now and after each change. `make` gets the chain with its key, and the CAs.
pub fn load_tls<T: Send + Sync + 'static>(
    files: &TlsFiles,
    make: impl Fn(Option<Pair>, Option<RootCertStore>) -> Result<T, BadTls> + Send + 'static,
) -> Result<Reloadable<LoadedTls<T>>, LoadError> {
    let TlsFiles { certificate, key, ca } = files.clone();
    if let (Some(path), None) | (None, Some(path)) = (&certificate, &key) {
        let source = BadTls::Missing("either the certificate or its private key");
        return Err(LoadError::Invalid { path: redact_if_secret(path), source: source.into() });
    }
    let (has_pair, has_ca) = (certificate.is_some(), ca.is_some());
    let files = [&certificate, &key, &ca].into_iter().flatten().cloned().collect();
    let read = move |contents: &[Vec<u8>]| {
        let chain = parse(certificate.as_ref(), contents.first(), certificates_from_pem)?;
        let pair = chain.zip(parse(key.as_ref(), contents.get(1), key_from_pem)?);
        let trusted = parse(ca.as_ref(), contents.last(), certificates_from_pem)?;
        let certificates = CertificatesInUse {
            chain: certificate.clone().zip(pair.as_ref().map(|(chain, _)| chain.clone())),
            ca: ca.clone().zip(trusted.clone()),
        };
        let config = Arc::new(make(pair, trusted.map(roots).transpose()?)?);
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(LoadedTls { config, certificates })
    };
    Reloadable::load_guarded(files, read, move |old, new| {
        if has_pair {
            check_chain_replacement(&old[0], &new[0])?;
        }
        let ca = old.last().zip(new.last()).filter(|_| has_ca);
        ca.map_or(Ok(()), |(old, new)| check_ca_replacement(old, new))
    })
}

/// Parses a file if it is configured, and names it in the error.
fn parse<T>(
    path: Option<&PathBuf>,
    content: Option<&Vec<u8>>,
    from_pem: fn(&[u8]) -> Result<T, BadTls>,
) -> Result<Option<T>, LoadError> {
    let (Some(path), Some(content)) = (path, content) else { return Ok(None) };
    let invalid = |why: BadTls| LoadError::Invalid { path: path.clone(), source: why.into() };
    from_pem(content).map(Some).map_err(invalid)
}

fn key_from_pem(pem: &[u8]) -> Result<PrivateKeyDer<'static>, BadTls> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| BadTls::Pem { what: "the private key" })
}

/// The certificates in a PEM file.
///
/// # Errors
/// [`BadTls`] if there is none, or one is malformed.
pub fn certificates_from_pem(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, BadTls> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    read.ok().filter(|all| !all.is_empty()).ok_or(BadTls::Pem { what: "a certificate" })
}

fn roots(trusted: Vec<CertificateDer<'_>>) -> Result<RootCertStore, BadTls> {
    let mut roots = RootCertStore::empty();
    for certificate in trusted {
        roots.add(certificate)?;
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_file_that_is_not_in_pem_format() {
        let directory = tempfile::tempdir().unwrap();
        for invalid in ["worker.pem", "worker.key", "ca.pem"] {
            let file = |name, label| {
                let pem = format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
                let path = directory.path().join(name);
                std::fs::write(&path, if name == invalid { "text" } else { &pem }).unwrap();
                Some(path)
            };
            let files = TlsFiles {
                certificate: file("worker.pem", "CERTIFICATE"),
                key: file("worker.key", "PRIVATE KEY"),
                ca: file("ca.pem", "CERTIFICATE"),
            };
            let error = TlsClient::load(&files).unwrap_err().to_string();
            assert!(error.contains(invalid), "{error}");
        }
    }

    #[test]
    fn loading_fails_if_only_the_certificate_or_only_the_key_is_configured() {
        let file = || Some(PathBuf::from("worker.pem"));
        for (certificate, key) in [(file(), None), (None, file())] {
            let files = TlsFiles { certificate, key, ca: Some("ca.pem".into()) };
            let refused = TlsClient::load(&files).expect_err("half a pair");
            let text = leasehold_types::with_causes(&refused);
            assert!(text.contains("worker") && text.contains("is missing"), "{text}");
        }
        let files = TlsFiles { key: Some("-----BEGIN KEY".into()), ..TlsFiles::default() };
        assert!(!TlsClient::load(&files).expect_err("half a pair").to_string().contains("BEGIN"));
    }
}
