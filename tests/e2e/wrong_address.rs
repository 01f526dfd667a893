//! Tests of the error message when a request goes to the wrong kind of server.

use std::process::{Command, Stdio};

/// Runs a script with a cluster of one node and a store. `$leasehold` is the path of the program.
fn with_a_cluster(script: &str) -> String {
    let program = env!("CARGO_BIN_EXE_leasehold");
    let output = Command::new(program)
        .args(["dev", "--nodes", "1", "--", "sh", "-c", script])
        .env("leasehold", program)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn the_error_says_that_an_endpoint_is_a_store() {
    let stderr = with_a_cluster(
        "\"$leasehold\" --endpoints \"$LEASEHOLD_STORE\" --timeout 5s acquire r --ttl 5s",
    );
    assert!(stderr.contains("is a store, not a lease node"), "{stderr}");
}

#[test]
fn the_error_says_that_the_store_address_is_a_lease_node() {
    let stderr =
        with_a_cluster("\"$leasehold\" --store \"$LEASEHOLD_ENDPOINTS\" --timeout 5s data get r k");
    assert!(stderr.contains("is a lease node, not a store"), "{stderr}");
}
