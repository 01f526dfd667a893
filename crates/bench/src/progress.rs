//! Shows progress on stderr: a bar on a terminal, otherwise one line.

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use crate::recorder::{Recorder, Window};
use crate::time::{Clock, MachineClock};

const REDRAW_EVERY: Duration = Duration::from_millis(250);
const WIDTH: usize = 30;
/// Clears the current line.
const CLEAR_LINE: &str = "\r\x1b[K";

/// A progress bar, shown until it is dropped.
#[derive(Debug)]
pub(crate) struct Progress {
    drawing: Option<AbortHandle>,
}

impl Progress {
    pub(crate) fn show(title: String, clock: MachineClock, recorder: &Arc<Recorder>) -> Self {
        if !io::stderr().is_terminal() {
            say(&format!("{title} ...\n"));
            return Self { drawing: None };
        }
        let (recorder, begun) = (Arc::clone(recorder), clock.now());
        let drawing = tokio::spawn(async move {
            loop {
                let now = clock.now();
                let bar =
                    recorder.window.as_ref().map_or_else(String::new, |it| bar(begun, now, it));
                say(&format!("{CLEAR_LINE}{title}  {bar}{} operations", recorder.recorded_count()));
                tokio::time::sleep(REDRAW_EVERY).await;
            }
        });
        Self { drawing: Some(drawing.abort_handle()) }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(drawing) = &self.drawing {
            drawing.abort();
            say(CLEAR_LINE);
        }
    }
}

/// Formats the progress, such as `[=====     ] 3/12 s  warming up`.
fn bar(begun: Duration, now: Duration, window: &Window) -> String {
    let whole = window.end.saturating_sub(begun).as_secs_f64().max(f64::MIN_POSITIVE);
    let passed = now.saturating_sub(begun).as_secs_f64().min(whole);
    let full = (passed / whole * WIDTH as f64) as usize;
    let stage = match now {
        now if now < window.start => "warming up  ",
        now if now >= window.end => "last responses  ",
        _ => "",
    };
    format!("[{}{}] {passed:.0}/{whole:.0} s  {stage}", "=".repeat(full), " ".repeat(WIDTH - full))
}

/// Writes to stderr and ignores errors.
fn say(text: &str) {
    let mut stderr = io::stderr().lock();
    let _ = stderr.write_all(text.as_bytes()).and_then(|()| stderr.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_bar_stops_at_100_percent() {
        let second = Duration::from_secs;
        let window = second(2)..second(10);
        let at = |now| bar(Duration::ZERO, second(now), &window);
        assert!(at(0).starts_with("[  ") && at(0).contains("warming up"), "{}", at(0));
        assert!(at(5).starts_with("[=============== ") && at(5).contains("5/10 s"), "{}", at(5));
        assert!(at(60).contains(&"=".repeat(WIDTH)) && at(60).contains("last"), "{}", at(60));
    }
}
