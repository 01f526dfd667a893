//! Pins the database that a store uses, because two databases would each have their own high-water
//! marks.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_postgres::Row;
use tracing::warn;

use super::error::ConnectError;
use crate::engine::activity::Activity;

/// What a store remembers about its database. All its connections share this.
#[derive(Debug, Default)]
pub(super) struct Identity {
    /// The id of the server with the database, and the id of the tables.
    pinned: Mutex<Option<(i64, i64)>>,
    /// The highest PostgreSQL timeline that any connection has seen.
    pub(super) timeline: AtomicU64,
    /// Whether `postgres.url` lists only one server.
    has_one_server: bool,
    pub(super) activity: Activity,
}

/// The id of a database, from the ids of its server and its tables.
pub(super) const fn database_id((server, tables): (i64, i64)) -> u64 {
    (server ^ tables).unsigned_abs()
}

impl Identity {
    pub(super) fn new(servers: usize) -> Self {
        Self { has_one_server: servers == 1, ..Self::default() }
    }

    /// Identifies the database. 0 before the first connection.
    pub(super) fn database_id(&self) -> u64 {
        self.pinned.lock().map_or(0, database_id)
    }

    /// Checks that `state`, the result of the `state` statement, is from the pinned database. Each
    /// transaction needs this, because a pooler can change the server under a connection.
    ///
    /// The pin moves to a restored database, which is unbound until an operator adopts it. But it
    /// never moves between the servers of a list, because they may all be running.
    pub(super) fn check(&self, state: &Row) -> Result<(), ConnectError> {
        let found = (state.get("server_id"), state.get("tables_id"));
        let mut pinned = self.pinned.lock();
        let pinned = pinned.get_or_insert(found);
        if *pinned == found {
            return Ok(());
        }
        if !state.get::<_, bool>("is_restored") || !(self.has_one_server || pinned.0 == found.0) {
            return Err(ConnectError::OtherDatabase);
        }
        warn!("the database was restored, so the store is unbound; run `leasehold data adopt`");
        if std::mem::replace(pinned, found).0 != found.0 {
            self.timeline.store(0, Ordering::SeqCst);
        }
        Ok(())
    }
}
