//! A TCP relay between an application and its node, which a test can cut.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The relay keeps its port while it is cut, so that no other process takes the port.
#[derive(Debug)]
pub(super) struct Relay {
    listener: TcpListener,
    /// The node's address, and a task for each connection. `None` while the relay is cut.
    route: RefCell<Option<(String, JoinSet<()>)>>,
}

impl Relay {
    /// Listens on a free port. The relay is cut at first.
    pub(super) async fn bind() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(Self { listener, route: RefCell::default() })
    }

    pub(super) fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Forwards new connections to `node`. Does nothing unless the relay is cut.
    pub(super) fn connect(&self, node: &str) {
        self.route.borrow_mut().get_or_insert_with(|| (node.to_owned(), JoinSet::new()));
    }

    /// Returns when all connections are closed. New ones are closed as they arrive.
    pub(super) async fn cut(&self) {
        if let Some((_, mut connections)) = self.route.take() {
            connections.shutdown().await;
        }
    }

    /// Accepts connections until the listener fails.
    pub(super) async fn serve(&self) -> io::Result<Infallible> {
        loop {
            let client = match self.listener.accept().await {
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                accepted => accepted?.0,
            };
            if let Some((node, connections)) = &mut *self.route.borrow_mut() {
                while connections.try_join_next().is_some() {}
                connections.spawn(forward(client, node.clone()));
            }
        }
    }
}

/// Forwards one connection. The client sees each error as a closed connection.
async fn forward(mut client: TcpStream, node: String) {
    let copy = async {
        let mut node = TcpStream::connect(node).await?;
        client.set_nodelay(true)?;
        node.set_nodelay(true)?;
        copy_bidirectional(&mut client, &mut node).await
    };
    if let Err(error) = copy.await {
        tracing::debug!(%error, "a connection through the relay has failed");
    }
}
