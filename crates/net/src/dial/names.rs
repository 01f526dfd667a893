//! The look-ups of host names, with a cache that the whole process shares.
//!
//! A name has at most one running look-up, and no timeout ends it. The last known addresses stay in
//! use while a new look-up is slow or fails. Each look-up has a thread of its own, because a tokio
//! runtime waits for its blocking pool when it shuts down.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use leasehold_types::Address;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The result of a look-up is used for this long, before a new connection starts another look-up.
const FRESH: Duration = Duration::from_secs(1);
/// A new connection waits this long for a running look-up, before it uses the last known addresses.
const QUICK: Duration = Duration::from_millis(50);
/// A look-up that takes this long is named in the log and in errors.
const SLOW: Duration = Duration::from_millis(500);
/// The shortest time between two warnings about one name.
const WARNING_GAP: Duration = Duration::from_secs(60);
/// Maximum number of names. A full cache is cleared.
const NAMES_MAX: usize = 1_024;
/// Further addresses of one name are ignored.
const ADDRESSES_MAX: usize = 32;

static NAMES: Mutex<BTreeMap<(u32, String), Name>> = Mutex::new(BTreeMap::new());

/// The key has the process id, because a forked child lacks the threads of its parent's look-ups.
fn key(host: &str) -> (u32, String) {
    (std::process::id(), host.to_owned())
}

/// The cache entry of one host name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Name(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    /// From the last look-up that succeeded, with port 0.
    known: Vec<SocketAddr>,
    error: Option<String>,
    running_since: Option<Instant>,
    /// When the last look-up ended, and how long it took.
    last: Option<(Instant, Duration)>,
    warned_at: Option<Instant>,
    dials: usize,
}

impl Name {
    pub(crate) fn of(host: &str) -> Self {
        let mut names = NAMES.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(&key(host)) {
            names.clear();
        }
        names.entry(key(host)).or_default().clone()
    }

    /// Starts a look-up, unless one is running or has just ended.
    pub(crate) fn refresh(&self, host: &str) {
        let starts = self.0.send_if_modified(|state| {
            let is_fresh = state.last.is_some_and(|(ended, _)| ended.elapsed() < FRESH);
            let starts = state.running_since.is_none() && !is_fresh;
            state.running_since = state.running_since.or(starts.then(Instant::now));
            starts
        });
        if starts {
            let (name, owned) = (self.clone(), host.to_owned());
            let look_up = move || name.finish(&owned, ask_system(&owned));
            if let Err(error) = std::thread::Builder::new().name("look-up".into()).spawn(look_up) {
                self.finish(host, Err(error));
            }
        }
    }

    fn finish(&self, host: &str, found: io::Result<Vec<SocketAddr>>) {
        let mut warning = None;
        self.0.send_modify(|state| {
            let took = state.running_since.take().map_or(Duration::ZERO, |since| since.elapsed());
            state.last = Some((Instant::now(), took));
            state.error =
                found.as_ref().err().map(|error| format!("the look-up of {host} failed: {error}"));
            // The old order stays, because name servers rotate their answers, and clients remember
            // an address by its position.
            if let Ok(found) = found {
                state.known.retain(|old| found.contains(old));
                for new in found {
                    if !state.known.contains(&new) && state.known.len() < ADDRESSES_MAX {
                        state.known.push(new);
                    }
                }
            }
            if state.warned_at.is_none_or(|at| at.elapsed() >= WARNING_GAP) {
                let failure = state.error.as_ref().filter(|_| !state.known.is_empty());
                let failure =
                    failure.map(|error| format!("{error}; the last known addresses are used"));
                warning = failure.or_else(|| state.slowness(host));
                state.warned_at = warning.as_ref().map(|_| Instant::now());
            }
        });
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
    }

    async fn finished(&self) {
        // Cannot fail, because `self` is the sender.
        let _ = self.0.subscribe().wait_for(|state| state.running_since.is_none()).await;
    }

    /// Prepares a new connection. Returns the position of the address to begin with. The addresses
    /// take turns, because one of them may accept connections and then hang.
    pub(crate) async fn begin_dial(&self, host: &str) -> io::Result<usize> {
        self.refresh(host);
        if timeout(QUICK, self.finished()).await.is_err() && self.known().is_empty() {
            self.finished().await;
        }
        let mut first = Ok(0);
        self.0.send_modify(|state| {
            let error = state.error.clone().filter(|_| state.known.is_empty());
            first = error.map_or(Ok(state.dials), |error| Err(io::Error::other(error)));
            state.dials = state.dials.wrapping_add(1);
        });
        first
    }

    pub(crate) fn known(&self) -> Vec<SocketAddr> {
        self.0.borrow().known.clone()
    }
}

impl State {
    fn slowness(&self, host: &str) -> Option<String> {
        let running = self.running_since.map(|since| ("is still running after", since.elapsed()));
        let mut times = [running, self.last.map(|(_, took)| ("took", took))];
        // With known addresses, no connection waits for the running look-up.
        times.rotate_left(usize::from(!self.known.is_empty()));
        let (how, time) = times.into_iter().flatten().find(|(_, time)| *time >= SLOW)?;
        Some(format!("the look-up of {host} {how} {time:.1?}; check the name servers"))
    }
}

#[cfg(not(test))]
fn ask_system(host: &str) -> io::Result<Vec<SocketAddr>> {
    std::net::ToSocketAddrs::to_socket_addrs(&(host, 0)).map(Iterator::collect)
}

#[cfg(test)]
use crate::dial::tcp::tests::ask_system;

/// See [`Connector::addresses`](crate::Connector::addresses).
pub(crate) async fn addresses(address: Address) -> Vec<Address> {
    let host = address.host();
    if host.parse::<IpAddr>().is_ok() || address.is_pinned() {
        return vec![address];
    }
    let name = Name::of(host);
    if name.known().is_empty() {
        name.refresh(host);
        name.finished().await;
    }
    match name.known().as_slice() {
        [] | [_] => vec![address],
        // Most likely one machine, of which one address does not work, as with `localhost`.
        [one, other] if one.is_ipv4() != other.is_ipv4() => vec![address],
        several => several.iter().map(|one| address.pinned_to(one.ip())).collect(),
    }
}

/// Describes the look-up of this address, with its duration, if it is or was slow.
pub fn slow_look_up(address: &Address) -> Option<String> {
    let names = NAMES.lock();
    names.get(&key(address.host()))?.0.borrow().slowness(address.host())
}

/// The error text for an address that has not answered in time. Names a slow look-up.
pub fn no_answer(address: &Address) -> String {
    let cause = slow_look_up(address).map(|slowness| format!(": {slowness}"));
    format!("{address} did not answer in time{}", cause.unwrap_or_default())
}
