//! Measures the *baseline*: the shortest possible time of a durable commit by a majority on this
//! machine. It is the sum of one small write with `fdatasync`, a round trip from client to leader,
//! and a round trip from leader to follower.
//!
//! A real commit always takes longer, because it writes to at least two disks and wakes more
//! threads. The measurement avoids other costs too: the file is already allocated, the threads use
//! blocking calls instead of an async runtime, and the messages have no framing.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::recorder::{OK, Recorder};
use crate::report::Report;

/// Size of each write and message, about that of a small command.
const BYTES: usize = 64;
/// Size of the file. It is filled with zeros first, so that no measured write changes its size.
const FILE_BYTES: usize = 1 << 20;
/// The maximum measurement duration. It is short, because the result varies little.
const DURATION_MAX: Duration = Duration::from_secs(1);

/// Measures the rows `fdatasync`, `round_trip` and their sum `commit`, for `duration` or a second,
/// whichever is shorter. Uses an unnamed temporary file in `directory`. Blocks the thread.
pub fn measure(directory: &Path, duration: Duration) -> io::Result<Report> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&vec![0; FILE_BYTES])?;
    file.sync_all()?;
    let mut connection = connect_to_echo_server()?;
    let recorder = Recorder::default();
    let begun = Instant::now();
    for number in 0_u64.. {
        let at = begun.elapsed();
        let offset = number * BYTES as u64 % FILE_BYTES as u64;
        file.write_all_at(&[number.to_le_bytes()[0]; BYTES], offset)?;
        file.sync_data()?;
        let synced = begun.elapsed();
        round_trip(&mut connection)?;
        let once = begun.elapsed();
        round_trip(&mut connection)?;
        let twice = begun.elapsed();
        recorder.record("fdatasync", OK, at, synced - at);
        recorder.record("round_trip", OK, synced, once - synced);
        recorder.record("round_trip", OK, once, twice - once);
        recorder.record("commit", OK, at, twice - at);
        if twice >= duration.min(DURATION_MAX) {
            break;
        }
    }
    Ok(Report::for_baseline(recorder.read(), duration))
}

/// Opens a connection to an echo server, which runs on its own thread until the connection is
/// closed.
fn connect_to_echo_server() -> io::Result<TcpStream> {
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
