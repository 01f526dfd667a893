//! I2: each issued token is larger than all earlier ones. Only a reader that joins other readers
//! gets no new token.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_raft::AppliedBatch;
use leasehold_types::{EventKind, FencingToken, LeaseKind, RequestId};

use super::Oracle;

#[derive(Default)]
pub(super) struct TokenMonotonicityOracle {
    last: Option<FencingToken>,
    readers: BTreeMap<RequestId, FencingToken>,
}

impl Oracle for TokenMonotonicityOracle {
    fn name(&self) -> &'static str {
        "I2 tokens grow"
    }

    fn committed(&mut self, _: Duration, batch: &AppliedBatch) -> Result<(), String> {
        for event in &batch.events {
            if let EventKind::Ended { .. } = event.kind {
                self.readers.remove(&event.request);
            }
            if let EventKind::Granted { token, .. } = event.kind {
                if event.lease_kind == LeaseKind::Shared {
                    let joins = self.readers.values().any(|held| *held == token);
                    self.readers.insert(event.request, token);
                    if joins {
                        continue;
                    }
                }
                if Some(token) <= self.last {
                    return Err(format!("token {token} was issued after {:?}", self.last));
                }
                self.last = Some(token);
            }
        }
        Ok(())
    }
}
