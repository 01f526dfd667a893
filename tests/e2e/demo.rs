//! Runs the demo, because it is the first command that new users try.

use crate::harness::{binary, text};

/// Removes the token numbers. They vary, because a stalled client's claim expires and is retried.
fn without_tokens(line: &str) -> Vec<&str> {
    line.split("token ").map(|part| part.trim_start_matches(char::is_numeric)).collect()
}

/// The picture in the documentation is drawn from a run of the demo. Its description quotes the
/// output.
#[test]
fn the_demo_completes_every_step() {
    let arguments = ["--output", "json", "demo"];
    let output = std::process::Command::new(binary()).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}\n{output:?}", text(&output));

    let events = text(&output);
    let mut events = events.lines().filter_map(|line| {
        let event: serde_json::Value = serde_json::from_str(line).unwrap();
        Some(format!("{}: {}", event["who"].as_str()?, event["what"].as_str()?))
    });
    let picture = include_str!("../../docs/late-write.svg");
    let quoted = picture.split("desc>").nth(1).unwrap().trim_end_matches("</");
    let quoted: Vec<_> = quoted.trim().lines().collect();
    assert!(quoted.len() >= 8, "{quoted:?}");
    for line in quoted {
        let line = line.replace("&quot;", "\"").replace("&#x27;", "'");
        let is_printed = events.any(|event| without_tokens(&event) == without_tokens(&line));
        assert!(is_printed, "draw it again with docs/draw_demo.py: {line}");
    }
}
