//! Options that every command accepts.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser};
use leasehold_client::internal::split_endpoints;
pub(crate) use leasehold_clock::parse_duration as duration;
use leasehold_types::trim_input;

use crate::output::Format;

/// Options that every command accepts.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Common options")]
pub(crate) struct Common {
    /// Whether the command has acquired its lease, or has begun to transfer a backup. After that, a
    /// long run time does not indicate an outage.
    #[arg(skip)]
    pub(crate) is_under_way: Arc<AtomicBool>,

    /// Addresses of one or more lease nodes; the client finds the leader from any of them
    #[arg(long, global = true, env = "LEASEHOLD_ENDPOINTS", value_name = "HOST:PORT,...")]
    #[arg(hide_env_values = true)]
    pub(crate) endpoints: Vec<String>,

    /// Id of the lease cluster, as `status` shows it; nodes and stores of other clusters are
    /// refused
    #[arg(long, global = true, env = "LEASEHOLD_CLUSTER_ID", value_name = "ID")]
    #[arg(default_value = "", hide_default_value = true, value_parser = trimmed)]
    pub(crate) cluster_id: String,

    /// Address of the store, or of several stores with the same database
    #[arg(long, global = true, env = "LEASEHOLD_STORE", value_name = "HOST:PORT,...")]
    #[arg(hide_env_values = true)]
    pub(crate) store: Vec<String>,

    /// Output format: text, json (one object per line) or csv (only bench)
    #[arg(long, global = true, value_enum, default_value_t = Format::Text, value_name = "FORM")]
    pub(crate) output: Format,

    /// Request timeout: a request without a response for this long fails with exit code 69
    #[arg(long, global = true, default_value = "10s", value_name = "DURATION")]
    #[arg(value_parser = timeout, allow_hyphen_values = true)]
    pub(crate) timeout: Duration,

    /// Log filter, such as "debug" or "info,leasehold_client=trace"; logs go to stderr
    #[arg(long, global = true, value_name = "FILTER")]
    pub(crate) log: Option<String>,

    // This is the last field, because its help heading would also apply to the fields after it.
    #[command(flatten)]
    pub(crate) tls: Tls,
}

impl Common {
    /// Splits the lists of addresses, by the rules of the client library.
    pub(crate) fn split_addresses(&mut self) {
        for list in [&mut self.endpoints, &mut self.store] {
            // A list without an address stays, so that it is refused and does not count as unset.
            if let addresses @ [_, ..] = &split_endpoints(list)[..] {
                *list = addresses.to_vec();
            }
        }
    }
}

/// Files for encrypted connections, all in PEM format.
// Users pass secrets instead of their files by mistake. So the help must not show the variables'
// values, and clap must not quote `-----BEGIN` as an unknown flag.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "TLS options")]
pub(crate) struct Tls {
    /// The CA of the servers' certificates; with it, all connections use TLS
    #[arg(long, global = true, env = "LEASEHOLD_CA", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    #[arg(value_parser = trimmed_path())]
    pub(crate) ca: Option<PathBuf>,

    /// Client certificate, for mutual TLS
    #[arg(long, global = true, env = "LEASEHOLD_CERT", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    #[arg(value_parser = trimmed_path())]
    pub(crate) cert: Option<PathBuf>,

    /// The private key of --cert
    // The clap id differs from the flag name, because `data` has an argument `key`.
    #[arg(id = "private_key", long = "key")]
    #[arg(global = true, env = "LEASEHOLD_KEY", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    #[arg(value_parser = trimmed_path())]
    pub(crate) key: Option<PathBuf>,

    /// File with a bearer token that authenticates this client
    #[arg(long, global = true, env = "LEASEHOLD_BEARER_FILE", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    #[arg(value_parser = trimmed_path())]
    pub(crate) bearer_file: Option<PathBuf>,
}

fn timeout(text: &str) -> Result<Duration, String> {
    const ALLOWED: std::ops::RangeInclusive<Duration> =
        Duration::from_millis(1)..=Duration::from_secs(3_600);
    let timeout = duration(text)?;
    ALLOWED
        .contains(&timeout)
        .then_some(timeout)
        .ok_or_else(|| "must be between 1ms and 1h".to_owned())
}

/// Accepts an empty path, because clap also parses a variable that a flag overrides.
fn trimmed_path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new()
        .map(|value| value.to_str().map_or(PathBuf::from(&value), |text| trim_input(text).into()))
}

fn trimmed(text: &str) -> Result<String, !> {
    Ok(trim_input(text).to_owned())
}
