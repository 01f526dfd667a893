//! The revisions at which each lease is known to be live or ended.

use std::collections::{BTreeMap, HashMap};

use super::History;
use super::record::{EventKind, Record, Token};

/// A revision, and the line that reports it.
pub(crate) type RevisionAndLine = (u64, usize);

/// The known revisions of one lease. Reads are not included, because S9 checks them against these
/// revisions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaseRevisions {
    /// The first and the last revision at which the lease was live.
    pub(crate) live: Option<(RevisionAndLine, RevisionAndLine)>,
    /// The revision of the grant, if an event reports it.
    pub(crate) granted: Option<RevisionAndLine>,
    /// The first revision at which the lease had ended.
    pub(crate) ended: Option<RevisionAndLine>,
}

/// The leases of one resource, in the order of their tokens.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResourceLeases {
    by_token: BTreeMap<Token, LeaseRevisions>,
    /// For each lease, in the same order: the last revision at which an earlier lease was live.
    before: Vec<Option<(RevisionAndLine, Token)>>,
}

impl ResourceLeases {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Token, LeaseWithPredecessor<'_>)> {
        let leases = self.by_token.iter().zip(&self.before);
        leases.map(|((token, revisions), before)| {
            (*token, LeaseWithPredecessor { revisions, before: *before })
        })
    }

    fn index(&mut self) {
        let mut last: Option<(RevisionAndLine, Token)> = None;
        for (token, revisions) in &self.by_token {
            self.before.push(last);
            last = last.max(revisions.live.map(|(_, last)| (last, *token)));
        }
    }
}

/// A lease, with the last revision at which an earlier lease was live.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseWithPredecessor<'a> {
    pub(crate) revisions: &'a LeaseRevisions,
    pub(crate) before: Option<(RevisionAndLine, Token)>,
}

/// Collects the known revisions of all leases, keyed by resource.
pub(crate) fn lease_revisions<'a>(
    history: &'a History,
    token_of: &HashMap<&'a str, Token>,
) -> BTreeMap<&'a str, ResourceLeases> {
    let mut all: BTreeMap<&str, ResourceLeases> = BTreeMap::new();
    for line in &history.lines {
        let Some((resource, token, revision, lease_status)) = lease_status(&line.record, token_of)
        else {
            continue;
        };
        let revisions = all.entry(resource).or_default().by_token.entry(token).or_default();
        revisions.note(lease_status, (revision, line.number));
    }
    all.values_mut().for_each(ResourceLeases::index);
    all
}

#[derive(Clone, Copy)]
enum LeaseStatus {
    Granted,
    Live,
    Ended,
    /// This call ended the lease. It used at most two revisions: one for the end and one for the
    /// next grant. So the lease was live two revisions before the response.
    EndedByCall,
}

impl LeaseRevisions {
    fn note(&mut self, lease_status: LeaseStatus, at: RevisionAndLine) {
        if let LeaseStatus::EndedByCall = lease_status {
            self.note(LeaseStatus::Live, (at.0.saturating_sub(2), at.1));
        }
        if let LeaseStatus::Ended | LeaseStatus::EndedByCall = lease_status {
            self.ended = Some(self.ended.map_or(at, |ended| ended.min(at)));
            return;
        }
        if let LeaseStatus::Granted = lease_status {
            self.granted = Some(at);
        }
        let (first, last) = self.live.unwrap_or((at, at));
        self.live = Some((first.min(at), last.max(at)));
    }
}

/// Extracts what a line shows about a lease: its resource, token, revision and status.
fn lease_status<'a>(
    record: &'a Record,
    token_of: &HashMap<&str, Token>,
) -> Option<(&'a str, Token, u64, LeaseStatus)> {
    match record {
        Record::Acquire(call) => match (call.outcome.ok(), call.outcome.refused()) {
            (Some(claim), _) => {
                Some((&call.resource, claim.token?, claim.revision?, LeaseStatus::Live))
            }
            (_, Some(no)) => {
                Some((&call.resource, no.held_token?, no.revision?, LeaseStatus::Live))
            }
            _ => None,
        },
        Record::Renew(call) => match (call.outcome.ok(), call.outcome.refused()) {
            (Some(claim), _) => {
                Some((&call.resource, claim.token?, claim.revision?, LeaseStatus::Live))
            }
            (_, Some(refused)) if refused.reason == "NOT_HOLDER" => {
                Some((&call.resource, call.token?, refused.revision?, LeaseStatus::Ended))
            }
            _ => None,
        },
        Record::Release(call) => {
            let answer = call.outcome.ok()?;
            let lease_status =
                if answer.was_held { LeaseStatus::EndedByCall } else { LeaseStatus::Ended };
            Some((&call.resource, call.token, answer.revision?, lease_status))
        }
        Record::Cancel(call) => {
            let (answer, token) = (call.outcome.ok()?, token_of.get(call.request_id.as_str()));
            let ends_lease = answer.released_token.is_some();
            let lease_status =
                if ends_lease { LeaseStatus::EndedByCall } else { LeaseStatus::Ended };
            Some((&call.resource, *token?, answer.revision?, lease_status))
        }
        Record::Event(event) => {
            let lease_status = match event.event {
                EventKind::Granted => LeaseStatus::Granted,
                EventKind::Released | EventKind::Expired => LeaseStatus::Ended,
                EventKind::Queued
                | EventKind::Disconnected
                | EventKind::Reconnected
                | EventKind::NoteSet
                | EventKind::Revoked => return None,
            };
            Some((&event.resource, event.token?, event.revision, lease_status))
        }
        _ => None,
    }
}
