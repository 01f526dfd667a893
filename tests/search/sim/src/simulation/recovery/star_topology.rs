//! L3: leadership is stable if only one node reaches all others.
//!
//! Such a partition caused an outage of etcd at Cloudflare in 2020. A node that does not hear the
//! leader must not depose it again and again.

use std::time::Duration;

use super::super::network::Host;
use super::super::oracles::Violation;
use super::super::process::true_time;
use super::super::world::World;
use super::new_violation;

impl World {
    pub(super) async fn check_star_topology(&mut self) -> Result<(), Violation> {
        let members = self.machines.iter().filter(|(_, machine)| !machine.is_excluded);
        let members: Vec<u64> = members.map(|(id, _)| *id).collect();
        let hub = members[self.plan.seed as usize % members.len()];
        let spokes: Vec<u64> = members.into_iter().filter(|node| *node != hub).collect();
        for from in &spokes {
            for to in spokes.iter().filter(|to| *to != from) {
                self.network.cut(Host::Node(*from), Host::Node(*to));
            }
        }
        let settled = self.plan.timing.election_max * 8;
        self.run_until(true_time() + settled).await?;
        let before = self.leaderships();
        self.run_until(true_time() + Duration::from_secs(6)).await?;
        let changes = self.leaderships() - before;
        if changes > 1 {
            let what = format!("{changes} leader changes in six seconds around node {hub}");
            return Err(new_violation("L3 leadership is stable in a star topology", what));
        }
        self.check_free_resource_is_granted(4).await?;
        self.stats.count("star topologies");
        self.network.heal_all();
        self.check_free_resource_is_granted(5).await
    }
}
