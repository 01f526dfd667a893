//! Tests that a waiter is skipped as soon as it has lost its bearer token, its permission or its
//! connection, even if one of its requests has no outcome yet.

use std::time::Duration;

use futures_util::StreamExt;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::{COMMIT_DELAY_MAX, duration_from_std};
use leasehold_client::internal::Channel;
use leasehold_client::{TlsConnector, TlsFiles};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Status, Streaming};

use super::{ALL_PERMISSIONS, STORE_RULE, SecurityFiles, channel, sha256};
use crate::harness::timing::{LONG_TTL, eventually, stable_cluster_with};
use crate::harness::{TIMEOUT, wire};

type Client = LeaseServiceClient<Channel>;

/// What the waiter loses. Each has its own bearer token.
const LOSSES: [&str; 3] = ["token", "permission", "connection"];

/// What the waiter is doing at the time of the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    RenewsOnSession,
    DelaysRenewalOnSession,
    RenewsBesideCall,
    Acquires,
    HasFinishedPoll,
}

fn write_rules(files: &SecurityFiles, tokens: &[&str], holders: &[&str]) {
    let names = Vec::from_iter(holders.iter().map(|name| format!("bearer:{name}")));
    let mut rules = format!(
        "{STORE_RULE}[[rule]]\nprincipals = ['anonymous']\n{ALL_PERMISSIONS}\n\
         [[rule]]\nprincipals = {names:?}\n{ALL_PERMISSIONS}"
    );
    for token in tokens {
        rules += &format!("[[bearer]]\nname = '{token}'\nsha256 = '{}'\n", sha256(token));
    }
    files.write("access.toml", &rules);
}

/// Returns when the node has read the earlier calls of `client`. The node refuses this malformed
/// call without the log.
async fn flush(client: &mut Client) -> String {
    tokio::task::yield_now().await;
    wire::reason(&client.renew(pb::RenewRequest::default()).await.unwrap_err())
}

struct Session(mpsc::UnboundedSender<pb::SessionRequest>, Streaming<pb::SessionResponse>);

impl Session {
    async fn open(client: &mut Client) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        let responses = client.session(UnboundedReceiverStream::new(requests)).await.unwrap();
        Self(sender, responses.into_inner())
    }

    fn send(&self, attempt: u64, command: Command) {
        self.0.send(pb::SessionRequest { attempt, command: Some(command) }).unwrap();
    }

    async fn ask(&mut self, attempt: u64, command: Command) {
        self.send(attempt, command);
        while self.1.next().await.unwrap().unwrap().attempt != attempt {}
    }
}

struct Waiter {
    activity: Activity,
    client: Client,
    claim: pb::AcquireRequest,
    session: Option<Session>,
}

impl Waiter {
    fn call(&self, timeout: Duration) -> JoinHandle<Result<(), Status>> {
        let (mut client, mut request) = (self.client.clone(), Request::new(self.claim.clone()));
        request.set_timeout(timeout);
        tokio::spawn(async move { client.acquire(request).await.map(drop) })
    }

    async fn join_queue(&mut self) {
        match self.activity {
            Activity::RenewsOnSession | Activity::DelaysRenewalOnSession => {
                let session = self.session.insert(Session::open(&mut self.client).await);
                session.ask(1, Command::Acquire(Box::new(self.claim.clone()))).await;
            }
            Activity::RenewsBesideCall => {
                self.call(TIMEOUT);
                let get = pb::GetRequest { resource: self.claim.resource.clone() };
                eventually("the claim", async || {
                    let state = self.client.get(get.clone()).await.ok()?.into_inner().state?;
                    state.queue.first().map(drop)
                })
                .await;
            }
            Activity::HasFinishedPoll => _ = self.call(Duration::from_secs(1)).await.unwrap(),
            Activity::Acquires => {}
        }
    }

    /// Sends the request that is pending at the time of the loss.
    async fn send_request(&mut self) {
        let is_delayed = self.activity == Activity::DelaysRenewalOnSession;
        let renew = pb::RenewRequest {
            request_ids: vec![self.claim.request_id.clone()],
            max_commit_delay: is_delayed.then(|| duration_from_std(COMMIT_DELAY_MAX)),
            ..Default::default()
        };
        match (self.activity, &mut self.session) {
            (_, Some(session)) => {
                session.send(2, Command::Renew(renew));
                session.ask(3, Command::Renew(pb::RenewRequest::default())).await;
            }
            (Activity::RenewsBesideCall, _) => {
                let mut client = self.client.clone();
                tokio::spawn(async move { client.renew(renew).await });
            }
            (Activity::Acquires, _) => _ = self.call(TIMEOUT),
            _ => {}
        }
        flush(&mut self.client).await;
    }
}

#[tokio::test]
async fn a_waiter_with_a_pending_request_is_skipped_after_it_has_lost_its_access() {
    use Activity::*;
    let files = SecurityFiles::new();
    write_rules(&files, &LOSSES, &LOSSES);
    let mut options = files.options();
    let keys = "require_client_certificate = false\n[peer_tls]";
    options.node_config = options.node_config.replacen("[peer_tls]", keys, 1);
    let cluster = stable_cluster_with(2, options).await;
    let leader = cluster.wait_for_leader().await;
    let connect = |token: &str| {
        files.write(token, token);
        let ca = TlsFiles { ca: Some(files.path("certs").join("ca.pem")), ..TlsFiles::default() };
        let connector = TlsConnector::load(&ca, Some(files.path(token))).unwrap();
        Client::new(channel(&connector, cluster.address(leader)))
    };
    let mut cases = Vec::new();
    for activity in
        [RenewsOnSession, DelaysRenewalOnSession, RenewsBesideCall, Acquires, HasFinishedPoll]
    {
        let has_session = matches!(activity, RenewsOnSession | DelaysRenewalOnSession);
        for loss in LOSSES.into_iter().filter(|loss| has_session || *loss != "connection") {
            let resource = format!("{activity:?}/{loss}");
            let held = cluster.acquire(wire::acquire(&resource, "holder", LONG_TTL)).await.unwrap();
            let claim = wire::acquire_waiting(&resource, "waiter", LONG_TTL, LONG_TTL);
            cases.push((
                loss,
                held,
                Waiter { activity, client: connect(loss), claim, session: None },
            ));
        }
    }
    futures_util::future::join_all(cases.iter_mut().map(|(.., it)| it.join_queue())).await;

    // Without the follower, the leader appends commands to its log, but commits none.
    cluster.pause(1 - leader);
    for (loss, _, waiter) in &mut cases {
        waiter.send_request().await;
        if *loss == "connection" {
            waiter.session = None;
        }
    }
    write_rules(&files, &["permission", "connection"], &["token", "connection"]);
    let mut removed = connect("token");
    eventually("the new rules", async || {
        (flush(&mut removed).await == "NOT_AUTHENTICATED").then_some(())
    })
    .await;
    let mut releases = Vec::new();
    for (_, held, waiter) in &mut cases {
        flush(&mut waiter.client).await;
        let mut holder = cluster.lease_client(leader);
        let request_id = held.request_id.clone();
        let cancel = pb::CancelRequest { request_id, ..Default::default() };
        let mut sender = holder.clone();
        releases.push(tokio::spawn(async move { sender.cancel(cancel).await.unwrap() }));
        tokio::task::yield_now().await;
        holder.renew(pb::RenewRequest::default()).await.unwrap_err();
    }
    assert!(!releases.iter().any(JoinHandle::is_finished), "nothing was committed");
    cluster.resume(1 - leader);
    futures_util::future::try_join_all(releases).await.unwrap();

    let mut granted = Vec::new();
    for (_, held, _) in &cases {
        let get = pb::GetRequest { resource: held.resource.clone() };
        let state = cluster.lease_client(leader).get(get).await.unwrap().into_inner().state;
        granted.extend(state.unwrap().lease.map(|lease| lease.resource));
    }
    assert_eq!(granted, [""; 0]);
}
