//! A client process of the demonstration. It reads one JSON instruction per line from standard
//! input, executes it with the client library, and prints a report.
//!
//! The client does not check its lease before a write. So it behaves like a program that was paused
//! just after the check.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use leasehold_client::types::StoreRefusal;
use leasehold_client::{Error, LeaseGuard, Mutation};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines, stdin};
use tokio::process::ChildStdout;

use crate::common::Common;
use crate::dev::child::Child;
use crate::dev::cluster::Cluster;
use crate::exit::{Exit, Failure};
use crate::os::die_with_parent;
use crate::output::{format_duration, ms, print_line};

pub(super) const RESOURCE: &str = "account/42";
pub(super) const KEY: &str = "balance";
/// How long a client waits for the lease, or for a response. Only a very busy machine needs this.
const WAIT: Duration = Duration::from_secs(60);
/// Time limit for a report. It is longer than [`WAIT`].
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, clap::Args)]
pub(crate) struct ActorArgs {
    #[arg(long)]
    holder: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Instruction {
    /// Acquire the lease with this ttl, and wait if the resource is held.
    Acquire(Duration),
    /// Check whether the lease is still valid.
    Check,
    /// Write a text to a plain file, which does not check any token.
    WriteFile(PathBuf, String),
    /// Write a text to the fenced store with the lease's token, even if the lease is lost.
    WriteStore(String),
    Release,
}

/// An actor's response to an instruction.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Report {
    /// The token of the new lease.
    Acquired(u64),
    /// The lease is valid for this many milliseconds.
    Held(u64),
    /// Why the lease is lost.
    Lost(String),
    Written,
    /// The store refused the write. The fields are the stale token and the high-water mark.
    Stale(u64, u64),
    Released,
    Failed(String),
}

/// Controls a client process. Dropping it kills the process.
#[derive(Debug)]
pub(super) struct Actor {
    pub(super) child: Child,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Actor {
    pub(super) fn start(name: &str, cluster: &Cluster) -> Result<Self, Failure> {
        let mut child = Child::start(name, |actor| {
            actor
                .args(["actor", "--holder", name, "--timeout", &format_duration(WAIT)])
                .env("LEASEHOLD_ENDPOINTS", cluster.endpoints().join(","))
                .env("LEASEHOLD_STORE", cluster.store_address())
                .env_remove("LEASEHOLD_CLUSTER_ID")
                .stdout(Stdio::piped())
        })?;
        let reports = child.process.stdout.take().expect("the output is a pipe");
        Ok(Self { child, reports: BufReader::new(reports).lines() })
    }

    /// Sends an instruction and does not wait for the report. A paused process reads it after it
    /// wakes.
    pub(super) async fn send(&mut self, instruction: Instruction) -> Result<(), Failure> {
        let line = serde_json::to_string(&instruction).map_err(Failure::from_error)? + "\n";
        Ok(self.child.stdin.write_all(line.as_bytes()).await?)
    }

    /// Waits for the report on the oldest pending instruction.
    pub(super) async fn receive(&mut self) -> Result<Report, Failure> {
        let failure = |why| Failure::other(format!("client {} {why}", self.child.name));
        let line = tokio::time::timeout(TIMEOUT, self.reports.next_line()).await;
        let line = line.map_err(|_| failure("timed out"))??;
        let line = line.ok_or_else(|| failure("has ended unexpectedly"))?;
        serde_json::from_str(&line).map_err(Failure::from_error)
    }

    pub(super) async fn ask(&mut self, instruction: Instruction) -> Result<Report, Failure> {
        self.send(instruction).await?;
        self.receive().await
    }
}

/// The entry point of the client process.
pub(crate) async fn run(common: &Common, args: &ActorArgs) -> Result<Exit, Failure> {
    die_with_parent()?;
    let (mut instructions, mut lease) = (BufReader::new(stdin()).lines(), None);
    while let Some(line) = instructions.next_line().await? {
        let instruction = serde_json::from_str(&line).map_err(Failure::from_error)?;
        let report = execute(common, &args.holder, &mut lease, instruction).await;
        let report = report.unwrap_or_else(|failure| Report::Failed(failure.message));
        print_line(&serde_json::to_string(&report).map_err(Failure::from_error)?)?;
    }
    Ok(Exit::Done)
}

async fn execute(
    common: &Common,
    holder: &str,
    lease: &mut Option<LeaseGuard>,
    instruction: Instruction,
) -> Result<Report, Failure> {
    let no_lease = || Failure::other("this client holds no lease");
    Ok(match instruction {
        Instruction::Acquire(ttl) => {
            let claim = common.client()?.acquire(RESOURCE).holder(holder).ttl(ttl).wait(WAIT);
            Report::Acquired(lease.insert(claim.await?).token().get())
        }
        Instruction::Check => match lease.as_ref().ok_or_else(no_lease)?.state().remaining() {
            Ok(remaining) => Report::Held(ms(remaining)),
            Err(reason) => Report::Lost(reason.to_string()),
        },
        Instruction::WriteFile(path, text) => {
            std::fs::write(path, text).map(|()| Report::Written)?
        }
        Instruction::WriteStore(text) => {
            write(common, lease.as_ref().ok_or_else(no_lease)?, text).await?
        }
        Instruction::Release => {
            lease.take().ok_or_else(no_lease)?.release().await.map(|()| Report::Released)?
        }
    })
}

/// Writes through the plain store client. The fenced store of the client library would not even
/// send a write after the lease is lost.
async fn write(common: &Common, lease: &LeaseGuard, text: String) -> Result<Report, Failure> {
    let store = common.store_client(lease.cluster_id())?;
    let mutations = vec![Mutation::put(KEY, text)];
    match store.write_with(lease.resource(), lease.token(), 0, mutations).await {
        Ok(_) => Ok(Report::Written),
        Err(Error::Store(StoreRefusal::StaleToken { token, mark_token, .. })) => {
            Ok(Report::Stale(token, mark_token))
        }
        Err(error) => Err(error.into()),
    }
}
