//! L1: without further faults, every claim ends and the resource becomes free.
//!
//! This module runs one fair schedule from a given state. Messages arrive, proposals are committed,
//! holders release, and waiting clients renew. Time passes only when nothing else can happen. It
//! finds states that are stuck forever, but does not explore other schedules.

use crate::action::Action;
use crate::config::Config;
use crate::state::{Body, ClaimStatus, ClientIntent, SystemState, number};

/// Maximum length of the schedule: twice the longest one observed.
const STEPS_MAX: usize = 200;

pub(crate) fn eventually_quiesces(config: &Config, world: &SystemState) -> bool {
    let mut world = world.clone();
    for _ in 0..STEPS_MAX {
        if is_idle(&world) {
            return true;
        }
        let action = next(config, &world);
        world = world.after(config, action);
    }
    false
}

fn is_idle(world: &SystemState) -> bool {
    world.clients.iter().all(|client| client.claim.is_none())
        && world.lease.view().claims.is_empty()
}

fn next(config: &Config, world: &SystemState) -> Action {
    log_step(world)
        .or_else(|| message_step(world))
        .or_else(|| client_step(config, world))
        .unwrap_or_else(|| {
            // Let time pass, and commit the new lease time with a pulse.
            if world.timestamp_lead_ms(config) > 0 {
                Action::Pulse
            } else {
                Action::Tick { awake: true }
            }
        })
}

fn log_step(world: &SystemState) -> Option<Action> {
    let Some(leader) = &world.leader else {
        return Some(Action::Elect { again: false, keeps_entry: world.entry.is_some() });
    };
    match &world.entry {
        Some(entry) if entry.closed => Some(Action::Commit),
        Some(_) => Some(Action::Close),
        None => (!leader.is_anchored).then_some(Action::AnchorClock),
    }
}

fn message_step(world: &SystemState) -> Option<Action> {
    let is_reply = |body| matches!(body, Body::Reply(_));
    let reply = world.network.iter().position(|message| is_reply(message.body));
    let receive = reply.map(|message| Action::Receive { message });
    receive.or_else(|| {
        (!world.network.is_empty()).then_some(Action::Serve { message: 0, copy: false })
    })
}

/// The next step of a client. No messages are in flight at this point.
fn client_step(config: &Config, world: &SystemState) -> Option<Action> {
    (0..config.clients).find_map(|client| {
        let claim = world.clients[client].claim.as_ref()?;
        match (claim.intent, claim.status) {
            (ClientIntent::Cancel | ClientIntent::Release, _) => Some(Action::End { client }),
            (ClientIntent::Keep, ClaimStatus::Held { .. }) => Some(Action::Stop { client }),
            (ClientIntent::Keep, ClaimStatus::Unknown) if claim.may_retry(config) => {
                Some(Action::Retry { client })
            }
            (ClientIntent::Keep, ClaimStatus::Unknown) => Some(Action::GiveUp { client }),
            (ClientIntent::Keep, ClaimStatus::Waiting) => {
                let view = world.lease.view();
                let live = view.claim(number(client, claim.ordinal));
                let fresh = live.is_some_and(|live| live.deadline >= view.now + config.ttl_ms);
                (!fresh).then_some(Action::Renew { client })
            }
        }
    })
}
