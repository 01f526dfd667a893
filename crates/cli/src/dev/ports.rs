//! Reserves ports for daemons, so that clusters that start together never choose the same one.
//!
//! A reservation is a socket that is bound and does not listen. It is bound without SO_REUSEADDR,
//! so the bind fails for a port that another cluster has reserved. SO_REUSEADDR is set after the
//! bind, so Linux lets a daemon with that option listen on the same port.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use tokio::net::TcpSocket;

/// The range in which free ports are searched. It is below the range of ephemeral ports, so that
/// outgoing connections cannot take a stopped cluster's ports.
const PORTS: std::ops::Range<u32> = 18_000..32_000;

/// Reserved ports. Dropping this frees them.
#[derive(Debug, Default)]
pub(super) struct Ports(Vec<(SocketAddr, Option<TcpSocket>)>);

impl Ports {
    /// Reserves a random free port of 127.0.0.1, and returns its address.
    pub(super) fn reserve(&mut self) -> io::Result<String> {
        for _ in 0..100 {
            let random = getrandom::u32().map_err(io::Error::other)?;
            let port = PORTS.start + random % (PORTS.end - PORTS.start);
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port as u16));
            if self.0.iter().all(|(taken, _)| *taken != address)
                && let Ok(socket) = reserve(address)
            {
                self.0.push((address, socket));
                return Ok(address.to_string());
            }
        }
        Err(io::Error::other("could not find a free port on 127.0.0.1"))
    }
}

/// Reserves `address`. Returns `None` if the port is free, but this OS would not let a daemon
/// listen on it while it is reserved.
fn reserve(address: SocketAddr) -> io::Result<Option<TcpSocket>> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(address)?;
    socket.set_reuseaddr(true)?;
    Ok(TcpListener::bind(address).is_ok().then_some(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux can reserve a port")]
    fn a_reserved_port_can_be_used_by_its_daemon_but_not_by_another_cluster() {
        let mut ports = Ports::default();
        let address = ports.reserve().unwrap().parse().unwrap();
        assert_eq!(reserve(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(TcpListener::bind(address).expect("the daemon can listen"));
        reserve(address).expect_err("the port stays reserved while its daemon is down");
    }
}
