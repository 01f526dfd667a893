//! Checks and rules for the messages of the diagnostics service, which both sides need.

use leasehold_types::{BadField, ResourceName, resource_of_slot};

use crate::lease::{PREFIX_BYTES_MAX, checked_prefix};
use crate::pb::admin::v1::{Certificate, HistoryRequest};

impl HistoryRequest {
    /// The largest `limit`.
    pub const LIMIT_MAX: u32 = 1_000;

    /// Checks the fields, and replaces an absent `to_ms` by the largest time.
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

    /// Whether the request asks for this resource, or for the resource of this slot.
    #[inline]
    pub fn covers(&self, name: &str) -> bool {
        name.strip_prefix(&self.prefix).is_some_and(|rest| {
            !self.exact || rest.is_empty() || resource_of_slot(name) == Some(&self.prefix)
        })
    }
}

impl Certificate {
    /// The part of its life that is left at this unix time. Negative after its end.
    pub fn left_ratio(&self, now_ms: u64) -> f64 {
        let life_ms = self.end_ms.saturating_sub(self.begin_ms).max(1);
        (self.end_ms as f64 - now_ms as f64) / life_ms as f64
    }
}
