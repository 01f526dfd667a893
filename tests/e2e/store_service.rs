//! Smoke and crash tests of the store, with a real process and the generated client. The detailed
//! tests are in `crates/store/tests`.

use crate::harness::Cluster;
use crate::harness::wire::{read, reason, write_under};
use leasehold_api::Failure;
use leasehold_api::pb::lease::v1::Lease;
use leasehold_api::pb::store::v1 as pb;
use tonic::Code;

#[tokio::test]
async fn the_store_applies_current_writes_and_refuses_stale_ones() {
    let cluster = Cluster::start(1).await;
    let mut store = cluster.store_client();

    // The store needs no cluster for a token with a proof, so only its marks refuse the old leases.
    let first = cluster.take_over("r").await;
    let written = store.write(write_under(&first, 1, "k", "one")).await.unwrap().into_inner();
    assert_eq!(written.mark, Some(pb::Mark { token: first.token, sequence: 1 }));
    let again = store.write(write_under(&first, 1, "k", "one")).await.unwrap().into_inner();
    assert_eq!(again, written, "a repeated write is answered as the first time");
    let other = store.write(write_under(&first, 1, "k", "not applied")).await.unwrap_err();
    assert_eq!(reason(&other), "SEQUENCE_REUSED");
    let entry = store.get(read("r", "k")).await.unwrap().into_inner().entry.unwrap();
    assert_eq!(
        (&entry.value[..], entry.token, entry.version),
        (&b"one"[..], first.token, written.revision)
    );

    store.write(write_under(&first, 2, "k", "two")).await.unwrap();
    let late = store.write(write_under(&first, 1, "k", "late")).await.unwrap_err();
    assert_eq!((late.code(), reason(&late).as_str()), (Code::FailedPrecondition, "STALE_SEQUENCE"));
    let second = cluster.take_over("r").await;
    store.write(write_under(&second, 1, "k", "three")).await.unwrap();
    let stale = store.write(write_under(&first, 3, "k", "stale")).await.unwrap_err();
    assert_eq!((stale.code(), reason(&stale).as_str()), (Code::FailedPrecondition, "STALE_TOKEN"));

    let third = cluster.take_over("r").await;
    let fence = pb::WriteRequest { mutations: vec![], ..write_under(&third, 0, "", "") };
    store.write(fence).await.unwrap();
    let fenced = store.write(write_under(&second, 2, "k", "fenced")).await.unwrap_err();
    assert_eq!(reason(&fenced), "STALE_TOKEN", "an empty write raises the mark");

    let (fourth, fifth) = (cluster.take_over("r").await, cluster.take_over("r").await);
    let read_under = |lease: &Lease| pb::GetRequest {
        token: Some(lease.token),
        proof: lease.proof.clone(),
        ..read("r", "k")
    };
    let got = store.get(read_under(&fifth)).await.unwrap().into_inner();
    assert_eq!(&got.entry.unwrap().value[..], b"three");
    let overtaken = store.write(write_under(&fourth, 1, "k", "x")).await.unwrap_err();
    assert_eq!(reason(&overtaken), "STALE_TOKEN", "a read with a token raises the mark first");
    assert_eq!(reason(&store.get(read_under(&fourth)).await.unwrap_err()), "STALE_TOKEN");

    let mutation =
        |operation, expected_version| pb::Mutation { operation: Some(operation), expected_version };
    use pb::mutation::Operation;
    let append = |text: &str| {
        Operation::Append(pb::Append { key: "log".into(), value: text.as_bytes().to_vec().into() })
    };
    let delete = Operation::Delete(pb::Delete { key: "k".into() });
    let several = pb::WriteRequest {
        mutations: vec![
            mutation(append("a"), Some(0)),
            mutation(append("b"), None),
            mutation(delete, None),
        ],
        ..write_under(&fifth, 1, "", "")
    };
    store.write(several).await.unwrap();
    let list = pb::ListRequest { resource: "r".into(), ..Default::default() };
    let entries = store.list(list).await.unwrap().into_inner().entries;
    let keys: Vec<_> = entries.iter().map(|entry| (entry.key.as_str(), &entry.value[..])).collect();
    assert_eq!(keys, [("log", &b"ab"[..])]);

    let compare = pb::WriteRequest {
        mutations: vec![mutation(append("c"), None), mutation(append("d"), Some(12_345))],
        ..write_under(&fifth, 2, "", "")
    };
    let mismatch = store.write(compare.clone()).await.unwrap_err();
    assert_eq!((mismatch.code(), reason(&mismatch).as_str()), (Code::Aborted, "VERSION_MISMATCH"));
    let repeated = store.write(compare).await.unwrap_err();
    assert_eq!(reason(&repeated), "VERSION_MISMATCH", "the first answer, remembered");
    let log = store.get(read("r", "log")).await.unwrap().into_inner().entry.unwrap();
    assert_eq!(&log.value[..], b"ab", "all or nothing");

    let status = store.status(pb::StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!((status.resources, status.keys, status.highest_token), (1, 1, fifth.token));
    assert!(status.stale_refused >= 4);
}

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
