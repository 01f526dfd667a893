//! A queue that passes the library's log records from `tracing` to `leasehold_client/_log.py`.
//!
//! The records are queued, because Rust's threads must not call Python. The queue uses the locks of
//! the standard library, because `parking_lot` keeps waiting threads in a global table, which a
//! forked child would inherit.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, SystemTime};
use std::{iter, mem};

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{self, Attributes, Id};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::call::NO_PANIC;
use crate::process::{Local, this_process};

/// Limits the memory if a log handler hangs. Further records are dropped and counted.
const QUEUE_LENGTH_MAX: usize = 1_000_000;

/// Python's level, the text, and the Unix time in seconds.
type Record = (u8, String, f64);

fn record(level: Level, text: String) -> Record {
    let level = match level {
        Level::ERROR => 40,
        Level::WARN => 30,
        _ => 20,
    };
    (level, text, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64())
}

/// A linked list with one queue for this process and for each process from which it was forked. Any
/// thread can search it without a lock, which a fork could copy while it is held. Only threads with
/// the GIL extend it.
static QUEUES: OnceLock<Box<Queue>> = OnceLock::new();

#[derive(Default)]
struct Queue {
    owner: (u32, u32),
    next: OnceLock<Box<Self>>,
    state: Mutex<State>,
    changed: Condvar,
}

impl Queue {
    fn all() -> impl Iterator<Item = &'static Self> {
        iter::successors(QUEUES.get(), |queue| queue.next.get()).map(Box::as_ref)
    }

    fn of_this_process() -> Option<&'static Self> {
        Self::all().find(|queue| queue.owner == this_process())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(NO_PANIC)
    }

    fn push(&self, record: Record) {
        let mut state = self.lock();
        if state.is_written() {
            state.first_flush = None;
        }
        if state.records.len() < QUEUE_LENGTH_MAX {
            state.records.push_back(record);
        } else {
            state.dropped += 1;
        }
        self.changed.notify_all();
    }

    fn wait_until(&self, seconds: f64, is_reached: fn(&State) -> bool) {
        let limit = Duration::from_secs_f64(seconds);
        let waited = self.changed.wait_timeout_while(self.lock(), limit, |it| !is_reached(it));
        drop(waited.expect(NO_PANIC));
    }
}

#[derive(Default)]
struct State {
    records: VecDeque<Record>,
    dropped: u64,
    /// Whether the writer thread has taken a record, and has not asked for the next one.
    is_writing: bool,
    /// Whether the writer thread gets no more records.
    is_stopped: bool,
    /// When the first flush of the current backlog began.
    first_flush: Option<Instant>,
}

impl State {
    fn is_written(&self) -> bool {
        self.records.is_empty() && !self.is_writing
    }

    fn take(&mut self) -> Option<Record> {
        match mem::take(&mut self.dropped) {
            0 => self.records.pop_front(),
            count => {
                let text = format!("{count} log records were dropped, because a handler is slow");
                Some(record(Level::ERROR, text))
            }
        }
    }
}

/// The queue of this process. Records are discarded until the first `Log` is created.
#[pyclass(frozen)]
pub(crate) struct Log(Local<&'static Queue>);

#[pymethods]
impl Log {
    #[new]
    fn new() -> Self {
        Self(Local::new(Queue::of_this_process().unwrap_or_else(|| {
            let end = Queue::all().last().map_or(&QUEUES, |last| &last.next);
            end.get_or_init(|| Box::new(Queue { owner: this_process(), ..Queue::default() }))
        })))
    }

    /// Takes the next record, if there is one.
    fn take(&self) -> Option<Record> {
        self.0.own()?.lock().take()
    }

    /// For the writer thread: reports that it has written its record, and waits for the next one.
    fn wait_for_record(&self, py: Python<'_>) -> PyResult<Record> {
        let queue = *self.0.get()?;
        Ok(py.detach(|| {
            let mut state = queue.lock();
            state.is_writing = false;
            queue.changed.notify_all();
            loop {
                if !state.is_stopped
                    && let Some(record) = state.take()
                {
                    state.is_writing = true;
                    return record;
                }
                state = queue.changed.wait(state).expect(NO_PANIC);
            }
        }))
    }

    /// Returns for how many seconds a flush may wait, or 0 if all records are written. All flushes
    /// of one backlog share the limit, so that a slow handler cannot delay each of many leases.
    fn begin_flush(&self, limit: f64) -> f64 {
        let state = self.0.own().map(|queue| queue.lock());
        state.filter(|state| !state.is_written()).map_or(0.0, |mut state| {
            let first = state.first_flush.get_or_insert_with(Instant::now);
            (limit - first.elapsed().as_secs_f64()).max(0.0)
        })
    }

    fn wait_until_written(&self, py: Python<'_>, seconds: f64) -> PyResult<()> {
        let queue = *self.0.get()?;
        py.detach(|| queue.wait_until(seconds, State::is_written));
        Ok(())
    }

    /// Blocks the writer thread forever. Waits until it has written its current record.
    fn stop_writer(&self, py: Python<'_>, seconds: f64) -> PyResult<()> {
        let queue = *self.0.get()?;
        queue.lock().is_stopped = true;
        py.detach(|| queue.wait_until(seconds, |state| !state.is_writing));
        Ok(())
    }
}

/// Installs the global subscriber. Other extension modules have their own copies of `tracing`.
pub(crate) fn subscribe() {
    // This fails only at a second import, which can use the first subscriber.
    _ = tracing::subscriber::set_global_default(Collector);
}

/// Quotes a name or another value if it could be mistaken for further fields of a log line.
#[pyfunction]
pub(crate) fn quote(value: &str) -> String {
    let is_special = |c: char| c.is_whitespace() || c.is_control() || "=\"\\".contains(c);
    if value.contains(is_special) { format!("{value:?}") } else { value.to_owned() }
}

/// The message of a record, followed by its fields.
struct Line(String);

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.0.insert_str(0, value),
            name => self.0 += &format!(" {name}={}", quote(value)),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

struct Collector;

impl Subscriber for Collector {
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("leasehold_")
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(String::new());
        event.record(&mut line);
        if let Some(queue) = Queue::of_this_process() {
            queue.push(record(*event.metadata().level(), line.0));
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
