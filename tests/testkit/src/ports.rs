//! Ports that no other test takes, even while their daemon is down.
//!
//! Ports come in blocks. The process that listens on the first port of a block owns the whole
//! block. The kit for Python follows the same rule.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;

use parking_lot::Mutex;

/// These are below the ports of `leasehold dev` and of outgoing connections, which could take the
/// port of a stopped node.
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
            // This does not bind the port, because a child that another thread starts would hold it
            // for a moment.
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
