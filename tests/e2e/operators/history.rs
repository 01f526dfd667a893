//! `leasehold history`, the times in `leasehold watch`, and the headers of tables.

use std::process::Stdio;

use leasehold_admin::utc;
use serde_json::Value;

use super::{json, run, run_ok, wait_until_unreachable};
use crate::harness::timing::{
    eventually, stable_cluster, status, wait_for_rejoin, wait_for_status,
};
use crate::harness::{Cluster, Options, launch, lines, text, wait_for};

async fn history(cluster: &Cluster, name: &str) -> Value {
    json(&run_ok(cluster, &format!("--output json history {name} --limit 1000")).await)
}

/// The holder and the state of each claim.
fn states(history: &Value) -> Vec<String> {
    let state = |claim: &Value| format!("{} {}", claim["holder"], claim["state"]).replace('"', "");
    history["claims"].as_array().unwrap().iter().map(state).collect()
}

/// The option `--at` for a Unix time, truncated to seconds.
fn at(time_ms: &Value) -> String {
    format!("--at {}Z", utc(time_ms.as_u64().unwrap())[..19].replace(' ', "T"))
}

async fn hold_and_release(cluster: &Cluster, resource: &str, holder: &str) {
    let token = run_ok(cluster, &format!("acquire {resource} --holder {holder} --ttl 1h")).await;
    run_ok(cluster, &format!("release {resource} --token {token}")).await;
}

#[tokio::test]
async fn the_history_shows_holders_end_reasons_and_refused_writes() {
    let cluster = stable_cluster(3).await;
    let start = status(&cluster, cluster.wait_for_leader().await).await.revision.to_string();
    let old = run_ok(&cluster, "acquire job --holder paused --ttl 3s").await;
    let new = run_ok(&cluster, "acquire job --holder hung --ttl 1h --wait 1m").await;
    run_ok(&cluster, &format!("data put job k v --token {new}")).await;
    assert_eq!(run(&cluster, &format!("data put job k v --token {old}")).await.0, 73);
    run_ok(&cluster, &format!("force-release job --token {new} --reason ticket-7")).await;
    hold_and_release(&cluster, "job", "tidy").await;
    hold_and_release(&cluster, "job2", "neighbour").await;
    run_ok(&cluster, "acquire job --holder present --ttl 1h").await;

    let is_complete =
        async || Some(history(&cluster, "job").await).filter(|it| states(it).len() == 4);
    let all = eventually("all four leases", is_complete).await;
    assert_eq!(states(&all), ["paused expired", "hung forced", "tidy released", "present held"]);
    let shown =
        run_ok(&cluster, &format!("history job {}", at(&all["claims"][0]["since_ms"]))).await;
    for part in [
        &format!("UTC by paused (token {old}).\n"),
        "The holder never renewed it (ttl 3s). The cluster ",
        &format!("the store refused a late write: token {old} is older than {new}."),
        "This shows all leases since",
    ] {
        assert!(shown.contains(part), "{part}\n{shown}");
    }
    assert!(run_ok(&cluster, "history job").await.contains("ended it: ticket-7"));
    let shown = run_ok(&cluster, "history --prefix jo").await;
    assert!(shown.contains("\njob2 ") && shown.contains("a late write on job:"), "{shown}");
    let (code, shown) = run(&cluster, "history job --at 1h").await;
    assert!(code == 1 && shown.contains("by (unknown)"), "{shown}");

    let watch = ["--output", "json", "watch", "job", "--after", &start];
    let mut watch = cluster.command(&watch).stdout(Stdio::piped()).spawn().unwrap();
    let events = lines(&mut watch).map(|line| json(&line));
    let events: Vec<_> = events.filter(|it| it["event"] != "queued").take(4).collect();
    watch.kill().unwrap();
    watch.wait().unwrap();
    let names = Vec::from_iter(events.iter().map(|event| event["event"].as_str().unwrap()));
    assert_eq!(names, ["granted", "expired", "granted", "forced"]);
    let time = |at: usize| humantime::parse_rfc3339(events[at]["time"].as_str().unwrap()).unwrap();
    let held = time(1).duration_since(time(0)).unwrap();
    assert!(held.as_secs() >= 1, "events that are printed together have their own times");
}

#[tokio::test]
async fn the_history_does_not_call_an_ended_or_mistyped_token_older_than_the_mark() {
    let cluster = stable_cluster(1).await;
    run_ok(&cluster, "lock job -- leasehold data fence job --timeout=1m").await;
    let ended = cluster.take_over("job").await.token;
    let mistyped = cluster.take_over("job").await.token * 10;
    for line in [format!("fence job --token {ended}"), format!("list job --token {mistyped}")] {
        assert_eq!(run(&cluster, &format!("--timeout=1m data {line}")).await.0, 73);
    }
    let shown = run_ok(&cluster, "history job").await;
    for (what, token) in [("write", ended), ("read", mistyped)] {
        let line = format!("the store refused a {what}: token {token} did not hold the resource");
        assert!(shown.contains(&line) && !shown.contains("older than"), "{shown}");
    }
}

/// Two nodes cannot report the whole outage: the paused node learns late that its leader has died,
/// and the restarted leader has no record of the outage.
#[tokio::test]
async fn the_history_works_without_a_leader_and_reports_the_whole_outage() {
    let mut cluster = Cluster::start(3).await;
    let token = run_ok(&cluster, "acquire job --holder patient --ttl 1h").await;
    let leader = cluster.wait_for_leader().await;
    let paused = (leader + 1) % 3;
    cluster.pause(paused);
    wait_until_unreachable(&cluster, paused).await;
    cluster.kill(leader);
    let outage_ms = |history: &Value| {
        let holes = history["leaders"].as_array().unwrap().iter().filter(|it| it["name"] == "");
        let lengths =
            holes.map(|it| it["to_ms"].as_u64().unwrap() - it["from_ms"].as_u64().unwrap());
        lengths.max().unwrap_or(0)
    };
    let is_long = async || Some(history(&cluster, "job").await).filter(|it| outage_ms(it) > 2_000);
    let during = eventually("two seconds without a leader", is_long).await;
    assert_eq!(
        (states(&during), &during["has_leader"]),
        (vec!["patient held".into()], &false.into())
    );
    cluster.resume(paused);
    cluster.start_node(leader);
    run_ok(&cluster, &format!("release job --token {token}")).await;
    wait_for_rejoin(&cluster, leader).await;
    let is_complete = |it: &Value| {
        it["silent_nodes"] == Value::Array(vec![]) && states(it) == ["patient released"]
    };
    let after =
        eventually("all nodes", async || Some(history(&cluster, "job").await).filter(is_complete))
            .await;
    assert!(outage_ms(&after) > 1_000, "{after}");
    let [granted, ended] =
        ["since_ms", "end_ms"].map(|it| after["claims"][0][it].as_u64().unwrap());
    assert!(ended > granted + outage_ms(&after), "the release came after the outage: {after}");
    let [then, now] = [during, after].map(|it| it["claims"][0]["since_ms"].as_u64().unwrap());
    assert!(then.abs_diff(now) < 2_000, "the outage has not moved the grant: {then} and {now}");
    let is_named =
        async || run_ok(&cluster, "history job").await.contains("no leader for").then_some(());
    eventually("the outage in the text", is_named).await;
}

#[tokio::test]
async fn the_history_survives_a_shutdown_and_reports_a_gap_after_a_crash() {
    let node_config = "[snapshots]\nentries = 4\nkeep_entries = 0".to_owned();
    let mut cluster = Cluster::start_with(1, Options { node_config, ..Options::default() }).await;
    let compact = async |cluster: &Cluster| {
        for _ in 0..10 {
            hold_and_release(cluster, "other", "busy").await;
        }
    };
    hold_and_release(&cluster, "job", "saved").await;
    compact(&cluster).await;
    assert!(cluster.terminate(0).success());
    cluster.start_node(0);
    hold_and_release(&cluster, "job", "lost").await;
    let before = history(&cluster, "job").await;
    assert_eq!(states(&before), ["saved released", "lost released"]);
    compact(&cluster).await;
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_for_leader().await;
    assert_eq!(states(&history(&cluster, "job").await), ["saved released"]);
    let shown = run_ok(&cluster, "history job").await;
    assert!(shown.contains("node-1 has no record of the leases that ended from"), "{shown}");

    cluster.kill(0);
    std::fs::write(cluster.nodes[0].data.join("history"), "damaged").unwrap();
    cluster.start_node(0);
    hold_and_release(&cluster, "job", "next").await;
    assert_eq!(states(&history(&cluster, "job").await), ["next released"]);
    wait_for("the warning", || cluster.log(0).find("the saved history cannot be read"));
}

#[tokio::test]
async fn a_crash_of_all_nodes_is_not_blamed_on_the_holder() {
    let mut cluster = Cluster::start(1).await;
    run_ok(&cluster, "acquire job --ttl 9s").await;
    let (granted, leader) = (status(&cluster, 0).await.applied_index, 0);
    wait_for_status(&cluster, leader, |now| now.applied_index > granted + 1).await;
    cluster.kill(leader);
    cluster.start_node(leader);
    let has_expired =
        async || Some(run(&cluster, "history job").await.1).filter(|it| it.contains("expired"));
    let shown = eventually("the expiry", has_expired).await;
    assert!(shown.contains("may have been down") && shown.contains("only estimates"), "{shown}");
}

/// After a crash, the times of earlier leases are estimates, and can be too late.
#[tokio::test]
async fn the_history_marks_estimated_times_and_truncated_results() {
    let mut cluster = Cluster::start(1).await;
    let expire = async |cluster: &Cluster, resource: &str| {
        run_ok(cluster, &format!("acquire {resource} --ttl 1s")).await;
        run_ok(cluster, &format!("acquire {resource} --wait 1m --ttl 1h")).await;
    };
    expire(&cluster, "saved").await;
    let in_one_minute = async || {
        for holder in ["first", "second"] {
            hold_and_release(&cluster, "many", holder).await;
        }
        let claims = history(&cluster, "many").await["claims"].as_array()?.clone();
        let [.., first, second] = &claims[..] else { return None };
        let minute = |time_ms: &Value| utc(time_ms.as_u64().unwrap())[11..16].to_owned();
        Some(minute(&first["end_ms"])).filter(|it| *it == minute(&second["since_ms"]))
    };
    let minute = eventually("two leases in one minute", in_one_minute).await;
    let shown = run_ok(&cluster, &format!("history many --limit 1 --at {minute}")).await;
    assert!(shown.contains("and others omitted because of --limit"), "{shown}");
    assert!(run(&cluster, "history many --at 1h").await.1.contains("up to that time"));

    assert!(cluster.terminate(0).success());
    cluster.start_node(0);
    hold_and_release(&cluster, "job", "moved").await;
    expire(&cluster, "last").await;
    cluster.kill(0);
    cluster.start_node(0);
    hold_and_release(&cluster, "other", "next").await;
    let moved = at(&history(&cluster, "job").await["claims"][0]["since_ms"]);
    let (code, shown) = run(&cluster, &format!("history job {moved}")).await;
    assert!(code == 1 && shown.contains("by (unknown)") && shown.contains("moved   ~"), "{shown}");
    let shown = run_ok(&cluster, "history saved").await;
    assert!(shown.contains("The cluster was "), "the crash has not erased the leaders: {shown}");
}

#[tokio::test]
async fn the_history_of_a_new_cluster_has_no_gap() {
    let cluster = Cluster::start(1).await;
    assert_eq!(history(&cluster, "job").await["gaps"], json("[]"));
}

#[tokio::test]
async fn each_expiry_forced_release_and_late_write_is_in_the_logs() {
    let cluster = Cluster::start(3).await;
    // Eight resources, because the log's rate limit passes only five similar lines.
    let names = Vec::from_iter((0..8).map(|number| format!("r{number}")));
    for name in &names {
        let token = run_ok(&cluster, &format!("acquire {name} --ttl 1h")).await;
        run_ok(&cluster, &format!("data fence {name} --token {token}")).await;
        run(&cluster, &format!("--timeout=1m data fence {name} --token 1")).await;
        run_ok(&cluster, &format!("force-release {name} --token {token} --reason test")).await;
        run(&cluster, &format!("--timeout=1m acquire {name} --ttl 2s")).await;
    }
    let of_nodes = cluster.nodes.iter().flat_map(|it| [(it, "lease expired"), (it, "by force")]);
    for (server, what) in of_nodes.chain([(cluster.store(), "refused a stale token")]) {
        for name in names.iter().map(|name| format!("resource={name} ")) {
            let is_there = |line: &str| line.contains(what) && line.contains(&name);
            eventually(what, async || server.log().lines().any(is_there).then_some(())).await;
        }
    }
}

#[tokio::test]
async fn the_history_flags_a_release_after_a_late_renewal() {
    let cluster = Cluster::start(1).await;
    let attempt = async || {
        let token = run(&cluster, "acquire job --ttl 6s").await.1;
        let is_late = async || {
            let left =
                json(&run_ok(&cluster, "--output json get job").await)["ends_in_ms"].as_u64();
            (left < Some(1_900)).then_some(())
        };
        eventually("the last third of the ttl", is_late).await;
        let renewed = run(&cluster, &format!("renew job --token {token}")).await.0 == 0;
        (run(&cluster, &format!("release job --token {token}")).await.0 == 0 && renewed)
            .then_some(())
    };
    eventually("a late renewal", attempt).await;
    let shown = run_ok(&cluster, "history job").await;
    assert!(shown.contains("The holder may have lost the lease (ttl 6s)"), "{shown}");
}

#[tokio::test]
async fn busy_resources_do_not_evict_the_history_of_other_prefixes_or_expired_leases() {
    let node_keys = "monitored_prefixes = ['busy/']".to_owned();
    let node_config = "[limits]\nhistory_records_max = 10".to_owned();
    let options = Options { node_keys, node_config, ..Options::default() };
    let cluster = Cluster::start_with(1, options).await;
    hold_and_release(&cluster, "quiet", "first").await;
    run_ok(&cluster, "acquire busy/a --holder dead --ttl 1s").await;
    let token = run_ok(&cluster, "acquire busy/a --holder next --wait 1m").await;
    run_ok(&cluster, &format!("release busy/a --token {token}")).await;
    for _ in 0..5 {
        hold_and_release(&cluster, "busy/b", "busy").await;
    }
    let (quiet, busy) = (history(&cluster, "quiet").await, history(&cluster, "busy/a").await);
    assert_eq!(states(&quiet), ["first released"]);
    assert_eq!(states(&busy), ["dead expired"]);
    assert!(busy["since_ms"].as_u64() > quiet["since_ms"].as_u64(), "{busy} {quiet}");
}

#[tokio::test]
async fn get_and_list_have_a_header_on_a_terminal_and_status_shows_versions() {
    let cluster = Cluster::start(1).await;
    run_ok(&cluster, "acquire job --ttl 1h").await;
    for line in ["get job", "list"] {
        assert!(run_ok(&cluster, line).await.starts_with("job\t"), "a script gets no header");
        let mut terminal = cluster.program(launch());
        let output =
            terminal.args(["terminal", "leasehold"]).args(line.split(' ')).output().unwrap();
        assert!(text(&output).starts_with("RESOURCE  TOKEN"), "{output:?}");
    }
    let status = run_ok(&cluster, "status").await;
    assert_eq!(status.matches(env!("CARGO_PKG_VERSION")).count(), 2, "{status}");
}
