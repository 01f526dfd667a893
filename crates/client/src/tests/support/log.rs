//! Captures the log of each test's thread.

use std::cell::RefCell;
use std::io;

thread_local! {
    static LINES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Starts a new log for this thread. The subscriber is global, because `tracing` caches for all
/// threads whether a call site is enabled.
pub fn capture() {
    // This fails after the first call.
    _ = tracing_subscriber::fmt().with_writer(|| Writer).with_ansi(false).without_time().try_init();
    LINES.take();
}

/// The captured lines that contain `words`.
pub fn lines(words: &str) -> Vec<String> {
    LINES.with_borrow(|lines| lines.iter().filter(|line| line.contains(words)).cloned().collect())
}

struct Writer;

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line).trim().to_owned();
        LINES.with_borrow_mut(|lines| lines.push(text));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
