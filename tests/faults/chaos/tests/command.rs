//! Tests the command line without a network. Works with and without root.

use std::process::{Command, Output};

fn chaos(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-chaos"));
    command.args(arguments).output().expect("it was built for this test")
}

#[test]
fn a_missing_prerequisite_is_reported_with_exit_code_2() {
    for subcommand in [&["run", "--profile", "ci"][..], &["eio"][..], &["power"][..]] {
        let arguments = [subcommand, &["--binary", "/nowhere/leasehold"]].concat();
        let output = chaos(&arguments);
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{text}");
        // Without root, the error is about the prerequisites. With root, it is about the missing
        // binary.
        assert!(
            text.contains("/nowhere/leasehold") || text.contains("missing prerequisites:"),
            "{text}"
        );
    }
}

#[test]
fn the_help_lists_the_exit_codes_and_hides_the_client_subcommand() {
    let output = chaos(&["--help"]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && text.contains("Exit codes:"), "{text}");
    assert!(!text.contains("One client of a run"), "{text}");
}
