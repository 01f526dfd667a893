//! Formats steps and states for counter-examples.

use std::fmt;

use crate::action::Action;
use crate::config::TICK_MS;
use crate::state::{Body, ClaimStatus, Message, Reply, SystemState, number};

const NAMES: [&str; 3] = ["A", "B", "C"];

pub(crate) struct ActionDisplay<'a> {
    pub(crate) before: &'a SystemState,
    pub(crate) action: &'a Action,
}

impl fmt::Display for ActionDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = |index: usize| MessageDisplay(&self.before.network[index]);
        let again = |copy: bool| if copy { ", and a copy stays in flight" } else { "" };
        match *self.action {
            Action::Tick { awake } => {
                let frozen = if awake { "" } else { ", the leader is frozen" };
                write!(f, "a second passes{frozen}{}", ClockRatesDisplay(self.before))
            }
            Action::Depose => write!(f, "the leader is deposed and does not know"),
            Action::Elect { again, keeps_entry } => {
                let who = if again { "the previous leader is re-elected" } else { "a new leader" };
                let entry = match (self.before.entry.is_some(), keeps_entry) {
                    (true, true) => ", with the old one's proposal in its log",
                    (true, false) => "; the old one's proposal is gone",
                    (false, _) => "",
                };
                write!(f, "{who}{entry}")
            }
            Action::AnchorClock => {
                write!(f, "the new leader applies its first entry and anchors its clock")
            }
            Action::Pulse => write!(f, "the leader proposes a pulse"),
            Action::Serve { message: index, copy } => {
                write!(f, "the leader takes {}{}", message(index), again(copy))
            }
            Action::Join { message: index } => write!(f, "{} joins the batch", message(index)),
            Action::Close => write!(f, "the leader closes its batch and proposes it"),
            Action::Commit => write!(f, "the proposal commits and is applied"),
            Action::Lose { message: index } => write!(f, "{} is lost", message(index)),
            Action::Receive { message: index } => write!(f, "{} arrives", message(index)),
            Action::Begin { client, waits } => {
                let waits = if waits { ", ready to wait" } else { "" };
                write!(f, "{} sends an acquire{waits}", NAMES[client])
            }
            Action::Retry { client } => {
                write!(f, "{} retries its acquire with the same id", NAMES[client])
            }
            Action::Renew { client } => write!(f, "{} sends a renewal", NAMES[client]),
            Action::GiveUp { client } => write!(f, "{} gives up", NAMES[client]),
            Action::Stop { client } => write!(f, "{} wants to release", NAMES[client]),
            Action::End { client } => write!(f, "{} sends its release or cancel", NAMES[client]),
            Action::CrashClient { client } => write!(f, "{} crashes", NAMES[client]),
            Action::Check { client } => {
                write!(f, "{} checks its lease, reads from the store, and sleeps", NAMES[client])
            }
            Action::Write { client, index, copy } => {
                let write = self.before.clients[client].writes[index];
                let (name, token, sequence) = (NAMES[client], write.token, write.sequence);
                write!(f, "{name}'s write ({token}, {sequence}) reaches the store{}", again(copy))
            }
            Action::Sync => write!(f, "the store's transaction is durable and answered"),
            Action::CrashStore => write!(f, "the store loses power"),
            Action::DeposedPulse => write!(f, "the deposed leader proposes its pulse"),
            Action::DeposedRevoke => write!(f, "the deposed leader's timer ends the lease"),
            Action::DeposedAnswer { message: index } => {
                write!(f, "the deposed leader itself answers {}", message(index))
            }
        }
    }
}

/// How much each clock advances in a tick, if any clock is not exact.
struct ClockRatesDisplay<'a>(&'a SystemState);

impl fmt::Display for ClockRatesDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rates = &self.0.rates;
        if rates.clients.iter().all(|rate| *rate == TICK_MS) && rates.leader == TICK_MS {
            return Ok(());
        }
        write!(f, "; the leader's clock shows {} ms", rates.leader)?;
        let clients = NAMES.iter().zip(&rates.clients).take(self.0.clients.len());
        clients.into_iter().try_for_each(|(name, rate)| write!(f, ", {name}'s {rate} ms"))
    }
}

struct MessageDisplay<'a>(&'a Message);

impl fmt::Display for MessageDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Message { client, age, body, .. } = *self.0;
        let name = NAMES[client];
        match body {
            Body::Acquire { .. } => write!(f, "{name}'s acquire"),
            Body::RenewRequest => write!(f, "{name}'s renewal by id"),
            Body::RenewToken { token } => write!(f, "{name}'s renewal of token {token}"),
            Body::Release { token } => write!(f, "{name}'s release of token {token}"),
            Body::Cancel => write!(f, "{name}'s cancel"),
            Body::Reply(Reply::Held { token, valid_for_ms }) => {
                write!(
                    f,
                    "the response to {name}: held, token {token}, valid for {valid_for_ms} ms"
                )
            }
            Body::Reply(Reply::Waiting) => write!(f, "the response to {name}: waiting"),
            Body::Reply(Reply::Refused) => write!(f, "the response to {name}: refused"),
            Body::Reply(Reply::Ended) => write!(f, "the response to {name}: ended"),
            Body::Reply(Reply::NotHolder) => write!(f, "the response to {name}: not the holder"),
            Body::Reply(Reply::Released) => write!(f, "the response to {name}: released"),
            Body::Reply(Reply::Cancelled) => write!(f, "the response to {name}: cancelled"),
            Body::Reply(Reply::Granted { token }) => {
                write!(f, "the push to {name}: granted token {token}")
            }
        }?;
        if age > 0 { write!(f, " (sent {age} s ago)") } else { Ok(()) }
    }
}

/// A summary of a state: lease time, claims, which clients rely on a lease, and the store's mark.
pub(crate) struct StateDisplay<'a>(pub(crate) &'a SystemState);

impl fmt::Display for StateDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(world) = self;
        let view = world.lease.view();
        write!(f, "lease time {} ms", view.now)?;
        for (client, name) in NAMES.iter().enumerate().take(world.clients.len()) {
            for ordinal in 0..world.clients[client].begun {
                let Some(claim) = view.claim(number(client, ordinal)) else { continue };
                let deadline = claim.deadline;
                match claim.token() {
                    Some(token) => write!(f, "; {name} holds, token {token}, until {deadline} ms")?,
                    None => write!(f, "; {name} waits, until {deadline} ms")?,
                }
            }
            let status = world.clients[client].claim.as_ref().map(|claim| (claim.status, claim));
            if let Some((ClaimStatus::Held { token }, claim)) = status
                && claim.trusted_ns > 0
            {
                let ms = claim.trusted_ns / 1_000_000;
                write!(f, "; {name} BELIEVES that it holds token {token} for {ms} ms")?;
            }
        }
        if let Some(token) = world.store.mark.token() {
            write!(f, "; the store's mark is ({token}, {})", world.store.mark.sequence())?;
        }
        Ok(())
    }
}
