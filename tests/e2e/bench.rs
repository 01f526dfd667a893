//! Runs every workload of `leasehold bench` for a short time, over each transport.
//!
//! The tests check counts and formats, never times. On a busy machine, a short run may do too
//! little. Then the test repeats it with four times the duration or the ttl.

use std::process::{Command, Output, Stdio};

use crate::harness::{Cluster, binary};

/// A result of a run: workload, interface, measure, outcome and count.
type Row = (String, String, String, String, u64);

/// The results of a run with JSON output.
fn rows(output: &Output) -> Vec<Row> {
    let text = String::from_utf8_lossy(&output.stdout);
    let word = |row: &serde_json::Value, key: &str| row[key].as_str().unwrap_or("").to_owned();
    let row = |line: &str| {
        let row: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!(row["kind"], "measure", "{line}");
        let latency = &row["latency_us"];
        let order = ["p50", "p90", "p99", "p999", "max"].map(|key| latency[key].as_f64());
        assert!(order.is_sorted(), "percentiles rise: {line}");
        let word = |key| word(&row, key);
        let count = row["count"].as_u64().unwrap();
        (word("workload"), word("over"), word("measure"), word("outcome"), count)
    };
    text.lines().map(row).collect()
}

/// Repeats the run with a longer time until `enough` accepts the results.
async fn run_until_enough_samples(
    mut run: impl AsyncFnMut(&str) -> Output,
    enough: impl Fn(&[Row]) -> Result<(), String>,
) {
    for time in ["250ms", "1s", "4s", "16s"] {
        let output = run(time).await;
        let rows = rows(&output);
        match (output.status.code(), enough(&rows)) {
            (Some(0), Ok(())) => return,
            (code, verdict) => {
                let stderr = String::from_utf8_lossy(&output.stderr);
                println!("with {time}: {code:?}, {:?}: {rows:?}\n{stderr}", verdict.err());
            }
        }
    }
    panic!("no run has enough samples");
}

/// Returns the text as an error if the condition is false.
fn ensure(condition: bool, what: impl std::fmt::Display) -> Result<(), String> {
    condition.then_some(()).ok_or_else(|| what.to_string())
}

fn count(rows: &[Row], key: [&str; 4]) -> u64 {
    let found = rows.iter().filter(|(workload, over, measure, outcome, _)| {
        [workload, over, measure, outcome].into_iter().eq(key.iter())
    });
    found.map(|(.., count)| count).sum()
}

#[tokio::test]
async fn each_workload_reports_its_counts_on_an_existing_cluster() {
    let cluster = Cluster::start(3).await;
    let file = cluster.directory().join("figures.json");
    let bench = async |more: &[&str]| {
        let mut arguments = vec!["--output", "json", "bench", "--over", "session,unary"];
        arguments.extend(["--clients", "4", "--resources", "8", "--connections", "2"]);
        arguments.extend(["--warmup", "0s", "--timeout", "1m"]);
        cluster.cli(&[&arguments, more].concat()).await
    };
    let nothing_refused =
        |rows: &[Row]| ensure(rows.iter().all(|(.., outcome, _)| outcome == "ok"), "refusals");
    for (workload, measure) in
        [("pair", "pair"), ("renew", "renew"), ("watch", "event"), ("store", "write")]
    {
        let json = file.to_str().unwrap();
        let run = async |time: &str| {
            bench(&[workload, "--ttl", "5m", "--duration", time, "--baseline", "--json", json])
                .await
        };
        run_until_enough_samples(run, |rows| {
            ensure(count(rows, ["baseline", "", "commit", "ok"]) > 0, "baseline")?;
            for over in ["session", "unary"] {
                ensure(count(rows, [workload, over, measure, "ok"]) > 0, workload)?;
            }
            nothing_refused(rows)
        })
        .await;
    }
    for (over, other) in [("http", "renew"), ("library", "handover")] {
        let run = async |time: &str| {
            let mut arguments = vec!["--output=json", "bench", "pair", other, "--over", over];
            arguments.extend(["--clients=4", "--warmup=0s", "--timeout=1m", "--ttl=5m"]);
            cluster.cli(&[&arguments[..], &["--duration", time]].concat()).await
        };
        run_until_enough_samples(run, |rows| {
            for workload in ["pair", other] {
                ensure(count(rows, [workload, over, workload, "ok"]) > 0, workload)?;
            }
            nothing_refused(rows)
        })
        .await;
    }
    // The cluster raises a ttl below one second.
    let run = async |ttl: &str| bench(&["hold", "expire", "--ttl", ttl, "--duration", "1s"]).await;
    run_until_enough_samples(run, |rows| {
        for over in ["session", "unary"] {
            ensure(count(rows, ["hold", over, "acquire", "ok"]) == 8, "hold: acquire")?;
            ensure(count(rows, ["hold", over, "lease", "ok"]) == 8, "none was lost")?;
            ensure(count(rows, ["expire", over, "late", "ok"]) == 8, "all ended")?;
            ensure(count(rows, ["expire", over, "acquire_before", "ok"]) > 0, "beside it")?;
        }
        nothing_refused(rows)
    })
    .await;
    let run = async |ttl: &str| {
        let mut arguments = vec!["--output=json", "bench", "hold", "--over=library", "--ttl", ttl];
        arguments.extend(["--clients=4", "--resources=8", "--duration=1s", "--timeout=1m"]);
        cluster.cli(&arguments).await
    };
    run_until_enough_samples(run, |rows| {
        ensure(count(rows, ["hold", "library", "lease", "ok"]) == 8, "the library has lost none")
    })
    .await;

    let document: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(
        document["runs"].as_array().unwrap().len(),
        3,
        "the baseline, and the store both ways"
    );
    assert!(document["baseline_us"].as_f64().unwrap() > 0.0);
    let write = &document["runs"][2]["rows"][0];
    let times =
        write["latency_us"]["p50"].as_f64().unwrap() / document["baseline_us"].as_f64().unwrap();
    assert!((write["baselines"]["p50"].as_f64().unwrap() - times).abs() < 1e-6, "{write}");
}

#[tokio::test]
async fn bench_measures_handover_and_failover_on_its_own_cluster_and_cleans_up() {
    let disk = tempfile::tempdir().unwrap();
    let run = async |duration: &str| {
        let mut command = Command::new(binary());
        command
            .args(["--output", "json", "bench", "handover", "queue", "failover", "--kills", "1"])
            .args(["--over", "session,unary", "--clients", "4", "--connections", "2"])
            .args(["--duration", duration, "--warmup", "0s", "--ttl", "5m", "--timeout", "1m"])
            .arg("--data-dir")
            .arg(disk.path())
            .env_remove("LEASEHOLD_ENDPOINTS")
            .env_remove("LEASEHOLD_STORE")
            .stdin(Stdio::null());
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        let left = std::fs::read_dir(disk.path()).unwrap().count();
        assert_eq!(left, 0, "nothing is left behind: {output:?}");
        output
    };
    run_until_enough_samples(run, |rows| {
        for over in ["session", "unary"] {
            for workload in ["handover", "queue"] {
                let handovers = count(rows, [workload, over, "handover", "ok"]);
                let waits = count(rows, [workload, over, "wait", "ok"]);
                ensure(handovers > 0 && handovers <= waits + 4, workload)?;
            }
            ensure(count(rows, ["failover", over, "grant", "ok"]) == 1, "one grant for a kill")?;
            ensure(count(rows, ["failover", over, "lease", "ok"]) == 10, "ten leases live on")?;
            ensure(count(rows, ["failover", over, "lease", "lost"]) == 0, "none was lost")?;
        }
        Ok(())
    })
    .await;
}
