//! Merges the histories of the servers.
//!
//! Lease records come from the node that covers most of the requested period. Leader records come
//! from all nodes, because one node cannot distinguish a leaderless cluster from its own broken
//! link.

use std::time::{Duration, UNIX_EPOCH};

use leasehold_api::kind_from_response;
use leasehold_api::pb::admin::v1::diagnostics_service_client::DiagnosticsServiceClient;
use leasehold_api::pb::admin::v1::{self as pb, ClaimState, HistoryRequest, HistoryResponse};
use leasehold_client::internal::unreadable;
use leasehold_types::BadField;
use serde::Serialize;

use super::Inspector;
use super::survey::{Server, cluster_conflict};
use crate::error::Error;
use crate::handle::format_duration;
use crate::node::straggler_wait;
use crate::unreachable::timeout_error;

/// A history response with names and notes of maximum length is about 5 MB.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Nodes whose reported times differ by more than this have clock skew.
const CLOCK_SKEW_MAX_MS: u64 = 5_000;
/// The maximum delay between a leader's first grant and the recording of its term.
const TERM_DETECTION_MS: u64 = 50;
/// How long the nodes usually take to notice that they have no leader.
const OUTAGE_DETECTION_MS: u64 = 2_000;
/// A node counts as lagging if its last log entry is this much older than another node's.
const LAG_THRESHOLD_MS: u64 = 2_000;

/// The resources and the time range of a history request.
pub type HistoryQuery = HistoryRequest;

/// The lease history. All times are unix milliseconds by the clock of `source`.
#[derive(Clone, Debug, Default, Serialize)]
#[expect(missing_docs, reason = "the message HistoryResponse explains the other fields")]
pub struct History {
    /// The node that the claims come from.
    pub source: String,
    pub now_ms: u64,
    pub since_ms: u64,
    /// Whether any node currently knows a leader. If false, the live claims may be out of date.
    pub has_leader: bool,
    pub gaps: Vec<pb::Gap>,
    /// The leaders, oldest first. A leaderless period has an empty name. Periods that no node
    /// remembers are omitted.
    pub leaders: Vec<pb::LeaderSpan>,
    pub resources: Vec<pb::ResourceSummary>,
    pub more_resources: bool,
    pub totals: Vec<pb::PrefixTotals>,
    pub is_scan_truncated: bool,
    pub claims: Vec<ClaimRecord>,
    pub more_leases: bool,
    /// The stale tokens that the stores have refused, oldest first.
    pub refusals: Vec<pb::StaleRefusal>,
    /// The time from which `refusals` is complete. `None` if no store responds.
    pub refusals_since_ms: Option<u64>,
    /// The nodes that did not respond, whose records are therefore missing.
    pub silent_nodes: Vec<String>,
    /// Additional remarks for the user.
    pub notes: Vec<String>,
}

/// A live claim, or a lease that has ended.
#[derive(Clone, Debug, Default, Serialize)]
#[expect(missing_docs, reason = "the message ClaimRecord explains the other fields")]
pub struct ClaimRecord {
    pub resource: String,
    pub holder: String,
    pub principal: String,
    pub token: u64,
    /// "exclusive", "shared" or "slot".
    pub kind: &'static str,
    pub slot: Option<u32>,
    pub slots: u32,
    /// "waiting", "held", "lock_delay", "released", "abandoned", "expired", "revoked" or "forced". A revoked
    /// lease is "held" until it ends.
    pub state: String,
    pub since_ms: u64,
    pub renewed_ms: u64,
    pub end_ms: u64,
    pub ttl_ms: u64,
    pub lock_delay_ms: u64,
    pub note: String,
    /// Why a lease has ended, if `state` alone does not explain it.
    pub explanation: String,
}

/// A unix time in milliseconds as `2026-12-28 03:12:45 UTC`.
pub fn utc(time_ms: u64) -> String {
    // RFC 3339 cannot represent years after 9999.
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(253_402_300_799_000));
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', " UTC")
}

/// Formats a unix time in milliseconds as in RFC 3339, such as `2026-12-28T03:12:45.120Z`.
pub fn rfc3339(time_ms: u64) -> String {
    format!("{}.{:03}Z", utc(time_ms)[..19].replace(' ', "T"), time_ms % 1_000)
}

/// Formats milliseconds as `385ms`, or as `1m 13s` for two seconds or more.
pub fn rounded(ms: u64) -> String {
    format_duration(Duration::from_millis(if ms < 2_000 { ms } else { (ms + 500) / 1_000 * 1_000 }))
}

impl Inspector {
    /// Reads the history. Needs the `inspect` permission, and one node that responds.
    pub async fn history(&self, query: HistoryQuery) -> Result<History, Error> {
        query.clone().checked()?;
        let mut servers = self.known.lock().clone();
        if servers.is_empty() {
            servers = self.find_servers(straggler_wait(self.admin.timeout() / 10)).await;
        }
        cluster_conflict(&servers, &self.admin.config.cluster_id).map_or(Ok(()), Err)?;
        let brief = HistoryRequest { limit: 0, ..query.clone() };
        let calls = Vec::from_iter(servers.iter().map(|it| self.fetch_history(it, brief.clone())));
        let answers = self.gather(calls, |it| it.as_ref().is_ok_and(|it| !it.is_store)).await;
        let mut all = Vec::new();
        for (server, answer) in servers.iter().cloned().zip(answers) {
            let answer = answer.unwrap_or_else(|| Err(timeout_error(&server.address)));
            all.push((server, answer));
        }
        let answers = all.iter().filter_map(|(server, it)| Some((server, it.as_ref().ok()?)));
        let (stores, mut nodes): (Vec<_>, Vec<_>) =
            answers.partition(|(server, _)| server.is_store);
        drop_skewed_clocks(&mut nodes, self.admin.config.clock.wall_clock_ms());
        let errors = || all.iter().filter_map(|(server, it)| Some((server, it.as_ref().err()?)));
        let Some(source) = best_node(&nodes, &query) else {
            let of_nodes = || errors().filter(|(server, _)| !server.is_store).map(|it| it.1);
            let denial = of_nodes().find(|error| error.is_denial()).cloned();
            let outage = self.summarise(&servers).findings.into_iter().next();
            let outage = outage.filter(|_| servers.iter().all(|server| server.node.is_none()));
            let why = outage.map_or("no lease node responds".into(), |found| found.to_string());
            return Err(denial.unwrap_or(Error::NoAnswer(why)));
        };
        let whole = self.fetch_history(source, query.clone()).await?;

        let now_ms =
            nodes.iter().find(|(it, _)| std::ptr::eq(*it, source)).map_or(0, |(_, it)| it.now_ms);
        // Convert times to the source node's clock, because the servers' clocks can differ.
        let shifted =
            |of: &HistoryResponse, time_ms: u64| (time_ms + now_ms).saturating_sub(of.now_ms);
        let spans = nodes.iter().map(|(_, node)| {
            let shift = |span: &pb::LeaderSpan| pb::LeaderSpan {
                from_ms: shifted(node, span.from_ms),
                to_ms: if span.to_ms < node.now_ms {
                    shifted(node, span.to_ms)
                } else {
                    whole.now_ms
                },
                ..span.clone()
            };
            node.leaders.iter().map(shift).collect()
        });
        let leaders = merge_leaders(&spans.collect::<Vec<_>>(), whole.now_ms);
        let refusals = stores.iter().flat_map(|(_, store)| {
            let shift = move |it: &pb::StaleRefusal| pb::StaleRefusal {
                time_ms: shifted(store, it.time_ms),
                ..it.clone()
            };
            store.refusals.iter().map(shift)
        });
        let mut refusals: Vec<_> = refusals.collect();
        refusals.sort_by_key(|refusal| refusal.time_ms);
        let forced: Vec<_> = nodes.iter().flat_map(|(_, node)| &node.forced_releases).collect();
        let claims = whole
            .claims
            .into_iter()
            .map(|claim| explain_claim(claim, &leaders, &whole.slow, &forced));
        let silent = errors().filter(|(server, _)| server.is_store);
        let silent = silent.map(|(it, why)| {
            format!("The store {} did not report its refused writes: {why}.", it.name)
        });
        let unasked =
            self.stores.is_empty().then(|| "Pass --store to see refused writes.".to_owned());
        Ok(History {
            source: source.name.clone(),
            now_ms: whole.now_ms,
            since_ms: whole.since_ms,
            has_leader: leaders.iter().any(|it| it.to_ms == whole.now_ms && !it.name.is_empty()),
            gaps: whole.gaps,
            resources: whole.resources,
            more_resources: whole.more_resources,
            totals: whole.totals,
            is_scan_truncated: whole.is_scan_truncated,
            claims: claims.collect::<Result<_, _>>().map_err(unreadable)?,
            more_leases: whole.more_leases,
            refusals,
            refusals_since_ms: stores.iter().map(|(_, it)| shifted(it, it.since_ms)).max(),
            silent_nodes: errors()
                .filter(|it| !it.0.is_store)
                .map(|it| it.0.name.clone())
                .collect(),
            notes: silent.chain(unasked).collect(),
            leaders: leaders.into_iter().filter(|span| span.to_ms >= query.from_ms).collect(),
        })
    }

    async fn fetch_history(
        &self,
        server: &Server,
        query: HistoryQuery,
    ) -> Result<HistoryResponse, Error> {
        // The address of an unresponsive member may now belong to another node.
        let is_unfit = |error: &Error| server.node_id.is_some() || *error == Error::WrongService;
        if server.error.as_ref().is_some_and(is_unfit) {
            return Err(Error::NoAnswer(server.failure_reason()));
        }
        let channel =
            server.channel.clone().map_or_else(|| self.admin.channel(&server.address), Ok);
        let service = DiagnosticsServiceClient::new(channel?);
        self.call(server, service.max_decoding_message_size(MESSAGE_BYTES_MAX).history(query)).await
    }
}

/// Drops the nodes whose wall clock is far from the median of all nodes and this machine.
fn drop_skewed_clocks(nodes: &mut Vec<(&Server, &HistoryResponse)>, own_ms: u64) {
    let mut times = Vec::from_iter(nodes.iter().map(|(_, node)| node.now_ms).chain([own_ms]));
    times.sort_unstable();
    let error_ms = |node: &HistoryResponse| node.now_ms.abs_diff(times[times.len() / 2]);
    let least_ms = nodes.iter().map(|(_, node)| error_ms(node)).min().unwrap_or(0);
    nodes.retain(|(_, node)| error_ms(node) <= least_ms + CLOCK_SKEW_MAX_MS);
}

/// Picks the node that covers most of the requested period. Ties go to the node that knew a leader
/// for longest, because a node that catches up can only estimate times. Remaining ties go to a
/// follower, because the leader is busier.
fn best_node<'a>(
    nodes: &[(&'a Server, &HistoryResponse)],
    query: &HistoryQuery,
) -> Option<&'a Server> {
    let asked = (query.from_ms, if query.to_ms == 0 { u64::MAX } else { query.to_ms });
    let idle_ms = |it: &HistoryResponse| it.now_ms.saturating_sub(it.until_ms);
    let seen_ms = |node: &HistoryResponse| -> u64 {
        let known = node.leaders.iter().filter(|span| !span.name.is_empty());
        known.map(|span| overlap_ms((span.from_ms, span.to_ms), asked)).sum()
    };
    // An uninitialised node has never seen a leader.
    let members = || nodes.iter().map(|(_, node)| *node).filter(|node| !node.leaders.is_empty());
    let (least_idle_ms, most_seen_ms) =
        (members().map(idle_ms).min(), members().map(seen_ms).max());
    let rank = |(server, node): &&(&Server, &HistoryResponse)| {
        let is_behind = idle_ms(node) > least_idle_ms.unwrap_or(0) + LAG_THRESHOLD_MS
            && node.until_ms < asked.1;
        let missing = node.gaps.iter().filter(|gap| gap.leases_missing);
        let missing = missing.map(|gap| (gap.from_ms, gap.to_ms)).chain([(0, node.since_ms)]);
        let missing_ms: u64 = missing.map(|gap| overlap_ms(gap, asked)).sum();
        let unseen_ms = most_seen_ms.unwrap_or(0) - seen_ms(node);
        let leads = node.leaders.last().is_some_and(|span| span.name == server.name);
        (node.leaders.is_empty(), is_behind, missing_ms / 10_000, unseen_ms / 1_000, leads)
    };
    nodes.iter().min_by_key(rank).map(|(server, _)| *server)
}

fn overlap_ms(one: (u64, u64), other: (u64, u64)) -> u64 {
    one.1.min(other.1).saturating_sub(one.0.max(other.0))
}

/// Merges the leader spans of several nodes. The cluster had a leader if any node knew one. A later
/// term ends the span of an earlier one, because a partitioned node learns of the new term late.
fn merge_leaders(nodes: &[Vec<pb::LeaderSpan>], now_ms: u64) -> Vec<pb::LeaderSpan> {
    let mut spans = nodes.concat();
    spans.retain(|span| !span.name.is_empty());
    spans.sort_by_key(|span| span.from_ms);
    let none = |from_ms, to_ms| pb::LeaderSpan { from_ms, to_ms, ..Default::default() };
    let mut merged: Vec<pb::LeaderSpan> = Vec::new();
    for span in spans {
        match merged.last_mut() {
            Some(last) if last.term > span.term => continue,
            Some(last) if last.to_ms < span.from_ms => {
                let hole = none(last.to_ms, span.from_ms);
                merged.push(hole);
            }
            Some(last) if last.term == span.term => {
                last.to_ms = last.to_ms.max(span.to_ms);
                continue;
            }
            Some(last) => last.to_ms = span.from_ms,
            None => {}
        }
        merged.push(span);
    }
    let last_ms = merged.last().map(|span| span.to_ms).filter(|to_ms| *to_ms < now_ms);
    merged.extend(last_ms.map(|from_ms| none(from_ms, now_ms)));
    // A period counts as leaderless only if one node's history covers all of it.
    let remembers = |node: &[pb::LeaderSpan], time: (u64, u64)| {
        let mut forgotten = node.iter().filter(|span| span.name.is_empty());
        node.first().is_some_and(|first| first.from_ms <= time.0)
            && !forgotten.any(|span| overlap_ms((span.from_ms, span.to_ms), time) > 0)
    };
    merged.retain(|span| {
        !span.name.is_empty() || nodes.iter().any(|it| remembers(it, (span.from_ms, span.to_ms)))
    });
    merged
}

/// Describes an outage or slowdown that may have caused the loss of a lease. A holder renews after
/// a third of its ttl, and must have the response before expiry.
fn describe_disruption(
    claim: &pb::ClaimRecord,
    leaders: &[pb::LeaderSpan],
    slow: &[pb::SlowSpan],
) -> Option<String> {
    // Start one ttl before the last renewal, because that renewal may have been committed after the
    // holder had given up.
    let last = (claim.renewed_ms.saturating_sub(claim.ttl_ms).max(claim.since_ms), claim.end_ms);
    let part_ms = |span: &pb::LeaderSpan| overlap_ms((span.from_ms, span.to_ms), last);
    // A later outage is not the cause, because the holder had already missed its renewal.
    let missed_ms = claim.renewed_ms + claim.ttl_ms / 3 + OUTAGE_DETECTION_MS.max(claim.ttl_ms / 3);
    let holes = leaders.iter().filter(|span| span.name.is_empty() && span.from_ms < missed_ms);
    let leaderless_ms: u64 = holes.map(part_ms).sum();
    let slow = slow.iter().filter(|it| overlap_ms((it.from_ms, it.to_ms), last) > 0);
    let latency_ms = slow.map(|it| it.latency_ms).max().filter(|ms| *ms > claim.ttl_ms / 10);
    if leaders.iter().map(part_ms).sum::<u64>() + TERM_DETECTION_MS < last.1.saturating_sub(last.0)
    {
        Some("may have been down; all reachable nodes have crashed since the grant".to_owned())
    } else if leaderless_ms > claim.ttl_ms / 3 {
        Some(format!("had no leader for {}", rounded(leaderless_ms)))
    } else {
        latency_ms.map(|ms| format!("was slow, with fsyncs and round trips of {}", rounded(ms)))
    }
}

fn explain_claim(
    claim: pb::ClaimRecord,
    leaders: &[pb::LeaderSpan],
    slow: &[pb::SlowSpan],
    forced: &[&pb::ForcedRelease],
) -> Result<ClaimRecord, BadField> {
    let (state, ttl) = (claim.state(), format_duration(Duration::from_millis(claim.ttl_ms)));
    let (was_renewed, unrenewed_ms) =
        (claim.renewed_ms > claim.since_ms, claim.end_ms.saturating_sub(claim.renewed_ms));
    // A lease that was never renewed does not count as late, because its holder may release it at
    // any time.
    let silence_ms = claim.late_renewal_ms.max(if was_renewed { unrenewed_ms } else { 0 });
    let lost = format!("The holder may have lost the lease (ttl {ttl}), because");
    let acts = |is_revocation: bool| {
        let own = forced.iter().filter(|it| it.token == claim.token);
        own.filter(move |it| it.is_revocation == is_revocation).map(|it| {
            (Some(&*it.principal).filter(|it| !["", "anonymous"].contains(it)), &it.reason)
        })
    };
    let revocation = acts(true).next();
    let mut acts = acts(false).map(|(principal, reason)| match principal {
        None => ("An operator".to_owned(), reason),
        Some(principal) => (format!("An operator ({principal})"), reason),
    });
    let is_revoked = claim.is_revoked && state != ClaimState::Forced;
    let mut explanation = match (state, describe_disruption(&claim, leaders, slow)) {
        _ if is_revoked => {
            let end = match state {
                ClaimState::Released | ClaimState::Abandoned => "Its holder released it",
                ClaimState::Expired => "It ended at its deadline",
                _ => "It is no longer renewed",
            };
            // The revocation can be from an operator or from a store.
            match revocation {
                Some((Some(by), reason)) => format!("{end}. It was revoked by {by}: {reason}"),
                Some((None, reason)) => format!("{end}. It was revoked: {reason}"),
                None => format!("{end}. It was revoked. The log of a node has the reason."),
            }
        }
        (ClaimState::Expired, trouble) => {
            let silence = match was_renewed {
                true => format!("No renewal arrived after {}", &utc(claim.renewed_ms)[11..19]),
                false => "The holder never renewed it".to_owned(),
            };
            let healthy = "was working, so the holder was paused, dead or disconnected";
            format!("{silence} (ttl {ttl}). The cluster {}.", trouble.as_deref().unwrap_or(healthy))
        }
        // The leader history must cover the end of the lease. Otherwise, after a crash, every
        // earlier lease would be reported as possibly lost.
        (ClaimState::Released | ClaimState::Abandoned, Some(trouble))
            if leaders.iter().any(|it| (it.from_ms + 1..=it.to_ms).contains(&claim.end_ms)) =>
        {
            format!("{lost} the cluster {trouble}.")
        }
        (ClaimState::Released | ClaimState::Abandoned, _) if silence_ms > claim.ttl_ms * 2 / 3 => {
            format!("{lost} no renewal arrived for {}.", rounded(silence_ms))
        }
        (ClaimState::Abandoned, _) => {
            "The holder ended it before its work had finished.".to_owned()
        }
        (ClaimState::Waiting, _) if claim.is_disconnected => {
            "Its client has disconnected, so grants skip it until the client is back.".to_owned()
        }
        (ClaimState::Forced, _) => match acts.next() {
            Some((operator, reason)) => format!("{operator} ended it: {reason}"),
            None => "An operator ended it. The log of a node has the reason.".to_owned(),
        },
        _ => String::new(),
    };
    if let Some((operator, reason)) = acts.next().filter(|_| claim.lock_delay_ms > 0) {
        let sentence = format!("{explanation} {operator} ended its lock-delay early: {reason}");
        explanation = sentence.trim_start().to_owned();
    }
    Ok(ClaimRecord {
        kind: kind_from_response(claim.kind, claim.slots)?.name(),
        state: match is_revoked && state != ClaimState::Held {
            true => "revoked".to_owned(),
            false => state.as_str_name().trim_start_matches("CLAIM_STATE_").to_lowercase(),
        },
        resource: claim.resource,
        holder: claim.holder,
        principal: claim.principal,
        token: claim.token,
        slot: claim.slot,
        slots: claim.slots,
        since_ms: claim.since_ms,
        renewed_ms: claim.renewed_ms,
        end_ms: claim.end_ms,
        ttl_ms: claim.ttl_ms,
        lock_delay_ms: claim.lock_delay_ms,
        note: claim.note,
        explanation,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name, the term, the start and the end.
    type Span = (&'static str, u64, u64, u64);

    fn spans(spans: &[Span]) -> Vec<pb::LeaderSpan> {
        let span = |&(name, term, from_ms, to_ms): &Span| pb::LeaderSpan {
            name: name.to_owned(),
            term,
            from_ms,
            to_ms,
        };
        spans.iter().map(span).collect()
    }

    fn merged(nodes: &[&[Span]]) -> Vec<pb::LeaderSpan> {
        merge_leaders(&Vec::from_iter(nodes.iter().map(|node| spans(node))), 100)
    }

    #[test]
    fn a_partitioned_node_does_not_create_a_leaderless_period() {
        let merged = merged(&[&[("a", 1, 0, 20), ("a", 1, 80, 100)], &[("a", 1, 1, 100)]]);
        assert_eq!(merged, spans(&[("a", 1, 0, 100)]));
    }

    #[test]
    fn a_new_term_ends_the_previous_leadership_period_and_gaps_are_leaderless() {
        let others = [("b", 2, 30, 50), ("c", 3, 60, 70)];
        let merged = merged(&[&[("a", 1, 0, 90)], &[("a", 1, 40, 45)], &others]);
        let expected = [("a", 1, 0, 30), others[0], ("", 0, 50, 60), others[1], ("", 0, 70, 100)];
        assert_eq!(merged, spans(&expected));
    }

    #[test]
    fn a_period_without_history_data_is_not_reported_as_leaderless() {
        let (before, after) = (("a", 1, 0, 20), ("a", 2, 80, 100));
        let crashed = [before, ("", 0, 21, 79), after];
        assert_eq!(merged(&[&crashed, &[after]]), spans(&[before, after]));
        let expected = [before, ("", 0, 20, 80), after];
        assert_eq!(merged(&[&crashed, &[before, after]]), spans(&expected));
    }
}
