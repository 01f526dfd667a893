//! TCP proxies for every directed link. One thread for each host runs in that host's namespace.
//!
//! A host reaches another one by a name that resolves to a loopback address. A proxy listens there,
//! connects to the real address, and applies the current [`Fault`] to the bytes. A fault affects
//! one direction between two hosts, on the connections that either of them opened.

mod fault;
mod forward;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc;

use tokio::net::TcpListener;
use tokio::sync::watch;

pub(crate) use fault::{Fault, FaultCounts};

use super::network::{Host, Network, enter};
use crate::Outcome;
use fault::Link;

/// All proxies of a run. Dropping this value stops them.
#[derive(Debug)]
pub(crate) struct Proxies {
    /// The key is the name of the connecting host and the name of its target.
    links: BTreeMap<(String, String), Link>,
    hits: Arc<FaultCounts>,
    /// Dropping this sender ends the threads.
    _running: watch::Sender<()>,
}

impl Proxies {
    /// Starts the proxies between all hosts. `ports` gives the ports of each target.
    pub(crate) fn start(
        network: &Network,
        ports: impl Fn(&Host) -> Vec<u16>,
        hits: Arc<FaultCounts>,
    ) -> Outcome<Self> {
        let (running, ended) = watch::channel(());
        let mut links = BTreeMap::new();
        for host in network.hosts() {
            let mut routes = Vec::new();
            for other in network.hosts() {
                let link = Link::new(Arc::clone(&hits));
                for port in ports(other) {
                    let front: SocketAddr = format!("{}:{port}", other.loopback()).parse()?;
                    let target = format!("{}:{port}", other.address()).parse()?;
                    routes.push(Route { front, target, link: link.clone() });
                }
                links.insert((host.name.clone(), other.name.clone()), link);
            }
            serve_on(network.namespace(host), routes, ended.clone())?;
        }
        Ok(Self { links, hits, _running: running })
    }

    /// Sets the fault for bytes from one host to another, on the connections that either of them
    /// opened.
    pub(crate) fn set(&self, from: &Host, to: &Host, fault: Fault) {
        let (from, to) = (from.name.clone(), to.name.clone());
        if let Some(link) = self.links.get(&(from.clone(), to.clone())) {
            link.outbound.send_replace(fault);
        }
        if let Some(link) = self.links.get(&(to, from)) {
            link.inbound.send_replace(fault);
        }
    }

    /// Clears all faults.
    pub(crate) fn heal(&self) {
        for link in self.links.values() {
            link.outbound.send_replace(Fault::None);
            link.inbound.send_replace(Fault::None);
        }
    }

    /// How many chunks each fault has affected so far.
    pub(crate) fn hits(&self) -> &FaultCounts {
        &self.hits
    }
}

/// The address where a proxy listens, and the target that it connects to.
struct Route {
    front: SocketAddr,
    target: SocketAddr,
    link: Link,
}

/// Starts the thread of one host, and returns when its proxies listen.
fn serve_on(namespace: String, routes: Vec<Route>, ended: watch::Receiver<()>) -> Outcome<()> {
    let (ready, listening) = mpsc::channel();
    std::thread::Builder::new().name(namespace.clone()).spawn(move || {
        let opened = || -> Outcome<_> {
            enter(&namespace)?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let listeners = routes
                .iter()
                .map(|route| runtime.block_on(TcpListener::bind(route.front)))
                .collect::<Result<Vec<_>, _>>()?;
            Ok((runtime, listeners))
        };
        match opened() {
            Ok((runtime, listeners)) => {
                // Fails only if `serve_on` has ended, and then the proxies are not needed.
                let _ = ready.send(Ok(()));
                runtime.block_on(serve(routes, listeners, ended));
            }
            Err(error) => _ = ready.send(Err(format!("{namespace}: {error}"))),
        }
    })?;
    Ok(listening.recv()??)
}

async fn serve(routes: Vec<Route>, listeners: Vec<TcpListener>, mut ended: watch::Receiver<()>) {
    for (route, listener) in routes.into_iter().zip(listeners) {
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((near, _)) => {
                        tokio::spawn(forward::forward(near, route.target, route.link.clone()));
                    }
                    // Out of file descriptors. Retries after a backoff.
                    Err(_) => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
                }
            }
        });
    }
    // Nothing is ever sent. This returns when the sender is dropped.
    let _ = ended.changed().await;
}
