//! The workloads and their settings. Their doc comments are the help text of `leasehold bench`.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::RangedI64ValueParser;
use leasehold_clock::parse_duration;
use serde::Serialize;

use crate::error::Error;

/// The operation that a run repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// The shortest time of a durable commit: one fdatasync and two round trips, without a cluster
    Baseline,
    /// Acquire and release resources without contention
    Pair,
    /// Time from a release to the next grant, with many clients per resource
    Handover,
    /// Renew leases as fast as possible
    Renew,
    /// Hold many leases for --duration, and renew each every third of its ttl
    Hold,
    /// Let many leases expire at the same time, and measure the delay from each deadline to its
    /// expiry event
    Expire,
    /// Like handover; use it with many --clients to measure a long queue
    Queue,
    /// Time from an acquire until each watch reports it; --clients is the number of watches
    Watch,
    /// Fenced writes to the store; each is durable before its response
    Store,
    /// Time from SIGKILL of the leader to the next grant; not possible with --endpoints
    Failover,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no workload is hidden").get_name())
    }
}

/// The transport that carries the requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Transport {
    /// The client library, with one client object for each connection
    Library,
    /// Session streams to the cluster, and WriteStreams to the store
    #[default]
    Session,
    /// A unary call for each request
    Unary,
    /// JSON over HTTP/1.1, with a connection for each client
    Http,
}

/// The settings of a run.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct Settings {
    /// Number of clients; each has at most one operation in flight
    #[arg(long, default_value_t = 64, value_parser = range_parser(1..=1_000_000))]
    pub clients: usize,
    /// Number of connections that the clients share, each with one stream
    #[arg(long, default_value_t = 8, value_parser = range_parser(1..=10_000))]
    pub connections: usize,
    /// Measurement duration
    #[arg(long, default_value = "10s", value_parser = nonzero_duration, allow_hyphen_values = true)]
    pub duration: Duration,
    /// Warm-up before measuring
    #[arg(long, default_value = "2s", value_name = "DURATION")]
    #[arg(value_parser = parse_duration, allow_hyphen_values = true)]
    pub warmup: Duration,
    /// Open loop: start this many operations per second, and measure each from its scheduled start
    /// [default: closed loop]
    #[arg(long, value_name = "PER_SECOND", value_parser = rate, allow_hyphen_values = true)]
    pub rate: Option<f64>,
    /// Number of resources [default: one per client; handover, queue: 1; hold, expire: 10000;
    /// failover: 10]
    #[arg(long, value_parser = range_parser(1..=10_000_000))]
    pub resources: Option<usize>,
    /// Ttl of every lease
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    #[arg(value_parser = nonzero_duration, allow_hyphen_values = true)]
    pub ttl: Duration,
    /// Size of each written value (workload store)
    #[arg(long, default_value_t = 100, value_name = "BYTES")]
    #[arg(value_parser = range_parser(0..=1 << 20))]
    pub value_bytes: usize,
    /// How many times the leader is killed (workload failover)
    #[arg(long, default_value_t = 5, value_parser = range_parser(1..=100_000))]
    pub kills: usize,
    /// The transport. The CLI does one run for each value of `--over`.
    #[arg(skip)]
    pub over: Transport,
    /// Time limit for the response to an operation: the common option `--timeout`.
    #[arg(skip)]
    pub timeout: Duration,
}

impl Settings {
    /// The number of resources for `workload`.
    pub(crate) fn resources(&self, workload: Workload) -> usize {
        self.resources.unwrap_or(match workload {
            Workload::Handover | Workload::Queue => 1,
            Workload::Hold | Workload::Expire => 10_000,
            Workload::Failover => 10,
            _ => self.clients,
        })
    }

    /// Checks whether `workload` can run with these settings.
    ///
    /// # Errors
    /// [`Error::Setting`] with the flag that must be changed.
    pub fn check(&self, workload: Workload) -> Result<(), Error> {
        use Workload::{Expire, Handover, Hold, Pair, Queue, Renew, Store, Watch};

        let (clients, resources) = (self.clients, self.resources(workload));
        let (flag, why) = match workload {
            _ if self.rate.is_some() && !matches!(workload, Pair | Renew | Watch | Store) => {
                ("--rate", "cannot run at a fixed rate; omit the flag".to_owned())
            }
            _ if self.over == Transport::Http
                && !matches!(workload, Pair | Handover | Queue | Renew) =>
            {
                ("--over", "cannot run over http; use session or unary".to_owned())
            }
            _ if self.over == Transport::Library
                && !matches!(workload, Pair | Handover | Queue | Hold | Store) =>
            {
                ("--over", "cannot run over library; use session or unary".to_owned())
            }
            Handover | Queue if clients < 2 * resources => {
                let least = 2 * resources;
                ("--clients", format!("with {resources} resources needs at least {least} clients"))
            }
            Pair | Renew | Hold | Expire | Store if resources < clients => (
                "--resources",
                format!("with {clients} clients needs at least {clients} resources"),
            ),
            _ if resources == 0 => ("--resources", "needs at least one resource".to_owned()),
            _ => return Ok(()),
        };
        Err(Error::Setting { flag, why: format!("{workload} {why}") })
    }
}

fn range_parser(range: RangeInclusive<i64>) -> RangedI64ValueParser<usize> {
    RangedI64ValueParser::new().range(range)
}

fn nonzero_duration(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err("must be more than 0".to_owned()),
        some => Ok(some),
    }
}

fn rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if (0.001..=1e7).contains(&rate) => Ok(rate),
        _ => Err("must be a number from 0.001 to 10000000".to_owned()),
    }
}
