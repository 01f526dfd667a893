//! I9: nothing extends a revoked lease, and no new reader gets its token. That a revoked lease does
//! not end too early is part of C1.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, FencingToken, LeaseTime};

use super::Oracle;

/// The revoked tokens, each with the lease time of its revocation.
#[derive(Default)]
pub(super) struct RevocationOracle(BTreeMap<FencingToken, LeaseTime>);

impl Oracle for RevocationOracle {
    fn name(&self) -> &'static str {
        "I9 a revoked lease is not extended"
    }

    fn committed(&mut self, _: Duration, batch: &AppliedBatch) -> Result<(), String> {
        for event in &batch.events {
            match event.kind {
                EventKind::Revoked { token } => _ = self.0.insert(token, event.at),
                EventKind::Granted { token, .. } if self.0.contains_key(&token) => {
                    return Err(format!("a reader of {} got the revoked {token}", event.resource));
                }
                EventKind::Ended { token: Some(token), .. } => {
                    let renewed_at = event.at.0.saturating_sub(event.details.unrenewed_ms.into());
                    if self.0.get(&token).is_some_and(|revoked_at| renewed_at > revoked_at.0) {
                        return Err(format!("{token} was renewed after its revocation"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
