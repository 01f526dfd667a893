//! The bounds and enabled faults of the lease model. Each configuration is one finite search.

use crate::mutant::Mutant;

/// The length of a tick in real time, in ms.
pub(crate) const TICK_MS: u64 = 1_000;

/// How commands get into the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogMode {
    /// Proposing, committing and applying are one step.
    Atomic,
    /// A batch is timestamped when it is closed. It is committed later, or lost in a leader change.
    /// A new leader anchors its clock in a separate step.
    Split {
        /// Maximum number of commands in a batch.
        batch: usize,
    },
}

/// Whether clients wait in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitMode {
    /// No claim waits.
    Never,
    /// Every claim waits.
    Always,
    /// Each claim may wait or not.
    Either,
}

/// How a waiting client learns of its grant, apart from its renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantDelivery {
    /// The grant arrives in a pushed event, which does not extend the client's validity period.
    Push,
    /// The grant arrives in the response to the client's open `Acquire` call.
    OpenCall,
}

/// The bounds for the fenced store in a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// Maximum number of writes under one lease.
    pub writes: u8,
    /// Maximum number of power failures. If this is not 0, a write is admitted in one step and
    /// durable in another.
    pub crashes: u8,
}

/// One combination of clock rates. Each rate is the number of milliseconds that the clock shows per
/// tick.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClockRates {
    /// The rate of every leader's clock.
    pub leader: u64,
    /// The rate of each client's clock.
    pub clients: Vec<u64>,
}

/// One configuration of the model.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name in reports.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The mutant (a deliberate change to the protocol), if any.
    pub mutant: Mutant,
    /// Number of clients.
    pub clients: usize,
    /// Maximum number of claims per client.
    pub claims: u8,
    /// Maximum number of in-flight messages per client.
    pub messages: usize,
    /// Whether clients wait in the queue.
    pub wait: WaitMode,
    /// How a waiting client learns of its grant.
    pub grants: GrantDelivery,
    /// How commands get into the log.
    pub log: LogMode,
    /// Maximum number of leader changes.
    pub elections: u8,
    /// Whether a leader can freeze for arbitrarily long.
    pub freezes: bool,
    /// Maximum number of client crashes.
    pub client_crashes: u8,
    /// Maximum number of messages and writes that are delivered twice.
    pub copies: u8,
    /// Whether clients cancel before they know of a grant.
    pub cancels: bool,
    /// Whether clients release their leases.
    pub releases: bool,
    /// The fenced store, if there is one.
    pub store: Option<StoreConfig>,
    /// The combinations of clock rates. Each one is an initial state.
    pub rates: Vec<ClockRates>,
    /// The ttl of each claim, in ms.
    pub ttl_ms: u64,
    /// How long a claim may wait, in ms of lease time.
    pub wait_ms: u64,
    /// How long ended request ids are remembered, in ms of lease time.
    pub memory_ms: u64,
    /// Ticks after which an `Acquire` is dropped. Other messages can arrive at any time.
    pub acquire_lifetime: u8,
    /// Ticks for which a client retries the same request id.
    pub retry_window: u8,
    /// Maximum time that a leader's lease clock advances in one step, in ms.
    pub cap_ms: u64,
    /// Whether L2 is checked. If so, time does not advance while a pulse is due.
    pub checks_expiry_bound: bool,
    /// Whether L1 is checked: from every state, a fair schedule without faults ends every claim.
    pub checks_liveness: bool,
}

impl Config {
    /// Two clients that do not wait, one leader, exact clocks, and no faults.
    pub fn new(name: &'static str, description: &'static str) -> Self {
        Self {
            name,
            description,
            mutant: Mutant::None,
            clients: 2,
            claims: 1,
            messages: 1,
            wait: WaitMode::Never,
            grants: GrantDelivery::Push,
            log: LogMode::Atomic,
            elections: 0,
            freezes: false,
            client_crashes: 0,
            copies: 0,
            cancels: false,
            releases: false,
            store: None,
            rates: vec![ClockRates { leader: TICK_MS, clients: vec![TICK_MS; 3] }],
            ttl_ms: 3 * TICK_MS,
            wait_ms: 4 * TICK_MS,
            memory_ms: 4 * TICK_MS,
            acquire_lifetime: 2,
            retry_window: 1,
            cap_ms: 2 * TICK_MS,
            checks_expiry_bound: false,
            checks_liveness: false,
        }
    }

    /// Uses the most extreme clock rates that the client's validity rule tolerates. After three
    /// ticks, the fastest leader's clock shows 3003 ms, and the slowest client's clock 2997 ms. The
    /// ttl is 3003 ms, so safety depends on the drift margin. Each combination of rates is an
    /// initial state.
    #[must_use]
    pub fn with_drift(mut self) -> Self {
        let (fast, slow) = (TICK_MS + 1, TICK_MS - 1);
        let rates = |leader, clients| ClockRates { leader, clients };
        self.rates = vec![
            rates(fast, vec![slow, slow, slow]),
            rates(fast, vec![slow, fast, slow]),
            rates(slow, vec![slow, fast, fast]),
        ];
        self.ttl_ms = 3 * fast;
        self
    }

    /// Ticks after which a response can no longer extend a lease's validity, even on the slowest
    /// clock.
    pub(crate) fn validity_horizon(&self) -> u8 {
        let clocks = self.rates.iter().flat_map(|rates| &rates.clients);
        let slowest = clocks.min().copied().unwrap_or(TICK_MS);
        let longest_ms = match self.grants {
            GrantDelivery::Push => self.ttl_ms,
            // The validity in this response counts from before the wait.
            GrantDelivery::OpenCall => self.ttl_ms + self.wait_ms,
        };
        u8::try_from(longest_ms.div_ceil(slowest)).unwrap_or(u8::MAX)
    }

    /// The largest modelled lead of the leader's clock over lease time. A larger lead changes
    /// nothing, because by then every claim has ended and every request id is forgotten.
    pub(crate) fn horizon_ms(&self) -> u64 {
        self.ttl_ms + self.memory_ms.max(self.wait_ms)
    }

    /// Maximum number of commands in a batch.
    pub(crate) fn batch(&self) -> usize {
        match self.log {
            LogMode::Atomic => 1,
            LogMode::Split { batch } => batch,
        }
    }

    pub(crate) fn is_atomic(&self) -> bool {
        self.log == LogMode::Atomic
    }
}
