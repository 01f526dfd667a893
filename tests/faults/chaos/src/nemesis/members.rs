//! Membership changes through the CLI. In half of the cases, the CLI or the leader is killed during
//! the first attempt. Running the same command again must complete the change.

use std::process::Stdio;
use std::time::Instant;

use tokio::process::Command;

use crate::Outcome;
use crate::testbed::{TIMEOUT, Testbed};

/// Wipes a node's disk, and lets the empty node replace its former member.
pub(super) async fn replace(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.cluster.nodes.len());
    testbed.cluster.nodes[at].kill()?;
    testbed.cluster.nodes[at].wipe()?;
    let down = testbed.random_duration(0, 500);
    testbed.sleep(down).await?;
    testbed.cluster.nodes[at].start()?;
    let name = testbed.cluster.nodes[at].name.clone();
    // The CLI runs outside the hosts' namespaces, so it cannot resolve their names.
    let address = testbed.cluster.endpoints()[at].clone();
    change(testbed, &["replace", &name, &address]).await?;
    testbed.tally.add("members replaced", 1);
    Ok(())
}

/// A member is removed, stays up for a while, and comes back with an empty disk.
pub(super) async fn remove_and_add(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.cluster.nodes.len());
    let name = testbed.cluster.nodes[at].name.clone();
    change(testbed, &["remove", &name]).await?;
    let without = testbed.random_duration(0, 2_000);
    testbed.sleep(without).await?;
    testbed.cluster.nodes[at].kill()?;
    testbed.cluster.nodes[at].wipe()?;
    testbed.cluster.nodes[at].start()?;
    let address = testbed.cluster.endpoints()[at].clone();
    change(testbed, &["add", &address]).await?;
    testbed.tally.add("members removed and added", 1);
    Ok(())
}

async fn change(testbed: &mut Testbed, arguments: &[&str]) -> Outcome<()> {
    let command = |testbed: &Testbed| {
        let mut command = Command::new(testbed.cluster.setup.binary.as_path());
        command.args(["cluster", "--timeout", "5s", "--endpoints"]);
        command.arg(testbed.cluster.endpoints().join(",")).args(arguments);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    };
    if testbed.random.bool() {
        let mut interrupted =
            command(testbed).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let soon = testbed.random_duration(0, 400);
        testbed.sleep(soon).await?;
        if let Some(leader) = testbed.observer.leader().filter(|_| testbed.random.bool()) {
            testbed.cluster.nodes[leader].kill()?;
            testbed.cluster.nodes[leader].start()?;
        } else {
            interrupted.kill().await?;
        }
        testbed.tally.add("changes of members interrupted", 1);
    }
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = command(testbed).output().await?;
        if output.status.success() {
            return Ok(());
        }
        if Instant::now() > deadline {
            let text = String::from_utf8_lossy(&output.stderr).into_owned();
            let logs = testbed.cluster.logs();
            testbed.failures.push(format!("{arguments:?} was not completed: {text}\n{logs}"));
            return Ok(());
        }
        let pause = testbed.random_duration(0, 200);
        testbed.sleep(pause).await?;
    }
}
