//! Forwards one connection through the proxy, with a copy loop for each direction.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::watch;

use super::fault::{Fault, FaultCounts, Link};

/// The timeout for connecting to the target.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CHUNK_BYTES: usize = 16 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseReason {
    /// The sender has closed its side.
    Closed,
    /// The fault requires a reset.
    Reset,
}

/// Forwards an accepted connection to its target until either side or a fault closes it.
pub(super) async fn forward(mut near: TcpStream, target: SocketAddr, link: Link) {
    let Ok(Ok(mut far)) = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await
    else {
        // The target is unreachable, so the client sees a reset.
        reset(&near);
        return;
    };
    // Disables Nagle's algorithm, as nodes and clients do.
    let quick = near.set_nodelay(true).and_then(|()| far.set_nodelay(true));
    let ended = match quick {
        Err(_) => CloseReason::Reset,
        Ok(()) => {
            let (near_read, near_write) = near.split();
            let (far_read, far_write) = far.split();
            let ended = tokio::select! {
                ended = pump(near_read, far_write, link.outbound.subscribe(), &link.hits) => ended,
                ended = pump(far_read, near_write, link.inbound.subscribe(), &link.hits) => ended,
            };
            // An error at one end becomes a reset at both.
            ended.unwrap_or(CloseReason::Reset)
        }
    };
    if ended == CloseReason::Reset {
        reset(&near);
        reset(&far);
    }
}

/// Makes the kernel send RST when the socket is dropped.
fn reset(stream: &TcpStream) {
    // Fails only if the socket is broken already.
    let _ = stream.set_zero_linger();
}

async fn pump(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut fault: watch::Receiver<Fault>,
    hits: &FaultCounts,
) -> io::Result<CloseReason> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let length = from.read(&mut chunk).await?;
        if length == 0 {
            return Ok(CloseReason::Closed);
        }
        let chunk = &mut chunk[..length];
        let now = *fault.borrow_and_update();
        hits.count(now);
        match now {
            Fault::None => {}
            Fault::Delay(minimum, more) => {
                tokio::time::sleep(minimum + more.mul_f64(fastrand::f64())).await;
            }
            Fault::Hold => wait_until_cleared(&mut fault, Fault::Hold).await,
            Fault::Blackhole => {
                discard(&mut from, &mut fault).await?;
                return Ok(CloseReason::Reset);
            }
            Fault::Corrupt => chunk[fastrand::usize(..length)] ^= 1 << fastrand::u8(..8),
            Fault::Reset => {
                to.write_all(&chunk[..length / 2]).await?;
                return Ok(CloseReason::Reset);
            }
        }
        to.write_all(chunk).await?;
    }
}

/// Discards all bytes until the fault or the connection ends.
async fn discard(from: &mut ReadHalf<'_>, fault: &mut watch::Receiver<Fault>) -> io::Result<()> {
    let mut nowhere = vec![0; CHUNK_BYTES];
    loop {
        tokio::select! {
            () = wait_until_cleared(fault, Fault::Blackhole) => return Ok(()),
            read = from.read(&mut nowhere) => if read? == 0 { return Ok(()) },
        }
    }
}

async fn wait_until_cleared(fault: &mut watch::Receiver<Fault>, this: Fault) {
    // An error means that the proxies are being dropped, which also ends the fault.
    let _ = fault.wait_for(|now| *now != this).await;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::net::TcpListener;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// A connection through the proxy: the connecting end, the accepting end, and the link.
    async fn proxied_connection() -> (TcpStream, TcpStream, Link) {
        let target = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Link::new(Arc::default());
        let (address, carried) = (target.local_addr().unwrap(), link.clone());
        let near = TcpStream::connect(front.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = front.accept().await.unwrap();
        tokio::spawn(forward(accepted, address, carried));
        let (far, _) = target.accept().await.unwrap();
        (near, far, link)
    }

    fn hits(link: &Link, kind: &str) -> u64 {
        link.hits.by_name().into_iter().find(|(name, _)| *name == kind).unwrap().1
    }

    async fn hit(link: &Link, kind: &str) {
        let counted = async {
            while hits(link, kind) == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, counted).await.expect("the fault happens");
    }

    async fn read(stream: &mut TcpStream, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        let read = stream.read_exact(&mut bytes);
        tokio::time::timeout(TIMEOUT, read).await.expect("in time").expect("open");
        bytes
    }

    async fn is_reset(stream: &mut TcpStream) -> bool {
        let mut rest = Vec::new();
        let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
        let error = read.expect("it ends").expect_err("not a clean close");
        error.kind() == io::ErrorKind::ConnectionReset
    }

    #[tokio::test]
    async fn the_proxy_forwards_data_in_both_directions_and_propagates_close() {
        let (mut near, mut far, _link) = proxied_connection().await;
        near.write_all(b"question").await.unwrap();
        assert_eq!(read(&mut far, 8).await, b"question");
        far.write_all(b"answer").await.unwrap();
        assert_eq!(read(&mut near, 6).await, b"answer");
        drop(near);
        assert_eq!(far.read(&mut [0; 1]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn the_proxy_buffers_data_until_the_hold_ends() {
        let (mut near, mut far, link) = proxied_connection().await;
        link.outbound.send_replace(Fault::Hold);
        near.write_all(b"late").await.unwrap();
        hit(&link, "held").await;
        let nothing = far.try_read(&mut [0; 4]).expect_err("nothing came yet");
        assert_eq!(nothing.kind(), io::ErrorKind::WouldBlock);
        far.write_all(b"the other way is open").await.unwrap();
        assert_eq!(read(&mut near, 21).await, b"the other way is open");
        link.outbound.send_replace(Fault::None);
        assert_eq!(read(&mut far, 4).await, b"late");
    }

    #[tokio::test]
    async fn delayed_data_arrives_complete_and_in_order() {
        let (mut near, mut far, link) = proxied_connection().await;
        link.outbound
            .send_replace(Fault::Delay(Duration::from_millis(1), Duration::from_millis(3)));
        for number in 0..50_u8 {
            near.write_all(&[number; 3]).await.unwrap();
        }
        let expected: Vec<u8> = (0..50).flat_map(|number| [number; 3]).collect();
        assert_eq!(read(&mut far, 150).await, expected);
        assert!(hits(&link, "delayed") > 0);
    }

    #[tokio::test]
    async fn a_blackhole_drops_one_direction_and_ends_with_a_reset() {
        let (mut near, mut far, link) = proxied_connection().await;
        link.inbound.send_replace(Fault::Blackhole);
        far.write_all(b"lost").await.unwrap();
        hit(&link, "swallowed").await;
        near.write_all(b"heard").await.unwrap();
        assert_eq!(read(&mut far, 5).await, b"heard");
        link.inbound.send_replace(Fault::None);
        assert!(is_reset(&mut near).await);
    }

    #[tokio::test]
    async fn a_corrupted_chunk_differs_in_one_bit() {
        let (mut near, mut far, link) = proxied_connection().await;
        link.outbound.send_replace(Fault::Corrupt);
        near.write_all(&[0; 64]).await.unwrap();
        let came = read(&mut far, 64).await;
        let flipped: u32 = came.iter().map(|byte| byte.count_ones()).sum();
        assert_eq!(u64::from(flipped), hits(&link, "corrupted"));
    }

    #[tokio::test]
    async fn a_mid_chunk_reset_forwards_half_of_the_data_and_closes_both_sides() {
        let (mut near, mut far, link) = proxied_connection().await;
        link.outbound.send_replace(Fault::Reset);
        near.write_all(b"cut here").await.unwrap();
        hit(&link, "reset").await;
        assert!(is_reset(&mut near).await);
        assert!(is_reset(&mut far).await);
    }

    #[tokio::test]
    async fn an_unreachable_target_resets_the_connection() {
        let gone = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut near = TcpStream::connect(front.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = front.accept().await.unwrap();
        tokio::spawn(forward(accepted, gone, Link::new(Arc::default())));
        assert!(is_reset(&mut near).await);
    }
}
