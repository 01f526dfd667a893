//! The behaviour of clients: a small version of the rules in the client library.

use crate::config::Config;
use crate::happening::Happening;
use crate::mutant::Mutant;
use crate::trust::proven_ns;
use crate::world::{Body, Claim, Intent, Message, Reply, Told, World, number};

impl Claim {
    fn new(ordinal: u8, waits: bool) -> Self {
        Self {
            ordinal,
            waits,
            since_first: 0,
            attempts: 1,
            told: Told::Nothing,
            trusted_ns: 0,
            intent: Intent::Keep,
            writes: 0,
            is_writing: false,
            since_latest: 0,
        }
    }

    /// Whether the client may repeat its `Acquire`: it has no answer yet, and the id is recent
    /// enough.
    pub(crate) fn may_retry(&self, config: &Config) -> bool {
        let young = self.since_first <= config.retry_life;
        let is_open = self.told == Told::Nothing && self.intent == Intent::Keep;
        is_open && (young || config.mutant == Mutant::RetriesForEver)
    }

    /// Whether the client may give up before it knows of a grant. It always may if the id is too
    /// old to be repeated.
    pub(crate) fn may_give_up(&self, config: &Config) -> bool {
        let is_open = !matches!(self.told, Told::Held { .. }) && self.intent == Intent::Keep;
        is_open && (config.cancels || self.since_first > config.retry_life)
    }

    /// Whether the client may renew. It renews only a claim for which it has had an answer.
    pub(crate) fn may_renew(&self) -> bool {
        self.told != Told::Nothing && self.intent == Intent::Keep
    }

    /// Stores what an answer says, and resets the counters that matter only until there is an
    /// answer.
    fn learn(&mut self, told: Told) {
        (self.told, self.attempts, self.since_first) = (told, 1, 0);
    }
}

impl World {
    pub(crate) fn begin(&mut self, client: usize, waits: bool) {
        let ordinal = self.clients[client].begun;
        self.clients[client].begun += 1;
        self.clients[client].claim = Some(Claim::new(ordinal, waits));
        self.ghost.fate(number(client, ordinal)).asked_after = self.ghost.answered;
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
        let (ordinal, body) = match claim.told {
            Told::Held { token } => (claim.ordinal, Body::RenewToken { token }),
            _ => (claim.ordinal, Body::RenewRequest),
        };
        self.send(Message { client, ordinal, age: 0, body });
    }

    pub(crate) fn give_up(&mut self, client: usize) {
        self.claim(client).intent = Intent::Cancel;
        self.claim(client).trusted_ns = 0;
    }

    /// The client first stops relying on its lease, and then releases it.
    pub(crate) fn stop(&mut self, config: &Config, client: usize) {
        let claim = self.claim(client);
        claim.intent = Intent::Release;
        if config.mutant != Mutant::BelievesWhileReleasing {
            claim.trusted_ns = 0;
        }
    }

    /// Sends or repeats the client's release or cancel.
    pub(crate) fn end(&mut self, client: usize) {
        let claim = self.claim(client);
        let body = match (claim.intent, claim.told) {
            (Intent::Release, Told::Held { token }) => Body::Release { token },
            _ => Body::Cancel,
        };
        let ordinal = claim.ordinal;
        self.send(Message { client, ordinal, age: 0, body });
    }

    pub(crate) fn crash_client(&mut self, client: usize) {
        self.left.client_crashes -= 1;
        if self.believes(client).is_some() {
            self.happened.note(Happening::ClientCrashed);
        }
        self.forget(client);
    }

    /// Removes the claim from its client, and drops the replies that are still under way to this
    /// client.
    fn forget(&mut self, client: usize) {
        self.clients[client].claim = None;
        self.wire.retain(|message| message.client != client || message.body.is_request());
    }

    pub(crate) fn receive(&mut self, config: &Config, message: &Message) {
        let &Message { client, ordinal, age, body } = message;
        let Body::Reply(reply) = body else { unreachable!("requests go to leaders") };
        let elapsed_ms = u64::from(age) * self.rates.clients[client];
        let latest_ms = self.rates.clients[client];
        let Some(claim) = self.claim_mut(client, ordinal) else { return };
        let elapsed_ms = match config.mutant {
            Mutant::LatestAttemptProves => u64::from(claim.since_latest) * latest_ms,
            _ => elapsed_ms,
        };
        match reply {
            Reply::Held { token, valid_for_ms } => {
                let proven = proven_ns(config, valid_for_ms, elapsed_ms);
                self.hold(client, token, proven);
            }
            Reply::Granted { token } => {
                let proven = match config.mutant {
                    Mutant::PushProves => proven_ns(config, config.ttl_ms, 0),
                    _ => 0,
                };
                if !matches!(claim.told, Told::Held { .. }) {
                    self.happened.note(Happening::PushProvesNothing);
                    self.hold(client, token, proven);
                }
            }
            Reply::Waiting if claim.told == Told::Nothing => claim.learn(Told::Waiting),
            Reply::Refused if claim.told == Told::Nothing && claim.intent == Intent::Keep => {
                let alone = claim.attempts == 1 || config.mutant == Mutant::RefusalBelievedAtOnce;
                if alone { self.over(client) } else { self.give_up(client) }
            }
            Reply::Waiting | Reply::Refused => {}
            Reply::Ended | Reply::NotHolder | Reply::Released | Reply::Cancelled => {
                self.over(client);
            }
        }
    }

    /// Handles an answer that says that the client holds the lease. A client that has given up the
    /// lease does not rely on it again.
    fn hold(&mut self, client: usize, token: u64, proven_ns: u64) {
        self.ghost.told(token);
        let claim = self.claim(client);
        if claim.intent == Intent::Release {
            return;
        }
        claim.learn(Told::Held { token });
        if claim.intent == Intent::Keep {
            claim.trusted_ns = claim.trusted_ns.max(proven_ns);
        }
    }

    /// Ends the claim after a definite answer.
    fn over(&mut self, client: usize) {
        let ordinal = self.claim(client).ordinal;
        self.ghost.fate(number(client, ordinal)).said_no = true;
        self.forget(client);
    }

    fn claim(&mut self, client: usize) -> &mut Claim {
        self.clients[client].claim.as_mut().expect("only a client with a claim does this")
    }
}
