//! A state of the model.
//!
//! Times are relative to the current lease time, or to the tick in which a message was sent. Tokens
//! and the lease state are absolute, because the real state machine produces them. [`crate::key`]
//! explains which states count as equal.

use crate::config::{ClockRates, Config, GrantDelivery};
use crate::coverage::CoverageSet;
use crate::ghost::GhostState;
use crate::lease::Replica;

/// Maximum number of claims per client.
pub(crate) const CLAIMS_MAX: u8 = 4;

/// The request number of a client's claim. The model uses it in place of a random request id.
pub(crate) fn number(client: usize, ordinal: u8) -> u8 {
    client as u8 * CLAIMS_MAX + ordinal
}

/// A state of the model.
#[derive(Clone, Debug)]
pub(crate) struct SystemState {
    pub(crate) lease: Replica,
    pub(crate) leader: Option<Leader>,
    /// The previous leader, which does not know that it was replaced. Its messages and proposals
    /// can still arrive.
    pub(crate) deposed: Option<DeposedLeader>,
    /// The uncommitted log entry. There is at most one.
    pub(crate) entry: Option<Entry>,
    pub(crate) clients: Vec<Client>,
    /// Messages on the network, in no order.
    pub(crate) network: Vec<Message>,
    /// `Acquire` calls of waiting clients that a node keeps open.
    pub(crate) calls: Vec<OpenCall>,
    pub(crate) store: Store,
    pub(crate) budget: FaultBudget,
    pub(crate) rates: ClockRates,
    pub(crate) ghost: GhostState,
    /// The events of the step that led to this state. Not part of the state.
    pub(crate) coverage: CoverageSet,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    /// Whether the leader has applied the first entry of its term and anchored its clock to lease
    /// time.
    pub(crate) is_anchored: bool,
    /// How far the leader's lease clock is ahead of lease time.
    pub(crate) ahead_ms: u64,
    /// Time that passed while the leader was frozen, and that its lease clock has not counted yet.
    pub(crate) uncounted_ms: u64,
}

/// The state of a deposed leader. The protocol never reads it, but some mutants do.
#[derive(Clone, Debug)]
pub(crate) struct DeposedLeader {
    pub(crate) ahead_ms: u64,
    pub(crate) uncounted_ms: u64,
    /// The leader's replica when it was replaced, and how far its lease clock is now ahead of that
    /// replica.
    pub(crate) replica: Replica,
    pub(crate) replica_age_ms: u64,
    /// The leader's proposal, if another leader's entry took its place in the log.
    pub(crate) replaced: Option<Message>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The requests in the batch. Without requests, the entry is a pulse.
    pub(crate) requests: Vec<Message>,
    /// How far the timestamp is ahead of lease time. Final when the batch is closed.
    pub(crate) timestamp_ms: u64,
    pub(crate) closed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Client {
    pub(crate) begun: u8,
    pub(crate) claim: Option<Claim>,
    /// Writes in flight to the store. They can arrive at any time, because the client's process or
    /// the network can pause after the client checked its lease.
    pub(crate) writes: Vec<Write>,
}

/// What a client knows about its claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) ordinal: u8,
    pub(crate) waits: bool,
    /// Ticks since the first attempt.
    pub(crate) since_first: u8,
    /// Number of `Acquire` attempts. 2 means two or more.
    pub(crate) attempts: u8,
    pub(crate) status: ClaimStatus,
    /// How much longer the client may rely on its lease, in ns of its own clock.
    pub(crate) trusted_ns: u64,
    pub(crate) intent: ClientIntent,
    /// The number of writes begun, and whether the last one is unanswered.
    pub(crate) writes: u8,
    pub(crate) is_writing: bool,
    /// Ticks since the latest attempt. Only the mutant `TtlFromLatestAttempt` reads this.
    pub(crate) since_latest: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClaimStatus {
    Unknown,
    Waiting,
    Held { token: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClientIntent {
    Keep,
    Cancel,
    Release,
}

/// A message from or to a client, about one of its claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) client: usize,
    pub(crate) ordinal: u8,
    /// Ticks since the attempt was sent. A reply inherits the age of the attempt that it answers.
    pub(crate) age: u8,
    pub(crate) body: Body,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Body {
    Acquire { waits: bool },
    RenewRequest,
    RenewToken { token: u64 },
    Release { token: u64 },
    Cancel,
    Reply(Reply),
}

impl Body {
    pub(crate) fn is_request(self) -> bool {
        !matches!(self, Self::Reply(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    Held {
        token: u64,
        valid_for_ms: u64,
    },
    Waiting,
    /// Another client holds the resource.
    Refused,
    /// The claim with this id has ended.
    Ended,
    NotHolder,
    Released,
    Cancelled,
    /// A push: the claim was granted.
    Granted {
        token: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OpenCall {
    pub(crate) client: usize,
    pub(crate) ordinal: u8,
    pub(crate) age: u8,
    /// Lease time that has passed since the `Acquire` was applied.
    pub(crate) applied_ms_ago: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Write {
    pub(crate) token: u64,
    pub(crate) sequence: u64,
    /// Whether no other write was accepted since the client read the value that this write is based
    /// on.
    pub(crate) fresh: bool,
    /// Whether this is a copy of a write that has already reached the store.
    pub(crate) copy: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Store {
    pub(crate) mark: leasehold_fence::Mark,
    /// A write that was admitted, but is not yet durable and not yet answered.
    pub(crate) unsynced: Option<(leasehold_fence::Mark, Write)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FaultBudget {
    pub(crate) elections: u8,
    pub(crate) client_crashes: u8,
    pub(crate) store_crashes: u8,
    pub(crate) copies: u8,
}

impl SystemState {
    pub(crate) fn new(config: &Config, rates: &ClockRates) -> Self {
        let leader = Leader { is_anchored: true, ahead_ms: 0, uncounted_ms: 0 };
        Self {
            lease: Replica::new(config),
            leader: Some(leader),
            deposed: None,
            entry: None,
            clients: vec![Client::default(); config.clients],
            network: Vec::new(),
            calls: Vec::new(),
            store: Store::default(),
            budget: FaultBudget {
                elections: config.elections,
                client_crashes: config.client_crashes,
                store_crashes: config.store.map_or(0, |store| store.crashes),
                copies: config.copies,
            },
            rates: rates.clone(),
            ghost: GhostState::new(config.clients),
            coverage: CoverageSet::default(),
        }
    }

    /// The client's claim, if it is still the claim with this ordinal.
    pub(crate) fn claim_mut(&mut self, client: usize, ordinal: u8) -> Option<&mut Claim> {
        self.clients[client].claim.as_mut().filter(|claim| claim.ordinal == ordinal)
    }

    /// Puts a message on the network. Drops a reply that its client would ignore, because the reply
    /// changes nothing.
    pub(crate) fn send(&mut self, mut message: Message) {
        if matches!(message.body, Body::Reply(reply) if !matches!(reply, Reply::Held { .. })) {
            message.age = 0;
        }
        let is_read =
            message.body.is_request() || self.claim_mut(message.client, message.ordinal).is_some();
        if is_read && !self.network.contains(&message) {
            self.network.push(message);
        }
    }

    /// Whether the request id can still be used: by its client, a message or an open call.
    pub(crate) fn is_referenced(&self, request: u8) -> bool {
        let names = |message: &Message| number(message.client, message.ordinal) == request;
        let client = &self.clients[usize::from(request / CLAIMS_MAX)];
        let entry = self.entry.iter().flat_map(|entry| &entry.requests);
        client.claim.as_ref().is_some_and(|claim| claim.ordinal == request % CLAIMS_MAX)
            || self.network.iter().chain(entry).any(names)
            || self.calls.iter().any(|call| number(call.client, call.ordinal) == request)
    }

    /// Whether the client may send another message.
    pub(crate) fn has_room(&self, config: &Config, client: usize) -> bool {
        let entry = self.entry.iter().flat_map(|entry| &entry.requests);
        let in_flight = self.network.iter().chain(entry).filter(|message| message.client == client);
        in_flight.count() < config.messages
    }

    /// The token that the client relies on now, if any.
    pub(crate) fn trusted_token(&self, client: usize) -> Option<u64> {
        let claim = self.clients[client].claim.as_ref()?;
        let ClaimStatus::Held { token } = claim.status else { return None };
        (claim.trusted_ns > 0).then_some(token)
    }

    /// Remembers the open call of a waiting client, if the configuration answers grants through
    /// open calls.
    pub(crate) fn keep_open(&mut self, config: &Config, attempt: &Message) {
        if config.grants == GrantDelivery::OpenCall {
            let Message { client, ordinal, age, .. } = *attempt;
            let call = OpenCall { client, ordinal, age, applied_ms_ago: 0 };
            if !self.calls.contains(&call) {
                self.calls.push(call);
            }
        }
    }
}
