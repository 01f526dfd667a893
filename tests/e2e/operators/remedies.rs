//! Causes incidents, runs each remedy as it is printed, and checks that the finding disappears.

use serde_json::Value;

use super::doctor::sign;
use super::{json, run, run_ok};
use crate::harness::timing::{eventually, stable_cluster, wait_for_rejoin, wait_for_status};
use crate::harness::{Cluster, Options, free_ports, text, wait_for};
use crate::security::SecurityFiles;

/// The exit code and the findings of `status`.
async fn status(cluster: &Cluster) -> (i32, Vec<Value>) {
    let output = cluster.cli(&["--output=json", "status"]).await;
    let last = json(str::from_utf8(&output.stdout).unwrap().lines().last().unwrap());
    eprintln!("{last}");
    (output.status.code().unwrap(), last["findings"].as_array().unwrap().clone())
}

/// Waits until this is the first finding of `status`. Returns the commands of its remedy.
async fn remedy(cluster: &Cluster, code: i32, reason: &str) -> Vec<String> {
    let first = async || {
        let (exit, findings) = status(cluster).await;
        findings.into_iter().next().filter(|it| exit == code && it["reason"] == reason)
    };
    let finding = eventually(reason, first).await;
    let remedy = finding["remedy"].as_str().unwrap();
    // A server in its own mount namespace does not see a later mount.
    for sentence in remedy.split(". ").filter_map(|it| it.split_once("mount ")) {
        assert!(sentence.1.contains("start"), "a mount needs a restart: {remedy}");
    }
    let quoted = remedy.split('`').skip(1).step_by(2);
    quoted.filter(|it| it.starts_with("leasehold ")).map(str::to_owned).collect()
}

/// Runs the command of a remedy, with its placeholders filled in.
async fn shell(cluster: &Cluster, line: &str) {
    let newest = cluster.address(cluster.nodes.len() - 1);
    let line = line.replace("DURATION", "0s").replace("RESOURCE", "r").replace("HOST:PORT", newest);
    let mut shell = tokio::process::Command::from(cluster.program("sh"));
    let shell = shell.arg("-c").arg(format!("{line} --timeout=1m"));
    let output = shell.current_dir(cluster.directory()).output().await.unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

async fn wait_until_resolved(cluster: &Cluster, reason: &str) {
    let is_gone = async || {
        let (code, findings) = status(cluster).await;
        (code == 0 && findings.iter().all(|it| it["reason"] != reason)).then_some(())
    };
    eventually(&format!("the end of {reason}"), is_gone).await;
}

/// Runs only the first command of a suggested fix.
async fn repair(cluster: &Cluster, code: i32, reason: &str) {
    shell(cluster, &remedy(cluster, code, reason).await[0]).await;
    wait_until_resolved(cluster, reason).await;
}

/// Restarts a node on a copy of its disk from before its last start.
async fn roll_back(cluster: &mut Cluster, node: usize) {
    let data = cluster.nodes[node].data.display().to_string();
    cluster.kill(node);
    shell(cluster, &format!("cp -Rp {data} copy #")).await;
    cluster.start_node(node);
    run_ok(cluster, "lock r -- leasehold data fence r --timeout=1m").await;
    wait_until_resolved(cluster, "").await;
    cluster.kill(node);
    shell(cluster, &format!("rm -r {data} && mv copy {data} #")).await;
    cluster.start_node(node);
}

#[tokio::test]
async fn suggested_fixes_repair_a_member_even_if_it_advertises_an_unreachable_address() {
    let node_keys = "advertise_client_address = '127.0.0.1:9'".to_owned();
    let mut cluster = Cluster::start_with(3, Options { node_keys, ..Options::default() }).await;
    wait_until_resolved(&cluster, "").await;
    cluster.kill(1);
    assert_eq!(remedy(&cluster, 1, "MEMBER_MISSING").await, ["leasehold status"]);
    cluster.nodes[1].wipe().unwrap();
    cluster.start_node(1);
    repair(&cluster, 1, "DISK_LOST").await;

    roll_back(&mut cluster, 2).await;
    // Without a quorum, starting the stopped node could let it form a majority with the rolled-back
    // node.
    remedy(&cluster, 1, "OLD_DISK").await;
    cluster.kill(0);
    assert_eq!(remedy(&cluster, 69, "OLD_DISK").await, ["leasehold status"]);
    cluster.start_wiped(2);
    remedy(&cluster, 69, "MEMBER_MISSING").await;
    cluster.start_node(0);
    remedy(&cluster, 1, "DISK_LOST").await;
    let command = wait_for("the advice in the log", || {
        cluster.log(2).split('`').find(|it| it.contains("cluster replace")).map(str::to_owned)
    });
    shell(&cluster, &command).await;
    wait_until_resolved(&cluster, "DISK_LOST").await;
}

#[tokio::test]
async fn suggested_fixes_repair_membership_problems() {
    // With short timeouts, the link tests of four nodes keep failing on a busy machine.
    let mut cluster = stable_cluster(2).await;
    let commands = remedy(&cluster, 1, "TOO_FEW_VOTERS").await;
    cluster.start_new_node();
    shell(&cluster, &commands[0]).await;
    cluster.start_new_node();
    repair(&cluster, 0, "NOT_VOTING").await;
    for (node, port) in free_ports(4).into_iter().enumerate() {
        cluster.kill(node);
        let moved = format!("peer_listen = '127.0.0.1:{port}'\n#");
        cluster.configure(node, |config| config.replace("peer_listen", &moved));
    }
    cluster.start_daemons().unwrap();
    // The suggested fix lists only reachable nodes.
    for node in 0..4 {
        wait_for_status(&cluster, node, |status| status.members.len() == 4).await;
    }
    repair(&cluster, 69, "MOVED").await;
}

#[tokio::test]
async fn suggested_fixes_recover_from_quorum_loss_and_total_data_loss() {
    let mut cluster = Cluster::start(3).await;
    run_ok(&cluster, "cluster set ttl_max 7m").await;
    wait_for_rejoin(&cluster, 0).await;
    cluster.kill(1);
    cluster.start_wiped(2);
    remedy(&cluster, 69, "MEMBER_MISSING").await;
    assert!(!text(&cluster.cli(&["doctor"]).await).contains("cluster replace"));
    cluster.nodes[1].wipe().unwrap();
    cluster.start_node(1);
    let commands = remedy(&cluster, 69, "MAJORITY_LOST").await;
    shell(&cluster, &commands[0]).await;
    cluster.start_wiped(0);
    shell(&cluster, &commands[1]).await;
    repair(&cluster, 69, "WRONG_CLUSTER").await;
    assert!(run_ok(&cluster, "cluster set").await.contains("ttl_max = 7m"));

    (0..3).for_each(|node| cluster.start_wiped(node));
    shell(&cluster, &remedy(&cluster, 69, "NO_CLUSTER").await[0]).await;
    repair(&cluster, 69, "WRONG_CLUSTER").await;
}

#[tokio::test]
async fn suggested_fixes_repair_store_setting_and_limit_problems() {
    let mut cluster = Cluster::start(1).await;
    cluster.kill_store();
    remedy(&cluster, 69, "NO_ANSWER").await;
    cluster.store().wipe().unwrap();
    cluster.start_store();
    shell(&cluster, remedy(&cluster, 69, "UNBOUND").await.last().unwrap()).await;
    cluster.plant_mark("r", u64::MAX / 2).await;
    repair(&cluster, 69, "STORE_AHEAD").await;

    // The tokens of this cluster are ahead of the clock, so they do not pass a mark by themselves.
    cluster.start_wiped(0);
    let init = format!("cluster init --skip-wait --single {}", cluster.address(0));
    run_ok(&cluster, &format!("{init} --grace-period=0s --above {}", 1_u64 << 52)).await;
    repair(&cluster, 69, "WRONG_CLUSTER").await;
    cluster.configure(0, |config| config + "[cluster]\nttl_max = '1h 30m'");
    // This token could be real, so the remedy assumes that the cluster went back.
    cluster.plant_mark("r", wait_for_status(&cluster, 0, |_| true).await.last_token + 1).await;
    let commands = remedy(&cluster, 69, "STORE_AHEAD").await;
    shell(&cluster, &commands[0]).await;
    cluster.start_wiped(0);
    shell(&cluster, &commands[1]).await;
    repair(&cluster, 69, "WRONG_CLUSTER").await;
    repair(&cluster, 0, "SETTING_DIFFERS").await;

    run_ok(&cluster, "cluster set claims_max 2").await;
    run_ok(&cluster, "acquire held --ttl 1h").await;
    repair(&cluster, 0, "NEAR_LIMIT").await;
}

#[tokio::test]
async fn suggested_fixes_repair_a_mistyped_floor_setting_and_the_lease_that_it_has_shut_out() {
    let mut cluster = Cluster::start(1).await;
    let token = run_ok(&cluster, "acquire it's --ttl 1h").await;
    let config = std::fs::read_to_string(&cluster.store().config).unwrap();
    let restart_store = async |cluster: &mut Cluster, floor: u64| {
        cluster.kill_store();
        std::fs::write(&cluster.store().config, format!("floor = {floor}\n{config}")).unwrap();
        cluster.start_store();
        remedy(cluster, 69, "STORE_AHEAD").await.remove(0)
    };
    // The same mistake is also in a mark. The floor must be corrected first.
    cluster.plant_mark("typo", u64::MAX / 2).await;
    let lower = restart_store(&mut cluster, u64::MAX / 2).await;
    let refused = cluster.cli(&Vec::from_iter(lower.split(' ').skip(1))).await;
    assert!(format!("{refused:?}").contains("correct this setting"), "{refused:?}");
    let lower = restart_store(&mut cluster, 0).await;
    let fence = format!("--timeout=1m data fence it's --token {token}");
    assert_eq!(run(&cluster, &fence).await.0, 73);
    shell(&cluster, &lower).await;
    let reset = remedy(&cluster, 69, "STORE_AHEAD").await.remove(0);
    let holder = run_ok(&cluster, "acquire typo --ttl 1h").await;
    let blocked = cluster.cli(&["data", "reset-mark", "typo", "--timeout=3s"]).await;
    assert!(format!("{blocked:?}").contains("`leasehold revoke`"), "{blocked:?}");
    run_ok(&cluster, &format!("release typo --token {}", holder.trim())).await;
    shell(&cluster, &reset.replace("RESOURCE", "typo")).await;
    wait_until_resolved(&cluster, "STORE_AHEAD").await;
    // The lowered floor still refuses the old lease, so the store has it revoked.
    assert_eq!(run(&cluster, &fence).await.0, 73);
    let is_revoked = async || cluster.lease_on("it's").await.filter(|it| it.is_revoked);
    eventually("the revocation", is_revoked).await;
    run_ok(&cluster, "lock r -- leasehold data fence r").await;
}

#[tokio::test]
async fn an_expired_certificate_is_reported_briefly_and_replaced_without_a_restart() {
    let files = SecurityFiles::new();
    sign(&files, "server", "127.0.0.1", 2020);
    let cluster = Cluster::start_with(3, files.options()).await;
    for command in [&["status"][..], &["doctor"], &["history", "r"]] {
        let output = files.cli(&cluster, "ann", command).await;
        let stderr = str::from_utf8(&output.stderr).unwrap();
        assert!(
            stderr.contains("has expired") && stderr.contains("replace the certificate"),
            "{stderr}"
        );
        assert!(output.status.code() == Some(69) && stderr.len() < 300, "{stderr}");
    }
    sign(&files, "server", "127.0.0.1", 4000);
    let status = async || files.cli(&cluster, "ann", &["status"]).await.status;
    eventually("a healthy cluster", async || status().await.success().then_some(())).await;
}
