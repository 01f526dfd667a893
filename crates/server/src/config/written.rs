//! Compares the `[cluster]` section of this node's config with the replicated settings.

use std::time::Duration;

use leasehold_api::pb::admin::v1::ConfiguredSetting;
use leasehold_core::Settings;
use leasehold_raft::Node;
use toml::Table;

use super::sections::RawCluster;
use super::setting::{settings_as_text, table, text, with_setting};

/// How long a diagnosis waits for the state machine, which can be busy with a snapshot.
const QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// The delay before retrying a read that no leader has confirmed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The keys of `[cluster]` that the config file or an environment variable sets, with their values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExplicitSettings(Table);

impl From<&RawCluster> for ExplicitSettings {
    fn from(raw: &RawCluster) -> Self {
        Self(table(raw))
    }
}

impl ExplicitSettings {
    /// Renders the `[cluster]` section for the output of `--check`. Empty if no key is set.
    pub(super) fn to_toml(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let mut comment = String::from(
            "# These keys apply only at `leasehold cluster init`. For an existing cluster, run:\n",
        );
        for setting in self.compare_with(Settings::default()) {
            comment += &format!("#   {}\n", command(&setting));
        }
        format!("\n{comment}[cluster]\n{}", self.0)
    }

    /// Compares the configured settings with the node's local state, so no leader is needed. The
    /// result is empty if the node belongs to no cluster.
    pub(crate) async fn compare(&self, node: &Node) -> Vec<ConfiguredSetting> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let query = node.query(|state| state.settings().clone());
        match node.runtime().timeout(QUERY_TIMEOUT, query).await {
            Some(Ok(settings)) => self.compare_with(settings),
            _ => Vec::new(),
        }
    }

    /// Waits until the node is an up-to-date member, and logs one warning if any key differs.
    pub(crate) async fn warn_of_differences(self, node: Node) {
        if self.0.is_empty() {
            return;
        }
        let Some(settings) = current_settings(&node).await else { return };
        let differences = self.compare_with(settings).into_iter();
        let differences = differences.filter(|it| it.configured != it.effective).map(|setting| {
            let ConfiguredSetting { name, configured, effective, refusal } = &setting;
            let remedy = match refusal.is_empty() {
                true => format!("run `{}`, or correct the config", command(&setting)),
                false => format!("correct the config, because the cluster refuses it ({refusal})"),
            };
            format!("{name} is {effective}, and not {configured}: {remedy}")
        });
        let differences = differences.collect::<Vec<_>>().join("; ");
        if !differences.is_empty() {
            tracing::warn!("an existing cluster ignores [cluster] in the config; {differences}");
        }
    }

    /// Compares all configured keys with `settings`. The result is ordered so that an operator can
    /// apply the changes one after another.
    fn compare_with(&self, mut settings: Settings) -> Vec<ConfiguredSetting> {
        let effective = settings_as_text(&settings);
        let mut written = Vec::from_iter(self.0.iter().map(|(name, value)| (name, text(value))));
        // Sort refused changes last. They may succeed after the others, because `ttl_min` and
        // `ttl_max` limit each other.
        written.sort_by_cached_key(|(name, value)| with_setting(&settings, name, value).is_err());
        let compare = |(name, configured): (&String, String)| {
            let changed = with_setting(&settings, name, &configured).map(|next| settings = next);
            ConfiguredSetting {
                name: name.clone(),
                configured,
                effective: effective[name].clone(),
                refusal: changed.err().map(|bad| bad.to_string()).unwrap_or_default(),
            }
        };
        written.into_iter().map(compare).collect()
    }
}

fn command(setting: &ConfiguredSetting) -> String {
    format!("leasehold cluster set {} {}", setting.name, setting.configured)
}

/// A linearizable read of the settings, which waits for a leader. `None` if the node stops.
async fn current_settings(node: &Node) -> Option<Settings> {
    let mut status = node.watch_status();
    while status.borrow_and_update().leader.is_none() {
        status.changed().await.ok()?;
    }
    while node.barrier().await.is_err() {
        node.runtime().sleep(RETRY_PAUSE).await;
    }
    node.query(|state| state.settings().clone()).await.ok()
}
