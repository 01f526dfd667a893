//! Changes the members, with the command that operators use. In half of the cases the first attempt
//! is interrupted: the command or the leader is killed. The same command must then complete the
//! change.

use std::process::Stdio;
use std::time::Instant;

use tokio::process::Command;

use crate::Outcome;
use crate::rig::{Rig, TIMEOUT};

/// A node loses its disk, and takes its own place again.
pub(super) async fn replace(rig: &mut Rig) -> Outcome<()> {
    let at = rig.random.usize(..rig.cluster.nodes.len());
    rig.cluster.nodes[at].kill()?;
    rig.cluster.nodes[at].wipe()?;
    let down = rig.between(0, 500);
    rig.pass(down).await?;
    rig.cluster.nodes[at].start()?;
    let name = rig.cluster.nodes[at].name.clone();
    // The command runs outside of the test's network, where the names of the hosts are unknown.
    let address = rig.cluster.endpoints()[at].clone();
    change(rig, &["replace", &name, &address]).await?;
    rig.tally.add("members replaced", 1);
    Ok(())
}

/// A member is removed, stays up for a while, and comes back with an empty disk.
pub(super) async fn remove_and_add(rig: &mut Rig) -> Outcome<()> {
    let at = rig.random.usize(..rig.cluster.nodes.len());
    let name = rig.cluster.nodes[at].name.clone();
    change(rig, &["remove", &name]).await?;
    let without = rig.between(0, 2_000);
    rig.pass(without).await?;
    rig.cluster.nodes[at].kill()?;
    rig.cluster.nodes[at].wipe()?;
    rig.cluster.nodes[at].start()?;
    let address = rig.cluster.endpoints()[at].clone();
    change(rig, &["add", &address]).await?;
    rig.tally.add("members removed and added", 1);
    Ok(())
}

async fn change(rig: &mut Rig, arguments: &[&str]) -> Outcome<()> {
    let command = |rig: &Rig| {
        let mut command = Command::new(rig.cluster.setup.binary.as_path());
        command.args(["cluster", "--timeout", "5s", "--endpoints"]);
        command.arg(rig.cluster.endpoints().join(",")).args(arguments);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    };
    if rig.random.bool() {
        let mut interrupted = command(rig).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let soon = rig.between(0, 400);
        rig.pass(soon).await?;
        if let Some(leader) = rig.observer.leader().filter(|_| rig.random.bool()) {
            rig.cluster.nodes[leader].kill()?;
            rig.cluster.nodes[leader].start()?;
        } else {
            interrupted.kill().await?;
        }
        rig.tally.add("changes of members interrupted", 1);
    }
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = command(rig).output().await?;
        if output.status.success() {
            return Ok(());
        }
        if Instant::now() > deadline {
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            let words = rig.cluster.logs();
            rig.complaints.push(format!("{arguments:?} was not completed: {said}\n{words}"));
            return Ok(());
        }
        let pause = rig.between(0, 200);
        rig.pass(pause).await?;
    }
}
