//! Tests with connections that send no complete request, on both ports of a node.

use crate::common::*;
use leasehold_api::pb::lease::v1 as pb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

async fn connect_and_send(port: u16, says: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.expect("connected");
    stream.write_all(says).await.expect("sent");
    stream
}

/// Returns when the node has closed the connection. The read may fail with a reset.
async fn closed(mut stream: TcpStream) {
    let mut heard = Vec::new();
    let _ = within(stream.read_to_end(&mut heard)).await;
}

#[tokio::test]
async fn both_ports_close_a_connection_with_an_incomplete_http2_preface() {
    let cluster = Cluster::start(1).await;
    let mut idle_connections = Vec::new();
    for port in cluster.ports(0) {
        for says in ["", "PRI * HTTP/2"] {
            idle_connections.push(connect_and_send(port, says.as_bytes()).await);
        }
    }
    for connection in idle_connections {
        closed(connection).await;
    }
}

#[tokio::test]
async fn a_connection_to_the_peer_port_that_makes_no_call_is_closed() {
    let cluster = Cluster::start(1).await;
    let [_, peer_port] = cluster.ports(0);
    let settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    closed(connect_and_send(peer_port, settings).await).await;
}

#[tokio::test]
async fn idle_connections_at_the_limit_do_not_block_holders_or_new_clients() {
    let cluster = Cluster::start_with(1, |limits| limits.connections_max = 20).await;
    let [client_port, _] = cluster.ports(0);
    let mut holder = cluster.lease(0);
    let lease = granted(&mut holder, acquire_long("r")).await;
    let mut idle_connections = Vec::new();
    for number in 0..40 {
        idle_connections.push(connect_and_send(client_port, b"PRI").await);
        let mut newcomer = cluster.lease(0);
        let newer = granted(&mut newcomer, acquire_long(&format!("r/{number}"))).await;
        release(&mut newcomer, &newer).await;
        // The holder's connection is still open.
        let renew = pb::RenewRequest {
            tokens: vec![lease.token],
            request_ids: vec![],
            max_commit_delay: None,
        };
        within(holder.renew(renew)).await.expect("renewed");
    }
}
