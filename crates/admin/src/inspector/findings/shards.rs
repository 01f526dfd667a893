//! Checks that the shards of the client libraries have owners, and that their workers are healthy.

use leasehold_api::pb::admin::v1::ShardGroup;
use leasehold_types::{WORKERS_INFIX, command_line};

use super::Severity::Warning;
use super::{Checks, comma_separated};

impl Checks<'_> {
    /// These findings are warnings, because an application's problem must not hold up the
    /// maintenance of the cluster.
    pub(super) fn check_shards(&mut self) {
        let current = self.nodes().filter(|it| matches!(it.commit, Some(Ok(_))));
        let newest = current.max_by_key(|it| it.member().map(|node| node.applied_index));
        for group in newest.iter().flat_map(|node| &node.answer.degraded_groups) {
            let ShardGroup { name, shards, unowned_shards, workers, limited_workers, .. } = group;
            let list = command_line("list", &[format!("{name}{WORKERS_INFIX}")], "");
            if *limited_workers > 0 {
                let mut each = Vec::from_iter(&group.capacities);
                each.sort();
                let each =
                    comma_separated(each.iter().map(|(name, it)| format!("{name} runs {it}")));
                let problem = format!(
                    "{limited_workers} of the {workers} workers of {name} cannot run more shards, \
                     because work fails or hangs, or claims are refused: {each}"
                );
                self.add(Warning, "WORKERS_LIMITED", ["", &problem, "read their logs"]);
            }
            if *unowned_shards > 0 {
                let problem =
                    format!("{unowned_shards} of the {shards} shards of {name} have no owner");
                let remedy = format!(
                    "add workers, or raise their at_most; `{list}` shows the limits. A lock-delay \
                     also keeps a shard free"
                );
                self.add(Warning, "SHARDS_UNOWNED", ["", &problem, &remedy]);
            }
        }
    }
}
