//! The client's view of one lease: until when it is valid, or why it is lost. The background task
//! writes it, the guard reads it.
//!
//! Each read compares the validity with the clock. The first read after the validity has run out
//! marks the lease as permanently lost. So no reader sees `Lost` and later `Held`, and no timer has
//! to fire in time. A stop notice is final in the same way.
//!
//! One lock protects the view together with the last published state. It is held only for a short
//! computation.

use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::{Clock, Reading};
use leasehold_types::GrantProof;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::LostReason;
use crate::lease::validity::{LeaseState, Moment, Validity};

/// The client's view of one lease, shared by guard, fenced stores and background task.
#[derive(Debug)]
pub(crate) struct SharedView {
    clock: Arc<dyn Clock>,
    view: Mutex<View>,
    changes: watch::Sender<LeaseState>,
}

#[derive(Debug)]
struct View {
    validity: Validity,
    /// How long before expiry the holder gets a stop notice.
    notice: Duration,
    /// When `max_hold` expires.
    hold_ends: Option<Moment>,
    /// The state at the last read.
    state: LeaseState,
}

impl View {
    fn state(&self, now: &Reading) -> LeaseState {
        let is_hold_over = self.hold_ends.is_some_and(|end| end.has_come(now));
        let state = self.validity.state(now);
        match state.remaining() {
            _ if !self.state.may_act() => self.state,
            Err(_) if is_hold_over => LeaseState::Lost { reason: LostReason::MaxHold },
            Ok(remaining)
                if self.state.should_stop() || is_hold_over || remaining <= self.notice =>
            {
                LeaseState::Stopping { remaining }
            }
            _ => state,
        }
    }
}

impl SharedView {
    pub(crate) fn new(clock: Arc<dyn Clock>, validity: Validity, notice: Duration) -> Self {
        let state = validity.state(&clock.read());
        let view = Mutex::new(View { validity, notice, hold_ends: None, state });
        Self { clock, view, changes: watch::Sender::new(state) }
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
            view.validity = validity;
        }
        self.refresh_state(&mut view).may_act()
    }

    /// Marks the lease as lost. If it was already lost, keeps and returns the first reason.
    pub(crate) fn mark_lost(&self, reason: LostReason) -> Option<LostReason> {
        let mut view = self.view.lock();
        let earlier = self.refresh_state(&mut view).remaining().err();
        self.announce(&mut view, LeaseState::Lost { reason: earlier.unwrap_or(reason) });
        earlier
    }

    pub(crate) fn give_notice(&self) {
        let mut view = self.view.lock();
        view.notice = Duration::MAX;
        self.refresh_state(&mut view);
    }

    /// Sets the moment at which the holder gets a stop notice, even if renewals succeed.
    pub(crate) fn hold_until(&self, end: Moment) {
        self.view.lock().hold_ends = Some(end);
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
        self.announce(view, view.state(&self.clock.read()));
        view.state
    }

    fn announce(&self, view: &mut View, state: LeaseState) {
        if std::mem::replace(&mut view.state, state).differs_in_kind(&state) {
            self.changes.send_replace(state);
        }
    }
}

#[cfg(test)]
mod tests {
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
        (Arc::clone(&clock), SharedView::new(clock, validity, TTL / 10))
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
