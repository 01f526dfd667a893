//! An attacker listens at a member's address, or replays a member's messages.

use std::sync::Arc;

use futures_util::{FutureExt, StreamExt, future, stream};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use leasehold_api::{seal, unseal};
use leasehold_disk::PeerMemory;
use leasehold_host::{Incoming, PortOptions, Routes, serve};
use leasehold_limits::table::MESSAGE_BYTES;
use leasehold_net::TcpConnector;
use leasehold_raft::transport::{Lane, PeerFault, PeerReply, PeerRequest, rpc};
use leasehold_raft::{Limits, Member, Node, Timing, grpc, pb};
use leasehold_types::{Address, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::server::TcpIncoming;

use crate::support::handshake::{connect_and_greet, proof, prove, request};
use crate::support::loopback::Loopback;
use crate::support::{Cluster, Options, WAIT_TIMEOUT, address_of, call, grant};
use crate::unauthenticated::later;

async fn initialised_cluster() -> Loopback {
    let cluster = Loopback::start(Options::default()).await;
    for id in 1..=3 {
        grant(cluster.node(id), &format!("through/{id}"), 600_000).await;
    }
    cluster
}

/// Serves one more port for a node, as the daemon does.
async fn serve_extra_port(node: &Node) -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = address_of(listener.local_addr().unwrap());
    let options = PortOptions {
        connections_max: 100,
        streams_per_connection_max: 100,
        message_bytes_max: MESSAGE_BYTES,
        keepalive: WAIT_TIMEOUT,
        keepalive_timeout: WAIT_TIMEOUT,
        members_only: false,
        access: None,
    };
    let routes = Routes::default().add_service(grpc::peer_service(node, &Limits::default()));
    let incoming = Incoming::new(TcpIncoming::from(listener));
    tokio::spawn(serve(routes, None, incoming, options, future::pending().boxed()));
    address
}

/// Responds to the handshake. Returns how many other calls arrive before the connection closes.
async fn fake_listener<F>(stream: TcpStream, greet: impl Fn(pb::Hello) -> F) -> usize
where
    F: Future<Output = pb::Greeting> + Send + 'static,
{
    let calls = std::cell::Cell::new(0);
    let service = hyper::service::service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        let metadata = MetadataMap::from_headers(request.headers().clone());
        let shown = ["leasehold-call-bin", "leasehold-proof-bin"];
        calls.set(calls.get() + usize::from(shown.iter().any(|key| metadata.contains_key(*key))));
        let hello = metadata.get_bin("leasehold-hello-bin");
        let hello = hello.and_then(|hello| unseal(hello.to_bytes().unwrap()));
        greet(hello.unwrap_or_default()).map(|greeting| {
            let mut status = Status::permission_denied("");
            let greeting = MetadataValue::from_bytes(&seal(&greeting));
            status.metadata_mut().insert_bin("leasehold-greeting-bin", greeting);
            Ok::<_, !>(status.into_http::<tonic::body::Body>())
        })
    });
    let server = http2::Builder::new(TokioExecutor::new());
    let served = server.serve_connection(TokioIo::new(stream), service);
    drop(tokio::time::timeout(WAIT_TIMEOUT, served).await.expect("the caller hangs up"));
    calls.get()
}

#[tokio::test]
async fn a_node_never_sends_calls_to_an_unauthenticated_peer_even_after_a_reconnect() {
    let cluster = initialised_cluster().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_address = address_of(listener.local_addr().unwrap());
    let real = cluster.node(2).own();
    let member = Member { peer_address, disk_id: real.disk_id.without_key(), ..real.clone() };
    let transport = grpc::transport(Arc::new(TcpConnector), &Timing::quick(), &Limits::default());
    let link = transport.link(&member, Lane::Log, cluster.node(1).identity());
    let accept = async || listener.accept().await.unwrap().0;
    let send = async || loop {
        let entries = rpc::Append(pb::AppendRequest::default());
        match link.call(call(cluster.node(1), &member), entries, WAIT_TIMEOUT).await.unwrap_err() {
            // Retry, because the call was sent on the previous connection, which is already closed.
            PeerFault::NoAnswer { why } if !why.contains("PermissionDenied") => {}
            fault => break fault,
        }
    };
    let signed = |key, node_id: u64, nonce: &[u8]| {
        let (peer_address, id) = (member.peer_address.to_string(), node_id.to_le_bytes());
        let proof = prove(key, &[b"greeting", &id, &[], peer_address.as_bytes(), nonce]).into();
        pb::Greeting { node_id, peer_address, proof, ..Default::default() }
    };
    let (secret, recorded) =
        (cluster.node(1).identity().secret().unwrap(), std::cell::OnceCell::new());
    let honest = |hello: pb::Hello| {
        future::ready(recorded.get_or_init(|| signed(secret, 2, &hello.nonce)).clone())
    };
    tokio::select! {
        fault = send() => assert!(matches!(fault, PeerFault::NoAnswer { .. }), "{fault}"),
        _ = async { fake_listener(accept().await, honest).await } => panic!("the link stays open"),
    }
    for trick in ["none", "replay", "public id", "other member", "reflect", "relay", "rewrite"] {
        let greet = |pb::Hello { nonce }| {
            let made = match trick {
                "none" => Some(pb::Greeting::default()),
                "replay" => recorded.get().cloned(),
                "public id" => Some(signed(member.disk_id.0, 2, &nonce)),
                "other member" => Some(signed(secret, 3, &nonce)),
                _ => None,
            };
            let to = cluster.node(if trick == "reflect" { 1 } else { 2 }).own().clone();
            let here = member.peer_address.to_string();
            async move {
                let (_, mut relayed) = connect_and_greet(&to.peer_address, &nonce).await;
                if trick == "rewrite" {
                    relayed.peer_address = here;
                }
                made.unwrap_or(relayed)
            }
        };
        let (fault, calls) =
            tokio::join!(send(), async { fake_listener(accept().await, greet).await });
        assert_eq!(calls, 0, "{trick}");
        assert!(matches!(fault, PeerFault::Rejected { .. } | PeerFault::Misdirected { .. }));
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_peer_authentication_proof_cannot_be_replayed_on_another_connection() {
    let cluster = initialised_cluster().await;
    let (node, ask) = (cluster.node(2), pb::IntroduceRequest::default());
    let (port, to_it) = (serve_extra_port(node).await, call(cluster.node(1), node.own()));
    let (mut client, greeting) = connect_and_greet(&port, &[]).await;
    let good = proof(node.identity().secret().unwrap(), &greeting);
    client.introduce(request(&to_it, &good, ask.clone())).await.expect("its own connection");
    let others = [[9; 16], node.own().disk_id.0].map(|key| proof(key, &greeting));
    for bad in [&[][..], &good[..31], &greeting.proof, &others[0], &others[1]] {
        client.introduce(request(&to_it, bad, ask.clone())).await.expect_err("no proof");
    }
    for (port, to) in [(port, node), (serve_extra_port(cluster.node(3)).await, cluster.node(3))] {
        let replayed = request(&call(cluster.node(1), to.own()), &good, ask.clone());
        connect_and_greet(&port, &[])
            .await
            .0
            .introduce(replayed)
            .await
            .expect_err("another connection");
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn members_reconnect_after_swapping_addresses() {
    let mut cluster = initialised_cluster().await;
    let addresses = [2, 3, 1].map(|id| cluster.node(id).own().peer_address.clone());
    for (id, address) in (1..=3).zip(addresses) {
        cluster.kill(id).await;
        cluster.members.get_mut(&NodeId(id)).unwrap().peer_address = address;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    grant(cluster.node(cluster.leader().await), "after", 600_000).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_refused_call_has_no_side_effects_even_if_authenticated() {
    let mut cluster = Cluster::start(Options::default()).await;
    let to = cluster.leader().await;
    cluster.settle().await;
    let (from, handler) = (cluster.others(to)[0], cluster.node(to).peer_handler());
    let mut further = cluster.call(from, to);
    further.from.as_mut().unwrap().reached = u64::MAX - 1;
    let mut unknown = cluster.call(from, to);
    unknown.from.as_mut().unwrap().node_id = 77;
    let vote = Some(pb::Vote { term: 0, node_id: from, committed: true });
    for forged in [later(cluster.call(from, to)), further, unknown] {
        let astray = pb::Call { to_node_id: from, ..forged.clone() };
        handler.answer(astray, rpc::Introduce(pb::IntroduceRequest::default())).await.unwrap_err();
        let known = vec![forged.from.clone().unwrap(), pb::PeerInfo::default()];
        for request in [
            PeerRequest::PreVote(pb::VoteRequest { vote, ..Default::default() }),
            PeerRequest::Vote(Default::default()),
            PeerRequest::Append(Default::default()),
            PeerRequest::Append(pb::AppendRequest { vote, known, ..Default::default() }),
            PeerRequest::TransferLeader(Default::default()),
            PeerRequest::Forward(Default::default()),
            PeerRequest::InstallSnapshot(stream::empty().boxed()),
        ] {
            let answer = handler.handle(forged.clone(), request).await;
            assert!(matches!(
                answer,
                Err(_) | Ok(PeerReply::PreVote(pb::VoteReply { granted: false, .. }))
            ));
        }
    }
    let memory = PeerMemory::open(cluster.disks[&to].image().mount()).unwrap();
    assert!(memory.seen().all(|(id, start)| id.0 != 77 && start.incarnation == 1));
    cluster.kill(from).await;
    cluster.start_node(from).await;
    let introduce = rpc::Introduce(pb::IntroduceRequest::default());
    handler.answer(cluster.call(from, to), introduce).await.expect("the real node is accepted");
    cluster.shutdown().await;
}
