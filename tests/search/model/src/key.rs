//! Decides which states count as equal.
//!
//! A state's key is a byte string that encodes exactly what can influence later steps. States with
//! equal keys have the same successors and violate the same properties. The reason is that the
//! model's rules and the real `apply` have these symmetries:
//!
//! * They compare lease times only with lease times, and add durations to them. So the key has
//!   lease times relative to the current one.
//! * They compare tokens only with tokens, and a new token is always the largest. So the key has
//!   ranks of tokens.
//! * They depend on the order of claims, not on revisions. [`crate::state_view`] lists which other
//!   parts of a snapshot are left out, and why.
//! * They treat the messages in flight as a set.
//! * They treat clients with equal clock rates alike. So the key is the smallest one of all
//!   permutations of these clients.
//!
//! Three more things are left out:
//!
//! * the lead of the leader's clock beyond the time at which all claims have ended and all ids are
//!   forgotten;
//! * the memory of a deposed leader, because the protocol never reads it;
//! * ghost records that follow from the state. For example, the issued tokens are all tokens below
//!   the next one. Each step checks that these records agree with the state.
//!
//! Some mutants read state that the protocol ignores. Their keys include all of it, with absolute
//! tokens.
//!
//! Violations are always part of the key. Otherwise a step that breaks a property could lead to a
//! known state, and the search would miss it.

use crate::config::Config;
use crate::state::{Body, CLAIMS_MAX, Claim, ClaimStatus, Message, Reply, SystemState, Write};
use crate::state_view::ClaimPhase;

/// The key of a state.
pub(crate) fn key(config: &Config, world: &SystemState) -> Box<[u8]> {
    let tokens = if config.mutant.reads_extra_state() { None } else { Some(tokens(world)) };
    let orders = permutations(config, world);
    let keys = orders.iter().map(|order| {
        let mut writer = KeyWriter { bytes: Vec::with_capacity(160), order, tokens: &tokens };
        writer.world(config, world);
        writer.bytes
    });
    keys.min().expect("there is at least the identity").into_boxed_slice()
}

/// The permutations of clients that the key may use. Clients are exchanged only if all their clocks
/// have the same rate.
fn permutations(config: &Config, world: &SystemState) -> &'static [&'static [usize]] {
    let clocks = &world.rates.clients[..config.clients];
    let alike = clocks.iter().all(|clock| *clock == clocks[0]);
    match (config.clients, alike) {
        (2, true) => &[&[0, 1], &[1, 0]],
        (3, true) => &[&[0, 1, 2], &[0, 2, 1], &[1, 0, 2], &[1, 2, 0], &[2, 0, 1], &[2, 1, 0]],
        _ => &[&[0, 1, 2]],
    }
}

/// All tokens that occur in the state, in ascending order.
fn tokens(world: &SystemState) -> Vec<u64> {
    let mut tokens = Vec::with_capacity(8);
    tokens.extend(world.lease.view().lease().and_then(|claim| claim.token()));
    let entry = world.entry.iter().flat_map(|entry| &entry.requests);
    tokens.extend(world.network.iter().chain(entry).filter_map(|message| body_token(message.body)));
    for client in &world.clients {
        tokens.extend(client.claim.iter().filter_map(|claim| held_token(claim.status)));
        tokens.extend(client.writes.iter().map(|write| write.token));
    }
    tokens.extend(world.store.mark.token().map(|token| token.get()));
    tokens.extend(world.store.unsynced.iter().map(|(_, write)| write.token));
    tokens.push(world.ghost.accepted);
    tokens.sort_unstable();
    tokens.dedup();
    tokens
}

fn body_token(body: Body) -> Option<u64> {
    match body {
        Body::RenewToken { token } | Body::Release { token } => Some(token),
        Body::Reply(Reply::Held { token, .. } | Reply::Granted { token }) => Some(token),
        _ => None,
    }
}

fn held_token(status: ClaimStatus) -> Option<u64> {
    match status {
        ClaimStatus::Held { token } => Some(token),
        ClaimStatus::Unknown | ClaimStatus::Waiting => None,
    }
}

struct KeyWriter<'a> {
    bytes: Vec<u8>,
    /// `order[client]` is the client's position in the key.
    order: &'a [usize],
    tokens: &'a Option<Vec<u64>>,
}

impl KeyWriter<'_> {
    fn byte(&mut self, byte: u8) {
        self.bytes.push(byte);
    }

    fn flag(&mut self, flag: bool) {
        self.bytes.push(u8::from(flag));
    }

    fn number(&mut self, number: u64) {
        self.bytes.extend_from_slice(&number.to_le_bytes()[..6]);
    }

    fn ms(&mut self, ms: u64) {
        let ms = u16::try_from(ms).expect("a time of the model is below a minute");
        self.bytes.extend_from_slice(&ms.to_le_bytes());
    }

    fn token(&mut self, token: u64) {
        let written = match self.tokens {
            Some(tokens) => tokens.binary_search(&token).unwrap_or(usize::MAX) as u64,
            None => token,
        };
        self.byte(written as u8);
    }

    fn request(&mut self, request: u8) {
        let client = self.order[usize::from(request / CLAIMS_MAX)] as u8;
        self.byte(client * CLAIMS_MAX + request % CLAIMS_MAX);
    }

    /// Writes the items in sorted order, because their own order does not matter.
    fn set<T>(&mut self, items: &[T], write: impl Fn(&mut Self, &T)) {
        self.byte(items.len() as u8);
        let start = self.bytes.len();
        let mut parts: Vec<Vec<u8>> = Vec::with_capacity(items.len());
        for item in items {
            write(self, item);
            parts.push(self.bytes.split_off(start));
        }
        parts.sort_unstable();
        parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
    }

    fn world(&mut self, config: &Config, world: &SystemState) {
        self.lease(config, world);
        self.log(config, world);
        self.clients(config, world);
        self.set(&world.network, |writer, message| writer.message(message));
        self.set(&world.calls, |writer, call| {
            writer.byte((writer.order[call.client] as u8) * CLAIMS_MAX + call.ordinal);
            writer.byte(call.age);
            writer.ms(call.applied_ms_ago);
        });
        self.store(world);
        let left = world.budget;
        self.bytes.extend([left.elections, left.client_crashes, left.store_crashes, left.copies]);
        self.ms(world.rates.leader);
        self.ghost(config, world);
    }

    fn lease(&mut self, config: &Config, world: &SystemState) {
        let view = world.lease.view();
        self.byte(view.claims.len() as u8);
        for claim in &view.claims {
            self.request(claim.request);
            self.ms(claim.deadline - view.now);
            match claim.phase {
                ClaimPhase::Waiting { until } => {
                    self.byte(0);
                    self.ms(until - view.now);
                }
                ClaimPhase::Held { token } => {
                    self.byte(1);
                    self.token(token);
                }
            }
        }
        // A remembered id matters only while a client or a message can use it. If L2 is checked,
        // every id matters, because the leader writes pulses until all ids are forgotten.
        let matters = |request| {
            config.checks_expiry_bound
                || config.mutant.reads_extra_state()
                || world.is_referenced(request)
        };
        for ended in view.ended.iter().filter(|ended| matters(ended.request)) {
            self.byte(1);
            self.request(ended.request);
            self.byte(ended.why);
            self.ms(view.now - ended.at);
        }
        self.byte(0);
    }

    fn log(&mut self, config: &Config, world: &SystemState) {
        self.flag(world.leader.is_some());
        if let Some(leader) = &world.leader {
            self.flag(leader.is_anchored);
            self.ms(leader.ahead_ms);
            self.ms(leader.uncounted_ms);
        }
        self.flag(world.entry.is_some());
        if let Some(entry) = &world.entry {
            self.flag(entry.closed);
            self.ms(entry.timestamp_ms);
            self.byte(entry.requests.len() as u8);
            entry.requests.iter().for_each(|request| self.message(request));
        }
        if !config.mutant.reads_extra_state() {
            return;
        }
        self.flag(world.deposed.is_some());
        if let Some(deposed) = &world.deposed {
            self.ms(deposed.ahead_ms);
            self.ms(deposed.uncounted_ms);
            self.ms(deposed.replica_age_ms);
            self.bytes.extend_from_slice(deposed.replica.bytes());
            deposed.replaced.iter().for_each(|request| self.message(request));
        }
    }

    fn clients(&mut self, config: &Config, world: &SystemState) {
        for place in 0..config.clients {
            let index = (0..config.clients).find(|index| self.order[*index] == place);
            let client = &world.clients[index.expect("an order is a permutation")];
            self.byte(client.begun);
            self.ms(world.rates.clients[place]);
            self.flag(client.claim.is_some());
            client.claim.iter().for_each(|claim| self.claim(config, claim));
            self.set(&client.writes, Self::write);
        }
    }

    fn claim(&mut self, config: &Config, claim: &Claim) {
        self.byte(claim.ordinal);
        self.flag(claim.waits);
        self.byte(claim.since_first);
        self.byte(claim.attempts);
        match claim.status {
            ClaimStatus::Unknown => self.byte(0),
            ClaimStatus::Waiting => self.byte(1),
            ClaimStatus::Held { token } => {
                self.byte(2);
                self.token(token);
            }
        }
        self.number(claim.trusted_ns);
        self.byte(claim.intent as u8);
        self.byte(claim.writes);
        self.flag(claim.is_writing);
        if config.mutant.reads_extra_state() {
            self.byte(claim.since_latest);
        }
    }

    fn write(&mut self, write: &Write) {
        self.token(write.token);
        self.byte(write.sequence as u8);
        self.flag(write.fresh);
        self.flag(write.copy);
    }

    fn message(&mut self, message: &Message) {
        self.byte((self.order[message.client] as u8) * CLAIMS_MAX + message.ordinal);
        self.byte(message.age);
        match message.body {
            Body::Acquire { waits } => self.byte(u8::from(waits)),
            Body::RenewRequest => self.byte(2),
            Body::RenewToken { token } => {
                self.byte(3);
                self.token(token);
            }
            Body::Release { token } => {
                self.byte(4);
                self.token(token);
            }
            Body::Cancel => self.byte(5),
            Body::Reply(reply) => self.reply(reply),
        }
    }

    fn reply(&mut self, reply: Reply) {
        match reply {
            Reply::Held { token, valid_for_ms } => {
                self.byte(6);
                self.token(token);
                self.ms(valid_for_ms);
            }
            Reply::Waiting => self.byte(7),
            Reply::Refused => self.byte(8),
            Reply::Ended => self.byte(9),
            Reply::NotHolder => self.byte(10),
            Reply::Released => self.byte(11),
            Reply::Cancelled => self.byte(12),
            Reply::Granted { token } => {
                self.byte(13);
                self.token(token);
            }
        }
    }

    fn store(&mut self, world: &SystemState) {
        self.mark(world.store.mark);
        self.flag(world.store.unsynced.is_some());
        if let Some((mark, write)) = &world.store.unsynced {
            self.mark(*mark);
            self.write(write);
        }
        self.token(world.ghost.accepted);
    }

    fn mark(&mut self, mark: leasehold_fence::Mark) {
        let (token, sequence) = mark.to_parts();
        self.flag(token != 0);
        if token != 0 {
            self.token(token);
            self.byte(sequence as u8);
        }
    }

    fn ghost(&mut self, config: &Config, world: &SystemState) {
        let ghost = &world.ghost;
        self.bytes.extend_from_slice(&ghost.violations().to_le_bytes());
        for place in 0..config.clients {
            let client = (0..config.clients).find(|index| self.order[*index] == place);
            let client = client.expect("an order is a permutation");
            for ordinal in 0..config.claims {
                let request = crate::state::number(client, ordinal);
                let history = &ghost.requests[usize::from(request)];
                let lives = world.lease.view().claim(request).is_some();
                if !lives && !config.mutant.reads_extra_state() && !world.is_referenced(request) {
                    continue;
                }
                self.byte(ordinal);
                self.flag(history.token != 0);
                self.flag(history.end_acknowledged);
                self.byte(history.idle);
                self.byte(history.changes);
                if config.mutant.reads_extra_state() {
                    self.byte(history.token as u8);
                    self.byte(history.max_token_at_send as u8);
                }
            }
        }
        self.byte(u8::MAX);
        if config.mutant.reads_extra_state() {
            self.number(ghost.issued);
            self.number(ghost.presented);
            self.number(ghost.max_received);
            self.number(world.lease.view().next_token);
        }
    }
}
