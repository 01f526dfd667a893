//! What an engine's commits have changed, for the tasks that advance the counter and prune marks.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use tokio::sync::Notify;

/// Relaxed ordering is enough, because these values only schedule work.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    has_changed: AtomicBool,
    /// How many more high-water marks may be created before the next prune.
    marks_left: AtomicI64,
    prune_due: Notify,
}

impl Activity {
    /// Records a commit that has changed marks or values, or may have.
    pub(crate) fn record(&self, marks_created: u64) {
        self.set_changed();
        if marks_created > 0 {
            self.add_marks_left(-marks_created.cast_signed());
        }
    }

    pub(crate) fn set_changed(&self) {
        self.has_changed.store(true, Ordering::Relaxed);
    }

    /// Whether anything was changed since the last call.
    pub(crate) fn take_changed(&self) -> bool {
        self.has_changed.swap(false, Ordering::Relaxed)
    }

    /// Begins to count marks towards the next prune.
    pub(crate) fn begin_prune(&self) {
        self.marks_left.store(0, Ordering::Relaxed);
    }

    /// Waits until `marks` were created since [`Self::begin_prune`], or a prune is requested.
    pub(crate) async fn wait_for_marks(&self, marks: u64) {
        self.add_marks_left(marks.cast_signed());
        while self.marks_left.load(Ordering::Relaxed) > 0 {
            self.prune_due.notified().await;
        }
    }

    pub(crate) fn request_prune(&self) {
        self.marks_left.store(i64::MIN / 2, Ordering::Relaxed);
        self.prune_due.notify_one();
    }

    fn add_marks_left(&self, marks: i64) {
        if self.marks_left.fetch_add(marks, Ordering::Relaxed) + marks <= 0 {
            self.prune_due.notify_one();
        }
    }
}
