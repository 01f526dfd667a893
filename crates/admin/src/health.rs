//! Checks whether one server is ready to serve requests.

use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::error::Error;
use crate::handle::{Admin, format_duration};
use crate::unreachable::timeout_error;

/// The kind of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// A node of a lease cluster.
    Node,
    /// A fenced store.
    Store,
}

impl Admin {
    /// Checks that the server at `address` is ready. For a node, this commits a no-op entry.
    pub async fn health(&self, address: &str) -> Result<ServerKind, Error> {
        let late =
            || format!("{} (within {})", timeout_error(address), format_duration(self.timeout()));
        self.with_timeout(self.check_server(address))
            .await
            .ok_or_else(|| Error::NoAnswer(late()))?
    }

    async fn check_server(&self, address: &str) -> Result<ServerKind, Error> {
        let channel = self.channel(address)?;
        for (kind, service) in [
            (ServerKind::Node, "leasehold.lease.v1.LeaseService"),
            (ServerKind::Store, "leasehold.store.v1.StoreService"),
        ] {
            let request = HealthCheckRequest { service: service.to_owned() };
            let status = match HealthClient::new(channel.clone()).check(request).await {
                Ok(answer) => answer.get_ref().status(),
                Err(status) if status.code() == Code::NotFound => continue,
                Err(status) => return Err(self.explain(&status)),
            };
            if status != ServingStatus::Serving {
                let why = "this server has no leader with a quorum, was removed from its cluster, \
                           or is shutting down";
                return Err(Error::NoAnswer(why.into()));
            }
            if kind == ServerKind::Node {
                match self.contact_on(channel.clone()).await {
                    Ok(mut node) => _ = self.test_node(&mut node).await?,
                    // A client without any permission cannot read the node's status.
                    Err(_) => _ = self.test_commit(channel).await?,
                }
            }
            return Ok(kind);
        }
        Err(Error::NoAnswer("neither a lease node nor a store".into()))
    }
}
