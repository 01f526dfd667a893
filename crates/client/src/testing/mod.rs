//! A real cluster for the tests of an application. A test can revoke a lease, take it over by
//! force, and cut the application off from the node.
//!
//! It needs Linux or macOS, and the `leasehold` binary: in the `PATH`, or named by
//! `LEASEHOLD_BINARY`.
//!
//! ```no_run
//! # use leasehold_client::{Error, testing::Cluster};
//! # async fn example() -> Result<(), Error> {
//! let cluster = Cluster::start().await;
//! let lease = cluster.client().acquire("jobs/report").await?;
//! let _rival = cluster.take_over("jobs/report").await;
//! let late = cluster.store().fenced(&lease).put("status", "done").await;
//! assert!(matches!(late, Err(Error::Lost(_))));
//! # Ok(()) }
//! ```

mod dev;

use std::fmt::Display;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use crate::lease::handles::nesting::outside_work;
use crate::{Client, ClientConfig, LeaseGuard, StoreClient};
use dev::{Dev, remove_variables};

/// The time limit for each step. It is long, because the machines that run tests are often busy.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// One node and one store, which run until this value is dropped.
///
/// Tests can run in parallel, because each cluster has its own ports, and changes no environment
/// variable. So pass [`client`](Self::client) and [`store`](Self::store) to the application, and
/// [`env`](Self::env) to a child process. Do not pause tokio's clock, because the servers use real
/// time.
#[derive(Debug)]
pub struct Cluster {
    /// The address of the relay, which `cut_off` cuts.
    endpoint: String,
    /// The address of the node, which bypasses the relay.
    node: String,
    store: String,
    rivals: AtomicU64,
    dev: Arc<Mutex<Dev>>,
}

impl Cluster {
    /// Runs `leasehold dev --control`. That takes about a second.
    ///
    /// # Panics
    /// If the binary is not found, or the servers do not start.
    pub async fn start() -> Self {
        must("start", spawn_blocking(Self::start_blocking).await)
    }

    fn start_blocking() -> Self {
        let mut dev = must("start", Dev::spawn());
        let [endpoint, node, store] = must("start", dev.read_reply());
        Self { endpoint, node, store, rivals: AtomicU64::new(0), dev: Arc::new(Mutex::new(dev)) }
    }

    /// The settings of the application's clients, for a test that changes some of them.
    pub fn config(&self) -> ClientConfig {
        config_for(self.endpoint.clone())
    }

    /// Like [`config`](Self::config), for a [`StoreClient`].
    pub fn store_config(&self) -> ClientConfig {
        config_for(self.store.clone())
    }

    /// Creates a client for the application.
    pub fn client(&self) -> Client {
        Client::new(self.config()).expect("the address is valid")
    }

    /// Creates a client of the store.
    pub fn store(&self) -> StoreClient {
        StoreClient::with_config(self.store_config()).expect("the address is valid")
    }

    /// Replaces all `LEASEHOLD_*` variables of a child process with the addresses of this cluster.
    /// So the child cannot connect to production by accident.
    pub fn env<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        remove_variables(command);
        command.env("LEASEHOLD_ENDPOINTS", &self.endpoint);
        command.env("LEASEHOLD_STORE", &self.store)
    }

    /// Closes the connections of all the application's clients to the node, and refuses new ones
    /// until [`reconnect`](Self::reconnect). Their leases get a stop notice and expire, so give
    /// them a short ttl. The store stays reachable, and [`take_over`](Self::take_over) and
    /// [`revoke`](Self::revoke) still work.
    pub fn cut_off(&self) {
        let [] = must("cut off", self.dev.lock().call(&["cut-off"]));
    }

    /// Ends [`cut_off`](Self::cut_off). The clients reconnect automatically.
    pub fn reconnect(&self) {
        let [] = must("reconnect", self.dev.lock().call(&["reconnect"]));
    }

    /// Ends the leases and lock-delays of a resource by force, and returns the lease of a competing
    /// client (the rival). The store has seen the rival's token, so it refuses the old one. Release
    /// or drop the lease to let the application continue.
    ///
    /// As after a long pause, the old holder does not know that it has lost the lease. It finds out
    /// with its next request to the store, or with its next renewal, within a third of its ttl.
    /// Each client that is already queued gets the lease and then loses it, because the rival
    /// cannot skip the queue. For a semaphore, the rival gets the lowest free slot. With the name of
    /// a shard or slot, such as `orders#2`, it ends and gets only that one.
    ///
    /// # Panics
    /// If the name is invalid, or the rival gets no lease within a minute.
    pub async fn take_over(&self, resource: &str) -> LeaseGuard {
        let name = format!("rival-{}", self.rivals.fetch_add(1, Ordering::Relaxed) + 1);
        let config = ClientConfig { request_timeout: TIMEOUT, ..config_for(self.node.clone()) };
        let rival = Client::new(config).expect("the address is valid");
        let end_others =
            async || must("take over", self.call(&["end-others", resource, &name]).await);
        // A claim gets the lowest free slot, so the rival holds the other free ones until it has
        // the right one.
        let mut others = Vec::new();
        let lease = loop {
            let [whole, slots, slot] = end_others().await;
            let request = rival.acquire(&whole).holder(&name).wait(TIMEOUT);
            let request = match must("read the number of slots", slots.parse()) {
                0 => request,
                slots => request.slots(slots),
            };
            let mut acquire = pin!(outside_work(request.into_future()));
            let lease = loop {
                match tokio::time::timeout(POLL_INTERVAL, &mut acquire).await {
                    Ok(lease) => break must("acquire the rival's lease", lease),
                    Err(_) => end_others().await,
                };
            };
            match slot.is_empty() || lease.fenced_as() == slot {
                true => break lease,
                false => others.push(lease),
            }
        };
        for other in others {
            must("release a slot", other.release().await);
        }
        must("write the rival's token", self.store().fenced(&lease).write(Vec::new()).await);
        lease
    }

    /// Revokes each lease of a resource, as `leasehold revoke` does, and does not wait for their
    /// end. Each holder gets its stop notice with its next renewal, within a third of its ttl. With
    /// the name of a slot, such as `orders#7`, this revokes only that lease.
    ///
    /// # Panics
    /// If the name is invalid, or the node does not respond.
    pub async fn revoke(&self, resource: &str) {
        let [] = must("revoke", self.call(&["revoke", resource]).await);
    }

    /// Runs a command to its end even if the caller is cancelled, so no reply stays unread.
    async fn call<const N: usize>(&self, command: &[&str]) -> Result<[String; N], String> {
        let (dev, words) =
            (self.dev.clone(), Vec::from_iter(command.iter().map(|&it| it.to_owned())));
        let call = move || dev.lock().call(&Vec::from_iter(words.iter().map(String::as_str)));
        spawn_blocking(call).await.map_err(|error| error.to_string())?
    }
}

/// The default settings, without the cluster id from the environment.
fn config_for(address: String) -> ClientConfig {
    ClientConfig { endpoints: vec![address], cluster_id: String::new(), ..ClientConfig::default() }
}

#[track_caller]
fn must<T>(action: &str, result: Result<T, impl Display>) -> T {
    result.unwrap_or_else(|error| panic!("the test cluster cannot {action}: {error}"))
}
