//! Tests the command line without a network. Works with and without root.

use std::process::{Command, Output};

fn chaos(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-chaos"));
    command.args(arguments).output().expect("it was built for this test")
}

#[test]
fn without_what_it_needs_there_is_no_verdict_and_it_says_what_is_missing() {
    for subcommand in [&["run", "--profile", "ci"][..], &["eio"][..], &["power"][..]] {
        let arguments = [subcommand, &["--binary", "/nowhere/leasehold"]].concat();
        let output = chaos(&arguments);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{said}");
        // Without root, the command complains about that first. With root, the program is missing.
        assert!(said.contains("/nowhere/leasehold") || said.contains("this needs"), "{said}");
    }
}

#[test]
fn the_help_tells_the_exit_codes_and_hides_the_clients() {
    let output = chaos(&["--help"]);
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && said.contains("Exit codes:"), "{said}");
    assert!(!said.contains("One client of a run"), "{said}");
}
