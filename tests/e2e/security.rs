//! Tests of TLS, identities, permissions and proofs, with real processes. `docs/threats.md` lists
//! the threats.
//!
//! The harness itself connects without TLS, so the ports here accept both, and the access files let
//! anonymous clients do everything. The clients of the tests use TLS.

mod every_message;
mod handshakes;
mod permissions;
mod proofs;
mod renewals;
mod stolen;
mod tenants;
mod tls;
mod waiters;
mod witness;

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use leasehold_client::internal::Channel;
use leasehold_client::{Client, ClientConfig, Connector, TlsConnector, TlsFiles};
use tonic::transport::Endpoint;

use crate::harness::{Cluster, Options, TIMEOUT, binary};

/// A directory with certificates and an access file.
pub(crate) struct SecurityFiles(tempfile::TempDir);

const ALL_PERMISSIONS: &str = r#"resources = [""]
may = ["hold", "inspect", "read", "write", "force", "admin"]
"#;

/// The rule for the store, which asks the cluster about tokens.
const STORE_RULE: &str = r#"[[rule]]
principals = ["cn:store"]
resources = [""]
may = ["store"]
"#;

impl SecurityFiles {
    pub(crate) fn new() -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        files.create_certificates("certs", &["ann", "bob", "store"]);
        let rules = format!(
            "[[rule]]\nprincipals = [\"anonymous\", \"cn:ann\"]\n{ALL_PERMISSIONS}
             [[rule]]\nprincipals = [\"cn:bob\"]\nresources = [\"jobs/\"]\n\
             may = [\"hold\", \"inspect\"]\n"
        );
        files.write("access.toml", &format!("{rules}{STORE_RULE}"));
        files
    }

    pub(crate) fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path("new"), text).unwrap();
        std::fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    fn create_certificates(&self, directory: &str, clients: &[&str]) {
        let mut command = Command::new(binary());
        command.arg("certs").arg(self.path(directory));
        clients.iter().for_each(|client| {
            command.args(["--client", client]);
        });
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// The TLS section of a config, for a client port or a peer port.
    fn tls(&self, section: &str, names: [&str; 2], plain_text: bool) -> String {
        let [own, ca] = names.map(|name| self.path("certs").join(name));
        let (own, ca) = (own.display(), ca.display());
        format!(
            "[{section}]\ncertificate = \"{own}.pem\"\nkey = \"{own}.key\"\n\
             ca = \"{ca}.pem\"\nplain_text = {plain_text}\n"
        )
    }

    pub(crate) fn options(&self) -> Options {
        let keys = format!("access = \"{}\"\n", self.path("access.toml").display());
        let tls = self.tls("tls", ["server", "ca"], true);
        let peer_tls = self.tls("peer_tls", ["peer", "peer-ca"], false);
        Options {
            node_config: format!("{tls}{peer_tls}"),
            store_config: format!("{keys}{tls}"),
            store_credentials: self.credentials("store"),
            node_keys: keys,
            ..Options::default()
        }
    }

    /// The variables with which a process connects as this client.
    fn credentials(&self, client: &str) -> Vec<(&'static str, std::path::PathBuf)> {
        let certs = self.path("certs");
        vec![
            ("LEASEHOLD_CA", certs.join("ca.pem")),
            ("LEASEHOLD_CERT", certs.join(format!("{client}.pem"))),
            ("LEASEHOLD_KEY", certs.join(format!("{client}.key"))),
        ]
    }

    pub(crate) fn connector(&self, client: &str) -> TlsConnector {
        connector(&self.path("certs"), client)
    }

    fn client(&self, cluster: &Cluster, client: &str) -> Client {
        let endpoints =
            cluster.endpoints().split(',').map(|one| format!("https://{one}")).collect();
        let connector: Arc<dyn Connector> = Arc::new(self.connector(client));
        let request_timeout = TIMEOUT;
        Client::new(ClientConfig {
            endpoints,
            connector,
            request_timeout,
            ..ClientConfig::default()
        })
        .unwrap()
    }

    /// Runs `leasehold` as this client.
    pub(crate) async fn cli(&self, cluster: &Cluster, client: &str, arguments: &[&str]) -> Output {
        let mut command = cluster.command(&[&["--timeout=1m"], arguments].concat());
        command.envs(self.credentials(client));
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }
}

fn connector(directory: &Path, client: &str) -> TlsConnector {
    let file = |name: String| Some(directory.join(name));
    let files = TlsFiles {
        certificate: file(format!("{client}.pem")),
        key: file(format!("{client}.key")),
        ca: file("ca.pem".into()),
    };
    TlsConnector::load(&files, None).unwrap()
}

fn sha256(token: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, token.as_bytes());
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn channel(connector: &TlsConnector, address: &str) -> Channel {
    connector.connect_lazily(Endpoint::from_shared(format!("http://{address}")).unwrap())
}
