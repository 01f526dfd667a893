//! TLS for the database. The server's certificate is always checked, as with `sslmode=verify-full`
//! or `verify-ca` in psql.

use std::error::Error as StdError;
use std::path::Path;
use std::sync::Arc;

use leasehold_access::CertificateFields;
use leasehold_net::{
    CertificateFlaw, LoadError, Reloadable, certificates_from_pem, check_ca_replacement,
    tls_provider,
};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{
    Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// The client's side of TLS. The CA file is reloaded when it changes.
#[derive(Clone, Debug)]
pub(super) struct Tls(Reloadable<ClientConfig>);

impl Tls {
    pub(super) fn load(ca: &Path, checks_name: bool) -> Result<Self, LoadError> {
        let read = move |contents: &[Vec<u8>]| -> Result<_, Box<dyn StdError + Send + Sync>> {
            let (provider, trusted) = (tls_provider(), certificates_from_pem(&contents[0])?);
            let mut roots = RootCertStore::empty();
            trusted.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
            let algorithms = provider.signature_verification_algorithms;
            let verifier = Verifier { trusted, roots, algorithms, checks_name };
            let mut config = ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(leasehold_net::TLS_VERSIONS)?
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(verifier))
                .with_no_client_auth();
            config.alpn_protocols = vec![b"postgresql".to_vec()];
            // Disabled, because a resumed session would not be checked against a reloaded CA.
            config.resumption = Resumption::disabled();
            Ok(config)
        };
        Reloadable::load_guarded(vec![ca.to_owned()], read, |old, new| {
            check_ca_replacement(&old[0], &new[0])
        })
        .map(Self)
    }

    /// The driver's adapter for one connection, with the current CA.
    pub(super) fn adapter(&self) -> MakeRustlsConnect {
        MakeRustlsConnect::new(ClientConfig::clone(&self.0.get()))
    }
}

/// What to do about a certificate that the [`Verifier`] has refused.
pub(super) fn certificate_advice(error: &Error) -> Option<String> {
    use CertificateError as Bad;
    let Error::InvalidCertificate(bad) = error else { return None };
    let advice = match (bad, CertificateFlaw::of(error)) {
        (Bad::NotValidForName | Bad::NotValidForNameContext { .. }, _) => {
            "the certificate is for another host: use its name in postgres.url, or \
             `sslmode=verify-ca` with its CA in `postgres.ca` or `sslrootcert`"
        }
        (_, Some(flaw)) => {
            let pin = "put the certificate itself into `postgres.ca` or `sslrootcert`";
            return Some(format!("{flaw}, or {pin}"));
        }
        (Bad::Expired | Bad::ExpiredContext { .. }, _) => "renew the server's certificate",
        (Bad::NotValidYet | Bad::NotValidYetContext { .. }, _) => {
            "correct the clock of this machine, or give the server a certificate that is valid now"
        }
        (Bad::UnknownIssuer, _) => {
            "the store checks the certificate with every `sslmode`: put the root CA of your \
             provider, or a self-signed certificate itself, into `postgres.ca` or `sslrootcert`"
        }
        (Bad::BadSignature, _) => {
            "the CA in `postgres.ca` or `sslrootcert` has the issuer's name but another key, or an \
             RSA key has fewer than 2048 bits"
        }
        _ => return None,
    };
    Some(advice.into())
}

/// Checks certificates as rustls does, with two additions that psql has and PostgreSQL's manual
/// relies on:
///
/// * A certificate that is itself in the CA file needs no issuer. It may be a CA, or have X.509
///   version 1.
/// * The common name is used if the certificate has no DNS name.
#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether the certificate must match the host name.
    checks_name: bool,
}

impl Verifier {
    fn is_trusted(&self, certificate: &CertificateDer<'_>) -> bool {
        self.trusted.iter().any(|trusted| trusted[..] == certificate[..])
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let fields = CertificateFields::read(certificate).ok_or(CertificateError::BadEncoding)?;
        let parsed = ParsedCertificate::try_from(certificate);
        if self.is_trusted(certificate) {
            let now_ms = now.as_secs() * 1_000;
            if now_ms < fields.begin_ms {
                return Err(CertificateError::NotValidYet.into());
            } else if now_ms > fields.end_ms {
                return Err(CertificateError::Expired.into());
            }
        } else {
            let (parsed, all) = (parsed.as_ref().map_err(Error::clone)?, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(
                parsed,
                &self.roots,
                intermediates,
                now,
                all,
            )?;
        }
        if self.checks_name
            && !fields.common_name.is_some_and(|name| common_name_matches_host(&name, host))
        {
            verify_server_name(&parsed.map_err(|_| CertificateError::NotValidForName)?, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // rustls cannot extract the public key from an X.509 v1 certificate.
        match CertificateFields::read(certificate).filter(|_| self.is_trusted(certificate)) {
            Some(CertificateFields { key, .. }) => {
                verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.algorithms)
            }
            None => verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Whether a common name matches the host name. `*` stands for the first label of a DNS name.
fn common_name_matches_host(name: &str, host: &ServerName<'_>) -> bool {
    match (name.strip_prefix("*."), host) {
        (Some(domain), ServerName::DnsName(host)) => {
            host.as_ref().split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        _ => name.eq_ignore_ascii_case(&host.to_str()),
    }
}
