//! Simulates a power cut at every fsync of a scripted run.
//!
//! strace records every system call that changes a daemon's data directory. These calls are
//! replayed on a simulated disk ([`leasehold_fake_disk`]), which tracks durability. The power fails
//! before and after each fsync. Synced data survives, and other writes survive, are lost or are
//! torn. Then the real daemon starts on this disk. It must recover everything that it had
//! acknowledged.
//!
//! The simulator cuts the power at more points, but sees only the calls of our disk trait. This
//! test sees the system calls, so it also finds an fsync that is missing or applied to the wrong
//! file.
//!
//! A negative control replays the calls without the fsyncs, and must lose data.

mod calls;
mod replay;

use std::path::Path;
use std::time::{Duration, Instant};

use crate::paths::Paths;
use crate::tally::EventCounts;
use crate::testbed::network::Network;
use crate::traced::script::{Attempt, Script};
use crate::traced::{self, SINGLE_NODE, TIMEOUT};
use crate::{Outcome, verdict};
use calls::{CreatedDirectories, Syscall};
use leasehold_testkit::Daemon;
use replay::{PowerCut, Replay};

/// The run stops after this many failures.
const FAILURES_MAX: usize = 3;
/// The startup timeout in the negative control. A daemon that does not serve by then counts as data
/// loss.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(3);

/// The arguments of `leasehold-chaos power`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PowerArgs {
    #[command(flatten)]
    pub(crate) paths: Paths,
    /// Test only every n-th power cut
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) step: u64,
    /// Seed that decides which unsynced writes survive
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
}

/// Cuts the power of a lease node and then of a store. Returns true if all checks pass.
pub(crate) async fn run(args: PowerArgs) -> Outcome<bool> {
    let binary = args.paths.binary()?;
    let directory = args.paths.directory()?;
    let network = Network::create(SINGLE_NODE.hosts())?;
    let (mut tally, mut failures) = (EventCounts::default(), Vec::new());
    let started = Instant::now();
    for script in [Script::Lease, Script::Store] {
        let below = directory.path().join(format!("{script:?}"));
        let (sent, calls, created) =
            record(script, &network, &below.join("recorded"), &binary).await?;
        tally.add("directories made", created.count);
        let unsynced_directories = created.unsynced_directories.iter().map(|path| {
            format!("{script:?}: the directory entry of {} was not durable", path.display())
        });
        failures.extend(unsynced_directories);
        let again = below.join("again");
        std::fs::create_dir_all(&again)?;
        let mut trial = PowerCutTest {
            // A store restarts without its node, which knows the end of the script.
            daemon: traced::daemons_for(script, &network, &again, &binary)?.0,
            script,
            sent: &sent,
        };
        let cuts = replay::cuts(&calls, args.seed);
        for cut in cuts.iter().step_by(usize::try_from(args.step)?) {
            let lost = trial.run(&calls, cut, TIMEOUT, &mut tally).await?;
            failures
                .extend(lost.map(|lost| format!("{script:?}, {}: {lost}", cut.describe(&calls))));
            if failures.len() >= FAILURES_MAX {
                break;
            }
        }
        println!("{script:?}: {} cuts around the syncs of {} calls", cuts.len(), calls.len());
        let control = PowerCut::without_syncs(&calls);
        match trial.run(&calls, &control, CONTROL_TIMEOUT, &mut EventCounts::default()).await? {
            Some(_) => tally.add("controls that lost something", 1),
            None => failures.push(format!("{script:?}: the negative control lost no data")),
        }
    }
    // Each of the two daemons creates two directories: its data directory and the parent.
    let minimum = [
        ("directories made", 4),
        ("power cuts", 60 / args.step),
        ("acknowledged before", 200 / args.step),
    ];
    failures.extend(verdict::below_minimum(&tally, &minimum, 1.0));
    verdict::report(
        "power",
        args.seed,
        started.elapsed(),
        &tally,
        &failures,
        args.paths.json.as_deref(),
    )?;
    directory.close(failures.is_empty())?;
    Ok(failures.is_empty())
}

/// Runs the script. Returns its requests, the calls that changed the data, and the directories that
/// the daemon created.
async fn record(
    script: Script,
    network: &Network,
    directory: &Path,
    binary: &Path,
) -> Outcome<(Vec<Attempt>, Vec<Syscall>, CreatedDirectories)> {
    std::fs::create_dir_all(directory)?;
    let (daemon, node) = traced::daemons_for(script, network, directory, binary)?;
    let log = directory.join("strace.log");
    let mut command = traced::command(network, &daemon, binary, &log, calls::OPTIONS);
    daemon.spawn(&mut command, None)?;
    let address = format!("http://{}", daemon.address);
    let sent = script.play(&address, &daemon, node.as_ref(), TIMEOUT).await?;
    traced::end(&daemon).await?;
    let log = std::fs::read_to_string(&log)?;
    Ok((sent, calls::read(&log, &daemon.data)?, calls::created_directories(&log, &daemon.data)?))
}

/// Restarts a daemon on the disk state after each power cut.
struct PowerCutTest<'a> {
    daemon: Daemon,
    script: Script,
    sent: &'a [Attempt],
}

impl PowerCutTest<'_> {
    /// Returns a description of the first loss.
    async fn run(
        &mut self,
        calls: &[Syscall],
        cut: &PowerCut,
        timeout: Duration,
        tally: &mut EventCounts,
    ) -> Outcome<Option<String>> {
        Replay::until(calls, cut)?.write_to(&self.daemon.data)?;
        let before = |one: &&Attempt| one.acknowledged && one.answered_at < cut.at;
        let sent: Vec<Attempt> = self.sent.iter().filter(before).cloned().collect();
        tally.add("power cuts", 1);
        tally.add("acknowledged before", sent.len() as u64);
        self.daemon.start()?;
        let address = format!("http://{}", self.daemon.address);
        let lost = match self.script.read_back(&address, &sent, None, timeout).await {
            Ok(lost) => lost.into_iter().next(),
            Err(error) => {
                let logs = self.daemon.log_tail();
                Some(format!("after the restart, {error}\n{logs}"))
            }
        };
        self.daemon.kill()?;
        Ok(lost)
    }
}
