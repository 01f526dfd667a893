//! A pool of connections, one per address.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use leasehold_net::{Channel, Connector, Runtime, endpoint};
use leasehold_types::{Address, Fault};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::write_stream::WriteStream;

/// Interval of keepalive probes, and time limit for their responses. A peer that vanished is
/// noticed within twice this time.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(5);

/// Time limit for a dial or a survey, as a multiple of the connect timeout. Excludes the DNS
/// lookup.
pub(crate) const CONNECT_TIMEOUTS_MAX: u32 = 10;

/// The cached addresses of these endpoints. Starts a DNS lookup for each new name.
pub(crate) fn known_addresses(connector: &dyn Connector, endpoints: &[Address]) -> Vec<Address> {
    let known = |one| connector.addresses(one).now_or_never().unwrap_or_else(|| vec![one.clone()]);
    endpoints.iter().flat_map(known).collect()
}

/// Whether the first DNS lookup of this address has completed. Until then, a retry would only wait
/// for the same lookup.
pub(crate) fn is_resolved(connector: &dyn Connector, address: &Address) -> bool {
    connector.addresses(address).now_or_never().is_some()
}

/// The connection to one address.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) address: Address,
    pub(crate) channel: Channel,
    write_stream: Arc<Mutex<Option<Arc<WriteStream>>>>,
}

impl Link {
    /// The stream that all writes to this store share. Opens a new one if necessary.
    pub(crate) fn write_stream(&self, runtime: &dyn Runtime) -> Arc<WriteStream> {
        let mut stream = self.write_stream.lock();
        stream.take_if(|stream| stream.is_retired());
        let open = || Arc::new(WriteStream::open(self.channel.clone(), runtime));
        Arc::clone(stream.get_or_insert_with(open))
    }
}

/// The link to each address, and when it was created. The lock is never held across an await.
#[derive(Debug)]
pub(crate) struct Channels {
    connector: Arc<dyn Connector>,
    connect_timeout: Duration,
    open: Mutex<BTreeMap<Address, (Link, Instant)>>,
}

/// Maximum number of channels. When the map is full, it is cleared. The number is above the limit
/// of 64 endpoints, because the map also holds the addresses of leaders learned from redirects.
const CHANNELS_MAX: usize = 128;

impl Channels {
    pub(crate) fn new(connector: Arc<dyn Connector>, connect_timeout: Duration) -> Self {
        Self { connector, connect_timeout, open: Mutex::default() }
    }

    pub(crate) fn link_to(&self, address: &Address, now: Instant) -> Link {
        self.link_or_adopt(address, None, now)
    }

    /// Like [`link_to`](Self::link_to), but a new link uses `connected` if it is set.
    pub(crate) fn link_or_adopt(
        &self,
        address: &Address,
        connected: Option<Channel>,
        now: Instant,
    ) -> Link {
        let mut open = self.open.lock();
        if open.len() >= CHANNELS_MAX && !open.contains_key(address) {
            open.clear();
        }
        let create = || {
            let endpoint = endpoint(address, self.connect_timeout, KEEPALIVE);
            let channel = connected.unwrap_or_else(|| self.connector.connect_lazily(endpoint));
            (Link { address: address.clone(), channel, write_stream: Arc::default() }, now)
        };
        open.entry(address.clone()).or_insert_with(create).0.clone()
    }

    /// Gives the next call a new connection, because a load balancer may route it to a healthy
    /// node. Calls in flight keep the old connection. `sent` is the start time of the failed
    /// attempt. It ensures that attempts that fail together replace the channel only once.
    pub(crate) fn failed(&self, address: &Address, sent: Instant, fault: &Fault) {
        let is_busy = matches!(fault, Fault::QueueFull { .. } | Fault::TooManyRequests { .. });
        // A channel that could not connect dials again by itself, with a longer timeout.
        if !is_busy && !matches!(fault, Fault::Unreachable { .. }) {
            let mut open = self.open.lock();
            open.retain(|to, (_, created)| to != address || *created > sent);
        }
    }
}
