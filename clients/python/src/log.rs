//! Passes the warnings of the library's shard workers from `tracing` to Python's log.
//!
//! The warnings are queued, because Rust's threads must not call Python.

use std::cell::OnceCell;
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// A call's pending warnings for Python's log. Only threads with the GIL lock it.
pub(crate) type Warnings = Arc<Mutex<Vec<String>>>;

/// Further warnings are dropped until Python has read the queue.
const QUEUE_LENGTH_MAX: usize = 4096;

thread_local! {
    /// Not global, because a forked child must not use the queue of its parent.
    static LOG: OnceCell<Log> = const { OnceCell::new() };
}

/// A bounded queue of warnings.
#[derive(Clone, Default)]
pub(crate) struct Log(watch::Sender<Vec<String>>);

impl Log {
    /// Collects the warnings of the calling thread from now on.
    pub(crate) fn collect(self) {
        LOG.with(|log| _ = log.get_or_init(|| self));
    }

    pub(crate) fn push(&self, warning: String) {
        self.0.send_modify(|queue| {
            queue.push(warning);
            queue.truncate(QUEUE_LENGTH_MAX);
        });
    }

    pub(crate) fn move_to(&self, warnings: &Warnings) {
        self.0.send_if_modified(|queue| {
            warnings.lock().append(queue);
            false
        });
    }

    /// Moves each warning into `warnings` as soon as it arrives.
    pub(crate) async fn forward(&self, warnings: &Warnings) -> Infallible {
        let mut queue = self.0.subscribe();
        loop {
            self.move_to(warnings);
            queue.changed().await.expect("the log is the sender");
        }
    }
}

/// Installs the global subscriber. Other extension modules have their own copies of `tracing`.
pub(crate) fn subscribe() {
    // This fails only at a second import, which can use the first subscriber.
    _ = tracing::subscriber::set_global_default(Collector);
}

struct Collector;

impl Subscriber for Collector {
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("leasehold_client::recipes::shards")
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => text.insert_str(0, &format!("{value:?}")),
            name => text += &format!(" {name}={value:?}"),
        });
        LOG.with(|log| log.get().map(|log| log.push(text)));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
