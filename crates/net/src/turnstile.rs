//! A semaphore with a fair queue: client addresses take turns, and so do the connections of each
//! address. See [`Turns`].

use std::sync::Arc;

use leasehold_types::{Fault, Source};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tonic::Response;

use crate::call::CallInfo;
use crate::turns::{Room, TURN_BYTES, Turns};

/// A semaphore with a bounded queue. One client address can fill at most half of the queue.
#[derive(Clone, Debug)]
pub struct Turnstile(Arc<Gate>);

#[derive(Debug)]
struct Gate {
    state: Mutex<State>,
    places: usize,
    is_empty: Notify,
}

#[derive(Debug)]
struct State {
    free: usize,
    waiting: Turns<oneshot::Sender<Permit>>,
    is_closed: bool,
}

/// A permit of the semaphore, given back when this is dropped.
#[derive(Debug)]
pub struct Permit(Arc<Gate>);

impl Permit {
    /// A response that keeps the permit until HTTP/2 begins to send it. For large answers, because
    /// they take much memory.
    pub fn respond<T>(self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        // In an `Arc`, because extensions must be cloneable.
        response.extensions_mut().insert(Arc::new(self));
        response
    }
}

impl Turnstile {
    /// A semaphore with `places` permits. At most `waiting_max` calls can wait for a permit.
    pub fn new(places: usize, waiting_max: usize) -> Self {
        let waiting = Turns::new(Room { jobs: waiting_max, bytes: usize::MAX });
        let state = Mutex::new(State { free: places, waiting, is_closed: false });
        Self(Arc::new(Gate { state, places, is_empty: Notify::new() }))
    }

    /// Waits for a permit.
    ///
    /// # Errors
    /// [`Fault::QueueFull`] if the queue is full, or the half that one client address can fill.
    /// [`Fault::ShuttingDown`] after [`Self::close`].
    pub async fn enter(&self, source: Source) -> Result<Permit, Fault> {
        // Waiters that were removed from the full queue to make room for this one. Dropping their
        // senders makes them fail with `QUEUE_FULL`, and must happen after the lock is released.
        let mut displaced = Vec::new();
        let (permit, full) = {
            let mut state = self.0.state.lock();
            if state.is_closed {
                return Err(Fault::ShuttingDown);
            }
            if state.free > 0 {
                state.free -= 1;
                return Ok(Permit(self.0.clone()));
            }
            let (sender, permit) = oneshot::channel();
            let pushed = state.waiting.push(source, TURN_BYTES, sender, &mut displaced);
            let full = Fault::QueueFull { limit: state.waiting.limit() as u64 };
            pushed.map_err(|_| full.clone())?;
            (permit, full)
        };
        drop(displaced);
        permit.await.map_err(|_| full)
    }

    /// Like [`Self::enter`], for a call with a large answer. Also waits until the client has read
    /// earlier answers of its connection, because answers that nobody reads are wasted work.
    ///
    /// # Errors
    /// As [`Self::enter`].
    pub async fn enter_to_answer(&self, call: &CallInfo) -> Result<Permit, Fault> {
        let Some(call) = &call.0 else { return self.enter(Source::NODE).await };
        loop {
            let permit = self.enter(call.place.source).await?;
            if !call.place.has_much_unread() {
                return Ok(permit);
            }
            drop(permit);
            call.place.until_read().await;
        }
    }

    /// Refuses new calls. Waits until the calls that are already in the queue have had their
    /// permits, and all permits were given back.
    pub async fn close(&self) {
        self.0.state.lock().is_closed = true;
        while self.0.state.lock().free < self.0.places {
            self.0.is_empty.notified().await;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let next = {
            let mut state = self.0.state.lock();
            let next =
                std::iter::from_fn(|| state.waiting.take_next()).find(|one| !one.is_closed());
            if next.is_none() {
                state.free += 1;
            }
            next
        };
        match next {
            // If this waiter has just gone, its permit is dropped at once and goes to the next
            // waiter.
            Some(next) => drop(next.send(Self(self.0.clone()))),
            None => self.0.is_empty.notify_one(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leasehold_types::Caller;
    use tokio::time::timeout;

    use super::*;
    use crate::call::OpenCall;
    use crate::place::{Holding as _, Places};

    fn source(caller: u64, connection: u64) -> Source {
        Source { caller: Caller::from_number(caller), connection }
    }

    #[tokio::test]
    async fn a_flood_on_one_connection_lets_another_in_after_one_of_its_own() {
        let turnstile = Turnstile::new(1, 100);
        let inside = turnstile.enter(source(1, 1)).await.expect("is free");
        let (entered, mut order) = tokio::sync::mpsc::unbounded_channel();
        for by in [source(1, 1); 50].into_iter().chain([source(1, 2), source(2, 3)]) {
            let (turnstile, entered) = (turnstile.clone(), entered.clone());
            tokio::spawn(async move {
                let permit = turnstile.enter(by).await.expect("has its place");
                entered.send(by).expect("the test listens");
                drop(permit);
            });
            tokio::task::yield_now().await;
        }
        drop(inside);
        let mut first = Vec::new();
        for _ in 0..4 {
            first.push(order.recv().await.expect("they enter").connection);
        }
        assert_eq!(first, [1, 3, 2, 1]);
    }

    #[tokio::test]
    async fn one_caller_fills_half_of_the_waiting_room() {
        let turnstile = Turnstile::new(1, 4);
        let _inside = turnstile.enter(source(1, 1)).await.expect("is free");
        let waiting = |by| {
            let turnstile = turnstile.clone();
            tokio::spawn(async move { turnstile.enter(by).await.map(drop) })
        };
        let _waiting = [waiting(source(1, 1)), waiting(source(1, 1))];
        tokio::task::yield_now().await;
        assert_eq!(
            turnstile.enter(source(1, 1)).await.map(drop),
            Err(Fault::QueueFull { limit: 2 })
        );
        let other = waiting(source(2, 2));
        tokio::task::yield_now().await;
        assert!(!other.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_answer_is_made_once_earlier_ones_were_read_and_unread_ones_end_one_by_one() {
        let place = Places::new(2).take(source(1, 1)).expect("a place");
        let unread = [OpenCall::new(&place), OpenCall::new(&place)];
        let answers = unread.each_ref().map(|call| call.hold_answer(3 << 20).expect("room"));
        let next = CallInfo(Some(OpenCall::new(&place).clone()));
        let turnstile = Turnstile::new(1, 4);
        let seconds = Duration::from_secs;
        let entered = timeout(seconds(4), turnstile.enter_to_answer(&next)).await;
        assert!(entered.is_err(), "6 MiB are unread");
        let ended = || unread.iter().filter(|call| call.is_ended()).count();
        assert_eq!(ended(), 0);
        assert!(timeout(seconds(9), turnstile.enter_to_answer(&next)).await.is_err());
        assert_eq!(ended(), 1);
        drop(answers);
        assert!(turnstile.enter_to_answer(&next).await.is_ok());
    }

    #[tokio::test]
    async fn a_closed_turnstile_lets_those_out_who_had_a_place() {
        let turnstile = Turnstile::new(1, 4);
        let inside = turnstile.enter(source(1, 1)).await.expect("is free");
        let waiting = tokio::spawn({
            let turnstile = turnstile.clone();
            async move { turnstile.enter(source(1, 1)).await.map(drop) }
        });
        tokio::task::yield_now().await;
        let mut closing = Box::pin(turnstile.close());
        tokio::select! {
            biased;
            () = &mut closing => panic!("somebody is inside"),
            () = tokio::task::yield_now() => drop(inside),
        }
        closing.await;
        assert_eq!(waiting.await.expect("does not panic"), Ok(()));
        assert_eq!(turnstile.enter(source(2, 2)).await.map(drop), Err(Fault::ShuttingDown));
    }
}
