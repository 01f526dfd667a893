//! The output of the demonstration. Each line has the seconds since the start, the participant, and
//! the event. Colours are used only on a terminal, and not if NO_COLOR is set (no-color.org).

use std::io::{IsTerminal, stdout};
use std::time::Instant;

use serde::Serialize;

use crate::exit::Failure;
use crate::output::{Format, ms, print_line};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Participant {
    Cluster,
    /// The client that is paused.
    A,
    /// The client that takes over.
    B,
    Store,
    File,
    /// The demonstration itself, when it kills or pauses a process.
    Trouble,
}

impl Participant {
    /// The name in the text output, and its ANSI colour.
    fn name_and_colour(self) -> (&'static str, u8) {
        match self {
            Self::Cluster => ("cluster", 36),
            Self::A => ("A", 33),
            Self::B => ("B", 35),
            Self::Store => ("store", 32),
            Self::File => ("file", 34),
            Self::Trouble => ("!", 31),
        }
    }
}

#[derive(Debug)]
pub(super) struct Timeline {
    start: Instant,
    format: Format,
    colours: bool,
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    elapsed_ms: u64,
    who: Participant,
    what: &'a str,
}

impl Timeline {
    pub(super) fn begin(format: Format) -> Self {
        let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
            && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        let colours = format == Format::Text && wanted && stdout().is_terminal();
        Self { start: Instant::now(), format, colours }
    }

    pub(super) fn print_heading(&self, title: &str) -> Result<(), Failure> {
        const BOLD: u8 = 1;
        match self.format {
            Format::Json => Ok(()),
            _ => print_line(&format!("\n{}", self.paint(BOLD, title))),
        }
    }

    pub(super) fn show(&self, who: Participant, what: &str) -> Result<(), Failure> {
        let (elapsed_ms, (name, colour)) = (ms(self.start.elapsed()), who.name_and_colour());
        let seconds = elapsed_ms as f64 / 1e3;
        print_line(&match self.format {
            Format::Json => serde_json::to_string(&Line { elapsed_ms, who, what })
                .map_err(Failure::from_error)?,
            _ => self.paint(colour, &format!("{seconds:7.2} s  {name:<8} {what}")),
        })
    }

    pub(super) fn print_summary(&self, shown: &[&str]) -> Result<(), Failure> {
        match self.format {
            Format::Json => print_line(&serde_json::json!({ "shown": shown }).to_string()),
            _ => shown.iter().try_for_each(|fact| print_line(&format!("  * {fact}"))),
        }
    }

    fn paint(&self, colour: u8, text: &str) -> String {
        if self.colours { format!("\x1b[{colour}m{text}\x1b[0m") } else { text.to_owned() }
    }
}
