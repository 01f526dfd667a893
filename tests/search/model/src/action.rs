//! The steps that are possible in a state.

use crate::config::{Config, WaitMode};
use crate::mutant::Mutant;
use crate::state::{Body, ClaimStatus, ClientIntent, Entry, SystemState};

/// One step. Messages, clients and writes are identified by their index in the state before the
/// step.
#[allow(missing_docs, reason = "each variant documents its fields")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// One tick of real time passes. The leader is frozen during it unless `awake` is set.
    Tick { awake: bool },
    /// The leader loses its leadership and does not notice.
    Depose,
    /// A new leader is elected. The old leader's proposal survives or is lost. With `again`, the
    /// old leader itself is elected.
    Elect { again: bool, keeps_entry: bool },
    /// The new leader applies its first entry and anchors its clock to the current lease time.
    AnchorClock,
    /// The leader proposes an entry with a timestamp and no commands.
    Pulse,
    /// The leader receives a request. With `copy`, a duplicate stays on the network.
    Serve { message: usize, copy: bool },
    /// One more request joins the open batch.
    Join { message: usize },
    /// The leader closes the batch, timestamps it and proposes it.
    Close,
    /// The proposal is committed, applied and answered.
    Commit,
    /// A message is lost.
    Lose { message: usize },
    /// A client reads a reply.
    Receive { message: usize },
    /// A client begins a claim.
    Begin { client: usize, waits: bool },
    /// A client retries its `Acquire` with the same id.
    Retry { client: usize },
    /// A client renews.
    Renew { client: usize },
    /// A client gives up before it knows of a grant.
    GiveUp { client: usize },
    /// A client stops using its lease, in order to release it.
    Stop { client: usize },
    /// A client sends or retries its release or cancel.
    End { client: usize },
    /// A client's process crashes.
    CrashClient { client: usize },
    /// A client checks its lease and reads from the store. Then it can pause for arbitrarily long.
    Check { client: usize },
    /// A client's write reaches the store.
    Write { client: usize, index: usize, copy: bool },
    /// The store's transaction becomes durable, and the store answers.
    Sync,
    /// The store loses power.
    CrashStore,
    /// A deposed leader proposes an entry with its own timestamp.
    DeposedPulse,
    /// A deposed leader's timer ends a lease (mutants only).
    DeposedRevoke,
    /// A deposed leader answers a request without the log (mutants only).
    DeposedAnswer { message: usize },
}

impl SystemState {
    /// Collects the possible steps, in a fixed order.
    pub(crate) fn actions(&self, config: &Config, actions: &mut Vec<Action>) {
        self.log_actions(config, actions);
        self.deposed_actions(config, actions);
        self.message_actions(config, actions);
        for client in 0..config.clients {
            self.client_actions(config, client, actions);
            self.write_actions(config, client, actions);
        }
        if self.store.unsynced.is_some() {
            actions.push(Action::Sync);
        }
        if self.budget.store_crashes > 0 {
            actions.push(Action::CrashStore);
        }
        let may_freeze = config.freezes && self.leader.is_some();
        for awake in [true, false] {
            if self.may_tick(config, awake) && (awake || may_freeze) {
                actions.push(Action::Tick { awake });
            }
        }
    }

    fn log_actions(&self, config: &Config, actions: &mut Vec<Action>) {
        let Some(leader) = &self.leader else {
            for keeps_entry in [false, true] {
                if !keeps_entry || self.entry.is_some() {
                    actions.push(Action::Elect { again: false, keeps_entry });
                }
            }
            if config.mutant.keeps_state_across_terms() {
                actions.push(Action::Elect { again: true, keeps_entry: false });
            }
            return;
        };
        if self.budget.elections > 0 {
            actions.push(Action::Depose);
        }
        match &self.entry {
            Some(entry) if entry.closed => actions.push(Action::Commit),
            Some(_) => actions.push(Action::Close),
            None if !leader.is_anchored => actions.push(Action::AnchorClock),
            None if self.timestamp_lead_ms(config) > 0 => actions.push(Action::Pulse),
            None => {}
        }
    }

    fn deposed_actions(&self, config: &Config, actions: &mut Vec<Action>) {
        let Some(deposed) = &self.deposed else { return };
        if self.leader.is_none() {
            return;
        }
        if deposed.ahead_ms > 0 && self.entry.is_none() {
            actions.push(Action::DeposedPulse);
        }
        let replica = deposed.replica.view();
        let timer_fired = replica
            .lease()
            .is_some_and(|lease| lease.deadline <= replica.now + deposed.replica_age_ms);
        if config.mutant == Mutant::RevokeByTimer && timer_fired {
            actions.push(Action::DeposedRevoke);
        }
    }

    fn message_actions(&self, config: &Config, actions: &mut Vec<Action>) {
        for (message, content) in self.network.iter().enumerate() {
            if let Body::Reply(_) = content.body {
                actions.push(Action::Receive { message });
            } else {
                self.request_actions(config, message, content.body, actions);
            }
            actions.push(Action::Lose { message });
        }
    }

    fn request_actions(
        &self,
        config: &Config,
        message: usize,
        body: Body,
        actions: &mut Vec<Action>,
    ) {
        let is_open = |entry: &Entry| !entry.closed && entry.requests.len() < config.batch();
        if self.may_propose() {
            actions.push(Action::Serve { message, copy: false });
            // The network never duplicates an `Acquire`, because it travels over TCP. Only a
            // client's retry repeats it.
            if self.budget.copies > 0 && !matches!(body, Body::Acquire { .. }) {
                actions.push(Action::Serve { message, copy: true });
            }
        } else if self.leader.is_some() && self.entry.as_ref().is_some_and(is_open) {
            actions.push(Action::Join { message });
        }
        let answers = match config.mutant {
            Mutant::DeposedAnswersRetry => matches!(body, Body::Acquire { .. }),
            Mutant::DeposedAnswersRenew => matches!(body, Body::RenewToken { .. }),
            _ => false,
        };
        if answers && self.deposed.is_some() {
            actions.push(Action::DeposedAnswer { message });
        }
    }

    fn client_actions(&self, config: &Config, client: usize, actions: &mut Vec<Action>) {
        let has_room = self.has_room(config, client);
        let Some(claim) = &self.clients[client].claim else {
            if self.clients[client].begun < config.claims && has_room {
                let begin = |waits| Action::Begin { client, waits };
                match config.wait {
                    WaitMode::Never => actions.push(begin(false)),
                    WaitMode::Always => actions.push(begin(true)),
                    WaitMode::Either => actions.extend([begin(false), begin(true)]),
                }
            }
            return;
        };
        if has_room && claim.may_retry(config) {
            actions.push(Action::Retry { client });
        }
        if has_room && claim.may_renew() {
            actions.push(Action::Renew { client });
        }
        if has_room && claim.intent != ClientIntent::Keep {
            actions.push(Action::End { client });
        }
        if claim.may_give_up(config) {
            actions.push(Action::GiveUp { client });
        }
        let holds =
            matches!(claim.status, ClaimStatus::Held { .. }) && claim.intent == ClientIntent::Keep;
        if holds && config.releases {
            actions.push(Action::Stop { client });
        }
        if self.budget.client_crashes > 0 {
            actions.push(Action::CrashClient { client });
        }
    }

    fn write_actions(&self, config: &Config, client: usize, actions: &mut Vec<Action>) {
        if self.may_check(config, client) {
            actions.push(Action::Check { client });
        }
        if self.store.unsynced.is_some() {
            return;
        }
        for (index, write) in self.clients[client].writes.iter().enumerate() {
            actions.push(Action::Write { client, index, copy: false });
            if self.budget.copies > 0 && !write.copy {
                actions.push(Action::Write { client, index, copy: true });
            }
        }
    }
}
