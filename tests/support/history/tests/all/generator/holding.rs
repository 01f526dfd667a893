//! The holder of a lease: it writes, reads, renews, pauses for too long, and releases.

use leasehold_history::record::{
    Belief, Increment, IncrementResult, Mutation, Outcome, Record, RefusalDetails,
};

use super::client::{ClientState, PendingAcquire};
use super::responses::{Response, token};
use super::store::{COUNTER, Write};
use super::{MS, Op, SimEvent, Simulation};

#[derive(Clone)]
pub struct HeldLease {
    request: u64,
    resource: String,
    token: u64,
    ttl_ms: u64,
    from_ns: u64,
    until_ns: u64,
    sequence: u64,
    steps: usize,
    /// An unanswered write that will be retried.
    again: Option<Write>,
    /// The current increment: its name, its start, and the number of attempts.
    increment: Option<(String, u64, usize)>,
}

/// The time until which a response allows a client to rely on its lease. This duplicates the
/// checker's formula on purpose, so that a mistake in either one is found.
fn validity_deadline(invoked_ns: u64, valid_for_ms: u64) -> u64 {
    (invoked_ns + valid_for_ms * MS / 1_000 * 998).saturating_sub(2 * MS)
}

impl HeldLease {
    pub fn new(
        pending: &PendingAcquire,
        token: u64,
        now: u64,
        invoked_ns: u64,
        valid_for_ms: u64,
    ) -> Self {
        let until_ns = validity_deadline(invoked_ns, valid_for_ms);
        let (resource, ttl_ms) = (pending.resource.clone(), pending.ttl_ms);
        let (from_ns, sequence, steps) = (now, 0, 6);
        let (again, increment) = (None, None);
        let request = pending.request;
        Self {
            request,
            resource,
            token,
            ttl_ms,
            from_ns,
            until_ns,
            sequence,
            steps,
            again,
            increment,
        }
    }
}

impl Simulation {
    pub fn act(&mut self, client: usize, mut holding: HeldLease) {
        if let Some(write) = holding.again.take() {
            return self.write(client, holding, write);
        }
        if self.now >= holding.until_ns {
            return self.act_too_late(client, holding);
        }
        if holding.steps == 0 {
            return self.give_up(client, holding);
        }
        holding.steps -= 1;
        let (resource, token) = (holding.resource.clone(), holding.token);
        match self.random.u64(0..100) {
            0..20 => self.renew(client, holding),
            20..45 => self.increment(client, holding),
            45..65 => self.write_something(client, holding),
            65..80 => {
                let key = *self.random.choice(&["a", "b", COUNTER]).expect("three");
                let token = self.chance(50).then_some(token);
                self.clients[client].state = ClientState::Holding(holding);
                self.call(client, Op::Read { resource, key, token });
            }
            80..88 => {
                let nap = self.between(0, 2 * holding.ttl_ms * MS);
                self.clients[client].state = ClientState::Holding(holding);
                self.schedule(nap, SimEvent::Step { client });
            }
            88..93 => {
                self.clients[client].state = ClientState::Holding(holding);
                self.call(client, Op::Get { resource });
            }
            _ => self.give_up(client, holding),
        }
    }

    /// The holder paused between its check and its write. Now only the store prevents a late write.
    fn act_too_late(&mut self, client: usize, mut holding: HeldLease) {
        if holding.steps > 0 && self.chance(60) {
            holding.steps = 0;
            return self.write_something(client, holding);
        }
        self.give_up(client, holding);
    }

    fn renew(&mut self, client: usize, holding: HeldLease) {
        let op = Op::RenewToken { resource: holding.resource.clone(), token: holding.token };
        self.clients[client].state = ClientState::Holding(holding);
        self.call(client, op);
    }

    fn increment(&mut self, client: usize, mut holding: HeldLease) {
        let id = format!("i{}", self.next_id());
        holding.increment = Some((id.clone(), self.now, 0));
        holding.sequence += 1;
        let mutation = Mutation::Append { key: COUNTER.into(), value: format!("{id};") };
        let write = self.sequenced_write(&holding, mutation);
        self.write(client, holding, write);
    }

    fn write_something(&mut self, client: usize, mut holding: HeldLease) {
        let key = if self.chance(50) { "a" } else { "b" }.to_owned();
        let value = format!("v{}", self.next_id());
        let mutation = match self.random.u64(0..10) {
            0..2 => Mutation::Delete { key },
            2..4 => Mutation::Append { key, value },
            _ => Mutation::Put { key, value },
        };
        holding.sequence += 1;
        let write = self.sequenced_write(&holding, mutation);
        self.write(client, holding, write);
    }

    fn sequenced_write(&self, holding: &HeldLease, mutation: Mutation) -> Write {
        let HeldLease { resource, token, sequence, .. } = holding.clone();
        Write { resource, token, sequence, mutation }
    }

    fn write(&mut self, client: usize, mut holding: HeldLease, write: Write) {
        if let Some((_, _, times)) = &mut holding.increment {
            *times += 1;
        }
        self.clients[client].state = ClientState::Holding(holding);
        self.call(client, Op::Write(write));
    }

    /// Stops relying on the lease and records that. Then releases the lease, or leaves it to
    /// expire.
    fn give_up(&mut self, client: usize, holding: HeldLease) {
        self.record_belief(client, &holding);
        if self.chance(20) {
            return self.schedule_step(client, ClientState::Idle, 500);
        }
        let HeldLease { request, resource, token, .. } = holding;
        let by_request = self.chance(20);
        let cancel = Op::Cancel { resource: resource.clone(), request };
        let op = if by_request { cancel } else { Op::Release { resource, token } };
        self.end(client, op, 0);
    }

    fn record_belief(&mut self, client: usize, holding: &HeldLease) {
        let until_ns = holding.until_ns.min(self.now);
        if until_ns <= holding.from_ns {
            return;
        }
        self.records.push(Record::Belief(Belief {
            client: format!("c{client}"),
            resource: holding.resource.clone(),
            token: token(holding.token),
            from_ns: holding.from_ns,
            until_ns,
            terms: Default::default(),
        }));
    }

    pub fn on_holder_response(
        &mut self,
        client: usize,
        mut holding: HeldLease,
        op: &Op,
        invoked_ns: u64,
        answer: &Response,
    ) {
        if let Op::Write(write) = op {
            return self.on_write_response(client, holding, write, answer);
        }
        match answer {
            // After the validity is over, a late response must not extend it.
            Response::ClaimState(standing) if self.now < holding.until_ns => {
                let proven = validity_deadline(invoked_ns, standing.valid_for_ms.unwrap_or(0));
                holding.until_ns = holding.until_ns.max(proven);
            }
            Response::Refused(_) => return self.give_up(client, holding),
            _ => {}
        }
        self.schedule_step(client, ClientState::Holding(holding), 50);
    }

    fn on_write_response(
        &mut self,
        client: usize,
        mut holding: HeldLease,
        write: &Write,
        answer: &Response,
    ) {
        let again = matches!(answer, Response::None) && self.chance(80);
        if again {
            holding.again = Some(write.clone());
            return self.schedule_step(client, ClientState::Holding(holding), 30);
        }
        if let Some((id, invoked_ns, times)) = holding.increment.take() {
            let outcome = match answer {
                Response::WriteResult(_) => Outcome::Ok(IncrementResult {}),
                Response::Refused(no) if times == 1 => {
                    Outcome::Refused(RefusalDetails::because(&no.reason))
                }
                _ => Outcome::Unknown,
            };
            let (client, counter) = (format!("c{client}"), holding.resource.clone());
            let answered_ns = Some(self.now);
            let increment = Increment { client, counter, id, invoked_ns, answered_ns, outcome };
            self.records.push(Record::Increment(increment));
        }
        match answer {
            Response::Refused(_) => self.give_up(client, holding),
            _ => self.schedule_step(client, ClientState::Holding(holding), 50),
        }
    }
}
