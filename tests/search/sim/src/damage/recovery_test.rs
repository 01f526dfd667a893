//! A recovery test: nodes start on copies of the disks, one of which is damaged.
//!
//! The damage is *detected* if the damaged node refuses to start or stops, and its error names the
//! file and what to do. It is also detected if the peers refuse the node. The damage is *harmless*
//! if the node takes part and has lost nothing. Then every acknowledged claim is found through this
//! node, tokens grow, and all replicas are identical. In both cases the cluster must stay
//! available. Everything else is a violation.
//!
//! The damaged node and the lagging node start first, and an up-to-date node starts late. So silent
//! data loss on the damaged node spreads to the majority, where the test finds it.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_core::Command;
use leasehold_types::{Acquire, Caller, Holder, LeaseTtl, RequestId, ResourceName, WaitLimit};

use super::ack_log::{AckLog, ClaimStatus};
use super::cluster::{Cluster, TIMEOUT};
use super::image::DiskImage;
use crate::simulation::process::{self, true_time};
use crate::simulation::{members, panics};

/// The result of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The damage was detected, with this error.
    Detected(String),
    /// The damage had no effect.
    Harmless,
    /// The damage was neither detected nor harmless, for this reason.
    Violation(String),
}

/// The input of a recovery test.
#[derive(Debug)]
pub(crate) struct RecoveryTest {
    pub(crate) seed: u64,
    pub(crate) images: BTreeMap<u64, DiskImage>,
    pub(crate) damaged: u64,
    /// The node that starts late.
    pub(crate) late: Option<u64>,
    pub(crate) acks: AckLog,
    /// Whether to go on and test the other nodes after the damaged node has refused to start. Most
    /// cases skip this, because the result is always the same.
    pub(crate) checks_peers: bool,
}

impl RecoveryTest {
    pub(crate) async fn run(self) -> Verdict {
        let ended = self.decide().await;
        match (panics::first(), ended) {
            (Some(panic), _) => Verdict::Violation(format!("a panic: {}", panic.what)),
            (None, Ok(verdict)) => verdict,
            (None, Err(why)) => Verdict::Violation(why),
        }
    }

    async fn decide(self) -> Result<Verdict, String> {
        let disks =
            self.images.iter().map(|(id, image)| (*id, image.disk(self.seed ^ id))).collect();
        let mut cluster = Cluster::new(self.seed, disks);
        // A new disk never has the id of the lost one.
        for id in cluster.ids() {
            cluster.set_fresh_disk(id, members::disk_id(id, 1));
        }
        if let Err(why) = cluster.start(self.damaged).await {
            check_error_is_actionable(&why)?;
            if self.checks_peers && cluster.ids().len() > 1 {
                self.start_the_others(&mut cluster).await?;
                let leader = cluster.leader(None).await?;
                self.check_no_data_lost(&cluster, leader).await?;
            }
            return Ok(Verdict::Detected(why));
        }
        self.start_the_others(&mut cluster).await?;
        let leader = cluster.leader(None).await?;
        if let Some(why) = self.exclusion_reason(&cluster, leader).await? {
            let leader = cluster.leader(None).await?;
            cluster.kill(self.damaged, false);
            self.check_no_data_lost(&cluster, leader).await?;
            return Ok(Verdict::Detected(why));
        }
        self.check_no_data_lost(&cluster, self.damaged).await?;
        Ok(Verdict::Harmless)
    }

    async fn start_the_others(&self, cluster: &mut Cluster) -> Result<(), String> {
        let others = cluster.ids().into_iter().filter(|id| *id != self.damaged);
        let (late, early): (Vec<_>, Vec<_>) = others.partition(|id| Some(*id) == self.late);
        let damaged_runs = !cluster.running().is_empty();
        for id in early {
            cluster.start(id).await.map_err(|why| format!("undamaged node {id} failed: {why}"))?;
        }
        for id in late {
            if damaged_runs {
                process::sleep(Duration::from_millis(1_500)).await;
            }
            cluster.start(id).await.map_err(|why| format!("undamaged node {id} failed: {why}"))?;
        }
        // If the power failed before the cluster was initialised, the operator initialises it now.
        cluster.init().await
    }

    /// Why the damaged node is excluded from the cluster. `None` if it has caught up with the
    /// leader.
    async fn exclusion_reason(
        &self,
        cluster: &Cluster,
        leader: u64,
    ) -> Result<Option<String>, String> {
        let end = true_time() + TIMEOUT;
        let mut followed = false;
        while true_time() < end {
            let node = cluster.node(self.damaged).ok_or("the damaged node is not running")?;
            if let Some(failure) = node.status().failed {
                let why = failure.to_string();
                check_error_is_actionable(&why)?;
                return Ok(Some(why));
            }
            // A node with a wiped disk gets a new id, and belongs to no cluster.
            let is_member =
                |leader: leasehold_raft::Node| leader.status().members.contains(node.own());
            if !cluster.node(leader).is_none_or(is_member) {
                return Ok(Some(format!("{} is not a member", node.own().node_id())));
            }
            if let Some(why) = cluster.peer_refusal(self.damaged).await {
                return Ok(Some(why));
            }
            followed = match (cluster.summary(leader).await, cluster.summary(self.damaged).await) {
                (Some(leads), Some(seen)) => seen.revision >= leads.revision,
                _ => false,
            };
            if followed {
                break;
            }
            process::sleep(Duration::from_millis(20)).await;
        }
        match followed {
            true => Ok(None),
            false => Err("the damaged node neither catches up nor reports an error".to_owned()),
        }
    }

    /// Reads back all acknowledged claims via the node `through`, and compares the replicas.
    async fn check_no_data_lost(&self, cluster: &Cluster, through: u64) -> Result<(), String> {
        let settled = self.acks.settled();
        let commands: Vec<_> =
            settled.iter().map(|acked| Command::Acquire(acked.acquire.clone())).collect();
        let outcomes = cluster.propose_all(through, &commands).await?;
        for (acked, outcome) in settled.iter().zip(&outcomes) {
            let status = ClaimStatus::from_answer(&outcome.answer);
            if status != Ok(acked.status) {
                let (acquire, expected) = (&acked.acquire, acked.status);
                return Err(format!(
                    "LOST: {} {:?} was acknowledged as {expected:?}, but is now {status:?}",
                    acquire.resource, acquire.request
                ));
            }
        }
        let fresh = Command::Acquire(fresh_acquire());
        let outcome = cluster.propose(through, &fresh).await?;
        match ClaimStatus::from_answer(&outcome.answer) {
            Ok(ClaimStatus::Held(token)) if token.get() > self.acks.token => {}
            other => {
                let expected = self.acks.token;
                return Err(format!(
                    "token {expected} was acknowledged, but the next grant has {other:?}"
                ));
            }
        }
        if outcome.revision.0 <= self.acks.revision {
            return Err(format!(
                "revision {} was acknowledged, but the next grant has {}",
                self.acks.revision, outcome.revision
            ));
        }
        let seen = cluster.converge(&cluster.running()).await?;
        for pair in seen.windows(2) {
            if pair[0] != pair[1] {
                return Err(format!("the replicas differ: {seen:?}"));
            }
        }
        match seen.iter().find(|summary| !summary.broken.is_empty()) {
            Some(broken) => Err(format!("an invariant is broken: {broken:?}")),
            None => Ok(()),
        }
    }
}

fn fresh_acquire() -> Acquire {
    Acquire {
        resource: ResourceName::new("after all that").expect("a valid name"),
        holder: Holder::new("the trial").expect("a valid name"),
        request: RequestId::from_bytes([0xAF; 16]),
        ttl: LeaseTtl::from_ms(60_000).expect("a valid ttl"),
        wait: WaitLimit::NONE,
        caller: Caller::NODE,
        predecessor: None,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    }
}

/// Checks that an error names the file and says what to do.
fn check_error_is_actionable(why: &str) -> Result<(), String> {
    let files = ["identity", "peers", "stream-manifest", "segment", "snapshot", "data directory"];
    let advice = ["leasehold cluster replace", "check `"];
    let names_a_file = files.iter().any(|file| why.contains(file));
    let advises = advice.iter().any(|words| why.contains(words));
    match names_a_file && advises {
        true => Ok(()),
        false => Err(format!("the error lacks a file name or advice: {why}")),
    }
}
