//! Cuts the power at every sync of a scripted run.
//!
//! strace records every system call that changes a daemon's data directory. A replay repeats these
//! calls on a simulated disk ([`leasehold_fake_disk`]), which knows what is durable. The power
//! fails before and after each sync. Synced data stays, and other writes survive, vanish or are
//! torn. Then the real daemon starts on this disk. It must know everything that it had acknowledged
//! before the power failed.
//!
//! The simulator cuts the power at more moments, but it only sees calls of our own disk trait. This
//! test sees the system calls. So it also finds a sync that our code or a library forgets, or
//! applies to the wrong file.
//!
//! A control repeats the calls without the syncs. If nothing is lost then, this test could not
//! detect a loss.

mod calls;
mod replay;

use std::path::Path;
use std::time::{Duration, Instant};

use crate::paths::Paths;
use crate::rig::network::Network;
use crate::tally::Tally;
use crate::traced::script::{Script, Sent};
use crate::traced::{self, ALONE, TIMEOUT};
use crate::{Outcome, verdict};
use calls::{Call, Made};
use leasehold_testkit::Daemon;
use replay::{Cut, Replay};

/// Stops after this many complaints, because more of them show nothing new.
const COMPLAINTS_MAX: usize = 3;
/// The timeout for a control. If the daemon does not serve by then, that counts as a loss.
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

/// Cuts the power of a lease node and then of a store. Returns true if all promises were kept.
pub(crate) async fn run(args: PowerArgs) -> Outcome<bool> {
    let binary = args.paths.binary()?;
    let directory = args.paths.directory()?;
    let network = Network::create(ALONE.hosts())?;
    let (mut tally, mut complaints) = (Tally::default(), Vec::new());
    let started = Instant::now();
    for script in [Script::Lease, Script::Store] {
        let below = directory.path().join(format!("{script:?}"));
        let (sent, calls, made) =
            record(script, &network, &below.join("recorded"), &binary).await?;
        tally.add("directories made", made.count);
        let in_vain = made
            .in_vain
            .iter()
            .map(|path| format!("{script:?}: the name of {} was not durable", path.display()));
        complaints.extend(in_vain);
        let again = below.join("again");
        std::fs::create_dir_all(&again)?;
        let mut trial = Trial {
            machine: traced::machine_for(script, &network, &again, &binary)?,
            script,
            sent: &sent,
        };
        let cuts = replay::cuts(&calls, args.seed);
        for cut in cuts.iter().step_by(usize::try_from(args.step)?) {
            let lost = trial.run(&calls, cut, TIMEOUT, &mut tally).await?;
            complaints.extend(lost.map(|lost| format!("{script:?}, {}: {lost}", cut.told(&calls))));
            if complaints.len() >= COMPLAINTS_MAX {
                break;
            }
        }
        println!("{script:?}: {} cuts around the syncs of {} calls", cuts.len(), calls.len());
        let control = Cut::without_syncs(&calls);
        match trial.run(&calls, &control, CONTROL_TIMEOUT, &mut Tally::default()).await? {
            Some(_) => tally.add("controls that lost something", 1),
            None => complaints.push(format!("{script:?}: without any sync nothing was lost")),
        }
    }
    // Each of the two machines creates its data directory and the parent of that.
    let least = [
        ("directories made", 4),
        ("power cuts", 60 / args.step),
        ("acknowledged before", 200 / args.step),
    ];
    complaints.extend(verdict::too_little(&tally, &least, 1.0));
    verdict::tell(
        "power",
        args.seed,
        started.elapsed(),
        &tally,
        &complaints,
        args.paths.json.as_deref(),
    )?;
    directory.close(complaints.is_empty())?;
    Ok(complaints.is_empty())
}

/// Runs the script. Returns its requests, the calls that changed the data, and the directories that
/// the daemon created.
async fn record(
    script: Script,
    network: &Network,
    directory: &Path,
    binary: &Path,
) -> Outcome<(Vec<Sent>, Vec<Call>, Made)> {
    std::fs::create_dir_all(directory)?;
    let machine = traced::machine_for(script, network, directory, binary)?;
    let log = directory.join("strace.log");
    let mut command = traced::command(network, &machine, binary, &log, calls::OPTIONS);
    machine.spawn(&mut command, None)?;
    let address = format!("http://{}", machine.address);
    let sent = script.play(&address, &machine, TIMEOUT).await?;
    traced::end(&machine).await?;
    let log = std::fs::read_to_string(&log)?;
    Ok((sent, calls::read(&log, &machine.data)?, calls::made(&log, &machine.data)?))
}

/// A daemon that is restarted on what each power cut has left.
struct Trial<'a> {
    machine: Daemon,
    script: Script,
    sent: &'a [Sent],
}

impl Trial<'_> {
    /// Returns a description of the first loss.
    async fn run(
        &mut self,
        calls: &[Call],
        cut: &Cut,
        timeout: Duration,
        tally: &mut Tally,
    ) -> Outcome<Option<String>> {
        Replay::until(calls, cut)?.write_to(&self.machine.data)?;
        let before = |one: &&Sent| one.acknowledged && one.answered_at < cut.at;
        let sent: Vec<Sent> = self.sent.iter().filter(before).cloned().collect();
        tally.add("power cuts", 1);
        tally.add("acknowledged before", sent.len() as u64);
        self.machine.start()?;
        let address = format!("http://{}", self.machine.address);
        let lost = match self.script.read_back(&address, &sent, timeout).await {
            Ok(lost) => lost.into_iter().next(),
            Err(error) => {
                let words = self.machine.log_tail();
                Some(format!("started again, {error}\n{words}"))
            }
        };
        self.machine.kill()?;
        Ok(lost)
    }
}
