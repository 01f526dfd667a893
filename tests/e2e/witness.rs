//! Tests of the store as a client of its cluster: it accepts only real tokens, and notices a disk
//! that went back.

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use leasehold_api::pb::admin::v1::ListCountersRequest;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;
use leasehold_api::pb::lease::v1::{Lease, ReleaseRequest};
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::pb::store::v1::{GetRequest, StatusResponse, WriteRequest};
use leasehold_testkit::{Cluster, Daemon, Setup, free_address};
use serde_json::Value;

use crate::harness::timing::{LONG_TTL, eventually};
use crate::harness::wire::{self, LeaseClient, channel};
use crate::harness::{binary, wait_for};

/// One node, a bound store, and a second store that has not started. No watcher checks the events,
/// because some tests revert the node.
struct Site {
    cluster: Cluster,
    directory: tempfile::TempDir,
}

impl Site {
    async fn start(store_config: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let setup =
            Setup { store_config: store_config.into(), ..Setup::new(binary(), directory.path()) };
        let mut cluster = Cluster::on_loopback(setup, 1).unwrap();
        cluster.start().await.unwrap_or_else(|error| panic!("{error}"));
        cluster.add_store("second", free_address()).unwrap();
        Self { cluster, directory }
    }

    fn parts(&self) -> (&Daemon, &Daemon, &Daemon) {
        (&self.cluster.nodes[0], &self.cluster.stores[0], &self.cluster.stores[1])
    }

    fn command(&self, store: &Daemon, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.args(["--output", "json", "--timeout", "60s"]).args(line.split(' '));
        command.env("LEASEHOLD_ENDPOINTS", self.parts().0.address.to_string());
        command.env("LEASEHOLD_STORE", store.address.to_string()).current_dir(&self.directory);
        command
    }

    #[track_caller]
    fn run(&self, store: &Daemon, code: i32, line: &str) -> Output {
        let output = self.command(store, line).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        output
    }

    /// The reasons of the findings of `leasehold status`.
    fn findings(&self, store: &Daemon) -> Vec<String> {
        let output = self.command(store, "status").output().unwrap();
        let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        let status = lines.map(Result::unwrap).find(|it| it["kind"] == "cluster").unwrap();
        let findings = status["findings"].as_array().unwrap().iter();
        findings.map(|it| it["reason"].as_str().unwrap().to_owned()).collect()
    }

    fn leases(&self) -> LeaseClient {
        LeaseClient::new(channel(self.parts().0.address))
    }

    async fn acquire(&self, resource: &str) -> Lease {
        let request = wire::acquire(resource, "test", LONG_TTL);
        wire::acquire_with_failover(vec![self.leases()], request).await.unwrap()
    }

    async fn release(&self, lease: &Lease) {
        let (resource, token) = (lease.resource.clone(), lease.token);
        let request = ReleaseRequest { resource, token, ..Default::default() };
        self.leases().release(request).await.unwrap();
    }

    /// The cluster's count for the store's database.
    async fn published_count(&self, store: &Daemon) -> Option<u64> {
        let mut client = WitnessServiceClient::new(channel(self.parts().0.address));
        let counters = client.list_counters(ListCountersRequest {}).await.ok()?.into_inner();
        Some(counters.counters.get(&status(store).await.counter_id)?.count)
    }

    /// Writes, and waits until the cluster has a step of the counter that covers the write.
    async fn write_and_publish(&self, store: &Daemon, lease: &Lease) -> u64 {
        let before = status(store).await.counter_count;
        let version = write(store, lease).await.unwrap();
        eventually("the step in the cluster", async || {
            self.published_count(store).await.filter(|count| *count > before)
        })
        .await;
        version
    }

    /// Copies the disk of a running daemon.
    fn snapshot(&self, daemon: &Daemon) {
        assert!(daemon.pause());
        copy(&daemon.data, &self.directory.path().join("snapshot"));
        daemon.resume();
    }

    /// Starts a daemon on the snapshot.
    fn revert(&self, daemon: &Daemon) {
        daemon.kill().unwrap();
        if daemon.data.exists() {
            fs::remove_dir_all(&daemon.data).unwrap();
        }
        copy(&self.directory.path().join("snapshot"), &daemon.data);
        daemon.start().unwrap();
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.cluster.logs());
        }
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-R").args([from, to]).status().unwrap().success());
}

async fn status(store: &Daemon) -> StatusResponse {
    let address = store.address.to_string();
    eventually("the store", async || wire::store_status(&address).await).await
}

async fn restart(store: &Daemon) -> StatusResponse {
    store.kill().unwrap();
    store.start().unwrap();
    status(store).await
}

async fn wait_until_unbound(store: &Daemon) {
    eventually("an unbound store", async || {
        status(store).await.cluster_id.is_empty().then_some(())
    })
    .await;
}

/// Sends one write with the lease's proof. Returns the version, or the reason of the error.
async fn write_once(store: &Daemon, lease: &Lease) -> Result<u64, String> {
    let request = wire::write(&lease.resource, lease.token, 0, "key", "value");
    let request = WriteRequest { proof: lease.proof.clone(), ..request };
    let answer = StoreServiceClient::new(channel(store.address)).write(request).await;
    answer.map(|it| it.into_inner().revision).map_err(|status| wire::reason(&status))
}

/// As [`write_once`], but retries while the cluster is slow.
async fn write(store: &Daemon, lease: &Lease) -> Result<u64, String> {
    let is_definite = |it: &Result<_, _>| *it != refused("CLUSTER_UNAVAILABLE");
    eventually("an answer", async || Some(write_once(store, lease).await).filter(is_definite)).await
}

fn refused(reason: &str) -> Result<u64, String> {
    Err(reason.to_owned())
}

fn without_proof(lease: &Lease) -> Lease {
    Lease { proof: Default::default(), ..lease.clone() }
}

#[tokio::test]
async fn only_the_real_token_of_a_resource_reads_and_writes() {
    let site = Site::start("").await;
    let store = site.parts().1;
    let (held, other) = (site.acquire("held").await, site.acquire("other").await);
    let shared = site.run(store, 0, "acquire shared --shared --ttl 1h").stdout;
    let shared: Value = serde_json::from_slice(&shared).unwrap();
    let (token, proof) = (&shared["token"], shared["proof"].as_str().unwrap());
    for (code, line) in [
        (73, format!("data get held key --token {}0", held.token)),
        (73, format!("data list held --token {}", other.token)),
        (73, format!("data put held key value --token {}", other.token)),
        (73, format!("data put held#0 key value --token {}", held.token)),
        (77, format!("data put shared key value --token {token}")),
        (77, format!("data put shared key value --token {token} --proof {proof}")),
    ] {
        site.run(store, code, &line);
    }
    let borrowed = Lease { resource: "held".into(), ..other.clone() };
    assert_eq!(write(store, &borrowed).await, refused("STALE_TOKEN"));
    assert_eq!(status(store).await.resources, 0, "a refused token sets no mark");

    site.run(store, 0, &format!("data list shared --token {token}"));
    for lease in [held, other] {
        assert_eq!(write(store, &without_proof(&lease)).await, Ok(1), "the lease was not revoked");
    }
}

#[tokio::test]
async fn a_proof_of_an_ended_lease_counts_only_while_the_store_cannot_have_lost_its_mark() {
    let site = Site::start("").await;
    let store = site.parts().1;
    // The first write begins the store's run.
    write(store, &site.acquire("first").await).await.unwrap();
    let (ended, live) = (site.acquire("ended").await, site.acquire("live").await);
    site.release(&ended).await;
    assert_eq!(write(store, &without_proof(&ended)).await, refused("STALE_TOKEN"));
    assert_eq!(write(store, &ended).await, Ok(1));
    restart(store).await;
    assert_eq!(write(store, &ended).await, refused("STALE_TOKEN"));
    assert_eq!(write(store, &live).await, Ok(1));
}

#[tokio::test]
async fn holders_write_during_an_outage_of_the_cluster_until_the_store_restarts() {
    let site = Site::start("").await;
    let (node, store, _) = site.parts();
    let (before, unasked) = (site.acquire("before").await, site.acquire("unasked").await);
    restart(store).await;
    // By the second step, the store has listed the live tokens.
    for resource in ["first", "second"] {
        site.write_and_publish(store, &site.acquire(resource).await).await;
    }
    let after = site.acquire("after").await;
    node.kill().unwrap();
    for lease in [&before, &after] {
        assert_eq!(write_once(store, lease).await, Ok(1), "{}", lease.resource);
    }
    assert_eq!(write_once(store, &without_proof(&unasked)).await, refused("CLUSTER_UNAVAILABLE"));

    restart(store).await;
    assert_eq!(write_once(store, &after).await, refused("CLUSTER_UNAVAILABLE"));
    let get = GetRequest { token: None, ..wire::read("after", "key") };
    let read = StoreServiceClient::new(channel(store.address)).get(get).await.unwrap();
    assert!(read.get_ref().entry.is_some(), "a read without a token needs no cluster");
    site.run(store, 0, "data backup store.backup");
    node.start().unwrap();
    assert_eq!(write(store, &after).await, Ok(2));
}

#[tokio::test]
async fn restarts_between_the_steps_of_the_counter_need_no_operator() {
    let site = Site::start("").await;
    let (node, store, _) = site.parts();
    let lease = site.acquire("r").await;
    for round in 0..6 {
        let count = status(store).await.counter_count;
        assert_eq!(write(store, &lease).await, Ok(round + 1));
        // The store takes its next step without the cluster, and is killed before it publishes.
        if round % 3 == 1 {
            node.kill().unwrap();
        }
        if round % 3 != 0 {
            let has_stepped = async || (status(store).await.counter_count > count).then_some(());
            eventually("a step", has_stepped).await;
        }
        restart(store).await;
        if !node.is_up() {
            node.start().unwrap();
        }
        site.write_and_publish(store, &site.acquire(&format!("r/{round}")).await).await;
    }
    assert!(!site.findings(store).iter().any(|it| it == "CLUSTER_WENT_BACK" || it == "UNBOUND"));
}

#[tokio::test]
async fn a_store_on_an_old_copy_stays_unbound_until_it_is_adopted() {
    let site = Site::start("").await;
    let (node, store, _) = site.parts();
    let old = site.acquire("r").await;
    site.write_and_publish(store, &old).await;
    site.snapshot(store);
    site.release(&old).await;
    let new = site.acquire("r").await;
    let lost = site.write_and_publish(store, &new).await;
    let cluster_id = status(store).await.cluster_id;

    site.revert(store);
    status(store).await;
    assert_eq!(write(store, &old).await, refused("UNBOUND"));
    assert!(site.findings(store).contains(&"UNBOUND".into()));
    node.kill().unwrap();
    assert_eq!(restart(store).await.cluster_id, "", "the store remembers without its cluster");

    node.start().unwrap();
    site.run(store, 0, &format!("data adopt {cluster_id}"));
    for lease in [&old, &new] {
        assert_eq!(write(store, lease).await, refused("BELOW_FLOOR"));
    }
    site.release(&new).await;
    assert!(write(store, &site.acquire("r").await).await.unwrap() > lost, "a version is reused");
}

#[tokio::test]
async fn a_clone_is_unbound_as_soon_as_the_original_is_written_to() {
    let site = Site::start("").await;
    let (_, store, clone) = site.parts();
    let lease = site.acquire("r").await;
    site.write_and_publish(store, &lease).await;
    site.snapshot(store);
    site.revert(clone);
    assert_eq!(status(clone).await.cluster_id, status(store).await.cluster_id);
    assert_eq!(write(store, &lease).await, Ok(2));
    wait_until_unbound(clone).await;
    assert_eq!(write(clone, &lease).await, refused("UNBOUND"));
    assert_eq!(write(store, &lease).await, Ok(3));
}

#[tokio::test]
async fn a_restore_retires_the_store_that_it_replaces_once_that_has_stopped() {
    let site = Site::start("").await;
    let (_, first, second) = site.parts();
    let lease = site.acquire("r").await;
    site.write_and_publish(first, &lease).await;
    site.run(first, 0, "data backup store.backup");
    restart(second).await;
    let adopt = format!("data adopt {}", status(first).await.cluster_id);
    for line in ["data restore store.backup", &adopt] {
        let output = site.run(second, 2, line);
        assert!(format!("{output:?}").contains("is in contact with the cluster"), "{output:?}");
    }
    assert_eq!(write(first, &lease).await, Ok(2));

    first.kill().unwrap();
    site.run(second, 0, "data restore store.backup");
    restart(first).await;
    assert_eq!(write(first, &lease).await, refused("UNBOUND"));
    assert_eq!(write(second, &lease).await, refused("BELOW_FLOOR"));
}

#[tokio::test]
async fn an_additional_store_replaces_none_and_its_successor_must_name_one() {
    let site = Site::start("").await;
    let (_, first, second) = site.parts();
    let lease = site.acquire("r").await;
    site.write_and_publish(first, &lease).await;
    let adopt = format!("data adopt {}", status(first).await.cluster_id);
    restart(second).await;
    site.run(second, 0, &format!("{adopt} --replaces none"));
    site.write_and_publish(second, &site.acquire("s").await).await;

    let lost = format!("{:016x}", status(second).await.counter_id);
    second.kill().unwrap();
    second.wipe().unwrap();
    restart(second).await;
    let output = site.run(second, 2, &adopt);
    assert!(format!("{output:?}").contains(&format!("{lost} (not in contact)")), "{output:?}");
    site.run(second, 0, &format!("{adopt} --replaces {lost}"));
    assert_eq!(site.write_and_publish(first, &lease).await, 2);
}

#[tokio::test]
async fn a_repeated_init_retires_the_store_that_an_empty_one_replaces() {
    let site = Site::start("").await;
    let (node, first, second) = site.parts();
    eventually("the counter", async || site.published_count(first).await).await;
    first.kill().unwrap();
    restart(second).await;
    site.run(second, 0, &format!("cluster init --single {}", node.address));
    let lease = site.acquire("r").await;
    assert_eq!(write(second, &lease).await, Ok(1));
    restart(first).await;
    assert_eq!(write(first, &lease).await, refused("UNBOUND"));
}

#[tokio::test]
async fn a_leader_whose_token_a_restored_store_refuses_is_replaced() {
    let site = Site::start("").await;
    let store = site.parts().1;
    let work = "while test -d \"$PWD\"; do \"$0\" data put r k v && touch wrote; sleep 0.2; done";
    let mut elect = site.command(store, "elect r --again --ttl 15s -- sh -c");
    elect.arg(work).arg(binary()).stdout(Stdio::null());
    let leader = leasehold_testkit::Process::new("elect", site.directory.path());
    leader.spawn(&mut elect, None).unwrap();
    let wrote = site.directory.path().join("wrote");
    wait_for("a write", || wrote.exists().then_some(()));
    site.run(store, 0, "data backup store.backup");
    store.kill().unwrap();
    store.wipe().unwrap();
    restart(store).await;
    fs::remove_file(&wrote).unwrap();
    site.run(store, 0, "data restore store.backup");
    wait_for("a write under a new lease", || wrote.exists().then_some(()));
    leader.signal(rustix::process::Signal::TERM);
    wait_for("the end of elect", || leader.ended().unwrap());
}

#[tokio::test]
async fn a_reverted_cluster_issues_a_larger_token_and_the_store_reports_it() {
    let site = Site::start("").await;
    let (node, store, _) = site.parts();
    site.snapshot(node);
    let forgotten = site.acquire("r").await;
    site.write_and_publish(store, &forgotten).await;
    site.revert(node);
    let next = site.acquire("r").await;
    assert!(next.token > forgotten.token, "{next:?} after {forgotten:?}");
    assert_eq!(site.write_and_publish(store, &next).await, 2);
    assert_eq!(write(store, &forgotten).await, refused("STALE_TOKEN"));
    assert!(site.findings(store).contains(&"CLUSTER_WENT_BACK".into()));
}

#[tokio::test]
async fn a_replaced_store_stays_retired_after_the_cluster_went_back() {
    let site = Site::start("").await;
    let (node, first, second) = site.parts();
    let old = site.acquire("r").await;
    site.write_and_publish(first, &old).await;
    site.run(first, 0, "data backup store.backup");
    site.snapshot(node);
    first.kill().unwrap();
    restart(second).await;
    site.run(second, 0, "data restore store.backup");
    site.write_and_publish(second, &site.acquire("s").await).await;

    site.revert(node);
    eventually("the successor's counter", async || site.published_count(second).await).await;
    restart(first).await;
    assert_eq!(write(first, &old).await, refused("UNBOUND"));
}

#[tokio::test]
async fn an_additional_store_that_the_cluster_has_forgotten_retires_no_store_in_use() {
    let site = Site::start("").await;
    let (node, first, second) = site.parts();
    let lease = site.acquire("r").await;
    site.write_and_publish(first, &lease).await;
    site.snapshot(node);
    restart(second).await;
    site.run(second, 0, &format!("data adopt {} --replaces none", status(first).await.cluster_id));
    site.write_and_publish(second, &site.acquire("s").await).await;

    site.revert(node);
    eventually("the second counter", async || site.published_count(second).await).await;
    assert_eq!(site.write_and_publish(first, &lease).await, 2);
}

#[tokio::test]
async fn a_lease_for_each_order_does_not_fill_the_store_in_spite_of_an_old_leader() {
    let site = Site::start("resources_max = 40").await;
    let store = site.parts().1;
    let (leader, mut orders) = (site.acquire("order/1/leader").await, Vec::new());
    for order in 0..120 {
        let lease = site.acquire(&format!("order/{order}/job")).await;
        let get = GetRequest { token: Some(lease.token), ..wire::read(&lease.resource, "key") };
        // On a busy machine, the orders can be faster than a prune.
        eventually("room for a mark", async || {
            StoreServiceClient::new(channel(store.address)).get(get.clone()).await.ok()
        })
        .await;
        site.release(&lease).await;
        orders.push(lease);
    }
    assert_eq!(write(store, &orders[0]).await, refused("BELOW_FLOOR"));
    let written = eventually("room for a mark", async || {
        Some(write(store, &leader).await).filter(|it| *it != refused("TOO_MANY_RESOURCES"))
    });
    written.await.expect("no floor covers the old lease");
}
