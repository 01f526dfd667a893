//! Acquires the lease for `acquire`, `lock`, `once` and `elect`: sends the claim, and waits for a
//! grant, a refusal or a signal.

use std::pin::pin;
use std::time::Duration;

use leasehold_client::{Client, Error, LeaseGuard};
use leasehold_types::{Fault, LeaseKind, Refusal, SlotCount};
use rustix::process::Signal;
use tokio::time::{Instant, timeout};

use crate::common::{Common, duration};
use crate::exit::{Exit, Failure, NOT_ACQUIRED, UNAVAILABLE};
use crate::lock::environment::{EnclosingLease, enclosing_leases};
use crate::output::{format_duration, is_interactive, say};
use crate::signals::Signals;

/// Time to send the cancellation of a claim before this process exits. A claim that is not
/// cancelled ends after its ttl, and may delay other clients until then.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(300);

/// The longest wait that the cluster allows. A longer wait is split into several claims, and each
/// of them starts at the end of the queue.
const SINGLE_WAIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How long to wait for a grant before printing the current holder on the terminal.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClaimArgs {
    /// Name of the resource: 1 to 256 bytes of UTF-8; "/" separates segments
    pub(crate) name: String,
    /// How long the lease lasts without renewal [default: 30s, or the cluster's ttl_max if that is
    /// less]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    pub(super) ttl: Option<Duration>,
    /// How long to wait if another client holds the resource: a duration, or "forever"
    #[arg(long, default_value = "0s", value_name = "DURATION")]
    #[arg(value_parser = wait, allow_hyphen_values = true)]
    pub(super) wait: Duration,
    /// Name that get, list and watch show for this client [default: host/pid/leasehold]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,
    /// Text that other clients can read, such as an address: one line of at most 1,024 bytes
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    note: String,
    /// Block new grants of the resource for this long after the lease ends, unless its work is
    /// known to have stopped. Protects systems that cannot check tokens. At most the cluster's
    /// lock_delay_max
    #[arg(long, default_value = "0s", value_name = "DURATION")]
    #[arg(value_parser = duration, allow_hyphen_values = true)]
    lock_delay: Duration,
}

/// The error reason for a claim that would wait for an enclosing `lock`.
pub(super) const NESTED_LOCK: &str = "NESTED_LOCK";

/// The claim options that only some subcommands expose.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClaimOptions {
    pub(super) kind: LeaseKind,
    pub(super) hold_at_least: Duration,
}

/// The kind of a lease.
#[derive(Debug, clap::Args)]
pub(crate) struct KindArgs {
    /// Acquire a shared (read) lease: any number of clients can hold one, unless an exclusive lease
    /// is held
    #[arg(long, conflicts_with = "slots")]
    shared: bool,
    /// Acquire one of N semaphore slots, numbered from 0: at most N clients hold the resource
    #[arg(long, value_name = "N", value_parser = slots, allow_negative_numbers = true)]
    slots: Option<SlotCount>,
}

impl KindArgs {
    pub(super) fn claim_options(&self) -> ClaimOptions {
        let kind = match self.slots {
            Some(of) => LeaseKind::Slot { of },
            None if self.shared => LeaseKind::Shared,
            None => LeaseKind::Exclusive,
        };
        ClaimOptions { kind, ..ClaimOptions::default() }
    }
}

fn slots(text: &str) -> Result<SlotCount, &'static str> {
    let count = text.parse().ok().and_then(|count| SlotCount::new(count).ok());
    count.ok_or("must be a number from 1 to 1000000")
}

#[derive(Debug)]
pub(super) enum ClaimResult {
    Held(LeaseGuard),
    /// A signal arrived before the grant. The claim was cancelled, and the process exits with this
    /// status.
    Interrupted(Exit),
}

impl ClaimArgs {
    /// Acquires the lease, waiting for up to `--wait`. All steps together take at most `--timeout`
    /// longer.
    pub(super) async fn claim(
        &self,
        common: &Common,
        client: &Client,
        terms: ClaimOptions,
        signals: &mut Signals,
    ) -> Result<ClaimResult, Failure> {
        let enclosing = enclosing_leases(&self.name);
        if enclosing.is_empty() {
            return self.claim_within(self.wait, client, terms, signals).await;
        }
        let began = Instant::now();
        let wait_left = || self.wait.saturating_sub(began.elapsed());
        // A second shared lease or a second slot may be granted without waiting.
        let failure = match self.claim_within(Duration::ZERO, client, terms, signals).await {
            Err(failure @ Failure { code: NOT_ACQUIRED, .. }) => failure,
            Err(failure @ Failure { code: UNAVAILABLE, .. }) if !wait_left().is_zero() => failure,
            result => return result,
        };
        let time_left = self.wait.saturating_add(common.timeout).saturating_sub(began.elapsed());
        tokio::select! {
            checked = timeout(time_left, self.refuse_deadlock(enclosing, client, terms.kind)) => {
                checked.unwrap_or(Ok(()))?;
            }
            signal = signals.next_stop() => {
                return Ok(ClaimResult::Interrupted(interrupted(signal).await));
            }
        }
        match wait_left() {
            Duration::ZERO => Err(failure),
            left => self.claim_within(left, client, terms, signals).await,
        }
    }

    /// Fails if waiting would deadlock with an enclosing `lock`. Warns if it might.
    async fn refuse_deadlock(
        &self,
        mut enclosing: Vec<EnclosingLease>,
        client: &Client,
        kind: LeaseKind,
    ) -> Result<(), Failure> {
        let (name, ids) = (&self.name, Vec::from_iter(enclosing.iter().map(|it| it.request)));
        // A renewal shows which leases are still held, and needs no permission. If the renewal
        // fails, continue, because the claim will report the outage.
        if let Ok(renewed) = client.renew(&[], &ids).await {
            let mut renewed = renewed.iter();
            enclosing.retain(|_| renewed.next().is_some_and(Result::is_ok));
            let room = if let LeaseKind::Slot { of } = kind { of.get() as usize } else { 1 };
            if enclosing.iter().filter(|it| it.outlasts_us).count() >= room {
                let message = format!(
                    "{name} is held by an enclosing `leasehold lock`, and leases are not \
                     reentrant; use that lease (LEASEHOLD_TOKEN), or another resource"
                );
                return Err(Failure::new(NOT_ACQUIRED, NESTED_LOCK, message));
            }
        }
        if !enclosing.is_empty() && !self.wait.is_zero() {
            say(&format!(
                "leasehold: waiting for {name}, although an enclosing `leasehold lock` holds it; \
                 this can deadlock if the outer command waits for this one"
            ));
        }
        Ok(())
    }

    async fn claim_within(
        &self,
        mut left: Duration,
        client: &Client,
        ClaimOptions { kind, hold_at_least }: ClaimOptions,
        signals: &mut Signals,
    ) -> Result<ClaimResult, Failure> {
        let mut notice = pin!(self.show_holder(client));
        let mut has_notified = false;
        loop {
            let wait = left.min(SINGLE_WAIT_MAX);
            // Disable the client library's stop notice, because `lock` schedules its own signals.
            let asked = client.acquire(&self.name).wait(wait).notice(Duration::ZERO);
            let asked = asked.note(&self.note).lock_delay(self.lock_delay);
            let asked = asked.hold_at_least(hold_at_least);
            let mut asked = match kind {
                LeaseKind::Exclusive => asked,
                LeaseKind::Shared => asked.shared(),
                LeaseKind::Slot { of } => asked.slots(of.get()),
            };
            if let Some(ttl) = self.ttl {
                asked = asked.ttl(ttl);
            }
            if let Some(holder) = &self.holder {
                asked = asked.holder(holder);
            }
            let mut asked = asked.into_future();
            let answer = loop {
                tokio::select! {
                    answer = &mut asked => break Ok(answer),
                    signal = signals.next_stop() => break Err(signal),
                    () = &mut notice, if !has_notified => has_notified = true,
                }
            };
            match answer {
                Ok(Err(Error::WaitOver(mut over))) => {
                    left = left.saturating_sub(wait);
                    if left.is_zero() {
                        over.wait = self.wait;
                        return Err(Error::WaitOver(over).into());
                    }
                }
                Ok(Err(Error::Fault(fault @ Fault::OtherCluster { .. }))) => {
                    return Err(fault.into());
                }
                // This claim's wait timed out during an outage or a grace period.
                Ok(Err(Error::Fault(_) | Error::Refused(Refusal::GracePeriod { .. })))
                    if left > wait =>
                {
                    left -= wait;
                }
                Ok(Err(Error::Refused(Refusal::Held { resource, by: Some(by) })))
                    if kind != LeaseKind::Exclusive =>
                {
                    let why = match (by.queue_length, kind.is_slot()) {
                        (1.., _) => "earlier claims are queued (use --wait to join the queue): ",
                        (0, true) => "no slot is free: ",
                        (0, false) => "",
                    };
                    let held = Refusal::Held { resource, by: Some(by) };
                    return Err(Failure { message: format!("{why}{held}"), ..held.into() });
                }
                Ok(Err(Error::Refused(refusal @ Refusal::LockDelayTooLong { .. })))
                    if hold_at_least > self.lock_delay =>
                {
                    let message = format!("--hold-at-least counts as a lock-delay, and {refusal}");
                    return Err(Failure { message, ..refusal.into() });
                }
                Ok(answer) => return Ok(ClaimResult::Held(answer?)),
                Err(signal) => {
                    drop(asked);
                    return Ok(ClaimResult::Interrupted(interrupted(signal).await));
                }
            }
        }
    }

    /// If stderr is a terminal, prints the current holder after one second.
    async fn show_holder(&self, client: &Client) {
        tokio::time::sleep(NOTICE_AFTER).await;
        // If there is no response, the `outage` module reports the reason.
        if is_interactive()
            && let Ok(status) = client.get(&self.name).await
        {
            let held_for = format_duration(status.held_for.unwrap_or_default());
            let why = match (status.lease, status.lock_delay_ends_in) {
                _ if status.holder_count > 1 => format!("{} clients hold it", status.holder_count),
                (Some(lease), _) => format!("{} has held it for {held_for}", lease.holder),
                (None, Some(left)) => {
                    format!("its lock-delay lasts another {}", format_duration(left))
                }
                (None, None) => return,
            };
            let (name, others) = (&self.name, status.queue_length.saturating_sub(1));
            say(&format!(
                "leasehold: waiting for {name}: {why}, {others} others waiting; press Ctrl-C to \
                 cancel"
            ));
        }
    }
}

/// Gives the client time to cancel a dropped claim. Returns the exit status for `signal`.
pub(super) async fn interrupted(signal: Signal) -> Exit {
    tokio::time::sleep(CANCEL_TIMEOUT).await;
    Exit::signalled(signal.as_raw())
}

/// Parses a duration or "forever".
fn wait(text: &str) -> Result<Duration, String> {
    match text.trim() {
        "forever" => Ok(Duration::MAX),
        _ => duration(text).map_err(|error| format!("{error}, or forever")),
    }
}

/// Waits at most `limit` for the response to a release.
///
/// # Errors
/// The reason why the release was not confirmed. The lease then ends after its ttl.
pub(super) async fn await_release(
    release: impl Future<Output = Result<(), Error>>,
    limit: Duration,
) -> Result<(), String> {
    match timeout(limit, release).await {
        Ok(Ok(()) | Err(Error::Lost(_))) => Ok(()),
        Ok(Err(fault)) => Err(fault.to_string()),
        Err(_) => Err("no answer".to_owned()),
    }
}
