//! A bounded log of past events, in which a busy caller does not displace the quiet ones.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::DefaultHashBuilder;
use indexmap::IndexMap;
use leasehold_types::team_of;

/// An older record is dropped first, so that callers who have left do not keep their shares.
const PROTECTED_MS: u64 = 7 * 86_400_000;

/// A record of a [`FairLog`].
pub trait LogRecord {
    /// The principal that has caused the event. Empty if it is anonymous.
    fn principal(&self) -> &str;
    /// The resource of the event.
    fn resource(&self) -> &str;
    /// The time of the event, on any one clock.
    fn time_ms(&self) -> u64;
}

/// Keeps the latest records of each caller, which is a principal or a team. A full log drops a
/// record that is older than a week, or else the oldest one of the caller with the most.
///
/// A push takes constant time, because it examines only one other caller, in turn. So the choice of
/// the record to drop can lag by one round.
#[derive(Debug)]
pub struct FairLog<T> {
    /// No queue is empty.
    queues: IndexMap<Arc<str>, CallerLog<T>, DefaultHashBuilder>,
    len: usize,
    len_max: usize,
    /// The positions of the queue that was examined last, and of the longest one that is known.
    turn: usize,
    longest: usize,
    /// The time of the latest dropped record that no queue accounts for.
    forgotten_ms: u64,
}

/// The records of one caller.
#[derive(Debug)]
pub struct CallerLog<T> {
    /// The records, oldest first.
    pub records: VecDeque<T>,
    /// The number of earlier records that were dropped.
    pub dropped: usize,
    /// The time of the latest dropped record, and the common prefix of all dropped resources.
    dropped_ms: u64,
    dropped_prefix: Vec<u8>,
}

fn caller_of(principal: &str) -> &str {
    team_of(principal).unwrap_or(principal)
}

impl<T: LogRecord> FairLog<T> {
    /// An empty log for this many records.
    pub fn new(len_max: usize) -> Self {
        Self { queues: IndexMap::default(), len: 0, len_max, turn: 0, longest: 0, forgotten_ms: 0 }
    }

    /// Adds the newest record. Drops another one if the log is full.
    pub fn push(&mut self, record: T) {
        let (caller, now_ms) = (caller_of(record.principal()), record.time_ms());
        let own = self.queues.get_index_of(caller).unwrap_or_else(|| {
            let (records, dropped_prefix) = (VecDeque::with_capacity(1), Vec::new());
            let empty = CallerLog { records, dropped: 0, dropped_ms: 0, dropped_prefix };
            self.queues.insert_full(caller.into(), empty).0
        });
        self.queues[own].records.push_back(record);
        self.turn = if self.turn + 1 < self.queues.len() { self.turn + 1 } else { 0 };
        for other in [own, self.turn] {
            if self.queues[other].records.len() > self.queues[self.longest].records.len() {
                self.longest = other;
            }
        }
        if self.len < self.len_max {
            self.len += 1;
        } else if self.queues[self.turn].records[0].time_ms() + PROTECTED_MS < now_ms {
            self.drop_oldest(self.turn);
        } else {
            self.drop_oldest(self.longest);
        }
    }

    fn drop_oldest(&mut self, position: usize) {
        let queue = &mut self.queues[position];
        let Some(oldest) = queue.records.pop_front() else { return };
        let resource = oldest.resource().as_bytes();
        if queue.dropped == 0 {
            queue.dropped_prefix = resource.into();
        } else if !resource.starts_with(&queue.dropped_prefix) {
            let common = queue.dropped_prefix.iter().zip(resource).take_while(|(a, b)| a == b);
            queue.dropped_prefix.truncate(common.count());
        }
        (queue.dropped, queue.dropped_ms) = (queue.dropped + 1, oldest.time_ms());
        let len = queue.records.len();
        if len == 0 {
            self.mark_incomplete(oldest.time_ms());
            self.queues.swap_remove_index(position);
            if self.longest == self.queues.len() {
                self.longest = if position == self.longest { 0 } else { position };
            }
        } else if queue.records.capacity() > (2 * len + 2).min(self.len_max + 1) {
            queue.records.shrink_to((len + len / 2).min(self.len_max) + 1);
        }
    }

    /// Removes all records.
    pub fn clear(&mut self) {
        *self = Self::new(self.len_max);
    }

    /// Notes that records of any resource may be missing up to this time.
    pub fn mark_incomplete(&mut self, time_ms: u64) {
        self.forgotten_ms = self.forgotten_ms.max(time_ms);
    }

    /// The time after which no record of a resource with this prefix was dropped.
    pub fn complete_after_ms(&self, prefix: &str) -> u64 {
        let may_lack = |it: &&CallerLog<T>| {
            it.dropped_prefix.iter().zip(prefix.as_bytes()).all(|(a, b)| a == b)
        };
        let dropped = self.queues.values().filter(may_lack).map(|it| it.dropped_ms);
        dropped.fold(self.forgotten_ms, u64::max)
    }

    /// All records. Only those of one caller are in order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.queues.values().flat_map(|queue| &queue.records)
    }

    /// The callers that have records.
    pub fn callers(&self) -> impl Iterator<Item = Arc<str>> {
        self.queues.keys().cloned()
    }

    /// The records of a caller.
    pub fn of(&self, caller: &str) -> Option<&CallerLog<T>> {
        self.queues.get(caller)
    }

    /// The records of this principal's caller, newest first.
    pub fn latest_mut(&mut self, principal: &str) -> impl Iterator<Item = &mut T> + use<'_, T> {
        let queue = self.queues.get_mut(caller_of(principal));
        queue.into_iter().flat_map(|queue| queue.records.iter_mut().rev())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    struct Event(u64, String, String);

    impl LogRecord for Event {
        fn principal(&self) -> &str {
            &self.1
        }

        fn resource(&self) -> &str {
            &self.2
        }

        fn time_ms(&self) -> u64 {
            self.0
        }
    }

    /// Each event has a service account of its own.
    fn event(team: &str, time_ms: u64) -> Event {
        let principal = format!("jwt:k8s:system:serviceaccount:{team}:{time_ms}");
        Event(time_ms, principal, format!("apps/{team}/{time_ms}"))
    }

    fn count(log: &FairLog<Event>, team: &str) -> usize {
        log.iter().filter(|it| it.2.starts_with(&format!("apps/{team}/"))).count()
    }

    #[test]
    fn busy_teams_share_what_the_quiet_ones_leave() {
        let mut log = FairLog::new(100);
        (1..=20).for_each(|time| log.push(event("quiet", time)));
        (21..=1_000).for_each(|time| log.push(event("busy", time)));
        assert_eq!(["quiet", "busy"].map(|team| count(&log, team)), [20, 80]);
        let complete = ["apps/quiet/", "apps/busy/7", "apps/"].map(|it| log.complete_after_ms(it));
        assert_eq!(complete, [0, 920, 920]);
        (1_001..=2_000).for_each(|time| log.push(event("later", time)));
        assert_eq!(["quiet", "busy", "later"].map(|team| count(&log, team)), [20, 40, 40]);
    }

    #[test]
    fn teams_that_have_left_lose_their_shares_after_a_week() {
        let mut log = FairLog::new(100);
        (1..=90).for_each(|time| log.push(event(&format!("preview-{time}"), time)));
        (100..300).for_each(|time| log.push(event("busy", time)));
        assert_eq!(count(&log, "busy"), 10);
        (100..600).for_each(|time| log.push(event("busy", PROTECTED_MS + time)));
        assert_eq!((count(&log, "busy"), log.callers().count()), (100, 1));
        assert_eq!(log.complete_after_ms("apps/preview-90/"), 90);
    }

    #[test]
    fn any_log_is_bounded_and_has_all_records_of_the_time_that_it_calls_complete() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (len_max, teams) = (random.usize(0..60), random.u32(1..40));
            let (mut log, mut all, mut time_ms) = (FairLog::new(len_max), Vec::new(), 0);
            for _ in 0..300 {
                time_ms += if random.u8(..100) == 0 { PROTECTED_MS } else { 1 };
                let team = random.u32(0..teams).min(random.u32(0..teams));
                all.push(event(&team.to_string(), time_ms));
                log.push(all[all.len() - 1].clone());
                assert_eq!(log.iter().count(), all.len().min(len_max), "seed {seed}");
                let room = log.queues.values().map(|it| it.records.capacity()).sum::<usize>();
                assert!(room <= 4 * len_max, "seed {seed}");
                let prefix = &all[random.usize(..all.len())].2[..random.usize(5..9)];
                let after_ms = log.complete_after_ms(prefix);
                let is_due = |it: &&Event| it.0 > after_ms && it.2.starts_with(prefix);
                assert_eq!(log.iter().filter(is_due).count(), all.iter().filter(is_due).count());
            }
        }
    }
}
