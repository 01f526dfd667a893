//! Tests of authentication, authorization and per-client limits.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use leasehold_api::claim_id;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_client::{ClientConfig, Connector, Mutation, StoreClient, TlsConnector, TlsFiles};
use leasehold_types::FencingToken;
use tonic::{Code, Request};

use super::{ALL_PERMISSIONS, SecurityFiles, channel, sha256};
use crate::harness::timing::{LONG_TTL as TTL, RENEWED_TTL, stable_cluster_with};
use crate::harness::wire::{self, acquire, reason};
use crate::harness::{TIMEOUT, binary, text, wait_for};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permission_is_checked_for_each_claim_and_not_for_renewals() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(3, files.options()).await;
    let bob = files.client(&cluster, "bob");
    let lease = bob.acquire("jobs/a").ttl(RENEWED_TTL).await.unwrap();
    let refused = bob.acquire("other/a").ttl(TTL).await.unwrap_err();
    assert!(
        refused.to_string().contains("cn:bob has no permission to hold \"other/a\""),
        "{refused}"
    );
    let output = files.cli(&cluster, "bob", &["acquire", "other/a"]).await;
    assert_eq!(output.status.code(), Some(77), "{output:?}");
    files.create_certificates("certs", &["eve"]);
    let output = files.cli(&cluster, "eve", &["status"]).await;
    assert_eq!(output.status.code(), Some(77), "a denial is not an outage: {output:?}");
    // Two claims wait, one on a stream and one in a call.
    let ann = files.client(&cluster, "ann");
    let held = ann.acquire("jobs/held").ttl(TTL).await.unwrap();
    for node in 0..3 {
        let mut other =
            LeaseServiceClient::new(channel(&files.connector("bob"), cluster.address(node)));
        let (resource, token) = ("jobs/held".into(), held.token().get());
        let release =
            pb::ReleaseRequest { resource, token, work_stopped: false, is_abandoned: false };
        assert!(other.release(release).await.is_err(), "a lease from a session has an owner");
    }
    let connector = files.connector("bob");
    let mut session = LeaseServiceClient::new(channel(&connector, cluster.address(0)));
    let mut request = acquire("jobs/held", "bob", TIMEOUT);
    request.wait = Some(TIMEOUT.try_into().unwrap());
    let command = Some(pb::session_request::Command::Acquire(Box::new(request)));
    let first = pb::SessionRequest { attempt: 1, command };
    let requests = futures_util::stream::iter([first]).chain(futures_util::stream::pending());
    let mut session = session.session(requests).await.unwrap().into_inner();
    let mut unary = LeaseServiceClient::new(channel(&connector, cluster.address(0)));
    let mut request = acquire("jobs/held", "bob", RENEWED_TTL);
    request.wait = Some(TIMEOUT.try_into().unwrap());
    let in_call = tokio::spawn(async move { unary.acquire(request).await });
    while ann.get("jobs/held").await.unwrap().queue_length < 2 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // New rules revoke the permission. The lease is still renewed, but waiting claims end.
    let rules = format!("[[rule]]\nprincipals = [\"anonymous\", \"cn:ann\"]\n{ALL_PERMISSIONS}");
    files.write("access.toml", &rules);
    while bob.acquire("jobs/b").ttl(TTL).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let bound = lease.bound();
    while lease.bound() == bound {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    lease.check().unwrap();
    let ended = loop {
        let message = session.message().await.unwrap().unwrap().message;
        if let Some(pb::session_response::Message::Pushed(event)) = message {
            break event.kind();
        }
    };
    assert_eq!(ended, pb::EventKind::Released, "although this client never renews");
    assert_eq!(reason(&in_call.await.unwrap().unwrap_err()), "NOT_ALLOWED");
    assert_eq!(ann.get("jobs/held").await.unwrap().queue_length, 0);
    held.check().unwrap();
    // A bad file changes nothing.
    files.write("access.toml", "[[rule]]\nprincipals = 1");
    wait_for("the warning about the file", || {
        cluster.log(0).contains("changed files are not valid").then_some(())
    });
    assert!(bob.acquire("jobs/b").ttl(TTL).await.is_err());
    files.write("access.toml", &rules);
    lease.release().await.unwrap();
}

#[tokio::test]
async fn a_token_is_public_but_a_request_id_is_a_secret_credential() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(1, files.options()).await;
    let [mut ann, mut bob] = ["ann", "bob"]
        .map(|name| LeaseServiceClient::new(channel(&files.connector(name), cluster.address(0))));
    let mut events = bob
        .watch(pb::WatchRequest { prefix: "jobs/".into(), after_revision: None, exact: false })
        .await
        .unwrap()
        .into_inner();
    let request = acquire("jobs/a", "ann", TTL);
    let lease = ann.acquire(request.clone()).await.unwrap().into_inner().lease.unwrap();
    assert_eq!(lease.request_id, request.request_id);
    let event = loop {
        if let Some(event) = events.message().await.unwrap().unwrap().events.into_iter().next() {
            break event;
        }
    };
    assert_eq!((event.request_id.len(), event.claim_id), (0, claim_id(&request.request_id)));
    let got = bob.get(pb::GetRequest { resource: "jobs/a".into() }).await.unwrap().into_inner();
    let seen = got.state.unwrap().lease.unwrap();
    assert_eq!((seen.token, seen.request_id.len(), seen.proof.len()), (lease.token, 0, 0));
    // Another client has the token. It can neither end nor renew the lease.
    let release = pb::ReleaseRequest {
        resource: "jobs/a".into(),
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    let refused = bob.release(release.clone()).await.unwrap_err();
    assert_eq!((refused.code(), &*reason(&refused)), (Code::PermissionDenied, "NOT_OWNER"));
    let by_token = pb::RenewRequest {
        tokens: vec![lease.token],
        request_ids: Vec::new(),
        max_commit_delay: None,
    };
    let renewed = bob.renew(by_token.clone()).await.unwrap().into_inner();
    let Some(pb::renew_result::Result::Refused(no)) = &renewed.results[0].result else {
        panic!("{renewed:?}")
    };
    assert_eq!(no.reason, "NOT_OWNER");
    // The owner can renew. The response has the request id and the proof only if the renewal names
    // that id. This holds for calls and for sessions.
    let both = pb::RenewRequest { request_ids: vec![request.request_id.clone()], ..by_token };
    let command = Some(pb::session_request::Command::Renew(both.clone()));
    let requests = futures_util::stream::iter([pb::SessionRequest { attempt: 1, command }]);
    let mut session = ann.session(requests).await.unwrap().into_inner();
    let on_session = loop {
        let message = session.message().await.unwrap().unwrap().message;
        if let Some(pb::session_response::Message::Renewed(renewed)) = message {
            break renewed;
        }
    };
    for renewed in [ann.renew(both).await.unwrap().into_inner(), on_session] {
        let secrets = renewed.results.into_iter().map(|result| match result.result {
            Some(pb::renew_result::Result::Claim(pb::Claim {
                state: Some(pb::claim::State::Lease(mine)),
                ..
            })) => (mine.request_id, mine.proof),
            other => panic!("{other:?}"),
        });
        let expected = [Default::default(), (lease.request_id.clone(), lease.proof.clone())];
        assert_eq!(secrets.collect::<Vec<_>>(), expected);
    }
    // Any client that knows the request id can renew, for example after a certificate rotation.
    let by_id = pb::RenewRequest {
        tokens: vec![],
        request_ids: vec![request.request_id.clone()],
        max_commit_delay: None,
    };
    let renewed = bob.renew(by_id).await.unwrap().into_inner();
    assert!(matches!(renewed.results[0].result, Some(pb::renew_result::Result::Claim(_))));
    let cancel = pb::CancelRequest {
        request_id: request.request_id,
        work_stopped: false,
        is_abandoned: false,
    };
    assert!(bob.cancel(cancel).await.unwrap().into_inner().was_live);
}

#[tokio::test]
async fn an_operator_can_force_a_release_and_unblock_a_resource_after_a_forged_token() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(3, files.options()).await;
    let run = async |client: &str, arguments: &[&str]| files.cli(&cluster, client, arguments).await;
    let old = text(&run("bob", &["acquire", "jobs/a", "--ttl", "1h"]).await);
    let force =
        |reason: &'static str| ["force-release", "jobs/a", "--token", "TOKEN", "--reason", reason];
    let with = |arguments: [&'static str; 6]| {
        arguments.map(|one| if one == "TOKEN" { old.clone() } else { one.into() })
    };
    let arguments = with(force("he is gone"));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    assert_eq!(run("bob", &arguments).await.status.code(), Some(77), "bob lacks the permission");
    let read = run("bob", &["data", "list", "jobs/a", "--token", &old]).await;
    assert!(format!("{read:?}").contains("a read with a token needs `write`"), "{read:?}");
    // Audit lines for refusals are rate-limited. That limit must not drop an operator's actions.
    for node in 0..3 {
        let channel = channel(&files.connector("bob"), cluster.address(node));
        for _ in 0..12 {
            let get = pb::GetRequest { resource: "secret".into() };
            let refused = LeaseServiceClient::new(channel.clone()).get(get).await.unwrap_err();
            assert_eq!(reason(&refused), "NOT_ALLOWED");
        }
    }
    let ended = run("ann", &arguments).await;
    assert!(ended.status.success(), "{ended:?}");
    assert_eq!(run("ann", &arguments).await.status.code(), Some(76), "it has ended before");
    let audited = wait_for("the audit line", || {
        let logs: String = (0..3).map(|node| cluster.log(node)).collect();
        logs.lines().find(|line| line.contains("audit: forced release")).map(str::to_owned)
    });
    assert!(
        ["cn:ann", "jobs/a", "he is gone"].iter().all(|part| audited.contains(part)),
        "{audited}"
    );
    // A forged token in the database locks the next holder out, until the mark is reset.
    cluster.plant_mark("jobs/a", u64::MAX).await;
    let token = text(&run("ann", &["acquire", "jobs/a", "--ttl", "1h"]).await);
    let put = |token: String| {
        ["data", "put", "jobs/a", "k", "v", "--token"]
            .map(str::to_owned)
            .into_iter()
            .chain([token])
            .collect::<Vec<_>>()
    };
    let put = async |token: &str| {
        let arguments = put(token.to_owned());
        run("ann", &arguments.iter().map(String::as_str).collect::<Vec<_>>()).await.status.code()
    };
    assert_eq!(put(&token).await, Some(73));
    assert!(run("ann", &["release", "jobs/a", "--token", &token]).await.status.success());
    let reset = run("ann", &["data", "reset-mark", "jobs/a"]).await;
    assert!(reset.status.success(), "{reset:?}");
    wait_for("the store's line for the audit", || {
        let log = std::fs::read_to_string(cluster.directory().join("store.log")).unwrap();
        log.lines()
            .any(|it| it.contains("audit: resets a mark") && it.contains("cn:ann"))
            .then_some(())
    });
    assert_eq!(put(&token).await, Some(73), "the old token stays refused");
    let token = text(&run("ann", &["acquire", "jobs/a"]).await);
    assert_eq!(put(&token).await, Some(0));
}

#[tokio::test]
async fn the_audit_log_has_the_start_and_the_outcome_of_a_store_backup() {
    use leasehold_api::pb::store::v1::BackupRequest;
    use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
    let files = SecurityFiles::new();
    let everything = format!("[[rule]]\nprincipals = [\"*\", \"anonymous\"]\n{ALL_PERMISSIONS}");
    files.write("access.toml", &everything);
    let cluster = stable_cluster_with(1, files.options()).await;
    let ann = channel(&files.connector("ann"), cluster.store_address());
    let _parts = StoreAdminServiceClient::new(ann).backup(BackupRequest {}).await.unwrap();
    for what in ["audit: begins a backup", "audit: ends a backup"] {
        wait_for(what, || {
            let log = std::fs::read_to_string(cluster.directory().join("store.log")).unwrap();
            let has_all = |line: &str| [what, "cn:ann", "done"].iter().all(|it| line.contains(it));
            log.lines().any(has_all).then_some(())
        });
    }
}

#[tokio::test]
async fn a_bearer_token_authenticates_its_owner_and_an_allowlist_limits_connections() {
    let files = SecurityFiles::new();
    let token = "5b1f".repeat(16);
    let digest = sha256(&token);
    let rules = std::fs::read_to_string(files.path("access.toml")).unwrap();
    files.write(
        "access.toml",
        &format!(
            "{rules}\n[[rule]]\nprincipals = [\"bearer:ci\"]\nresources = [\"jobs/\"]\n\
             may = [\"hold\", \"inspect\"]\n
             [[bearer]]\nname = \"ci\"\nsha256 = \"{digest}\"\n"
        ),
    );
    let mut options = files.options();
    let keys = "require_client_certificate = false\n\
                allowed_principals = [\"cn:ann\", \"anonymous\"]\n[peer_tls]";
    options.node_config = options.node_config.replacen("[peer_tls]", keys, 1);
    options.store_config += "require_client_certificate = false\n";
    let cluster = stable_cluster_with(1, options).await;
    let ca = Some(files.path("certs").join("ca.pem"));
    let ask = async |bearer: Option<&str>, resource: &str| {
        let bearer = bearer.map(|token| {
            files.write("bearer", &format!("{token}\n"));
            files.path("bearer")
        });
        let only_ca = TlsFiles { ca: ca.clone(), ..TlsFiles::default() };
        let connector = TlsConnector::load(&only_ca, bearer).unwrap();
        let mut client = LeaseServiceClient::new(channel(&connector, cluster.address(0)));
        client.acquire(acquire(resource, "ci", TTL)).await
    };
    let lease = ask(Some(&token), "jobs/a").await.unwrap().into_inner().lease.unwrap();
    assert_eq!(reason(&ask(Some(&token), "other/a").await.unwrap_err()), "NOT_ALLOWED");
    let mut cli = cluster.command(&["get", "other/a", "--ca=certs/ca.pem", "--bearer-file=bearer"]);
    let output = cli.arg("--timeout=1m").current_dir(files.path("")).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("bearer:ci"), "{output:?}");
    assert_eq!(reason(&ask(Some("guessed"), "jobs/b").await.unwrap_err()), "NOT_AUTHENTICATED");
    ask(None, "other/a").await.expect("anonymous clients may do everything here");
    // Without TLS, the token is refused, because others may have read it.
    let mut plain = LeaseServiceClient::new(wire::channel(cluster.address(0)));
    let release = pb::ReleaseRequest {
        resource: lease.resource,
        token: lease.token,
        work_stopped: false,
        is_abandoned: false,
    };
    assert_eq!(reason(&plain.release(release.clone()).await.unwrap_err()), "NOT_OWNER");
    let mut request = Request::new(acquire("jobs/c", "ci", TTL));
    let header = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", header);
    assert_eq!(reason(&plain.acquire(request).await.unwrap_err()), "NOT_AUTHENTICATED");
    // A stream ends when its token has another owner, or is not valid any more.
    files.write("bearer", &token);
    let only_ca = TlsFiles { ca: ca.clone(), ..TlsFiles::default() };
    let connector = TlsConnector::load(&only_ca, Some(files.path("bearer"))).unwrap();
    let watch = pb::WatchRequest { prefix: "jobs/".into(), after_revision: None, exact: false };
    let mut client = LeaseServiceClient::new(channel(&connector, cluster.address(0)));
    let file = std::fs::read_to_string(files.path("access.toml")).unwrap();
    let mut store = StoreServiceClient::new(channel(&connector, cluster.store_address()));
    let refused = store.get(wire::read("jobs/a", "k")).await.unwrap_err();
    assert!(refused.message().contains("bearer:ci has no permission"), "{refused:?}");
    let reassigned = file.replace("ci\"", "other\"");
    for rules in [reassigned, file.replace(&digest, &sha256("new"))] {
        let watch = client.watch(watch.clone()).await.unwrap().into_inner();
        let session = client.session(futures_util::stream::pending()).await.unwrap().into_inner();
        files.write("access.toml", &rules);
        for stream in [watch.map(Result::err).boxed(), session.map(Result::err).boxed()] {
            let mut errors = stream.filter_map(std::future::ready);
            let ended = tokio::time::timeout(TIMEOUT, errors.next()).await.unwrap().unwrap();
            assert_eq!(reason(&ended), "NOT_AUTHENTICATED");
        }
    }
    files.write("bearer", "new");
    // The client reads its new token, and still owns its lease.
    let deadline = std::time::Instant::now() + TIMEOUT;
    while let Err(refused) = client.release(release.clone()).await {
        assert!(std::time::Instant::now() < deadline, "{refused:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(
        cluster.log(0).contains("audit: refused a request") && !cluster.log(0).contains(&token)
    );
    // `bob` has a valid certificate, and is not in the list.
    let get = pb::GetRequest { resource: "jobs/a".into() };
    for (client, is_allowed) in [("ann", true), ("bob", false)] {
        let connector = files.connector(client);
        let mut client = LeaseServiceClient::new(channel(&connector, cluster.address(0)));
        assert_eq!(client.get(get.clone()).await.is_ok(), is_allowed, "{client:?}");
    }
}

#[tokio::test]
async fn access_check_prints_the_matching_rule() {
    let files = SecurityFiles::new();
    let check = |arguments: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["access", "check", "--file"]).arg(files.path("access.toml"));
        command.args(arguments).output().unwrap()
    };
    let allowed = check(&["--as", "cn:bob", "hold", "jobs/x"]);
    assert_eq!((text(&allowed).as_str(), allowed.status.code()), ("allowed by rule 2", Some(0)));
    for refused in [["--as", "cn:bob", "hold", "jobs"], ["--as", "cn:eve", "inspect", "jobs/"]] {
        let refused = check(&refused);
        assert_eq!(refused.status.code(), Some(77), "{refused:?}");
    }
    let rule = "[[rule]]\nprincipals = ['cn:bob']\nresources = ['a']\nmay = ['hold']";
    files.write("access.toml", rule);
    for (permission, resource, code) in [("hold", "a", 0), ("force", "a", 77), ("hold", "", 77)] {
        assert_eq!(check(&["--as=cn:bob", permission, resource]).status.code(), Some(code));
    }
}

/// A client that reaches a limit does not affect other clients.
#[tokio::test]
async fn limits_apply_per_client() {
    let files = SecurityFiles::new();
    let everything = format!("[[rule]]\nprincipals = [\"*\", \"anonymous\"]\n{ALL_PERMISSIONS}");
    files.write("access.toml", &(everything + "\n[[quota]]\nprefix = 'jobs/'\nbytes = 80"));
    let mut options = files.options();
    options.node_config += "[limits]\nstreams_per_client_max = 1\n\
                            requests_per_second_per_client_max = 20\n\
                            [cluster]\nclaims_per_client_max = 2\nwaiters_per_client_max = 1\n";
    let cluster = stable_cluster_with(1, options).await;
    let [mut ann, mut bob] = ["ann", "bob"]
        .map(|name| LeaseServiceClient::new(channel(&files.connector(name), cluster.address(0))));

    let watch = pb::WatchRequest { prefix: "jobs/".into(), after_revision: None, exact: false };
    let _open = ann.watch(watch.clone()).await.unwrap();
    assert_eq!(reason(&ann.watch(watch.clone()).await.unwrap_err()), "QUEUE_FULL");
    bob.watch(watch).await.unwrap();

    let granted = ann.acquire(acquire("jobs/a", "ann", TTL)).await.unwrap().into_inner();
    ann.acquire(acquire("jobs/b", "ann", TTL)).await.unwrap();
    let third = ann.acquire(acquire("jobs/c", "ann", TTL)).await.unwrap_err();
    assert_eq!(reason(&third), "TOO_MANY_CLAIMS");
    bob.acquire(acquire("jobs/c", "bob", TTL)).await.unwrap();

    let get = pb::GetRequest { resource: "jobs/a".into() };
    let refused = loop {
        // Send concurrently, because sequential requests may not reach the rate limit.
        let burst = (0..10).map(|_| async { ann.clone().get(get.clone()).await });
        if let Err(refused) = futures_util::future::try_join_all(burst).await {
            break refused;
        }
    };
    assert_eq!(reason(&refused), "TOO_MANY_REQUESTS");
    bob.get(get).await.unwrap();
    let lease = granted.lease.unwrap();
    let renew = pb::RenewRequest {
        tokens: vec![lease.token],
        request_ids: Vec::new(),
        max_commit_delay: None,
    };
    ann.renew(renew).await.expect("renewals do not count");

    let store = |client: &str| {
        let connector: Arc<dyn Connector> = Arc::new(files.connector(client));
        let endpoint = cluster.store_address().to_owned();
        let cluster_id = granted.cluster_id.clone();
        let config = ClientConfig {
            endpoints: vec![endpoint],
            cluster_id,
            connector,
            ..ClientConfig::default()
        };
        StoreClient::with_config(config).unwrap()
    };
    let proof = leasehold_types::GrantProof::from_optional(&lease.proof).unwrap();
    let token = FencingToken::new(lease.token).unwrap();
    let put = async |client: &str, value: &str| {
        let store = store(client).with_proof(proof);
        let mutations = vec![Mutation::put("k", value.to_owned())];
        let written = store.write_with("jobs/a", token, 0, mutations).await;
        written.map_err(|error| error.to_string())
    };
    put("ann", "123456789").await.unwrap();
    let refused = put("bob", "1234567890").await.unwrap_err();
    assert!(refused.contains("\"jobs/\" above its quota of 80 bytes"), "{refused}");
}
