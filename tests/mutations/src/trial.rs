//! Runs one test in the copy with cargo, and interprets the result.

use std::fs::File;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::{ScratchWorkspace, TestId};

/// The time limit for a build. A longer build is stuck.
const BUILD_TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum length of the part of cargo's output that is shown after an error.
const SHOWN_MAX: usize = 4_000;

/// How a run of one test ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The test ran and passed.
    Passed,
    /// The test ran and failed.
    Failed,
    /// The code does not compile.
    BuildFailed(String),
    /// No test with this name ran, or more than one.
    NotRun(String),
    /// The test did not end in time.
    TimedOut,
}

/// What the result of the test says about the mutation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The test failed, so it detects the bug.
    Killed,
    /// The test passed, so it does not detect the bug.
    Survived,
    /// No result: the mutation does not compile, or its test does not run properly.
    Broken(String),
}

/// The verdict on a mutation, from the result of its test.
pub fn verdict(outcome: Outcome) -> Verdict {
    match outcome {
        Outcome::Failed => Verdict::Killed,
        Outcome::Passed => Verdict::Survived,
        Outcome::BuildFailed(why) => Verdict::Broken(format!("does not compile:\n{why}")),
        Outcome::NotRun(why) => Verdict::Broken(format!("its test did not run:\n{why}")),
        Outcome::TimedOut => Verdict::Broken("its test hangs instead of failing".to_owned()),
    }
}

/// Checks the result of a test without a mutation. The error says what is wrong.
pub fn baseline(outcome: Outcome) -> Result<(), String> {
    match outcome {
        Outcome::Passed => Ok(()),
        Outcome::Failed => Err("fails without a mutation".to_owned()),
        Outcome::BuildFailed(why) => Err(format!("does not compile without a mutation:\n{why}")),
        Outcome::NotRun(why) => Err(format!("does not run:\n{why}")),
        Outcome::TimedOut => Err("hangs without a mutation".to_owned()),
    }
}

impl ScratchWorkspace {
    /// Builds the test's target, and runs only this test.
    pub fn run(&self, test: &TestId, test_max: Duration) -> io::Result<Outcome> {
        let (status, output) = self.cargo(test, &["--no-run"], BUILD_TIMEOUT)?;
        match status {
            None => return Ok(Outcome::TimedOut),
            Some(status) if !status.success() => {
                return Ok(Outcome::BuildFailed(error_excerpt(&output)));
            }
            Some(_) => {}
        }
        let (status, output) =
            self.cargo(test, &["--", "--include-ignored", "--exact", &test.test], test_max)?;
        let Some(status) = status else { return Ok(Outcome::TimedOut) };
        Ok(classify(status.success(), &output))
    }

    fn cargo(
        &self,
        test: &TestId,
        more: &[&str],
        timeout: Duration,
    ) -> io::Result<(Option<ExitStatus>, String)> {
        let log = self.target().join("leasehold-mutations.log");
        fs::create_dir_all(self.target())?;
        let output = File::create(&log)?;
        let mut command = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
        command.args(["test", "--locked", "--quiet", "--package", &test.package]);
        match test.target.as_str() {
            "lib" => command.arg("--lib"),
            target => command.args(["--test", target]),
        };
        command
            .args(more)
            .current_dir(self.tree())
            .env("CARGO_TARGET_DIR", self.target())
            .env("CARGO_TERM_COLOR", "never")
            // Builds incrementally, because each mutation changes only a few lines.
            .env("CARGO_INCREMENTAL", "1")
            .env_remove("CARGO_MANIFEST_DIR")
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .process_group(0);
        let status = wait(command.spawn()?, timeout)?;
        Ok((status, read(&log)?))
    }
}

fn classify(succeeded: bool, output: &str) -> Outcome {
    match (output.contains("running 1 test\n"), succeeded) {
        (false, _) => Outcome::NotRun(error_excerpt(output)),
        (true, true) if output.contains("1 passed") => Outcome::Passed,
        (true, true) => Outcome::NotRun(error_excerpt(output)),
        (true, false) => Outcome::Failed,
    }
}

/// Waits for the process. After the time limit, kills its whole group: cargo, the test, and their
/// children.
fn wait(mut child: Child, timeout: Duration) -> io::Result<Option<ExitStatus>> {
    let began = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if began.elapsed() > timeout {
            if let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
                kill_process_group(group, Signal::KILL)?;
            }
            child.wait()?;
            return Ok(None);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn error_excerpt(output: &str) -> String {
    let errors = output.find("error").map_or(output, |at| &output[at..]);
    errors.chars().take(SHOWN_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RED: &str = "\nrunning 1 test\nF\nfailures:\n\ntest result: FAILED. 0 passed; 1 failed";
    const GREEN: &str = "\nrunning 1 test\n.\ntest result: ok. 1 passed; 0 failed";

    #[test]
    fn a_failing_test_kills_the_mutation() {
        assert_eq!(verdict(classify(false, RED)), Verdict::Killed);
        assert_eq!(baseline(classify(true, GREEN)), Ok(()));
    }

    #[test]
    fn a_test_that_passed_lets_the_mutation_survive() {
        assert_eq!(verdict(classify(true, GREEN)), Verdict::Survived);
        assert!(baseline(classify(false, RED)).is_err());
    }

    #[test]
    fn a_test_that_did_not_run_does_not_kill_the_mutation() {
        let none = "\nrunning 0 tests\n\ntest result: ok. 0 passed; 0 failed";
        assert!(matches!(verdict(classify(true, none)), Verdict::Broken(_)));
        let ignored = "\nrunning 1 test\ni\ntest result: ok. 0 passed; 0 failed; 1 ignored";
        assert!(matches!(verdict(classify(true, ignored)), Verdict::Broken(_)));
        let no_target = "error: no test target named `storys`";
        assert!(matches!(verdict(classify(false, no_target)), Verdict::Broken(_)));
    }

    #[test]
    fn a_build_failure_or_timeout_does_not_kill_the_mutation() {
        assert!(matches!(verdict(Outcome::BuildFailed(String::new())), Verdict::Broken(_)));
        assert!(matches!(verdict(Outcome::TimedOut), Verdict::Broken(_)));
    }
}
