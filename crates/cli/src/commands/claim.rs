//! Acquires the lease for `acquire`, `lock`, `once` and `elect`: sends the claim, and waits for a
//! grant, a refusal or a signal.

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use leasehold_client::{Client, Error, LeaseGuard};
use leasehold_types::{Fault, LeaseKind, Refusal, SlotCount};
use rustix::process::Signal;

use crate::common::duration;
use crate::exit::{Exit, Failure};
use crate::output::{human, say};
use crate::signals::Signals;

/// Time to send the cancellation of a claim before this process ends. A claim that is not cancelled
/// ends after its ttl, and may delay other clients until then.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(300);

/// The longest wait that the cluster allows. A longer wait is split into several claims, and each
/// of them starts at the end of the queue.
const WAIT_AT_ONCE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How long to wait before the terminal shows who holds the resource.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct ClaimArgs {
    /// Name of the resource: 1 to 256 bytes of UTF-8; "/" separates segments
    pub(crate) name: String,
    /// How long the lease lasts without renewal [default: 30s, or the cluster's ttl_max if that is
    /// less]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    ttl: Option<Duration>,
    /// How long to wait if another client holds the resource: a duration, or "forever"
    #[arg(long, default_value = "0s", value_name = "DURATION")]
    #[arg(value_parser = wait, allow_hyphen_values = true)]
    wait: Duration,
    /// Name that get, list and watch show for this client [default: host/pid/leasehold]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,
    /// Text that other clients can read, such as an address: one line of at most 1,024 bytes
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    note: String,
    /// Keep the resource closed for this long after a lease whose work may go on; for data that
    /// cannot check tokens; at most the cluster's lock_delay_max
    #[arg(long, default_value = "0s", value_name = "DURATION")]
    #[arg(value_parser = duration, allow_hyphen_values = true)]
    lock_delay: Duration,
}

/// The kind of a lease.
#[derive(Debug, clap::Args)]
pub(crate) struct KindArgs {
    /// Take a lease for reading: any number of clients can hold one, but never beside an exclusive
    /// lease
    #[arg(long, conflicts_with = "slots")]
    shared: bool,
    /// Take one of N slots: at most N clients hold the resource, and each has its own number from 0
    #[arg(long, value_name = "N", value_parser = slots, allow_negative_numbers = true)]
    slots: Option<SlotCount>,
}

impl KindArgs {
    pub(super) fn kind(&self) -> LeaseKind {
        match self.slots {
            Some(of) => LeaseKind::Slot { of },
            None if self.shared => LeaseKind::Shared,
            None => LeaseKind::Exclusive,
        }
    }
}

fn slots(text: &str) -> Result<SlotCount, &'static str> {
    let count = text.parse().ok().and_then(|count| SlotCount::new(count).ok());
    count.ok_or("a number from 1 to 1000000 is allowed")
}

#[derive(Debug)]
pub(super) enum ClaimResult {
    Held(LeaseGuard),
    /// A signal arrived before the grant. The claim was cancelled, and the process ends with this
    /// exit status.
    GivenUp(Exit),
}

impl ClaimArgs {
    /// Acquires the lease, and waits for it at most as long as `--wait` says.
    pub(super) async fn claim(
        &self,
        client: &Client,
        kind: LeaseKind,
        signals: &mut Signals,
    ) -> Result<ClaimResult, Failure> {
        let mut left = self.wait;
        let mut notice = pin!(self.show_holder(client));
        let mut has_notified = false;
        loop {
            let wait = left.min(WAIT_AT_ONCE_MAX);
            let asked = client.acquire(&self.name).wait(wait);
            let asked = asked.note(&self.note).lock_delay(self.lock_delay);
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
                    signal = signals.next() => if signal != Signal::CONT { break Err(signal) },
                    () = &mut notice, if !has_notified => has_notified = true,
                }
            };
            match answer {
                Ok(Err(Error::Refused(Refusal::WaitOver))) => {
                    left = left.saturating_sub(wait);
                    if left.is_zero() {
                        let message =
                            format!("{} was not acquired within {}", self.name, human(self.wait));
                        return Err(Failure { message, ..Refusal::WaitOver.into() });
                    }
                }
                Ok(Err(Error::Fault(fault @ Fault::OtherCluster { .. }))) => {
                    return Err(fault.into());
                }
                // This part of the wait has ended during an outage or a grace period.
                Ok(Err(Error::Fault(_) | Error::Refused(Refusal::GracePeriod { .. })))
                    if left > wait =>
                {
                    left -= wait;
                }
                Ok(Err(Error::Refused(Refusal::Held { resource, by: Some(by) })))
                    if kind != LeaseKind::Exclusive =>
                {
                    let why = match (by.queue_length, kind.is_slot()) {
                        (1.., _) => "earlier claims wait, and --wait joins their queue: ",
                        (0, true) => "no slot is free: ",
                        (0, false) => "",
                    };
                    let held = Refusal::Held { resource, by: Some(by) };
                    return Err(Failure { message: format!("{why}{held}"), ..held.into() });
                }
                Ok(answer) => return Ok(ClaimResult::Held(answer?)),
                Err(signal) => {
                    drop(asked);
                    tokio::time::sleep(CANCEL_TIMEOUT).await;
                    return Ok(ClaimResult::GivenUp(Exit::signalled(signal.as_raw())));
                }
            }
        }
    }

    /// If stderr is a terminal, prints after a second who holds the resource.
    async fn show_holder(&self, client: &Client) {
        tokio::time::sleep(NOTICE_AFTER).await;
        // If there is no answer, the module `unanswered` reports the reason.
        if io::stderr().is_terminal()
            && let Ok(status) = client.get(&self.name).await
        {
            let held_for = human(status.held_for.unwrap_or_default());
            let why = match (status.lease, status.lock_delay_ends_in) {
                _ if status.holders > 1 => format!("{} clients hold it", status.holders),
                (Some(lease), _) => format!("{} has held it for {held_for}", lease.holder),
                (None, Some(left)) => format!("its lock-delay lasts another {}", human(left)),
                (None, None) => return,
            };
            let (name, others) = (&self.name, status.queue_length.saturating_sub(1));
            say(&format!(
                "leasehold: waiting for {name}: {why}, {others} others wait; Ctrl-C gives up"
            ));
        }
    }
}

/// Parses a duration or "forever".
fn wait(text: &str) -> Result<Duration, String> {
    match text {
        "forever" => Ok(Duration::MAX),
        _ => duration(text).map_err(|error| format!("{error}, or forever")),
    }
}

/// Waits at most `timeout` for the answer to a release.
///
/// # Errors
/// The reason why the release was not confirmed. The lease then ends after its ttl.
pub(super) async fn confirm(
    release: impl Future<Output = Result<bool, Error>>,
    timeout: Duration,
) -> Result<(), String> {
    match tokio::time::timeout(timeout, release).await {
        Ok(Ok(_was_held)) => Ok(()),
        Ok(Err(fault)) => Err(fault.to_string()),
        Err(_) => Err("no answer".to_owned()),
    }
}
