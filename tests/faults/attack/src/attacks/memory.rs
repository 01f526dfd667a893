//! Attacks that exhaust memory with few requests: unread responses and incomplete messages.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::store::v1 as store;

use tokio::task::JoinSet;

use crate::Outcome;
use crate::target::Target;
use crate::wire::{self, ACQUIRE, LIST, RawClient, SESSION, STORE_GET, STORE_WRITE};

const MIB: usize = 1 << 20;
/// Number of connections that share an attack's requests. A server limits the streams of each
/// connection.
const CONNECTIONS: usize = 8;

/// Requests pages of resources with long names, and reads none of them.
pub(crate) async fn unread_lists(target: Target) -> Outcome<()> {
    const PAGE: usize = 1_000;
    const CLIENTS: usize = 20;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let target = target.clone();
        clients.spawn(async move {
            let mut wire = RawClient::open(&target, target.leader()).await?;
            for number in (client..PAGE).step_by(CLIENTS) {
                let claim = acquire(format!("{number:0>250}"));
                let _: pb::AcquireResponse = wire.call(ACQUIRE, &claim).await?;
            }
            Outcome::Ok(())
        });
    }
    while let Some(acquired) = clients.join_next().await {
        acquired??;
    }
    let ask = pb::ListRequest { page_size: PAGE as u32, ..Default::default() };
    leave_unread(target, 1_000, LIST, ask, Target::leader).await
}

/// Requests a large value from the store, and does not read it.
pub(crate) async fn unread_values(target: Target) -> Outcome<()> {
    let (resource, key) = ("attack/values".to_owned(), "large".to_owned());
    let put = store::Put { key: key.clone(), value: vec![7; MIB].into() };
    let mutation = store::Mutation {
        operation: Some(store::mutation::Operation::Put(put)),
        expected_version: None,
    };
    let write = store::WriteRequest {
        resource: resource.clone(),
        token: target.token(&resource).await?,
        mutations: vec![mutation],
        ..Default::default()
    };
    let mut wire = RawClient::open(&target, target.store()).await?;
    let _: store::WriteResponse = wire.call(STORE_WRITE, &write).await?;
    let ask = store::GetRequest { resource, key, ..Default::default() };
    leave_unread(target, 2_000, STORE_GET, ask, Target::store).await
}

/// Sends a request many times and reads no response.
async fn leave_unread(
    target: Target,
    requests: usize,
    method: &'static str,
    ask: impl prost::Message + Clone + 'static,
    to: fn(&Target) -> std::net::SocketAddr,
) -> Outcome<()> {
    let attacker = move |target: Target, _| {
        let ask = ask.clone();
        async move {
            let mut wire = RawClient::open(&target, to(&target)).await?;
            let mut calls = Vec::new();
            for _ in 0..requests / CONNECTIONS {
                calls.push(wire.send(method, &ask).await?);
            }
            until_closed(&mut wire).await
        }
    };
    target.run_attackers(CONNECTIONS, attacker).await
}

/// Sends incomplete messages to a node.
pub(crate) async fn half_messages(target: Target) -> Outcome<()> {
    leave_unfinished(target, 1_500, MIB, ACQUIRE, Target::leader).await
}

/// Sends incomplete writes to the store.
pub(crate) async fn half_writes(target: Target) -> Outcome<()> {
    leave_unfinished(target, 800, 3 * MIB, STORE_WRITE, Target::store).await
}

async fn leave_unfinished(
    target: Target,
    requests: usize,
    length: usize,
    method: &'static str,
    to: fn(&Target) -> std::net::SocketAddr,
) -> Outcome<()> {
    let mut message = BytesMut::from(&wire::prefix(length)[..]);
    message.resize(length, 0);
    let message: Bytes = message.freeze();
    let attacker = move |target: Target, _| {
        let message = message.clone();
        async move {
            let mut wire = RawClient::open(&target, to(&target)).await?;
            let mut calls = Vec::new();
            for _ in 0..requests / CONNECTIONS {
                let mut call = wire.begin(method).await?;
                // If the server accepts no more bytes, the attack continues with the next call.
                let push = call.push(message.clone(), false);
                let _ = tokio::time::timeout(Duration::from_millis(100), push).await;
                calls.push(call);
            }
            until_closed(&mut wire).await
        }
    };
    target.run_attackers(CONNECTIONS, attacker).await
}

/// Sessions that send requests all the time, and read no responses.
pub(crate) async fn unread_sessions(target: Target) -> Outcome<()> {
    let attacker = |target: Target, _| async move {
        let mut wire = RawClient::open(&target, target.leader()).await?;
        let mut session = wire.begin(SESSION).await?;
        for attempt in 1.. {
            let tokens = vec![1 << 40; 5_000];
            let renew =
                pb::RenewRequest { tokens, request_ids: Vec::new(), max_commit_delay: None };
            let command = Some(pb::session_request::Command::Renew(renew));
            let request = wire::framed(&pb::SessionRequest { attempt, command });
            session.push(request, false).await?;
        }
        Ok(())
    };
    target.run_attackers(100, attacker).await
}

/// Keeps a connection open until the server closes it.
pub(super) async fn until_closed(wire: &mut RawClient) -> Outcome<()> {
    while !wire.is_closed() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err("the server closed the connection".into())
}

fn acquire(resource: String) -> pb::AcquireRequest {
    let seconds = prost_types::Duration { seconds: 600, nanos: 0 };
    pb::AcquireRequest {
        resource,
        holder: "x".repeat(250),
        request_id: fastrand::u128(..).to_be_bytes().to_vec().into(),
        ttl: Some(seconds),
        wait: None,
        ..Default::default()
    }
}
