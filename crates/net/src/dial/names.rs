//! DNS lookups with a process-wide cache.
//!
//! A name has at most one running lookup, which never times out. The last known addresses stay in
//! use while a new lookup is slow or fails. Each lookup has its own thread, because a tokio runtime
//! waits for its blocking pool when it shuts down.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use leasehold_types::Address;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::per_process::PerProcess;

/// How long a cached result is fresh. After that, a new connection triggers another lookup.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// A new connection waits this long for a running lookup, before it uses the last known addresses.
const REFRESH_WAIT: Duration = Duration::from_millis(50);
/// A lookup that takes this long is reported in the log and in errors.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);
/// The shortest time between two warnings about one name.
const WARNING_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Maximum number of names. A full cache is cleared.
const NAMES_MAX: usize = 1_024;
/// Maximum number of addresses per name.
const ADDRESSES_MAX: usize = 32;

static NAMES: PerProcess<Mutex<BTreeMap<String, DnsEntry>>> = PerProcess::new();

/// The cache entry of one host name.
#[derive(Clone, Debug, Default)]
pub(crate) struct DnsEntry(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    /// The addresses from the last successful lookup, with port 0.
    known: Vec<SocketAddr>,
    error: Option<String>,
    running_since: Option<Instant>,
    /// When the last lookup ended, and how long it took.
    last: Option<(Instant, Duration)>,
    warned_at: Option<Instant>,
    dials: usize,
}

impl DnsEntry {
    pub(crate) fn for_host(host: &str) -> Self {
        let mut names = NAMES.get().lock();
        if names.len() >= NAMES_MAX && !names.contains_key(host) {
            names.clear();
        }
        names.entry(host.to_owned()).or_default().clone()
    }

    /// Starts a lookup, unless one is running or has just ended.
    pub(crate) fn refresh(&self, host: &str) {
        let starts = self.0.send_if_modified(|state| {
            let is_fresh = state.last.is_some_and(|(ended, _)| ended.elapsed() < CACHE_TTL);
            let starts = state.running_since.is_none() && !is_fresh;
            state.running_since = state.running_since.or(starts.then(Instant::now));
            starts
        });
        if starts {
            let (name, owned) = (self.clone(), host.to_owned());
            let look_up = move || name.finish(&owned, resolve(&owned));
            if let Err(error) = std::thread::Builder::new().name("lookup".into()).spawn(look_up) {
                self.finish(host, Err(error));
            }
        }
    }

    fn finish(&self, host: &str, found: io::Result<Vec<SocketAddr>>) {
        let mut warning = None;
        self.0.send_modify(|state| {
            let took = state.running_since.take().map_or(Duration::ZERO, |since| since.elapsed());
            state.last = Some((Instant::now(), took));
            state.error = found
                .as_ref()
                .err()
                .map(|error| format!("the DNS lookup of {host} failed: {error}"));
            // Keep the old order, because name servers rotate their responses, and clients remember
            // an address by its position.
            if let Ok(found) = found {
                state.known.retain(|old| found.contains(old));
                for new in found {
                    if !state.known.contains(&new) && state.known.len() < ADDRESSES_MAX {
                        state.known.push(new);
                    }
                }
            }
            if state.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL_MIN) {
                let failure = state.error.as_ref().filter(|_| !state.known.is_empty());
                let failure =
                    failure.map(|error| format!("{error}; the last known addresses are used"));
                warning = failure.or_else(|| state.describe_slowness(host));
                state.warned_at = warning.as_ref().map(|_| Instant::now());
            }
        });
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
    }

    async fn wait_for_lookup(&self) {
        // Cannot fail, because `self` is the sender.
        let _ = self.0.subscribe().wait_for(|state| state.running_since.is_none()).await;
    }

    /// Prepares a new connection. Returns the position of the address to begin with. The addresses
    /// are used round-robin, because one of them may accept connections and then hang.
    pub(crate) async fn begin_dial(&self, host: &str) -> io::Result<usize> {
        self.refresh(host);
        if timeout(REFRESH_WAIT, self.wait_for_lookup()).await.is_err()
            && self.cached_addresses().is_empty()
        {
            self.wait_for_lookup().await;
        }
        let mut first = Ok(0);
        self.0.send_modify(|state| {
            let error = state.error.clone().filter(|_| state.known.is_empty());
            first = error.map_or(Ok(state.dials), |error| Err(io::Error::other(error)));
            state.dials = state.dials.wrapping_add(1);
        });
        first
    }

    pub(crate) fn cached_addresses(&self) -> Vec<SocketAddr> {
        self.0.borrow().known.clone()
    }
}

impl State {
    fn describe_slowness(&self, host: &str) -> Option<String> {
        let running = self.running_since.map(|since| ("is still running after", since.elapsed()));
        let mut times = [running, self.last.map(|(_, took)| ("took", took))];
        // If addresses are cached, prefer the last lookup, because connections do not wait for the
        // running one.
        times.rotate_left(usize::from(!self.known.is_empty()));
        let (how, time) = times.into_iter().flatten().find(|(_, time)| *time >= SLOW_LOOKUP)?;
        Some(format!("the DNS lookup of {host} {how} {time:.1?}; check the name servers"))
    }
}

#[cfg(not(test))]
fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    std::net::ToSocketAddrs::to_socket_addrs(&(host, 0)).map(Iterator::collect)
}

#[cfg(test)]
use crate::dial::tcp::tests::resolve;

/// See [`Connector::addresses`](crate::Connector::addresses).
pub(crate) async fn addresses(address: Address) -> Vec<Address> {
    let host = address.host();
    if host.parse::<IpAddr>().is_ok() || address.is_pinned() {
        return vec![address];
    }
    let name = DnsEntry::for_host(host);
    if name.cached_addresses().is_empty() {
        name.refresh(host);
        name.wait_for_lookup().await;
    }
    match name.cached_addresses().as_slice() {
        [] | [_] => vec![address],
        // Probably one dual-stack host, such as `localhost`, where only one address may work.
        [one, other] if one.is_ipv4() != other.is_ipv4() => vec![address],
        several => several.iter().map(|one| address.pinned_to(one.ip())).collect(),
    }
}

/// Describes the DNS lookup of this address, with its duration, if it is or was slow.
pub fn describe_slow_lookup(address: &Address) -> Option<String> {
    let names = NAMES.get().lock();
    names.get(address.host())?.0.borrow().describe_slowness(address.host())
}

/// The error text for an address that has not responded in time. Mentions a slow lookup.
pub fn no_response_message(address: &Address) -> String {
    let cause = describe_slow_lookup(address).map(|slowness| format!(": {slowness}"));
    format!("{address} did not respond in time{}", cause.unwrap_or_default())
}
