//! The TLS settings of a port: the sections `[tls]` and `[peer_tls]`.

use std::net::SocketAddr;
use std::path::PathBuf;

use leasehold_access::{Pattern, Principal};
use leasehold_net::{LoadError, TlsConnector, TlsFiles};
use leasehold_types::BadField;
use serde::{Deserialize, Serialize};

use crate::tls::server::TlsServer;

/// The section `[tls]` or `[peer_tls]` of a daemon's config file.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TlsSection {
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    ca: Option<PathBuf>,
    require_client_certificate: Option<bool>,
    allowed_principals: Option<Vec<String>>,
    plain_text: Option<bool>,
}

/// The TLS and client authentication settings of a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSecurity {
    /// The files for TLS. `None`: no connection is encrypted.
    pub tls: Option<TlsFiles>,
    /// Whether clients must present a certificate.
    pub require_client_certificate: bool,
    /// The principals that may connect. `None` allows any valid certificate.
    pub allowed_principals: Option<Vec<Pattern>>,
    /// Whether connections without TLS are accepted.
    pub plain_text: bool,
}

impl Default for PortSecurity {
    /// Without TLS.
    fn default() -> Self {
        Self {
            tls: None,
            require_client_certificate: true,
            allowed_principals: None,
            plain_text: true,
        }
    }
}

impl TlsSection {
    /// Checks the section for the port that listens on `listen`. Also reads the files.
    pub fn checked(self, listen: SocketAddr) -> Result<PortSecurity, BadField> {
        let Self {
            certificate,
            key,
            ca,
            require_client_certificate,
            allowed_principals,
            plain_text,
        } = self;
        let is_local = listen.ip().to_canonical().is_loopback();
        if certificate.is_none() && !plain_text.unwrap_or(is_local) {
            let allowed = "a certificate and its key, or `plain_text = true`, because other \
                 machines can reach this port";
            return Err(BadField::new("certificate", "nothing", allowed));
        }
        let pair = [("certificate", &certificate), ("key", &key)];
        if let Some((missing, _)) = pair.into_iter().find(|(_, file)| file.is_none())
            && (certificate.is_some() || key.is_some() || ca.is_some())
        {
            return Err(BadField::new(missing, "nothing", "the path of a PEM file"));
        }
        if require_client_certificate == Some(true) && ca.is_none() {
            let allowed = "the CA that signs the client certificates";
            return Err(BadField::new("ca", "nothing", allowed));
        }
        let allowed =
            allowed_principals.map(|all| all.iter().map(|one| Pattern::new(one)).collect());
        let allowed: Option<Vec<_>> = allowed
            .transpose()
            .map_err(|bad: BadField| BadField { field: "allowed_principals".into(), ..bad })?;
        if allowed.is_some() && ca.is_none() {
            let expected = "the CA that signs the certificates listed in `allowed_principals`";
            return Err(BadField::new("ca", "nothing", expected));
        }
        let security = PortSecurity {
            plain_text: plain_text.unwrap_or(certificate.is_none()),
            tls: certificate.is_some().then_some(TlsFiles { certificate, key, ca }),
            require_client_certificate: require_client_certificate.unwrap_or(true),
            allowed_principals: allowed,
        };
        match security.server() {
            Ok(_) => Ok(security),
            Err(error) => {
                let got = leasehold_types::with_causes(&error);
                Err(BadField::new("certificate", got, "files that can be used for TLS"))
            }
        }
    }
}

impl PortSecurity {
    /// Converts back to a config section for the port at `listen`. Omits `plain_text` for a local
    /// port without TLS, because an operator could copy that line to a public port's config.
    pub fn section(&self, listen: SocketAddr) -> TlsSection {
        let TlsFiles { certificate, key, ca } = self.tls.clone().unwrap_or_default();
        let texts = |all: &[Pattern]| all.iter().map(|one| one.as_str().to_owned()).collect();
        TlsSection {
            require_client_certificate: ca.is_some().then_some(self.require_client_certificate),
            plain_text: (self.tls.is_some() || self.is_open(listen)).then_some(self.plain_text),
            allowed_principals: self.allowed_principals.as_deref().map(texts),
            certificate,
            key,
            ca,
        }
    }

    /// Whether other machines can connect to `listen` without TLS.
    pub fn is_open(&self, listen: SocketAddr) -> bool {
        self.plain_text && !listen.ip().to_canonical().is_loopback()
    }

    /// Refuses a port that other machines can use without any credential, unless `plain_text` says
    /// so. A client port with an access file needs no such check, because its rules decide.
    pub fn require_authentication(&self, listen: SocketAddr) -> Result<(), BadField> {
        let has_ca = self.tls.as_ref().is_some_and(|files| files.ca.is_some());
        let lists_anonymous =
            |all: &[Pattern]| all.iter().any(|it| it.matches(&Principal::ANONYMOUS));
        let admits_anonymous = !(has_ca && self.require_client_certificate)
            && self.allowed_principals.as_deref().is_none_or(lists_anonymous);
        if !admits_anonymous || self.plain_text || listen.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        let (field, got, remedy) = match has_ca {
            true => ("require_client_certificate", "false", "true"),
            false => ("ca", "nothing", "the CA that signs the client certificates"),
        };
        let allowed = format!(
            "{remedy}, because every machine that reaches {listen} would have every permission; \
             for bearer tokens on the client port, set `access` instead"
        );
        Err(BadField::new(field, got, allowed))
    }

    /// The server side of TLS. `None`: the port accepts only plain text.
    pub fn server(&self) -> Result<Option<TlsServer>, LoadError> {
        let load = |files| {
            let allowed = self.allowed_principals.clone();
            TlsServer::load(files, self.require_client_certificate, allowed, self.plain_text)
        };
        self.tls.as_ref().map(load).transpose()
    }

    /// The client side of TLS, for connecting to peers with the same settings.
    pub fn connector(&self) -> Result<Option<TlsConnector>, LoadError> {
        self.tls.as_ref().map(|files| TlsConnector::for_peers(files, self.plain_text)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(text: &str, listen: &str) -> Result<PortSecurity, BadField> {
        let section: TlsSection = toml::from_str(text).expect("known keys");
        section.checked(listen.parse().expect("an address"))
    }

    #[test]
    fn plain_text_on_a_non_loopback_address_requires_an_explicit_opt_in() {
        assert!(section("", "127.0.0.1:1").is_ok_and(|port| port.plain_text));
        assert!(section("", "[::1]:1").is_ok());
        for listen in ["0.0.0.0:1", "10.0.0.7:1", "[::]:1"] {
            let refused = section("", listen).expect_err("not asked for").to_string();
            assert!(refused.contains("plain_text = true"), "{refused}");
            assert!(section("plain_text = true", listen).is_ok_and(|port| port.tls.is_none()));
        }
        assert!(section("plain_text = false", "127.0.0.1:1").is_err());
    }

    #[test]
    fn the_printed_config_of_a_loopback_port_does_not_enable_plain_text_on_a_public_port() {
        for (text, listen, opens) in
            [("", "127.0.0.1:1", false), ("plain_text = true", "[::]:1", true)]
        {
            let port = section(text, listen).expect("allowed");
            let printed = port.section(listen.parse().expect("an address"));
            assert_eq!(printed.checked(([0; 4], 1).into()).is_ok(), opens);
        }
    }

    #[test]
    fn an_incomplete_tls_config_error_reports_the_missing_setting() {
        for (text, missing) in [
            ("certificate = 'a'", "key"),
            ("key = 'a'", "certificate"),
            ("ca = 'a'", "certificate"),
            ("certificate = 'a'\nkey = 'b'\nallowed_principals = ['*']", "ca"),
            ("certificate = 'a'\nkey = 'b'\nrequire_client_certificate = true", "ca"),
            (
                "certificate = 'a'\nkey = 'b'\nca = 'c'\nallowed_principals = ['w']",
                "allowed_principals",
            ),
            ("certificate = '/none/a'\nkey = '/none/b'", "certificate"),
        ] {
            let bad = section(text, "127.0.0.1:1").expect_err(text);
            assert_eq!(bad.field, missing, "{text}: {bad}");
        }
    }
}
