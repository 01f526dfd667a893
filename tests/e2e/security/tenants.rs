//! Tests of the isolation between tenants, and of the response to stolen credentials.

use std::time::Duration;

use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_client::internal::Channel;

use super::{ALL_PERMISSIONS, SecurityFiles, channel};
use crate::harness::timing::stable_cluster_with;
use crate::harness::wire::{self, acquire, reason, retry_until_definite};
use crate::harness::{Options, text, wait_for};

const TTL: Duration = Duration::from_secs(3_600);

fn set_permissions_of_bob(files: &SecurityFiles, resources: &str, may: &[&str]) {
    let others = format!("[[rule]]\nprincipals = ['anonymous', 'cn:ann']\n{ALL_PERMISSIONS}");
    let bob = format!("principals = ['cn:bob']\nresources = ['{resources}']\nmay = {may:?}");
    files.write("access.toml", &format!("{others}[[rule]]\n{bob}"));
}

/// The response to a command on a new session, and the open session.
async fn on_session(
    client: &mut LeaseServiceClient<Channel>,
    command: Command,
) -> (Message, tonic::Streaming<pb::SessionResponse>) {
    use futures_util::stream::{StreamExt, iter, pending};
    let request = pb::SessionRequest { attempt: 1, command: Some(command) };
    let mut session = client.session(iter([request]).chain(pending())).await.unwrap().into_inner();
    loop {
        let answer = session.message().await.unwrap().unwrap();
        if answer.attempt == 1 {
            return (answer.message.unwrap(), session);
        }
    }
}

#[tokio::test]
async fn an_operator_lists_the_claims_of_a_compromised_principal_and_blocks_its_notes() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(3, files.options()).await;
    let connect = |name, node| {
        LeaseServiceClient::new(channel(&files.connector(name), cluster.address(node)))
    };
    let run =
        async |name, line: &str| files.cli(&cluster, name, &Vec::from_iter(line.split(' '))).await;
    let slot = || pb::AcquireRequest {
        kind: pb::LeaseKind::Slot.into(),
        slots: 3,
        lock_delay: Some(TTL.try_into().unwrap()),
        ..acquire("jobs/pool", "worker", TTL)
    };
    let (mut bob, held, ended) = (connect("bob", 0), slot(), slot());
    for (name, node, claim) in [("ann", 1, &slot()), ("bob", 0, &held), ("bob", 0, &ended)] {
        retry_until_definite(async || connect(name, node).acquire(claim.clone()).await)
            .await
            .unwrap();
    }
    let cancel = pb::CancelRequest {
        request_id: ended.request_id,
        work_stopped: false,
        is_abandoned: false,
    };
    retry_until_definite(async || bob.cancel(cancel.clone()).await).await.unwrap();
    let waiter = pb::AcquireRequest { wait: Some(TTL.try_into().unwrap()), ..slot() };
    let renew = pb::RenewRequest {
        tokens: vec![],
        request_ids: vec![waiter.request_id.clone()],
        max_commit_delay: None,
    };
    on_session(&mut bob, Command::Acquire(Box::new(waiter))).await;
    // Renews the waiting claim, because it expires after 30 s and the commands can take longer on a
    // busy machine.
    let mut renewer = bob.clone();
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        loop {
            ticks.tick().await;
            // Errors are ignored, because the loop renews again.
            let _ = renewer.renew(renew.clone()).await;
        }
    });

    let columns = async |line| {
        let lines = text(&run("ann", line).await);
        Vec::from_iter(
            lines.lines().map(|it| it.splitn(6, '\t').last().unwrap().replace('\t', " ")),
        )
    };
    let [first, second] = ["slot 0 of 3 - cn:ann", "slot 1 of 3 - cn:bob"];
    let [waits, closed] = ["waits: slot of 3 - cn:bob", "in lock-delay: slot 2 - cn:bob"];
    assert_eq!(columns("list --principal cn:bob").await, [second, waits, closed]);
    assert_eq!(columns("get jobs/pool").await, [first, second, closed, waits]);
    assert_eq!(columns("list").await, [first]);
    assert!(text(&run("ann", "--output json list").await).contains(r#""principal":"cn:ann""#));
    assert!(!text(&run("bob", "get jobs/pool").await).contains("cn:"));
    assert_eq!(run("bob", "list jobs/ --principal cn:ann").await.status.code(), Some(77));
    assert_eq!(columns("list --principal cn:b*").await, [second, waits, closed]);
    // The next page can come from another node.
    let mut list =
        pb::ListRequest { principal: "cn:bob".into(), page_size: 1, ..Default::default() };
    for node in 0..2 {
        let page =
            retry_until_definite(async || connect("ann", node).list(list.clone()).await).await;
        let page = page.unwrap().into_inner();
        assert_eq!(page.resources[0].lease.is_some(), node == 0);
        list.page_token = page.next_page_token;
    }

    let request_id = held.request_id;
    let note = pb::SetNoteRequest { request_id: request_id.clone(), ..Default::default() };
    retry_until_definite(async || bob.set_note(note.clone()).await).await.unwrap();
    set_permissions_of_bob(&files, "other/", &["hold", "force"]);
    let note = pb::SetNoteRequest { note: "forged".into(), ..note };
    for node in 0..3 {
        let get = pb::GetRequest { resource: "jobs/a".into() };
        while retry_until_definite(async || connect("bob", node).get(get.clone()).await)
            .await
            .is_ok()
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for mut client in [connect("bob", node), connect("ann", node)] {
            let refusal = retry_until_definite(async || client.set_note(note.clone()).await)
                .await
                .unwrap_err();
            assert_eq!(reason(&refusal), "NOT_ALLOWED");
            let (answer, _) = on_session(&mut client, Command::SetNote(note.clone())).await;
            assert!(matches!(answer, Message::Failed(no) if no.reason == "NOT_ALLOWED"));
        }
        let mut anonymous = LeaseServiceClient::new(wire::channel(cluster.address(node)));
        let refusal = retry_until_definite(async || anonymous.set_note(note.clone()).await)
            .await
            .unwrap_err();
        assert_eq!(reason(&refusal), "NOT_ALLOWED");
    }
    assert_eq!(columns("get jobs/pool").await[1], second);
    // This is refused: without `inspect`, the CLI cannot see whether live readers share the token.
    let blind = run("bob", "force-release other/a --token 1 --reason x --work-stopped").await;
    assert_eq!(blind.status.code(), Some(77));
    let cancel = pb::CancelRequest { request_id, work_stopped: true, is_abandoned: false };
    assert!(bob.cancel(cancel).await.unwrap().into_inner().was_live);
}

#[tokio::test]
async fn a_guessed_token_does_not_reveal_names_without_the_inspect_permission() {
    let files = SecurityFiles::new();
    set_permissions_of_bob(&files, "jobs/", &["hold", "force"]);
    let cluster = stable_cluster_with(1, files.options()).await;
    let mut owner = LeaseServiceClient::new(wire::channel(cluster.address(0)));
    let lease = owner.acquire(acquire("secret/a", "secret", TTL)).await.unwrap().into_inner();
    let pb::Lease { token, request_id, .. } = lease.lease.unwrap();
    owner.acquire(acquire("jobs/a", "secret", TTL)).await.unwrap();
    for line in [
        "acquire jobs/a --wait 0s".to_owned(),
        format!("release jobs/a --token {token}"),
        format!("force-release jobs/a --token {token} --reason guess"),
    ] {
        for name in ["ann", "bob"] {
            let output = files.cli(&cluster, name, &Vec::from_iter(line.split(' '))).await;
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(
                stderr.contains("jobs/a") && stderr.contains("secret") == (name == "ann"),
                "{stderr}"
            );
        }
    }
    let mut bob = LeaseServiceClient::new(channel(&files.connector("bob"), cluster.address(0)));
    let renew =
        pb::RenewRequest { tokens: vec![token], request_ids: Vec::new(), max_commit_delay: None };
    let (renewed, mut session) = on_session(&mut bob, Command::Renew(renew)).await;
    owner
        .cancel(pb::CancelRequest { request_id, work_stopped: false, is_abandoned: false })
        .await
        .unwrap();
    let seen = format!("{renewed:?} {:?}", session.message().await.unwrap());
    assert!(seen.contains("Released") && !seen.contains("secret"), "{seen}");
}

#[tokio::test]
async fn admin_operations_are_recorded_in_the_audit_log_with_their_outcomes() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(1, files.options()).await;
    let mut ann = AdminServiceClient::new(channel(&files.connector("ann"), cluster.address(0)));
    ann.backup(admin::BackupRequest::default()).await.unwrap();
    let is_it = |line: &str| line.contains("audit: takes a backup") && line.contains("cn:ann");
    wait_for("the audit line", || cluster.log(0).lines().any(is_it).then_some(()));
    // These are more lines than the log's rate limit passes.
    for value in 0..8 {
        let set =
            admin::ConfigureRequest { setting: "claims_max".into(), value: value.to_string() };
        assert_eq!(ann.configure(set).await.is_ok(), value > 0);
    }
    let transfer = admin::TransferLeaderRequest { to_node_id: 7 };
    assert_eq!(reason(&ann.transfer_leader(transfer).await.unwrap_err()), "BAD_FIELD");
    assert!(files.cli(&cluster, "ann", &["data", "prune", "jobs/"]).await.status.success());
    for (what, is_done, count) in [
        ("audit: initialises the cluster", true, 1),
        ("audit: changes a setting", true, 7),
        ("audit: changes a setting", false, 1),
        ("audit: transfers the leadership", false, 1),
        ("audit: adopts a cluster", true, 1),
        ("audit: prunes marks", true, 1),
    ] {
        let is_it = |line: &&str| line.contains(what) && line.contains("done") == is_done;
        let logs = || cluster.log(0) + &cluster.store().log();
        wait_for(what, || logs().lines().filter(is_it).nth(count - 1).map(drop));
    }
}

#[tokio::test]
async fn a_client_cannot_evict_the_retained_request_ids_of_another_client_on_the_same_ip() {
    let node_config =
        "[cluster]\nrequest_id_retention = '1h'\nrequest_ids_retained_max = 4\n".to_owned();
    let cluster = stable_cluster_with(1, Options { node_config, ..Options::default() }).await;
    let connect = || LeaseServiceClient::new(wire::channel(cluster.address(0)));
    let claims = Vec::from_iter((0..10).map(|_| acquire("a", "", TTL)));
    for claim in &claims {
        let (mut client, request_id) = (connect(), claim.request_id.clone());
        client.acquire(claim.clone()).await.unwrap();
        client
            .cancel(pb::CancelRequest { request_id, work_stopped: false, is_abandoned: false })
            .await
            .unwrap();
    }
    assert_eq!(reason(&connect().acquire(claims[0].clone()).await.unwrap_err()), "ENDED");
}
