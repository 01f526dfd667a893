//! The file format of `cluster backup`.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use leasehold_api::duration_from_response;
use leasehold_api::pb::admin::v1::BackupResponse;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kind::{Backup, Notice, START_BYTES};
use crate::handle::format_duration;

/// The version of the file format.
const FORMAT: u64 = 1;

/// The state that is needed to restore a lost cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterBackup {
    /// The cluster that the backup is from.
    pub cluster_id: String,
    /// When the file was written. Empty for a data directory, and before version 0.1.0.
    #[serde(default)]
    pub time: String,
    /// The cluster's next token. It is larger than every token issued before the backup.
    pub next_token: u64,
    pub(crate) settings: BTreeMap<String, String>,
    /// The number of claims, held and waiting.
    pub claims: u64,
    /// The claims with the longest ttls, the longest first.
    pub(crate) longest: Vec<LongLease>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LongLease {
    resource: String,
    holder: String,
    /// The alias is its name before version 0.1.0.
    #[serde(alias = "ttl_ms")]
    ttl_plus_lock_delay_ms: u64,
}

impl From<BackupResponse> for ClusterBackup {
    fn from(response: BackupResponse) -> Self {
        let BackupResponse { cluster_id, next_token, settings, claims, longest, .. } = response;
        let longest = longest.into_iter().map(|lease| LongLease {
            resource: lease.resource,
            holder: lease.holder,
            ttl_plus_lock_delay_ms: u64::try_from(
                duration_from_response(lease.ttl_plus_lock_delay).as_millis(),
            )
            .unwrap_or(u64::MAX),
        });
        let settings = settings.into_iter().collect();
        Self {
            cluster_id,
            time: String::new(),
            next_token,
            settings,
            claims,
            longest: longest.collect(),
        }
    }
}

impl Backup for ClusterBackup {
    const KIND: &'static str = "cluster";
    const IS_BINARY: bool = false;

    fn is_backup(start: &[u8]) -> bool {
        let document = serde_json::from_slice::<Value>(start);
        document.is_ok_and(|document| document.get("leasehold_cluster_backup").is_some())
    }

    fn source_of(file: impl Read, report: fn(Notice)) -> Option<String> {
        Some(Self::verify(file, report).ok()?.cluster_id)
    }

    fn verify(file: impl Read, report: fn(Notice)) -> Result<Self, String> {
        let mut text = Vec::new();
        file.take(START_BYTES).read_to_end(&mut text).map_err(|error| error.to_string())?;
        let document: Value = serde_json::from_slice(&text).map_err(|error| {
            format!("this is not a cluster backup, or it is compressed or damaged: {error}")
        })?;
        let Some(format) = document.get("leasehold_cluster_backup").and_then(Value::as_u64) else {
            return Err("this file was not written by `leasehold cluster backup`".into());
        };
        if format != FORMAT {
            return Err(format!(
                "the backup has format {format}, but this version reads only {FORMAT}; use a newer \
                 version"
            ));
        }
        let (backup, noted) = (&document["backup"], &document["checksum"]);
        let computed = checksum(backup);
        if noted.as_str() != Some(computed.as_str()) {
            return Err(format!(
                "the backup is damaged: the stored checksum is {noted}, but the computed checksum \
                 is \"{computed}\"; use another backup"
            ));
        }
        let mut backup = Self::deserialize(backup).map_err(|error| error.to_string())?;
        backup.translate_prerelease_settings(report);
        Ok(backup)
    }

    fn source(&self) -> String {
        self.cluster_id.clone()
    }
}

impl ClusterBackup {
    /// Serializes the backup. The checksum covers the compact JSON of `backup`, with sorted keys.
    pub fn encode(&self) -> serde_json::Result<String> {
        let backup = serde_json::to_value(self)?;
        let checksum = checksum(&backup);
        let document = serde_json::json!({
            "leasehold_cluster_backup": FORMAT,
            "checksum": checksum,
            "backup": backup,
        });
        Ok(format!("{document:#}\n"))
    }

    /// Translates the settings of a build before 0.1.0, so that they keep their effect.
    fn translate_prerelease_settings(&mut self, report: fn(Notice)) {
        let settings = &mut self.settings;
        let Some(retention) = settings.remove("ended_memory") else { return };
        settings.insert("request_id_retention".into(), retention);
        if let Some(count) = settings.remove("ended_memory_max") {
            settings.insert("request_ids_retained_max".into(), count);
        }
        if settings.get("waiters_per_client_max").is_some_and(|count| count == "0") {
            let replaced = settings.insert("waiters_per_resource_max".into(), "0".into());
            if let Some(replaced) = replaced.filter(|count| count != "0") {
                report(Notice::Warning(format!(
                    "the backup forbids waiting with waiters_per_client_max = 0, which now means \
                     no limit. So waiters_per_resource_max is read as 0 instead of {replaced}"
                )));
            }
        }
    }

    /// Describes the leases in the backup that can outlast `time`. `None` if there are none.
    pub(crate) fn leases_longer_than(&self, time: Duration) -> Option<String> {
        let longer = self
            .longest
            .iter()
            .filter(|lease| Duration::from_millis(lease.ttl_plus_lock_delay_ms) > time);
        let longer = longer.map(LongLease::describe).collect::<Vec<_>>().join(", ");
        (!longer.is_empty()).then_some(longer)
    }

    /// The longest ttl in the backup.
    pub(crate) fn longest_ttl(&self) -> Duration {
        Duration::from_millis(self.longest.first().map_or(0, |lease| lease.ttl_plus_lock_delay_ms))
    }

    /// Says how long clients may still hold leases.
    pub(crate) fn describe_ttls(&self) -> String {
        let longest = match self.longest.first() {
            Some(lease) => format!("the longest lease in the backup was {}", lease.describe()),
            None => "the backup has no leases".to_owned(),
        };
        let [ttl, delay] = ["ttl_max", "lock_delay_max"]
            .map(|name| self.settings.get(name).map_or("unknown", String::as_str));
        format!("{longest}; the setting ttl_max was {ttl}, and lock_delay_max adds {delay} to it")
    }
}

impl LongLease {
    fn describe(&self) -> String {
        let Self { resource, holder, ttl_plus_lock_delay_ms } = self;
        format!(
            "{resource} ({} for {holder})",
            format_duration(Duration::from_millis(*ttl_plus_lock_delay_ms))
        )
    }
}

fn checksum(backup: &Value) -> String {
    format!("{:08x}", crc32c::crc32c(backup.to_string().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> ClusterBackup {
        let lease = |resource: &str, ttl_plus_lock_delay_ms| LongLease {
            resource: resource.to_owned(),
            holder: "ann".to_owned(),
            ttl_plus_lock_delay_ms,
        };
        ClusterBackup {
            cluster_id: "prod-1".to_owned(),
            time: "2027-01-04T03:00:00.000Z".to_owned(),
            next_token: 1 << 51,
            settings: [("ttl_max".to_owned(), "1day".to_owned())].into(),
            claims: 2,
            longest: vec![lease("slow", 3_600_000), lease("quick", 10_000)],
        }
    }

    #[test]
    fn a_backup_round_trips_and_corruption_is_reported() {
        let read = |text: &str| ClusterBackup::verify(text.as_bytes(), drop);
        let text = example().encode().expect("it is JSON");
        assert_eq!(read(&text), Ok(example()));
        for (from, to, why) in [
            ("2251799813685248", "2251799813685249", "is damaged"),
            ("cluster_backup\": 1", "cluster_backup\": 2", "use a newer version"),
            ("leasehold_cluster_backup", "something", "not written by `leasehold cluster backup`"),
            ("}", "", "not a cluster backup"),
        ] {
            let refused = read(&text.replacen(from, to, 1)).expect_err(why);
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn leases_that_outlast_the_grace_period_are_listed() {
        let longer = |seconds| example().leases_longer_than(Duration::from_secs(seconds));
        assert_eq!(longer(3_600), None);
        assert_eq!(longer(10).as_deref(), Some("slow (1h for ann)"));
        assert_eq!(longer(9).as_deref(), Some("slow (1h for ann), quick (10s for ann)"));
    }
}
