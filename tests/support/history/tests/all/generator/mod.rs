//! Generates valid histories from a seed.
//!
//! Correct clients use the real lease state machine and the real fence rule, in virtual time. The
//! network delays and loses messages.

mod client;
mod holding;
mod responses;
mod server;
mod store;

use std::collections::BTreeMap;

use leasehold_history::record::{Record, Span, WatchedRange};

use client::Client;
use server::Server;
use store::Store;

pub const MS: u64 = 1_000_000;

/// The size of a history.
#[derive(Clone, Copy, Debug)]
pub struct HistorySize {
    pub clients: usize,
    pub resources: usize,
    /// The number of claims that each client makes.
    pub rounds: usize,
}

impl HistorySize {
    /// Small enough for a full search.
    pub const SMALL: Self = Self { clients: 3, resources: 1, rounds: 2 };
    /// Large enough to contain every kind of event.
    pub const LARGE: Self = Self { clients: 6, resources: 2, rounds: 8 };
}

/// Generates a valid history.
pub fn valid_history(seed: u64, size: HistorySize) -> Vec<Record> {
    let mut simulation = Simulation::new(seed, size);
    for client in 0..size.clients {
        let start = simulation.between(0, 400 * MS);
        simulation.schedule(start, SimEvent::Step { client });
    }
    while let Some(((now, _), event)) = simulation.event_queue.pop_first() {
        simulation.now = now;
        simulation.dispatch(event);
    }
    simulation.close()
}

/// A scheduled event of the simulation.
pub enum SimEvent {
    Step { client: usize },
    Arrival { call: usize },
    Commit,
    Pulse,
    Reply { call: usize, answer: responses::Response },
    Timeout { call: usize },
    KeepAlive { call: usize },
}

/// A request of a client.
#[derive(Clone, Debug)]
pub enum Op {
    Acquire { request: u64, resource: String, ttl_ms: u64, wait_ms: u64 },
    RenewToken { resource: String, token: u64 },
    Release { resource: String, token: u64 },
    Cancel { resource: String, request: u64 },
    Get { resource: String },
    List,
    Write(store::Write),
    Read { resource: String, key: &'static str, token: Option<u64> },
}

/// A call. It is over when the client has a response or has given up.
pub struct Call {
    pub client: usize,
    pub op: Op,
    pub invoked_ns: u64,
    pub is_over: bool,
}

pub struct Simulation {
    pub now: u64,
    turn: u64,
    event_queue: BTreeMap<(u64, u64), SimEvent>,
    pub random: fastrand::Rng,
    pub size: HistorySize,
    pub calls: Vec<Call>,
    pub clients: Vec<Client>,
    pub server: Server,
    pub store: Store,
    pub records: Vec<Record>,
    names: u64,
    /// A second watch starts after this revision.
    second_watch: u64,
}

impl Simulation {
    fn new(seed: u64, size: HistorySize) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let second_watch = random.u64(1..40);
        Self {
            now: 0,
            turn: 0,
            event_queue: BTreeMap::new(),
            random,
            size,
            calls: Vec::new(),
            clients: (0..size.clients).map(|_| Client::new(size.rounds)).collect(),
            server: Server::default(),
            store: Store::default(),
            records: Vec::new(),
            names: 0,
            second_watch,
        }
    }

    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        self.random.u64(least..=most)
    }

    pub fn chance(&mut self, percent: u64) -> bool {
        self.random.u64(0..100) < percent
    }

    /// A number that was not used before.
    pub fn next_id(&mut self) -> u64 {
        self.names += 1;
        self.names
    }

    pub fn resource(&mut self) -> String {
        let resource = self.random.usize(0..self.size.resources);
        format!("r{resource}")
    }

    pub fn schedule(&mut self, delay_ns: u64, event: SimEvent) {
        self.turn += 1;
        self.event_queue.insert((self.now + delay_ns, self.turn), event);
    }

    /// The delay of a message. `None` if it is lost.
    pub fn latency(&mut self) -> Option<u64> {
        match self.random.u64(0..100) {
            0..4 => None,
            4..84 => Some(self.between(MS / 5, 20 * MS)),
            84..95 => Some(self.between(20 * MS, 300 * MS)),
            _ => Some(self.between(300 * MS, 2_500 * MS)),
        }
    }

    /// Sends a request, and schedules its timeout.
    pub fn call(&mut self, client: usize, op: Op) {
        let timeout = match &op {
            Op::Acquire { wait_ms, .. } if *wait_ms > 0 => wait_ms * MS + 800 * MS,
            _ => 500 * MS,
        };
        let call = self.calls.len();
        self.calls.push(Call { client, op, invoked_ns: self.now, is_over: false });
        if let Some(delay) = self.latency() {
            self.schedule(delay, SimEvent::Arrival { call });
        }
        self.schedule(timeout, SimEvent::Timeout { call });
    }

    pub fn reply(&mut self, call: usize, answer: responses::Response) {
        if let Some(delay) = self.latency() {
            self.schedule(delay, SimEvent::Reply { call, answer });
        }
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Step { client } => self.step(client),
            SimEvent::Arrival { call } => self.arrive(call),
            SimEvent::Commit => self.commit(),
            SimEvent::Pulse => self.pulse(),
            SimEvent::KeepAlive { call } => self.keep_alive(call),
            SimEvent::Reply { call, answer } => self.finish(call, answer),
            SimEvent::Timeout { call } => self.finish(call, responses::Response::None),
        }
    }

    fn finish(&mut self, call: usize, answer: responses::Response) {
        if std::mem::replace(&mut self.calls[call].is_over, true) {
            return;
        }
        self.records.push(responses::line(&self.calls[call], self.now, &answer));
        self.answered(call, &answer);
    }

    /// Records events for a watch that gets all of them, and for one that starts late.
    pub fn watch(&mut self, events: Vec<Record>) {
        for event in events {
            let Record::Event(mut event) = event else { continue };
            event.received_ns = self.now + self.between(MS, 30 * MS);
            if event.revision > self.second_watch {
                let mut again = event.clone();
                again.client = "w2".into();
                again.received_ns += self.between(0, 900 * MS);
                self.records.push(Record::Event(again));
            }
            self.records.push(Record::Event(event));
        }
    }

    fn close(mut self) -> Vec<Record> {
        let through_revision = self.server.revision();
        let watched = |client: &str, after_revision| {
            let (client, prefix) = (client.to_owned(), "r".to_owned());
            let rest = WatchedRange::default();
            Record::Watched(WatchedRange {
                client,
                prefix,
                after_revision,
                through_revision,
                ..rest
            })
        };
        self.records.push(watched("w1", 0));
        if self.second_watch < through_revision {
            self.records.push(watched("w2", self.second_watch));
        }
        self.records.extend(self.store.totals());
        self.records
    }
}

/// The interval in which a call can have taken effect. Events and beliefs have none.
pub fn span(record: &Record) -> Span {
    record.span().unwrap_or(Span { invoked_ns: u64::MAX, answered_ns: u64::MAX })
}
