//! A token of an issuer, as the calls that have presented it share it.

use std::sync::{Arc, OnceLock};

use leasehold_access::Principal;
use leasehold_types::Fault;
use tokio_util::sync::CancellationToken;

/// A token that is valid, or has *lapsed*: it has expired, or cannot be verified now. A lapsed token
/// allows only what needs no identity, which is to renew and cancel claims by their request ids. So
/// an outage of the issuer ends no lease.
#[derive(Debug)]
pub(crate) struct Credential {
    /// Anonymous if the token was never verified.
    pub(crate) principal: Principal,
    lapse: OnceLock<Fault>,
    lapsed: CancellationToken,
}

impl Credential {
    pub(super) fn new(principal: Principal) -> Arc<Self> {
        Arc::new(Self { principal, lapse: OnceLock::new(), lapsed: CancellationToken::new() })
    }

    pub(super) fn unverified(why: String) -> Arc<Self> {
        let credential = Self::new(Principal::ANONYMOUS);
        credential.end(Fault::BearerUnverified { why });
        credential
    }

    /// Makes the token lapse, unless it already has.
    pub(super) fn end(&self, why: Fault) {
        if self.lapse.set(why).is_ok() {
            self.lapsed.cancel();
        }
    }

    /// Why the token has lapsed. `None` while it is valid.
    pub(crate) fn lapse(&self) -> Option<&Fault> {
        self.lapse.get()
    }

    /// Waits until the token has lapsed. Cancel safe.
    pub(crate) async fn lapsed(&self) {
        self.lapsed.cancelled().await;
    }
}
