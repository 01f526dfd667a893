//! The certificates of one side of a connection, and their verification.

use std::path::PathBuf;
use std::sync::Arc;

use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use webpki::{EndEntityCert, KeyUsage};

/// The certificates of a client or server, with the paths of their files.
#[derive(Clone, Debug, Default)]
pub struct CertificatesInUse {
    /// The chain that this side presents.
    pub chain: Option<(PathBuf, Vec<CertificateDer<'static>>)>,
    /// The CAs that this side trusts.
    pub ca: Option<(PathBuf, Vec<CertificateDer<'static>>)>,
}

impl CertificatesInUse {
    /// Whether this side's certificate names the host.
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        let own = self.split_chain().and_then(|(own, _)| EndEntityCert::try_from(own).ok());
        let both = own.zip(ServerName::try_from(host).ok());
        both.is_some_and(|(own, name)| own.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// This side's certificate, and its intermediate certificates.
    pub(crate) fn split_chain(&self) -> Option<(&CertificateDer<'_>, &[CertificateDer<'_>])> {
        self.chain.as_ref()?.1.split_first()
    }

    /// Verifies the chain as the other side would, if it had the same CAs.
    ///
    /// # Errors
    /// The reason why the other side would refuse it.
    pub fn verify(&self, usage: KeyUsage) -> Result<(), webpki::Error> {
        let (own, intermediates) = self.split_chain().ok_or(webpki::Error::UnknownIssuer)?;
        let cas = self.ca.iter().flat_map(|(_, all)| all).map(webpki::anchor_from_trusted_cert);
        let (cas, own) = (cas.collect::<Result<Vec<_>, _>>()?, EndEntityCert::try_from(own)?);
        let (algorithms, now) = (provider().signature_verification_algorithms.all, UnixTime::now());
        own.verify_for_usage(algorithms, &cas, intermediates, now, usage, None, None).map(drop)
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
