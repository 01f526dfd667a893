//! Tests the CLI's writes without a sequence number, which several processes send under one token.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::thread::spawn;
use std::time::Duration;

use crate::harness::{Cluster, TIMEOUT, text, wait_for};

fn contains(bytes: &[u8], word: &str) -> bool {
    bytes.windows(word.len()).any(|window| window == word.as_bytes())
}

/// Starts a relay for one connection, which holds back the request that contains `word`. Returns
/// its address, and a channel that yields the open connection to the store with the held bytes.
fn start_relay(store: &str, word: &'static str) -> (String, Receiver<(TcpStream, Vec<u8>)>) {
    let (listener, (held, receiver)) = (TcpListener::bind("127.0.0.1:0").unwrap(), channel());
    let (address, store) = (listener.local_addr().unwrap().to_string(), store.to_owned());
    spawn(move || {
        let (mut client, mut store) =
            (listener.accept().unwrap().0, TcpStream::connect(store).unwrap());
        let mut buffer = vec![0; 1 << 16];
        // The client needs no response before it sends its write.
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            if contains(&buffer[..length], word) {
                held.send((store, buffer[..length].to_vec())).unwrap();
                // The client must time out, so its connection stays open until it exits.
                let _ = std::io::copy(&mut client, &mut std::io::sink());
                return;
            }
            store.write_all(&buffer[..length]).unwrap();
        }
    });
    (address, receiver)
}

async fn succeeds(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.cli(arguments).await;
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    text(&output).trim().to_owned()
}

#[tokio::test]
async fn a_put_that_has_timed_out_does_not_undo_a_later_put_or_delete() {
    let cluster = Cluster::start(1).await;
    let put = ["data", "put", "a", "status", "done"];
    for (later, expected) in [(&put[..], "done"), (&["data", "delete", "b", "status"], "none")] {
        let resource = later[2];
        let token = succeeds(&cluster, &["acquire", resource, "--ttl", "1h"]).await;
        // On a busy machine, the command can time out before it has sent its write.
        let (mut store, request) = wait_for("a delayed put", || {
            let (relay, held) = start_relay(cluster.store_address(), "running");
            let mut put = cluster.command(&["data", "put", resource, "status", "running"]);
            put.args(["--token", &token, "--timeout", "1s"]).env("LEASEHOLD_STORE", relay);
            assert_eq!(put.output().unwrap().status.code(), Some(69));
            held.recv_timeout(Duration::from_secs(1)).ok()
        });
        succeeds(&cluster, &[later, &["--token", &token]].concat()).await;

        store.write_all(&request).unwrap();
        store.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let (mut responses, started) = (Vec::new(), std::time::Instant::now());
        loop {
            // The read ends with its timeout.
            let _ = store.read_to_end(&mut responses);
            let is_refused = contains(&responses, "CONCURRENT_WRITE");
            let get = ["data", "get", resource, "status", "--default", "none"];
            assert_eq!(succeeds(&cluster, &get).await, expected);
            if is_refused {
                break;
            }
            assert!(started.elapsed() < TIMEOUT, "the store has not answered the late put");
        }
    }
}

#[tokio::test]
async fn parallel_appends_under_one_lock_are_all_applied_once() {
    let cluster = Cluster::start(1).await;
    let script =
        "for n in $(seq 32); do leasehold data append job journal x & all=\"$all $!\"; done
        for one in $all; do wait $one; done";
    succeeds(&cluster, &["lock", "job", "--ttl", "1h", "--", "sh", "-ec", script]).await;
    assert_eq!(succeeds(&cluster, &["data", "get", "job", "journal"]).await, "x".repeat(32));
}
