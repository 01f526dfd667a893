//! Ports that a restarted node can use again.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::TcpListener;

/// Listens on a free port of 127.0.0.1, without blocking.
///
/// The port is below the range that the system uses for outgoing connections. Otherwise an outgoing
/// connection could take the port of a stopped node.
pub fn any_port() -> TcpListener {
    loop {
        let random = RandomState::new().build_hasher().finish();
        let port = 18_000 + (random % 14_000) as u16;
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            listener.set_nonblocking(true).expect("a socket that was just made");
            return listener;
        }
    }
}
