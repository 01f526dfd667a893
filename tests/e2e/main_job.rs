//! The product's main job, with real processes: a failover, a rejected late write, and `lock`.

use leasehold_api::pb::lease::v1::Lease;

use crate::harness::Cluster;
use crate::harness::timing::{LONG_TTL as TTL, eventually, status};
use crate::harness::wire::{self, acquire, read, reason, retry_until_definite, write_under};

#[tokio::test]
async fn leases_survive_a_leader_crash_and_tokens_keep_increasing() {
    let mut cluster = Cluster::start(3).await;
    let mut last = 0;
    for round in 0..3 {
        let name = format!("kept/{round}");
        let lease = cluster.acquire(acquire(&name, "ann", TTL)).await.unwrap();
        assert!(lease.token > last);
        last = lease.token;
        let leader = cluster.wait_for_leader().await;
        let term = status(&cluster, leader).await.term;
        cluster.kill(leader);
        let next = cluster.wait_for_leader().await;
        assert_ne!(next, leader);
        assert!(status(&cluster, next).await.term > term, "a new leadership");
        let kept = cluster.lease_on(&name).await.expect("an acknowledged lease is kept");
        assert_eq!(kept.token, lease.token);
        let refused = cluster.acquire(acquire(&name, "bob", TTL)).await.unwrap_err();
        assert_eq!(reason(&refused), "HELD");
        cluster.start_node(leader);
        cluster.wait_for_leader().await;
    }
    let has_all = async || (cluster.watcher.check().counts.events == 3).then_some(());
    eventually("the watcher to see each grant", has_all).await;
}

#[tokio::test]
async fn a_paused_store_refuses_a_stale_write_when_it_resumes() {
    let cluster = Cluster::start(1).await;
    let mut store = cluster.store_client();
    let write = async |lease: &Lease, sequence, value| {
        let request = write_under(lease, sequence, "k", value);
        retry_until_definite(async || store.clone().write(request.clone()).await).await
    };
    let old = cluster.take_over("r").await;
    write(&old, 1, "old").await.unwrap();
    write(&cluster.take_over("r").await, 1, "new").await.unwrap();
    cluster.pause_store();
    let resume = async {
        assert!(wire::store_status(cluster.store_address()).await.is_none(), "it is stopped");
        cluster.resume_store();
    };
    let (late, ()) = tokio::join!(write(&old, 2, "late"), resume);
    assert_eq!(reason(&late.unwrap_err()), "STALE_TOKEN");
    let entry = store.get(read("r", "k")).await.unwrap().into_inner().entry.unwrap();
    assert_eq!(&entry.value[..], b"new");
}

#[tokio::test]
async fn two_contenders_never_run_concurrently() {
    let cluster = Cluster::start(3).await;
    let directory = cluster.directory().join("inside");
    // `mkdir` fails if another command is running.
    let script = format!("mkdir {0} || exit 99; sleep 0.05; rmdir {0}", directory.display());
    let contend = async |_| {
        cluster.cli(&["lock", "contended", "--wait", "60s", "--", "sh", "-c", &script]).await
    };
    let contenders = (0..6).map(contend);
    for output in futures_util::future::join_all(contenders).await {
        assert_eq!(output.status.code(), Some(0), "{output:?}");
    }
}
