//! Bounds the memory and work that a client can cause: one [`table`] of named limits, and the
//! primitives that enforce them.
//!
//! * [`Quota`]: limits concurrent use by refusing new requests. A [`Pool`] evicts old permits
//!   instead.
//! * [`FairQueue`]: bounds queued work and serves it round-robin. [`FairSemaphore`] is built on it.
//! * [`Rate`]: limits requests per second.
//!
//! Each primitive counts per [`Caller`](leasehold_types::Caller), and its errors name the limit. To
//! add a limit, add a row to the table and pass it to a primitive.
//!
//! [`FairLog`] bounds the records of past events. It counts per principal or team, and refuses
//! nothing.
//!
//! Not in this crate: the limits of the replicated state, such as `claims_max`. They are settings
//! of `leasehold-core`, because all nodes must apply the same ones.

mod fair_log;
mod fair_queue;
mod fair_semaphore;
mod limit;
mod pool;
mod quota;
mod rate;
pub mod table;

pub use fair_log::{CallerLog, FairLog, LogRecord};
pub use fair_queue::{FairQueue, TURN_BYTES};
pub use fair_semaphore::{FairSemaphore, Permit};
pub use limit::Limit;
pub use pool::{Pool, PoolPermit, Priority, choose_victims};
pub use quota::{Quota, QuotaPermit};
pub use rate::Rate;
pub use table::NodeLimits;
