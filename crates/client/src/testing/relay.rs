//! A TCP relay between an application and its node, which a test can cut.

use std::net::{Ipv4Addr, SocketAddr};
use std::{io, thread};

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The address to forward to. `None` while the relay is cut.
type Target = Option<String>;

/// Runs on its own thread, because a test can block its runtime while a child process uses the
/// relay. Dropping the relay ends that thread.
#[derive(Debug)]
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    target: watch::Sender<Target>,
}

impl Relay {
    /// Listens on a free port. The relay is cut at first.
    pub(super) fn start() -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let (address, (target, changes)) = (listener.local_addr()?, watch::channel(None));
        thread::Builder::new().name("test relay".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
            let served = runtime.and_then(|runtime| runtime.block_on(serve(listener, changes)));
            served.unwrap_or_else(|error| panic!("the test cluster's relay failed: {error}"));
        })?;
        Ok(Self { address, target })
    }

    /// Sets the target. A change closes all connections.
    pub(super) fn forward_to(&self, new: Option<&str>) {
        let new = new.map(str::to_owned);
        self.target.send_if_modified(|target| std::mem::replace(target, new.clone()) != new);
    }
}

async fn serve(
    listener: std::net::TcpListener,
    mut target: watch::Receiver<Target>,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => drop(tokio::spawn(forward(client, target.clone()))),
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => return Err(error),
            },
            changed = target.changed() => if changed.is_err() {
                return Ok(());
            },
        }
    }
}

/// Forwards one connection until either side closes it, or the target changes.
async fn forward(mut client: TcpStream, mut target: watch::Receiver<Target>) {
    let Some(node) = target.borrow_and_update().clone() else { return };
    let copy = async {
        let mut node = TcpStream::connect(node).await?;
        client.set_nodelay(true)?;
        node.set_nodelay(true)?;
        copy_bidirectional(&mut client, &mut node).await
    };
    tokio::select! {
        biased;
        _ = target.changed() => {}
        // The client notices an error, because its connection closes.
        _ = copy => {}
    }
}
