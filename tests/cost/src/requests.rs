//! Counts what a whole request costs in a real node: instructions, system calls and wake-ups.
//!
//! These figures depend on the size of batches, and so on timing. Four things keep them steady:
//! - The load comes in waves. The node is paused while all clients write, so it finds all requests
//!   at once.
//! - The node's threads share one processor, and a thread that is woken waits for the running one.
//! - The data is in memory, and the node's heartbeat and election timers are long.
//! - Each round is counted alone, and the lower quartile is the result, because a disturbance
//!   splits batches and so raises a count.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use leasehold_testkit::{Cluster, Daemon, Outcome, Setup, free_address};

use crate::load::{Load, Transport, Work};

/// The figures for one request, by names like `unary-renewal-wake-ups`.
pub(crate) type Figures = BTreeMap<String, Figure>;

/// What one request costs by one meter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figure {
    pub(crate) value: f64,
    /// By which factor the value may differ from its budget.
    pub(crate) ratio_max: f64,
}

/// Counts one thing. Each meter has a node of its own, because its tool disturbs the other counts.
struct Meter {
    name: &'static str,
    /// The command line before the node's own.
    tool: &'static str,
    rounds: usize,
    /// The total so far.
    read: fn(&Daemon) -> Outcome<u64>,
    decimals: usize,
    /// It follows from the spread in `README.md`.
    ratio_max: f64,
}

const METERS: [Meter; 3] = [
    Meter {
        name: "instructions",
        tool: "valgrind --tool=callgrind --instr-atstart=no --callgrind-out-file=/dev/null \
               --fair-sched=yes --trace-children=yes",
        rounds: 4,
        read: instructions,
        decimals: 0,
        ratio_max: 1.2,
    },
    Meter {
        name: "system-calls",
        tool: "strace --daemonize --follow-forks --raw=all --signal=none",
        rounds: 16,
        read: system_calls,
        decimals: 3,
        ratio_max: 4.0,
    },
    Meter { name: "wake-ups", tool: "", rounds: 32, read: wake_ups, decimals: 3, ratio_max: 2.0 },
];

const LONG_TIMERS: &str = r#"
    timing = { heartbeat = "10s", election_min = "30s", election_max = "1m" }
    cluster = { ttl_min = "1h" }
"#;

/// Counts all figures in nodes of this `leasehold` program. Prints each as a line of
/// `budgets.toml`.
pub(crate) fn count(program: &Path) -> Outcome<Figures> {
    let mut figures = Figures::new();
    for meter in &METERS {
        let directory = tempfile::tempdir_in("/dev/shm")?;
        let cluster = Arc::new(cluster_of_one(program, directory.path(), meter.tool)?);
        // The load's only thread parks when it has written all requests of a wave.
        let paused = Arc::clone(&cluster);
        let resume =
            move || paused.daemons().filter(|node| node.is_paused()).for_each(|node| node.resume());
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().on_thread_park(resume).build()?;
        figures.extend(runtime.block_on(meter.count(&cluster))?);
    }
    Ok(figures)
}

fn cluster_of_one(program: &Path, directory: &Path, tool: &'static str) -> Outcome<Cluster> {
    let processor = leasehold_testkit::os::last_cpu()?.to_string();
    let mut setup = Setup::new(program, directory);
    setup.node_config = LONG_TIMERS.to_owned();
    setup.command = Box::new(move |_, program| {
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", &processor, "chrt", "--batch", "0"]);
        command.args(tool.split_whitespace()).arg(program);
        command
    });
    let mut cluster = Cluster::new(setup);
    cluster.add_node(free_address(), free_address())?;
    Ok(cluster)
}

impl Meter {
    async fn count(&self, cluster: &Cluster) -> Outcome<Figures> {
        cluster.start().await?;
        let (node, mut figures) = (&cluster.nodes[0], Figures::new());
        for (transport, over) in [(Transport::Unary, "unary"), (Transport::Session, "session")] {
            let mut load = Load::start(node, transport).await?;
            for (work, what) in [(Work::Renewals, "renewal"), (Work::Pairs, "pair")] {
                let (mut before, mut costs) = ((self.read)(node)?, Vec::new());
                for _ in 0..self.rounds {
                    let requests = load.round(work).await?;
                    let after = (self.read)(node)?;
                    costs.push(after.saturating_sub(before) as f64 / requests as f64);
                    before = after;
                }
                costs.sort_by(f64::total_cmp);
                let name = format!("{over}-{what}-{}", self.name);
                let value = costs[self.rounds / 4];
                println!("{name} = {value:.*}", self.decimals);
                figures.insert(name, Figure { value, ratio_max: self.ratio_max });
            }
        }
        Ok(figures)
    }
}

/// The instructions of all threads. The first call switches counting on.
fn instructions(node: &Daemon) -> Outcome<u64> {
    let output = Command::new("vgdb")
        .arg(format!("--pid={}", pid(node)?))
        .args(["-c", "instrumentation on", "-c", "status internal"])
        .output()?;
    if !output.status.success() {
        return Err(format!("vgdb cannot read the count of callgrind: {output:?}").into());
    }
    sum_of("events-", &String::from_utf8_lossy(&output.stdout))
}

/// The calls that strace has written to the node's log. An interrupted call has a second line.
fn system_calls(node: &Daemon) -> Outcome<u64> {
    Ok(node.log().lines().filter(|line| !line.contains(" resumed>")).count() as u64)
}

/// How often the node's threads have gone to sleep.
fn wake_ups(node: &Daemon) -> Outcome<u64> {
    let threads = fs::read_dir(format!("/proc/{}/task", pid(node)?))?;
    // A thread may have ended since the listing.
    let statuses = threads.flatten().flat_map(|one| fs::read_to_string(one.path().join("status")));
    sum_of("voluntary_ctxt_switches", &statuses.collect::<String>())
}

/// Adds the numbers in all lines `KEY: number`. A thread's number may follow the key.
fn sum_of(key: &str, text: &str) -> Outcome<u64> {
    let lines = text.lines().filter_map(|line| {
        line.strip_prefix(key)?.trim_start_matches(char::is_numeric).strip_prefix(':')
    });
    lines.map(|number| Ok(number.trim().parse::<u64>()?)).sum()
}

fn pid(node: &Daemon) -> Outcome<i32> {
    Ok(node.pid().ok_or("the node has ended")?.as_raw_nonzero().get())
}
