//! What all daemons share: config file, log, ports, metrics, and supervision of tasks.
//!
//! Reading order: `config`, `port`, `security` (TLS), `protection` (access control), `issuers` (their tokens),
//! `context` (who
//! sent a request), `gzip`, `connect` (HTTP/JSON), `monitor` (metrics and probes), then `log` with
//! its parts `stderr` and `repeats`.
//!
//! Invariants:
//! * **Logging never blocks and never panics.** If stderr fails or its reader has stopped, log
//!   lines are lost.
//! * **Clients cannot fill a disk with log lines.**

mod accept;
mod audit;
mod common_services;
mod config;
mod connect;
mod context;
mod envelope;
mod files;
mod gzip;
mod issuers;
mod log;
mod monitor;
mod os;
mod port;
mod protection;
mod repeats;
mod security;
mod stderr;
mod task;
mod tls;

pub use accept::call::{CallInfo, HeldBytes, STREAM_BYTES};
pub use accept::http::{HttpHandler, serve_http};
pub use accept::routes::{Answer, Routes};
pub use accept::serve::{Gateway, Incoming, PortOptions, PortStatus, serve, timeout_of};
pub use accept::source::Remote;
pub use accept::window::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
pub use accept::work::requeue;
pub use audit::AuditGuard;
pub use common_services::{common_services, end_health_checks};
pub use config::variables::{BadVariable, is_leasehold_variable, variable_name};
pub use config::{
    BadConfig, ConfigError, ConfigSources, advertised_address, config_text, directory_to_create,
    host_name, listen_address, load_config, parse_config, required,
};
pub use context::Context;
pub use files::{TooFewFiles, max_connections_for_file_limit, raise_open_files};
pub use issuers::Issuers;
pub use log::{LogConfig, LogFormat, LogSection, StartLogError, start_log};
pub use monitor::config::{MetricsSection, MonitorConfig, Prefixes};
pub use monitor::http::HTTP_THREAD;
pub use monitor::scrape::{Histogram, Scrape, Timer};
pub use monitor::{Daemon, DaemonKind, Monitor, MonitorError};
pub use port::{CannotListen, Port, PortEnded, incoming, listen};
pub use protection::{Protection, check_access_file};
pub use repeats::INCIDENT;
pub use security::{PortSecurity, TlsSection};
pub use stderr::{FlushOnDrop, flush_stderr, say};
pub use task::{TaskFailure, exit_on_panic, supervise};
pub use tls::dates::{ExpiringCertificates, certificate_dates};
pub use tls::server::TlsServer;
