//! Kills a real store. The other tests of its service are in `crates/store/tests`.

use crate::harness::Cluster;
use crate::harness::wire::{read, reason, write_under};
use leasehold_api::Failure;

#[tokio::test]
async fn marks_and_data_survive_sigkill() {
    let mut cluster = Cluster::start(1).await;
    let mut store = cluster.store_client();
    let (old, new) = (cluster.take_over("r").await, cluster.take_over("r").await);
    let written = store.write(write_under(&new, 1, "k", "kept")).await.unwrap().into_inner();
    cluster.kill_store();
    cluster.start_store();
    cluster.wait_for_store().await;
    let mut store = cluster.store_client();
    let stale = store.write(write_under(&old, 1, "k", "stale")).await.unwrap_err();
    assert_eq!(reason(&stale), "STALE_TOKEN");
    let metadata = Failure::from_status(&stale).unwrap().metadata;
    assert_eq!(metadata["mark_token"], new.token.to_string());
    let again = store.write(write_under(&new, 1, "k", "kept")).await.unwrap().into_inner();
    assert_eq!(again, written, "the last answer is remembered over a crash");
    let entry = store.get(read("r", "k")).await.unwrap().into_inner().entry.unwrap();
    assert_eq!(&entry.value[..], b"kept");
}
