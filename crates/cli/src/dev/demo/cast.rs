//! Controls a client process of the demonstration: sends orders, and waits for reports with a time
//! limit.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::actor::{Order, Report};
use crate::dev::cluster::Cluster;
use crate::exit::Failure;
use crate::process::own_program;

/// Time limit for a report. The slowest order is to acquire a lease that another client holds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A client process. Dropping it kills it.
#[derive(Debug)]
pub(super) struct Player {
    name: &'static str,
    child: Child,
    pid: Pid,
    orders: ChildStdin,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Player {
    pub(super) fn start(name: &'static str, cluster: &Cluster) -> Result<Self, Failure> {
        let mut child = Command::from(own_program().map_err(Failure::because)?)
            .args(["actor", "--holder", name])
            .env("LEASEHOLD_ENDPOINTS", cluster.endpoints().join(","))
            .env("LEASEHOLD_STORE", cluster.store_address())
            .env_remove("LEASEHOLD_CLUSTER_ID")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(Failure::because)?;
        let pid = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        let (orders, reports) = (child.stdin.take(), child.stdout.take());
        match (pid, orders, reports) {
            (Some(pid), Some(orders), Some(reports)) => {
                Ok(Self { name, child, pid, orders, reports: BufReader::new(reports).lines() })
            }
            _ => Err(Failure::other(format!("client {name} did not start"))),
        }
    }

    pub(super) fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Sends an order and does not wait for the report. A paused process reads the order after it
    /// wakes.
    pub(super) async fn tell(&mut self, order: &Order) -> Result<(), Failure> {
        let mut line = serde_json::to_string(order).map_err(Failure::because)?;
        line.push('\n');
        self.orders.write_all(line.as_bytes()).await.map_err(Failure::because)
    }

    /// Waits for the next report. The client executes its orders one after the other, and reports
    /// after each.
    pub(super) async fn hear(&mut self) -> Result<Report, Failure> {
        let heard = tokio::time::timeout(TIMEOUT, self.reports.next_line()).await;
        let line = heard.map_err(|_| Failure::other(format!("client {} timed out", self.name)))?;
        match line.map_err(Failure::because)? {
            Some(line) => serde_json::from_str(&line).map_err(Failure::because),
            None => Err(Failure::other(format!("client {} has ended unexpectedly", self.name))),
        }
    }

    pub(super) async fn ask(&mut self, order: &Order) -> Result<Report, Failure> {
        self.tell(order).await?;
        self.hear().await
    }

    /// Sends SIGSTOP: the process stops completely, so it cannot renew its lease either.
    pub(super) fn pause(&self) -> Result<(), Failure> {
        self.signal(Signal::STOP)
    }

    /// Sends SIGCONT: the process continues where it was stopped.
    pub(super) fn wake(&self) -> Result<(), Failure> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result<(), Failure> {
        // `self.child` is not reaped yet, so no other process has its id.
        kill_process(self.pid, signal).map_err(Failure::because)
    }

    pub(super) async fn leave(mut self) -> Result<(), Failure> {
        self.child.kill().await.map_err(Failure::because)
    }
}
