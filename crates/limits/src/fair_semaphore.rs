//! A semaphore with a fair queue: callers take turns, and so do the connections of each
//! address. See [`FairQueue`].

use std::sync::Arc;

use leasehold_types::{Fault, Source};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::fair_queue::{FairQueue, TURN_BYTES};
use crate::limit::Limit;

/// A semaphore with a bounded queue. One caller can fill at most half of the queue.
#[derive(Clone, Debug)]
pub struct FairSemaphore(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    permits: usize,
    is_empty: Notify,
}

#[derive(Debug)]
struct State {
    free: usize,
    waiting: FairQueue<oneshot::Sender<Result<Permit, Fault>>>,
    is_closed: bool,
}

/// A semaphore permit, released on drop.
#[derive(Debug)]
pub struct Permit(Arc<Shared>);

impl FairSemaphore {
    /// A semaphore with `permits` permits. At most `waiting_max` calls can wait for a permit.
    pub fn new(permits: usize, waiting_max: Limit) -> Self {
        let waiting = FairQueue::new(waiting_max, waiting_max.with(usize::MAX));
        let state = Mutex::new(State { free: permits, waiting, is_closed: false });
        Self(Arc::new(Shared { state, permits, is_empty: Notify::new() }))
    }

    /// Waits for a permit.
    ///
    /// # Errors
    /// [`Fault::QueueFull`] if the queue is full, or if the caller has filled its half.
    /// [`Fault::ShuttingDown`] after [`Self::close`].
    pub async fn acquire(&self, source: Source) -> Result<Permit, Fault> {
        let mut displaced = Vec::new();
        let permit = {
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
            pushed.map_err(|(_, full)| full)?;
            permit
        };
        for (waiter, full) in displaced {
            // Fails only if the waiter was dropped.
            let _ = waiter.send(Err(full));
        }
        permit.await.unwrap_or(Err(Fault::ShuttingDown))
    }

    /// Refuses new calls. Waits until all queued calls have been served and all permits are
    /// released.
    pub async fn close(&self) {
        self.0.state.lock().is_closed = true;
        while self.0.state.lock().free < self.0.permits {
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
            // If this waiter was just cancelled, its permit is dropped immediately and goes to the
            // next waiter.
            Some(next) => drop(next.send(Ok(Self(self.0.clone())))),
            None => self.0.is_empty.notify_one(),
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::Caller;

    use super::*;
    use crate::table::READS_WAITING;

    fn source(caller: u64, connection: u64) -> Source {
        Source { caller: Caller::from_number(caller), connection }
    }

    #[tokio::test]
    async fn a_flooding_connection_delays_another_by_only_one_permit() {
        let semaphore = FairSemaphore::new(1, READS_WAITING.with(100));
        let inside = semaphore.acquire(source(1, 1)).await.expect("is free");
        let (entered, mut order) = tokio::sync::mpsc::unbounded_channel();
        for by in [source(1, 1); 50].into_iter().chain([source(1, 2), source(2, 3)]) {
            let (semaphore, entered) = (semaphore.clone(), entered.clone());
            tokio::spawn(async move {
                let permit = semaphore.acquire(by).await.expect("has its place");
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
    async fn one_caller_fills_at_most_half_of_the_wait_queue() {
        let semaphore = FairSemaphore::new(1, READS_WAITING.with(4));
        let _inside = semaphore.acquire(source(1, 1)).await.expect("is free");
        let waiting = |by| {
            let semaphore = semaphore.clone();
            tokio::spawn(async move { semaphore.acquire(by).await.map(drop) })
        };
        let _waiting = [waiting(source(1, 1)), waiting(source(1, 1))];
        tokio::task::yield_now().await;
        assert_eq!(
            semaphore.acquire(source(1, 1)).await.map(drop),
            Err(READS_WAITING.with(4).share().exceeded())
        );
        let other = waiting(source(2, 2));
        tokio::task::yield_now().await;
        assert!(!other.is_finished());
    }

    #[tokio::test]
    async fn a_closed_semaphore_still_serves_queued_waiters() {
        let semaphore = FairSemaphore::new(1, READS_WAITING.with(4));
        let inside = semaphore.acquire(source(1, 1)).await.expect("is free");
        let waiting = tokio::spawn({
            let semaphore = semaphore.clone();
            async move { semaphore.acquire(source(1, 1)).await.map(drop) }
        });
        tokio::task::yield_now().await;
        let mut closing = Box::pin(semaphore.close());
        tokio::select! {
            biased;
            () = &mut closing => panic!("somebody is inside"),
            () = tokio::task::yield_now() => drop(inside),
        }
        closing.await;
        assert_eq!(waiting.await.expect("does not panic"), Ok(()));
        assert_eq!(semaphore.acquire(source(2, 2)).await.map(drop), Err(Fault::ShuttingDown));
    }
}
