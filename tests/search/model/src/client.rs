//! The behaviour of clients: a small version of the rules in the client library.

use crate::config::Config;
use crate::coverage::CoveragePoint;
use crate::mutant::Mutant;
use crate::state::{Body, Claim, ClaimStatus, ClientIntent, Message, Reply, SystemState, number};
use crate::validity::proven_ns;

impl Claim {
    fn new(ordinal: u8, waits: bool) -> Self {
        Self {
            ordinal,
            waits,
            since_first: 0,
            attempts: 1,
            status: ClaimStatus::Unknown,
            trusted_ns: 0,
            intent: ClientIntent::Keep,
            writes: 0,
            is_writing: false,
            since_latest: 0,
        }
    }

    /// Whether the client may retry its `Acquire`: it has no response yet, and the retry window is
    /// still open.
    pub(crate) fn may_retry(&self, config: &Config) -> bool {
        let young = self.since_first <= config.retry_window;
        let is_open = self.status == ClaimStatus::Unknown && self.intent == ClientIntent::Keep;
        is_open && (young || config.mutant == Mutant::RetriesForever)
    }

    /// Whether the client may give up before it learns of a grant. This is always allowed once the
    /// retry window has closed.
    pub(crate) fn may_give_up(&self, config: &Config) -> bool {
        let is_open =
            !matches!(self.status, ClaimStatus::Held { .. }) && self.intent == ClientIntent::Keep;
        is_open && (config.cancels || self.since_first > config.retry_window)
    }

    /// Whether the client may renew, which requires a response to its `Acquire`.
    pub(crate) fn may_renew(&self) -> bool {
        self.status != ClaimStatus::Unknown && self.intent == ClientIntent::Keep
    }

    /// Stores the status from a response, and resets the retry counters.
    fn learn(&mut self, status: ClaimStatus) {
        (self.status, self.attempts, self.since_first) = (status, 1, 0);
    }
}

impl SystemState {
    pub(crate) fn begin(&mut self, client: usize, waits: bool) {
        let ordinal = self.clients[client].begun;
        self.clients[client].begun += 1;
        self.clients[client].claim = Some(Claim::new(ordinal, waits));
        self.ghost.request_mut(number(client, ordinal)).max_token_at_send = self.ghost.max_received;
        self.send(Message { client, ordinal, age: 0, body: Body::Acquire { waits } });
    }

    pub(crate) fn retry(&mut self, client: usize) {
        let claim = self.claim(client);
        (claim.attempts, claim.since_latest) = (2, 0);
        let (ordinal, waits) = (claim.ordinal, claim.waits);
        self.send(Message { client, ordinal, age: 0, body: Body::Acquire { waits } });
    }

    pub(crate) fn renew(&mut self, client: usize) {
        let claim = self.claim(client);
        claim.since_latest = 0;
        let (ordinal, body) = match claim.status {
            ClaimStatus::Held { token } => (claim.ordinal, Body::RenewToken { token }),
            _ => (claim.ordinal, Body::RenewRequest),
        };
        self.send(Message { client, ordinal, age: 0, body });
    }

    pub(crate) fn give_up(&mut self, client: usize) {
        self.claim(client).intent = ClientIntent::Cancel;
        self.claim(client).trusted_ns = 0;
    }

    /// The client first stops relying on its lease, and then releases it.
    pub(crate) fn stop(&mut self, config: &Config, client: usize) {
        let claim = self.claim(client);
        claim.intent = ClientIntent::Release;
        if config.mutant != Mutant::UsesLeaseWhileReleasing {
            claim.trusted_ns = 0;
        }
    }

    /// Sends or repeats the client's release or cancel.
    pub(crate) fn end(&mut self, client: usize) {
        let claim = self.claim(client);
        let body = match (claim.intent, claim.status) {
            (ClientIntent::Release, ClaimStatus::Held { token }) => Body::Release { token },
            _ => Body::Cancel,
        };
        let ordinal = claim.ordinal;
        self.send(Message { client, ordinal, age: 0, body });
    }

    pub(crate) fn crash_client(&mut self, client: usize) {
        self.budget.client_crashes -= 1;
        if self.trusted_token(client).is_some() {
            self.coverage.insert(CoveragePoint::ClientCrashed);
        }
        self.forget(client);
    }

    /// Removes the claim from its client, and drops the replies that are still in flight to this
    /// client.
    fn forget(&mut self, client: usize) {
        self.clients[client].claim = None;
        self.network.retain(|message| message.client != client || message.body.is_request());
    }

    pub(crate) fn receive(&mut self, config: &Config, message: &Message) {
        let &Message { client, ordinal, age, body } = message;
        let Body::Reply(reply) = body else { unreachable!("requests go to leaders") };
        let elapsed_ms = u64::from(age) * self.rates.clients[client];
        let latest_ms = self.rates.clients[client];
        let Some(claim) = self.claim_mut(client, ordinal) else { return };
        let elapsed_ms = match config.mutant {
            Mutant::TtlFromLatestAttempt => u64::from(claim.since_latest) * latest_ms,
            _ => elapsed_ms,
        };
        match reply {
            Reply::Held { token, valid_for_ms } => {
                let proven = proven_ns(config, valid_for_ms, elapsed_ms);
                self.hold(client, token, proven);
            }
            Reply::Granted { token } => {
                let proven = match config.mutant {
                    Mutant::TtlFromPush => proven_ns(config, config.ttl_ms, 0),
                    _ => 0,
                };
                if !matches!(claim.status, ClaimStatus::Held { .. }) {
                    self.coverage.insert(CoveragePoint::PushProvesNothing);
                    self.hold(client, token, proven);
                }
            }
            Reply::Waiting if claim.status == ClaimStatus::Unknown => {
                claim.learn(ClaimStatus::Waiting)
            }
            Reply::Refused
                if claim.status == ClaimStatus::Unknown && claim.intent == ClientIntent::Keep =>
            {
                let alone = claim.attempts == 1 || config.mutant == Mutant::RefusalTrustedEarly;
                if alone { self.finish_claim(client) } else { self.give_up(client) }
            }
            Reply::Waiting | Reply::Refused => {}
            Reply::Ended | Reply::NotHolder | Reply::Released | Reply::Cancelled => {
                self.finish_claim(client);
            }
        }
    }

    /// Handles a response that reports the lease as held. A client that has given up the lease does
    /// not rely on it again.
    fn hold(&mut self, client: usize, token: u64, proven_ns: u64) {
        self.ghost.record_received_token(token);
        let claim = self.claim(client);
        if claim.intent == ClientIntent::Release {
            return;
        }
        claim.learn(ClaimStatus::Held { token });
        if claim.intent == ClientIntent::Keep {
            claim.trusted_ns = claim.trusted_ns.max(proven_ns);
        }
    }

    /// Ends the claim after a definite response.
    fn finish_claim(&mut self, client: usize) {
        let ordinal = self.claim(client).ordinal;
        self.ghost.request_mut(number(client, ordinal)).end_acknowledged = true;
        self.forget(client);
    }

    fn claim(&mut self, client: usize) -> &mut Claim {
        self.clients[client].claim.as_mut().expect("only a client with a claim does this")
    }
}
