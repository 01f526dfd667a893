//! A bounded queue of lines for stderr, and the thread that writes them.
//!
//! A write to stderr can fail (full disk, closed pipe) or block forever (a pipe whose reader has
//! stopped). Only the writer thread is affected. It counts the lines that are lost, and logs the
//! count when writing works again.

use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, poll};

/// Capacity of the queue, in bytes. Lines that do not fit are lost. This is enough for 10,000
/// leases that expire together.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// How long a flush waits for the queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of this process. Before [`start`], lines are written directly.
static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Writes a human-readable line to stderr. Never fails, and never blocks once the log was started.
pub fn say(line: &str) {
    match QUEUE.get() {
        Some(queue) => queue.push(format!("{line}\n").as_bytes()),
        // If stderr is closed, there is nowhere to report it.
        None => drop(writeln!(io::stderr().lock(), "{line}")),
    }
}

/// Waits up to 1 s for the queued lines, so that they appear before the output that follows on
/// stdout or from another process. While stderr stays blocked, only the first call waits.
pub fn flush_stderr() {
    if let Some(queue) = QUEUE.get() {
        queue.flush_unless_blocked(FLUSH_TIMEOUT);
    }
}

/// The number of lines that were lost since the start of the process.
pub(crate) fn lines_lost() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.0.state.lock().lost)
}

/// A guard for `main`: when dropped, it waits up to 1 s for the queued lines to be written. Without
/// it they are lost at the exit.
#[derive(Debug)]
pub struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        if let Some(queue) = QUEUE.get() {
            queue.flush(FLUSH_TIMEOUT);
        }
    }
}

/// Starts the writer thread, once for each process. The thread calls `idle` before it waits for
/// lines. `idle` returns how long the thread may wait until the next call.
pub(crate) fn start(idle: impl FnMut() -> Option<Duration> + Send + 'static) -> io::Result<Queue> {
    if let Some(queue) = QUEUE.get() {
        return Ok(queue.clone());
    }
    let queue = Queue::start(Stderr, idle)?;
    Ok(QUEUE.get_or_init(|| queue).clone())
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Queue(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    lines: Vec<u8>,
    /// The thread has taken lines that are not written yet.
    writing: bool,
    /// A flush has timed out, and the thread has not finished a write since.
    blocked: bool,
    /// Lines lost since the start of the process.
    lost: u64,
}

impl Queue {
    pub(crate) fn start(
        sink: impl Write + Send + 'static,
        idle: impl FnMut() -> Option<Duration> + Send + 'static,
    ) -> io::Result<Self> {
        let queue = Self::default();
        let output = Output { sink, torn: false };
        let writer = queue.clone();
        thread::Builder::new()
            .name("leasehold-stderr".to_owned())
            .spawn(move || writer.write_all(output, idle))?;
        Ok(queue)
    }

    /// Queues whole lines. If they do not fit, they are lost.
    pub(crate) fn push(&self, lines: &[u8]) {
        let mut state = self.0.state.lock();
        if state.lines.len() + lines.len() > QUEUED_BYTES_MAX {
            state.lost += count(lines);
        } else {
            state.lines.extend_from_slice(lines);
            // Unlocks first, because `parking_lot` would otherwise hand the lock to the sleeping
            // writer. On a busy machine, each line would then wait until the writer is scheduled.
            drop(state);
            self.0.changed.notify_all();
        }
    }

    fn flush(&self, timeout: Duration) {
        let unfinished = |state: &mut State| state.writing || !state.lines.is_empty();
        let mut state = self.0.state.lock();
        state.blocked = self.0.changed.wait_while_for(&mut state, unfinished, timeout).timed_out();
    }

    fn flush_unless_blocked(&self, timeout: Duration) {
        let blocked = self.0.state.lock().blocked;
        if !blocked {
            self.flush(timeout);
        }
    }

    /// The loop of the writer thread.
    fn write_all(
        &self,
        mut output: Output<impl Write>,
        mut idle: impl FnMut() -> Option<Duration>,
    ) {
        let mut reported = 0;
        loop {
            let lines = self.take(idle());
            if lines.is_empty() {
                continue;
            }
            let lost_now = output.write(&lines);
            let mut state = self.0.state.lock();
            state.writing = false;
            state.blocked = false;
            state.lost += lost_now;
            let lost = state.lost;
            drop(state);
            self.0.changed.notify_all();
            if lost_now == 0 && lost > reported {
                reported = lost;
                tracing::warn!(
                    lost_since_start = lost,
                    "log lines were lost, because stderr failed or was too slow"
                );
            }
        }
    }

    /// Takes all queued lines. If there are none, waits for some, at most for `timeout`.
    fn take(&self, timeout: Option<Duration>) -> Vec<u8> {
        let empty = |state: &mut State| state.lines.is_empty();
        let mut state = self.0.state.lock();
        self.0.changed.wait_while_for(&mut state, empty, timeout.unwrap_or(Duration::MAX));
        state.writing = !state.lines.is_empty();
        std::mem::take(&mut state.lines)
    }
}

/// The formatter of `tracing` writes to the queue, with one call for each line.
impl Write for Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Output<W> {
    sink: W,
    /// The last write ended in the middle of a line.
    torn: bool,
}

impl<W: Write> Output<W> {
    /// Writes lines, and returns how many of them are lost.
    fn write(&mut self, lines: &[u8]) -> u64 {
        if self.torn && self.write_bytes(b"\n") == 0 {
            return count(lines);
        }
        let written = self.write_bytes(lines);
        self.torn = written > 0 && lines[written - 1] != b'\n';
        count(&lines[written..])
    }

    /// Returns how many bytes were written before an error.
    fn write_bytes(&mut self, bytes: &[u8]) -> usize {
        let mut written = 0;
        while written < bytes.len() {
            match self.sink.write(&bytes[written..]) {
                Ok(0) => break,
                Ok(more) => written += more,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        written
    }
}

fn count(lines: &[u8]) -> u64 {
    lines.iter().filter(|byte| **byte == b'\n').count() as u64
}

/// Writes directly to the file descriptor, because a blocked write to `io::stderr()` would hold its
/// lock.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let stderr = rustix::stdio::stderr();
        loop {
            match rustix::io::write(stderr, bytes) {
                // The parent process has made stderr non-blocking, so wait until it accepts data.
                Err(rustix::io::Errno::AGAIN) => {
                    poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], None)?;
                }
                written => return Ok(written?),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Passes each write to the test, which decides the result.
    struct ScriptedWriter {
        writes: mpsc::Sender<String>,
        answers: mpsc::Receiver<io::Result<usize>>,
    }

    impl Write for ScriptedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.writes
                .send(String::from_utf8_lossy(bytes).into_owned())
                .map_err(io::Error::other)?;
            self.answers.recv().map_err(io::Error::other)?
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn scripted_queue() -> (Queue, mpsc::Receiver<String>, mpsc::Sender<io::Result<usize>>) {
        let ((writes, written), (answer, answers)) = (mpsc::channel(), mpsc::channel());
        let queue =
            Queue::start(ScriptedWriter { writes, answers }, || None).expect("a thread starts");
        (queue, written, answer)
    }

    #[test]
    fn logging_does_not_block_on_stderr_and_counts_dropped_lines() {
        let (queue, written, answer) = scripted_queue();
        queue.push(b"first\n");
        assert_eq!(written.recv().expect("the thread writes"), "first\n");
        let line = [b"x".repeat(999), b"\n".to_vec()].concat();
        let fit = QUEUED_BYTES_MAX / line.len();
        for _ in 0..fit + 3 {
            queue.push(&line);
        }
        assert_eq!(queue.0.state.lock().lost, 3);
        answer.send(Ok(6)).expect("the thread waits for it");
        assert_eq!(written.recv().expect("the thread goes on").len(), fit * line.len());
    }

    #[test]
    fn a_stderr_error_drops_lines_and_the_next_write_terminates_the_partial_line() {
        let (queue, written, answer) = scripted_queue();
        queue.push(b"one\ntwo\n");
        written.recv().expect("the thread writes");
        answer.send(Ok(5)).expect("the thread waits for it");
        assert_eq!(written.recv().expect("the thread goes on"), "wo\n");
        answer.send(Err(ErrorKind::StorageFull.into())).expect("the thread waits for it");
        queue.flush(TIMEOUT);
        assert_eq!(queue.0.state.lock().lost, 1);
        queue.push(b"three\n");
        assert_eq!(written.recv().expect("the thread writes"), "\n");
        answer.send(Ok(1)).expect("the thread waits for it");
        assert_eq!(written.recv().expect("the thread writes"), "three\n");
    }

    #[test]
    fn a_blocked_stderr_delays_only_one_flush_until_it_accepts_lines_again() {
        let (queue, written, answer) = scripted_queue();
        queue.push(b"first\n");
        written.recv().expect("the thread writes");
        queue.flush_unless_blocked(Duration::from_millis(1));
        queue.flush_unless_blocked(Duration::MAX);
        assert!(queue.0.state.lock().writing);

        queue.push(b"second\n");
        answer.send(Ok(6)).expect("the thread waits for it");
        written.recv().expect("the thread goes on");
        assert!(!queue.0.state.lock().blocked);
        answer.send(Ok(7)).expect("the thread waits for it");
        queue.flush_unless_blocked(TIMEOUT);
        assert!(!queue.0.state.lock().writing);
    }
}
