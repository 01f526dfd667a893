//! Fails the n-th fsync, for every n of a scripted run.
//!
//! After a failed fsync, the contents of the disk are unknown, and a retried fsync may falsely
//! succeed. So the daemon must stop, and must not acknowledge requests that were sent after the
//! error. Restarted on a working disk, it must recover everything that it had acknowledged.
//!
//! strace injects the error. It counts the calls of each thread separately, so one run can have
//! several errors.

mod errors;

use std::path::Path;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::paths::Paths;
use crate::tally::EventCounts;
use crate::testbed::network::Network;
use crate::traced::script::{Attempt, Script};
use crate::traced::{self, SINGLE_NODE, TIMEOUT};
use crate::{Outcome, verdict};
use leasehold_testkit::Daemon;

/// The run stops after this many failures.
const FAILURES_MAX: usize = 3;
/// An upper limit for n. No thread makes this many calls in a script, so reaching it is a bug in
/// this test.
const CALLS_MAX: u64 = 400;

/// The arguments of `leasehold-chaos eio`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EioArgs {
    #[command(flatten)]
    pub(crate) paths: Paths,
    /// Test only every n-th call
    #[arg(long, default_value_t = 1)]
    pub(crate) step: u64,
}

/// Fails every fsync of a lease node and then of a store. Returns true if all checks pass.
pub(crate) async fn run(args: EioArgs) -> Outcome<bool> {
    let binary = args.paths.binary()?;
    let directory = args.paths.directory()?;
    let network = Network::create(SINGLE_NODE.hosts())?;
    let (mut tally, mut failures) = (EventCounts::default(), Vec::new());
    let started = Instant::now();
    for script in [Script::Lease, Script::Store] {
        let mut call = 1;
        loop {
            let below = directory.path().join(format!("{script:?}-{call}"));
            std::fs::create_dir_all(&below)?;
            let (daemon, node) = traced::daemons_for(script, &network, &below, &binary)?;
            let mut trial = FsyncFailureTest {
                network: &network,
                binary: &binary,
                daemon,
                node,
                script,
                trace: below.join("strace.log"),
                call,
            };
            let injected = trial.run(&mut tally, &mut failures).await?;
            if injected == 0 || failures.len() >= FAILURES_MAX {
                break;
            }
            call += args.step;
            if call > CALLS_MAX {
                return Err("the script made more fsync calls than CALLS_MAX allows".into());
            }
        }
        if call == 1 {
            failures.push(format!("{script:?}: the run ended at its first fsync"));
        }
        println!("{script:?}: injected an error into each thread's fsyncs up to number {call}");
    }
    let minimum = [("failed syncs", 20 / args.step), ("acknowledged before", 20 / args.step)];
    failures.extend(verdict::below_minimum(&tally, &minimum, 1.0));
    verdict::report("eio", 0, started.elapsed(), &tally, &failures, args.paths.json.as_deref())?;
    directory.close(failures.is_empty())?;
    Ok(failures.is_empty())
}

/// One run of a daemon, in which one fsync fails.
struct FsyncFailureTest<'a> {
    network: &'a Network,
    binary: &'a Path,
    daemon: Daemon,
    /// The node of a store. It runs on after the error, so it unbinds a store that has lost a step.
    node: Option<Daemon>,
    script: Script,
    trace: PathBuf,
    call: u64,
}

impl FsyncFailureTest<'_> {
    /// Returns how many errors strace injected.
    async fn run(&mut self, tally: &mut EventCounts, failures: &mut Vec<String>) -> Outcome<u64> {
        // Fails the n-th fsync and the n-th fdatasync of each thread.
        let inject = format!("inject=fsync,fdatasync:error=EIO:when={}", self.call);
        let options = ["-e", "trace=fsync,fdatasync", "-e", &inject];
        let mut command =
            traced::command(self.network, &self.daemon, self.binary, &self.trace, &options);
        self.daemon.spawn(&mut command, None)?;
        let address = format!("http://{}", self.daemon.address);
        let sent = self.script.play(&address, &self.daemon, self.node.as_ref(), TIMEOUT).await?;
        let errors = errors::errors(&self.trace)?;
        let title = format!("{:?}, sync {}", self.script, self.call);
        if let Some(first) = errors.iter().min() {
            tally.add("failed syncs", errors.len() as u64);
            tally.add(
                "acknowledged before",
                sent.iter().filter(|one| one.acknowledged).count() as u64,
            );
            let late = sent.iter().find(|one| one.acknowledged && one.sent_at > *first);
            if let Some(Attempt { name, .. }) = late {
                failures.push(format!("{title}: {name} was sent after the error but acknowledged"));
            }
            if !self.has_stopped().await? {
                let logs = self.daemon.log_tail();
                failures.push(format!("{title}: the daemon survived the error\n{logs}"));
            }
        }
        traced::end(&self.daemon).await?;
        self.daemon.start()?;
        match self.script.read_back(&address, &sent, self.node.as_ref(), TIMEOUT).await {
            Ok(lost) => failures.extend(lost.into_iter().map(|lost| format!("{title}: {lost}"))),
            Err(error) => {
                let logs = self.daemon.log_tail();
                failures.push(format!("{title}: after the restart, {error}\n{logs}"));
            }
        }
        tally.add("read back", sent.iter().filter(|one| one.acknowledged).count() as u64);
        self.daemon.kill()?;
        Ok(errors.len() as u64)
    }

    async fn has_stopped(&mut self) -> Outcome<bool> {
        let deadline = Instant::now() + TIMEOUT;
        while self.daemon.is_up() {
            if self.daemon.ended()?.is_some_and(|status| !status.success()) {
                return Ok(true);
            }
            if Instant::now() > deadline {
                return Ok(false);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The script has already seen the daemon exit.
        Ok(true)
    }
}
