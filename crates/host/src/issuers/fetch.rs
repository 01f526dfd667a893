//! Fetches the key set of an issuer. These functions block.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

use leasehold_access::KeySource;
use leasehold_net::{certificates_from_pem, tls_provider};
use leasehold_types::{trim_input, with_causes};
use serde::{Deserialize, Serialize};
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const DISCOVERY: &str = "/.well-known/openid-configuration";
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// A key set as JSON, and the claim `iss` of the tokens that it signs.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Published {
    pub(super) issuer: String,
    pub(super) jwks: String,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

pub(super) fn fetch(source: &KeySource) -> Result<Published, String> {
    match source {
        KeySource::Kubernetes => from_kubernetes(),
        KeySource::Discovery { url, ca } => {
            let url = url.trim_end_matches('/');
            let client = Client { agent: agent(ca.as_deref(), true)?, token: None };
            let Discovery { issuer, jwks_uri } = client.discover(url)?;
            if issuer.trim_end_matches('/') != url {
                return Err(format!("{url} calls itself {issuer:.256}; use that URL in `keys`"));
            }
            Ok(Published { issuer, jwks: client.get(&jwks_uri)? })
        }
        KeySource::File { path, issuer } => {
            Ok(Published { issuer: issuer.clone(), jwks: read(path)? })
        }
    }
}

/// Ignores `jwks_uri`, because that address is often not reachable from a pod, and must not get the
/// pod's token. Reads the token each time, because the kubelet rotates it.
fn from_kubernetes() -> Result<Published, String> {
    let variable =
        |name| std::env::var(name).map_err(|_| format!("{name} is not set, so this is not a pod"));
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let (url, account) = (format!("https://{host}:{port}"), Path::new(SERVICE_ACCOUNT));
    let token = Some(read(&account.join("token"))?);
    let client = Client { agent: agent(Some(&account.join("ca.crt")), false)?, token };
    let issuer = client.discover(&url)?.issuer;
    Ok(Published { issuer, jwks: client.get(&format!("{url}/openid/v1/jwks"))? })
}

fn at(place: impl std::fmt::Display, error: &(dyn Error + 'static)) -> String {
    format!("{place:.256}: {}", with_causes(error))
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| at(path.display(), &error))
}

/// An HTTP client that uses only TLS, and follows no redirect.
fn agent(ca: Option<&Path>, may_use_proxy: bool) -> Result<Agent, String> {
    let mut tls = TlsConfig::builder().unversioned_rustls_crypto_provider(tls_provider());
    if let Some(ca) = ca {
        let all =
            certificates_from_pem(read(ca)?.as_bytes()).map_err(|it| at(ca.display(), &it))?;
        let all = all.iter().map(|it| Certificate::from_der(it).to_owned());
        tls = tls.root_certs(RootCerts::new_with_certs(&Vec::from_iter(all)));
    }
    let config = Agent::config_builder()
        .tls_config(tls.build())
        .https_only(true)
        .max_redirects(0)
        .http_status_as_error(false)
        .timeout_global(Some(TIMEOUT));
    Ok(if may_use_proxy { config } else { config.proxy(None) }.build().into())
}

struct Client {
    agent: Agent,
    token: Option<String>,
}

impl Client {
    fn discover(&self, issuer: &str) -> Result<Discovery, String> {
        let url = format!("{issuer}{DISCOVERY}");
        serde_json::from_str(&self.get(&url)?).map_err(|error| at(&url, &error))
    }

    fn get(&self, url: &str) -> Result<String, String> {
        let mut request = self.agent.get(url);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {}", trim_input(token)));
        }
        let mut response = request.call().map_err(|error| at(url, &error))?;
        if !response.status().is_success() {
            return Err(format!("{url:.256}: the response has the status {}", response.status()));
        }
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX);
        body.read_to_string().map_err(|error| at(url, &error))
    }
}
