//! Validation and helpers for diagnostics messages, shared by clients and servers.

use leasehold_types::{BadField, ResourceName, resource_of_slot};

use crate::lease::{PREFIX_BYTES_MAX, checked_prefix};
use crate::pb::admin::v1::{Certificate, HistoryRequest};

impl HistoryRequest {
    /// The maximum value of a request's `limit`.
    pub const LIMIT_MAX: u32 = 1_000;

    /// Checks the fields, and replaces an absent `to_ms` by the maximum value.
    pub fn checked(self) -> Result<Self, BadField> {
        if self.limit > Self::LIMIT_MAX {
            return Err(BadField::new("limit", self.limit.to_string(), "0 to 1,000"));
        }
        if self.exact {
            ResourceName::new(&self.prefix)?;
        }
        let to_ms = if self.to_ms == 0 { u64::MAX } else { self.to_ms };
        Ok(Self { prefix: checked_prefix(self.prefix, PREFIX_BYTES_MAX)?, to_ms, ..self })
    }

    /// Whether the request's filter matches this resource or slot name.
    #[inline]
    pub fn covers(&self, name: &str) -> bool {
        name.strip_prefix(&self.prefix).is_some_and(|rest| {
            !self.exact || rest.is_empty() || resource_of_slot(name) == Some(&self.prefix)
        })
    }
}

impl Certificate {
    /// The fraction of the certificate's lifetime that remains at this Unix time. Negative after
    /// expiry.
    pub fn remaining_lifetime_ratio(&self, now_ms: u64) -> f64 {
        let life_ms = self.end_ms.saturating_sub(self.begin_ms).max(1);
        (self.end_ms as f64 - now_ms as f64) / life_ms as f64
    }
}
