//! The metrics port: `/metrics`, `/livez` and `/readyz`. It has its own thread, so it answers while
//! the daemon replays its log, and when a thread of the daemon is stuck.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use leasehold_net::TlsFiles;
use tokio::sync::{Semaphore, oneshot};

use super::scrape::Scrape;
use super::{Monitor, MonitorError};
use crate::accept::http::{HttpHandler, serve_http};
use crate::os::{self, Usage};
use crate::port::listen_sync;
use crate::stderr::lines_lost;
use crate::tls::server::TlsServer;

/// The name of the thread that serves this port.
pub const HTTP_THREAD: &str = "leasehold-http";

/// `/livez` fails if a thread is stuck for this long.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before each scrape, and before each readiness check. These requests need no
/// permission, so they must not keep the daemon or its database busy.
const PAUSE: Duration = Duration::from_millis(10);
/// The content type of metrics. The other responses are plain text, so they use it too.
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Serves the port until the returned sender is dropped.
pub(super) fn open(
    monitor: &Arc<Monitor>,
    address: SocketAddr,
    tls: Option<&TlsFiles>,
) -> Result<oneshot::Sender<()>, MonitorError> {
    let (tls, monitor) = (tls.map(TlsServer::for_http).transpose()?, Arc::downgrade(monitor));
    let turns = Arc::new([Semaphore::new(1), Semaphore::new(1)]);
    let handler: HttpHandler =
        Arc::new(move |request| answer(monitor.clone(), turns.clone(), request).boxed());
    let ((stop, stopped), (report, bound)) = (oneshot::channel(), std::sync::mpsc::channel());
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let serve = async move |report: &std::sync::mpsc::Sender<_>| {
        let (address, connections) = listen_sync("metrics.listen", address, tls)?;
        drop(report.send(Ok(address)));
        tokio::select! {
            () = serve_http(connections, handler) => {}
            _ = stopped => {}
        }
        Ok::<_, MonitorError>(())
    };
    std::thread::Builder::new().name(HTTP_THREAD.into()).spawn(move || {
        let runtime = runtime.enable_all().build().map_err(MonitorError::from);
        if let Err(error) = runtime.and_then(|runtime| runtime.block_on(serve(&report))) {
            drop(report.send(Err(error)));
        }
    })?;
    let address = bound.recv().map_err(std::io::Error::other)??;
    tracing::info!(%address, "serving /metrics, /livez and /readyz");
    Ok(stop)
}

async fn answer(
    monitor: Weak<Monitor>,
    turns: Arc<[Semaphore; 2]>,
    request: Request<Bytes>,
) -> Response<Bytes> {
    let turn = async |index: usize| {
        let permit = turns[index].acquire().await;
        tokio::time::sleep(PAUSE).await;
        permit
    };
    let probe = |checked: Result<(), String>| match checked {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    };
    let (status, text) = match (request.uri().path(), monitor.upgrade()) {
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => {
            (StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed\n".to_owned())
        }
        (_, None) => probe(Err("it has stopped".into())),
        ("/livez", Some(monitor)) => probe(monitor.check_live()),
        ("/readyz", Some(monitor)) => {
            // Releases the permit before the check, so that probes do not queue up behind a hung
            // database.
            drop(turn(0).await);
            probe(monitor.check_ready().await)
        }
        ("/metrics", Some(monitor)) => {
            drop(turn(1).await);
            (StatusCode::OK, monitor.scrape().await.text())
        }
        _ => (StatusCode::NOT_FOUND, "this port serves /metrics, /livez and /readyz\n".to_owned()),
    };
    let mut response = Response::new(Bytes::from(text));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
    response
}

impl Monitor {
    /// Does not check the quorum or the database, because restarting the daemon would not fix their
    /// failures.
    fn check_live(&self) -> Result<(), String> {
        let threads = self.threads.lock();
        let stuck = threads.iter().find(|(_, ticked)| ticked.elapsed() >= LIVENESS_TIMEOUT);
        stuck.map_or(Ok(()), |(name, ticked)| {
            Err(format!("the thread for {name} has been stuck for {}s", ticked.elapsed().as_secs()))
        })
    }

    async fn scrape(&self) -> Scrape {
        let (mut scrape, daemon) = (Scrape::default(), self.daemon());
        let export = async {
            let Some(daemon) = &daemon else { return };
            daemon.export(&mut scrape).await;
            let help =
                "Latency of a durable write to the disk or the database, including the fsync";
            scrape.histogram("sync_duration_seconds", help, &daemon.syncs().histogram);
        };
        let (report, ready, ()) = tokio::join!(self.report(), self.check_ready(), export);
        self.requests.export(self.kind, &mut scrape);
        scrape.gauges("build_info", "Always 1", ["version"], [([&*report.version], 1.0)]);
        scrape.gauge("ready", "1 if /readyz succeeds, otherwise 0", ready.is_ok().into());
        let help = "Delay of a periodic timer; high if the process is paused or overloaded";
        scrape.histogram("pause_duration_seconds", help, &self.pauses.histogram);
        let limits = || report.limits.iter();
        let used = limits().map(|it| ([&*it.name], it.used as f64));
        scrape.gauges("limit_used", "Current usage of each limit", ["limit"], used);
        let max = limits().map(|it| ([&*it.name], it.max as f64));
        scrape.gauges("limit_max", "Effective maximum of each limit", ["limit"], max);
        let free = report.disk_free_bytes.map(|bytes| ([], bytes as f64));
        scrape.gauges("disk_free_bytes", "Free space on the data volume", [], free);
        let certificates = || report.certificates.iter();
        let ends = certificates().map(|it| ([&*it.file], it.end_ms as f64 / 1e3));
        let help = "Expiry time of each certificate, as a Unix timestamp";
        scrape.gauges("certificate_expiry_timestamp_seconds", help, ["file"], ends);
        let left =
            certificates().map(|it| ([&*it.file], it.remaining_lifetime_ratio(report.time_ms)));
        let help = "Fraction of each certificate's lifetime that remains";
        scrape.gauges("certificate_remaining_lifetime_ratio", help, ["file"], left);
        let files = leasehold_net::reloaded_files();
        let lacks_host = |file: &str| {
            report.certificates.iter().any(|it| it.file == file && !it.missing_name.is_empty())
        };
        let invalid = files
            .iter()
            .map(|(file, error)| ([&**file], (error.is_some() || lacks_host(file)).into()));
        scrape.gauges(
            "file_invalid",
            "1 if reloading the file failed, or its certificate lacks the advertised host",
            ["file"],
            invalid,
        );
        let failing = report.issuers.iter().map(|it| ([&*it.name], (!it.error.is_empty()).into()));
        let help = "1 if the last fetch of an issuer's keys has failed, or has found no usable key";
        scrape.gauges("issuer_keys_failing", help, ["issuer"], failing);
        let raw = self.clock.read().raw.as_secs_f64();
        scrape.gauge("clock_raw_seconds", "CLOCK_MONOTONIC_RAW, to compare clock rates", raw);
        scrape.counter(
            "log_lines_lost",
            "Log lines dropped because stderr was blocked or failed",
            lines_lost() as f64,
        );
        self.export_process(&mut scrape);
        scrape
    }

    fn export_process(&self, scrape: &mut Scrape) {
        let started = self.started.1 as f64 / 1e3;
        scrape.gauge(
            "process_start_time_seconds",
            "Process start time, as a Unix timestamp",
            started,
        );
        let Some(Usage { cpu_seconds, resident_bytes: bytes }) = os::usage() else { return };
        scrape.counter("process_cpu_seconds", "CPU time used by the process", cpu_seconds);
        scrape.gauge("process_resident_memory_bytes", "Resident memory of the process", bytes);
    }
}

#[cfg(test)]
mod tests {
    use leasehold_clock::MachineClock;

    use super::*;
    use crate::monitor::DaemonKind;

    #[tokio::test(start_paused = true)]
    async fn liveness_fails_on_a_stuck_thread_and_readiness_fails_during_startup_and_shutdown() {
        let monitor = Monitor::new(DaemonKind::Node, Default::default(), Arc::new(MachineClock));
        let ticks = tokio::spawn(monitor.watch_thread("clients"));
        tokio::time::sleep(2 * LIVENESS_TIMEOUT).await;
        assert_eq!(monitor.check_live(), Ok(()));
        ticks.abort();
        tokio::time::sleep(LIVENESS_TIMEOUT).await;
        assert!(monitor.check_live().is_err_and(|why| why.contains("clients has been stuck")));
        assert!(monitor.check_ready().await.is_err_and(|why| why.contains("starting")));
        monitor.begin_stop();
        assert!(monitor.check_ready().await.is_err_and(|why| why.contains("stopping")));
    }
}
