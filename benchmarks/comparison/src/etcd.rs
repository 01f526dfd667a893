//! etcd, used with its two common locking methods.
//!
//! `lock` is the Lock service: the server puts a key into a queue, and answers when the key is the
//! first one. `txn` is the cheapest form of mutual exclusion: one transaction creates the key if it
//! does not exist, and another deletes it if it has not changed. A second client is refused. Each
//! client has its own lease, to which its keys are bound. The lease is granted once and lasts
//! longer than any run, so that no renewals disturb the measurement. A real program would renew it,
//! or grant one for each lock.
//!
//! A renewal is a LeaseKeepAlive on the client's own stream. The leader answers it from its memory,
//! without replication.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, KvClient, LeaseClient,
    LeaseKeepAliveStream, LeaseKeeper, LockClient, LockOptions, PutOptions, Txn, TxnOp,
};
use futures_util::future::try_join_all;
use leasehold_bench::locks::{LockRequest, Locks, OpError, RenewSummary};
use tokio::sync::Mutex;

/// The ttl of a client's lease. It is longer than any run.
const TTL: Duration = Duration::from_secs(3_600);
/// The prefix of all keys.
const ROOT: &str = "leasehold-bench/";

/// One client.
#[derive(Clone)]
pub(crate) struct Etcd {
    way: LockMethod,
    locks: LockClient,
    keys: KvClient,
    lease: i64,
    alive: Arc<Mutex<(LeaseKeeper, LeaseKeepAliveStream)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockMethod {
    Lock,
    Txn,
}

/// A key, and the revision at which it was created. A program would use this revision as its
/// fencing token.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    key: Vec<u8>,
    revision: i64,
}

/// The leases of all clients, and a connection.
pub(crate) struct Cluster {
    leases: LeaseClient,
    keys: KvClient,
    granted: Vec<i64>,
}

const FAILED: OpError = OpError("ETCD_ERROR");
const HELD: OpError = OpError("HELD");
const NOT_HOLDER: OpError = OpError("NOT_HOLDER");

impl Cluster {
    /// Creates the clients. They share the connections, which are spread over the endpoints.
    pub(crate) async fn open(
        endpoints: &[String],
        way: LockMethod,
        clients: usize,
        connections: usize,
    ) -> Result<(Self, Vec<Etcd>), etcd_client::Error> {
        let mut channels = Vec::new();
        for number in 0..connections.min(clients) {
            let endpoint = &endpoints[number % endpoints.len()];
            let options = ConnectOptions::new().with_tcp_keepalive(TTL);
            channels.push(Client::connect([endpoint], Some(options)).await?);
        }
        let seconds = i64::try_from(TTL.as_secs()).unwrap_or(i64::MAX);
        let links = (0..clients).map(async |client| {
            let channel = &channels[client % channels.len()];
            let mut leases = channel.lease_client();
            let lease = leases.grant(seconds, None).await?.id();
            let alive = Arc::new(Mutex::new(leases.keep_alive(lease).await?));
            let (locks, keys) = (channel.lock_client(), channel.kv_client());
            Ok::<_, etcd_client::Error>(Etcd { way, locks, keys, lease, alive })
        });
        let links = try_join_all(links).await?;
        let granted = links.iter().map(|link| link.lease).collect();
        let (leases, keys) = (channels[0].lease_client(), channels[0].kv_client());
        Ok((Self { leases, keys, granted }, links))
    }

    /// The current revision, confirmed by a majority. Every put and every delete of a key increases
    /// it.
    pub(crate) async fn revision(&mut self) -> Result<i64, etcd_client::Error> {
        let answer = self.keys.get(ROOT, None).await?;
        Ok(answer.header().map_or(0, |header| header.revision()))
    }

    /// Revokes all leases, and deletes all keys.
    pub(crate) async fn close(mut self) -> Result<(), etcd_client::Error> {
        let revoking = self.granted.iter().map(|lease| {
            let mut leases = self.leases.clone();
            async move { leases.revoke(*lease).await }
        });
        try_join_all(revoking).await?;
        self.keys.delete(ROOT, Some(DeleteOptions::new().with_prefix())).await.map(drop)
    }
}

impl Locks for Etcd {
    type Held = Held;

    async fn acquire(&self, ask: LockRequest) -> Result<Held, OpError> {
        let name = format!("{ROOT}{}", ask.resource);
        match self.way {
            LockMethod::Lock => {
                let options = LockOptions::new().with_lease(self.lease);
                let mut locks = self.locks.clone();
                let answer = locks.lock(name, Some(options)).await.map_err(|_| FAILED)?;
                let revision = answer.header().map_or(0, |header| header.revision());
                match answer.key() {
                    [] => Err(FAILED),
                    key => Ok(Held { key: key.to_vec(), revision }),
                }
            }
            LockMethod::Txn => {
                let put = PutOptions::new().with_lease(self.lease);
                let free = Compare::version(name.as_str(), CompareOp::Equal, 0);
                let put = TxnOp::put(name.as_str(), "", Some(put));
                let txn = Txn::new().when([free]).and_then([put]);
                let answer = self.keys.clone().txn(txn).await.map_err(|_| FAILED)?;
                let revision = answer.header().map_or(0, |header| header.revision());
                let held = Held { key: name.into_bytes(), revision };
                if answer.succeeded() { Ok(held) } else { Err(HELD) }
            }
        }
    }

    async fn renew(&self, held: &[Held], _: Duration) -> Result<RenewSummary, OpError> {
        let mut alive = self.alive.lock().await;
        let (keeper, answers) = &mut *alive;
        keeper.keep_alive().await.map_err(|_| FAILED)?;
        let answer = answers.message().await.map_err(|_| FAILED)?.ok_or(FAILED)?;
        let valid_for = Duration::from_secs(u64::try_from(answer.ttl()).unwrap_or(0));
        // If a lease has ended, its response has a ttl of zero.
        let count = held.len() as u64;
        let (ok, lost) = if valid_for.is_zero() { (0, count) } else { (count, 0) };
        Ok(RenewSummary { ok, lost, valid_for, commit_delay: Duration::ZERO })
    }

    async fn release(&self, _resource: &str, held: Held) -> Result<(), OpError> {
        let Held { key, revision } = held;
        match self.way {
            LockMethod::Lock => self.locks.clone().unlock(key).await.map(drop).map_err(|_| FAILED),
            LockMethod::Txn => {
                let same = Compare::create_revision(key.as_slice(), CompareOp::Equal, revision);
                let txn = Txn::new().when([same]).and_then([TxnOp::delete(key, None)]);
                let answer = self.keys.clone().txn(txn).await.map_err(|_| FAILED)?;
                if answer.succeeded() { Ok(()) } else { Err(NOT_HOLDER) }
            }
        }
    }
}
