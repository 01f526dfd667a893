//! A peer port behind a proxy that speaks HTTP/2, as in a service mesh.

use std::net::SocketAddr;

use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::timing::eventually;
use crate::harness::{Cluster, wait_for};

const CAUSE: &str = "an HTTP/2 proxy";

/// Forwards each request on a new connection. A real proxy does so whenever its pool is empty.
async fn serve_proxy(listener: TcpListener, upstream: SocketAddr) {
    let forward = service_fn(move |request| async move {
        let stream = TokioIo::new(TcpStream::connect(upstream).await?);
        let (mut sender, connection) =
            client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(sender.send_request(request).await?)
    });
    loop {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let http2 = server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(http2.serve_connection(stream, forward));
    }
}

/// Restarts a node with a proxy as its peer address.
async fn move_behind_proxy(cluster: &mut Cluster, node: usize) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve_proxy(listener, cluster.nodes[node].peer_address.unwrap()));
    cluster.kill(node);
    cluster.configure(node, |config| format!("advertise_peer_address = '{address}'\n{config}"));
    cluster.start_node(node);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_the_log_and_cluster_add_name_an_http2_proxy_in_front_of_a_peer_port() {
    let mut cluster = Cluster::start(3).await;
    let says = async |cluster: &Cluster, line: &str, words: &[&str]| {
        let poll = async || {
            let output = cluster.cli(&Vec::from_iter(line.split(' '))).await;
            let said = String::from_utf8_lossy(&output.stderr);
            eprintln!("{said}");
            words.iter().all(|it| said.contains(it)).then_some(())
        };
        eventually(&format!("`{line}` to say {words:?}"), poll).await;
    };

    let new = cluster.start_new_node();
    move_behind_proxy(&mut cluster, new).await;
    let add = format!("cluster add --timeout 2s {}", cluster.address(new));
    says(&cluster, &add, &[CAUSE, "plain TCP"]).await;

    move_behind_proxy(&mut cluster, 0).await;
    says(&cluster, "status", &[CAUSE, "Switch the proxy to TCP"]).await;
    wait_for("the cause in the log", || cluster.log(0).contains(CAUSE).then_some(()));
}
