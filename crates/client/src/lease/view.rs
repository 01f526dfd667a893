//! The client's view of one lease: until when it is valid, or why it is lost. The background task
//! writes it, the guard reads it.
//!
//! Each read compares the validity with the clock. The first read after the validity has run out
//! marks the lease as lost for good. So nobody sees `Lost` and later `Held`, and no timer has to
//! fire in time.
//!
//! One lock protects the view together with the state that was last announced. It is held only for
//! a short computation.

use std::sync::Arc;

use leasehold_clock::{Clock, Reading};
use leasehold_types::GrantProof;
use parking_lot::{Mutex, MutexGuard};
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
    lost: Option<LostReason>,
    announced: LeaseState,
}

impl View {
    fn state(&self, now: &Reading) -> LeaseState {
        match self.lost {
            Some(reason) => LeaseState::Lost { reason },
            None => self.validity.state(now),
        }
    }
}

impl SharedView {
    pub(crate) fn new(clock: Arc<dyn Clock>, validity: Validity) -> Self {
        let announced = validity.state(&clock.read());
        let view = Mutex::new(View { validity, lost: None, announced });
        Self { clock, view, changes: watch::Sender::new(announced) }
    }

    /// The state of the lease at this moment.
    pub(crate) fn look(&self) -> LeaseState {
        self.settle(self.view.lock())
    }

    /// Sets a new validity. Returns false if the lease is already lost, because the old validity
    /// ran out first.
    pub(crate) fn prove(&self, validity: Validity) -> bool {
        let mut view = self.view.lock();
        // Once the validity has run out, a late renewal must not revive the lease, even if nobody
        // has read its state.
        if view.state(&self.clock.read()).may_act() {
            view.validity = validity;
        }
        self.settle(view).may_act()
    }

    /// Marks the lease as lost. If it was lost before, it keeps its first reason.
    pub(crate) fn lose(&self, reason: LostReason) {
        let mut view = self.view.lock();
        view.lost.get_or_insert(reason);
        self.settle(view);
    }

    /// The moment until which the lease is or was valid.
    pub(crate) fn bound(&self) -> Moment {
        self.view.lock().validity.bound()
    }

    /// The newest proof of the grant.
    pub(crate) fn proof(&self) -> Option<GrantProof> {
        self.view.lock().validity.proof()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<LeaseState> {
        self.changes.subscribe()
    }

    fn settle(&self, mut view: MutexGuard<'_, View>) -> LeaseState {
        let state = view.state(&self.clock.read());
        if let LeaseState::Lost { reason } = state {
            view.lost = Some(reason);
        }
        if view.announced.differs_in_kind(&state) {
            view.announced = state;
            self.changes.send_replace(state);
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        (Arc::clone(&clock), SharedView::new(clock, validity))
    }

    #[test]
    fn whoever_looks_after_the_bound_makes_the_loss_final() {
        let (clock, view) = shared_view();
        clock.advance(TTL);
        assert_eq!(view.look(), LeaseState::Lost { reason: LostReason::BoundPassed });
        assert!(!view.prove(Validity::proven(clock.read(), TTL, TTL)));
        assert!(!view.look().may_act());
    }

    #[test]
    fn a_proof_that_comes_after_the_bound_is_too_late_even_if_nobody_looked() {
        let (clock, view) = shared_view();
        clock.advance(TTL);
        assert!(!view.prove(Validity::proven(clock.read(), TTL, TTL)));
        assert!(!view.look().may_act());
    }

    #[test]
    fn the_first_reason_stays() {
        let (clock, view) = shared_view();
        view.lose(LostReason::Released);
        clock.advance(TTL);
        view.lose(LostReason::NotHolder);
        assert_eq!(view.look(), LeaseState::Lost { reason: LostReason::Released });
    }

    #[test]
    fn each_change_of_kind_is_announced_once() {
        let (clock, view) = shared_view();
        let mut changes = view.changes();
        view.look();
        assert!(!changes.has_changed().expect("open"));
        clock.advance(TTL / 2);
        view.look();
        view.look();
        assert!(matches!(*changes.borrow_and_update(), LeaseState::Uncertain { .. }));
        assert!(view.prove(Validity::proven(clock.read(), TTL, TTL)));
        assert!(matches!(*changes.borrow_and_update(), LeaseState::Held { .. }));
        view.look();
        assert!(!changes.has_changed().expect("open"));
    }
}
