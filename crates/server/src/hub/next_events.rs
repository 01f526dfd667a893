//! Wakes the watches of one resource at its next event. So changes of other resources do not wake
//! thousands of idle watches.

use std::collections::BTreeMap;

use leasehold_raft::{Publisher, Subscriber, watch_channel};
use leasehold_types::{Event, Revision};

/// Below this number of resources, dropped watches are not swept from the index.
const SWEEP_MIN: usize = 1_024;

/// A notification of a resource's next event. It is `None` until that event, and then holds the
/// revision just before the event. The watch resumes from there.
pub(crate) type NextEvent = Subscriber<Option<Revision>>;

#[derive(Debug, Default)]
pub(super) struct NextEvents {
    by_resource: BTreeMap<String, Publisher<Option<Revision>>>,
    sweep_at: usize,
}

impl NextEvents {
    pub(super) fn subscribe(&mut self, resource: String) -> NextEvent {
        if self.by_resource.len() >= self.sweep_at.max(SWEEP_MIN) {
            self.by_resource.retain(|_, watches| !watches.is_closed());
            self.sweep_at = self.by_resource.len() * 2;
        }
        self.by_resource.entry(resource).or_insert_with(|| watch_channel(None).0).subscribe()
    }

    pub(super) fn send(&mut self, event: &Event) {
        if let Some(watches) = self.by_resource.remove(event.resource.as_str()) {
            watches.send_replace(Some(Revision(event.revision.0.saturating_sub(1))));
        }
    }

    /// Wakes all watches, because events were lost.
    pub(super) fn reset(&mut self) {
        for watches in std::mem::take(&mut self.by_resource).into_values() {
            watches.send_replace(Some(Revision(0)));
        }
    }
}
