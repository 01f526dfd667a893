//! Fails the n-th sync of the disk, for every n of a scripted run.
//!
//! After a failed sync, the contents of the disk are unknown, and a repeated sync may falsely
//! succeed. So the daemon must stop, and must not acknowledge requests that were sent after the
//! error. Restarted on a working disk, it must know everything that it had acknowledged.
//!
//! strace injects the error. It counts the calls of each thread separately, so one run can have
//! several errors.

mod errors;

use std::path::Path;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::paths::Paths;
use crate::rig::network::Network;
use crate::tally::Tally;
use crate::traced::script::{Script, Sent};
use crate::traced::{self, ALONE, TIMEOUT};
use crate::{Outcome, verdict};
use leasehold_testkit::Daemon;

/// Stops after this many complaints, because more of them show nothing new.
const COMPLAINTS_MAX: usize = 3;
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

/// Fails every sync of a lease node and then of a store. Returns true if all promises were kept.
pub(crate) async fn run(args: EioArgs) -> Outcome<bool> {
    let binary = args.paths.binary()?;
    let directory = args.paths.directory()?;
    let network = Network::create(ALONE.hosts())?;
    let (mut tally, mut complaints) = (Tally::default(), Vec::new());
    let started = Instant::now();
    for script in [Script::Lease, Script::Store] {
        let mut call = 1;
        loop {
            let below = directory.path().join(format!("{script:?}-{call}"));
            std::fs::create_dir_all(&below)?;
            let mut trial = Trial {
                network: &network,
                binary: &binary,
                machine: traced::machine_for(script, &network, &below, &binary)?,
                script,
                trace: below.join("strace.log"),
                call,
            };
            let injected = trial.run(&mut tally, &mut complaints).await?;
            if injected == 0 || complaints.len() >= COMPLAINTS_MAX {
                break;
            }
            call += args.step;
            if call > CALLS_MAX {
                return Err("the script makes more calls than it can".into());
            }
        }
        println!("{script:?}: every sync up to the {call}th of a thread has failed once");
    }
    let least = [("failed syncs", 20 / args.step), ("acknowledged before", 20 / args.step)];
    complaints.extend(verdict::too_little(&tally, &least, 1.0));
    verdict::tell("eio", 0, started.elapsed(), &tally, &complaints, args.paths.json.as_deref())?;
    directory.close(complaints.is_empty())?;
    Ok(complaints.is_empty())
}

/// One run of a daemon, in which one sync fails.
struct Trial<'a> {
    network: &'a Network,
    binary: &'a Path,
    machine: Daemon,
    script: Script,
    trace: PathBuf,
    call: u64,
}

impl Trial<'_> {
    /// Returns how many errors strace injected.
    async fn run(&mut self, tally: &mut Tally, complaints: &mut Vec<String>) -> Outcome<u64> {
        // Fails the n-th fsync and the n-th fdatasync of each thread.
        let inject = format!("inject=fsync,fdatasync:error=EIO:when={}", self.call);
        let options = ["-e", "trace=fsync,fdatasync", "-e", &inject];
        let mut command =
            traced::command(self.network, &self.machine, self.binary, &self.trace, &options);
        self.machine.spawn(&mut command, None)?;
        let address = format!("http://{}", self.machine.address);
        let sent = self.script.play(&address, &self.machine, TIMEOUT).await?;
        let errors = errors::errors(&self.trace)?;
        let title = format!("{:?}, sync {}", self.script, self.call);
        if let Some(first) = errors.iter().min() {
            tally.add("failed syncs", errors.len() as u64);
            tally.add(
                "acknowledged before",
                sent.iter().filter(|one| one.acknowledged).count() as u64,
            );
            let late = sent.iter().find(|one| one.acknowledged && one.sent_at > *first);
            if let Some(Sent { name, .. }) = late {
                complaints
                    .push(format!("{title}: {name} was asked after the error and acknowledged"));
            }
            if !self.has_stopped().await? {
                let words = self.machine.log_tail();
                complaints.push(format!("{title}: it went on after the error\n{words}"));
            }
        }
        traced::end(&self.machine).await?;
        self.machine.start()?;
        match self.script.read_back(&address, &sent, TIMEOUT).await {
            Ok(lost) => complaints.extend(lost.into_iter().map(|lost| format!("{title}: {lost}"))),
            Err(error) => {
                let words = self.machine.log_tail();
                complaints.push(format!("{title}: started again, {error}\n{words}"));
            }
        }
        tally.add("read back", sent.iter().filter(|one| one.acknowledged).count() as u64);
        self.machine.kill()?;
        Ok(errors.len() as u64)
    }

    async fn has_stopped(&mut self) -> Outcome<bool> {
        let deadline = Instant::now() + TIMEOUT;
        while self.machine.is_up() {
            if self.machine.ended()?.is_some_and(|status| !status.success()) {
                return Ok(true);
            }
            if Instant::now() > deadline {
                return Ok(false);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The script has already noticed the end of the daemon.
        Ok(true)
    }
}
