//! The lease cluster: one real state machine, which applies batches in virtual time.

use std::collections::BTreeMap;

use leasehold_core::{
    Acquire, Answer as CoreAnswer, ClaimAnswer, Command, Event, EventKind, LeaseState, Outcome,
    Renew, Settings,
};
use leasehold_history::record::{
    self, CancelResult, ClaimState, GetResult, HeldResource, ListResult, Record, RefusalDetails,
    ReleaseResult,
};
use leasehold_types::{
    Caller, EndReason, FencingToken, Holder, LeaseTime, LeaseTtl, Refusal, RequestId, ResourceName,
    WaitLimit,
};

use super::responses::{Response, request_name};
use super::{MS, Op, SimEvent, Simulation};

pub struct Server {
    state: LeaseState,
    /// Commands since the last commit, with the call that sent them. The node's own commands have
    /// no call.
    inbox: Vec<(Option<usize>, Command)>,
    reads: Vec<usize>,
    is_due: bool,
    next_pulse: u64,
    /// Calls that wait for their claims, with the lease time at which their `Acquire` was applied.
    waiting: BTreeMap<RequestId, Vec<(usize, LeaseTime)>>,
}

impl Default for Server {
    fn default() -> Self {
        let (inbox, reads) = (Vec::new(), Vec::new());
        let state = LeaseState::new(Settings::default());
        Self { state, inbox, reads, is_due: false, next_pulse: 0, waiting: BTreeMap::new() }
    }
}

impl Server {
    pub fn revision(&self) -> u64 {
        self.state.revision().0
    }
}

fn fencing_token(value: u64) -> FencingToken {
    FencingToken::new(value).expect("not 0")
}

fn request_id(request: u64) -> RequestId {
    RequestId::from_bytes(u128::from(request).to_be_bytes())
}

fn name(resource: &str) -> ResourceName {
    ResourceName::new(resource).expect("a name")
}

fn command(op: &Op) -> Option<Command> {
    Some(match op {
        Op::Acquire { request, resource, ttl_ms, wait_ms } => Command::Acquire(Acquire {
            resource: name(resource),
            holder: Holder::new("").expect("a holder"),
            request: request_id(*request),
            ttl: LeaseTtl::from_ms(*ttl_ms).expect("a ttl"),
            wait: WaitLimit::from_ms(*wait_ms).expect("a wait"),
            caller: Caller::NODE,
            predecessor: None,
            terms: Default::default(),
            principal: Default::default(),
            connection: Default::default(),
        }),
        Op::RenewToken { token, .. } => Command::Renew(Renew {
            tokens: vec![fencing_token(*token)],
            requests: Vec::new(),
            caller: Caller::NODE,
        }),
        Op::Release { resource, token } => Command::Release {
            resource: name(resource),
            token: fencing_token(*token),
            caller: None,
            work_stopped: false,
            is_abandoned: false,
        },
        Op::Cancel { request, .. } => Command::Cancel {
            request: request_id(*request),
            caller: Caller::NODE,
            work_stopped: false,
            connection: Default::default(),
            is_abandoned: false,
        },
        _ => return None,
    })
}

impl Simulation {
    pub fn arrive(&mut self, call: usize) {
        let op = self.calls[call].op.clone();
        match (command(&op), op) {
            (Some(command), _) => self.server.inbox.push((Some(call), command)),
            (None, Op::Get { .. } | Op::List) => self.server.reads.push(call),
            (None, op) => {
                let answer = self.store.answer(&op);
                return self.reply(call, answer);
            }
        }
        self.commit_within(10 * MS);
    }

    fn commit_within(&mut self, most: u64) {
        if !std::mem::replace(&mut self.server.is_due, true) {
            let delay = self.between(1, most);
            self.schedule(delay, SimEvent::Commit);
        }
    }

    /// Applies one log entry. Its timestamp is the current time.
    pub fn commit(&mut self) {
        self.server.is_due = false;
        let inbox = std::mem::take(&mut self.server.inbox);
        let batch: Vec<Command> = inbox.iter().map(|(_, command)| command.clone()).collect();
        let batch = if batch.is_empty() { vec![Command::Pulse] } else { batch };
        let applied = self.server.state.apply(LeaseTime(self.now / MS), &batch);
        for ((call, command), outcome) in inbox.iter().zip(&applied.outcomes) {
            if let Some(call) = call {
                self.outcome(*call, command, outcome);
            }
        }
        for event in &applied.events {
            self.wake_waiting(event);
        }
        self.watch(applied.events.iter().map(event_line).collect());
        for call in std::mem::take(&mut self.server.reads) {
            let answer = self.read(call);
            self.reply(call, answer);
        }
        if let Some(due) = self.server.state.next_deadline() {
            let delay = (due.0 * MS).saturating_sub(self.now) + self.between(0, 250 * MS);
            self.server.next_pulse = self.now + delay;
            self.schedule(delay, SimEvent::Pulse);
        }
    }

    /// Commits a pulse (an entry with only a timestamp), which ends expired claims. Each scheduled
    /// pulse supersedes the previous one.
    pub fn pulse(&mut self) {
        if self.now == self.server.next_pulse {
            self.commit();
        }
    }

    fn outcome(&mut self, call: usize, command: &Command, outcome: &Outcome) {
        let revision = Some(outcome.revision.0);
        let answer = match &outcome.answer {
            CoreAnswer::Claim(claim)
                if matches!(claim.state, leasehold_core::ClaimState::Waiting { .. }) =>
            {
                let waiting = self.server.waiting.entry(claim.request).or_default();
                waiting.push((call, outcome.at));
                return self.schedule(300 * MS, SimEvent::KeepAlive { call });
            }
            CoreAnswer::Claim(claim) => Response::ClaimState(to_claim_state(claim, revision)),
            CoreAnswer::Renewed(items) => match &items[0] {
                Ok(claim) => Response::ClaimState(to_claim_state(claim, revision)),
                Err(refusal) => refused(refusal, revision),
            },
            CoreAnswer::ReleasedPart { .. } => unreachable!("the groups are small"),
            CoreAnswer::Configured { .. }
            | CoreAnswer::Disconnected { .. }
            | CoreAnswer::Swapped { .. }
            | CoreAnswer::Rotated { .. }
            | CoreAnswer::Shortened { .. } => {
                unreachable!("nobody changes the settings")
            }
            CoreAnswer::Released { was_held } => {
                Response::ReleaseResult(ReleaseResult { was_held: *was_held, revision })
            }
            CoreAnswer::Cancelled { ended } => Response::CancelResult(CancelResult {
                was_live: ended.is_some(),
                released_token: ended.flatten().map(Into::into),
                revision,
            }),
            CoreAnswer::Refused(refusal) => refused(refusal, revision),
            CoreAnswer::Forbidden(_) | CoreAnswer::Pulsed => {
                unreachable!("{command:?} is not a pulse")
            }
        };
        self.reply(call, answer);
    }

    fn wake_waiting(&mut self, event: &Event) {
        if let EventKind::Queued { .. } = event.kind {
            return;
        }
        for (call, applied) in self.server.waiting.remove(&event.request).unwrap_or_default() {
            let answer = match event.kind {
                EventKind::Granted { token, deadline, .. } => Response::ClaimState(ClaimState {
                    slot: None,
                    token: Some(token.into()),
                    valid_for_ms: Some(deadline.since_ms(applied)),
                    revision: Some(event.revision.0),
                    place: None,
                }),
                EventKind::Ended { why: EndReason::WaitOver, .. } => {
                    refused(&Refusal::WaitOver, None)
                }
                EventKind::Ended { why, .. } => refused(&Refusal::Ended { why }, None),
                EventKind::Disconnected
                | EventKind::Reconnected
                | EventKind::NoteSet { .. }
                | EventKind::Revoked { .. } => {
                    unreachable!("these clients only acquire, renew and release")
                }
                EventKind::Queued { .. } => unreachable!("handled above"),
            };
            self.reply(call, answer);
        }
    }

    /// The node keeps a claim alive while the waiting call is open.
    pub fn keep_alive(&mut self, call: usize) {
        let Op::Acquire { request, .. } = self.calls[call].op else { return };
        let request = request_id(request);
        if !self.calls[call].is_over && self.server.waiting.contains_key(&request) {
            let renew = Renew { tokens: Vec::new(), requests: vec![request], caller: Caller::NODE };
            self.server.inbox.push((None, Command::Renew(renew)));
            self.commit_within(10 * MS);
            self.schedule(300 * MS, SimEvent::KeepAlive { call });
        }
    }

    fn read(&self, call: usize) -> Response {
        let state = &self.server.state;
        let revision = Some(state.revision().0);
        let token = |claim: &ClaimAnswer| to_claim_state(claim, None).token;
        match &self.calls[call].op {
            Op::Get { resource } => {
                let token = state.get(resource).and_then(|view| token(&view.lease.as_ref()?.claim));
                Response::GetResult(GetResult { token, valid_for_ms: None, revision })
            }
            _ => {
                let views = state.list("r", None, 100);
                let held = views.iter().filter_map(|view| {
                    let resource = view.resource.as_str().to_owned();
                    Some(HeldResource { resource, token: token(&view.lease.as_ref()?.claim)? })
                });
                Response::ListResult(ListResult {
                    resources: held.collect(),
                    more: false,
                    revision,
                })
            }
        }
    }
}

fn to_claim_state(claim: &ClaimAnswer, revision: Option<u64>) -> ClaimState {
    let (token, place) = match claim.state {
        leasehold_core::ClaimState::Held { token } => (Some(token.into()), None),
        leasehold_core::ClaimState::Waiting { position: place } => (None, Some(place)),
    };
    ClaimState { token, slot: None, place, valid_for_ms: Some(claim.valid_for_ms), revision }
}

fn refused(refusal: &Refusal, revision: Option<u64>) -> Response {
    let held_token = match refusal {
        Refusal::Held { by: Some(by), .. } => Some(by.token.into()),
        _ => None,
    };
    Response::Refused(RefusalDetails {
        revision,
        held_token,
        ..RefusalDetails::because(refusal.reason())
    })
}

fn event_line(event: &Event) -> Record {
    let (kind, token) = match event.kind {
        EventKind::Granted { token, .. } => (record::EventKind::Granted, Some(token)),
        EventKind::NoteSet { .. } => (record::EventKind::NoteSet, None),
        EventKind::Revoked { .. } => (record::EventKind::Revoked, None),
        EventKind::Disconnected => (record::EventKind::Disconnected, None),
        EventKind::Reconnected => (record::EventKind::Reconnected, None),
        EventKind::Queued { .. } => (record::EventKind::Queued, None),
        EventKind::Ended { token, why } => match why {
            EndReason::Released | EndReason::Forced | EndReason::Cancelled => {
                (record::EventKind::Released, token)
            }
            EndReason::Expired | EndReason::WaitOver => (record::EventKind::Expired, token),
        },
    };
    Record::Event(record::Event {
        client: "w1".into(),
        resource: event.resource.as_str().to_owned(),
        request_id: request_name_of(event.request),
        event: kind,
        token: token.map(Into::into),
        revision: event.revision.0,
        received_ns: 0,
        terms: Default::default(),
    })
}

fn request_name_of(request: RequestId) -> String {
    let number = u128::from_be_bytes(*request.as_bytes());
    request_name(u64::try_from(number).expect("made from a u64"))
}
