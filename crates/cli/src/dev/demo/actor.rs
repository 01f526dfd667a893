//! A client process of the demonstration. It reads one JSON order per line from standard input,
//! executes it with the client library, and prints a report.
//!
//! The client does not check its lease before a write. So it behaves like a program that was paused
//! just after the check.

use std::time::Duration;

use leasehold_client::{LeaseGuard, LeaseState, Mutation, StoreClient, StoreError};
use leasehold_clock::{Clock, MachineClock};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{ms, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct ActorArgs {
    #[arg(long)]
    holder: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Order {
    /// Acquire a lease, and wait if the resource is taken.
    Acquire {
        resource: String,
        ttl_ms: u64,
        wait_ms: u64,
    },
    /// Check whether the lease is still valid.
    Check,
    /// Write a plain file, which does not check any token.
    WriteFile {
        path: String,
        text: String,
    },
    /// Write to the fenced store with the lease's token, even if the lease is lost.
    WriteStore {
        key: String,
        text: String,
    },
    Release,
}

/// An actor's answer to an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Report {
    Acquired {
        token: u64,
        valid_for_ms: u64,
    },
    /// The lease is still valid.
    Held {
        remaining_ms: u64,
    },
    Lost {
        reason: String,
    },
    FileWritten,
    /// The store accepted the write.
    Stored {
        revision: u64,
    },
    /// The store refused the write, because it has seen a larger token: `mark_token`.
    Stale {
        token: u64,
        mark_token: u64,
    },
    Released {
        was_held: bool,
    },
    Failed {
        why: String,
    },
}

pub(crate) async fn run(common: &Common, args: &ActorArgs) -> Result<Exit, Failure> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(Failure::because)?;
    let mut actor = Actor { common, holder: &args.holder, lease: None };
    let mut orders = BufReader::new(stdin()).lines();
    while let Some(line) = orders.next_line().await.map_err(Failure::because)? {
        let order = serde_json::from_str(&line).map_err(Failure::because)?;
        let report = actor
            .obey(order)
            .await
            .unwrap_or_else(|failure| Report::Failed { why: failure.message });
        print_line(&serde_json::to_string(&report).map_err(Failure::because)?)?;
    }
    Ok(Exit::Done)
}

struct Actor<'a> {
    common: &'a Common,
    holder: &'a str,
    lease: Option<LeaseGuard>,
}

impl Actor<'_> {
    async fn obey(&mut self, order: Order) -> Result<Report, Failure> {
        match order {
            Order::Acquire { resource, ttl_ms, wait_ms } => {
                self.acquire(
                    &resource,
                    Duration::from_millis(ttl_ms),
                    Duration::from_millis(wait_ms),
                )
                .await
            }
            Order::Check => Ok(match self.lease()?.state() {
                LeaseState::Held { remaining } | LeaseState::Uncertain { remaining } => {
                    Report::Held { remaining_ms: ms(remaining) }
                }
                LeaseState::Lost { reason } => Report::Lost { reason: reason.to_string() },
            }),
            Order::WriteFile { path, text } => {
                std::fs::write(&path, text).map_err(Failure::because)?;
                Ok(Report::FileWritten)
            }
            Order::WriteStore { key, text } => self.write_store(key, text).await,
            Order::Release => {
                let lease = self.lease.take().ok_or_else(no_lease)?;
                Ok(Report::Released { was_held: lease.release().await? })
            }
        }
    }

    async fn acquire(
        &mut self,
        resource: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Report, Failure> {
        let client = self.common.client()?;
        let lease = client.acquire(resource).holder(self.holder).ttl(ttl).wait(wait).await?;
        let report = Report::Acquired {
            token: lease.token().get(),
            valid_for_ms: ms(lease.bound().remaining(&MachineClock.read())),
        };
        self.lease = Some(lease);
        Ok(report)
    }

    /// Writes through the plain store client. The fenced store of the client library would not even
    /// send a write after the lease is lost.
    async fn write_store(&self, key: String, text: String) -> Result<Report, Failure> {
        let lease = self.lease()?;
        let store: StoreClient = self.common.store_client(lease.cluster_id())?;
        let mutations = vec![Mutation::put(key, text)];
        match store.write_with(lease.resource(), lease.token(), 0, mutations).await {
            Ok(written) => Ok(Report::Stored { revision: written.revision }),
            Err(StoreError::StaleToken { token, mark_token, .. }) => {
                Ok(Report::Stale { token, mark_token })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn lease(&self) -> Result<&LeaseGuard, Failure> {
        self.lease.as_ref().ok_or_else(no_lease)
    }
}

fn no_lease() -> Failure {
    Failure::other("this client holds no lease")
}
