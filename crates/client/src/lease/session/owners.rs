//! Reports the results of claims to the application. Each claim has an *owner*: the channel of the
//! waiting acquire or, after the grant, the state shared with the guard.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leasehold_net::Runtime;
use leasehold_types::{ClusterId, LeaseKind, ResourceName};
use tokio::sync::oneshot;

use crate::error::{Error, LostReason};
use crate::lease::monitor::Monitor;
use crate::lease::rules::claim::ClaimEvent;
use crate::lease::rules::claims::ClaimKey;
use crate::lease::rules::validity::{Moment, Validity};
use crate::lease::session::held::{HeldLease, Writers};
use crate::lease::session::view::{Closing, SharedView};

/// Receives the result of a release.
pub(crate) type ReleaseReply = oneshot::Sender<Result<(), Error>>;

/// The owners of all claims that have not ended.
#[derive(Debug)]
pub(crate) struct Owners {
    monitor: Arc<Monitor>,
    runtime: Arc<dyn Runtime>,
    /// The cluster id of the latest session. New leases are tagged with it.
    pub(crate) cluster_id: Option<ClusterId>,
    /// See [`Identity::leases`](crate::transport::identity::Identity::leases).
    hold: Weak<()>,
    owners: BTreeMap<ClaimKey, Owner>,
}

#[derive(Debug)]
struct Owner {
    resource: ResourceName,
    kind: LeaseKind,
    notice: Duration,
    role: Role,
    /// Prevents the client from switching clusters until this lease is lost.
    _hold: Option<Arc<()>>,
    release: Option<ReleaseReply>,
}

#[derive(Debug)]
enum Role {
    Waiting(oneshot::Sender<Result<Arc<HeldLease>, Error>>),
    Holding(Arc<SharedView>),
    Done,
}

impl Owners {
    pub(crate) fn new(monitor: Arc<Monitor>, runtime: Arc<dyn Runtime>, hold: Weak<()>) -> Self {
        Self { monitor, runtime, cluster_id: None, hold, owners: BTreeMap::new() }
    }

    pub(crate) fn add(
        &mut self,
        key: ClaimKey,
        (resource, kind): (ResourceName, LeaseKind),
        notice: Duration,
        reply: oneshot::Sender<Result<Arc<HeldLease>, Error>>,
    ) {
        let role = Role::Waiting(reply);
        self.owners.insert(key, Owner { resource, kind, notice, role, _hold: None, release: None });
    }

    /// Whether the application has a valid lease on this resource.
    pub(crate) fn holds(&self, resource: &str) -> bool {
        let mut owners = self.owners.values().filter(|it| it.resource.as_str() == resource);
        owners.any(|it| matches!(&it.role, Role::Holding(view) if view.state().may_act()))
    }

    /// Registers a guard that waits for the result of a release. Replies immediately if the claim
    /// is already over.
    pub(crate) fn await_release(&mut self, key: ClaimKey, reply: Option<ReleaseReply>) {
        match (self.owners.get_mut(&key), reply) {
            (Some(owner), Some(reply)) => owner.release = Some(reply),
            (None, Some(reply)) => answer(reply, Ok(false)),
            (_, None) => {}
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = ClaimKey> {
        self.owners.keys().copied()
    }

    /// Fails each waiting acquire with [`Error::Closed`], and [closes](SharedView::close) each lease.
    pub(crate) fn close(&mut self, end: Moment) -> Vec<(ClaimKey, Closing)> {
        let close = |owner: &mut Owner| match &owner.role {
            Role::Holding(view) => view.close(end),
            Role::Waiting(_) | Role::Done => {
                owner.fail(Error::Closed);
                Closing::Unused
            }
        };
        self.owners.iter_mut().map(|(key, owner)| (*key, close(owner))).collect()
    }

    /// Reports an event to the application. Returns false if the guard already considers the lease
    /// lost. Then the claim must be given up, because the application no longer uses the lease.
    #[must_use]
    pub(crate) fn report(&mut self, key: ClaimKey, event: ClaimEvent) -> bool {
        let Some(owner) = self.owners.get_mut(&key) else { return true };
        match event {
            ClaimEvent::Granted { token, slot, request, ttl, validity } => {
                owner._hold = self.hold.upgrade();
                let view =
                    Arc::new(SharedView::new(Arc::clone(&self.monitor), validity, owner.notice));
                let lease = Arc::new(HeldLease {
                    key,
                    resource: owner.resource.clone(),
                    kind: owner.kind,
                    slot,
                    fenced_as: owner.resource.fenced_as(slot),
                    request,
                    token,
                    ttl: ttl.as_duration(),
                    cluster_id: self.cluster_id.clone(),
                    view: Arc::clone(&view),
                    runtime: Arc::clone(&self.runtime),
                    writers: Writers::default(),
                });
                if let Role::Waiting(reply) =
                    std::mem::replace(&mut owner.role, Role::Holding(view))
                {
                    // Fails only if the application has stopped waiting. Then it has also given up
                    // the claim.
                    let _ = reply.send(Ok(lease));
                }
            }
            ClaimEvent::Failed(error) => owner.fail(error),
            ClaimEvent::ValidityChanged(validity) => return owner.update_validity(validity),
            ClaimEvent::Lost(reason) => {
                owner._hold = None;
                if let Role::Holding(view) = &owner.role {
                    let is_released =
                        view.mark_lost(reason).is_some_and(|it| it.reason == LostReason::Released);
                    // The application's release is still on its way to this task.
                    if is_released && matches!(reason, LostReason::Ended(_) | LostReason::NotHolder)
                    {
                        view.on_release_missed();
                    }
                }
            }
            ClaimEvent::Over(outcome) => {
                if let Some(Owner { release: Some(reply), role, .. }) = self.owners.remove(&key) {
                    let outcome = match (role, outcome) {
                        (Role::Holding(view), Ok(false)) => Err(view.on_release_missed().into()),
                        (_, outcome) => outcome,
                    };
                    answer(reply, outcome);
                }
            }
        }
        true
    }
}

impl Owner {
    fn fail(&mut self, error: Error) {
        if let Role::Waiting(reply) = std::mem::replace(&mut self.role, Role::Done) {
            // Fails only if the application has stopped waiting.
            let _ = reply.send(Err(error));
        }
    }

    fn update_validity(&self, validity: Validity) -> bool {
        match &self.role {
            Role::Holding(view) => {
                // For these reasons, the guard's `EndRequest` decides how the claim ends.
                let guard_ends_it = |it: LostReason| it == LostReason::Released || it.keeps_claim();
                view.update_validity(validity) || view.state().remaining().is_err_and(guard_ends_it)
            }
            Role::Waiting(_) | Role::Done => true,
        }
    }
}

fn answer(reply: ReleaseReply, outcome: Result<bool, Error>) {
    // Fails only if the application has stopped waiting.
    let _ = reply.send(match outcome {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::Lost(LostReason::NotHolder.into())),
        Err(error) => Err(error),
    });
}

#[cfg(test)]
mod tests {
    use leasehold_clock::{Clock, Reading};
    use leasehold_net::Tokio;
    use leasehold_types::{FencingToken, LeaseTtl, RequestId};
    use parking_lot::Mutex;

    use super::*;

    const TTL: Duration = Duration::from_secs(9);
    const KEY: ClaimKey = ClaimKey(1);

    #[derive(Debug, Default)]
    struct TestClock(Mutex<Reading>);

    impl Clock for TestClock {
        fn read(&self) -> Reading {
            *self.0.lock()
        }
    }

    fn granted() -> (Arc<TestClock>, Owners, Arc<HeldLease>) {
        let clock = Arc::new(TestClock::default());
        let mut owners =
            Owners::new(Arc::new(Monitor::new(clock.clone())), Arc::new(Tokio), Weak::new());
        let (reply, mut answer) = oneshot::channel();
        let resource = ResourceName::new("r").expect("a name");
        owners.add(KEY, (resource, LeaseKind::Exclusive), Duration::ZERO, reply);
        let granted = ClaimEvent::Granted {
            token: FencingToken::new(1).expect("not zero"),
            slot: None,
            request: RequestId::from_bytes([1; 16]),
            ttl: LeaseTtl::from_duration(TTL).expect("within bounds"),
            validity: Validity::proven(clock.read(), TTL, TTL),
        };
        assert!(owners.report(KEY, granted));
        (clock, owners, answer.try_recv().expect("answered").expect("granted"))
    }

    #[test]
    fn a_renewal_response_does_not_abandon_a_claim_with_a_pending_release() {
        let (clock, mut owners, guard) = granted();
        guard.view.mark_lost(LostReason::Released);
        assert!(
            owners
                .report(KEY, ClaimEvent::ValidityChanged(Validity::proven(clock.read(), TTL, TTL)))
        );
        assert_eq!(guard.check().map_err(|loss| loss.reason), Err(LostReason::Released));
    }

    #[test]
    fn a_late_renewal_abandons_the_claim_if_the_guard_has_already_reported_expiry() {
        let (clock, mut owners, guard) = granted();
        let later = Reading { monotonic: TTL, raw: TTL, boot: TTL };
        *clock.0.lock() = later;
        assert_eq!(guard.check().map_err(|loss| loss.reason), Err(LostReason::ValidityExpired));
        assert!(
            !owners.report(KEY, ClaimEvent::ValidityChanged(Validity::proven(later, TTL, TTL)))
        );
        assert_eq!(guard.check().map_err(|loss| loss.reason), Err(LostReason::ValidityExpired));
    }
}
