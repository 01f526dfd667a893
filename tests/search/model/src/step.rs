//! Applies one step to a state.

use crate::action::Action;
use crate::config::Config;
use crate::coverage::{CoveragePoint, CoverageSet};
use crate::lease::release;
use crate::mutant::Mutant;
use crate::state::{Body, Entry, Message, Reply, SystemState, number};

impl SystemState {
    /// The state after `action`, which [`SystemState::actions`] must have offered.
    pub(crate) fn after(&self, config: &Config, action: Action) -> Self {
        let mut next = self.clone();
        next.coverage = CoverageSet::default();
        next.take(config, action);
        next.clamp_clock_lead(config);
        next
    }

    fn take(&mut self, config: &Config, action: Action) {
        match action {
            Action::Tick { awake } => self.tick(config, awake),
            Action::Depose => self.depose(config),
            Action::Elect { again, keeps_entry } => self.elect(config, again, keeps_entry),
            Action::AnchorClock => self.anchor_clock(config),
            Action::Pulse => self.propose(config, Vec::new()),
            Action::Serve { message, copy } => self.serve(config, message, copy),
            Action::Join { message } => {
                let request = self.network.remove(message);
                let entry = self.entry.as_mut().expect("there is an open batch");
                entry.requests.push(request);
            }
            Action::Close => self.close(config),
            Action::Commit => self.commit(config),
            Action::Lose { message } => self.lose(config, message),
            Action::Receive { message } => {
                let reply = self.network.remove(message);
                self.receive(config, &reply);
            }
            Action::Begin { client, waits } => self.begin(client, waits),
            Action::Retry { client } => self.retry(client),
            Action::Renew { client } => self.renew(client),
            Action::GiveUp { client } => self.give_up(client),
            Action::Stop { client } => self.stop(config, client),
            Action::End { client } => self.end(client),
            Action::CrashClient { client } => self.crash_client(client),
            Action::Check { client } => self.check_and_read(config, client),
            Action::Write { client, index, copy } => self.admit(config, client, index, copy),
            Action::Sync => self.sync(),
            Action::CrashStore => self.crash_store(config),
            Action::DeposedPulse => self.deposed_pulse(config),
            Action::DeposedRevoke => self.deposed_revoke(),
            Action::DeposedAnswer { message } => self.deposed_reply(config, message),
        }
    }

    fn serve(&mut self, config: &Config, message: usize, copy: bool) {
        let request = if copy {
            self.budget.copies -= 1;
            self.coverage.insert(CoveragePoint::Copied);
            self.network[message].clone()
        } else {
            self.network.remove(message)
        };
        self.propose(config, vec![request]);
    }

    /// Opens a batch. Also closes it if it is full, and commits it if the log is atomic.
    fn propose(&mut self, config: &Config, requests: Vec<Message>) {
        let is_full = requests.is_empty() || requests.len() >= config.batch();
        self.open(config, requests);
        if is_full {
            self.close(config);
        }
        if config.is_atomic() {
            self.commit(config);
        }
    }

    fn lose(&mut self, config: &Config, message: usize) {
        let lost = self.network.remove(message);
        self.coverage.insert(CoveragePoint::MessageLost);
        let was_claimed = matches!(lost.body, Body::Reply(Reply::Held { .. } | Reply::Waiting));
        if config.mutant == Mutant::NodeCancelsBrokenCall && was_claimed {
            self.send(Message { body: Body::Cancel, ..lost });
        }
    }

    /// The log rejects the proposal, because a proposal is valid only in the term in which it was
    /// made.
    fn deposed_pulse(&mut self, config: &Config) {
        if config.mutant != Mutant::DeposedPulseAccepted {
            self.coverage.insert(CoveragePoint::DeposedRefused);
            return;
        }
        let timestamp_ms = self.deposed.as_ref().map_or(0, |deposed| deposed.ahead_ms);
        self.apply_entry(config, &Entry { requests: Vec::new(), timestamp_ms, closed: true });
    }

    fn deposed_revoke(&mut self) {
        let deposed = self.deposed.take().expect("there is a deposed leader");
        let token = deposed.replica.view().lease().and_then(|lease| lease.token());
        if let Some(token) = token {
            self.lease = self.lease.apply(self.lease.now(), &[release(token)]).lease;
        }
    }

    fn deposed_reply(&mut self, config: &Config, message: usize) {
        let request = self.network.remove(message);
        let deposed = self.deposed.as_ref().expect("there is a deposed leader");
        let view = deposed.replica.view();
        let claim = view.claim(number(request.client, request.ordinal));
        let Some((claim, token)) = claim.and_then(|claim| Some((claim, claim.token()?))) else {
            return;
        };
        let valid_for_ms = match config.mutant {
            Mutant::DeposedAnswersRenew => config.ttl_ms,
            _ => claim.deadline - view.now,
        };
        self.answer(&request, Reply::Held { token, valid_for_ms });
    }
}
