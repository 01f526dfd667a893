//! Tokio's watch channel with a repeatable wake-up order.
//!
//! Tokio wakes the receivers in random order, and only an unstable API seeds that order. So these
//! receivers wait for a [`Notify`], which wakes them in the order in which they began to wait.

use std::sync::Arc;

use futures_util::FutureExt;
use openraft_rt::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft_rt::{OptionalSend, OptionalSync};
use tokio::sync::{Notify, watch};

/// The watch channel of the runtime.
#[derive(Debug)]
pub struct OrderedWatch;

/// The sending half.
#[derive(Clone, Debug)]
pub struct Sender<S>(S, Arc<Notify>);

/// The receiving half.
#[derive(Clone, Debug)]
pub struct Receiver<R>(R, Arc<Notify>);

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<watch::Sender<T>>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<watch::Receiver<T>>;
    type Ref<'a, T: OptionalSend + 'a> = watch::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        let sender = Sender(watch::Sender::new(value), Arc::default());
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: Send + Sync> WatchSender<OrderedWatch, T> for Sender<watch::Sender<T>> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.0.send(value).map_err(|unsent| SendError(unsent.0))?;
        self.1.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = self.0.send_if_modified(modify);
        if is_modified {
            self.1.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.0.borrow()
    }

    fn subscribe(&self) -> Receiver<watch::Receiver<T>> {
        Receiver(self.0.subscribe(), self.1.clone())
    }
}

impl<S> Drop for Sender<S> {
    fn drop(&mut self) {
        self.1.notify_waiters();
    }
}

impl<T: Send + Sync> WatchReceiver<OrderedWatch, T> for Receiver<watch::Receiver<T>> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            if let Some(changed) = self.0.changed().now_or_never() {
                return changed.map_err(|_| RecvError(()));
            }
            // No change can come between the check and the wait, because there is only one thread.
            self.1.notified().await;
        }
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.0.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.0.borrow_and_update()
    }
}
