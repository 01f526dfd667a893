//! Counts instructions with callgrind, but only after a part has prepared its data.
//!
//! Preparing a million leases costs far more than the commands that are counted, and callgrind is
//! slow. So the process starts without counting, and switches it on itself.

use std::path::Path;
use std::process::{Command, Output};

use leasehold_testkit::Outcome;

use crate::parts::Microbenchmark;

/// An environment variable that is set for processes whose instructions are counted.
const COUNTED: &str = "LEASEHOLD_COST_COUNTED";

/// Starts to count the instructions of this process, if [`COUNTED`] is set.
pub(crate) fn begin() {
    if std::env::var_os(COUNTED).is_none() {
        return;
    }
    let pid = std::process::id().to_string();
    let switched = Command::new("callgrind_control").args(["--instr=on", &pid]).output();
    let done = switched.as_ref().is_ok_and(|output| output.status.success());
    assert!(done, "callgrind_control does not switch counting on: {switched:?}");
}

/// The instruction count of one command in a microbenchmark.
pub(crate) fn instructions_per_command(part: &Microbenchmark) -> Outcome<u64> {
    let (few, many) = (part.times, part.times * 3);
    let more = instructions(part, many)?.saturating_sub(instructions(part, few)?);
    Ok(more / u64::from(many - few))
}

/// Counts the instructions of one run. The directory and the environment are always the same,
/// because the lengths of paths and variables influence the allocator, which can change a count by
/// 10 %.
fn instructions(part: &Microbenchmark, times: u32) -> Outcome<u64> {
    let program = std::env::current_exe()?;
    let (Some(directory), Some(name)) = (program.parent(), program.file_name()) else {
        return Err(format!("{} is not a path to a binary", program.display()).into());
    };
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--instr-atstart=no", "--callgrind-out-file=/dev/null"])
        .arg(Path::new(".").join(name))
        .args(["work", part.name, &times.to_string()])
        .current_dir(directory)
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .env(COUNTED, "1")
        .output()
        .map_err(|error| format!("valgrind cannot be run: {error}"))?;
    parse_instruction_count(&output).ok_or_else(|| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        format!("{}: nothing was counted ({}):\n{stderr}", part.name, output.status).into()
    })
}

/// The number in callgrind's line `==123== Collected : 456`.
fn parse_instruction_count(output: &Output) -> Option<u64> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let (_, number) = stderr.lines().find_map(|line| line.split_once("Collected :"))?;
    let number = number.trim().parse().ok()?;
    (output.status.success() && number > 0).then_some(number)
}
