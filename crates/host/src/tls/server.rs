//! The TLS settings of a port.

use std::sync::Arc;

use leasehold_access::Pattern;
use leasehold_api::pb::admin::v1::Certificate;
use leasehold_net::{
    BadTls, HostsInUse, LoadError, LoadedTls, Reloadable, TlsFiles, load_server_tls,
    tls_server_provider,
};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::WebPkiClientVerifier;

use crate::tls::dates::{ExpiringCertificates, certificate_dates};

const HTTP1: &[u8] = b"http/1.1";
const HTTP2: &[u8] = b"h2";

/// The TLS acceptor of a port.
#[derive(Clone, Debug)]
pub struct TlsServer {
    pub(crate) config: Reloadable<LoadedTls<ServerConfig>>,
    pub(crate) allowed: Option<Arc<[Pattern]>>,
    /// Client certificates that expire soon.
    pub expiring: ExpiringCertificates,
    pub(crate) plain_text: bool,
    hosts: HostsInUse,
}

impl TlsServer {
    /// Reads the files.
    ///
    /// * `require_client_certificate`: whether a client must present a certificate, if there is a
    ///   CA.
    /// * `allowed`: who may connect. `None`: everybody whose certificate is valid.
    /// * `plain_text`: whether connections without TLS are accepted as well. They pass without
    ///   a certificate, so `allowed` does not apply to them.
    pub fn load(
        files: &TlsFiles,
        require_client_certificate: bool,
        allowed: Option<Vec<Pattern>>,
        plain_text: bool,
    ) -> Result<Self, LoadError> {
        let server = Self::for_protocols(files, require_client_certificate, &[HTTP2, HTTP1])?;
        Ok(Self { allowed: allowed.map(Into::into), plain_text, ..server })
    }

    /// Loads the certificate and key for an HTTP/1.1 port, which does not request client
    /// certificates.
    pub fn for_http(files: &TlsFiles) -> Result<Self, LoadError> {
        Self::for_protocols(&TlsFiles { ca: None, ..files.clone() }, false, &[HTTP1])
    }

    /// The certificates in use. `announced` is the advertised host, which the server's certificate
    /// must cover.
    pub fn certificates(&self, announced: Option<&str>) -> Vec<Certificate> {
        let loaded = self.config.get();
        let is_named = |host: &&str| loaded.certificates.is_valid_for(host);
        let mut dates = certificate_dates(&loaded.certificates);
        if let Some((first, host)) = dates.first_mut().zip(announced.filter(|it| !is_named(it))) {
            first.missing_name = host.to_owned();
        }
        dates
    }

    /// Notes that clients reach this port at `host`, so a renewed certificate must name it too.
    pub(crate) fn keep_host(&self, host: &str) {
        self.hosts.add(host, &self.config.get().certificates);
    }

    fn for_protocols(
        files: &TlsFiles,
        require_client_certificate: bool,
        protocols: &'static [&[u8]],
    ) -> Result<Self, LoadError> {
        let hosts = HostsInUse::default();
        let config = load_server_tls(files, hosts.clone(), move |pair, ca| {
            let (certificates, key) =
                pair.ok_or(BadTls::Missing("the certificate of the server"))?;
            let builder = ServerConfig::builder_with_provider(tls_server_provider());
            let builder = builder.with_protocol_versions(leasehold_net::TLS_VERSIONS)?;
            let builder = match ca {
                None => builder.with_no_client_auth(),
                Some(roots) => {
                    let check = WebPkiClientVerifier::builder_with_provider(
                        roots.into(),
                        tls_server_provider(),
                    );
                    let check = match require_client_certificate {
                        true => check,
                        false => check.allow_unauthenticated(),
                    };
                    builder.with_client_cert_verifier(check.build()?)
                }
            };
            let mut config = builder.with_single_cert(certificates, key)?;
            config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            config.send_tls13_tickets = 0;
            Ok(config)
        })?;
        Ok(Self { config, allowed: None, expiring: Default::default(), plain_text: false, hosts })
    }
}
