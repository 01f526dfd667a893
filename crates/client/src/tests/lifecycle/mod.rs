//! A model-based test of the life of a lease, from `acquire` to the exit of the background task.
//!
//! The jobs of one real [`Client`] compete for one resource, in virtual time. The test checks what
//! the application sees and what the client sends:
//! - A guard is valid only while the cluster reserves the resource (C1), unless an operator forces
//!   a release. Without faults, the lease is renewed until its `max_hold`, and no longer.
//! - The stop notice and the loss come exactly when they are due, and both are final.
//! - A revoked lease gets its stop notice, is not renewed, and never reaches a waiting application.
//! - After a store's refusal, a lease is lost and is not renewed, but is not freed early either.
//! - A release skips the lock-delay and `hold_at_least` only if the application has asked for that.
//! - A lease ends as abandoned, unless the application has released it before its own stop notice.
//! - The results of `acquire`, `release`, `flush` and `close` are timely and true.
//! - `close` gives a stop notice, and frees no resource that the application has.
//! - An acquire is not refused as held because of a claim that the application has given up.
//! - A waiting claim that is marked as disconnected is renewed immediately.
//! - Only a routine renewal allows a commit delay, and two thirds of the ttl are left after it.
//! - An acquire is denied only while the client has no valid credential, and then soon.
//! - Each stop notice and each loss is logged once, with its cause. The statistics are exact.
//!
//! To add an event, generate it in [`events`], and apply it in [`World::apply`]. The expectations
//! are in [`job`] and [`lease`]. Times are milliseconds on the client's clock.

#![allow(unreachable_pub, reason = "test helpers use plain `pub`")]

mod events;
mod job;
mod lease;
mod machine;
mod network;

use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Waker};

use leasehold_clock::{Clock, Reading};
use leasehold_sequences::States;
use leasehold_types::{ClaimAnswer, RequestId};

use self::events::{End, Event, Fault, Span, Step, Target};
use self::job::Job;
use self::lease::Lease;
use self::machine::Machine;
use self::network::{Network, Response};
use super::support::fake_lease::FakeCluster;
use super::support::model::Model;
use super::support::{log, ms};
use crate::lease::rules::claim::WorkReport;
use crate::lease::rules::message::{Command, Reply};
use crate::{Client, ClientConfig};

const REQUEST_TIMEOUT: u64 = 1_500;
/// The client notices a suspension within this time. See [`crate::LeaseGuard::lost`].
const WAKE_UP: u64 = 200;

/// A third of the longest ttl.
const RENEWAL_INTERVAL_MAX: u64 = 600;

const REQUIRED_STATES: &[&str] = &[
    "late request",
    "late response",
    "lost request",
    "lost response",
    "duplicate response",
    "no leader",
    "unknown outcome",
    "refusal",
    "wait over",
    "acquire times out",
    "acquire on a closed client",
    "new request id",
    "drop of a granted acquire",
    "drop of a waiting acquire",
    "uncertain",
    "renewal after a stop notice",
    "max_hold after a stop notice",
    "expiry during a suspension",
    "renewal confirmed after the loss",
    "renewal discovers a forced release",
    "revocation of a held lease",
    "revocation before the grant is known",
    "expiry of a revoked lease",
    "release of a refused lease",
    "expiry of a refused lease",
    "retried release",
    "second release",
    "release of a lost lease",
    "release discovers a loss",
    "release times out",
    "release with hold_at_least",
    "release by a new principal",
    "leave",
    "release after a stop notice",
    "release after a hand-over",
    "close with a lease",
    "close returns while the work runs",
    "last try of a waiter",
    "retry behind a pending release",
    "blocked by a lost lease",
    "flush times out",
    "the log blames a node",
    "the log blames a pause",
    "release logs a loss",
    "failed renewal",
    "request with an old credential",
    "denial of a waiter",
    "disconnected waiter",
    "commit delay for a lease",
    "commit delay for a waiter",
];

#[test]
fn a_lease_keeps_its_promises_in_any_order_of_events() {
    leasehold_sequences::check(650, events::sequences(), REQUIRED_STATES, |steps, states| {
        let (mut world, client) = World::new(states);
        for Step(event, time) in steps {
            world.apply(event, &client);
            world.run(time);
        }
        drop(client);
        world.finish();
    });
}

/// What the oracles know about the world at one moment.
pub struct Facts<'a> {
    now: u64,
    reading: Reading,
    cluster: &'a Model,
    /// When the effects of the latest fault end.
    faulty_until: Option<u64>,
    had_network_fault: bool,
    had_pause: bool,
    /// The latest span in which the client has no valid credential.
    unauthenticated: Range<u64>,
    /// The total length of the pauses between a call and the next run of the background task. A
    /// time limit starts only when that task sees the call.
    paused: u64,
    /// When the cluster last granted the resource.
    granted_at: u64,
    /// Whether the machine has just woken up from a suspension.
    timers_are_late: bool,
    states: &'a States,
}

impl Facts<'_> {
    fn is_calm_for(&self, time: u64) -> bool {
        self.faulty_until.is_none_or(|until| self.now > until + time)
    }

    const fn is_overdue(&self, deadline: u64) -> bool {
        !self.timers_are_late && self.now > deadline + self.paused
    }
}

struct World<'a> {
    machine: Arc<Machine>,
    node: FakeCluster,
    network: Network,
    jobs: Vec<Job>,
    now: u64,
    faulty_until: Option<u64>,
    had_pause: bool,
    unauthenticated: Range<u64>,
    paused: u64,
    /// The time of each grant.
    grant_times: Vec<u64>,
    /// How long the machine must still run until it has noticed a suspension.
    wake_up_left: u64,
    states: &'a States,
}

impl<'a> World<'a> {
    fn new(states: &'a States) -> (Self, Client) {
        log::capture();
        let machine = Arc::new(Machine::new());
        let (node, config) = FakeCluster::in_memory(&machine.clock);
        let config = ClientConfig {
            runtime: machine.clone(),
            request_timeout: ms(REQUEST_TIMEOUT),
            ..config
        };
        let world = Self {
            machine,
            node,
            network: Network::default(),
            jobs: Vec::new(),
            now: 0,
            faulty_until: None,
            had_pause: false,
            unauthenticated: 0..0,
            paused: 0,
            grant_times: Vec::new(),
            wake_up_left: 0,
            states,
        };
        (world, Client::new(config).unwrap())
    }

    fn apply(&mut self, event: Event, client: &Client) {
        let (jobs, facts) = self.split();
        match event {
            Event::Acquire(options) => {
                self.jobs.push(Job::start(client, self.jobs.len(), options, self.now));
            }
            Event::End(target, end) => {
                let job = match target {
                    Target::Holder => holder(jobs, &facts),
                    Target::Newest => jobs.last_mut(),
                };
                if let Some(job) = job {
                    job.end(end, &facts);
                }
            }
            Event::GiveNotice => {
                if let Some(Job { lease: Some(lease), .. }) = holder(jobs, &facts) {
                    lease.give_notice(facts.now);
                }
            }
            Event::Close => {
                jobs.iter_mut().for_each(|job| job.close(&facts));
                self.run_client();
            }
            Event::Fault(fault, span) => {
                let time = self.length(span);
                self.network.fault = Some((fault, self.now + time));
                self.disturb(match fault {
                    Fault::LateRequests(delay) | Fault::LateResponses(delay) => time + delay,
                    _ => time,
                });
            }
            Event::Disconnect => {
                self.network.sessions.fill_with(|| None);
                self.network.disconnect_waiters(self.now, self.states);
                self.disturb(0);
            }
            Event::MarkWaiters => self.network.disconnect_waiters(self.now, self.states),
            Event::Pause(span) | Event::Suspend(span) => {
                let time = self.length(span);
                self.had_pause = true;
                self.paused += if self.machine.is_woken() { time } else { 0 };
                self.disturb(time);
                self.pass(time, matches!(event, Event::Suspend(_)));
                self.disturb(self.wake_up_left);
            }
            Event::ForceRelease => {
                self.network.cluster.force_release();
                self.disturb(0);
            }
            Event::Revoke => {
                self.network.revoke(self.now);
                self.disturb(0);
            }
            Event::StoreRefuses => {
                if let Some(Job { lease: Some(lease), .. }) = holder(jobs, &facts) {
                    lease.refuse_token();
                }
            }
            Event::RotateCredential => self.end_credential(0),
            Event::RevokeCredential(span) => {
                let time = self.length(span);
                self.unauthenticated = self.now..self.now + time;
                self.end_credential(time);
            }
            Event::NewPrincipal => self.network.foreign_token = self.network.cluster.holder(),
        }
    }

    fn end_credential(&mut self, outage: u64) {
        self.network.end_credential(self.now);
        self.network.disconnect_waiters(self.now, self.states);
        // The client may find out only with its next renewal.
        self.disturb(outage + RENEWAL_INTERVAL_MAX);
    }

    /// Ends the faults and then the application.
    fn finish(mut self) {
        self.network.fault = self.network.fault.map(|(fault, _)| (fault, self.now));
        self.unauthenticated.end = self.unauthenticated.end.min(self.now);
        self.run(2_000);
        let (jobs, facts) = self.split();
        jobs.iter_mut().for_each(|job| job.end(End::Drop, &facts));
        self.run(4_000);
        self.jobs.clear();
        self.run(1);
        assert!(!self.machine.has_tasks(), "the background task outlives the client");
    }

    /// Runs the client and the cluster. Stops at each timer and at each message.
    fn run(&mut self, time: u64) {
        if time == 0 {
            return;
        }
        let end = self.now + time;
        self.run_client();
        while self.now < end {
            let timer = self
                .machine
                .next_timer()
                .map(|it| self.now + it.as_nanos().div_ceil(1_000_000) as u64);
            let next = timer.unwrap_or(end).min(self.network.next_arrival().unwrap_or(end));
            self.pass(next.clamp(self.now + 1, end) - self.now, false);
            self.run_client();
        }
    }

    /// Advances the time, without running the client.
    fn pass(&mut self, time: u64, is_suspended: bool) {
        if is_suspended {
            self.machine.clock.suspend(ms(time));
            self.wake_up_left = WAKE_UP;
        } else {
            self.machine.clock.advance(ms(time));
            self.wake_up_left = self.wake_up_left.saturating_sub(time);
        }
        self.now += time;
        self.network.serve(self.now, self.states);
        let (jobs, facts) = self.split();
        jobs.iter_mut().filter_map(|job| job.lease.as_mut()).for_each(|it| it.on_time(&facts));
        check_stats(jobs, &facts);
    }

    /// Runs the background task and the jobs until they are idle, and checks the invariants.
    fn run_client(&mut self) {
        let (machine, waker) = (Arc::clone(&self.machine), Waker::from(Arc::clone(&self.machine)));
        let context = &mut Context::from_waker(&waker);
        self.grant_times.resize(self.network.cluster.granted.len(), self.now);
        let responses = self.network.deliver(self.now);
        let is_rejected = self.unauthenticated.contains(&self.now);
        self.node.inject_fault(1, |faults| faults.rejects_credential = is_rejected);
        machine.fire_timers();
        while machine.is_woken() {
            machine.poll_tasks(context);
            let (jobs, facts) = self.split();
            jobs.iter_mut().for_each(|job| job.poll(context, &facts));
            check_refusals(jobs, &facts);
        }
        self.network.sessions.extend(self.node.take_sessions().into_iter().map(Some));
        let commands = self.network.accept(self.now);
        let (jobs, facts) = self.split();
        responses.iter().for_each(|response| on_response(response, jobs, &facts));
        commands.iter().for_each(|command| on_sent(command, jobs, &facts));
        jobs.iter().for_each(|job| job.check(&facts));
        check_stats(jobs, &facts);
        self.network.serve(self.now, self.states);
    }

    fn disturb(&mut self, time: u64) {
        self.faulty_until = self.faulty_until.max(Some(self.now + time));
    }

    fn length(&mut self, span: Span) -> u64 {
        let (jobs, facts) = self.split();
        let left = holder(jobs, &facts).and_then(|job| job.lease.as_ref()?.left(&facts));
        match span {
            Span::For(time) => time,
            Span::UntilLeft(rest) => {
                left.map_or(rest, |it| it.saturating_sub(ms(rest)).as_millis() as u64) + 1
            }
        }
    }

    fn split(&mut self) -> (&mut [Job], Facts<'_>) {
        let facts = Facts {
            now: self.now,
            reading: self.machine.clock.read(),
            cluster: &self.network.cluster,
            faulty_until: self.faulty_until,
            had_network_fault: self.network.fault.is_some(),
            had_pause: self.had_pause,
            unauthenticated: self.unauthenticated.clone(),
            paused: self.paused,
            granted_at: self.grant_times.last().copied().unwrap_or(0),
            timers_are_late: self.wake_up_left > 0,
            states: self.states,
        };
        (&mut self.jobs, facts)
    }
}

fn check_refusals(jobs: &mut [Job], facts: &Facts<'_>) {
    for at in 0..jobs.len() {
        let Some(token) = jobs[at].held_by.take() else { continue };
        let request = Some(facts.cluster.granted[token - 1]);
        let is_leftover = |job: &Job| job.request == request && job.was_over_before(&jobs[at]);
        let is_detached =
            |job: &Job| matches!(job.lease, Some(Lease { end: Some((End::Detach, _)), .. }));
        let has_valid_lease = jobs[at].client.stats().held > 0;
        assert!(
            has_valid_lease || !jobs.iter().any(|job| is_leftover(job) && !is_detached(job)),
            "a claim that was given up counts as a holder"
        );
    }
}

fn check_stats(jobs: &[Job], facts: &Facts<'_>) {
    let Some(stats) = jobs.first().map(|job| job.client.stats()) else { return };
    let leases = || jobs.iter().filter_map(|job| job.lease.as_ref());
    let held = || leases().filter_map(|lease| lease.left(facts));
    let waiting = jobs.iter().filter(|job| job.is_waiting()).count();
    assert_eq!(
        [stats.held, stats.waiting, stats.grants, stats.losses].map(|count| count as usize),
        [held().count(), waiting, leases().count(), log::lines("lease lost").len()],
        "held, waiting, grants and losses"
    );
    assert_eq!(stats.min_remaining, held().min());
    facts.states.reach_if(stats.failed_renewals > 0, "failed renewal");
    assert!(stats.failed_renewals == 0 || facts.faulty_until.is_some(), "{stats:?}");
}

fn on_sent(command: &Command, jobs: &mut [Job], facts: &Facts<'_>) {
    match command {
        Command::Acquire(sent) => {
            jobs[sent.holder.as_str().parse::<usize>().unwrap()].on_acquire_sent(sent, facts);
        }
        Command::Renew(ids, delay) => {
            ids.iter().for_each(|id| owner(jobs, *id).unwrap().on_renewal_sent(*delay, facts))
        }
        &Command::Release { token, work_stopped, is_abandoned, .. } => {
            let id = facts.cluster.granted[token.get() as usize - 1];
            owner(jobs, id).unwrap().on_end_sent(
                true,
                WorkReport { work_stopped, is_abandoned },
                facts,
            );
        }
        &Command::Cancel { request, work_stopped, is_abandoned } => {
            owner(jobs, request).unwrap().on_end_sent(
                false,
                WorkReport { work_stopped, is_abandoned },
                facts,
            );
        }
    }
}

fn on_response(response: &Response, jobs: &mut [Job], facts: &Facts<'_>) {
    let Response { request, reply, is_on_newest_stream } = response;
    let mut report = |id, result: Result<&ClaimAnswer, _>| {
        if let Some(job) = owner(jobs, id) {
            let valid_until = result.map(|claim| request.sent_at + claim.valid_for_ms);
            if result.is_ok_and(|claim| claim.is_revoked) {
                job.on_revocation(*is_on_newest_stream, facts);
            }
            job.on_response(valid_until, *is_on_newest_stream, facts);
        }
    };
    match (&request.command, reply) {
        (Command::Acquire(sent), Reply::Acquired(claim)) => report(sent.request, Ok(claim)),
        (Command::Acquire(sent), Reply::Failed { problem, .. }) => {
            report(sent.request, Err(problem))
        }
        (Command::Renew(ids, _), Reply::Renewed(results, _)) => {
            ids.iter().zip(results).for_each(|(id, result)| report(*id, result.as_ref()));
        }
        _ => {}
    }
}

fn owner(jobs: &mut [Job], id: RequestId) -> Option<&mut Job> {
    jobs.iter_mut().find(|job| job.request == Some(id))
}

/// The job with the latest grant. Its lease may have ended.
fn holder<'a>(jobs: &'a mut [Job], facts: &Facts<'_>) -> Option<&'a mut Job> {
    owner(jobs, *facts.cluster.granted.last()?)
}
