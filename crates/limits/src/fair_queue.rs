//! A bounded queue with round-robin order: callers take turns, and so do the
//! connections of each caller.
//!
//! One turn serves [`TURN_BYTES`] of one connection. So the wait of a request depends on the number
//! of other connections and callers, not on how much they have sent.
//!
//! One caller can fill at most half of the queue. If a new job does not fit, the queue evicts the
//! newest job of the connection with the most queued bytes. It does so only if that connection has
//! more queued bytes than the sender of the new job would have with it. Different callers are
//! compared by their total bytes. So a flooding client loses only its own requests.
//!
//! Out of scope: priorities (use several queues) and timeouts.

use std::collections::VecDeque;

use hashbrown::HashMap;
use leasehold_types::{Caller, Fault, Source};
use slab::Slab;

use crate::limit::Limit;

/// The round-robin quantum: how many bytes are served from one connection at a time.
pub const TURN_BYTES: usize = 4 << 10;

/// While there are at most this many callers, a caller without jobs keeps its map entry. This saves
/// one allocation per job for a client that sends one job at a time.
const IDLE_CALLERS_MAX: usize = 64;

/// The number and total size of the jobs of a connection, a caller or the whole queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    jobs: usize,
    bytes: usize,
}

impl Usage {
    fn add(&mut self, bytes: usize) {
        self.jobs += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: usize) {
        self.jobs -= 1;
        self.bytes -= bytes;
    }

    /// The limit that another job of `more` bytes would exceed.
    fn exceeds(self, more: usize, jobs: Limit, bytes: Limit) -> Option<Limit> {
        match self.jobs >= jobs.value {
            true => Some(jobs),
            false => (self.bytes + more > bytes.value).then_some(bytes),
        }
    }
}

/// A job in the queue, linked to its neighbours of the same connection.
#[derive(Debug)]
struct Node<T> {
    job: T,
    bytes: usize,
    previous: Option<usize>,
    next: Option<usize>,
}

/// The jobs of one connection, oldest first.
#[derive(Clone, Copy, Debug)]
struct List {
    first: usize,
    last: usize,
    used: Usage,
}

#[derive(Debug, Default)]
struct Connections {
    /// Connections with jobs; the first has the next turn.
    order: VecDeque<u64>,
    used: Usage,
}

/// A bounded queue that serves callers round-robin, and also the connections of each caller.
#[derive(Debug)]
pub struct FairQueue<T> {
    nodes: Slab<Node<T>>,
    lists: HashMap<Source, List>,
    callers: HashMap<Caller, Connections>,
    /// Callers with jobs; the first has the next turn.
    order: VecDeque<Caller>,
    /// Bytes that were served in the current turn.
    served: usize,
    used: Usage,
    jobs_max: Limit,
    bytes_max: Limit,
}

impl<T> FairQueue<T> {
    /// An empty queue with limits for the number of jobs and for their total bytes.
    pub fn new(jobs_max: Limit, bytes_max: Limit) -> Self {
        Self {
            nodes: Slab::new(),
            lists: HashMap::new(),
            callers: HashMap::new(),
            order: VecDeque::new(),
            served: 0,
            used: Usage::default(),
            jobs_max,
            bytes_max,
        }
    }

    /// The number of jobs in the queue.
    pub fn len(&self) -> usize {
        self.used.jobs
    }

    /// Whether nothing is in the queue.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The limit that another job would exceed. Also returns the caller if it is a per-caller
    /// limit.
    fn exceeded(&self, caller: Caller, bytes: usize) -> Option<(Limit, Option<Caller>)> {
        let own = self.callers.get(&caller).map_or(Usage::default(), |caller| caller.used);
        match own.exceeds(bytes, self.jobs_max.share(), self.bytes_max.share()) {
            Some(share) => Some((share, Some(caller))),
            None => Some((self.used.exceeds(bytes, self.jobs_max, self.bytes_max)?, None)),
        }
    }

    /// Whether all queued jobs come from one connection.
    pub fn has_single_source(&self) -> bool {
        self.lists.len() == 1
    }

    /// Appends a job to its connection's queue. Evicted jobs are passed to `displaced`, each with
    /// the error for its client.
    ///
    /// # Errors
    /// The job itself and [`Fault::QueueFull`], if there is no room for it.
    pub fn push(
        &mut self,
        source: Source,
        bytes: usize,
        job: T,
        displaced: &mut Vec<(T, Fault)>,
    ) -> Result<(), (T, Fault)> {
        while let Some((limit, of_caller)) = self.exceeded(source.caller, bytes) {
            let sizes = self.callers.iter().map(|(caller, other)| (other.used.bytes, *caller));
            let victim = of_caller.or_else(|| sizes.max().map(|(_, caller)| caller));
            match victim.and_then(|victim| self.largest_connection_of(victim)) {
                Some(longest) if self.has_more_bytes_than(longest, source, bytes) => {
                    let (newest, _) = self.remove(longest, self.lists[&longest].last);
                    displaced.push((newest, limit.exceeded()));
                }
                Some(_) | None => return Err((job, limit.exceeded())),
            }
        }
        self.put(source, bytes, job, false);
        Ok(())
    }

    /// Whether another job of this connection fits without removing one.
    pub fn has_room(&self, source: Source, bytes: usize) -> bool {
        self.exceeded(source.caller, bytes).is_none()
    }

    /// Like [`Self::push`], but ignores the limits.
    pub fn push_unbounded(&mut self, source: Source, bytes: usize, job: T) {
        self.put(source, bytes, job, false);
    }

    /// Returns a job to the front of its connection's queue, ignoring the limits.
    pub fn requeue_front(&mut self, source: Source, bytes: usize, job: T) {
        self.put(source, bytes, job, true);
    }

    /// The job that is served next.
    pub fn front(&mut self) -> Option<&mut T> {
        let first = self.next_list()?.1.first;
        Some(&mut self.nodes[first].job)
    }

    /// Removes and returns the next job.
    pub fn take_next(&mut self) -> Option<T> {
        let (source, list) = self.next_list()?;
        let (job, bytes) = self.remove(source, list.first);
        self.serve(source, bytes);
        Some(job)
    }

    /// The total queued bytes, and the queued bytes of `caller`.
    pub fn bytes(&self, caller: Caller) -> (usize, usize) {
        (self.used.bytes, self.callers.get(&caller).map_or(0, |own| own.used.bytes))
    }

    /// Counts `bytes` of the next job as served. Call this after splitting that part off the job.
    pub fn record_partially_served(&mut self, bytes: usize) {
        let Some((source, list)) = self.next_list() else { return };
        let node = &mut self.nodes[list.first];
        let bytes = bytes.min(node.bytes);
        node.bytes -= bytes;
        self.account(source, |used| used.bytes -= bytes);
        self.serve(source, bytes);
    }

    /// Takes jobs from the front of each connection's queue for as long as `is_wanted` returns
    /// true.
    pub fn take_while_per_connection(&mut self, is_wanted: impl Fn(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for source in self.sources() {
            while let Some(list) = self.lists.get(&source)
                && is_wanted(&self.nodes[list.first].job)
            {
                taken.push(self.remove(source, list.first).0);
            }
        }
        taken
    }

    /// Removes and returns every job for which `is_wanted` returns true.
    pub fn take_all(&mut self, is_wanted: impl Fn(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for source in self.sources() {
            let mut at = self.lists.get(&source).map(|list| list.first);
            while let Some(node) = at {
                at = self.nodes[node].next;
                if is_wanted(&self.nodes[node].job) {
                    taken.push(self.remove(source, node).0);
                }
            }
        }
        taken
    }

    /// All connections with jobs. They are sorted, so that simulations are deterministic.
    fn sources(&self) -> Vec<Source> {
        let mut sources: Vec<Source> = self.lists.keys().copied().collect();
        sources.sort_unstable();
        sources
    }

    fn next_list(&self) -> Option<(Source, List)> {
        let caller = *self.order.front()?;
        let connection = *self.callers.get(&caller)?.order.front()?;
        let source = Source { caller, connection };
        Some((source, *self.lists.get(&source)?))
    }

    /// Counts served bytes, and ends the turn when it is used up.
    fn serve(&mut self, source: Source, bytes: usize) {
        self.served += bytes;
        let is_over = self.served >= TURN_BYTES;
        if is_over && self.lists.contains_key(&source) {
            if let Some(connections) = self.callers.get_mut(&source.caller) {
                connections.order.rotate_left(1);
            }
            self.order.rotate_left(1);
            self.served = 0;
        }
    }

    fn put(&mut self, source: Source, bytes: usize, job: T, in_front: bool) {
        let node = self.nodes.insert(Node { job, bytes, previous: None, next: None });
        match self.lists.get_mut(&source) {
            Some(list) if in_front => {
                self.nodes[list.first].previous = Some(node);
                self.nodes[node].next = Some(list.first);
                list.first = node;
            }
            Some(list) => {
                self.nodes[list.last].next = Some(node);
                self.nodes[node].previous = Some(list.last);
                list.last = node;
            }
            None => {
                self.lists.insert(source, List { first: node, last: node, used: Usage::default() });
                let connections = self.callers.entry(source.caller).or_default();
                if connections.order.is_empty() {
                    self.order.push_back(source.caller);
                }
                connections.order.push_back(source.connection);
            }
        }
        self.account(source, |used| used.add(bytes));
    }

    fn remove(&mut self, source: Source, node: usize) -> (T, usize) {
        let Node { job, bytes, previous, next } = self.nodes.remove(node);
        self.account(source, |used| used.remove(bytes));
        if let Some(previous) = previous {
            self.nodes[previous].next = next;
        }
        if let Some(next) = next {
            self.nodes[next].previous = previous;
        }
        match (self.lists.get_mut(&source), previous, next) {
            (Some(_), None, None) => self.end_list(source),
            (Some(list), None, Some(next)) => list.first = next,
            (Some(list), Some(previous), None) => list.last = previous,
            (Some(_), Some(_), Some(_)) | (None, _, _) => {}
        }
        (job, bytes)
    }

    /// Removes a connection without jobs, and ends its turn if it has one.
    fn end_list(&mut self, source: Source) {
        self.lists.remove(&source);
        let has_turn = self.order.front() == Some(&source.caller);
        let Some(connections) = self.callers.get_mut(&source.caller) else { return };
        let had_turn = has_turn && connections.order.front() == Some(&source.connection);
        if connections.order.front() == Some(&source.connection) {
            connections.order.pop_front();
        } else {
            connections.order.retain(|connection| *connection != source.connection);
        }
        let is_idle = connections.order.is_empty();
        if had_turn {
            self.served = 0;
            self.order.pop_front();
            if !is_idle {
                self.order.push_back(source.caller);
            }
        } else if is_idle {
            self.order.retain(|caller| *caller != source.caller);
        }
        if is_idle && self.callers.len() > IDLE_CALLERS_MAX {
            self.callers.remove(&source.caller);
        }
    }

    fn account(&mut self, source: Source, change: impl Fn(&mut Usage)) {
        change(&mut self.used);
        if let Some(list) = self.lists.get_mut(&source) {
            change(&mut list.used);
        }
        if let Some(connections) = self.callers.get_mut(&source.caller) {
            change(&mut connections.used);
        }
    }

    fn largest_connection_of(&self, caller: Caller) -> Option<Source> {
        let connections = self.callers.get(&caller)?.order.iter();
        let sources = connections.map(|connection| Source { caller, connection: *connection });
        sources.max_by_key(|source| self.lists.get(source).map(|list| list.used.bytes))
    }

    /// Whether `longest` has more bytes in the queue than `source` would have with a further job.
    fn has_more_bytes_than(&self, longest: Source, source: Source, bytes: usize) -> bool {
        let bytes_of = |it: Source| match longest.caller == source.caller {
            true => self.lists.get(&it).map_or(0, |list| list.used.bytes),
            false => self.callers.get(&it.caller).map_or(0, |caller| caller.used.bytes),
        };
        longest != source && bytes_of(longest) > bytes_of(source) + bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{QUEUE_BYTES, QUEUE_COMMANDS};

    const JOB: usize = 1 << 10;

    fn source(caller: u64, connection: u64) -> Source {
        Source { caller: Caller::from_number(caller), connection }
    }

    fn queue(jobs: usize) -> FairQueue<(Source, u32)> {
        FairQueue::new(QUEUE_COMMANDS.with(jobs), QUEUE_BYTES.with(usize::MAX))
    }

    /// Pushes `jobs` jobs of one connection, and returns the jobs that were displaced.
    fn put(queue: &mut FairQueue<(Source, u32)>, source: Source, jobs: u32) -> Vec<(Source, u32)> {
        let mut displaced = Vec::new();
        for number in 0..jobs {
            let put = queue.push(source, JOB, (source, number), &mut displaced);
            put.expect("there is room");
        }
        displaced.into_iter().map(|(job, _)| job).collect()
    }

    fn take(queue: &mut FairQueue<(Source, u32)>, jobs: usize) -> Vec<(Source, u32)> {
        (0..jobs).map_while(|_| queue.take_next()).collect()
    }

    #[test]
    fn jobs_from_one_connection_are_served_in_fifo_order() {
        let mut queue = queue(100);
        let only = source(1, 1);
        put(&mut queue, only, 9);
        let expected: Vec<_> = (0..9).map(|number| (only, number)).collect();
        assert_eq!(take(&mut queue, 100), expected);
        assert!(queue.is_empty() && queue.used == Usage::default());
    }

    #[test]
    fn connections_of_one_caller_are_served_round_robin() {
        let mut queue = queue(10_000);
        (1..=9).for_each(|connection| drop(put(&mut queue, source(1, connection), 500)));
        put(&mut queue, source(1, 10), 1);
        let before = take(&mut queue, 5_000).iter().position(|(by, _)| *by == source(1, 10));
        assert_eq!(before, Some(9 * TURN_BYTES / JOB));
    }

    #[test]
    fn callers_are_served_round_robin_regardless_of_their_connection_count() {
        let mut queue = queue(10_000);
        (1..=100).for_each(|connection| drop(put(&mut queue, source(1, connection), 40)));
        put(&mut queue, source(2, 101), 9);
        let served = take(&mut queue, 5_000);
        let nodes = served.iter().enumerate().filter(|(_, (by, _))| by.caller.number() == 2);
        let nodes: Vec<usize> = nodes.map(|(node, _)| node).collect();
        assert_eq!(nodes, [4, 5, 6, 7, 12, 13, 14, 15, 20]);
    }

    #[test]
    fn a_queue_full_error_reports_which_limit_was_reached() {
        // Each caller adds one job, in turn, until one is refused.
        let refusal = |callers: u64, bytes| {
            let mut queue = FairQueue::new(QUEUE_COMMANDS.with(10), QUEUE_BYTES.with(1_000));
            let mut push = |by| queue.push(source(by % callers, 0), bytes, (), &mut Vec::new());
            let ((), fault) = (0..).find_map(|by| push(by).err()).expect("it is full at last");
            fault.to_string()
        };
        let own = "this client has reached the limit of";
        let all = "all clients together have reached the limit of";
        let jobs = "queued commands (`queue_commands_max`); retry shortly";
        let bytes = "bytes of queued commands (`queue_bytes_max`); retry shortly";
        assert_eq!(refusal(1, 10), format!("{own} 5 {jobs}"));
        assert_eq!(refusal(10, 10), format!("{all} 10 {jobs}"));
        assert_eq!(refusal(1, 300), format!("{own} 500 {bytes}"));
        assert_eq!(refusal(4, 300), format!("{all} 1000 {bytes}"));
    }

    #[test]
    fn one_caller_can_fill_at_most_half_of_the_queue() {
        let mut queue = queue(10);
        put(&mut queue, source(1, 1), 5);
        let refused = queue.push(source(1, 1), JOB, (source(1, 1), 9), &mut Vec::new());
        assert!(refused.is_err());
        assert_eq!(put(&mut queue, source(2, 2), 5), []);
    }

    #[test]
    fn a_flooding_connection_has_its_newest_jobs_evicted_for_others_from_the_same_ip() {
        let mut queue = queue(10);
        put(&mut queue, source(1, 1), 5);
        assert_eq!(put(&mut queue, source(1, 2), 2), [(source(1, 1), 4), (source(1, 1), 3)]);
        let refused = queue.push(source(1, 2), JOB, (source(1, 2), 9), &mut Vec::new());
        assert!(refused.is_err(), "no other connection has more bytes");
    }

    #[test]
    fn a_full_queue_evicts_a_job_from_the_busiest_caller_to_admit_a_new_caller() {
        let mut queue = queue(10);
        put(&mut queue, source(1, 1), 5);
        put(&mut queue, source(2, 2), 4);
        put(&mut queue, source(3, 3), 1);
        assert_eq!(put(&mut queue, source(4, 4), 1), [(source(1, 1), 4)]);
        assert_eq!(queue.len(), 10);
    }

    #[test]
    fn requeued_jobs_go_to_the_front_of_their_connection_in_order() {
        let mut queue = queue(10);
        let only = source(1, 1);
        put(&mut queue, only, 5);
        for job in take(&mut queue, 3).into_iter().rev() {
            queue.requeue_front(only, JOB, job);
        }
        assert_eq!(take(&mut queue, 9), [0, 1, 2, 3, 4].map(|number| (only, number)));
    }

    #[test]
    fn a_large_job_is_split_and_interleaved_with_other_jobs() {
        let mut queue = queue(10);
        let (large, small) = (source(1, 1), source(1, 2));
        let mut displaced = Vec::new();
        queue.push(large, 10 * TURN_BYTES, (large, 0), &mut displaced).expect("there is room");
        queue.push(small, JOB, (small, 0), &mut displaced).expect("there is room");
        queue.record_partially_served(TURN_BYTES);
        assert_eq!(queue.front().map(|(by, _)| *by), Some(small));
        assert_eq!(queue.take_next(), Some((small, 0)));
        assert_eq!(queue.used, Usage { jobs: 1, bytes: 9 * TURN_BYTES });
    }

    #[test]
    fn an_unbounded_push_succeeds_on_a_full_queue() {
        let mut queue = queue(10);
        let only = source(1, 1);
        assert!(queue.has_room(only, JOB));
        put(&mut queue, only, 5);
        assert!(!queue.has_room(only, JOB), "half of the queue is full");
        assert!(queue.has_room(source(2, 2), JOB));
        queue.push_unbounded(only, JOB, (only, 5));
        assert_eq!(take(&mut queue, 9).len(), 6);
    }

    #[test]
    fn removing_jobs_by_predicate_keeps_the_remaining_jobs_queued() {
        let mut queue = queue(100);
        for connection in 1..=3 {
            put(&mut queue, source(1, connection), 6);
        }
        let fronts = queue.take_while_per_connection(|(_, number)| *number < 2);
        assert_eq!(fronts.len(), 6);
        let odd = queue.take_all(|(_, number)| number % 2 == 1);
        assert_eq!(odd.len(), 6);
        let mut left = take(&mut queue, 100);
        left.sort_unstable();
        let expected: Vec<_> =
            (1..=3).flat_map(|c| [2, 4].map(|number| (source(1, c), number))).collect();
        assert_eq!(left, expected);
        assert!(queue.is_empty() && queue.nodes.is_empty() && queue.lists.is_empty());
    }

    /// After each of many random operations, compares the counts with the jobs that are in the
    /// queue.
    #[test]
    fn counts_match_the_queued_jobs_after_random_operations() {
        let mut random = 7_u64;
        let mut next = |below: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 33) % below
        };
        let mut queue = queue(40);
        for number in 0..200_000 {
            let by = source(1 + next(4), 1 + next(5));
            match next(8) {
                0..4 => drop(queue.push(by, next(3_000) as usize, (by, number), &mut Vec::new())),
                4..7 => drop(queue.take_next()),
                _ => drop(queue.take_all(|(_, job)| job % 7 == 0)),
            }
            let used = queue.nodes.iter().fold(Usage::default(), |mut used, (_, node)| {
                used.add(node.bytes);
                used
            });
            assert_eq!(queue.used, used);
            let lists: usize = queue.callers.values().map(|caller| caller.order.len()).sum();
            assert_eq!(lists, queue.lists.len());
            let busy = queue.callers.values().filter(|caller| !caller.order.is_empty()).count();
            assert_eq!(busy, queue.order.len());
            assert!(queue.callers.values().all(|caller| caller.used.jobs <= 20));
            assert_eq!(queue.is_empty(), used.jobs == 0);
        }
    }

    #[test]
    fn a_full_queue_admits_a_new_caller_even_if_every_connection_has_only_one_job() {
        let mut queue = queue(10);
        (0..10).for_each(|number| drop(put(&mut queue, source(number % 2, number), 1)));
        assert_eq!(put(&mut queue, source(3, 10), 2).len(), 2);
    }
}
