//! Creates clients from the common options.
//!
//! A process makes all its connections with one identity. So there is one connector, which is set
//! at the start.

use std::sync::{Arc, OnceLock};

use leasehold_admin::{Admin, Inspector};
use leasehold_client::internal::file_setting;
use leasehold_client::{Client, ClientConfig, StoreClient};
use leasehold_net::{Connector, TcpConnector, TlsConnector, TlsFiles};
use leasehold_types::with_causes;

use crate::common::{Common, Tls};
use crate::exit::Failure;
use crate::output::say;

static CONNECTOR: OnceLock<Arc<dyn Connector>> = OnceLock::new();

/// The connector of this process: without TLS, unless [`use_tls`] was called before.
pub(crate) fn connector() -> Arc<dyn Connector> {
    CONNECTOR.get_or_init(|| Arc::new(TcpConnector)).clone()
}

/// Enables TLS for all connections of this process, if `tls` specifies a CA.
///
/// # Errors
/// If the options contradict each other, or a file cannot be used.
pub(crate) fn use_tls(tls: &Tls) -> Result<(), Failure> {
    let Tls { ca, cert, key, bearer_file } = tls.clone();
    for (name, file) in [
        ("--ca or LEASEHOLD_CA", &ca),
        ("--cert or LEASEHOLD_CERT", &cert),
        ("--key or LEASEHOLD_KEY", &key),
        ("--bearer-file or LEASEHOLD_BEARER_FILE", &bearer_file),
    ] {
        file.as_ref().map(|path| file_setting(name, path.as_os_str())).transpose()?;
    }
    if ca.is_none() {
        let without = [(&cert, "--cert"), (&key, "--key"), (&bearer_file, "--bearer-file")];
        return match without.into_iter().find(|(file, _)| file.is_some()) {
            Some((_, option)) => Err(Failure::usage(format!(
                "{option} needs --ca FILE, the CA of the servers' certificates (or LEASEHOLD_CA)"
            ))),
            None => Ok(()),
        };
    }
    if cert.is_some() != key.is_some() {
        return Err(Failure::usage("--cert and --key must be set together"));
    }
    let files = TlsFiles { certificate: cert, key, ca };
    let tls = TlsConnector::load(&files, bearer_file);
    let tls = tls.map_err(|error| Failure::config(with_causes(&error)))?;
    // This cannot fail, because the process has not opened a connection yet.
    let _ = CONNECTOR.set(Arc::new(tls));
    Ok(())
}

impl Common {
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        if self.endpoints.is_empty() {
            return Err(Failure::usage(
                "no lease cluster given: pass --endpoints HOST:PORT,... or set LEASEHOLD_ENDPOINTS",
            ));
        }
        Ok(Client::new(self.client_config())?)
    }

    /// Creates an admin client without validating the endpoints. It reports progress on stderr.
    pub(crate) fn admin(&self) -> Admin {
        Admin::new(self.client_config()).on_progress(|text| say(&format!("leasehold: {text}")))
    }

    /// Like [`admin`](Self::admin), but checks the endpoints.
    pub(crate) fn cluster_admin(&self) -> Result<Admin, Failure> {
        self.client().map(|_| self.admin())
    }

    /// Creates an inspector. Requires `--endpoints`, `--store` or both.
    pub(crate) fn inspector(&self) -> Result<Inspector, Failure> {
        if !self.store.is_empty() {
            self.store_client("")?;
        }
        if self.store.is_empty() || !self.endpoints.is_empty() {
            self.client()?;
        }
        Ok(self.admin().inspector(&self.store, leasehold_host::certificate_dates))
    }

    pub(crate) fn client_config(&self) -> ClientConfig {
        ClientConfig {
            endpoints: self.endpoints.clone(),
            cluster_id: self.cluster_id.clone(),
            holder: default_holder(),
            request_timeout: self.timeout,
            connector: connector(),
            ..ClientConfig::default()
        }
    }

    pub(crate) fn store_client(&self, cluster_id: &str) -> Result<StoreClient, Failure> {
        if self.store.is_empty() {
            return Err(Failure::usage(
                "no store given: pass --store HOST:PORT or set LEASEHOLD_STORE",
            ));
        }
        let (endpoints, cluster_id) = (self.store.clone(), cluster_id.to_owned());
        Ok(StoreClient::with_config(ClientConfig {
            endpoints,
            cluster_id,
            ..self.client_config()
        })?)
    }
}

/// The default holder name, `host/pid/leasehold`. The host part is filtered and shortened to fit
/// the rules for holder names.
fn default_holder() -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let host: String = host.chars().filter(char::is_ascii_graphic).take(60).collect();
    format!("{host}/{}/leasehold", std::process::id())
}
