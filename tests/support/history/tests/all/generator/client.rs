//! A correct client: it requests resources, retries unanswered requests, and cancels claims that it
//! gives up.

use leasehold_history::record::Token;

use super::holding::HeldLease;
use super::responses::Response;
use super::{MS, Op, SimEvent, Simulation};

pub struct Client {
    pub rounds: usize,
    pub state: ClientState,
}

pub enum ClientState {
    Idle,
    Acquiring(PendingAcquire),
    Holding(HeldLease),
    /// Retries a release or a cancel a few times, until it is answered.
    Ending {
        op: Op,
        tries: usize,
    },
}

#[derive(Clone)]
pub struct PendingAcquire {
    pub request: u64,
    pub resource: String,
    pub ttl_ms: u64,
    pub wait_ms: u64,
    pub tries: usize,
}

impl Client {
    pub fn new(rounds: usize) -> Self {
        Self { rounds, state: ClientState::Idle }
    }
}

impl Simulation {
    pub fn step(&mut self, client: usize) {
        match std::mem::replace(&mut self.clients[client].state, ClientState::Idle) {
            ClientState::Idle => self.begin(client),
            ClientState::Acquiring(pending) => self.acquire(client, pending),
            ClientState::Holding(holding) => self.act(client, holding),
            ClientState::Ending { op, tries } => self.end(client, op, tries),
        }
    }

    /// Schedules the client's next step after a random delay.
    pub fn schedule_step(&mut self, client: usize, state: ClientState, most_ms: u64) {
        self.clients[client].state = state;
        let delay = self.between(0, most_ms * MS);
        self.schedule(delay, SimEvent::Step { client });
    }

    fn begin(&mut self, client: usize) {
        if self.clients[client].rounds == 0 {
            return;
        }
        let resource = self.resource();
        if self.chance(20) {
            let op = if self.chance(70) { Op::Get { resource } } else { Op::List };
            return self.call(client, op);
        }
        self.clients[client].rounds -= 1;
        let request = self.next_id();
        let ttl_ms = self.between(1_000, 2_000);
        let wait_ms = if self.chance(60) { self.between(200, 4_000) } else { 0 };
        self.acquire(client, PendingAcquire { request, resource, ttl_ms, wait_ms, tries: 0 });
    }

    fn acquire(&mut self, client: usize, pending: PendingAcquire) {
        let PendingAcquire { request, resource, ttl_ms, wait_ms, .. } = pending.clone();
        self.clients[client].state = ClientState::Acquiring(pending);
        self.call(client, Op::Acquire { request, resource, ttl_ms, wait_ms });
    }

    pub fn end(&mut self, client: usize, op: Op, tries: usize) {
        self.clients[client].state = ClientState::Ending { op: op.clone(), tries };
        self.call(client, op);
    }

    /// Handles a response or a timeout.
    pub fn answered(&mut self, call: usize, answer: &Response) {
        let client = self.calls[call].client;
        let invoked_ns = self.calls[call].invoked_ns;
        let is_unanswered = matches!(answer, Response::None);
        match std::mem::replace(&mut self.clients[client].state, ClientState::Idle) {
            ClientState::Idle => self.schedule_step(client, ClientState::Idle, 500),
            ClientState::Acquiring(pending) => {
                self.on_claim_response(client, pending, invoked_ns, answer)
            }
            ClientState::Holding(holding) => {
                let op = self.calls[call].op.clone();
                self.on_holder_response(client, holding, &op, invoked_ns, answer);
            }
            ClientState::Ending { op, tries } if is_unanswered && tries < 3 => {
                self.schedule_step(client, ClientState::Ending { op, tries: tries + 1 }, 20);
            }
            ClientState::Ending { .. } => self.schedule_step(client, ClientState::Idle, 500),
        }
    }

    fn on_claim_response(
        &mut self,
        client: usize,
        mut pending: PendingAcquire,
        invoked_ns: u64,
        answer: &Response,
    ) {
        let PendingAcquire { request, ref resource, .. } = pending;
        let cancel = Op::Cancel { resource: resource.clone(), request };
        match answer {
            Response::ClaimState(standing) => {
                let token =
                    standing.token.map(Token::get).expect("a unary call waits to be granted");
                let valid_for_ms = standing.valid_for_ms.unwrap_or(0);
                let holding = HeldLease::new(&pending, token, self.now, invoked_ns, valid_for_ms);
                self.schedule_step(client, ClientState::Holding(holding), 10);
            }
            Response::None if pending.tries < 3 && self.chance(60) => {
                pending.tries += 1;
                self.schedule_step(client, ClientState::Acquiring(pending), 100);
            }
            Response::None => {
                self.schedule_step(client, ClientState::Ending { op: cancel, tries: 0 }, 10)
            }
            // An earlier attempt may still be granted, so the claim must be cancelled.
            _ if pending.tries > 0 => {
                self.schedule_step(client, ClientState::Ending { op: cancel, tries: 0 }, 10);
            }
            _ => self.schedule_step(client, ClientState::Idle, 500),
        }
    }
}
