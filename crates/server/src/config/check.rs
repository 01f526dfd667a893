//! Checks all values of the config file, and the relations between them.

use std::net::SocketAddr;
use std::time::Duration;

use leasehold_core::Settings;
use leasehold_host::{
    advertised_address, check_access_file, directory_to_create, host_name, listen_address, required,
};
use leasehold_raft::{SnapshotPolicy, Timing};
use leasehold_types::{BadField, LeaseTtl, LockDelay, Name, within};

use super::sections::{LOG_FILTER, RUNTIME_THREADS, RawCluster, RawConfig};
use super::{Config, ExplicitSettings, TimingSection};

/// The leader commits lease time at least this many times within `ttl_min`.
const TIMESTAMPS_PER_TTL: u64 = 4;

impl TryFrom<RawConfig> for Config {
    type Error = BadField;

    fn try_from(raw: RawConfig) -> Result<Self, BadField> {
        let cluster_name = required("cluster_name", raw.cluster_name)?;
        let data_dir = required("data_dir", raw.data_dir)?;
        let client_listen =
            listen("client_listen", &required("client_listen", raw.client_listen)?)?;
        let peer_listen = listen("peer_listen", &required("peer_listen", raw.peer_listen)?)?;
        let threads = raw.runtime_threads.unwrap_or(RUNTIME_THREADS);
        if client_listen == peer_listen {
            let allowed = "an address other than client_listen";
            return Err(BadField::new("peer_listen", peer_listen.to_string(), allowed));
        }
        raw.timing.check()?;
        raw.limits.check().map_err(|bad| bad.inside("limits"))?;
        check_access_file(raw.access.as_deref())?;
        let advertise_client_address = raw.advertise_client_address.as_deref();
        let tls = raw.tls.checked(client_listen).map_err(|bad| bad.inside("tls"))?;
        if raw.access.is_none() {
            tls.require_authentication(client_listen).map_err(|bad| bad.inside("tls"))?;
        }
        let peer_tls = raw.peer_tls.checked(peer_listen).map_err(|bad| bad.inside("peer_tls"))?;
        peer_tls.require_authentication(peer_listen).map_err(|bad| bad.inside("peer_tls"))?;
        Ok(Self {
            cluster_name: Name::new("cluster_name", &cluster_name)?,
            name: Name::new("name", &raw.name.unwrap_or_else(host_name))?,
            data_dir: directory_to_create("data_dir", data_dir)?,
            advertise_client_address: advertised_address(
                "advertise_client_address",
                advertise_client_address,
                client_listen,
            )?,
            advertise_peer_address: advertised_address(
                "advertise_peer_address",
                raw.advertise_peer_address.as_deref(),
                peer_listen,
            )?,
            access: raw.access,
            monitor: raw.metrics.checked(
                raw.monitored_prefixes,
                &tls,
                &[client_listen, peer_listen],
            )?,
            tls,
            peer_tls,
            client_listen,
            peer_listen,
            runtime_threads: within("runtime_threads", threads, 1, 64)?,
            timing: raw.timing,
            limits: raw.limits,
            snapshots: checked_snapshots(raw.snapshots).map_err(|bad| bad.inside("snapshots"))?,
            cluster: checked_cluster(&raw.cluster, &Settings::default())
                .map_err(|bad| bad.inside("cluster"))?,
            written_settings: ExplicitSettings::from(&raw.cluster),
            log: raw.log.checked(LOG_FILTER)?,
        })
    }
}

/// Refuses port 0 (any free port), because the other members must know the port.
fn listen(field: &'static str, text: &str) -> Result<SocketAddr, BadField> {
    let address = listen_address(field, text)?;
    within(field, address.port(), 1, u16::MAX)?;
    Ok(address)
}

fn checked_snapshots(policy: SnapshotPolicy) -> Result<SnapshotPolicy, BadField> {
    within("entries", policy.entries, 1, 1_000_000_000)?;
    within("bytes", policy.bytes, 1 << 16, 1 << 40)?;
    within("keep_entries", policy.keep_entries, 0, policy.entries)?;
    Ok(policy)
}

/// Returns `base`, overridden by the keys that are set in `raw`.
pub(super) fn checked_cluster(raw: &RawCluster, base: &Settings) -> Result<Settings, BadField> {
    let ms = |field, written: Option<_>, base| written.map_or(Ok(base), |it| whole_ms(field, it));
    let ttl = |field, written, base: LeaseTtl| {
        let ms = ms(field, written, base.as_ms())?;
        LeaseTtl::from_ms(ms).map_err(|bad| BadField { field: field.into(), ..bad })
    };
    let ttl_min = ttl("ttl_min", raw.ttl_min, base.ttl_min)?;
    if ttl_min.as_ms() < TIMESTAMPS_PER_TTL {
        let allowed = format!("{TIMESTAMPS_PER_TTL} ms or more");
        return Err(BadField::new("ttl_min", ttl_min.to_string(), allowed));
    }
    let lock_delay_max = ms("lock_delay_max", raw.lock_delay_max, base.lock_delay_max.as_ms())?;
    let settings = Settings {
        claims_max: raw.claims_max.unwrap_or(base.claims_max),
        claim_bytes_max: raw.claim_bytes_max.unwrap_or(base.claim_bytes_max),
        waiters_per_resource_max: raw
            .waiters_per_resource_max
            .unwrap_or(base.waiters_per_resource_max),
        claims_per_client_max: raw.claims_per_client_max.unwrap_or(base.claims_per_client_max),
        waiters_per_client_max: raw.waiters_per_client_max.unwrap_or(base.waiters_per_client_max),
        ttl_min,
        ttl_max: ttl("ttl_max", raw.ttl_max, base.ttl_max)?,
        lock_delay_max: LockDelay::from_ms(lock_delay_max)
            .map_err(|bad| BadField { field: "lock_delay_max".into(), ..bad })?,
        request_id_retention_ms: ms(
            "request_id_retention",
            raw.request_id_retention,
            base.request_id_retention_ms,
        )?,
        request_ids_retained_max: raw
            .request_ids_retained_max
            .unwrap_or(base.request_ids_retained_max),
        stamp_interval_ms: match ttl_min == base.ttl_min {
            true => base.stamp_interval_ms,
            false => {
                Settings::default().stamp_interval_ms.min(ttl_min.as_ms() / TIMESTAMPS_PER_TTL)
            }
        },
        ends_per_entry: base.ends_per_entry,
    };
    settings.check().map_err(with_config_key)?;
    Ok(settings)
}

/// Renames a field to its config key: `request_id_retention` instead of the state machine's
/// `request_id_retention_ms`.
pub(super) fn with_config_key(bad: BadField) -> BadField {
    match bad.field.strip_suffix("_ms") {
        None => bad,
        Some(field) => BadField {
            field: field.to_owned().into(),
            got: format!("{} ms", bad.got),
            allowed: format!("{} ms", bad.allowed).into(),
        },
    }
}

fn whole_ms(field: &'static str, duration: Duration) -> Result<u64, BadField> {
    match u64::try_from(duration.as_millis()) {
        Ok(ms) if Duration::from_millis(ms) == duration => Ok(ms),
        _ => Err(BadField::new(field, format!("{duration:?}"), "a whole number of milliseconds")),
    }
}

impl TimingSection {
    /// All durations of the consensus node, derived from the heartbeat and the election times.
    pub(crate) fn to_raft_timing(&self) -> Timing {
        let timing = Timing::new(self.heartbeat, self.election_min, self.election_max);
        Timing { replace_emptied_after: self.replace_emptied_after, ..timing }
    }

    fn check(&self) -> Result<(), BadField> {
        // `election_min` is checked first, because the bounds of the other values depend on it.
        let election_min_least = Duration::from_millis(15);
        if self.election_min < election_min_least {
            let allowed = format!("{election_min_least:?} or more");
            let got = format!("{:?}", self.election_min);
            return Err(BadField::new("timing.election_min", got, allowed));
        }
        self.to_raft_timing().check()?;
        let (least, year) = (Duration::from_secs(1), Duration::from_secs(365 * 24 * 3_600));
        if !self.replace_emptied_after.is_zero()
            && !(least..=year).contains(&self.replace_emptied_after)
        {
            let got = format!("{:?}", self.replace_emptied_after);
            let allowed = "1s to 365days, or 0s for never";
            return Err(BadField::new("timing.replace_emptied_after", got, allowed));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listen_address_needs_an_ip_and_a_valid_port() {
        assert!(listen("client_listen", "127.0.0.1:7100").is_ok());
        assert!(listen("client_listen", "[::1]:7100").is_ok());
        for bad in ["", "7100", "localhost:7100", "127.0.0.1", "127.0.0.1:0", "127.0.0.1:65536"] {
            assert_eq!(listen("client_listen", bad).expect_err(bad).field, "client_listen");
        }
    }
}
