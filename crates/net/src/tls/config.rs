//! TLS for both sides of a connection. Certificates, keys and CAs are reloaded when their files
//! change.
//!
//! Only TLS 1.3 is used. Sessions are not resumed, because a resumed one would not be checked
//! against a new CA.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::server::VerifierBuilderError;
use tokio_rustls::rustls::{ClientConfig, Error, InconsistentKeys, RootCertStore};
use webpki::KeyUsage;

use crate::reload::{LoadError, Reloadable, redact_if_secret};
use crate::tls::certificates::{CertificatesInUse, VERSIONS, provider};
use crate::tls::dates::{check_ca_replacement, check_chain_replacement};
use crate::tls::flaw::{CertificateFlaw, explain_handshake};
use crate::tls::pem::{BadPem, certificates_from_pem, key_from_pem};
use crate::tls::renewal::{HostsInUse, check_renewal, check_usage};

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
    /// The key belongs to another certificate.
    #[error("the private key does not match the first certificate; put that one before its CAs")]
    KeyMismatch,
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
        match error {
            Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => Self::KeyMismatch,
            _ => CertificateFlaw::of(&error).map_or(Self::Tls(error), Self::Flaw),
        }
    }
}

/// A client or server TLS configuration, with its certificates for diagnostics.
pub struct LoadedTls<T> {
    /// The settings for rustls.
    pub config: Arc<T>,
    /// The certificates in these settings.
    pub certificates: CertificatesInUse,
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
        Self::load_guarded(files, |both: [&CertificatesInUse; 2]| {
            check_usage(both, KeyUsage::client_auth())
        })
    }

    /// For a node's calls to its peers, which trust the same CAs as this node.
    pub(crate) fn load_for_peers(files: &TlsFiles) -> Result<Self, LoadError> {
        let guard = |both: [&CertificatesInUse; 2]| {
            check_renewal(both, &HostsInUse::default(), KeyUsage::client_auth())
        };
        Self::load_guarded(files, guard)
    }

    fn load_guarded(files: &TlsFiles, guard: impl Guard) -> Result<Self, LoadError> {
        let config = load_tls(files, guard, move |pair, ca| {
            let roots = ca.ok_or(BadTls::Missing("the CA of the server's certificate"))?;
            let builder = ClientConfig::builder_with_provider(provider());
            let builder = builder.with_protocol_versions(VERSIONS)?.with_root_certificates(roots);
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

type Pair = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Gets the certificates in use and their successors, and says why it postpones the reload.
trait Guard: Fn([&CertificatesInUse; 2]) -> Result<(), String> + Send + 'static {}

impl<F: Fn([&CertificatesInUse; 2]) -> Result<(), String> + Send + 'static> Guard for F {}

/// Reads the files of a port, now and after each change that keeps `hosts` reachable. `make` gets
/// the chain with its key, and the CAs.
pub fn load_server_tls<T: Send + Sync + 'static>(
    files: &TlsFiles,
    hosts: HostsInUse,
    make: impl Fn(Option<Pair>, Option<RootCertStore>) -> Result<T, BadTls> + Send + 'static,
) -> Result<Reloadable<LoadedTls<T>>, LoadError> {
    let guard =
        move |both: [&CertificatesInUse; 2]| check_renewal(both, &hosts, KeyUsage::server_auth());
    load_tls(files, guard, make)
}

fn load_tls<T: Send + Sync + 'static>(
    files: &TlsFiles,
    guard: impl Guard,
    make: impl Fn(Option<Pair>, Option<RootCertStore>) -> Result<T, BadTls> + Send + 'static,
) -> Result<Reloadable<LoadedTls<T>>, LoadError> {
    let TlsFiles { certificate, key, ca } = files.clone();
    if let (Some(path), None) | (None, Some(path)) = (&certificate, &key) {
        let source = BadTls::Missing("either the certificate or its private key");
        return Err(LoadError::Invalid { path: redact_if_secret(path), source: source.into() });
    }
    let (has_pair, has_ca) = (certificate.is_some(), ca.is_some());
    let (paths, files) = ([&certificate, &key, &ca].into_iter().flatten(), files.clone());
    let paths = paths.cloned().collect();
    let read = move |contents: &[Vec<u8>]| {
        let certificates = parse_certificates(certificate.as_ref(), ca.as_ref(), contents)?;
        let [chain, trusted] = [&certificates.chain, &certificates.ca]
            .map(|file| file.as_ref().map(|(_, all)| all.clone()));
        let key = parse(key.as_ref(), contents.get(1), key_from_pem)?;
        let pair = chain.zip(key.map(|(_, key)| key));
        let config = Arc::new(make(pair, trusted.map(roots).transpose()?)?);
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(LoadedTls { config, certificates })
    };
    Reloadable::load_guarded(paths, read, move |old, new| {
        if has_pair {
            check_chain_replacement(&old[0], &new[0])?;
        }
        let ca = old.last().zip(new.last()).filter(|_| has_ca);
        ca.map_or(Ok(()), |(old, new)| check_ca_replacement(old, new))?;
        let parse = |it| parse_certificates(files.certificate.as_ref(), files.ca.as_ref(), it);
        match (parse(old), parse(new)) {
            (Ok(old), Ok(new)) => guard([&old, &new]),
            // `read` reports the parse error.
            _ => Ok(()),
        }
    })
}

fn parse_certificates(
    chain: Option<&PathBuf>,
    ca: Option<&PathBuf>,
    contents: &[Vec<u8>],
) -> Result<CertificatesInUse, LoadError> {
    Ok(CertificatesInUse {
        chain: parse(chain, contents.first(), certificates_from_pem)?,
        ca: parse(ca, contents.last(), certificates_from_pem)?,
    })
}

/// Parses a file if it is configured, and names it in the error.
fn parse<T>(
    path: Option<&PathBuf>,
    content: Option<&Vec<u8>>,
    from_pem: fn(&[u8]) -> Result<T, BadPem>,
) -> Result<Option<(PathBuf, T)>, LoadError> {
    let (Some(path), Some(content)) = (path.cloned(), content) else { return Ok(None) };
    match from_pem(content) {
        Ok(parsed) => Ok(Some((path, parsed))),
        Err(why) => Err(LoadError::Invalid { path, source: why.into() }),
    }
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
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap().pem();
        for invalid in ["worker.pem", "worker.key", "ca.pem"] {
            let file = |name, pem: &str| {
                let path = directory.path().join(name);
                std::fs::write(&path, if name == invalid { "text" } else { pem }).unwrap();
                Some(path)
            };
            let files = TlsFiles {
                certificate: file("worker.pem", &certificate),
                key: file("worker.key", &key.serialize_pem()),
                ca: file("ca.pem", &certificate),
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
