//! A client's claims, with any responses from a node: correct ones, late ones, nonsense, and
//! answers to other requests or about other claims.
//!
//! A lease must be held only with a token from a response, and only for as long as a response to
//! the claim's own request guarantees. A lost lease stays lost. Each claim is either granted or
//! fails, and it ends once. A lease is released only after its loss was reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arbitrary::Arbitrary;
use leasehold_api::Problem;
use leasehold_client::fuzz::{ClaimEvent, ClaimKey, Claims, Command, PushedGrant, Reply, Settings};
use leasehold_client::internal::Random;
use leasehold_clock::Reading;
use leasehold_types::{
    Acquire, BadField, Caller, ClaimAnswer, ClaimState, EndReason, Fault, FencingToken, HeldBy,
    Holder, LeaseTtl, Refusal, RequestId, ResourceName, WaitLimit,
};

use crate::input::value;
use crate::session::is_held;

const STEPS_MAX: usize = 96;

#[derive(Arbitrary, Debug)]
enum Step {
    Acquire {
        ttl: u16,
        wait: u16,
    },
    AdvanceClock {
        ms: u16,
        slept: u8,
        slewed: i8,
    },
    Send {
        room: u8,
    },
    /// A response to a request that was sent. `which` counts back from the latest request.
    Reply {
        which: u8,
        answer: NodeMessage,
        retry_after: Option<Duration>,
    },
    /// A response to a request that was never sent.
    UnsolicitedReply {
        number: u64,
    },
    Push {
        which: u8,
    },
    Opened {
        memory: Duration,
    },
    Lost {
        for_a_better: bool,
    },
    GiveUp {
        key: u8,
    },
    Detach {
        key: u8,
    },
}

#[derive(Arbitrary, Debug)]
enum NodeMessage {
    /// The kind of response that the request expects.
    Expected(Vec<Item>),
    Released(bool),
    Cancelled(bool),
    Failed(ErrorKind),
}

#[derive(Arbitrary, Clone, Copy, Debug)]
enum Item {
    Held { token: u8, valid_for: u64, other_request: bool },
    Short { token: u8, valid_for: u16 },
    Waiting { valid_for: u32 },
    Failed(ErrorKind),
}

#[derive(Arbitrary, Clone, Copy, Debug)]
enum ErrorKind {
    Held,
    WaitOver,
    Ended(u8),
    NotHolder,
    GracePeriod,
    BadField,
    Leaderless,
    QueueFull,
    Unknown,
}

/// Runs any sequence of steps.
pub fn check(bytes: &[u8]) {
    let Some(steps) = value::<Vec<Step>>(bytes) else { return };
    let mut harness = Harness::new();
    for step in steps.iter().take(STEPS_MAX) {
        harness.step(step);
        harness.check_events();
    }
}

/// A deterministic source of unique numbers.
#[derive(Debug, Default)]
struct Counter(AtomicU64);

impl Random for Counter {
    fn draw(&self) -> [u8; 16] {
        let next = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        u128::from(next).wrapping_mul(0x1_0000_0001).to_le_bytes()
    }
}

struct PendingRequest {
    number: u64,
    sent: Reading,
    command: Command,
}

/// The events that the client has reported for one claim.
#[derive(Default)]
struct ClaimReport {
    granted: Option<FencingToken>,
    failed: bool,
    lost: bool,
    over: bool,
}

struct Harness {
    claims: Claims,
    now: Reading,
    keys: u64,
    open: Vec<PendingRequest>,
    /// The resource of each request id. Each claim has its own resource.
    about: BTreeMap<RequestId, ResourceName>,
    /// The validity that responses have guaranteed for each resource: the time of the request, and
    /// how long the claim is valid.
    proofs: BTreeMap<ResourceName, Vec<(Reading, Duration)>>,
    tokens: BTreeSet<(ResourceName, FencingToken)>,
    reported: BTreeMap<ClaimKey, ClaimReport>,
}

impl Harness {
    fn new() -> Self {
        let second = Duration::from_secs(1);
        let settings = Settings { request_timeout: second * 10, request_id_retention: second * 60 };
        let now = Reading { monotonic: second, raw: second, boot: second };
        Self {
            claims: Claims::new(settings, Arc::new(Counter::default()), now),
            now,
            keys: 0,
            open: Vec::new(),
            about: BTreeMap::new(),
            proofs: BTreeMap::new(),
            tokens: BTreeSet::new(),
            reported: BTreeMap::new(),
        }
    }

    fn step(&mut self, step: &Step) {
        let now = self.now;
        match step {
            Step::Acquire { ttl, wait } => {
                self.keys += 1;
                let ask = acquire_request(self.keys, *ttl, *wait);
                let notice = ask.ttl.as_duration() / 10;
                self.claims.acquire(ClaimKey(self.keys), ask, notice, now);
                self.reported.insert(ClaimKey(self.keys), ClaimReport::default());
            }
            Step::AdvanceClock { ms, slept, slewed } => self.advance_clock(*ms, *slept, *slewed),
            Step::Send { room } => self.send(usize::from(*room)),
            Step::Reply { which, answer, retry_after } => {
                if let Some(at) = self.open.len().checked_sub(1 + usize::from(*which % 8)) {
                    self.answer(at, answer, *retry_after);
                }
            }
            Step::UnsolicitedReply { number } => {
                let nobody = self.open.iter().all(|question| question.number != *number);
                let held = Item::Held { token: 4, valid_for: 9_000_000, other_request: false };
                for request in self.about.keys().filter(|_| nobody) {
                    let claim = self.claim(&held, *request).expect("a lease");
                    self.claims.on_response(*number, Reply::Acquired(claim), now);
                }
            }
            Step::Push { which } => {
                let request = RequestId::from_bytes(u128::from(*which % 128).to_le_bytes());
                let grant = self.about.get(&request).filter(|_| *which >= 128).map(|resource| {
                    let (token, ttl) = (token_of(4), LeaseTtl::from_ms(10_000).expect("a ttl"));
                    self.tokens.insert((resource.clone(), token));
                    PushedGrant { token, slot: None, ttl, proof: None, valid_for: Duration::ZERO }
                });
                self.claims.on_push(request, grant, now);
            }
            Step::Opened { memory } => self.claims.on_stream_opened(*memory, now),
            Step::Lost { for_a_better: true } => _ = self.claims.on_stream_switched(now),
            Step::Lost { for_a_better: false } => {
                self.claims.on_stream_lost(now);
                self.open.clear();
            }
            Step::GiveUp { key } => _ = self.claims.give_up(self.key(*key), now),
            Step::Detach { key } => self.claims.detach(self.key(*key), now),
        }
    }

    fn key(&self, key: u8) -> ClaimKey {
        ClaimKey(u64::from(key) % (self.keys + 1))
    }

    fn advance_clock(&mut self, ms: u16, slept: u8, slewed: i8) {
        let awake = Duration::from_millis(ms.into());
        let slept = Duration::from_millis(u64::from(slept) * 8);
        let raw = awake.as_micros() as i64 + i64::from(slewed) * 10;
        self.now = Reading {
            monotonic: self.now.monotonic + awake,
            raw: self.now.raw + Duration::from_micros(raw.max(0) as u64),
            boot: self.now.boot + awake + slept,
        };
        self.claims.tick(self.now);
        let remembered = self.claims.is_empty() || self.claims.wake_in(true).is_some();
        assert!(remembered, "nothing will ever happen to what there is");
    }

    fn send(&mut self, room: usize) {
        self.claims.tick(self.now);
        self.check_events();
        let sent = self.now;
        for (number, command) in self.claims.take_messages(sent, room) {
            match &command {
                Command::Acquire(ask) => {
                    self.about.insert(ask.request, ask.resource.clone());
                }
                Command::Release { resource, token, .. } => {
                    let reported = &self.reported[&key_of(resource)];
                    assert_eq!(reported.granted, Some(*token), "released another claim's lease");
                    assert!(reported.lost, "released while it is said to be held");
                }
                Command::Renew(..) | Command::Cancel { .. } => {}
            }
            self.open.push(PendingRequest { number, sent, command });
        }
    }

    fn answer(&mut self, at: usize, said: &NodeMessage, retry_after: Option<Duration>) {
        let PendingRequest { number, sent, command } = self.open.remove(at);
        let answer = match (said, command) {
            (NodeMessage::Released(was_held), _) => Reply::Released { was_held: *was_held },
            (NodeMessage::Cancelled(was_live), _) => Reply::Cancelled { was_live: *was_live },
            (NodeMessage::Failed(error), _) => {
                Reply::Failed { problem: problem(*error), retry_after }
            }
            (NodeMessage::Expected(items), Command::Acquire(ask)) => {
                let item = items.first().copied().unwrap_or(Item::Failed(ErrorKind::Unknown));
                match self.prove(&item, ask.request, sent) {
                    Ok(claim) => Reply::Acquired(claim),
                    Err(problem) => Reply::Failed { problem, retry_after },
                }
            }
            (NodeMessage::Expected(items), Command::Renew(requests, _)) => {
                let items = items.iter().copied().cycle().zip(requests);
                Reply::Renewed(
                    items.map(|(item, request)| self.prove(&item, request, sent)).collect(),
                    Duration::ZERO,
                )
            }
            (NodeMessage::Expected(_), _) => Reply::Released { was_held: true },
        };
        self.claims.on_response(number, answer, self.now);
    }

    /// Records the validity period that a response guarantees. Its request was sent at `sent`.
    fn prove(
        &mut self,
        item: &Item,
        request: RequestId,
        sent: Reading,
    ) -> Result<ClaimAnswer, Problem> {
        let claim = self.claim(item, request)?;
        let valid_for = Duration::from_millis(claim.valid_for_ms);
        if claim.request == request {
            self.proofs.entry(claim.resource.clone()).or_default().push((sent, valid_for));
            if let (true, ClaimState::Held { token }) = (is_held(&claim), claim.state) {
                self.tokens.insert((claim.resource.clone(), token));
            }
        }
        Ok(claim)
    }

    fn claim(&self, item: &Item, request: RequestId) -> Result<ClaimAnswer, Problem> {
        let held = |token: u8| ClaimState::Held { token: token_of(token) };
        let (state, valid_for_ms, other) = match item {
            Item::Held { token, valid_for, other_request } => {
                (held(*token), *valid_for, *other_request)
            }
            Item::Short { token, valid_for } => (held(*token), u64::from(*valid_for), false),
            Item::Waiting { valid_for } => {
                (ClaimState::Waiting { position: 1 }, u64::from(*valid_for), false)
            }
            Item::Failed(error) => return Err(problem(*error)),
        };
        let resource = self.about.get(&request).cloned().unwrap_or_else(|| name(0));
        let request = if other { RequestId::from_bytes([0xEE; 16]) } else { request };
        let (ttl, holder) = (LeaseTtl::from_ms(10_000), Holder::new("h"));
        let (ttl, holder) = (ttl.expect("a ttl"), holder.expect("a holder"));
        Ok(ClaimAnswer {
            resource,
            holder,
            request,
            ttl,
            state,
            valid_for_ms,
            proof: None,
            kind: Default::default(),
            slot: None,
            is_foreign: false,
            is_revoked: false,
            is_disconnected: false,
        })
    }

    fn check_events(&mut self) {
        for (key, change) in self.claims.take_events() {
            let best = self.longest_proof(key);
            let reported = self.reported.get_mut(&key).expect("a claim that was asked for");
            assert!(!reported.over, "nothing comes after the end: {change:?}");
            match change {
                ClaimEvent::Granted { token, validity, .. } => {
                    assert!(
                        reported.granted.is_none() && !reported.failed,
                        "a claim is granted or fails, once"
                    );
                    let named = self.tokens.contains(&(name(key.0), token));
                    assert!(named, "no answer named token {token}");
                    assert!(validity.bound().remaining(&self.now) <= best, "longer than proven");
                    assert!(!validity.bound().has_come(&self.now), "granted, and over already");
                    reported.granted = Some(token);
                }
                ClaimEvent::ValidityChanged(validity) => {
                    assert!(
                        reported.granted.is_some() && !reported.lost,
                        "a lost lease stays lost"
                    );
                    assert!(validity.bound().remaining(&self.now) <= best, "longer than proven");
                }
                ClaimEvent::Failed(_) => {
                    assert!(
                        reported.granted.is_none() && !reported.failed,
                        "a claim is granted or fails, once"
                    );
                    reported.failed = true;
                }
                ClaimEvent::Lost(_) => {
                    assert!(reported.granted.is_some() && !reported.lost, "lost once");
                    reported.lost = true;
                }
                ClaimEvent::Over(_) => reported.over = true,
            }
        }
    }

    /// The longest remaining validity that any response guarantees for this claim.
    fn longest_proof(&self, key: ClaimKey) -> Duration {
        let left = |(sent, valid_for): &(Reading, Duration)| {
            valid_for.saturating_sub(self.now.holder_elapsed_since(sent))
        };
        self.proofs.get(&name(key.0)).into_iter().flatten().map(left).max().unwrap_or_default()
    }
}

fn name(key: u64) -> ResourceName {
    ResourceName::new(&format!("r{key}")).expect("a name")
}

fn key_of(name: &ResourceName) -> ClaimKey {
    ClaimKey(name.as_str()[1..].parse().expect("made above"))
}

fn token_of(number: u8) -> FencingToken {
    FencingToken::new(u64::from(number % 5) + 1).expect("above 0")
}

fn acquire_request(key: u64, ttl: u16, wait: u16) -> Acquire {
    Acquire {
        resource: name(key),
        holder: Holder::new("h").expect("a holder"),
        request: RequestId::from_bytes(u128::from(key).to_le_bytes()),
        ttl: LeaseTtl::from_ms(u64::from(ttl) + 1).expect("a ttl"),
        wait: WaitLimit::from_ms(wait.into()).expect("a wait"),
        caller: Caller::NODE,
        predecessor: None,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    }
}

fn problem(error: ErrorKind) -> Problem {
    let reasons =
        [EndReason::Released, EndReason::Cancelled, EndReason::Expired, EndReason::WaitOver];
    match error {
        ErrorKind::Held => Refusal::Held {
            resource: name(0),
            by: Some(HeldBy {
                holder: Holder::new("o").expect("a holder"),
                token: token_of(9),
                held_for_ms: 1,
                ends_in_ms: 2,
                queue_length: 0,
            }),
        }
        .into(),
        ErrorKind::WaitOver => Refusal::WaitOver.into(),
        ErrorKind::Ended(why) => Refusal::Ended { why: reasons[usize::from(why % 4)] }.into(),
        ErrorKind::NotHolder => Refusal::NotHolder { token: token_of(1) }.into(),
        ErrorKind::GracePeriod => Refusal::GracePeriod { remaining_ms: 5 }.into(),
        ErrorKind::BadField => BadField::new("ttl", "0 ms", "more").into(),
        ErrorKind::Leaderless => Fault::NoLeader { leader_address: None }.into(),
        ErrorKind::QueueFull => Fault::QueueFull {
            reached: leasehold_types::LimitReached {
                name: "any_max".into(),
                limit: 1,
                unit: "things".into(),
                per_caller: true,
            },
        }
        .into(),
        ErrorKind::Unknown => Fault::OutcomeUnknown { why: "lost".into() }.into(),
    }
}
