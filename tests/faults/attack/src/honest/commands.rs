//! Runs `leasehold lock`, as a user does.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::Context;
use crate::Outcome;
use crate::testbed::Cluster;

/// How long `lock` may take to stop its command and release its lease.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a command under a lease, and returns a task that waits for it to exit.
pub(super) async fn lock(
    context: &Context,
    cluster: &Cluster,
    directory: &Path,
    ttl: Duration,
) -> Outcome<impl Future<Output = Outcome<()>> + Send + use<>> {
    let resource = format!("locked/{}s", ttl.as_secs());
    let log = directory.join(format!("lock-{}s.log", ttl.as_secs()));
    let mut child = Command::new(&cluster.setup.binary)
        .args(["lock", &resource, "--ttl", &format!("{}s", ttl.as_secs())])
        .args(["--", "sh", "-c", "echo running; exec sleep 100000"])
        .env("LEASEHOLD_ENDPOINTS", cluster.endpoints().join(","))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(std::fs::File::create(&log)?)
        .kill_on_drop(true)
        .spawn()?;
    let output = child.stdout.take().expect("it was started with a pipe");
    let first = BufReader::new(output).lines().next_line().await?;
    if first.as_deref() != Some("running") {
        let text = std::fs::read_to_string(&log)?;
        return Err(format!("`leasehold lock {resource}` did not start: {text}").into());
    }
    Ok(watch(context.clone(), child, resource, ttl, log))
}

async fn watch(
    mut context: Context,
    mut child: Child,
    resource: String,
    ttl: Duration,
    log: std::path::PathBuf,
) -> Outcome<()> {
    tokio::select! {
        status = child.wait() => {
            let text = std::fs::read_to_string(&log)?;
            let last = text.lines().last().unwrap_or_default();
            let what = format!("`leasehold lock {resource}` ended, {}: {last}", status?);
            context.lost("command stopped", ttl, &what);
            return Ok(());
        }
        _ = context.stopped.changed() => {}
    }
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
        kill_process(pid, Signal::TERM)?;
    }
    // A process that does not exit in time is killed on drop.
    let _ = tokio::time::timeout(END_TIMEOUT, child.wait()).await;
    Ok(())
}
