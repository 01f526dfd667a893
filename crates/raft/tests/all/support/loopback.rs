//! A cluster whose nodes communicate by gRPC on loopback.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_disk::Identity;
use leasehold_fake_disk::FakeDisk;
use leasehold_net::TcpConnector;
use leasehold_raft::{Member, Node, NodeConfig, Role, Runtime, grpc};
use leasehold_types::NodeId;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::{Options, WAIT_TIMEOUT, address_of, config, disk_id, init, next_boot, until};

pub struct Running {
    pub node: Node,
    stop: oneshot::Sender<()>,
    served: JoinHandle<Result<(), tonic::transport::Error>>,
}

pub struct Loopback {
    pub members: BTreeMap<NodeId, Member>,
    pub disks: BTreeMap<u64, FakeDisk>,
    pub running: BTreeMap<u64, Running>,
    options: Options,
}

impl Loopback {
    pub async fn start(options: Options) -> Self {
        let (mut cluster, listeners) = Self::prepare(options).await;
        for (id, listener) in listeners {
            cluster.run(id, listener).await;
        }
        cluster.init().await;
        cluster
    }

    /// Initialises a cluster of all running nodes.
    pub async fn init(&self) {
        init(self.running.values().map(|running| &running.node)).await;
    }

    /// Creates empty disks, and opens a port for each node.
    pub async fn prepare(options: Options) -> (Self, BTreeMap<u64, TcpListener>) {
        let mut listeners = BTreeMap::new();
        let mut members = BTreeMap::new();
        for node_id in 1..=3 {
            let listener =
                TcpListener::bind(leasehold_testkit::free_address()).await.expect("free");
            let peer_address = address_of(listener.local_addr().expect("bound"));
            let NodeConfig { name, client_address, .. } = config(node_id, &options);
            let member = Member { disk_id: disk_id(node_id), name, client_address, peer_address };
            members.insert(member.node_id(), member);
            listeners.insert(node_id, listener);
        }
        let disks = (1..=3).map(|id| (id, FakeDisk::new(id))).collect();
        (Self { members, disks, running: BTreeMap::new(), options }, listeners)
    }

    pub fn config(&self, id: u64) -> NodeConfig {
        let peer_address = self.members[&NodeId(id)].peer_address.clone();
        NodeConfig { peer_address, ..config(id, &self.options) }
    }

    pub async fn run(&mut self, id: u64, listener: TcpListener) {
        let config = self.config(id);
        let disk = &self.disks[&id];
        let identity = Identity::claim(&*disk.mount(), disk_id(id), next_boot());
        let identity = identity.expect("a good disk");
        let transport = grpc::transport(Arc::new(TcpConnector), &config.timing, &config.limits);
        let limits = config.limits.clone();
        let clock = self.options.clock.clone();
        let node =
            Node::start(Runtime::tokio(), config, identity, disk.mount(), clock, transport).await;
        let node = node.expect("the node starts");
        let service = grpc::peer_service(&node, &limits);
        let (stop, stopped) = oneshot::channel::<()>();
        let server = Server::builder().add_service(service);
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let served = tokio::spawn(
            server.serve_with_incoming_shutdown(incoming, async { drop(stopped.await) }),
        );
        self.running.insert(id, Running { node, stop, served });
    }

    pub async fn restart(&mut self, id: u64) {
        let listener = TcpListener::bind(self.members[&NodeId(id)].peer_address.as_str())
            .await
            .expect("the port is free again");
        self.run(id, listener).await;
    }

    /// Kills a node, as SIGKILL does: it no longer answers calls, and later writes to its disk are
    /// lost.
    pub async fn kill(&mut self, id: u64) {
        let Running { node, stop, served } = self.running.remove(&id).expect("the node runs");
        served.abort();
        drop((stop, served.await));
        self.disks[&id].kill_process();
        node.shutdown().await;
    }

    pub fn node(&self, id: u64) -> &Node {
        &self.running[&id].node
    }

    pub async fn leader(&self) -> u64 {
        let some = *self.running.keys().next().expect("one runs");
        let leads = |role, serving| role == Role::Leader && serving;
        let status = until(self.node(some), "a leader", |status| {
            let leader =
                status.leader.as_ref().and_then(|leader| self.running.get(&leader.node_id().0));
            leader.is_some_and(|leader| {
                let status = leader.node.status();
                leads(status.role, status.serving)
            })
        })
        .await;
        status.leader.expect("a leader is known").node_id().0
    }

    pub async fn shutdown(mut self) {
        for (_, Running { node, stop, served }) in std::mem::take(&mut self.running) {
            node.shutdown().await;
            drop(stop);
            let ended = tokio::time::timeout(WAIT_TIMEOUT, served).await;
            assert!(matches!(ended, Ok(Ok(Ok(())))), "{ended:?}");
        }
    }
}
