//! Rate-limits the appends to a follower outside the fastest quorum.
//!
//! An entry is committed when the fastest majority has synced it. Each append to another follower
//! still costs a message and an fsync. So such a follower gets its entries in larger batches, at
//! most one per [`INTERVAL`]. This is a mild form of thrifty replication (Moraru et al., "There Is
//! More Consensus in Egalitarian Parliaments", SOSP 2013).
//!
//! If a follower in the fastest quorum stalls, the paced follower completes the majority one
//! interval later, and its pacing stops. Entries that arrive more than one interval apart are never
//! delayed. A follower whose latency exceeds the interval is not paced, because its batches are
//! already large.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use leasehold_api::pb::peer::v1 as pb;
use leasehold_api::pb::peer::v1::append_reply::Outcome;
use leasehold_host::requeue;
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::transport::{Messages, Replies};
use crate::library::types::AppendRequest;

/// The pacing interval. A longer interval would save little, and would delay commits more when a
/// follower in the fastest quorum stalls.
const INTERVAL: Duration = Duration::from_millis(5);

/// The state of one stream of appends.
#[derive(Debug)]
pub(super) struct Pacer<I> {
    last: Mutex<LastAppend<I>>,
    /// Notified when pacing stops.
    unpaced: Notify,
}

#[derive(Debug)]
struct LastAppend<I> {
    sent_at: I,
    /// The index after the last entry of the append.
    end: u64,
    is_paced: bool,
}

impl<I: Instant> Pacer<I> {
    pub(super) fn new() -> Self {
        let last = LastAppend { sent_at: I::now(), end: 0, is_paced: false };
        Self { last: Mutex::new(last), unpaced: Notify::new() }
    }

    /// Records that the follower has synced the entries before `end`. The entries before
    /// `committed` were committed without this follower.
    pub(super) fn acknowledged(&self, end: u64, committed: u64) {
        let mut last = self.last.lock();
        let is_paced = end <= committed && end == last.end && last.sent_at.elapsed() < INTERVAL;
        if std::mem::replace(&mut last.is_paced, is_paced) && !is_paced {
            self.unpaced.notify_one();
        }
    }

    /// The earliest time for the next append. `None` if it can be sent now.
    fn next_append_at(&self) -> Option<I> {
        let last = self.last.lock();
        Some(last.sent_at + INTERVAL).filter(|at| last.is_paced && *at > I::now())
    }
}

/// Polls for the next request only when the pacer allows it. Openraft builds each request lazily,
/// from all entries available by then.
pub(super) fn pace<RT: AsyncRuntime>(
    requests: Messages<AppendRequest<RT>>,
    pacer: Arc<Pacer<RT::Instant>>,
) -> Messages<AppendRequest<RT>> {
    stream::unfold((requests, pacer), |(mut requests, pacer)| async move {
        while let Some(at) = pacer.next_append_at() {
            let _timed_out = RT::timeout_at(at, pacer.unpaced.notified()).await;
        }
        let request = requests.next().await?;
        if let Some(entry) = request.entries.last() {
            let mut last = pacer.last.lock();
            (last.sent_at, last.end) = (RT::Instant::now(), entry.log_id.index + 1);
        }
        Some((request, (requests, pacer)))
    })
    .boxed()
}

/// Yields to the scheduler if another follower has already acknowledged the same entry, so that
/// openraft can commit on the first acknowledgement. Otherwise two followers that reply together
/// would both count as part of the fastest quorum.
pub(super) fn yield_before_duplicate(
    replies: Replies<pb::AppendReply>,
    acknowledged_max: Arc<AtomicU64>,
) -> Replies<pb::AppendReply> {
    let replies = replies.then(move |reply| {
        let index = match reply.as_ref().map(|reply| &reply.outcome) {
            Ok(Some(Outcome::Matched(pb::Matched { log_id: Some(last) }))) => Some(last.index),
            _ => None,
        };
        let is_second = index.is_some_and(|it| acknowledged_max.fetch_max(it, Relaxed) >= it);
        async move {
            if is_second {
                requeue().await;
            }
            reply
        }
    });
    replies.boxed()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use leasehold_sim_runtime::SimRuntime as Sim;
    use leasehold_types::NodeId;

    use super::*;
    use crate::library::types::{Entry, Leadership, LogId, Payload, Vote};

    /// Sends entry 9, and gets an acknowledgement after `took`. Returns the time at which the next
    /// append may be sent.
    fn next_append(was_paced: bool, took: Duration, acknowledged: u64, committed: u64) -> Duration {
        Sim::with_seed(1).block_on(async move {
            let append = || AppendRequest::<Sim> {
                vote: Vote::new_committed(1, NodeId(1)),
                prev_log_id: None,
                entries: vec![Entry {
                    log_id: LogId::new(Leadership::new(1), 9),
                    payload: Payload::Blank,
                }],
                leader_commit: None,
            };
            let (pacer, began) = (Arc::new(Pacer::new()), <Sim as AsyncRuntime>::Instant::now());
            let mut requests = pace::<Sim>(stream::repeat_with(append).boxed(), pacer.clone());
            requests.next().await;
            pacer.last.lock().is_paced = was_paced;
            let acknowledge = async {
                Sim::sleep(took).await;
                pacer.acknowledged(acknowledged, committed);
            };
            let next = async {
                if !was_paced {
                    Sim::sleep(took).await;
                }
                requests.next().await;
                began.elapsed()
            };
            futures_util::future::join(acknowledge, next).await.1
        })
    }

    #[test]
    fn pacer_yields_to_the_scheduler_only_before_a_duplicate_ack() {
        let acknowledged_max = Arc::default();
        let is_at_once = [9, 9, 8, 10].map(|index| {
            let matched = pb::Matched { log_id: Some(pb::LogId { term: 1, index }) };
            let reply = pb::AppendReply { outcome: Some(Outcome::Matched(matched)), reached: 0 };
            let mut replies = yield_before_duplicate(
                stream::iter([Ok(reply)]).boxed(),
                Arc::clone(&acknowledged_max),
            );
            let mut poll = || replies.next().now_or_never().flatten().is_some();
            let is_at_once = poll();
            assert!(is_at_once || poll());
            is_at_once
        });
        assert_eq!(is_at_once, [true, false, false, true]);
    }

    #[test]
    fn appends_are_delayed_only_for_a_fast_up_to_date_follower_not_needed_for_the_quorum() {
        let quick = INTERVAL / 10;
        for was_paced in [false, true] {
            assert_eq!(next_append(was_paced, quick, 10, 10), INTERVAL);
            assert_eq!(next_append(was_paced, quick, 10, 9), quick, "it was needed");
            assert_eq!(next_append(was_paced, quick, 9, 10), quick, "it lags behind");
        }
        assert_eq!(next_append(false, 2 * INTERVAL, 10, 10), 2 * INTERVAL, "it is slow");
    }
}
