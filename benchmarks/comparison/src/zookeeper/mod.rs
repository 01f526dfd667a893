//! ZooKeeper.
//!
//! A lock without a queue is an ephemeral node, which is created and deleted. A second client gets
//! the error that the node exists. A lock with a queue follows the recipe in ZooKeeper's
//! documentation, like Curator. Each client creates an ephemeral sequential node as a child of the
//! lock's node. The client with the smallest number holds the lock. Every other client watches the
//! node before its own, and looks again when that node is gone.
//!
//! Clients share sessions. A session is one connection on which requests are pipelined. So a few
//! sessions with many clients take fewer system calls than one session for each client. There are
//! no renewals, because pings keep a session alive.

mod session;

use std::io;
use std::time::Duration;

use leasehold_bench::locks::{LockRequest, Locks, OpError, RenewSummary};

pub(crate) use session::SESSION_TIMEOUT;
use session::{CONNECTION_LOSS, Code, CreateMode, NO_NODE, NODE_EXISTS, Session};

const PARENT: &str = "/leasehold-bench";
/// Number of digits at the end of a sequential node's name.
const DIGITS: usize = 10;

/// A client, which uses a shared session.
#[derive(Clone)]
pub(crate) struct ZooKeeper {
    session: Session,
}

impl From<Code> for OpError {
    fn from(code: Code) -> Self {
        Self(match code {
            NODE_EXISTS => "HELD",
            NO_NODE => "NOT_HOLDER",
            CONNECTION_LOSS => "CONNECTION_LOSS",
            _ => "ZOOKEEPER_ERROR",
        })
    }
}

impl ZooKeeper {
    /// Opens this many sessions, spread over the endpoints.
    pub(crate) async fn open(endpoints: &[String], sessions: usize) -> io::Result<Vec<Self>> {
        let mut links = Vec::new();
        for number in 0..sessions {
            let session = Session::open(&endpoints[number % endpoints.len()]).await?;
            let parent = session.ensure(PARENT).await;
            parent.map_err(|code| io::Error::other(OpError::from(code).0))?;
            links.push(Self { session });
        }
        Ok(links)
    }

    pub(crate) async fn close(self) {
        self.session.close().await;
    }

    async fn wait_in_queue(&self, lock: &str) -> Result<String, Code> {
        self.session.ensure(lock).await?;
        let path = format!("{lock}/lock-");
        let own = self.session.create(&path, CreateMode::EphemeralSequential).await?;
        loop {
            let children = self.session.children(lock).await?;
            match predecessor(&children, number(&own)) {
                Some(next) => self.session.changed(&format!("{lock}/{next}")).await?,
                None => return Ok(own),
            }
        }
    }
}

/// The child znode with the next lower sequence number.
fn predecessor<'a>(children: &'a [String], own: &str) -> Option<&'a String> {
    children.iter().filter(|child| number(child) < own).max_by_key(|child| number(child))
}

fn number(path: &str) -> &str {
    path.get(path.len().saturating_sub(DIGITS)..).unwrap_or(path)
}

impl Locks for ZooKeeper {
    /// The path of the node that holds the lock.
    type Held = String;

    async fn acquire(&self, ask: LockRequest) -> Result<String, OpError> {
        let path = format!("{PARENT}/{}", ask.resource.replace('/', "-"));
        if ask.wait.is_zero() {
            return Ok(self.session.create(&path, CreateMode::Ephemeral).await?);
        }
        Ok(self.wait_in_queue(&path).await?)
    }

    async fn renew(&self, _held: &[String], _: Duration) -> Result<RenewSummary, OpError> {
        Err(OpError("NOTHING_TO_RENEW"))
    }

    async fn release(&self, _resource: &str, held: String) -> Result<(), OpError> {
        Ok(self.session.delete(&held).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_watches_its_direct_predecessor() {
        let children: Vec<_> = [7, 3, 12, 5].map(|number| format!("lock-{number:010}")).into();
        let before = |own: u32| predecessor(&children, &format!("{own:010}")).map(String::as_str);
        assert_eq!(before(12), Some("lock-0000000007"));
        assert_eq!(before(5), Some("lock-0000000003"));
        assert_eq!(before(3), None, "it is the first");
    }
}
