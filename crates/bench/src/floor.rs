//! Measures the *floor*: the shortest possible time of a durable commit by a majority on this
//! machine. It is the sum of one small write with `fdatasync`, a round trip from client to leader,
//! and a round trip from leader to follower.
//!
//! A real commit always takes longer, because it writes to at least two disks and wakes more
//! threads. The measurement avoids other costs too: the file is already allocated, the threads use
//! blocking calls instead of an async runtime, and the messages have no framing.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::figures::{Figures, Measured, OK};

/// Size of each write and message, about that of a small command.
const BYTES: usize = 64;
/// Size of the file. It is filled with zeros first, so that no measured write changes its size.
const FILE_BYTES: usize = 1 << 20;

/// The result of the measurement.
#[derive(Clone, Debug)]
pub struct Floor {
    /// Rows `fdatasync`, `round_trip`, and their sum `commit`.
    pub rows: Vec<Measured>,
    /// Median of `commit` in microseconds. Other latencies are shown as multiples of it.
    pub commit_us: f64,
}

/// Measures for about `length`, at least once. Uses an unnamed temporary file in `folder`. Blocks
/// the thread.
///
/// # Errors
/// An error of the disk or of the loopback connection.
pub fn measure(folder: &Path, length: Duration) -> io::Result<Floor> {
    let file = prepared(folder)?;
    let mut connection = echo()?;
    let figures = Figures::new(None);
    let begun = Instant::now();
    for number in 0_u64.. {
        let at = begun.elapsed();
        let place = number * BYTES as u64 % FILE_BYTES as u64;
        file.write_all_at(&[number.to_le_bytes()[0]; BYTES], place)?;
        file.sync_data()?;
        let synced = begun.elapsed();
        round_trip(&mut connection)?;
        let once = begun.elapsed();
        round_trip(&mut connection)?;
        let twice = begun.elapsed();
        figures.record("fdatasync", OK, at, synced - at);
        figures.record("round_trip", OK, synced, once - synced);
        figures.record("round_trip", OK, once, twice - once);
        figures.record("commit", OK, at, twice - at);
        if twice >= length {
            break;
        }
    }
    let rows = figures.read();
    let commit = rows.iter().find(|row| row.measure == "commit").and_then(|row| row.latency);
    let commit_us = commit.map_or(f64::NAN, |latency| latency.p50);
    Ok(Floor { rows, commit_us })
}

fn prepared(folder: &Path) -> io::Result<File> {
    let mut file = tempfile::tempfile_in(folder)?;
    file.write_all(&vec![0; FILE_BYTES])?;
    file.sync_all()?;
    Ok(file)
}

/// Opens a connection to an echo server, which runs on its own thread until the connection is
/// closed.
fn echo() -> io::Result<TcpStream> {
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || -> io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        let mut message = [0; BYTES];
        loop {
            stream.read_exact(&mut message)?;
            stream.write_all(&message)?;
        }
    });
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn round_trip(connection: &mut TcpStream) -> io::Result<()> {
    let mut message = [1; BYTES];
    connection.write_all(&message)?;
    connection.read_exact(&mut message)
}
