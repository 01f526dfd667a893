//! A watch channel: holds one value and notifies its receivers of changes.
//!
//! It wraps the channel that the [`AsyncRuntime`] provides. With tokio's own channel, a simulated
//! run could not be repeated, because tokio wakes the receivers in random order.

use std::fmt;

use openraft_rt::AsyncRuntime;
use openraft_rt::watch::{Watch, WatchReceiver, WatchSender};
use parking_lot::Mutex;

type Sender<RT, T> = <<RT as AsyncRuntime>::Watch as Watch>::Sender<T>;
type Receiver<RT, T> = <<RT as AsyncRuntime>::Watch as Watch>::Receiver<T>;
type Ref<'a, RT, T> = <<RT as AsyncRuntime>::Watch as Watch>::Ref<'a, T>;

/// The sender is gone, so the value cannot change any more.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value cannot change any more, because its sender is gone")]
pub struct Unchanging;

/// The sending half of a watch channel.
pub(crate) struct Changing<RT: AsyncRuntime, T: Send + Sync> {
    /// In a mutex, because not every runtime's sender is `Sync`.
    sender: Mutex<Sender<RT, T>>,
    watched: Watched<RT, T>,
}

/// The receiving half of a watch channel. Each clone remembers which change it has seen last.
pub struct Watched<RT: AsyncRuntime, T: Send + Sync>(Receiver<RT, T>);

/// Creates a watch channel with an initial value.
pub(crate) fn watched<RT: AsyncRuntime, T: Send + Sync>(
    first: T,
) -> (Changing<RT, T>, Watched<RT, T>) {
    let (sender, receiver) = RT::Watch::channel(first);
    let watched = Watched(receiver);
    (Changing { sender: Mutex::new(sender), watched: watched.clone() }, watched)
}

impl<RT: AsyncRuntime, T: Send + Sync> Changing<RT, T> {
    /// Replaces the value and wakes the receivers.
    pub(crate) fn send_replace(&self, value: T) {
        self.send_if_modified(|current| {
            *current = value;
            true
        });
    }

    /// Lets `change` modify the value. Wakes the receivers only if it returns true.
    pub(crate) fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) {
        self.sender.lock().send_if_modified(change);
    }

    /// The current value. Drop the guard soon, because it blocks the sender.
    pub(crate) fn borrow(&self) -> Ref<'_, RT, T> {
        self.watched.borrow()
    }
}

impl<RT: AsyncRuntime, T: Send + Sync> Watched<RT, T> {
    /// The current value. Drop the guard soon, because it blocks the sender.
    pub fn borrow(&self) -> Ref<'_, RT, T> {
        self.0.borrow_watched()
    }

    /// Like [`Watched::borrow`], but marks the value as seen, so that [`Watched::changed`] waits
    /// for a newer one.
    pub fn borrow_and_update(&mut self) -> Ref<'_, RT, T> {
        self.0.borrow_and_update()
    }

    /// Waits for a change that this receiver has not seen yet.
    ///
    /// # Errors
    /// [`Unchanging`] if the sender is gone.
    pub async fn changed(&mut self) -> Result<(), Unchanging> {
        self.0.changed().await.map_err(|_| Unchanging)
    }

    /// Waits until `wished` returns true for the value, and returns the value.
    ///
    /// # Errors
    /// [`Unchanging`] if the sender is gone.
    pub async fn wait_for(&mut self, wished: impl Fn(&T) -> bool) -> Result<T, Unchanging>
    where
        T: Clone,
    {
        loop {
            {
                let value = self.borrow_and_update();
                if wished(&value) {
                    return Ok(value.clone());
                }
            }
            self.changed().await?;
        }
    }
}

// Written by hand, because a derive would require `RT: Clone`.
impl<RT: AsyncRuntime, T: Send + Sync> Clone for Watched<RT, T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<RT: AsyncRuntime, T: Send + Sync + fmt::Debug> fmt::Debug for Changing<RT, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Changing").field(&*self.borrow()).finish()
    }
}

impl<RT: AsyncRuntime, T: Send + Sync + fmt::Debug> fmt::Debug for Watched<RT, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Watched").field(&*self.borrow()).finish()
    }
}
