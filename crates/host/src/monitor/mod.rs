//! Observability of a daemon: metrics, health probes and `Diagnose`.
//!
//! The [`Monitor`] collects the data common to nodes and stores, and asks the [`Daemon`] for the
//! rest. It exists before the daemon has read its disk, so that probes are answered during a long
//! start.

pub(crate) mod config;
pub(crate) mod http;
mod requests;
pub(crate) mod scrape;

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use leasehold_access::{Permission, Principal, rpcs};
use leasehold_api::pb::admin::v1 as pb;
use leasehold_clock::Clock;
use leasehold_limits::Limit;
use leasehold_net::LoadError;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::accept::serve::{Incoming, PortStatus};
use crate::context::Context;
use crate::port::CannotListen;
use crate::protection::Protection;
use config::{MonitorConfig, Prefixes};
use requests::Requests;
use scrape::{Scrape, Timer};

/// The interval of the timer that detects process pauses.
const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_MINUTE: u32 = 600;
/// The interval of the timers on the other threads, which only `/livez` reads.
const LIVENESS_TICK: Duration = Duration::from_secs(1);
/// How often free disk space is polled.
const DISK_INTERVAL: Duration = Duration::from_secs(1);

/// The two kinds of daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DaemonKind {
    /// A node of a lease cluster.
    Node,
    /// A fenced store.
    Store,
}

/// The parts of a running daemon that its [`Monitor`] reports on. Each method returns within a
/// second or two, even if the disk or the database hangs.
#[tonic::async_trait]
pub trait Daemon: Send + Sync {
    /// The daemon's access rules.
    fn protection(&self) -> &Protection;

    /// The fsync latencies.
    fn syncs(&self) -> Timer;

    /// The readiness check. The error says why the daemon is not ready.
    async fn check_ready(&self) -> Result<(), String>;

    /// The main limits, and how much of each is in use.
    async fn limits(&self) -> Vec<(Limit, usize)>;

    /// Adds the metrics that only this kind of daemon has.
    async fn export(&self, scrape: &mut Scrape);

    /// Called twice a second, and after each long pause of the process.
    fn on_tick(&self, _lateness: Duration) {}
}

/// Why the metrics port cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    /// The address cannot be used.
    #[error(transparent)]
    Listen(#[from] CannotListen),
    /// The certificate cannot be used.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The operating system did not start a thread.
    #[error("the threads for metrics cannot be started")]
    Thread(#[from] std::io::Error),
}

/// A port's status, its connection limit (client ports only), and its advertised host.
type WatchedPort = (Arc<PortStatus>, Option<Limit>, Option<String>);

/// The metrics and the probes of one daemon. Dropping it closes the metrics port.
pub struct Monitor {
    /// The resource groups in metrics.
    pub prefixes: Prefixes,
    /// The clocks of the daemon.
    pub clock: Arc<dyn Clock>,
    kind: DaemonKind,
    /// `CLOCK_BOOTTIME` and the wall-clock time at the start.
    started: (Duration, u64),
    /// The results of [`read_clocks`] at the start of the last minute and of this one.
    earlier_clocks: Mutex<[(u64, u64); 2]>,
    requests: Requests,
    pauses: Timer,
    /// The name and the last tick of each thread that `/livez` checks.
    threads: Mutex<Vec<(&'static str, Instant)>>,
    ports: Mutex<Vec<WatchedPort>>,
    disk_free_bytes: Mutex<Option<u64>>,
    daemon: OnceLock<Weak<dyn Daemon>>,
    is_stopping: AtomicBool,
    last_backup_ms: AtomicU64,
    /// Ends the thread of the metrics port when it is dropped.
    http: OnceLock<oneshot::Sender<()>>,
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Monitor")
    }
}

impl Monitor {
    /// Creates a monitor that collects metrics, without starting a thread or opening a port. The
    /// simulator uses it in this state.
    pub fn new(kind: DaemonKind, prefixes: Prefixes, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            started: (clock.read().boot, clock.wall_clock_ms()),
            earlier_clocks: Mutex::new([read_clocks(&*clock); 2]),
            requests: Requests::new(kind),
            prefixes,
            clock,
            kind,
            pauses: Timer::default(),
            threads: Mutex::default(),
            ports: Mutex::default(),
            disk_free_bytes: Mutex::default(),
            daemon: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            last_backup_ms: AtomicU64::new(0),
            http: OnceLock::new(),
        })
    }

    /// Opens the metrics port if one is configured, and begins to watch the free space of
    /// `data_dir`. The disk is polled on a separate thread, because a disk that hangs must not
    /// delay a probe.
    pub fn start(
        self: &Arc<Self>,
        config: &MonitorConfig,
        data_dir: Option<PathBuf>,
    ) -> Result<(), MonitorError> {
        if let Some(address) = config.listen {
            drop(self.http.set(http::open(self, address, config.tls.as_ref())?));
        }
        let (Some(data_dir), monitor) = (data_dir, Arc::downgrade(self)) else { return Ok(()) };
        std::thread::Builder::new().name("free disk space".into()).spawn(move || {
            // The directory may not exist yet.
            let free = || rustix::fs::statvfs(&data_dir).ok().map(|it| it.f_bavail * it.f_frsize);
            while let (bytes, Some(monitor)) = (free(), monitor.upgrade()) {
                *monitor.disk_free_bytes.lock() = bytes;
                drop(monitor);
                std::thread::sleep(DISK_INTERVAL);
            }
        })?;
        Ok(())
    }

    /// Reports the certificates of a port. For the client port, pass `connections_max`: the monitor
    /// then also counts its connections and its refused bearer tokens.
    pub fn watch_port(
        self: &Arc<Self>,
        port: &Incoming,
        connections_max: Option<Limit>,
        announced_host: Option<&str>,
    ) {
        let (status, monitor) = (port.status(), Arc::downgrade(self));
        status.tls.iter().zip(announced_host).for_each(|(tls, host)| tls.keep_host(host));
        drop(status.on_refusal.set(Box::new(move |path, problem| {
            let rpc = rpcs::ALL.iter().find(|rpc| path.strip_prefix('/') == Some(rpc.method));
            if let Some((rpc, monitor)) = rpc.zip(monitor.upgrade()) {
                monitor.count(rpc, (&Principal::ANONYMOUS, None), Some(problem));
            }
        })));
        self.ports.lock().push((status, connections_max, announced_host.map(str::to_owned)));
    }

    /// Ticks forever, so that `/livez` notices if the thread of this task is stuck. Late ticks on
    /// the first watched thread are recorded as process pauses.
    pub fn watch_thread(self: &Arc<Self>, name: &'static str) -> impl Future<Output = ()> + use<> {
        let (monitor, mut threads) = (self.clone(), self.threads.lock());
        let index = threads.len();
        threads.push((name, Instant::now()));
        async move {
            // Each tick reads the clock only once, because a pause between two readings would go
            // unnoticed.
            let mut now = Instant::now();
            let interval = if index == 0 { TICK } else { LIVENESS_TICK };
            for tick in (0..TICKS_PER_MINUTE).cycle() {
                let due = now + interval;
                tokio::time::sleep_until(due).await;
                now = Instant::now();
                monitor.threads.lock()[index].1 = now;
                if index == 0 {
                    monitor.on_tick(now - due, tick);
                }
            }
        }
    }

    /// Also records the ticks missed during a pause, because otherwise a pause of a minute would be
    /// a single outlier (coordinated omission).
    fn on_tick(&self, lateness: Duration, tick: u32) {
        if tick == TICKS_PER_MINUTE - 1 {
            let mut earlier = self.earlier_clocks.lock();
            *earlier = [earlier[1], read_clocks(&*self.clock)];
            drop(earlier);
            self.pauses.begin_minute();
            self.daemon().inspect(|daemon| daemon.syncs().begin_minute());
        }
        if tick.is_multiple_of(5) || lateness > TICK {
            self.daemon().inspect(|daemon| daemon.on_tick(lateness));
        }
        let missed = std::iter::successors(Some(lateness), |late| late.checked_sub(TICK));
        missed.take(TICKS_PER_MINUTE as usize).for_each(|late| self.pauses.observe(late));
    }

    /// Attaches the daemon once it has started.
    pub fn attach(&self, daemon: Weak<dyn Daemon>) {
        drop(self.daemon.set(daemon));
    }

    /// Makes `/readyz` fail from now on.
    pub fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    fn daemon(&self) -> Option<Arc<dyn Daemon>> {
        self.daemon.get()?.upgrade()
    }

    /// The readiness check. The error says why the daemon is not ready.
    pub async fn check_ready(&self) -> Result<(), String> {
        match self.daemon() {
            _ if self.is_stopping.load(Ordering::Relaxed) => Err("it is stopping".into()),
            None => Err("it is starting, and is still loading its data".into()),
            Some(daemon) => daemon.check_ready().await,
        }
    }

    /// The Unix time of the start, in milliseconds.
    pub fn started_ms(&self) -> u64 {
        self.started.1
    }

    /// Records that a client has just saved a backup.
    pub fn record_backup(&self) {
        self.last_backup_ms.store(self.clock.wall_clock_ms(), Ordering::Relaxed);
    }

    /// Adds the time of the last [`Self::record_backup`] to the metrics.
    pub fn export_last_backup(&self, scrape: &mut Scrape) {
        let seconds = self.last_backup_ms.load(Ordering::Relaxed) / 1_000;
        let help =
            "Unix time when a client last reported a complete backup; 0 if none since startup";
        scrape.gauge("last_backup_timestamp_seconds", help, seconds as f64);
    }

    /// A `Diagnose` response with the daemon's current and earlier clock readings.
    pub fn clocks(&self) -> pb::DiagnoseResponse {
        self.with_clocks(pb::DiagnoseResponse::default())
    }

    fn with_clocks(&self, mut report: pb::DiagnoseResponse) -> pb::DiagnoseResponse {
        (report.earlier_clock_raw_ns, report.earlier_time_ms) = self.earlier_clocks.lock()[0];
        (report.clock_raw_ns, report.time_ms) = read_clocks(&*self.clock);
        pb::DiagnoseResponse { started_ms: self.started_ms(), ..report }
    }

    /// Fills in the `Diagnose` fields that are common to nodes and stores.
    pub async fn diagnose(&self, context: &Context) -> pb::DiagnoseResponse {
        let report = self.report().await;
        let is_operator = context.may(Permission::Admin, "") || context.may(Permission::Force, "");
        let ports = self.ports.lock();
        let for_clients = ports.iter().filter(|(_, limit, _)| limit.is_some() && is_operator);
        let tls = for_clients.filter_map(|(port, ..)| port.tls.as_ref());
        pb::DiagnoseResponse {
            principal: context.call.principal.to_string(),
            inspectable: context.resources_with(Permission::Inspect).unwrap_or(vec![String::new()]),
            limit_refusals: self.limit_refusals(context, is_operator),
            client_certificates: tls.flat_map(|it| it.expiring.list(report.time_ms)).collect(),
            ..report
        }
    }

    /// The data shared by `Diagnose` and `/metrics`.
    async fn report(&self) -> pb::DiagnoseResponse {
        let mut report = pb::DiagnoseResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms: self.clock.read().boot.saturating_sub(self.started.0).as_millis() as u64,
            pause_p99_us: self.pauses.p99_us(),
            disk_free_bytes: *self.disk_free_bytes.lock(),
            ..Default::default()
        };
        let mut limits = Vec::new();
        if let Some(daemon) = self.daemon() {
            let protection = daemon.protection();
            report.access_digest = protection.access_digest();
            report.issuers = protection.issuers.iter().flat_map(|it| it.report()).collect();
            report.accepts_plain_text = protection.accepts_plain_text;
            report.sync_p99_us = daemon.syncs().p99_us();
            limits = daemon.limits().await;
        }
        for (port, connections_max, host) in self.ports.lock().iter() {
            limits.extend(connections_max.zip(Some(port.connections.load(Ordering::Relaxed))));
            report
                .certificates
                .extend(port.tls.iter().flat_map(|it| it.certificates(host.as_deref())));
        }
        // Removes duplicates, because two ports can share a certificate file.
        report.certificates.sort_by_key(|it| (it.file.clone(), it.missing_name.is_empty()));
        report.certificates.dedup_by_key(|it| it.file.clone());
        let invalid = leasehold_net::reloaded_files()
            .into_iter()
            .filter_map(|(file, error)| Some((file, error?)));
        report.invalid_files = invalid.collect();
        let usage = |(limit, used): (Limit, usize)| pb::LimitUsage {
            name: limit.name.to_owned(),
            used: used as u64,
            max: limit.value as u64,
        };
        let limits = limits.into_iter().map(usage).collect();
        self.with_clocks(pb::DiagnoseResponse { limits, ..report })
    }
}

/// `CLOCK_MONOTONIC_RAW` in nanoseconds, and the wall clock in milliseconds.
fn read_clocks(clock: &dyn Clock) -> (u64, u64) {
    (clock.read().raw.as_nanos() as u64, clock.wall_clock_ms())
}
