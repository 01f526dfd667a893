//! Presents real and forged tokens to the store, and checks what becomes of refused leases.

use leasehold_api::Failure;
use leasehold_api::pb::lease::v1::{GetRequest, Lease, LeaseKind};
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_api::pb::store::v1::{GetRequest as Read, WriteRequest};
use tonic::Status;
use tonic::transport::Channel;

use super::system::System;
use crate::harness::timing::eventually;
use crate::harness::wire::{self, retry_until_definite};

/// Writes under a lease with its proof, or reads if the lease is shared.
pub(super) async fn send(
    store: &mut StoreServiceClient<Channel>,
    lease: &Lease,
    with_value: bool,
) -> Result<(), Status> {
    let (name, token, proof) = (&lease.fenced_as, lease.token, lease.proof.clone());
    if lease.kind() == LeaseKind::Shared {
        let read = Read { token: Some(token), proof, ..wire::read(name, "key") };
        return retry_until_definite(async || store.get(read.clone()).await).await.map(drop);
    }
    let mut write =
        WriteRequest { proof, ..wire::write(name, token, 0, "key", &token.to_string()) };
    write.mutations.truncate(with_value.into());
    retry_until_definite(async || store.write(write.clone()).await).await.map(drop)
}

/// Whether a token has passed floor and mark, and the cluster has not confirmed it.
fn is_unconfirmed(refusal: &Status, token: u64) -> bool {
    let Failure { reason, metadata, .. } = Failure::from_status(refusal).unwrap();
    reason == "STALE_TOKEN" && metadata["mark_token"].parse::<u64>().unwrap() <= token
}

impl System<'_> {
    /// Presents a lease to the store, and checks the response. Returns whether it was accepted.
    pub(super) async fn present(&mut self, lease: &Lease, with_value: bool) -> bool {
        let response = send(&mut self.store, lease, with_value).await;
        let (name, token, number) = (&lease.fenced_as, lease.token, self.number);
        let (model, is_own) = (&mut self.model, |it: &Lease| it.fenced_as == *name);
        if let Err(refusal) = response {
            let is_live = model.holders().iter().any(|it| is_own(it) && it.token == token);
            assert!(!is_live, "{number}: the holder of {name} is refused: {}", refusal.message());
            if is_unconfirmed(&refusal, token) {
                assert!(!model.is_stale(lease), "{number}: only the cluster refuses {token}");
                self.states.reach("an ended lease is refused without a mark");
                model.unconfirmed.insert(token);
            } else {
                model.fence_off(|it| is_own(it) && it.token <= token);
            }
            return false;
        }
        let was_refused = model.is_stale(lease) || model.unconfirmed.contains(&token);
        assert!(!was_refused, "{number}: the stale token {token} of {name} is accepted");
        model.fence_off(|it| is_own(it) && it.token < token);
        model.store.has_accepted = true;
        model.store.marks.insert(name.clone(), token);
        if lease.kind() != LeaseKind::Shared {
            model.store.writes += 1;
            model.store.values.extend(with_value.then(|| (name.clone(), token)));
        }
        true
    }

    pub(super) async fn check_refused_tokens(&mut self) {
        let (model, mut leases) = (&self.model, self.model.stale_leases());
        // A store without its cluster cannot answer for these.
        let is_asked = |it: &&Lease| model.store_serves() && model.unconfirmed.contains(&it.token);
        leases.extend(model.ended.iter().filter(is_asked).cloned());
        for lease in leases {
            self.present(&lease, true).await;
        }
    }

    /// The holders of stale leases use the store until they are revoked. Then they release them.
    pub(super) async fn release_refused_leases(&mut self) {
        while self.model.store_serves()
            && let Some(lease) = self.model.live.iter().find(|it| self.model.is_stale(it)).cloned()
        {
            let revoked = async || {
                self.present(&lease, true).await;
                self.is_revoked(&lease).await.then_some(())
            };
            eventually("the revocation of a refused lease", revoked).await;
            self.states.reach("a refused lease is revoked");
            let mut holders = 0;
            while let Some(at) = self.model.live.iter().position(|it| it.token == lease.token) {
                assert!(self.is_revoked(&self.model.live[at].clone()).await);
                self.end(at, true).await;
                holders += 1;
            }
            self.states.reach_if(holders > 1, "a revocation covers two readers");
        }
    }

    pub(super) async fn is_revoked(&mut self, lease: &Lease) -> bool {
        let request = GetRequest { resource: lease.fenced_as.clone() };
        let state = retry_until_definite(async || self.node.get(request.clone()).await).await;
        let held = state.unwrap().into_inner().state.unwrap().lease.unwrap();
        assert_eq!(held.token, lease.token, "the lease of {}", lease.fenced_as);
        held.is_revoked
    }

    /// Forges tokens for the names of the live leases: a mistyped one, the next one, and that of
    /// the newest other name with its proof. A reader also tries to write.
    pub(super) async fn forge(&mut self) {
        let (holders, last_token) = (self.model.holders(), self.model.last_token());
        for own in &holders {
            let mut forged = Vec::from(
                [10 * own.token, last_token + 1].map(|token| Lease { token, ..own.clone() }),
            );
            let other = holders.iter().rfind(|it| it.fenced_as != own.fenced_as);
            forged.extend(other.map(|it| Lease { fenced_as: own.fenced_as.clone(), ..it.clone() }));
            let writer = Lease { kind: LeaseKind::Exclusive.into(), ..own.clone() };
            forged.extend((own.kind() == LeaseKind::Shared).then_some(writer));
            for lease in forged {
                let response = send(&mut self.store, &lease, true).await;
                assert!(response.is_err(), "the forged lease is accepted: {lease:?}");
                self.states.reach("a forged token is refused");
            }
        }
    }
}
