//! I7: connected waiters are served in the order in which they came, and no new claim of any kind
//! overtakes them. A disconnected waiter is not granted, and keeps its position.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, RequestId, ResourceName};

use super::Oracle;

#[derive(Default)]
pub(super) struct FifoOracle {
    queues: BTreeMap<ResourceName, Vec<RequestId>>,
    disconnected: BTreeSet<RequestId>,
}

impl Oracle for FifoOracle {
    fn name(&self) -> &'static str {
        "I7 first come, first served"
    }

    fn committed(&mut self, _: Duration, batch: &AppliedBatch) -> Result<(), String> {
        for event in &batch.events {
            let queue = self.queues.entry(event.resource.clone()).or_default();
            match event.kind {
                EventKind::Queued { position, .. } => {
                    queue.push(event.request);
                    if position != queue.len() as u64 {
                        return Err(format!("{event:?}: position {} was next", queue.len()));
                    }
                }
                EventKind::Granted { token, .. } => {
                    if self.disconnected.contains(&event.request) {
                        return Err(format!("{token} went to the disconnected {}", event.request));
                    }
                    let first = queue.iter().find(|it| !self.disconnected.contains(it));
                    if let Some(first) = first.filter(|first| **first != event.request) {
                        return Err(format!(
                            "{token} went to {}, {first} was first",
                            event.request
                        ));
                    }
                    queue.retain(|waiting| *waiting != event.request);
                }
                EventKind::Disconnected => _ = self.disconnected.insert(event.request),
                EventKind::Reconnected => _ = self.disconnected.remove(&event.request),
                EventKind::NoteSet { .. } | EventKind::Revoked { .. } => {}
                EventKind::Ended { .. } => {
                    self.disconnected.remove(&event.request);
                    queue.retain(|waiting| *waiting != event.request);
                }
            }
        }
        Ok(())
    }
}
