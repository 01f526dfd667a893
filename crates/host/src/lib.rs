//! What all daemons share: config file, log, ports, health checks, and supervision of tasks.
//!
//! Modules, in reading order:
//! * `config`: loads and checks the config file
//! * `port`: a listening port and the task that serves it
//! * `security`: TLS for a port
//! * `protection`: who may do what, and proofs of grants
//! * `context`: who sent a request, and the audit
//! * `common_services`: health checks and gRPC reflection
//! * `stopping`: the shutdown signal
//! * `stderr`: a queue of log lines and the thread that writes them
//! * `repeats`: a filter for repeated log lines
//! * `log`: the log, which uses `stderr` and `repeats`
//! * `task`: supervision of tasks that the process cannot run without
//! * `files`: the limit of open files
//!
//! Invariants:
//! * **Logging never blocks and never panics.** If stderr fails or its reader has stopped, log
//!   lines are lost.
//! * **Clients cannot fill a disk with log lines.**

mod common_services;
mod config;
mod context;
mod files;
mod log;
mod port;
mod protection;
mod repeats;
mod security;
mod stderr;
mod stopping;
mod task;

pub use common_services::{common_services, end_health_checks};
pub use config::{
    BadConfig, ConfigError, data_directory, host_name, listen_address, load_config, parse_config,
    public_address, within,
};
pub use context::Context;
pub use files::raise_open_files;
pub use log::{LogConfig, LogFormat, LogSection, StartLogError, start_log};
pub use port::{CannotListen, Port, PortEnded, incoming, listen};
pub use protection::{Protection, check_files};
pub use security::{PortSecurity, TlsSection};
pub use stderr::{LastWords, say};
pub use stopping::{Stopper, Stopping, stopping};
pub use task::{TaskFailure, supervise};
