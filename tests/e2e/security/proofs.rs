//! Proofs of grants: a store accepts only the tokens that the cluster has granted.

use std::sync::Arc;
use std::time::Duration;

use leasehold_access::{Grant, ProofKey};
use leasehold_api::pb::admin::v1::PollRequest;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::store::v1::WriteRequest;
use leasehold_client::{ClientConfig, Connector, StoreClient};
use leasehold_types::{FencingToken, GrantProof};

use super::{ALL_PERMISSIONS, STORE_RULE, SecurityFiles, channel};
use crate::harness::timing::{RENEWED_TTL, eventually, stable_cluster_with};
use crate::harness::wire::{self, reason, retry_until_definite};
use crate::harness::{TIMEOUT, wait_for};

#[tokio::test]
async fn permissions_and_proofs_cover_slots_and_observers_and_a_reader_cannot_write() {
    let files = SecurityFiles::new();
    let rules = format!(
        "[[rule]]\nprincipals = [\"anonymous\"]\n{ALL_PERMISSIONS}{STORE_RULE}
         [[rule]]\nprincipals = [\"cn:bob\"]\nresources = [\"a\"]\n\
         may = [\"hold\", \"inspect\", \"read\", \"write\"]\n"
    );
    files.write("access.toml", &rules);
    let cluster = stable_cluster_with(1, files.options()).await;
    let bob = files.client(&cluster, "bob");
    let endpoints = vec![format!("https://{}", cluster.store_address())];
    let connector = Arc::new(files.connector("bob"));
    let store =
        StoreClient::with_config(ClientConfig { endpoints, connector, ..ClientConfig::default() })
            .unwrap();
    assert_eq!(bob.observe("a").next().await, Ok(None));
    assert!(bob.observe("ab").next().await.is_err());
    let mut raw = LeaseServiceClient::new(channel(&files.connector("bob"), cluster.address(0)));
    let watch = pb::WatchRequest { prefix: "a".into(), after_revision: None, exact: true };
    let mut watch = raw.watch(watch).await.unwrap().into_inner();
    assert!(cluster.cli(&["acquire", "ab"]).await.status.success());

    let slot = bob.acquire("a").slots(2).await.unwrap();
    let event = loop {
        if let Some(event) = watch.message().await.unwrap().unwrap().events.into_iter().next() {
            break event;
        }
    };
    assert_eq!(event.resource, "a");
    let write = async |lease: &leasehold_client::LeaseGuard, name| {
        let (token, proof) = (lease.token().to_string(), lease.proof().unwrap().to_string());
        let put = [
            "data",
            "put",
            name,
            "k",
            "v",
            "--token",
            &token,
            "--proof",
            &proof,
            "--cluster-id",
            lease.cluster_id(),
        ];
        files.cli(&cluster, "bob", &put).await.status.code().unwrap()
    };
    assert_eq!(
        [write(&slot, "a#0").await, write(&slot, "a#1").await, write(&slot, "a").await],
        [0, 73, 73]
    );
    slot.release().await.unwrap();
    let writer = bob.acquire("a").await.unwrap();
    // The reader has to wait, because the event of a grant carries no proof.
    let (reader, _) = tokio::join!(bob.acquire("a").shared().wait(TIMEOUT), async {
        while bob.get("a").await.unwrap().queue_length == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        writer.release().await.unwrap()
    });
    let reader = reader.unwrap();
    assert_eq!(store.fenced(&reader).get("k").await, Ok(None));
    assert_eq!(write(&reader, "a").await, 77);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proofs_need_no_setup_and_a_store_refuses_forged_tokens() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(1, files.options()).await;
    let ann = files.client(&cluster, "ann");
    let lease = ann.acquire("data/a").ttl(RENEWED_TTL).await.unwrap();
    let store = |cluster_id: &str| {
        let connector: Arc<dyn Connector> = Arc::new(files.connector("ann"));
        let config = ClientConfig {
            endpoints: vec![cluster.store_address().to_owned()],
            cluster_id: cluster_id.to_owned(),
            connector,
            ..ClientConfig::default()
        };
        StoreClient::with_config(config).unwrap()
    };
    let plain = store(lease.cluster_id());
    let fenced = plain.fenced(&lease);
    fenced.put("k", "by the holder").await.unwrap();
    // If the store accepted it, a read with the largest token would lock every holder out.
    let largest = FencingToken::new(u64::MAX);
    let proof = lease.proof();
    assert!(proof.is_some());
    for (client, resource, token, expected) in [
        (plain.clone(), "data/a", largest, "STALE_TOKEN"),
        (plain.with_proof(proof), "data/a", largest, "STALE_TOKEN"),
        (plain.with_proof(proof), "data/b", Some(lease.token()), "STALE_TOKEN"),
        (store("other").with_proof(proof), "data/a", Some(lease.token()), "WRONG_CLUSTER"),
    ] {
        let refused = client.get(resource, "k", token).await.unwrap_err();
        assert_eq!(refused.reason(), expected, "{resource} {token:?}: {refused}");
    }
    fenced.put("k", "still the holder").await.unwrap();
    // `lock` passes the proof to its command.
    let put = ["lock", "data/c", "--", "leasehold", "data", "put", "data/c", "k", "v"];
    let output = files.cli(&cluster, "ann", &put).await;
    assert!(output.status.success(), "{output:?}");
    // `acquire` prints all that a fenced read needs.
    let output = files.cli(&cluster, "ann", &["--output=json", "acquire", "data/c"]).await;
    let lease: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let [token, proof, id] =
        ["token", "proof", "cluster_id"].map(|it| lease[it].to_string().replace('"', ""));
    for verb in ["get", "list"] {
        let line =
            format!("data {verb} data/c k --token {token} --proof {proof} --cluster-id {id}");
        let output = files.cli(&cluster, "ann", &Vec::from_iter(line.split(' '))).await;
        assert!(output.status.success(), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_makes_a_stolen_key_useless_and_the_holder_keeps_writing() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(3, files.options()).await;
    let ann = files.client(&cluster, "ann");
    let lease = ann.acquire("data/a").ttl(RENEWED_TTL).await.unwrap();
    let (token, old_proof) = (lease.token().get(), lease.proof().unwrap());
    let (endpoints, connector) =
        (vec![cluster.store_address().to_owned()], Arc::new(files.connector("ann")));
    let config =
        ClientConfig { endpoints, connector, request_timeout: TIMEOUT, ..Default::default() };
    let store = StoreClient::with_config(config).unwrap();
    let fenced = store.fenced(&lease);
    fenced.put("k", "with the old key").await.unwrap();
    // An anonymous client needs a proof, because the lease belongs to `ann`.
    let write = async |resource: &str, token, proof: GrantProof| {
        let proof = proof.as_bytes().to_vec().into();
        let request = WriteRequest { proof, ..wire::write(resource, token, 0, "other", "v") };
        let call = async || cluster.store_client().write(request.clone()).await;
        retry_until_definite(call).await.map(drop).map_err(|status| reason(&status))
    };
    assert_eq!(write("data/a", token, old_proof).await, Ok(()));

    let witness = WitnessServiceClient::new(channel(&files.connector("store"), cluster.address(0)));
    let poll = retry_until_definite(async || witness.clone().poll(PollRequest::default()).await);
    let old_key = ProofKey::from_bytes(&poll.await.unwrap().get_ref().proof_key).unwrap();
    let forged = old_key.prove(&Grant { resource: "data/b", token: u64::MAX, is_shared: false });
    assert_eq!(write("data/b", u64::MAX, forged).await, Ok(()));

    let rotate = ["cluster", "rotate-proof-key"];
    assert_eq!(files.cli(&cluster, "store", &rotate).await.status.code(), Some(77));
    let rotated = files.cli(&cluster, "ann", &rotate).await;
    assert!(rotated.status.success(), "{rotated:?}");
    let is_audited = |line: &str| line.contains("replaces the key") && line.contains("cn:ann");
    let logs = || String::from_iter((0..3).map(|node| cluster.log(node)));
    wait_for("the audit line", || logs().lines().any(is_audited).then_some(()));
    let refusal = async || {
        fenced.put("k", "during the rotation").await.unwrap();
        write("data/b", u64::MAX, forged).await.err()
    };
    assert_eq!(eventually("the new key", refusal).await, "STALE_TOKEN");

    // The old proof no longer counts, but the cluster confirms the token for its owner.
    assert_eq!(write("data/a", token, old_proof).await, Err("BAD_PROOF".into()));
    store.with_proof(Some(old_proof)).get("data/a", "k", Some(lease.token())).await.unwrap();
    let renewed = async || lease.proof().filter(|it| it.as_bytes() != old_proof.as_bytes());
    assert_eq!(write("data/a", token, eventually("a renewal", renewed).await).await, Ok(()));
    fenced.put("k", "with the new key").await.unwrap();
}
