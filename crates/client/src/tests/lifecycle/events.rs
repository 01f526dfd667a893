//! The events in the life of a lease, and their generator. Times are in milliseconds.

use leasehold_types::{LeaseKind, SlotCount};
use proptest::prelude::*;

#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// The application starts a job.
    Acquire(Options),
    End(Target, End),
    /// A recipe asks the holder to stop, as for a shard that should move.
    GiveNotice,
    Close,
    /// Affects the messages that are sent during this span.
    Fault(Fault, Span),
    Disconnect,
    /// The cluster marks the waiting claims as disconnected, because an earlier stream has closed.
    MarkWaiters,
    /// The process does not run.
    Pause(Span),
    /// The process does not run, and its timers stand still.
    Suspend(Span),
    ForceRelease,
    Revoke,
    /// A store refuses the holder's token, as after its restore.
    StoreRefuses,
    /// The client gets a new certificate, so the cluster refuses to release the lease by its token.
    NewPrincipal,
    /// The credential of the open streams ends, and the client has a new one.
    RotateCredential,
    /// The credential of the open streams ends, and the client has no valid one during this span.
    RevokeCredential(Span),
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub kind: LeaseKind,
    pub ttl: u64,
    pub wait: u64,
    pub notice: Option<u64>,
    pub max_hold: Option<u64>,
    pub hold_at_least: u64,
    pub habit: Habit,
}

/// How a job uses its lease. This matters because each read updates the guard's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Habit {
    /// Reads the state at every step.
    Checks,
    /// Waits in `notice` and `lost`.
    Waits,
    /// Only has the channel of `changes`.
    Hangs,
    /// Polls the acquire only once, and so never gets the guard.
    NeverAwaits,
}

#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// The job with the latest grant.
    Holder,
    Newest,
}

/// How a job ends its lease. A job without a guard drops its acquire instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Release,
    Abandon,
    Discard,
    Drop,
    Detach,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    LateRequests(u64),
    LateResponses(u64),
    LostRequests,
    LostResponses,
    DuplicateResponses,
    /// Requests fail, and are not applied.
    NoLeader,
    /// Requests fail, but are applied.
    OutcomeUnknown,
}

#[derive(Clone, Copy, Debug)]
pub enum Span {
    For(u64),
    /// Until the holder's validity has this much time left.
    UntilLeft(u64),
}

/// An event, and how long everything runs afterwards. With 0, the next event comes before the
/// background task has seen this one.
#[derive(Clone, Copy)]
pub struct Step(pub Event, pub u64);

impl std::fmt::Debug for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}, then run for {} ms", self.0, self.1)
    }
}

/// Sequences that begin with an acquire. A failing sequence shrinks by dropping episodes.
pub fn sequences() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(any::<u64>().no_shrink(), 1..8).prop_map(|seeds| {
        let mut steps = vec![Dice::new(seeds[0]).acquire()];
        steps.extend(seeds[1..].iter().flat_map(|seed| Dice::new(*seed).episode()));
        steps
    })
}

struct Dice(fastrand::Rng);

impl Dice {
    fn new(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// One step, or a few steps that chance would seldom put together.
    fn episode(&mut self) -> Vec<Step> {
        match self.0.u8(..20) {
            0 => vec![self.acquire()],
            1 => vec![Step(self.fault(), 0), self.acquire()],
            2 => vec![self.end(), self.acquire()],
            3 => vec![Step(self.fault(), 0), self.end(), self.disturbance(), self.acquire()],
            4 => vec![self.disturbance(), self.end(), self.acquire()],
            5 => vec![self.end(), self.end(), self.acquire()],
            // A lease expires, or nearly expires and recovers.
            6 | 7 => {
                let span = Span::UntilLeft(self.pick(&[0, 100, 100, 350]));
                let outage = Event::Fault(Fault::NoLeader, span);
                let event = self.pick(&[Event::Pause(span), Event::Suspend(span), outage]);
                self.with_new_lease(&[Step(event, 3_000)])
            }
            // The response to a renewal waits in the socket during a pause.
            8 => {
                let late = Event::Fault(Fault::LateResponses(400), Span::For(700));
                let pause = Event::Pause(Span::UntilLeft(self.pick(&[0, 100])));
                self.with_new_lease(&[Step(late, 700), Step(pause, 30)])
            }
            9 | 10 => {
                let steps = [self.acquire(), self.disturbance(), self.end(), self.disturbance()];
                self.with_new_lease(&steps)
            }
            11 => {
                let outage = Event::Fault(Fault::LostResponses, self.span());
                let steps = [Step(outage, 0), self.end(), self.disturbance(), self.disturbance()];
                self.with_new_lease(&steps)
            }
            // The lease is revoked before the client has read the grant.
            12 => {
                let outage = Event::Fault(Fault::LostResponses, Span::For(20));
                let free = Step(Event::End(Target::Holder, End::Drop), 30);
                vec![free, Step(outage, 0), Step(self.acquire().0, 30), self.step(Event::Revoke)]
            }
            13 => {
                let event = self.pick(&[Event::Revoke, Event::StoreRefuses]);
                let steps = [self.step(event), self.disturbance(), self.end()];
                self.with_new_lease(&steps)
            }
            // A second job waits while its stream is affected.
            14..17 => {
                let events = [
                    Event::Disconnect,
                    Event::MarkWaiters,
                    Event::RotateCredential,
                    Event::RevokeCredential(self.span()),
                ];
                let event = self.pick(&events);
                let steps = [Step(self.acquire().0, 30), self.step(event), self.end()];
                self.with_new_lease(&steps)
            }
            _ => vec![self.disturbance()],
        }
    }

    fn with_new_lease(&mut self, steps: &[Step]) -> Vec<Step> {
        let free = Step(Event::End(Target::Holder, End::Drop), 1);
        [&[free, Step(self.acquire().0, 30)], steps].concat()
    }

    fn acquire(&mut self) -> Step {
        use {Habit::*, LeaseKind::*};
        let kind =
            self.pick(&[Exclusive, Exclusive, Shared, Slot { of: SlotCount::new(1).unwrap() }]);
        let (ttl, wait) = (self.pick(&[1_200, 1_800]), self.pick(&[0, 0, 700, 4_000, 4_000]));
        let options = Options {
            kind,
            ttl,
            wait,
            notice: self.pick(&[None, None, Some(0), Some(ttl / 3)]),
            max_hold: self.pick(&[None, None, None, Some(100), Some(ttl), Some(ttl * 3 / 2)]),
            hold_at_least: if wait == 0 && kind != Shared { self.pick(&[0, 5_000]) } else { 0 },
            habit: self.pick(&[Checks, Checks, Waits, Hangs, Hangs, Hangs, NeverAwaits]),
        };
        self.step(Event::Acquire(options))
    }

    fn end(&mut self) -> Step {
        use End::*;
        let target = self.pick(&[Target::Holder, Target::Holder, Target::Newest]);
        let end = self.pick(&[Release, Release, Release, Abandon, Discard, Drop, Detach]);
        self.step(Event::End(target, end))
    }

    fn disturbance(&mut self) -> Step {
        let event = match self.0.u8(..25) {
            0..3 => Event::Pause(self.span()),
            3..6 => Event::Suspend(self.span()),
            6..8 => Event::Disconnect,
            8..10 => Event::ForceRelease,
            10..12 => Event::GiveNotice,
            12 => Event::NewPrincipal,
            13 => Event::Close,
            14 | 15 => Event::Revoke,
            16 => Event::StoreRefuses,
            17 => Event::RotateCredential,
            18 => Event::RevokeCredential(self.span()),
            _ => self.fault(),
        };
        self.step(event)
    }

    fn fault(&mut self) -> Event {
        use Fault::*;
        let delay = self.pick(&[100, 400, 1_000, 1_400]);
        let fault = self.pick(&[
            LateRequests(delay),
            LateResponses(delay),
            LostRequests,
            LostResponses,
            DuplicateResponses,
            NoLeader,
            OutcomeUnknown,
        ]);
        Event::Fault(fault, self.span())
    }

    fn span(&mut self) -> Span {
        use Span::*;
        self.pick(&[
            For(20),
            For(20),
            For(500),
            For(2_000),
            For(4_000),
            UntilLeft(350),
            UntilLeft(100),
            UntilLeft(0),
        ])
    }

    fn step(&mut self, event: Event) -> Step {
        Step(event, self.pick(&[0, 1, 30, 30, 300, 700, 1_500]))
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.usize(..choices.len())]
    }
}
