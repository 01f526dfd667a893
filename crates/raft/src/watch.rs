//! A watch channel: holds one value and notifies its receivers of changes.
//!
//! With tokio's own watch channel, a simulated run would not be deterministic, because tokio wakes
//! the receivers in random order. This one wakes them in the order in which they began to wait.

use std::ops::Deref;
use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;

/// The sender is gone, so the value cannot change any more.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value cannot change any more, because its sender is gone")]
pub struct WatchClosed;

#[derive(Debug)]
struct Channel<T> {
    state: RwLock<State<T>>,
    changes: Notify,
}

#[derive(Debug)]
struct State<T> {
    value: T,
    version: u64,
    is_closed: bool,
}

/// The sending half of a watch channel.
#[derive(Debug)]
pub struct Publisher<T>(Arc<Channel<T>>);

/// The receiving half of a watch channel. Each clone remembers which change it has seen last.
#[derive(Clone, Debug)]
pub struct Subscriber<T> {
    channel: Arc<Channel<T>>,
    seen: u64,
}

/// Creates a watch channel with an initial value.
pub fn watch_channel<T>(value: T) -> (Publisher<T>, Subscriber<T>) {
    let state = RwLock::new(State { value, version: 0, is_closed: false });
    let channel = Arc::new(Channel { state, changes: Notify::new() });
    (Publisher(channel.clone()), Subscriber { channel, seen: 0 })
}

impl<T> Publisher<T> {
    /// A new receiver, which has seen the current value.
    pub fn subscribe(&self) -> Subscriber<T> {
        Subscriber { channel: self.0.clone(), seen: self.0.state.read().version }
    }

    /// Whether all receivers were dropped.
    pub fn is_closed(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// Replaces the value and wakes the receivers.
    pub fn send_replace(&self, value: T) {
        self.send_if_modified(|current| {
            *current = value;
            true
        });
    }

    /// Lets `change` modify the value. Wakes the receivers only if it returns true.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) {
        let mut state = self.0.state.write();
        if change(&mut state.value) {
            state.version += 1;
            drop(state);
            self.0.changes.notify_waiters();
        }
    }

    /// The current value. Drop the guard soon, because it blocks the sender.
    pub(crate) fn borrow(&self) -> impl Deref<Target = T> {
        RwLockReadGuard::map(self.0.state.read(), |state| &state.value)
    }
}

impl<T> Drop for Publisher<T> {
    fn drop(&mut self) {
        self.0.state.write().is_closed = true;
        self.0.changes.notify_waiters();
    }
}

impl<T> Subscriber<T> {
    /// The current value. Drop the guard soon, because it blocks the sender.
    pub fn borrow(&self) -> impl Deref<Target = T> {
        RwLockReadGuard::map(self.channel.state.read(), |state| &state.value)
    }

    /// Like [`Subscriber::borrow`], but [`Subscriber::changed`] then waits for a newer value.
    pub fn borrow_and_update(&mut self) -> impl Deref<Target = T> {
        let state = self.channel.state.read();
        self.seen = state.version;
        RwLockReadGuard::map(state, |state| &state.value)
    }

    /// Waits for a change that this receiver has not seen yet. Cancel safe.
    pub async fn changed(&mut self) -> Result<(), WatchClosed> {
        loop {
            // Created before the check, so that a change after the check ends the wait.
            let change = self.channel.changes.notified();
            match *self.channel.state.read() {
                State { version, .. } if version != self.seen => {
                    self.seen = version;
                    return Ok(());
                }
                State { is_closed: true, .. } => return Err(WatchClosed),
                State { .. } => {}
            }
            change.await;
        }
    }

    /// Waits until `wanted` returns true for the value, and returns the value.
    pub async fn wait_for(&mut self, wanted: impl Fn(&T) -> bool) -> Result<T, WatchClosed>
    where
        T: Clone,
    {
        loop {
            if let Some(value) = Some(self.borrow_and_update()).filter(|value| wanted(value)) {
                return Ok(value.clone());
            }
            self.changed().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_receiver_sees_each_change_once_even_after_the_sender_is_dropped() {
        let (publisher, mut receiver) = watch_channel(0);
        publisher.send_if_modified(|_| false);
        assert_eq!(receiver.changed().now_or_never(), None);
        let mut late = receiver.clone();
        let mut waiting = Box::pin(receiver.changed());
        assert_eq!((&mut waiting).now_or_never(), None);
        publisher.send_replace(1);
        assert_eq!(waiting.now_or_never(), Some(Ok(())));
        assert_eq!(receiver.changed().now_or_never(), None);
        drop(publisher);
        assert_eq!(receiver.changed().now_or_never(), Some(Err(WatchClosed)));
        assert_eq!(late.changed().now_or_never(), Some(Ok(())));
        assert_eq!(late.wait_for(|value| *value == 1).now_or_never(), Some(Ok(1)));
        assert_eq!(late.wait_for(|value| *value == 2).now_or_never(), Some(Err(WatchClosed)));
    }
}
