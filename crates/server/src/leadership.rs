//! Publishes the leader and the members to sessions, and the node's readiness to health checks.
//! Also reports each leader change to the recorder.
//!
//! A node's status changes with every batch, but its leader and the members rarely do. One task
//! follows the status, so that sessions wake up only when the leader or the members change.

use std::sync::Arc;

use leasehold_api::pb::lease::v1::lease_service_server::SERVICE_NAME as SERVICE;
use leasehold_host::end_health_checks;
use leasehold_raft::Publisher;
use leasehold_raft::{Member, Node, NodeStatus, Subscriber};
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::metrics::Recorder;

/// What clients must know to find the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cluster {
    pub(crate) leader: Option<Member>,
    pub(crate) members: Vec<Member>,
}

impl From<&NodeStatus> for Cluster {
    fn from(status: &NodeStatus) -> Self {
        Self { leader: status.leader.clone(), members: status.members.clone() }
    }
}

/// Publishes changes of the cluster and of the node's health. When the node begins to stop, reports
/// `NotServing` and closes the streams of health checks.
pub(crate) async fn follow(
    node: Node,
    health: HealthReporter,
    stopping: CancellationToken,
    cluster: Publisher<Cluster>,
    recorder: Arc<Recorder>,
) {
    let (mut status, mut reported, mut recorded) = (node.watch_status(), None, None);
    loop {
        let now = publish_status(&mut status, &cluster);
        {
            // Time before the node joins a cluster does not count as leaderless.
            let NodeStatus { leader, term, members, .. } = &*status.borrow();
            let known = Some(leader.as_ref().map(|leader| (leader.node_id(), *term)));
            if !members.is_empty() && std::mem::replace(&mut recorded, known) != known {
                recorder.on_leader(leader.as_ref(), *term);
            }
        }
        if reported != Some(now) {
            health.set_service_status(SERVICE, now).await;
            reported = Some(now);
        }
        tokio::select! {
            biased;
            changed = status.changed() => if changed.is_err() { break },
            () = stopping.cancelled() => break,
        }
    }
    if node.was_removed() {
        // The process stays up, so health checks must still find the services.
        for service in ["", SERVICE] {
            health.set_service_status(service, ServingStatus::NotServing).await;
        }
    } else {
        end_health_checks(health, SERVICE).await;
    }
}

fn publish_status(
    status: &mut Subscriber<NodeStatus>,
    cluster: &Publisher<Cluster>,
) -> ServingStatus {
    let status = status.borrow_and_update();
    cluster.send_if_modified(|current| {
        let changed = current.leader != status.leader || current.members != status.members;
        if changed {
            *current = Cluster::from(&*status);
        }
        changed
    });
    match status.serving && status.has_quorum {
        true => ServingStatus::Serving,
        false => ServingStatus::NotServing,
    }
}
