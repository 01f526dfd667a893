//! A one-way switch that stops the store after a fatal fault, and keeps the reason.

use std::sync::Arc;

use leasehold_types::Fault;
use tokio::sync::watch;

/// The switch. Once closed, it stays closed until the process ends.
#[derive(Clone, Debug)]
pub(crate) struct Latch {
    why: Arc<watch::Sender<Option<String>>>,
}

impl Latch {
    pub(crate) fn new() -> Self {
        Self { why: Arc::new(watch::Sender::new(None)) }
    }

    /// Closes the latch. Only the first reason is kept.
    pub(crate) fn close(&self, why: String) {
        self.why.send_if_modified(|kept| {
            let first = kept.is_none();
            if first {
                *kept = Some(why);
            }
            first
        });
    }

    /// The fault that every request gets after the latch was closed; `None` before.
    pub(crate) fn fault(&self) -> Option<Fault> {
        self.why.borrow().clone().map(|why| Fault::Storage { why })
    }

    /// Waits until the latch closes, and returns the reason.
    pub(crate) async fn closed(&self) -> String {
        let mut watched = self.why.subscribe();
        let why = watched.wait_for(Option::is_some).await.map(|why| why.clone());
        why.ok().flatten().expect("the latch keeps the sender alive, and waited for a reason")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_reason_stays() {
        let latch = Latch::new();
        assert_eq!(latch.fault(), None);
        latch.close("first".into());
        latch.close("second".into());
        assert_eq!(latch.closed().await, "first");
        assert_eq!(latch.fault(), Some(Fault::Storage { why: "first".into() }));
    }
}
