//! Counts what a whole request costs in a real node: instructions, system calls and wake-ups.
//!
//! These figures depend on the size of batches, and so on timing. Four things keep them steady:
//! - The load comes in waves. The node is paused while all clients write, so it finds all requests
//!   immediately.
//! - The node's threads share one CPU, and a thread that is woken waits for the running one.
//! - The data is in memory, and the node's heartbeat and election timers are long.
//! - Each round is counted alone, and the lower quartile is the result, because a disturbance
//!   splits batches and so raises a count.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use leasehold_testkit::{Cluster, Daemon, Outcome, Setup, free_address};

use crate::load::{Load, Transport, Workload};

/// The costs of one request, keyed by names such as `unary-renewal-wake-ups`.
pub(crate) type Measurements = BTreeMap<String, Measurement>;

/// The cost of one request in one metric.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) value: f64,
    /// The factor by which the value may differ from its budget.
    pub(crate) ratio_max: f64,
}

/// Measures one metric. Each meter gets its own node, because its tool distorts the other metrics.
struct Meter {
    name: &'static str,
    /// The wrapper command under which the node runs.
    tool: &'static str,
    rounds: usize,
    /// Reads the cumulative count.
    read: fn(&Daemon) -> Outcome<u64>,
    decimals: usize,
    /// The allowed factor between value and budget. `README.md` lists the measured variation.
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

/// Measures all metrics for this `leasehold` binary. Prints each as a line of `budgets.toml`.
pub(crate) fn count(program: &Path) -> Outcome<Measurements> {
    let mut measurements = Measurements::new();
    for meter in &METERS {
        let directory = tempfile::tempdir_in("/dev/shm")?;
        let cluster = Arc::new(cluster_of_one(program, directory.path(), meter.tool)?);
        // Resumes the node when the load's only thread parks, that is, after it has sent a whole
        // wave.
        let paused = Arc::clone(&cluster);
        let resume =
            move || paused.daemons().filter(|node| node.is_paused()).for_each(|node| node.resume());
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().on_thread_park(resume).build()?;
        measurements.extend(runtime.block_on(meter.count(&cluster))?);
    }
    Ok(measurements)
}

fn cluster_of_one(program: &Path, directory: &Path, tool: &'static str) -> Outcome<Cluster> {
    let cpu = leasehold_testkit::os::last_cpu()?.to_string();
    let mut setup = Setup::new(program, directory);
    setup.node_config = LONG_TIMERS.to_owned();
    setup.command = Box::new(move |_, program| {
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", &cpu, "chrt", "--batch", "0"]);
        command.args(tool.split_whitespace()).arg(program);
        command
    });
    let mut cluster = Cluster::new(setup);
    cluster.add_node(free_address(), free_address())?;
    Ok(cluster)
}

impl Meter {
    async fn count(&self, cluster: &Cluster) -> Outcome<Measurements> {
        cluster.start().await?;
        let (node, mut measurements) = (&cluster.nodes[0], Measurements::new());
        for (transport, over) in [(Transport::Unary, "unary"), (Transport::Session, "session")] {
            let mut load = Load::start(node, transport).await?;
            for (work, what) in [(Workload::Renewals, "renewal"), (Workload::Pairs, "pair")] {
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
                measurements.insert(name, Measurement { value, ratio_max: self.ratio_max });
            }
        }
        Ok(measurements)
    }
}

/// The instruction count of all threads. The first call switches counting on.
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

/// Number of system calls that strace has written to the node's log. The second line of an
/// interrupted call is not counted.
fn system_calls(node: &Daemon) -> Outcome<u64> {
    Ok(node.log().lines().filter(|line| !line.contains(" resumed>")).count() as u64)
}

/// How often the node's threads have gone to sleep.
fn wake_ups(node: &Daemon) -> Outcome<u64> {
    let threads = fs::read_dir(format!("/proc/{}/task", pid(node)?))?;
    // A thread may have exited since the listing.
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
