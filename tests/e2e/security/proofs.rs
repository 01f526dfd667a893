//! Proofs of grants: a store accepts only the tokens that the cluster has granted.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_client::{ClientConfig, Connector, StoreClient};
use leasehold_types::FencingToken;

use super::{ALL_PERMISSIONS, SecurityFiles, channel};
use crate::harness::timing::{RENEWED_TTL, stable_cluster_with};
use crate::harness::{TIMEOUT, wait_for};

#[tokio::test]
async fn permissions_and_proofs_cover_slots_and_observers_and_a_reader_cannot_write() {
    let files = SecurityFiles::new();
    let rules = format!(
        "[[rule]]\nprincipals = [\"anonymous\"]\n{ALL_PERMISSIONS}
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
        [0, 77, 77]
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
async fn a_store_with_grant_keys_refuses_forged_tokens_even_during_key_rotation() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(3, files.options()).await;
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
    // Without proofs, a read with the largest token would lock every holder out.
    let largest = FencingToken::new(u64::MAX);
    let proof = lease.proof();
    assert!(proof.is_some());
    for (client, resource, token) in [
        (plain.clone(), "data/a", largest),
        (plain.with_proof(proof), "data/a", largest),
        (plain.with_proof(proof), "data/b", Some(lease.token())),
        (store("").with_proof(proof), "data/a", Some(lease.token())),
        (store("other").with_proof(proof), "data/a", Some(lease.token())),
    ] {
        let refused = client.get(resource, "k", token).await.unwrap_err().to_string();
        assert!(refused.contains("no valid grant proof"), "{resource} {token:?}: {refused}");
    }
    fenced.put("k", "still the holder").await.unwrap();
    // Key rotation: add the new key, move it to the front, and then remove the old key.
    let (old, new) = ("a1".repeat(32), "b2".repeat(32));
    let id_of = |proof: String| proof[..8].to_owned();
    let first = id_of(proof.unwrap().to_string());
    files.write("grant.keys", &format!("{old}\n{new}\n"));
    let logs = |count: usize| {
        wait_for("all servers to read the keys", || {
            let daemons = ["node-1", "node-2", "node-3", "store"];
            let done = daemons.iter().all(|name| {
                let log = cluster.directory().join(format!("{name}.log"));
                std::fs::read_to_string(log).unwrap().matches("reloaded changed files").count()
                    >= count
            });
            done.then_some(())
        });
    };
    logs(1);
    fenced.put("k", "with two keys").await.unwrap();
    files.write("grant.keys", &format!("{new}\n{old}\n"));
    logs(2);
    while id_of(lease.proof().unwrap().to_string()) == first {
        fenced.put("k", "before the renewal").await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    files.write("grant.keys", &new);
    logs(3);
    fenced.put("k", "with the new key").await.unwrap();
    assert!(plain.with_proof(proof).get("data/a", "k", Some(lease.token())).await.is_err());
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
