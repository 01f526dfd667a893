//! The certificates of one side of a connection, and their verification.

use std::path::PathBuf;
use std::sync::Arc;

use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use tokio_rustls::rustls::crypto::{CryptoProvider, SupportedKxGroup, ring};
use tokio_rustls::rustls::{SupportedProtocolVersion, version::TLS13};
use webpki::{EndEntityCert, KeyUsage};

/// Only TLS 1.3. It is explicit, because another crate can enable the feature `tls12` of rustls.
pub const VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13];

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
///
/// A client sends its first key share for X25519, which the servers prefer.
pub fn provider() -> Arc<CryptoProvider> {
    provider_with(&[X25519, SECP256R1, SECP384R1])
}

/// The provider for a server. It lacks P-384, because rustls would prefer that group. Most clients
/// send no key share for it, so their handshake would take another round trip.
pub fn server_provider() -> Arc<CryptoProvider> {
    provider_with(&[X25519, SECP256R1])
}

fn provider_with(groups: &[&'static dyn SupportedKxGroup]) -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but leases are not long-lived secrets"
    )]
    Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..ring::default_provider() })
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::PrivateKeyDer;
    use tokio_rustls::rustls::{ClientConfig, HandshakeKind, RootCertStore, ServerConfig};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    #[tokio::test]
    async fn a_server_accepts_the_first_key_share_of_a_client_that_also_offers_p_384() {
        let own = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let server = ServerConfig::builder_with_provider(server_provider());
        let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let server = server.with_single_cert(vec![own.cert.der().clone()], key).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(own.cert.der().clone()).unwrap();
        let client = ClientConfig::builder_with_provider(provider());
        let client = client.with_safe_default_protocol_versions().unwrap();
        let client = client.with_root_certificates(roots).with_no_client_auth();
        let (near, far) = tokio::io::duplex(1 << 16);
        let connect =
            TlsConnector::from(Arc::new(client)).connect("node".try_into().unwrap(), near);
        let (connected, _) = tokio::join!(connect, TlsAcceptor::from(Arc::new(server)).accept(far));
        assert_eq!(connected.unwrap().get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
    }
}
