//! The log of a daemon: formats `tracing` events and queues them for stderr.

mod fields;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal};
use std::panic::PanicHookInfo;
use std::thread;

use leasehold_types::BadField;
use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{Layer, Registry, fmt};

use crate::repeats::RepeatFilter;
use crate::stderr;
use fields::QuotedFields;

/// What a process logs, and in which format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The format of a line.
    pub format: LogFormat,
    /// Which events to log: levels and `MODULE=LEVEL`, separated by commas.
    pub filter: String,
}

/// The format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The section `[log]` of a daemon's config file.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct LogSection {
    format: Option<LogFormat>,
    filter: Option<String>,
}

impl LogSection {
    /// Checks the section, and uses plain text and `default_filter` if the keys are absent.
    ///
    /// # Errors
    /// [`BadField`], if the filter is not valid.
    pub fn checked(self, default_filter: &str) -> Result<LogConfig, BadField> {
        let filter = self.filter.unwrap_or_else(|| default_filter.to_owned());
        parse(&filter)?;
        Ok(LogConfig { format: self.format.unwrap_or(LogFormat::Text), filter })
    }
}

impl From<&LogConfig> for LogSection {
    fn from(log: &LogConfig) -> Self {
        Self { format: Some(log.format), filter: Some(log.filter.clone()) }
    }
}

fn parse(filter: &str) -> Result<Targets, BadField> {
    let bad = |got| {
        let allowed = "a level such as \"info\", or several such as \"info,leasehold_raft=debug\"";
        BadField::new("log.filter", got, allowed)
    };
    if filter.trim().is_empty() {
        return Err(bad("nothing".to_owned()));
    }
    filter.split(',').try_fold(Targets::new(), |targets, directive| {
        add(targets, directive).ok_or_else(|| bad(format!("{directive:?}")))
    })
}

/// Adds `LEVEL` or `MODULE=LEVEL`. `None` if the directive is neither. The parser of [`Targets`]
/// would mistake a misspelt level for the name of a module.
fn add(targets: Targets, directive: &str) -> Option<Targets> {
    let level = |text: &str| if text.is_empty() { None } else { text.parse::<LevelFilter>().ok() };
    let Some((module, text)) = directive.split_once('=') else {
        return Some(targets.with_default(level(directive)?));
    };
    let is_module = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let valid = !module.is_empty() && module.chars().all(is_module);
    valid.then_some(targets.with_target(module, level(text)?))
}

/// Why the log cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartLogError {
    /// The filter is not valid.
    #[error(transparent)]
    Filter(#[from] BadField),
    /// The operating system did not start the writer thread.
    #[error("the thread that writes the log cannot be started")]
    Thread(#[from] io::Error),
    /// The log of this process was already started.
    #[error(transparent)]
    Twice(#[from] TryInitError),
}

/// Starts the log of this process, on stderr. From then on, log lines, [`say`](crate::say) and
/// panics never wait for stderr.
pub fn start_log(log: &LogConfig) -> Result<(), StartLogError> {
    let filter = parse(&log.filter)?;
    let repeats = RepeatFilter::default();
    let reporter = repeats.clone();
    let queue = stderr::start(move || reporter.report())?;
    // Events below this level are skipped before any layer sees them.
    let most = Layer::<Registry>::max_level_hint(&filter).unwrap_or(LevelFilter::TRACE);
    let lines = fmt()
        .with_max_level(most)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(move || queue.clone())
        // Otherwise the formatter writes its own errors directly to stderr, and panics if that
        // fails.
        .log_internal_errors(false);
    match log.format {
        LogFormat::Text => {
            lines.fmt_fields(QuotedFields).finish().with(repeats).with(filter).try_init()?;
        }
        LogFormat::Json => lines.json().finish().with(repeats).with(filter).try_init()?,
    }
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Logs a panic. The standard library's hook would write to stderr directly, which can block.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let thread = thread.name().unwrap_or("<unnamed>");
    let panic = panic.to_string().replace('\n', " ");
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => tracing::error!(thread, %backtrace, "{panic}"),
        _ => tracing::error!(thread, "{panic}"),
    }
}
