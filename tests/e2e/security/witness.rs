//! The permission `store`, with which a store asks its cluster about tokens.

use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;

use super::{SecurityFiles, channel};
use crate::harness::timing::{eventually, stable_cluster_with, wait_for_exit_code};
use crate::harness::wire::reason;
use crate::harness::{text, wait_for};

#[tokio::test]
async fn only_a_store_gets_the_key_for_proofs_and_has_a_refused_lease_revoked() {
    let files = SecurityFiles::new();
    let rules = std::fs::read_to_string(files.path("access.toml")).unwrap();
    let bob = "[[rule]]\nprincipals = ['cn:bob']\nresources = ['']\n\
               may = ['hold', 'inspect', 'read', 'write', 'force', 'backup', 'prune']";
    files.write("access.toml", &(rules + bob));
    let cluster = stable_cluster_with(1, files.options()).await;
    let [mut bob, mut store] = ["bob", "store"]
        .map(|name| WitnessServiceClient::new(channel(&files.connector(name), cluster.address(0))));
    let token = cluster.take_over("jobs/a").await.token;
    let report = |smallest_accepted| {
        let refusal = admin::RefusedToken { fenced_as: "jobs/a".into(), token, smallest_accepted };
        admin::ReportRefusalsRequest { refusals: vec![refusal] }
    };
    let is_revoked = async || cluster.lease_on("jobs/a").await.unwrap().is_revoked;

    let poll = admin::PollRequest::default();
    assert_eq!(reason(&bob.poll(poll).await.unwrap_err()), "NOT_ALLOWED");
    assert_eq!(reason(&bob.report_refusals(report(token + 1)).await.unwrap_err()), "NOT_ALLOWED");
    assert!(!is_revoked().await);

    assert_eq!(store.poll(poll).await.unwrap().get_ref().proof_key.len(), 32);
    store.report_refusals(report(u64::MAX)).await.unwrap();
    assert!(!is_revoked().await, "the store would refuse the next lease too");
    store.report_refusals(report(token + 1)).await.unwrap();
    assert!(is_revoked().await);
    let is_it = |line: &str| ["audit", "cn:store", "jobs/a"].iter().all(|it| line.contains(it));
    wait_for("the audit line", || cluster.log(0).lines().any(is_it).then_some(()));
    let history = text(&cluster.cli(&["--timeout=1m", "history", "jobs/a"]).await);
    assert!(
        history.contains("It was revoked by cn:store: the store refuses its token"),
        "{history}"
    );
}

#[tokio::test]
async fn a_store_without_its_permission_accepts_no_token_and_status_names_the_remedy() {
    let files = SecurityFiles::new();
    let rules = std::fs::read_to_string(files.path("access.toml")).unwrap();
    files.write("access.toml", &rules.replace("may = [\"store\"]", "may = [\"inspect\"]"));
    let cluster = stable_cluster_with(1, files.options()).await;
    let token = cluster.take_over("r").await.token.to_string();
    let put = async || cluster.cli(&["data", "put", "r", "k", "v", "--token", &token]).await;

    let refused = put().await;
    assert_eq!(refused.status.code(), Some(69), "{refused:?}");
    assert_eq!(cluster.mark_of("r").await, 0);
    let has_remedy = async || {
        let shown = format!("{:?}", wait_for_exit_code(&cluster, &["status"], 69).await);
        let parts = ["cn:store has no permission", "give it the permission `store`"];
        parts.iter().all(|part| shown.contains(part)).then_some(())
    };
    eventually("the finding", has_remedy).await;

    files.write("access.toml", &rules);
    eventually("a write", async || put().await.status.success().then_some(())).await;
    wait_for_exit_code(&cluster, &["status"], 0).await;
}
