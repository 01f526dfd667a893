//! Checks that the machine has what a run needs.

use std::process::{Command, Stdio};

use crate::Outcome;

/// Fails with a list of what is missing and how to install it.
pub(crate) fn check(tools: &[(&str, &str)]) -> Outcome<()> {
    let mut missing = Vec::new();
    if !rustix::process::geteuid().is_root() {
        missing.push("root, to create network namespaces and mounts".to_owned());
    }
    for (tool, package) in tools {
        let found = Command::new(tool)
            .arg("--version")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        if found.is_err() {
            missing.push(format!("`{tool}`: on Debian, apt-get install {package}"));
        }
    }
    match missing.is_empty() {
        true => Ok(()),
        false => Err(format!("missing prerequisites:\n  {}", missing.join("\n  ")).into()),
    }
}
