//! Runs one attack on one cluster: first the load alone, then the load under attack. Then checks
//! for harm.

use std::future::IntoFuture as _;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use leasehold_testkit::os::{last_cpu, pin_to_cpu};

use crate::Outcome;
use crate::catalogue::{Attack, Guarantee};
use crate::findings::{Findings, note};
use crate::honest::{self, HonestLoad, Latencies};
use crate::target::{Origin, Protocol, Target};
use crate::testbed::Cluster;

/// How long the load runs alone, to measure its latencies without an attack.
const BASELINE_DURATION: Duration = Duration::from_secs(3);
/// How long the load continues after the attack, because harm can appear late.
const COOLDOWN: Duration = Duration::from_secs(2);
/// How long an attacker may take to stop after the attack's deadline.
const ATTACKER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the cluster may take to grant a lease after the attack.
const GRANT_TIMEOUT: Duration = Duration::from_secs(10);

/// If a process uses more memory than this, the attack has done harm.
const MEMORY_MAX: u64 = 1 << 30;
/// A process that uses more memory than this is killed, to protect the machine.
const MEMORY_DANGEROUS: u64 = 3 << 30;
/// Maximum ratio between the 99th percentiles with and without the attack.
const SLOWDOWN_MAX: u32 = 10;
/// If the p99 without the attack is below this value, this value is used as the baseline.
const LATENCY_FLOOR: Duration = Duration::from_millis(2);

/// The kind of harm that the machine itself can cause, by a slow disk or by other load.
const SLOW: &str = "slow";

/// How many times an attack runs if slow responses are the only harm.
const RUNS_MAX: usize = 5;

/// How long each attack lasts, and what counts as harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Profile {
    /// 10 s for each attack, skipping variants; latencies are printed but not checked
    Ci,
    /// 30 s for each attack, including variants
    Long,
}

impl Profile {
    fn duration(self) -> Duration {
        match self {
            Self::Ci => Duration::from_secs(10),
            Self::Long => Duration::from_secs(30),
        }
    }
}

/// Runs one attack, and reruns it if high latency is the only harm. The machine itself is sometimes
/// slow, but a harmful attack slows the cluster down in every run.
pub(crate) async fn run_with_retries(
    (attack, protocol): (&Attack, Protocol),
    profile: Profile,
    binary: &Path,
    directory: &Path,
) -> Outcome<Findings> {
    let directory_of = |number: usize| directory.join(format!("run-{number}"));
    for number in 1..RUNS_MAX {
        let findings = run((attack, protocol), profile, binary, &directory_of(number)).await?;
        if !findings.all_harm_is_of_kind(SLOW) {
            return Ok(findings);
        }
        note("only the latency was too high: running again to rule out machine noise");
    }
    run((attack, protocol), profile, binary, &directory_of(RUNS_MAX)).await
}

/// Runs one attack once.
async fn run(
    (attack, protocol): (&Attack, Protocol),
    profile: Profile,
    binary: &Path,
    directory: &Path,
) -> Outcome<Findings> {
    std::fs::create_dir_all(directory)?;
    let findings = Findings::new();
    let cluster = Arc::new(Cluster::prepare(attack.setup, directory, binary)?);
    cluster.start().await?;
    let is_strict =
        attack.from != Origin::HonestAddress && attack.guarantee >= Guarantee::Responses;
    let shortest_lease = match attack.guarantee {
        Guarantee::Everything | Guarantee::Responses | Guarantee::Leader | Guarantee::Failover => {
            Duration::from_secs(5)
        }
        // Shorter leases can expire while there is no leader.
        Guarantee::Leases => Duration::from_secs(10),
        Guarantee::Processes => Duration::MAX,
    };
    let criteria = honest::HarmCriteria { shortest_lease, answers: is_strict };
    let load = HonestLoad::start(&cluster, directory, criteria, &findings).await?;
    let (acquires, writes) = (load.acquires.clone(), load.writes.clone());
    let idle_began = Instant::now();
    tokio::time::sleep(BASELINE_DURATION).await;

    let before =
        cluster.wait_for_leader(GRANT_TIMEOUT).await.ok_or("no leader before the attack")?;
    let began = Instant::now();
    findings.attack_begins();
    let target = Target {
        cluster: Arc::clone(&cluster),
        leader: before.node,
        from: attack.from,
        protocol,
        until: began + profile.duration(),
        findings: findings.clone(),
    };
    let attacker = attack_in_thread(attack, target);
    watch(&cluster, &attacker, &findings).await?;
    let ended = Instant::now();
    match attacker.join().map_err(|_| "the attacker panicked")? {
        // The attacker can fail because the attacked process has exited.
        Err(error) if !findings.harm_reports().is_empty() => {
            note(&format!("the attacker failed after it had done harm: {error}"));
        }
        ended => ended?,
    }
    tokio::time::sleep(COOLDOWN).await;
    report_exits(&cluster, &findings)?;

    if attack.guarantee >= Guarantee::Leader {
        match cluster.wait_for_leader(GRANT_TIMEOUT).await {
            Some(after) if after == before => {}
            after => findings.harm("leader changed", &format!("from {before:?} to {after:?}")),
        }
    }
    let is_checked =
        is_strict && attack.guarantee == Guarantee::Everything && profile == Profile::Long;
    for (what, latencies) in [("acquire", &acquires), ("store write", &writes)] {
        compare_latencies(what, latencies, idle_began..began, began..ended, is_checked, &findings);
    }
    grant_through_every_node(&cluster, &findings).await?;
    load.finish(directory, &findings).await?;
    Ok(findings)
}

/// Runs the attacker on one CPU, in its own thread and runtime, so that it does not delay the
/// honest load.
fn attack_in_thread(attack: &Attack, target: Target) -> JoinHandle<Outcome<()>> {
    let run = attack.run;
    std::thread::spawn(move || {
        pin_to_cpu(last_cpu()?)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let last = tokio::time::Instant::from_std(target.until + ATTACKER_TIMEOUT);
        let attack = async { tokio::time::timeout_at(last, run(target)).await };
        runtime.block_on(attack).map_err(|_| "the attacker did not end in time")?
    })
}

/// Watches the processes until the attacker has ended.
async fn watch(
    cluster: &Cluster,
    attacker: &JoinHandle<Outcome<()>>,
    findings: &Findings,
) -> Outcome<()> {
    let mut is_large = vec![false; cluster.daemons().count()];
    while !attacker.is_finished() {
        report_exits(cluster, findings)?;
        for (daemon, is_large) in cluster.daemons().zip(&mut is_large) {
            let memory = crate::testbed::peak_memory(daemon);
            findings.record_max("peak memory in MB", memory >> 20);
            if memory > MEMORY_MAX && !*is_large {
                *is_large = true;
                findings.harm("memory", &format!("{} uses more than 1 GB", daemon.name));
            }
            if memory > MEMORY_DANGEROUS {
                note(&format!("killing {}, because it uses more than 3 GB", daemon.name));
                daemon.kill()?;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

fn report_exits(cluster: &Cluster, findings: &Findings) -> Outcome<()> {
    for daemon in cluster.daemons() {
        if let Some(status) = daemon.ended()? {
            let what = format!("{}, {status}:\n      {}", daemon.name, daemon.log_tail());
            findings.harm("process exited", &what);
        }
    }
    Ok(())
}

/// Compares the 99th percentiles with and without the attack.
fn compare_latencies(
    what: &str,
    latencies: &Latencies,
    idle: Range<Instant>,
    attacked: Range<Instant>,
    is_checked: bool,
    findings: &Findings,
) {
    let (idle, attacked) = (latencies.p99(idle), latencies.p99(attacked));
    let allowed = idle.max(LATENCY_FLOOR) * SLOWDOWN_MAX;
    let figures = format!("{what} p99 {attacked:.1?} under attack, {idle:.1?} without");
    note(&figures);
    if is_checked && attacked > allowed {
        findings.harm(SLOW, &format!("{figures}; at most {allowed:.1?} is allowed"));
    }
}

async fn grant_through_every_node(cluster: &Cluster, findings: &Findings) -> Outcome<()> {
    for (number, endpoint) in cluster.endpoints().into_iter().enumerate() {
        let client = honest::client(vec![endpoint])?;
        let acquire = client.acquire(&format!("after/{number}")).into_future();
        let why = match tokio::time::timeout(GRANT_TIMEOUT, acquire).await {
            Ok(Ok(_)) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {GRANT_TIMEOUT:?}"),
        };
        findings.harm("no grant after the attack", &format!("through node-{}: {why}", number + 1));
    }
    Ok(())
}
