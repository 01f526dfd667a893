//! The key `monitored_prefixes` and the section `[metrics]` of a daemon's config file.

use std::cmp::Reverse;
use std::net::SocketAddr;

use leasehold_access::check_typed_prefix;
use leasehold_net::TlsFiles;
use leasehold_types::{BadField, RESOURCE_NAME_BYTES_MAX, check_text};
use serde::{Deserialize, Serialize};

use crate::config::listen_address;
use crate::security::PortSecurity;

/// Limit on the configured prefixes, because each one adds about 40 time series.
const PREFIXES_MAX: usize = 32;
/// The label value for resources that match no configured prefix.
const OTHER: &str = "other";

/// The section `[metrics]`.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct MetricsSection {
    listen: Option<String>,
    tls: bool,
}

/// Where a daemon serves its metrics and probes, and how it groups resources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MonitorConfig {
    /// The address of the metrics port. `None`: there is no such port.
    pub listen: Option<SocketAddr>,
    /// The TLS certificate of the metrics port. `None` means plaintext.
    pub tls: Option<TlsFiles>,
    /// The prefixes by which metrics group resources.
    pub prefixes: Prefixes,
}

impl MetricsSection {
    /// Checks the section and the key `monitored_prefixes`. `security` belongs to the client port,
    /// and `taken` has the addresses of the daemon's other ports.
    pub fn checked(
        self,
        mut prefixes: Vec<String>,
        security: &PortSecurity,
        taken: &[SocketAddr],
    ) -> Result<MonitorConfig, BadField> {
        let listen = self.listen.map(|text| listen_address("metrics.listen", &text)).transpose()?;
        if let Some(same) = listen.filter(|it| it.port() != 0 && taken.contains(it)) {
            return Err(BadField::new("metrics.listen", same.to_string(), "a separate port"));
        }
        if self.tls && security.tls.is_none() {
            let allowed = "false, or a certificate in the section [tls]";
            return Err(BadField::new("metrics.tls", "true", allowed));
        }
        prefixes.sort_by_key(|prefix| (Reverse(prefix.len()), prefix.clone()));
        prefixes.dedup();
        if prefixes.len() > PREFIXES_MAX {
            let got = format!("{} prefixes", prefixes.len());
            return Err(BadField::new(
                "monitored_prefixes",
                got,
                format!("at most {PREFIXES_MAX}"),
            ));
        }
        for prefix in &prefixes {
            let allowed = "1 to 256 bytes without control characters, and not \"other\"";
            check_text("monitored_prefixes", prefix, 1..=RESOURCE_NAME_BYTES_MAX, allowed)?;
            check_typed_prefix("monitored_prefixes", prefix)?;
            if prefix == OTHER {
                return Err(BadField::new("monitored_prefixes", format!("{prefix:?}"), allowed));
            }
        }
        let tls = security.tls.clone().filter(|_| self.tls);
        Ok(MonitorConfig { listen, tls, prefixes: Prefixes(prefixes) })
    }
}

impl From<&MonitorConfig> for MetricsSection {
    fn from(monitor: &MonitorConfig) -> Self {
        Self { listen: monitor.listen.map(|it| it.to_string()), tls: monitor.tls.is_some() }
    }
}

/// The configured prefixes, the longest first. They are the only values of the label `prefix`, so a
/// client cannot inflate the cardinality.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefixes(Vec<String>);

impl Prefixes {
    /// The value of the key `monitored_prefixes`.
    pub fn to_vec(&self) -> Vec<String> {
        self.0.clone()
    }

    /// The label of each resource group.
    pub fn labels(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str).chain([OTHER])
    }

    /// The position of a resource's group among the [`labels`](Self::labels).
    #[inline]
    pub fn group_of(&self, resource: &str) -> usize {
        // Comparing the first byte avoids most calls to `memcmp`.
        let first = resource.bytes().next();
        let has = |prefix: &String| prefix.bytes().next() == first && resource.starts_with(prefix);
        self.0.iter().position(has).unwrap_or(self.0.len())
    }

    /// Whether this resource group can contain a name that starts with `prefix`.
    pub fn may_contain(&self, group: usize, prefix: &str) -> bool {
        group == self.group_of(prefix) || self.0.get(group).is_some_and(|it| it.starts_with(prefix))
    }
}
