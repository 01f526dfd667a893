//! The cluster's settings. They are part of the replicated state, so all nodes use the same values.

use alloc::format;

use leasehold_types::{BadField, LeaseTtl, LockDelay, within};

/// The limits of a cluster. They are replicated with the state and kept in every snapshot, because
/// `apply` depends on them: if two nodes had different limits, their states would differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum number of claims, whether waiting, held or in lock-delay: 1 to 100,000,000. Each
    /// caller gets only a [share](leasehold_types::share_of) of this limit, `claim_bytes_max` and
    /// `waiters_per_resource_max`.
    pub claims_max: u64,
    /// Maximum bytes of all claims beyond their fixed size, mostly names and notes: 4 KiB to 1 TiB.
    pub claim_bytes_max: u64,
    /// Maximum number of waiting claims per resource: 0 (no waiting) to 100,000,000.
    pub waiters_per_resource_max: u64,
    /// Maximum number of claims per caller, capped at half of `claims_max`. 0: only that cap.
    pub claims_per_client_max: u64,
    /// Maximum number of waiting claims per caller and resource, capped at half of
    /// `waiters_per_resource_max`. 0: only that cap.
    pub waiters_per_client_max: u64,
    /// Shortest ttl granted. A shorter request is raised to it.
    pub ttl_min: LeaseTtl,
    /// Longest ttl granted. A longer request is refused.
    pub ttl_max: LeaseTtl,
    /// Longest lock-delay of a new claim. A longer request is refused.
    pub lock_delay_max: LockDelay,
    /// How long the request id of an ended claim is remembered, in ms of lease time: 1 s to 24 h.
    pub request_id_retention_ms: u64,
    /// How many ended request ids are remembered: 1 to 100,000,000. At the limit, an id is evicted
    /// from the busiest connection of the caller with the most ids.
    pub request_ids_retained_max: u64,
    /// How often the leader commits lease time while claims are live or ids are remembered, in ms:
    /// 1 to a quarter of `ttl_min`. A new leader continues from the last committed value, so a
    /// failover can delay expiries by up to this interval.
    pub stamp_interval_ms: u64,
    /// Maximum number of overdue claims that one log entry ends: 1 to 100,000,000. The next entries
    /// end the others, so that other commands are not delayed for long. Until then these claims
    /// still count against the limits, and a renewal can still extend them. Their expiry events,
    /// and the grants to their waiters, also come later.
    pub ends_per_entry: u64,
}

/// A compare-and-swap of the cluster's settings, so that concurrent changes do not overwrite each
/// other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsChange {
    /// The expected current settings.
    pub from: Settings,
    /// The new settings.
    pub to: Settings,
}

/// Upper bound for all count settings, so that a claim's slab index fits in 32 bits.
const COUNT_MAX: u64 = 100_000_000;

const SECOND_MS: u64 = 1_000;

impl Default for Settings {
    fn default() -> Self {
        Self {
            claims_max: 2_000_000,
            claim_bytes_max: 128 << 20,
            waiters_per_resource_max: 100_000,
            claims_per_client_max: 0,
            waiters_per_client_max: 0,
            ttl_min: LeaseTtl::from_ms(SECOND_MS).expect("a second is a ttl"),
            ttl_max: LeaseTtl::MAX,
            lock_delay_max: LockDelay::from_ms(3_600 * SECOND_MS).expect("an hour is a lock-delay"),
            request_id_retention_ms: 60 * SECOND_MS,
            request_ids_retained_max: 1_000_000,
            stamp_interval_ms: 250,
            ends_per_entry: 256,
        }
    }
}

impl Settings {
    /// Checks the range of each setting, and that the settings are consistent.
    ///
    /// # Errors
    /// [`BadField`] for the first setting that is out of bounds.
    pub fn check(&self) -> Result<(), BadField> {
        within("claims_max", self.claims_max, 1, COUNT_MAX)?;
        within("claim_bytes_max", self.claim_bytes_max, 1 << 12, 1 << 40)?;
        within("waiters_per_resource_max", self.waiters_per_resource_max, 0, COUNT_MAX)?;
        within("claims_per_client_max", self.claims_per_client_max, 0, COUNT_MAX)?;
        within("waiters_per_client_max", self.waiters_per_client_max, 0, COUNT_MAX)?;
        within(
            "request_id_retention_ms",
            self.request_id_retention_ms,
            SECOND_MS,
            LeaseTtl::MAX.as_ms(),
        )?;
        within("request_ids_retained_max", self.request_ids_retained_max, 1, COUNT_MAX)?;
        within("ends_per_entry", self.ends_per_entry, 1, COUNT_MAX)?;
        if self.ttl_min > self.ttl_max {
            let allowed = format!("at most ttl_max ({})", self.ttl_max);
            return Err(BadField::new("ttl_min", format!("{}", self.ttl_min), allowed));
        }
        within("stamp_interval_ms", self.stamp_interval_ms, 1, self.ttl_min.as_ms() / 4)?;
        Ok(())
    }

    /// Checks that a running cluster may change to these settings.
    ///
    /// # Errors
    /// [`BadField`] if [`Self::check`] fails, or if the cluster would forget ended request ids
    /// sooner. Clients rely on that retention time when they retry.
    pub fn check_change_to(&self, next: &Self) -> Result<(), BadField> {
        next.check()?;
        for (field, old, new) in [
            ("request_id_retention_ms", self.request_id_retention_ms, next.request_id_retention_ms),
            (
                "request_ids_retained_max",
                self.request_ids_retained_max,
                next.request_ids_retained_max,
            ),
        ] {
            if new < old {
                return Err(BadField::new(field, format!("{new}"), format!("at least {old}")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(change: impl Fn(&mut Settings)) -> BadField {
        let mut settings = Settings::default();
        change(&mut settings);
        settings.check().expect_err("out of bounds")
    }

    fn ttl(ms: u64) -> LeaseTtl {
        LeaseTtl::from_ms(ms).expect("a ttl")
    }

    #[test]
    fn the_default_settings_are_valid() {
        assert_eq!(Settings::default().check(), Ok(()));
    }

    #[test]
    fn the_retention_of_ended_request_ids_cannot_be_reduced() {
        let old = Settings::default();
        let changed = |change: fn(&mut Settings)| {
            let mut next = old.clone();
            change(&mut next);
            old.check_change_to(&next).map_err(|bad| bad.field.into_owned())
        };
        assert_eq!(changed(|next| next.request_id_retention_ms += 1), Ok(()));
        assert_eq!(changed(|next| next.claims_max = 1), Ok(()));
        assert_eq!(
            changed(|next| next.request_id_retention_ms -= 1),
            Err("request_id_retention_ms".into())
        );
        assert_eq!(
            changed(|next| next.request_ids_retained_max -= 1),
            Err("request_ids_retained_max".into())
        );
        assert_eq!(changed(|next| next.claims_max = 0), Err("claims_max".into()));
    }

    #[test]
    fn ttl_min_may_equal_ttl_max() {
        let (ttl_min, ttl_max) = (ttl(5_000), ttl(5_000));
        assert_eq!(Settings { ttl_min, ttl_max, ..Settings::default() }.check(), Ok(()));
    }

    #[test]
    fn an_out_of_range_setting_is_reported_by_name() {
        assert_eq!(refused(|settings| settings.claims_max = 0).field, "claims_max");
        assert_eq!(refused(|settings| settings.claims_max = u64::MAX).field, "claims_max");
        let waiters = refused(|settings| settings.waiters_per_resource_max = COUNT_MAX + 1);
        assert_eq!(waiters.field, "waiters_per_resource_max");
        assert_eq!(refused(|settings| settings.ttl_max = ttl(999)).field, "ttl_min");
        assert_eq!(
            refused(|settings| settings.request_id_retention_ms = 999).field,
            "request_id_retention_ms"
        );
        assert_eq!(
            refused(|settings| settings.request_ids_retained_max = 0).field,
            "request_ids_retained_max"
        );
        assert_eq!(refused(|settings| settings.ends_per_entry = 0).field, "ends_per_entry");
    }

    #[test]
    fn the_timestamp_interval_must_be_nonzero_and_at_most_a_quarter_of_ttl_min() {
        assert_eq!(refused(|settings| settings.stamp_interval_ms = 251).field, "stamp_interval_ms");
        assert_eq!(refused(|settings| settings.stamp_interval_ms = 0).field, "stamp_interval_ms");
        let hasty = refused(|settings| settings.ttl_min = ttl(3));
        assert_eq!(hasty.field, "stamp_interval_ms");
    }
}
