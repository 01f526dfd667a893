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

mod relay;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{BufRead, BufReader};
use std::pin::pin;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_types::{ClaimAnswer, ClaimState, FencingToken, Holder, exit_code, split_slot};
use tokio::task::spawn_blocking;

use crate::lease::nesting::outside_work;
use crate::{Client, ClientConfig, LeaseGuard, ResourceStatus, StoreClient};
use relay::Relay;

/// The time limit for each step. It is long, because the machines that run tests are often busy.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The servers exit when this script's stdin closes. The kernel closes that pipe even if the test's
/// process is killed.
const SCRIPT: &str = r#"echo "$LEASEHOLD_ENDPOINTS $LEASEHOLD_STORE"; read -r _ || true"#;

/// One node and one store, which run until this value is dropped.
///
/// Tests can run in parallel, because each cluster has its own ports, and changes no environment
/// variable. So pass [`client`](Self::client) and [`store`](Self::store) to the application, and
/// [`env`](Self::env) to a child process. Do not pause tokio's clock, because the servers use real
/// time.
#[derive(Debug)]
pub struct Cluster {
    /// The address of the node, which bypasses the relay.
    node: String,
    store: String,
    relay: Relay,
    rivals: AtomicU64,
    _servers: Servers,
}

/// The process of `leasehold dev`.
#[derive(Debug)]
struct Servers(Child);

impl Drop for Servers {
    fn drop(&mut self) {
        // `wait` closes the child's stdin. It fails only if the child has already been reaped.
        let _ = self.0.wait();
    }
}

impl Cluster {
    /// Runs `leasehold dev --nodes 1`. That takes about a second.
    ///
    /// # Panics
    /// If the binary is not found, or the servers do not start.
    pub async fn start() -> Self {
        must("start", spawn_blocking(Self::start_blocking).await)
    }

    fn start_blocking() -> Self {
        let relay = must("open a port", Relay::start());
        let mut dev = leasehold();
        // Without --advertise, clients would learn the node's own address, and bypass the relay.
        dev.args(["dev", "--nodes=1", &format!("--advertise={}", relay.address)]);
        dev.args(["--", "/bin/sh", "-c", SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut servers = Servers(dev.spawn().unwrap_or_else(|error| {
            panic!(
                "{:?} cannot be run: {error}; install leasehold in the PATH, or set \
                 LEASEHOLD_BINARY to its absolute path",
                dev.get_program()
            )
        }));
        let (output, mut line) = (servers.0.stdout.as_mut().expect("it is piped"), String::new());
        must("read its addresses", BufReader::new(output).read_line(&mut line));
        let Some((node, store)) = line.trim().split_once(' ') else {
            panic!("`leasehold dev` exited; see its stderr, and check its version");
        };
        relay.forward_to(Some(node));
        let (node, store) = (node.to_owned(), store.to_owned());
        Self { node, store, relay, rivals: AtomicU64::new(0), _servers: servers }
    }

    /// The settings of the application's clients, for a test that changes some of them.
    pub fn config(&self) -> ClientConfig {
        config_for(self.relay.address.to_string())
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
        command.env("LEASEHOLD_ENDPOINTS", self.relay.address.to_string());
        command.env("LEASEHOLD_STORE", &self.store)
    }

    /// Closes the connections of all the application's clients to the node, and refuses new ones
    /// until [`reconnect`](Self::reconnect). Their leases get a stop notice and expire, so give
    /// them a short ttl. The store stays reachable, and [`take_over`](Self::take_over) and
    /// [`revoke`](Self::revoke) still work.
    pub fn cut_off(&self) {
        self.relay.forward_to(None);
    }

    /// Ends [`cut_off`](Self::cut_off). The clients reconnect automatically.
    pub fn reconnect(&self) {
        self.relay.forward_to(Some(&self.node));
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
        let (rival, (whole, slot)) = (self.direct_client(), split_slot(resource));
        let mut request = rival.acquire(whole).holder(&name).wait(TIMEOUT);
        let slot_map = must("read the resource", rival.get(whole).await).slot_map;
        // With another count, a worker could not join beside the rival.
        let slots = slot_map.map(|map| map.slots).or(slot.map(|slot| slot.saturating_add(1)));
        if let Some(slots) = slots {
            assert!(slot < Some(slots), "cannot take over {resource}: it has only {slots} slots");
            request = request.slots(slots);
        }
        let end_others = async || {
            self.force_release(&must("read the resource", rival.get(resource).await), &name).await;
        };
        // A claim gets the lowest free slot, so the rival holds the other free ones until it has
        // the right one.
        let mut others = Vec::new();
        let lease = loop {
            // Otherwise the rival could get a free slot without a wait.
            if slots.is_some() {
                end_others().await;
            }
            let mut acquire = pin!(outside_work(request.clone().into_future()));
            let lease = loop {
                if let Ok(lease) = tokio::time::timeout(POLL_INTERVAL, &mut acquire).await {
                    break must("acquire the rival's lease", lease);
                }
                // The rival queues before the forced release, so that the old holder cannot acquire
                // the lease again. The status truncates long queues, so it may omit the rival.
                let status = must("read the resource", rival.get(whole).await);
                let is_queued = status.queue.iter().any(|it| it.claim.holder.as_str() == name);
                if is_queued || status.queue_length > status.queue.len() as u64 {
                    end_others().await;
                }
            };
            match slot.is_none_or(|slot| lease.slot() == Some(slot)) {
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
        let status = must("read the resource", self.direct_client().get(resource).await);
        for token in BTreeSet::from_iter(leases(&status).map(|(_, token)| token)) {
            let output = self.intervene(&["revoke", "--no-wait"], resource, token).await;
            let has_ended = output.status.code() == Some(exit_code::LEASE_LOST.into());
            assert!(
                output.status.success() || has_ended,
                "the test cluster cannot revoke {resource}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
    }

    /// Ends the leases and lock-delays in `status`, except the rival's.
    async fn force_release(&self, status: &ResourceStatus, rival: &str) {
        let delays = status.lock_delays.iter().map(|it| (&it.holder, it.token));
        let others = leases(status).chain(delays).filter(|(holder, _)| holder.as_str() != rival);
        let resource = status.resource.as_str();
        for token in BTreeSet::from_iter(others.map(|(_, token)| token)) {
            // `--work-stopped` is refused while shared leases and a lock-delay have the same token.
            // Both commands fail if the lease has ended meanwhile.
            let output =
                self.intervene(&["force-release", "--work-stopped"], resource, token).await;
            if !output.status.success() {
                self.intervene(&["force-release"], resource, token).await;
            }
        }
    }

    /// Runs an operator's command for one token. It bypasses the relay.
    async fn intervene(&self, arguments: &[&str], resource: &str, token: FencingToken) -> Output {
        let mut command = leasehold();
        command.env("LEASEHOLD_ENDPOINTS", &self.node).args(arguments);
        command.args([format!("--timeout={}s", TIMEOUT.as_secs()), format!("--token={token}")]);
        command.args(["--reason=a test", "--", split_slot(resource).0]);
        must("run a command", must("run a command", spawn_blocking(move || command.output()).await))
    }

    fn direct_client(&self) -> Client {
        let config = ClientConfig { request_timeout: TIMEOUT, ..config_for(self.node.clone()) };
        Client::new(config).expect("the address is valid")
    }
}

/// The default settings, without the cluster id from the environment.
fn config_for(address: String) -> ClientConfig {
    ClientConfig { endpoints: vec![address], cluster_id: String::new(), ..ClientConfig::default() }
}

/// The holder and the token of each lease.
fn leases(status: &ResourceStatus) -> impl Iterator<Item = (&Holder, FencingToken)> {
    let all = status.lease.iter().chain(status.other_leases.iter().map(|it| &it.lease));
    all.filter_map(|ClaimAnswer { holder, state, .. }| match state {
        ClaimState::Held { token } => Some((holder, *token)),
        ClaimState::Waiting { .. } => None,
    })
}

/// The binary, without this process's `LEASEHOLD_*` variables.
fn leasehold() -> Command {
    let binary = std::env::var_os("LEASEHOLD_BINARY").filter(|it| !it.is_empty());
    let mut command = Command::new(binary.unwrap_or_else(|| "leasehold".into()));
    remove_variables(&mut command);
    command
}

fn remove_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"LEASEHOLD_") && name != "LEASEHOLD_BINARY" {
            command.env_remove(name);
        }
    }
}

#[track_caller]
fn must<T>(action: &str, result: Result<T, impl Display>) -> T {
    result.unwrap_or_else(|error| panic!("the test cluster cannot {action}: {error}"))
}
