//! Tests of `leasehold cluster`, which initialises a cluster and changes its members while clients
//! hold leases.

use std::io::{BufRead, BufReader};
use std::process::{Output, Stdio};
use std::time::Duration;

use crate::harness::timing::{
    FAILOVER_TTL as TTL, assert_held, status, wait_for_rejoin, wait_for_status,
};
use crate::harness::wire::{self, acquire};
use crate::harness::{Cluster, TIMEOUT, free_ports, wait_for};
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::admin::v1::{ChangeMembersRequest, NodeInfoRequest};
use leasehold_api::pb::lease::v1::{Member, NodeRole, StatusResponse};
use leasehold_client::{Client, ClientConfig, LeaseGuard};

/// Leases that a client renews. They must outlive every membership change.
struct HeldLeases {
    client: Client,
    leases: Vec<LeaseGuard>,
}

impl HeldLeases {
    async fn hold(cluster: &Cluster) -> Self {
        let endpoints = cluster.endpoints().split(',').map(str::to_owned).collect();
        let config =
            ClientConfig { endpoints, request_timeout: TIMEOUT, ..ClientConfig::default() };
        let client = Client::new(config).unwrap();
        let mut leases = Vec::new();
        for number in 0..20 {
            leases.push(client.acquire(&format!("kept/{number}")).ttl(TTL).await.unwrap());
        }
        Self { client, leases }
    }

    /// Checks that no lease was lost, and that tokens still grow.
    async fn check(&mut self) {
        assert_held(&self.client, &self.leases).await;
        let last = self.leases.last().unwrap().token();
        let next = self.client.acquire(&format!("kept/{}", self.leases.len())).ttl(TTL).await;
        self.leases.push(next.unwrap());
        assert!(self.leases.last().unwrap().token() > last);
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

async fn run_ok(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.cli(&[&["cluster", "--timeout", "30s"], arguments].concat()).await;
    assert!(output.status.success(), "{arguments:?}: {}\n{}", text(&output), cluster.logs());
    String::from_utf8(output.stdout).unwrap()
}

async fn run_failing(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.cli(&[&["cluster", "--timeout", "10s"], arguments].concat()).await;
    assert!(!output.status.success(), "{arguments:?}: {}", text(&output));
    text(&output)
}

/// Runs a command that must succeed without changing anything.
async fn run_noop(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.cli(&[&["cluster", "--timeout", "30s"], arguments].concat()).await;
    let printed = text(&output);
    assert!(
        output.status.success() && printed.contains("nothing was changed"),
        "{arguments:?}: {printed}"
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that must be refused as wrong usage, for this reason.
async fn assert_usage_error(cluster: &Cluster, arguments: &[&str], reason: &str) {
    let output = cluster.cli(&[&["cluster", "--timeout", "30s"], arguments].concat()).await;
    let printed = text(&output);
    assert!(
        output.status.code() == Some(2) && printed.contains(reason),
        "{arguments:?}: {printed}"
    );
}

fn is_removed(status: &StatusResponse) -> bool {
    status.role() == NodeRole::Removed
}

async fn voters(cluster: &Cluster, at: usize) -> Vec<String> {
    let voters = status(cluster, at).await.members.into_iter().filter(|member| member.is_voter);
    let mut names: Vec<String> = voters.map(|member| member.name).collect();
    names.sort();
    names
}

#[tokio::test]
async fn cluster_init_is_idempotent() {
    let mut cluster = Cluster::start(3).await;
    let granted = cluster.acquire(acquire("kept", "ann", TTL)).await.unwrap();
    let addresses: Vec<String> = (0..3).map(|at| cluster.address(at).to_owned()).collect();
    let all: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let before = run_ok(&cluster, &[&["init"], &all[..]].concat()).await;
    // One node is down, and another one starts with an empty disk.
    cluster.kill(0);
    assert_eq!(run_noop(&cluster, &[&["init"], &all[..]].concat()).await, before);
    cluster.start_node(0);
    cluster.start_wiped(1);
    // The wiped node counts as down until it listens.
    let starts = || cluster.log(1).matches("listening name").count();
    wait_for("the wiped node to listen", || (starts() == 2).then_some(()));
    let error = run_failing(&cluster, &[&["init"], &all[..]].concat()).await;
    assert!(error.contains("is already initialised, without"), "{error}");
    let next = cluster.acquire(acquire("next", "ann", TTL)).await.unwrap();
    assert!(next.token > granted.token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_and_removing_members_loses_no_lease() {
    let mut cluster = Cluster::start(1).await;
    let mut held = HeldLeases::hold(&cluster).await;
    for expected in [3, 5] {
        let new = [cluster.start_new_node(), cluster.start_new_node()];
        let new = new.map(|at| cluster.address(at).to_owned());
        let members = run_ok(&cluster, &["add", &new[0], &new[1]]).await;
        assert_eq!(voters(&cluster, 0).await.len(), expected, "{members}");
        held.check().await;
    }
    for gone in [1, 2] {
        let name = format!("node-{gone}");
        run_ok(&cluster, &["remove", &name]).await;
        held.check().await;
        wait_for_status(&cluster, gone - 1, is_removed).await;
        held.check().await;
    }
    assert_eq!(voters(&cluster, 2).await, ["node-3", "node-4", "node-5"]);
    run_noop(&cluster, &["remove", "node-1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_member_can_be_replaced_and_then_refuses_calls() {
    let mut cluster = Cluster::start(1).await;
    let mut held = HeldLeases::hold(&cluster).await;
    let at = cluster.start_new_node();
    let [old, new] = [0, at].map(|at| cluster.address(at).to_owned());
    // The operator and the client know only the old address.
    let replace = ["--endpoints", &old, "replace", &old, &new];
    assert!(run_ok(&cluster, &replace).await.ends_with(": node-2\n"));
    for _start in 0..2 {
        wait_for_status(&cluster, 0, is_removed).await;
        held.check().await;
        let refusal = cluster.lease_client(0).acquire(acquire("r", "ann", TTL)).await.unwrap_err();
        assert_eq!(wire::reason(&refusal), "NODE_REMOVED");
        assert!(refusal.message().contains(&new), "{refusal:?}");
        let health = cluster.cli(&["health", &old]).await;
        assert!(
            health.status.code() == Some(69) && text(&health).contains("removed"),
            "{health:?}"
        );
        run_noop(&cluster, &replace).await;
        let error = run_failing(&cluster, &["readdress", &old, &new]).await;
        assert!(error.contains("node-1 was removed"), "{error}");
        let error = run_failing(&cluster, &["add", &old]).await;
        assert!(error.contains("empty its data directory"), "{error}");
        assert!(cluster.terminate(0).success());
        cluster.start_node(0);
    }
}

#[tokio::test]
async fn member_addresses_can_be_updated_without_losing_leases() {
    let mut cluster = Cluster::start(3).await;
    let token =
        cluster.acquire(acquire("kept", "ann", TIMEOUT * 10)).await.unwrap().token.to_string();
    let [one, two, three] = [0, 1, 2].map(|at| cluster.address(at).to_owned());
    for (at, port) in free_ports(3).into_iter().enumerate() {
        cluster.kill(at);
        cluster.configure(at, |config| {
            format!("peer_listen = \"127.0.0.1:{port}\"\n{}", config.replace("peer_listen", "#"))
        });
    }
    for at in 0..2 {
        cluster.start_node(at);
        wait_for_status(&cluster, at, |status| status.members.len() == 3 && status.leader_id == 0)
            .await;
    }
    for subcommand in [&["status"][..], &["cluster", "init", &one, &two, &three, "--timeout=5s"]] {
        let output = cluster.cli(subcommand).await;
        assert!(
            output.status.code() == Some(69) && text(&output).contains("cluster readdress"),
            "{output:?}"
        );
    }
    let minority = cluster.cli(&["cluster", "readdress", &one, "--timeout=1s"]).await;
    assert_eq!(minority.status.code(), Some(69), "{minority:?}");

    run_ok(&cluster, &["readdress", &one, &two]).await;
    assert!(cluster.cli(&["renew", "kept", "--token", &token]).await.status.success());
    cluster.start_node(2);
    run_ok(&cluster, &["readdress", &one, &two, &three]).await;
    run_noop(&cluster, &["readdress", &one, &two, &three]).await;

    // The addresses are stored in the Raft log, so they survive a restart.
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.start_node(at));
    for at in 0..3 {
        wait_for_rejoin(&cluster, at).await;
    }
    assert!(cluster.cli(&["renew", "kept", "--token", &token]).await.status.success());
}

#[tokio::test]
async fn operator_mistakes_are_refused_and_change_nothing() {
    let mut cluster = Cluster::start(3).await;
    let others = [0; 3].map(|_| cluster.start_new_node());
    let [one, two, three] = [0, 1, 2].map(|at| cluster.address(at).to_owned());
    let [new, foreign, misnamed] = others.map(|at| cluster.address(at).to_owned());
    cluster.kill(others[2]);
    cluster.configure(others[2], |config| config.replace("\"test\"", "\"other\""));
    cluster.start_node(others[2]);
    cluster.start_wiped(2);
    for at in [2, others[0], others[2]] {
        wait_for_status(&cluster, at, |status| status.members.is_empty()).await;
    }
    let ours = format!("--endpoints={one},{two}");
    run_ok(&cluster, &[&ours, "init", "--skip-wait", "--single", &foreign]).await;
    let backup = cluster.directory().join("backup").display().to_string();
    run_ok(&cluster, &["--endpoints", &foreign, "backup", &backup]).await;
    let restore = ["restore", &backup, "--grace-period=0s"];
    let mistakes: [(&[&str], &str); 20] = [
        (&["restore", &backup, "--single", &new], "--grace-period is missing"),
        (&["init", &new], "--single"),
        (&[&restore[..], &[&new]].concat(), "--single"),
        (&["init", "--single", &new, &three], "--single is for one node"),
        (&["init", "--single", &three], "`leasehold status`"),
        (&["init", "--single", &one], "multi-node cluster"),
        (&["init", &new, &new], "the same node"),
        (&["init", &one, &foreign], "different clusters"),
        (&["init", &foreign, &new], "is already initialised, without"),
        (&[&restore[..], &["--single", &foreign]].concat(), "source of this backup"),
        (&["readdress", &one, &three], "has an empty disk"),
        (&["add", &foreign], "belongs to cluster"),
        (&["add", &misnamed], "cluster_name"),
        (&["remove", "nobody"], &format!("node-3 ({three}, id ")),
        (&["remove", "node-"], "is not a member"),
        (&["remove", &foreign], "is not a member"),
        (&["transfer-leader", "nobody"], "is not a member"),
        (&["replace", "node3", &new], "is not a member"),
        (&["replace", "node-3", &two], "a different member"),
        (&["replace", "node-2"], "has its old disk"),
    ];
    for (mistake, reason) in mistakes {
        assert_usage_error(&cluster, &[&[ours.as_str()], mistake].concat(), reason).await;
    }
    assert!(run_failing(&cluster, &["readdress", &one, &foreign]).await.contains(&foreign));
    assert!(
        run_noop(&cluster, &[&ours, "add", &one]).await.ends_with(": node-1, node-2, node-3\n")
    );

    // `status` still shows the name and the id of a dead member.
    cluster.kill(2);
    let table = text(&cluster.cli(&["status", &ours]).await);
    assert!(table.lines().any(|row| row.starts_with("node-3") && row.contains(&three)), "{table}");
    let rows = text(&cluster.cli(&["status", &ours, "--output", "json"]).await);
    let rows = rows.lines().map(|row| serde_json::from_str::<serde_json::Value>(row).unwrap());
    let dead = rows.into_iter().find(|row| row["name"] == "node-3").unwrap();
    run_ok(&cluster, &[&ours, "remove", &dead["node_id"].to_string()]).await;
    run_noop(&cluster, &[&ours, "remove", &three]).await;
    assert_usage_error(&cluster, &[&ours, "replace", "node-3", &new], "nothing to replace").await;
    for (member, leader) in [(&one, "node-1 leads\n"), (&two, "node-2 leads\n")] {
        assert_eq!(run_ok(&cluster, &[&ours, "transfer-leader", member]).await, leader);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_disk_is_replaced_under_its_own_name() {
    let mut cluster = Cluster::start(3).await;
    let mut held = HeldLeases::hold(&cluster).await;
    cluster.start_wiped(1);
    let members = run_ok(&cluster, &["replace", "node-2"]).await;
    assert_eq!(
        run_noop(&cluster, &["replace", "node-2"]).await,
        members,
        "the second time, nothing is left to do"
    );
    held.check().await;
    // The cluster needs the new node for its majority now.
    cluster.kill(0);
    cluster.wait_for_leader().await;
    held.check().await;
    assert_eq!(voters(&cluster, 1).await, ["node-1", "node-2", "node-3"]);
}

#[tokio::test]
async fn a_membership_change_that_would_lose_the_quorum_is_refused_with_voter_counts() {
    let mut cluster = Cluster::start(3).await;
    cluster.kill(2);
    cluster.wait_for_leader().await;
    let error = run_failing(&cluster, &["remove", "node-2"]).await;
    assert!(error.contains("2 of its 2 members must respond, but only 1 do"), "{error}");
    run_ok(&cluster, &["remove", "node-3"]).await;
    assert_eq!(voters(&cluster, 0).await, ["node-1", "node-2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rerunning_the_command_completes_an_interrupted_membership_change() {
    let mut cluster = Cluster::start(3).await;
    let mut held = HeldLeases::hold(&cluster).await;
    for round in 0..6 {
        let new = cluster.start_new_node();
        let address = cluster.address(new).to_owned();
        let mut interrupted = cluster.command(&["cluster", "add", &address]).spawn().unwrap();
        tokio::time::sleep(Duration::from_millis(40 * round)).await;
        match round % 3 {
            0 => drop(interrupted.kill()),
            1 => {
                let leader = cluster.wait_for_leader().await;
                cluster.kill(leader);
                cluster.start_node(leader);
            }
            _ => {
                cluster.kill(new);
                cluster.start_node(new);
            }
        }
        run_ok(&cluster, &["add", &address]).await;
        let _ = interrupted.kill();
        interrupted.wait().unwrap();
        let name = format!("node-{}", new + 1);
        // The new node may have just restarted, and learns of the change a little later.
        let votes = |member: &Member| member.name == name && member.is_voter;
        wait_for_status(&cluster, new, |status| status.members.iter().any(votes)).await;
        held.check().await;
        run_ok(&cluster, &["remove", &name]).await;
        cluster.kill(new);
    }
}

#[tokio::test]
async fn an_interrupted_replace_with_duplicate_member_names_can_be_completed() {
    // The only member of a cluster stays until its replacement is a voter.
    for (size, new_votes) in [(3, false), (1, true)] {
        let mut cluster = Cluster::start(size).await;
        let new = cluster.start_new_node();
        cluster.kill(new);
        let own_name = format!("name = \"node-{}\"", new + 1);
        cluster.configure(new, |config| config.replace(&own_name, "name = \"node-1\""));
        cluster.start_node(new);
        wait_for_status(&cluster, new, |status| status.members.is_empty()).await;
        let admin = |at| AdminServiceClient::new(wire::channel(cluster.address(at)));
        let node_info =
            async |at| admin(at).node_info(NodeInfoRequest {}).await.unwrap().into_inner();
        let (old, successor) = (node_info(0).await, node_info(new).await);
        let request = ChangeMembersRequest {
            add: successor.node.into_iter().collect(),
            remove_node_ids: vec![old.node_id],
        };
        // Each call performs one step of the membership change.
        let is_halfway =
            |one: &Member| one.node_id == successor.node_id && one.is_voter == new_votes;
        let steps = async {
            loop {
                let at = cluster.wait_for_leader().await;
                let status = status(&cluster, at).await;
                if status.members.iter().any(is_halfway) {
                    break status.members;
                }
                drop(admin(at).change_members(request.clone()).await);
            }
        };
        let members = tokio::time::timeout(TIMEOUT, steps).await.unwrap();
        assert_eq!(members.iter().filter(|member| member.name == "node-1").count(), 2);

        assert_usage_error(&cluster, &["remove", "node-1"], "several members").await;
        run_ok(&cluster, &["transfer-leader"]).await;
        if !new_votes {
            let error = run_failing(&cluster, &["add", cluster.address(new)]).await;
            assert!(error.contains("two members would be called"), "{error}");
        }
        run_ok(&cluster, &["replace", "node-1", cluster.address(new)]).await;
        wait_for_status(&cluster, new, |status| status.members.len() == size).await;
        wait_for_status(&cluster, 0, is_removed).await;
    }
}

#[tokio::test]
async fn an_uninitialised_node_reports_what_it_is_waiting_for() {
    let mut cluster = Cluster::start(1).await;
    let new = cluster.start_new_node();
    let address = cluster.address(new).to_owned();
    let log = wait_for("a line in the log", || {
        Some(cluster.log(new)).filter(|log| log.contains("not belong to a cluster yet"))
    });
    assert!(log.contains(&format!("leasehold cluster add {address}")), "{log}");
    assert!(log.contains("`leasehold cluster replace node-2`"), "{log}");
    assert!(!log.contains(&format!("found {address}")), "{log}");
    let client = Client::new(ClientConfig {
        endpoints: vec![address.clone()],
        request_timeout: Duration::from_millis(500),
        ..ClientConfig::default()
    });
    client.unwrap().acquire("r").await.unwrap_err();
    let output = cluster.cli(&["status", "--endpoints", &address]).await;
    assert!(text(&output).contains("leasehold cluster init"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_changes_the_settings_of_a_running_cluster() {
    let mut cluster = Cluster::start(3).await;
    let mut held = HeldLeases::hold(&cluster).await;
    let before = run_ok(&cluster, &["set"]).await;
    assert!(before.contains("ttl_max = 1day\n"), "{before}");
    let after = run_ok(&cluster, &["set", "ttl_max", "47s"]).await;
    assert_eq!(after, before.replace("ttl_max = 1day", "ttl_max = 47s"));
    assert_eq!(run_noop(&cluster, &["set", "ttl_max", "47s"]).await, after);
    // The new ttl_max limits ttl_min.
    let error = run_failing(&cluster, &["set", "ttl_min", "48s"]).await;
    assert!(error.contains("at most ttl_max (47000 ms)"), "{error}");
    let error = run_failing(&cluster, &["set", "ttl", "8s"]).await;
    assert!(error.contains("one of claim_bytes_max, claims_max, "), "{error}");
    // The setting survives a restart.
    cluster.kill(0);
    cluster.start_node(0);
    assert_eq!(run_ok(&cluster, &["set"]).await, after);
    let long = cluster.acquire(acquire("long", "ann", Duration::from_secs(60))).await.unwrap_err();
    assert!(long.message().contains("at most 47s"), "{long:?}");
    held.check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_logs_the_commands_needed_to_apply_changed_cluster_settings() {
    let mut cluster = Cluster::start(1).await;
    // `claims_max` has its default value, and `request_id_retention` cannot be lowered. `ttl_min`
    // must change before `ttl_max`.
    let section = "\n[cluster]\nclaims_max = 2000000\nrequest_id_retention = '9s'\n\
                   lock_delay_max = '90min'\nttl_max = '500ms'\nttl_min = '400ms'\n";
    cluster.configure(0, |config| config + section);
    for (start, count) in [3, 0].into_iter().enumerate() {
        cluster.kill(0);
        cluster.start_node(0);
        let warning = wait_for("the warning", || {
            let log = cluster.log(0);
            log.lines().filter(|it| it.contains("ignores [cluster]")).nth(start).map(str::to_owned)
        });
        assert!(
            warning.contains("request_id_retention is 1m, and not 9s: correct the"),
            "{warning}"
        );
        let commands = warning.split('`').filter_map(|it| it.strip_prefix("leasehold cluster "));
        assert_eq!(commands.clone().count(), count, "{warning}");
        for command in commands {
            run_ok(&cluster, &Vec::from_iter(command.split(' '))).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_be_replaced_twice_and_its_address_cannot_be_added_again() {
    let mut cluster = Cluster::start(3).await;
    let [late, quick] = [0; 2].map(|_| cluster.start_new_node());
    cluster.kill(late);
    cluster.configure(2, |config| config.replace("name = \"node-3\"", "name = \"other\""));
    cluster.start_wiped(2);
    wait_for_status(&cluster, 2, |status| status.members.is_empty()).await;
    assert_usage_error(&cluster, &["add", cluster.address(2)], "cluster replace node-3").await;

    let replace = ["cluster", "replace", "node-3", cluster.address(late), "--timeout", "60s"];
    let mut waiting = cluster.command(&replace).stderr(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(waiting.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(printed.any(|line| line.contains(cluster.address(late))), "it waits for the new node");
    run_ok(&cluster, &["replace", "node-3", cluster.address(quick)]).await;
    cluster.start_node(late);
    assert!(printed.any(|line| line.contains("nothing to replace")));
    assert_eq!(waiting.wait().unwrap().code(), Some(2));
}

#[tokio::test]
async fn a_waiting_init_creates_no_second_cluster_when_all_disks_are_lost() {
    let mut cluster = Cluster::start(1).await;
    let late = cluster.start_new_node();
    cluster.kill(late);
    let arguments = ["cluster", "--timeout=5m", "init", cluster.address(0), cluster.address(late)];
    let mut init = cluster.command(&arguments).stderr(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(init.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(printed.any(|line| line.contains("waiting for")));
    cluster.start_wiped(0);
    cluster.start_node(late);
    let printed: String = printed.collect();
    assert!(!init.wait().unwrap().success() && printed.contains("--grace-period"), "{printed}");
    assert_eq!(status(&cluster, 0).await.cluster_id, "");
}

#[tokio::test]
async fn two_wiped_members_of_three_form_a_new_cluster_only_with_a_grace_period() {
    let mut cluster = Cluster::start(3).await;
    for emptied in [1, 2] {
        cluster.start_wiped(emptied);
        wait_for_status(&cluster, emptied, |status| status.members.is_empty()).await;
    }
    wait_for_status(&cluster, 0, |status| status.leader_id == 0).await;
    let advice = text(&cluster.cli(&["status", "--timeout=3s"]).await);
    assert!(advice.contains("node-2, node-3 have empty disks"), "{advice}");
    assert!(!advice.contains("cluster replace") && !advice.contains("another node"), "{advice}");
    let init = ["init", cluster.address(1), cluster.address(2)];
    assert!(run_failing(&cluster, &init).await.contains("--grace-period"));
    run_ok(&cluster, &[&init[..], &["--grace-period=1m"]].concat()).await;
}
