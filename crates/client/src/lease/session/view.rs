//! The client's view of one lease: until when it is valid, or why it is lost. The background task
//! writes it, the guard reads it.
//!
//! Each read compares the validity with the clock. The first read after the validity has run out
//! marks the lease as permanently lost. So no reader sees `Lost` and later `Held`, and no timer has
//! to fire in time. A stop notice is final in the same way.
//!
//! One lock protects the view together with the last published state. The thread that first sees a
//! stop notice or a loss logs it under that lock. So each is logged once, and before the
//! application can react to it.

use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Reading;
use leasehold_types::GrantProof;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::{Loss, LostReason};
use crate::lease::monitor::{LeaseLabel, Monitor};
use crate::lease::rules::validity::{LeaseState, Moment, Validity};

/// The client's view of one lease, shared by guard, fenced stores and background task.
#[derive(Debug)]
pub(crate) struct SharedView {
    monitor: Arc<Monitor>,
    view: Mutex<View>,
    changes: watch::Sender<LeaseState>,
}

/// What the closing of the client means for a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closing {
    /// The application does not have the lease, so the claim can end.
    Unused,
    /// The renewals must get a limit.
    Limited,
    /// The renewals have a limit, or have stopped.
    Unchanged,
}

#[derive(Debug)]
struct View {
    validity: Validity,
    /// How long before expiry the holder gets a stop notice.
    notice: Duration,
    /// When the renewals stop, and why.
    hold_ends: Option<(Moment, LostReason)>,
    /// The state at the last read.
    state: LeaseState,
    /// The reason for the stop notice, unless it is for the hand-over of a shard.
    notice_reason: Option<Loss>,
    /// The problem for which a worker hands this shard over.
    worker_trouble: Option<Arc<str>>,
    /// The cause of the loss.
    cause: Option<Arc<str>>,
    /// Set while the lease counts in the statistics and the log: from the end of its acquire until
    /// its loss is logged.
    label: Option<LeaseLabel>,
    /// Whether the application has received the lease.
    is_delivered: bool,
}

impl View {
    /// The reason for which renewals have stopped, if the hold is over.
    fn hold_end(&self, now: &Reading) -> Option<LostReason> {
        self.hold_ends.filter(|(end, _)| end.has_come(now)).map(|(_, reason)| reason)
    }

    fn loss(&self) -> Option<Loss> {
        self.state.remaining().err().map(|reason| Loss { reason, cause: self.cause.clone() })
    }

    fn stop_reason(&self) -> Option<Loss> {
        let loss = self.loss().filter(|loss| loss.reason != LostReason::Released);
        loss.or_else(|| self.notice_reason.clone())
    }

    fn state(&self, now: &Reading) -> LeaseState {
        let hold_end = self.hold_end(now);
        let state = self.validity.state(now);
        match state.remaining() {
            _ if !self.state.may_act() => self.state,
            Err(reason) => LeaseState::Lost { reason: hold_end.unwrap_or(reason) },
            Ok(remaining)
                if self.state.should_stop() || hold_end.is_some() || remaining <= self.notice =>
            {
                LeaseState::Stopping { remaining }
            }
            Ok(_) => state,
        }
    }
}

impl SharedView {
    pub(crate) fn new(monitor: Arc<Monitor>, validity: Validity, notice: Duration) -> Self {
        let state = validity.state(&monitor.clock.read());
        let (hold_ends, notice_reason, worker_trouble, cause, label) = Default::default();
        let view = View {
            validity,
            notice,
            hold_ends,
            state,
            notice_reason,
            worker_trouble,
            cause,
            label,
            is_delivered: false,
        };
        Self { monitor, view: Mutex::new(view), changes: watch::Sender::new(state) }
    }

    /// Adds the lease to the statistics and the log, because the application receives it.
    pub(crate) fn start_monitoring(&self, label: LeaseLabel) {
        let mut view = self.view.lock();
        self.monitor.record_grant(&label, view.validity.bound());
        (view.label, view.is_delivered) = (Some(label), true);
        self.report(&mut view);
    }

    /// The loss, if the lease is lost or released at this moment.
    pub(crate) fn loss(&self) -> Option<Loss> {
        let mut view = self.view.lock();
        self.refresh_state(&mut view);
        view.loss()
    }

    /// See [`LeaseGuard::stop_reason`](crate::LeaseGuard::stop_reason).
    pub(crate) fn stop_reason(&self) -> Option<Loss> {
        let mut view = self.view.lock();
        self.refresh_state(&mut view);
        view.stop_reason()
    }

    /// See [`report_interruption`](crate::internal::report_interruption).
    pub(crate) fn report_interruption(&self) -> Option<Loss> {
        let mut view = self.view.lock();
        self.refresh_state(&mut view);
        let loss = view.stop_reason()?;
        if let Some(label) = view.label.take() {
            self.monitor.move_deadline(&label, view.validity.bound(), None);
            self.monitor.record_loss(&label, &loss);
        }
        Some(loss)
    }

    /// The loss that follows if no further renewal succeeds.
    pub(crate) fn expected_loss(&self) -> Loss {
        self.expected_loss_of(&self.view.lock(), &self.monitor.clock.read())
    }

    /// The state of the lease at this moment.
    pub(crate) fn state(&self) -> LeaseState {
        self.refresh_state(&mut self.view.lock())
    }

    /// Sets a new validity. Returns false if the lease is already lost, because the old validity
    /// ran out first.
    pub(crate) fn update_validity(&self, validity: Validity) -> bool {
        let mut view = self.view.lock();
        // A late renewal must not undo a loss or a stop notice, even if nobody has read the state.
        if self.refresh_state(&mut view).may_act() {
            let (old, new) = (view.validity.bound(), validity.bound());
            view.label.iter().for_each(|it| self.monitor.move_deadline(it, old, Some(new)));
            view.validity = validity;
        }
        self.refresh_state(&mut view).may_act()
    }

    /// Marks the lease as lost. If it was already lost, keeps and returns the first loss.
    pub(crate) fn mark_lost(&self, reason: LostReason) -> Option<Loss> {
        let mut view = self.view.lock();
        if !self.refresh_state(&mut view).may_act() {
            return view.loss();
        }
        // A store's refusal gets no cause, because failed renewals do not explain it.
        if reason != LostReason::Released && reason.store_refusal().is_none() {
            view.cause = self.cause_of(&view, reason);
        }
        self.announce(&mut view, LeaseState::Lost { reason });
        None
    }

    /// Handles a release that has found no lease. Another process has ended the lease, or the
    /// release has arrived after the expiry.
    pub(crate) fn on_release_missed(&self) -> Loss {
        let mut view = self.view.lock();
        let has_expired = view.validity.bound().has_come(&self.monitor.clock.read());
        let cause = self.cause_of(&view, LostReason::ValidityExpired).filter(|_| has_expired);
        let loss = Loss { reason: LostReason::NotHolder, cause };
        if let Some(label) = view.label.take() {
            self.monitor.record_loss(&label, &loss);
        }
        loss
    }

    /// Gives a stop notice for the hand-over of a shard.
    pub(crate) fn give_notice(&self, trouble: Option<Arc<str>>) {
        let mut view = self.view.lock();
        if let Ok(remaining) = self.refresh_state(&mut view).remaining() {
            view.worker_trouble = trouble;
            self.announce(&mut view, LeaseState::Stopping { remaining });
        }
    }

    /// Sets the moment at which the holder gets a stop notice, even if renewals succeed. An earlier
    /// moment stays.
    pub(crate) fn hold_until(&self, end: Moment, reason: LostReason) {
        let (mut view, now) = (self.view.lock(), self.monitor.clock.read());
        if view.hold_ends.is_none_or(|(old, _)| end.remaining(&now) < old.remaining(&now)) {
            view.hold_ends = Some((end, reason));
        }
    }

    /// Gives the stop notice of a closed client. A lease without a limit is held until `end`.
    pub(crate) fn close(&self, end: Moment) -> Closing {
        let mut view = self.view.lock();
        let state = self.refresh_state(&mut view);
        let Ok(remaining) = state.remaining() else { return Closing::Unchanged };
        if !view.is_delivered {
            self.announce(&mut view, LeaseState::Lost { reason: LostReason::Released });
            return Closing::Unused;
        }
        if !state.should_stop() {
            view.notice_reason = Some(LostReason::Closed.into());
            self.announce(&mut view, LeaseState::Stopping { remaining });
        }
        if view.hold_ends.is_some() {
            return Closing::Unchanged;
        }
        view.hold_ends = Some((end, LostReason::Closed));
        Closing::Limited
    }

    /// The moment until which the lease is or was valid.
    pub(crate) fn bound(&self) -> Moment {
        self.view.lock().validity.bound()
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.view.lock().validity.is_revoked()
    }

    /// The newest proof of the grant.
    pub(crate) fn proof(&self) -> Option<GrantProof> {
        self.view.lock().validity.proof()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<LeaseState> {
        self.changes.subscribe()
    }

    fn refresh_state(&self, view: &mut View) -> LeaseState {
        let now = self.monitor.clock.read();
        let state = view.state(&now);
        match state {
            _ if !state.differs_in_kind(&view.state) => {}
            LeaseState::Stopping { .. } => {
                view.notice_reason = Some(self.expected_loss_of(view, &now))
            }
            LeaseState::Lost { reason } => view.cause = self.cause_of(view, reason),
            LeaseState::Held { .. } | LeaseState::Uncertain { .. } => {}
        }
        self.announce(view, state);
        state
    }

    fn expected_loss_of(&self, view: &View, now: &Reading) -> Loss {
        let reason = view.hold_end(now).unwrap_or(view.validity.expiry_reason());
        Loss { reason, cause: self.cause_of(view, reason) }
    }

    fn cause_of(&self, view: &View, reason: LostReason) -> Option<Arc<str>> {
        self.monitor.cause_since(&view.validity.confirmed_at(), reason)
    }

    fn announce(&self, view: &mut View, state: LeaseState) {
        if std::mem::replace(&mut view.state, state).differs_in_kind(&state) {
            self.report(view);
            self.changes.send_replace(state);
        }
    }

    /// Reports a new state to the monitor.
    fn report(&self, view: &mut View) {
        let Some(label) = &view.label else { return };
        if let Some(loss) = view.loss() {
            self.monitor.move_deadline(label, view.validity.bound(), None);
            if let Some(label) = view.label.take_if(|_| loss.reason != LostReason::Released) {
                self.monitor.record_loss(&label, &loss);
            }
        } else if view.state.should_stop() {
            let reason = view.notice_reason.as_ref().map(Loss::to_string);
            label.log_notice(reason.as_deref().or(view.worker_trouble.as_deref()));
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_clock::Clock;

    use super::*;

    const TTL: Duration = Duration::from_secs(9);

    #[derive(Debug, Default)]
    struct TestClock(Mutex<Reading>);

    impl TestClock {
        fn advance(&self, by: Duration) {
            let mut now = self.0.lock();
            *now =
                Reading { monotonic: now.monotonic + by, raw: now.raw + by, boot: now.boot + by };
        }
    }

    impl Clock for TestClock {
        fn read(&self) -> Reading {
            *self.0.lock()
        }
    }

    fn shared_view() -> (Arc<TestClock>, SharedView) {
        let clock = Arc::new(TestClock::default());
        let validity = Validity::proven(clock.read(), TTL, TTL);
        (Arc::clone(&clock), SharedView::new(Arc::new(Monitor::new(clock)), validity, TTL / 10))
    }

    #[test]
    fn a_late_renewal_does_not_revive_a_lease_even_if_its_state_was_never_read() {
        let (clock, view) = shared_view();
        clock.advance(TTL);
        assert!(!view.update_validity(Validity::proven(clock.read(), TTL, TTL)));
        assert!(!view.state().may_act());
    }

    #[test]
    fn each_state_transition_is_notified_once() {
        let (clock, view) = shared_view();
        let mut changes = view.changes();
        view.state();
        assert!(!changes.has_changed().expect("open"));
        clock.advance(TTL / 2);
        view.state();
        view.state();
        assert!(matches!(*changes.borrow_and_update(), LeaseState::Uncertain { .. }));
        assert!(view.update_validity(Validity::proven(clock.read(), TTL, TTL)));
        assert!(matches!(*changes.borrow_and_update(), LeaseState::Held { .. }));
        view.state();
        assert!(!changes.has_changed().expect("open"));
    }
}
