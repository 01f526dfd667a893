//! Piggybacks the commit index on the next append.
//!
//! Whenever an entry is committed, openraft sends each follower an append without entries. Under
//! load, the next entries follow within a fraction of a millisecond and carry the same commit
//! index. The extra append costs about as much as replicating the entry. It also delays the
//! response to the client, because the leader sends the append first.
//!
//! So an append without entries waits for [`PIGGYBACK_DELAY`], and is dropped if entries follow in
//! that time. If none follow, the append is sent, and the followers apply the committed entries a
//! little later. Clients do not notice this delay, because the leader answers them without waiting
//! for the followers to apply.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use openraft::Instant;
use openraft_rt::AsyncRuntime;

use super::transport::Messages;
use crate::library::types::{AppendRequest, LogId};

/// How long an empty append is held back. This is the timer resolution.
const PIGGYBACK_DELAY: Duration = Duration::from_millis(1);

/// Drops an append without entries if another append follows within [`PIGGYBACK_DELAY`], because
/// the later append also carries the commit index. The first append, and any append that does not
/// continue the previous one, is never held back. Such an append probes the follower's log, so the
/// leader needs the response.
pub(super) fn piggyback<RT: AsyncRuntime>(
    requests: Messages<AppendRequest<RT>>,
) -> Messages<AppendRequest<RT>> {
    // The stream is fused, because it is polled again after its end if an append was held back.
    let piggyback = Piggyback { requests: requests.fuse(), end: None, held: None };
    stream::unfold(
        piggyback,
        |mut piggyback| async move { Some((piggyback.next().await?, piggyback)) },
    )
    .boxed()
}

struct Piggyback<RT: AsyncRuntime> {
    requests: stream::Fuse<Messages<AppendRequest<RT>>>,
    /// Where the follower's log ends once the follower has accepted all appends sent so far.
    end: Option<LogId>,
    /// An append without entries that is held back, and the latest time to send it.
    held: Option<(AppendRequest<RT>, RT::Instant)>,
}

impl<RT: AsyncRuntime> Piggyback<RT> {
    async fn next(&mut self) -> Option<AppendRequest<RT>> {
        loop {
            let next = match &self.held {
                None => self.requests.next().await,
                // The held append is sent after the timeout, and also when the requests end.
                Some((_, until)) => {
                    RT::timeout_at(*until, self.requests.next()).await.unwrap_or_default()
                }
            };
            let Some(request) = next else {
                return self.held.take().map(|(request, _)| request);
            };
            let held = self.held.take();
            if request.entries.is_empty() && self.end.is_some() && self.end == request.prev_log_id {
                let until =
                    held.map_or_else(|| RT::Instant::now() + PIGGYBACK_DELAY, |(_, until)| until);
                self.held = Some((request, until));
                continue;
            }
            self.end = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            return Some(request);
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_sim_runtime::SimRuntime;
    use leasehold_types::NodeId;

    use super::*;
    use crate::library::types::{Entry, Leadership, Payload, Vote};

    type Sim = SimRuntime;
    type At = <Sim as AsyncRuntime>::Instant;

    fn at(index: u64) -> LogId {
        LogId::new(Leadership::new(1), index)
    }

    /// An append of this many entries after index `behind`, with the commit index `committed`.
    fn append(behind: u64, entries: u64, committed: u64) -> AppendRequest<Sim> {
        let entry = |index| Entry { log_id: at(index), payload: Payload::Blank };
        AppendRequest {
            vote: Vote::new_committed(1, NodeId(1)),
            prev_log_id: Some(at(behind)),
            entries: (behind + 1..=behind + entries).map(entry).collect(),
            leader_commit: Some(at(committed)),
        }
    }

    /// Sends each request at its time in microseconds. Returns the time at which each request is
    /// let through, its number of entries, and its commit index.
    fn run_piggyback(requests: Vec<(u64, AppendRequest<Sim>)>) -> Vec<(u128, usize, u64)> {
        Sim::with_seed(1).block_on(async {
            let began = At::now();
            // Like openraft's stream, this one panics if it is polled after its end.
            let requests = stream::unfold(requests.into_iter(), move |mut rest| async move {
                let (micros, request) = rest.next()?;
                Sim::sleep_until(began + Duration::from_micros(micros)).await;
                Some((request, rest))
            });
            let summarise = |request: AppendRequest<Sim>| {
                let committed = request.leader_commit.map_or(0, |at| at.index);
                (began.elapsed().as_micros(), request.entries.len(), committed)
            };
            piggyback::<Sim>(requests.boxed()).map(summarise).collect().await
        })
    }

    #[test]
    fn the_commit_index_is_piggybacked_on_entries_that_arrive_within_the_delay() {
        let through = run_piggyback(vec![
            (0, append(0, 1, 0)),
            (300, append(1, 0, 1)),
            (500, append(1, 1, 1)),
            (900, append(2, 0, 2)),
            (1_000, append(2, 3, 2)),
        ]);
        assert_eq!(through, [(0, 1, 0), (500, 1, 1), (1_000, 3, 2)]);
    }

    #[test]
    fn the_commit_index_is_sent_alone_if_no_entries_arrive_within_the_delay() {
        let through = run_piggyback(vec![
            (0, append(0, 3, 0)),
            (300, append(3, 0, 1)),
            (1_200, append(3, 0, 3)),
            (9_000, append(3, 1, 3)),
        ]);
        assert_eq!(through, [(0, 3, 0), (1_300, 0, 3), (9_000, 1, 3)]);
    }

    #[test]
    fn a_pending_commit_index_is_flushed_when_the_append_stream_ends() {
        let through = run_piggyback(vec![(0, append(0, 1, 0)), (300, append(1, 0, 1))]);
        assert_eq!(through, [(0, 1, 0), (300, 0, 1)]);
    }

    #[test]
    fn a_replication_probe_is_never_delayed() {
        let through = run_piggyback(vec![
            (0, append(5, 0, 5)),
            (100, append(3, 0, 5)),
            (200, append(3, 2, 5)),
        ]);
        assert_eq!(through, [(0, 0, 5), (100, 0, 5), (200, 2, 5)]);
    }
}
