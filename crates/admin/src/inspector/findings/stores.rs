//! Checks that the stores can write, belong to this cluster, and can ask it about tokens.

use leasehold_client::StoreStatus;
use leasehold_types::{
    StoreRefusal, UNBOUND_CAUSE, UNBOUND_REMEDY, UNFINISHED_RESTORE_REMEDY, command_line,
};

use super::Severity::{Degraded, Down, Warning};
use super::{Checks, group_by_value};
use crate::inspector::survey::Server;
use crate::token_lead::{TokenLead, wait_for_clock};

/// A leader advances its tokens about once a second, so a shorter lead is about to end.
const PENDING_ADVANCE_SECONDS: u64 = 2;

impl Checks<'_> {
    pub(super) fn check_stores(&mut self, pinned: &str) {
        let stores = || self.servers.iter().filter(|server| server.is_store);
        let has_writer = stores().any(|it| it.error.is_none() && it.answer.unready.is_empty());
        let impact = if has_writer { Degraded } else { Down };
        let silent = Vec::from_iter(stores().filter(|it| it.error.is_some()));
        self.report_unresponsive(impact, "the store does not respond", &silent);
        let id = if self.cluster_id.is_empty() { pinned } else { self.cluster_id };
        let cluster = if id.is_empty() { "CLUSTER" } else { id };
        let adopt = format!("`{}`", command_line("data adopt", &[cluster], ""));
        // A node that lags does not know the last token.
        let last_token = self.nodes().filter_map(|it| it.commit.clone()?.ok()?.last_token).max();
        let database = |it: &Server| Some(it.store.as_ref()?.0.as_ref().ok()?.database_id);
        let databases = stores().filter_map(|it| Some((database(it)?.to_string(), &*it.name)));
        // Never suggest adopting a second database, because each resource would have two high-water
        // marks.
        if let (2.., each) = group_by_value(databases) {
            let problem = format!("the stores do not have the same database: {each}");
            return self.add(Down, "WRONG_DATABASE", ["", &problem, "correct --store"]);
        }
        for server @ Server { name, answer, .. } in stores() {
            let Some((status, _)) = &server.store else { continue };
            if answer.has_cluster_gone_back {
                let problem = format!(
                    "the store {name} has noticed that the cluster went back to an older state, \
                     so the cluster has forgotten leases that clients may still hold"
                );
                let remedy = "fenced data is safe; check other work for overlapping holders";
                self.add(Warning, "CLUSTER_WENT_BACK", [name, &problem, remedy]);
            }
            let (severity, reason, problem, remedy) = match status {
                Ok(it) if it.is_restore_unfinished => {
                    let problem = format!(
                        "has {} keys of a restore that is running or was interrupted",
                        it.keys
                    );
                    (Down, "RESTORE_UNFINISHED", problem, UNFINISHED_RESTORE_REMEDY.into())
                }
                _ if answer.unready == StoreRefusal::Unbound.to_string() => {
                    let problem = format!("is unbound: {UNBOUND_CAUSE}");
                    (Down, "UNBOUND", problem, format!("{UNBOUND_REMEDY} {adopt}"))
                }
                Ok(it) if !id.is_empty() && !["", id].contains(&&*it.cluster_id) => {
                    let own = &it.cluster_id;
                    let remedy = format!("check --store. If {own} is lost forever, run {adopt}");
                    (
                        Down,
                        "WRONG_CLUSTER",
                        format!("belongs to cluster {own}, not to {id}"),
                        remedy,
                    )
                }
                Ok(it)
                    if let Some(last_token) = last_token
                        && is_ahead(it.last_known_token(), last_token) =>
                {
                    let token = it.last_known_token();
                    let remedy = self.remedy_for_unknown_token(it, last_token);
                    let problem =
                        format!("has seen token {token}, which the cluster has not issued");
                    (Down, "STORE_AHEAD", problem, remedy)
                }
                _ if !answer.unready.is_empty() => {
                    let remedy = "free some space on its disk, or repair the disk or the database";
                    (
                        impact,
                        "NO_WRITES",
                        format!("cannot write: {}", answer.unready),
                        remedy.into(),
                    )
                }
                Err(why) => (
                    Warning,
                    "NO_ANSWER",
                    format!("did not report its status: {why}"),
                    "raise --timeout".into(),
                ),
                // If the nodes do not serve, their own findings name the cause.
                Ok(_) if !answer.cluster_error.is_empty() && last_token.is_some() => {
                    let problem = format!("cannot ask its cluster: {}", answer.cluster_error);
                    let remedy = "check LEASEHOLD_ENDPOINTS and the credentials of the store, and \
                                  give it the permission `store` on the nodes";
                    let asks =
                        |it: &Server| it.error.is_none() && it.answer.cluster_error.is_empty();
                    let impact = if stores().any(asks) { Degraded } else { Down };
                    (impact, "CLUSTER_UNAVAILABLE", problem, remedy.into())
                }
                Ok(_) => continue,
            };
            self.add(severity, reason, [name, &format!("the store {name} {problem}"), &remedy]);
        }
    }

    fn remedy_for_unknown_token(&self, store: &StoreStatus, last_token: u64) -> String {
        let token = store.last_known_token();
        // The floors come first, because no mark can be reset to a token below them.
        let floor = store.highest_floor();
        let reset = match floor.saturating_sub(1) > last_token {
            true => "run `leasehold data lower-floor --mistyped`. If the store's config sets this \
                     floor, first correct it, and restart the store"
                .to_owned(),
            false => format!(
                "run `leasehold data reset-mark RESOURCE`. To find the resource, search the \
                 store's log for a refused request with mark={token}"
            ),
        };
        match TokenLead::of(token, last_token) {
            TokenLead::Brief { seconds } => wait_for_clock(seconds),
            TokenLead::Impossible => format!("it is too large for a real token, so {reset}"),
            TokenLead::Unexplained => format!(
                "the nodes may have been rolled back to disk snapshots, and would grant tokens \
                 twice. To recover, {}. Exception: if you are sure that the token was forged or \
                 mistyped, {reset}",
                self.rebuild_instructions(&format!(" --above {token}"))
            ),
        }
    }
}

/// Whether `token` is above the cluster's tokens, even after the pending advance.
fn is_ahead(token: u64, last_token: u64) -> bool {
    token > last_token
        && !matches!(
            TokenLead::of(token, last_token),
            TokenLead::Brief { seconds: ..=PENDING_ADVANCE_SECONDS }
        )
}
