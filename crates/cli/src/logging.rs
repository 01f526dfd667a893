//! Starts the log, for every verb.

use leasehold_host::{LogConfig, StartLogError, start_log};

use crate::exit::Failure;

/// Starts the log. `filter`, the value of `--log`, replaces the filter in `config`.
pub(crate) fn start(filter: Option<&str>, mut config: LogConfig) -> Result<(), Failure> {
    if let Some(filter) = filter {
        filter.clone_into(&mut config.filter);
    }
    start_log(&config).map_err(|error| match error {
        // The malformed filter comes from `--log`, because the filter in the config was checked
        // when the config was read.
        StartLogError::Filter(bad) => Failure::usage(format!("--log: {bad}")),
        error => Failure::because(error),
    })
}
