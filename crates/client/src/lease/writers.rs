//! The writer tasks of one lease. See [`FencedStore`](crate::FencedStore).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use leasehold_api::pb::store::v1 as pb;
use leasehold_types::Address;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::error::StoreError;
use crate::store::client::WriteResult;

/// The writers of one lease, one for each store, and their counter of sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    pub(crate) sequences: Arc<AtomicU64>,
    /// The queue of each writer. The lock is never held across an await. The writers end when this
    /// list is dropped.
    pub(crate) open: Mutex<Vec<(Vec<Address>, mpsc::Sender<Job>)>>,
}

#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) mutations: Vec<pb::Mutation>,
    pub(crate) reply: oneshot::Sender<Result<WriteResult, StoreError>>,
}
