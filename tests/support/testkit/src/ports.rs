//! Allocates ports that stay reserved even while their daemon is down.
//!
//! Ports are reserved in blocks. The process that listens on the first port of a block owns the
//! whole block. The Python test kit follows the same rule.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;

use parking_lot::Mutex;

/// The range lies below the ports of `leasehold dev` and the ephemeral ports, so neither can take
/// the port of a stopped node.
const PORTS: Range<u16> = 10_000..18_000;
const BLOCK: u16 = 100;

/// A loopback address with a free port that was never returned before.
///
/// # Panics
/// If all blocks of ports are taken.
pub fn free_address() -> SocketAddr {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock();
    loop {
        match unused.next().map(loopback) {
            // Probes with connect instead of bind, because a concurrently spawned child would
            // briefly inherit the bound socket.
            Some(address) if TcpStream::connect(address).is_err() => return address,
            Some(_) => {}
            None => *unused = take_block(),
        }
    }
}

fn take_block() -> Range<u16> {
    let owned = |first| Some((first, TcpListener::bind(loopback(first)).ok()?));
    let (first, listener) = PORTS.step_by(BLOCK.into()).find_map(owned).expect("a free block");
    std::mem::forget(listener);
    first + 1..first + BLOCK
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
