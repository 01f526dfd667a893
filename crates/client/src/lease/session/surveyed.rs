//! The survey of a client whose first request is an acquire.
//!
//! A welcome message has all that a survey needs. So this survey opens a session to each endpoint,
//! and the client keeps the leader's. The first acquire then goes to the leader after one round
//! trip on an open connection, and each node gets only one connection.

use std::sync::Arc;

use futures_util::FutureExt;
use leasehold_api::Problem;
use leasehold_types::Address;
use tokio::sync::mpsc;

use crate::config::CheckedConfig;
use crate::lease::session::connection::Connection;
use crate::lease::session::wire::Welcome;
use crate::transport::identity::{Identity, SurveyResult};

pub(crate) type DialResult = (Address, Result<(Connection, Welcome), Problem>);

/// The results of a survey's dials. Dropping it closes the sessions that were not taken.
pub(super) struct SurveyedSessions(mpsc::UnboundedReceiver<DialResult>);

impl SurveyedSessions {
    /// Starts the survey in the background.
    pub(super) fn open(config: CheckedConfig, identity: Arc<Identity>) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        let runtime = Arc::clone(&config.runtime);
        let survey = async move {
            let probe = async |address: Address| {
                let outcome = Connection::dial(&config, address.clone()).await;
                let result = outcome.as_ref().ok().map(|(_, welcome)| survey_result(welcome));
                // Fails only if the client has stopped waiting for these sessions.
                _ = sender.send((address.clone(), outcome));
                match result {
                    Some(result) => result,
                    // A node that refuses sessions may still report its cluster.
                    None => identity.ask_status(address).await.0,
                }
            };
            identity.survey_by(&|address| probe(address).boxed(), None).await;
        };
        runtime.spawn(survey.boxed());
        Self(receiver)
    }

    /// Waits for the first session, or for a failure of the dial to `picked`. Returns `None` if the
    /// survey has ended without either.
    pub(super) async fn first(&mut self, picked: &Address) -> Option<DialResult> {
        loop {
            let (address, outcome) = self.0.recv().await?;
            if outcome.is_ok() || address.has_same_host_and_port(picked) {
                return Some((address, outcome));
            }
        }
    }

    /// The session with the leader of the client's cluster, if it is open.
    pub(super) fn leader(mut self, identity: &Identity) -> Option<DialResult> {
        let is_leader = |it: &Welcome| leads(it) && identity.is_own_cluster(&it.cluster_id);
        std::iter::from_fn(|| self.0.try_recv().ok())
            .find(|(_, outcome)| outcome.as_ref().is_ok_and(|(_, welcome)| is_leader(welcome)))
    }
}

/// Whether the node that has sent this welcome message is the leader.
pub(super) fn leads(welcome: &Welcome) -> bool {
    welcome.leader_id == Some(welcome.node_id)
}

/// A removed node sends no welcome message.
fn survey_result(welcome: &Welcome) -> SurveyResult {
    let (id, members) = (welcome.cluster_id.clone(), welcome.members.len());
    SurveyResult::Cluster { id, members, is_removed: false, leads: leads(welcome) }
}
