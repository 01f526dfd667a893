//! The code that `server` and `store` share: it reads the config, starts the runtime, and shuts
//! down on a signal or when the parent process exits.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use leasehold_host::{ConfigError, ConfigSources, FlushOnDrop, LogConfig, raise_open_files};
use leasehold_types::{exit_code, with_causes};
use tokio::sync::oneshot;

use crate::exit::{Exit, Failure};
use crate::os::{die_with_parent, disable_huge_pages};
use crate::output::{print_line, say};
use crate::process::{runtime, start_log};
use crate::signals;

/// How long blocking tasks may still run after the daemon has ended.
const BLOCKING_TASKS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shutdown may take in addition to draining in-flight calls.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    /// The config file. Environment variables override its keys: LEASEHOLD__DATA_DIR is `data_dir`,
    /// and LEASEHOLD__TLS__CA is `ca` in the `tls` section
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl ConfigArgs {
    /// Reads the config from the file and the environment.
    pub(crate) fn load<C>(&self, load: Load<C>) -> Result<C, Failure> {
        let sources = ConfigSources::with_environment(self.config.clone());
        load(&sources).map_err(|error| Failure::config(with_causes(&error)))
    }
}

type Load<C> = fn(&ConfigSources) -> Result<C, ConfigError>;

#[derive(Debug, clap::Args)]
pub(crate) struct DaemonArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Print the effective config without secrets, and exit: 0 if it is valid, 78 with the name of
    /// the wrong key if not
    #[arg(long)]
    pub(crate) check: bool,
    /// Stop at EOF on stdin, which is a pipe that closes when the parent process dies
    #[arg(long, hide = true)]
    pub(crate) stop_with_stdin: bool,
}

impl DaemonArgs {
    /// Reads the config.
    pub(crate) fn load<C>(&self, load: Load<C>) -> Result<C, Failure> {
        signals::block_reload_signals()?;
        self.config.load(load)
    }

    /// With `--check`, prints the config and returns `None`. Otherwise sets up logging,
    /// and raises the limit of open files to the maximum that the system allows.
    pub(crate) fn prepare<C>(
        &self,
        config: C,
        filter: Option<&str>,
        to_toml: fn(&C) -> String,
        log: fn(&C) -> &LogConfig,
    ) -> Result<Option<C>, Failure> {
        if self.check {
            print_line(to_toml(&config).trim_end())?;
            say("leasehold: the config is valid");
            return Ok(None);
        }
        start_log(filter, log(&config).clone())?;
        let open_files_max = raise_open_files();
        tracing::info!(open_files_max, "file descriptor limit");
        Ok(Some(config))
    }
}

/// Rejects client flags such as `--ca`, which a user could mistake for securing the daemon. The
/// matching environment variables are allowed, because a store needs them to ask its cluster.
pub(crate) fn refuse_client_options(matches: &ArgMatches) -> Result<(), Failure> {
    for (id, option) in [
        ("ca", "--ca"),
        ("cert", "--cert"),
        ("private_key", "--key"),
        ("bearer_file", "--bearer-file"),
        ("cluster_id", "--cluster-id"),
    ] {
        if matches.value_source(id) == Some(ValueSource::CommandLine) {
            return Err(Failure::usage(format!(
                "{option} is a client option, and would not protect this server; omit it, and use \
                 the config: `tls.ca`, `access`, or a store's `cluster_id`. A store takes its \
                 credentials for the cluster from variables such as LEASEHOLD_CA"
            )));
        }
    }
    Ok(())
}

/// Runs `serve` on `threads` threads, and passes it a future that completes when the daemon must
/// shut down: on a signal from [`signals::catch_shutdown`], or at EOF on stdin if `with_stdin` is
/// set. A second signal ends the process immediately. `drain` is how long `serve` waits for
/// in-flight calls.
///
/// `serve` first polls this future after it has opened its data directory and its ports. So the
/// first poll also sends the readiness notification to systemd.
pub(crate) fn run<S, F>(
    threads: usize,
    drain: Duration,
    with_stdin: bool,
    serve: S,
) -> Result<Exit, Failure>
where
    S: FnOnce(BoxFuture<'static, ()>) -> F,
    F: Future<Output = Result<(), Failure>>,
{
    if let Err(error) = disable_huge_pages() {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
    let runtime = runtime(threads)?;
    let ended = runtime.block_on(async {
        let mut stop = signals::catch_shutdown()?;
        let (request_shutdown, shutdown_requested) = oneshot::channel();
        let parent_gone = OptionFuture::from(with_stdin.then(watch_stdin_eof));
        let shutdown = async {
            notify_systemd_ready();
            shutdown_requested.map(drop).await;
        };
        let mut serving = std::pin::pin!(serve(shutdown.boxed()));
        tokio::select! {
            served = &mut serving => return served.map(|()| Exit::Done),
            signal = stop.next() => {
                say(&format!("leasehold: received {}, stopping", signals::name(signal)));
            }
            Some(_) = parent_gone => {}
        }
        exit_after(drain + SHUTDOWN_TIMEOUT);
        // This fails only if `serve` has just ended by itself.
        let _ = request_shutdown.send(());
        tokio::select! {
            served = serving => served.map(|()| Exit::Done),
            _ = stop.next() => Err(Failure::other("a second signal interrupted the shutdown")),
        }
    });
    // Dropping the runtime would wait for blocking tasks, which never end on a hanging disk.
    runtime.shutdown_timeout(BLOCKING_TASKS_TIMEOUT);
    ended
}

/// Ends the process if it still runs after `limit`. Waits on its own thread, because a hanging disk
/// can block the runtime.
fn exit_after(limit: Duration) {
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        say(&format!(
            "leasehold: the shutdown has not ended within {limit:?}, so the process exits now; \
             nothing that was acknowledged is lost, but check whether the disk or database hangs"
        ));
        drop(FlushOnDrop);
        std::process::exit(exit_code::OTHER.into());
    });
}

/// Sends the readiness notification of systemd. `systemctl start` waits for it, and so fails if the
/// daemon does not start.
fn notify_systemd_ready() {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let sent = UnixDatagram::unbound().and_then(|socket| socket.send_to(b"READY=1", &path));
    if let Err(error) = sent {
        tracing::warn!(%error, ?path, "cannot send the readiness notification to NOTIFY_SOCKET");
    }
}

/// Completes at EOF on stdin. Reads on its own thread, because a blocking read cannot be cancelled.
/// On Linux, the kernel also kills this process when the parent dies, even if this process is
/// suspended.
fn watch_stdin_eof() -> oneshot::Receiver<io::Result<u64>> {
    if let Err(error) = die_with_parent() {
        tracing::warn!(%error, "cannot set SIGKILL as the parent-death signal");
    }
    let (report_end, end) = oneshot::channel();
    std::thread::spawn(move || report_end.send(io::copy(&mut io::stdin(), &mut io::sink())));
    end
}
