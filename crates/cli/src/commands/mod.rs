//! One file per verb: its arguments, its help, its output, and its code.

pub(crate) mod access;
pub(crate) mod acquire;
pub(crate) mod bench;
pub(crate) mod certs;
mod claim;
pub(crate) mod cluster;
pub(crate) mod completions;
pub(crate) mod daemon;
pub(crate) mod data;
pub(crate) mod demo;
pub(crate) mod dev;
pub(crate) mod elect;
pub(crate) mod force_release;
pub(crate) mod get;
pub(crate) mod health;
mod lease_key;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod observe;
pub(crate) mod once;
pub(crate) mod release;
pub(crate) mod renew;
pub(crate) mod server;
pub(crate) mod set_note;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod watch;

use std::future::Future;

use futures_util::FutureExt;
use leasehold_host::{LogConfig, LogFormat};

use crate::exit::{Exit, Failure};
use crate::logging;

/// The default log filter of all verbs but the daemons.
const CLIENT_LOG: &str = "error";

/// Runs a verb that is not a daemon, on a runtime with one thread.
pub(crate) fn client(
    log: Option<&str>,
    verb: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    client_on(&mut tokio::runtime::Builder::new_current_thread(), log, verb)
}

/// Like [`client`], but on the given runtime.
fn client_on(
    runtime: &mut tokio::runtime::Builder,
    log: Option<&str>,
    verb: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    let config = LogConfig { format: LogFormat::Text, filter: CLIENT_LOG.to_owned() };
    logging::start(log, config)?;
    // Boxed, so that the runtime's code is compiled once and not for each verb.
    runtime.enable_all().build().map_err(Failure::because)?.block_on(verb.boxed_local())
}
