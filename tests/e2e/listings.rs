//! Tests of the commands whose input or output has no bound.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use crate::harness::timing::stable_cluster;
use crate::harness::{Cluster, closed_pipe, text, wire};

/// More than two pages. Their lines do not fit into a pipe.
const KEYS: usize = 21_000;

fn key(number: usize) -> String {
    format!("{number:0>200}")
}

async fn cluster_with_keys() -> Cluster {
    let cluster = stable_cluster(1).await;
    let token = text(&cluster.cli(&["acquire", "r", "--ttl", "1h"]).await).parse().unwrap();
    for numbers in Vec::from_iter(0..KEYS).chunks(500) {
        let put = |number: &usize| wire::write("r", token, 0, &key(*number), "value");
        let mut write = put(&0);
        write.mutations = numbers.iter().flat_map(|number| put(number).mutations).collect();
        cluster.store_client().write(write).await.unwrap();
    }
    cluster
}

/// Starts a listing, and calls `fail` after its first line. Returns the number of lines.
fn lines_until_failure(cluster: &mut Cluster, line: &str, fail: impl Fn(&mut Cluster)) -> usize {
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    let mut listing = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let (mut stdout, mut lines) = (BufReader::new(listing.stdout.take().unwrap()), String::new());
    stdout.read_line(&mut lines).unwrap();
    fail(cluster);
    stdout.read_to_string(&mut lines).unwrap();
    assert_eq!(listing.wait().unwrap().code(), Some(69), "{line}");
    lines.lines().count()
}

#[tokio::test]
async fn data_list_prints_each_page_before_it_reads_the_next_and_fails_if_it_is_incomplete() {
    let mut cluster = cluster_with_keys().await;
    let listed = text(&cluster.cli(&["data", "list", "r"]).await);
    assert_eq!(Vec::from_iter(listed.lines()), Vec::from_iter((0..KEYS).map(key)));
    for format in ["text", "json"] {
        let line = format!("data list r --timeout 3s --output {format}");
        assert_eq!(lines_until_failure(&mut cluster, &line, Cluster::kill_store), 10_000);
        cluster.start_store();
        cluster.wait_for_store().await;
    }
}

#[tokio::test]
async fn list_reads_at_most_one_page_ahead_of_its_output_and_fails_if_it_is_incomplete() {
    // With their long notes, these leases fill more than two pages of 3 MiB.
    const LEASES: usize = 4_000;
    let mut cluster = stable_cluster(1).await;
    let hour = std::time::Duration::from_secs(3_600);
    for numbers in Vec::from_iter(0..LEASES).chunks(50) {
        let acquire = |number: &usize| {
            let mut request = wire::acquire(&key(*number), &"h".repeat(250), hour);
            request.note = "n".repeat(1_024);
            cluster.acquire(request)
        };
        futures_util::future::try_join_all(numbers.iter().map(acquire)).await.unwrap();
    }
    let listed = text(&cluster.cli(&["list"]).await);
    let names = listed.lines().map(|line| line.split('\t').next().unwrap());
    assert_eq!(Vec::from_iter(names), Vec::from_iter((0..LEASES).map(key)));
    let lines = lines_until_failure(&mut cluster, "list --timeout 3s", |it| it.kill(0));
    assert!((LEASES / 3..LEASES).contains(&lines), "{lines}");
}

#[tokio::test]
async fn a_closed_pipe_ends_a_listing_without_a_message() {
    let cluster = cluster_with_keys().await;
    for arguments in [&["data", "list", "r"][..], &["list"]] {
        let output = cluster.command(arguments).stdout(closed_pipe()).output().unwrap();
        assert_eq!((output.status.code(), &output.stderr[..]), (Some(1), &[][..]), "{output:?}");
    }
}

#[tokio::test]
async fn a_value_on_stdin_is_read_only_up_to_its_limit() {
    let cluster = stable_cluster(1).await;
    for verb in ["put", "append"] {
        let script = format!("head -c 1048576 /dev/zero | leasehold data {verb} r {verb} -");
        let largest = cluster.command(&["lock", "r", "sh", "-c", &script]).output().unwrap();
        assert!(largest.status.success(), "{largest:?}");
        // The writer finishes only if the command reads everything.
        let script = format!(
            "(head -c 50000000 /dev/zero && echo all was read >&2) | leasehold data {verb} r k -"
        );
        let output = cluster.command(&["lock", "r", "sh", "-c", &script]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains("at most 1 MiB") && !stderr.contains("all was read"), "{stderr}");
    }
}
