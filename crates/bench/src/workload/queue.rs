//! `queue`: all clients wait in a long queue for one resource.
//!
//! The operations are the same as in `handover`. The question is whether a handover takes longer in
//! a long queue. The warm-up must be long enough for all clients to join the queue. With thousands
//! of clients, `wait` shows the whole queue: its value is about the length of the queue times the
//! duration of a handover.

use super::handover;
use crate::Error;
use crate::figures::Measured;
use crate::locks::Locks;
use crate::run::Run;

pub(crate) async fn run<L: Locks>(run: &Run, links: &[L]) -> Result<Vec<Measured>, Error> {
    handover::contend(run, links).await
}
