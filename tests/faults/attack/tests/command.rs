//! CLI tests that need no cluster.

use std::process::{Command, Output};

fn attack(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-attack"));
    command.args(arguments).output().expect("it was built for this test")
}

#[test]
fn an_unknown_attack_name_exits_with_2() {
    let output = attack(&["run", "--only", "earthquake"]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(text.contains("earthquake") && text.contains("leasehold-attack list"), "{text}");
}

#[test]
fn the_document_has_one_row_for_each_attack() {
    let output = attack(&["list"]);
    let list = String::from_utf8_lossy(&output.stdout).into_owned();
    let names = list.lines().filter_map(|line| line.split_whitespace().next());
    let document = include_str!("../README.md");
    let rows = document.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    assert_eq!(rows.collect::<Vec<_>>(), names.collect::<Vec<_>>());
}
