//! Answers a History call from the records.

use leasehold_api::pb::admin::v1::{self as pb, HistoryRequest};
use leasehold_limits::CallerLog;
use leasehold_types::LeaseTime;

use super::{History, Record};

/// A search yields to the scheduler after this many records, which take about 50 µs.
const RECORDS_PER_TURN: usize = 1_024;
const DAY_MS: u64 = 86_400_000;

impl History {
    /// The response fields that describe what this node's history covers. Includes no claims.
    pub(crate) fn coverage(&self, request: &HistoryRequest) -> pb::HistoryResponse {
        let view = self.view();
        let state = &view.state;
        let dropped = self.rings_for(request).map(|ring| &state.rings[ring]);
        let dropped = dropped.map(|ring| LeaseTime(ring.complete_after_ms(&request.prefix)));
        // A history that begins with a snapshot does not cover earlier events.
        let first = state.missing.front().filter(|(from, _)| from.0 == 0).map(|(_, to)| *to);
        let since_ms = view.time_of(dropped.chain(first).max().unwrap_or_default());
        let missing = state.missing.iter().map(|(from, to)| pb::Gap {
            from_ms: view.time_of(*from),
            to_ms: view.time_of(*to),
            leases_missing: true,
        });
        let gaps = view.downtimes().chain(missing);
        let gaps = gaps.map(|gap| pb::Gap { from_ms: gap.from_ms.max(since_ms), ..gap });
        let is_asked = |gap: &pb::Gap| gap.to_ms >= request.from_ms && gap.from_ms <= request.to_ms;
        let forced = state.forced.iter().filter(|forced| request.covers(&forced.resource));
        pb::HistoryResponse {
            now_ms: view.to_unix_ms(view.now_ms),
            since_ms,
            until_ms: view.time_of(state.reached.1),
            gaps: gaps.filter(|gap| gap.from_ms < gap.to_ms && is_asked(gap)).collect(),
            // Include the leaders of the previous 24 h. A lease's last renewal can be that old, and
            // the leaders since then help to explain its end.
            leaders: view.leaders().filter(|it| it.to_ms + DAY_MS >= request.from_ms).collect(),
            slow: view.slow_spans().filter(|it| it.to_ms + DAY_MS >= request.from_ms).collect(),
            forced_releases: forced.cloned().collect(),
            ..Default::default()
        }
    }

    fn rings_for(&self, request: &HistoryRequest) -> impl Iterator<Item = usize> {
        let prefixes = &self.monitor.prefixes;
        let groups = (0..prefixes.labels().count()).filter(|group| match request.exact {
            true => *group == prefixes.group_of(&request.prefix),
            false => prefixes.may_contain(*group, &request.prefix),
        });
        groups.flat_map(|group| [2 * group, 2 * group + 1])
    }

    /// Adds the ended leases whose owners `is_wanted` accepts to a response.
    pub(crate) async fn search(
        &self,
        request: &HistoryRequest,
        is_wanted: impl Fn(&str) -> bool,
        answer: &mut pb::HistoryResponse,
    ) {
        let limit = request.limit as usize;
        let mut found = [Vec::new(), Vec::new()];
        let mut left_out = None;
        let mut keep_newest = |list: &mut Vec<Record>| {
            list.sort_by_key(|record| std::cmp::Reverse((record.ended, record.token)));
            left_out = left_out.max(list.drain(limit.min(list.len())..).next().map(|it| it.ended));
        };
        let callers = self.rings_for(request).flat_map(|ring| {
            Vec::from_iter(self.state.lock().rings[ring].callers().map(|caller| (ring, caller)))
        });
        for (ring, caller) in callers.collect::<Vec<_>>() {
            if found[ring % 2].len() > 2 * limit {
                keep_newest(&mut found[ring % 2]);
            }
            // The search runs from newest to oldest, and resumes before record number `next`.
            let (mut next, mut room) = (usize::MAX, limit + 1);
            while next > 0 {
                {
                    let view = self.view();
                    let Some(CallerLog { records, dropped, .. }) =
                        view.state.rings[ring].of(&caller)
                    else {
                        break;
                    };
                    let first =
                        records.partition_point(|it| view.time_of(it.ended) < request.from_ms);
                    let end = next.saturating_sub(*dropped).min(records.len()).max(first);
                    let start = end.saturating_sub(RECORDS_PER_TURN).max(first);
                    let matches = records.range(start..end).rev().filter(|record| {
                        request.covers(record.names.resource())
                            && is_wanted(record.names.principal())
                            && view.time_of(record.granted) <= request.to_ms
                    });
                    let matches: Vec<_> = matches.take(room).cloned().collect();
                    room -= matches.len();
                    found[ring % 2].extend(matches);
                    next = if start == first || room == 0 { 0 } else { dropped + start };
                }
                tokio::task::yield_now().await;
            }
        }
        let view = self.view();
        found.iter_mut().for_each(keep_newest);
        if let Some(ended) = left_out {
            answer.more_leases = true;
            answer.since_ms = answer.since_ms.max(view.time_of(ended));
        }
        let mut found = found.concat();
        found.sort_by_key(|record| (record.granted, record.token));
        answer.claims.extend(found.iter().map(|it| it.to_wire(|at| view.time_of(at))));
    }
}
