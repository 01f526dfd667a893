//! A proxy that pauses a command between its requests, and makes the pages of a listing tiny.
//!
//! A command pauses before each further page of a listing, and before it changes the store.

use std::io;
use std::net::SocketAddr;

use leasehold_api::pb::lease::v1::ListRequest;
use leasehold_api::pb::store::v1::{AdoptRequest, LowerFloorRequest, PruneRequest, RestoreRequest};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

const HTTP2_PREFACE_BYTES: u64 = 24;
const HTTP2_DATA_FRAME: u8 = 0;
const HTTP2_PING_FRAME: u8 = 6;
const GRPC_PREFIX_BYTES: usize = 5;

/// Gets each paused request. Dropping its sender resumes the request.
type Pauses = mpsc::UnboundedSender<(Vec<u8>, oneshot::Sender<()>)>;
/// Returns the request to forward, and whether to pause it first.
type Filter = fn(Vec<u8>) -> (Vec<u8>, bool);

pub(super) fn node_filter(message: Vec<u8>) -> (Vec<u8>, bool) {
    // The token of a Revoke would also decode as a page size, but truncated.
    let list = ListRequest::decode(&message[..]).ok().filter(|it| it.encode_to_vec() == message);
    let Some(list @ ListRequest { page_size: 1.., .. }) = list else {
        return (message, false);
    };
    let is_first = list.page_token.is_empty();
    (ListRequest { page_size: if is_first { 1 } else { 4 }, ..list }.encode_to_vec(), !is_first)
}

pub(super) fn store_filter(message: Vec<u8>) -> (Vec<u8>, bool) {
    let is_change = AdoptRequest::decode(&message[..]).is_ok_and(|it| !it.cluster_id.is_empty())
        || LowerFloorRequest::decode(&message[..]).is_ok_and(|it| !it.cluster_id.is_empty())
        || PruneRequest::decode(&message[..]).is_ok_and(|it| !it.cluster_id.is_empty());
    // A restore pauses only before its part, which is during its upload.
    let restore = RestoreRequest::decode(&message[..]).ok().filter(|it| it.step.is_some());
    (message, restore.map_or(is_change, |it| it.sequence == 2))
}

/// Starts a proxy for `server`, which runs until `tasks` is dropped. Returns its address.
pub(super) async fn start(
    tasks: &mut JoinSet<io::Result<()>>,
    server: SocketAddr,
    filter: Filter,
    pauses: Pauses,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            connections.spawn(forward(listener.accept().await?.0, server, filter, pauses.clone()));
        }
    });
    address
}

/// Forwards one connection. The requests are so small that each is one frame.
async fn forward(
    mut client: TcpStream,
    server: SocketAddr,
    filter: Filter,
    pauses: Pauses,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    tokio::io::copy(&mut (&mut from_client).take(HTTP2_PREFACE_BYTES), &mut to_server).await?;
    let to_server = tokio::sync::Mutex::new(to_server);
    let (queue, mut frames) = mpsc::unbounded_channel();
    let reading = async {
        loop {
            let mut head = [0; 9];
            from_client.read_exact(&mut head).await?;
            let mut body = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            from_client.read_exact(&mut body).await?;
            // Pings pass a paused request, because the client would give up a silent connection.
            if head[3] == HTTP2_PING_FRAME {
                to_server.lock().await.write_all(&[&head[..], &body].concat()).await?;
            } else {
                queue.send((head, body)).unwrap();
            }
        }
    };
    let requests = async {
        loop {
            let (mut head, mut body) = frames.recv().await.unwrap();
            if head[3] == HTTP2_DATA_FRAME && body.len() > GRPC_PREFIX_BYTES {
                let (message, must_pause) = filter(body.split_off(GRPC_PREFIX_BYTES));
                let (resume, resumed) = oneshot::channel();
                if must_pause && pauses.send((message.clone(), resume)).is_ok() {
                    let _ = resumed.await;
                }
                body[1..].copy_from_slice(&(message.len() as u32).to_be_bytes());
                body.extend(message);
                head[..3].copy_from_slice(&(body.len() as u32).to_be_bytes()[1..]);
            }
            to_server.lock().await.write_all(&[&head[..], &body].concat()).await?;
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = requests => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}
