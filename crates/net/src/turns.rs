//! A bounded queue with round-robin order: client addresses ([`Caller`]) take turns, and so do the
//! connections of each address.
//!
//! One turn serves [`TURN_BYTES`] of one connection. So the wait of a request depends on the number
//! of other connections and addresses, not on how much they have sent.
//!
//! One address can fill at most half of the queue. If a new job does not fit, the connection with
//! the most queued bytes loses its newest job, but only if it has more queued bytes than the new
//! job's connection would have. So a flood costs the flooding connection its own requests.
//!
//! Deliberately absent: priorities (use several queues) and timeouts.

use std::collections::VecDeque;

use hashbrown::HashMap;
use leasehold_types::{Caller, Source};
use slab::Slab;

/// Bytes of one connection that are served before the next one has its turn.
pub const TURN_BYTES: usize = 4 << 10;

/// While there are at most this many callers, a caller without jobs keeps its map entry. So a
/// client that sends one job after another does not cost an allocation for each.
const IDLE_CALLERS_MAX: usize = 64;

/// The capacity of a queue, or the used part of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Number of jobs.
    pub jobs: usize,
    /// Total bytes of the jobs.
    pub bytes: usize,
}

impl Room {
    const EMPTY: Self = Self { jobs: 0, bytes: 0 };

    fn add(&mut self, bytes: usize) {
        self.jobs += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: usize) {
        self.jobs -= 1;
        self.bytes -= bytes;
    }

    fn has_room_for(&self, bytes: usize, max: Self) -> bool {
        self.jobs < max.jobs && self.bytes + bytes <= max.bytes
    }

    /// The most that one client address may use: half, rounded up.
    fn half(self) -> Self {
        Self { jobs: self.jobs.div_ceil(2), bytes: self.bytes.div_ceil(2) }
    }
}

/// A job in the queue, linked to its neighbours of the same connection.
#[derive(Debug)]
struct Place<T> {
    job: T,
    bytes: usize,
    previous: Option<usize>,
    next: Option<usize>,
}

/// The jobs of one connection, oldest first.
#[derive(Clone, Copy, Debug)]
struct Line {
    first: usize,
    last: usize,
    used: Room,
}

#[derive(Debug)]
struct Connections {
    /// Connections with jobs; the first has the next turn.
    order: VecDeque<u64>,
    used: Room,
}

/// A bounded queue that serves client addresses round-robin, and also the connections of each
/// address.
#[derive(Debug)]
pub struct Turns<T> {
    places: Slab<Place<T>>,
    lines: HashMap<Source, Line>,
    callers: HashMap<Caller, Connections>,
    /// Callers with jobs; the first has the next turn.
    order: VecDeque<Caller>,
    /// Bytes that were served in the current turn.
    served: usize,
    used: Room,
    max: Room,
}

impl<T> Turns<T> {
    /// An empty queue that holds at most `max`.
    pub fn new(max: Room) -> Self {
        Self {
            places: Slab::new(),
            lines: HashMap::new(),
            callers: HashMap::new(),
            order: VecDeque::new(),
            served: 0,
            used: Room::EMPTY,
            max,
        }
    }

    /// The jobs in the queue and their bytes.
    pub fn used(&self) -> Room {
        self.used
    }

    /// Whether nothing is in the queue.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// How many jobs one client address may have in the queue.
    pub fn limit(&self) -> usize {
        self.max.half().jobs
    }

    /// The limit that a refused job has reached: the number of jobs or their total bytes, of its
    /// client address or of all.
    pub fn limit_of(&self, caller: Caller, bytes: usize) -> usize {
        let (own, half) = (self.used_by(caller), self.max.half());
        match (own.jobs >= half.jobs, self.used.jobs >= self.max.jobs) {
            (true, _) => half.jobs,
            (false, true) => self.max.jobs,
            (false, false) if own.bytes + bytes > half.bytes => half.bytes,
            (false, false) => self.max.bytes,
        }
    }

    fn used_by(&self, caller: Caller) -> Room {
        self.callers.get(&caller).map_or(Room::EMPTY, |caller| caller.used)
    }

    /// Whether only one connection has jobs.
    pub fn is_of_one_source(&self) -> bool {
        self.lines.len() == 1
    }

    /// Adds a job behind the others of its connection. Jobs that are removed to make room go to
    /// `displaced`.
    ///
    /// # Errors
    /// The job itself, if there is no room for it.
    pub fn push(
        &mut self,
        source: Source,
        bytes: usize,
        job: T,
        displaced: &mut Vec<T>,
    ) -> Result<(), T> {
        loop {
            let victim = if !self.used_by(source.caller).has_room_for(bytes, self.max.half()) {
                Some(source.caller)
            } else if !self.used.has_room_for(bytes, self.max) {
                let sizes = self.callers.iter().map(|(caller, other)| (other.used.bytes, *caller));
                sizes.max().map(|(_, caller)| caller)
            } else {
                None
            };
            let Some(victim) = victim else { break };
            match self.longest_of(victim) {
                Some(longest) if self.has_more(longest, source, bytes) => {
                    displaced.extend(self.take_last(longest));
                }
                Some(_) | None => return Err(job),
            }
        }
        self.put(source, bytes, job, false);
        Ok(())
    }

    /// Whether another job of this connection fits without removing one.
    pub fn has_room(&self, source: Source, bytes: usize) -> bool {
        self.used_by(source.caller).has_room_for(bytes, self.max.half())
            && self.used.has_room_for(bytes, self.max)
    }

    /// Like [`Self::push`], even if the queue is full.
    pub fn push_unbounded(&mut self, source: Source, bytes: usize, job: T) {
        self.put(source, bytes, job, false);
    }

    /// Puts a job back in front of the others of its connection, even if the queue is full.
    pub fn give_back(&mut self, source: Source, bytes: usize, job: T) {
        self.put(source, bytes, job, true);
    }

    /// The job that is served next.
    pub fn front(&mut self) -> Option<&mut T> {
        let first = self.next_line()?.1.first;
        Some(&mut self.places[first].job)
    }

    /// Takes out the job that is served next.
    pub fn take_next(&mut self) -> Option<T> {
        let (source, line) = self.next_line()?;
        let (job, bytes) = self.remove(source, line.first);
        self.serve(source, bytes);
        Some(job)
    }

    /// Counts further bytes as served, for a job that cost more than its size. `source` is the
    /// connection of the job that was taken out last. Does nothing if the connection's turn is
    /// over.
    pub fn charge(&mut self, source: Source, bytes: usize) {
        if self.next_line().is_some_and(|(next, _)| next == source) {
            self.serve(source, bytes);
        }
    }

    /// Counts `bytes` of the next job as served. Call this after splitting that part off the job.
    pub fn serve_part(&mut self, bytes: usize) {
        let Some((source, line)) = self.next_line() else { return };
        let place = &mut self.places[line.first];
        let bytes = bytes.min(place.bytes);
        place.bytes -= bytes;
        self.account(source, |used| used.bytes -= bytes);
        self.serve(source, bytes);
    }

    /// Takes jobs from the front of each connection's queue for as long as `is_wanted` returns
    /// true.
    pub fn take_from_fronts(&mut self, is_wanted: impl Fn(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for source in self.sources() {
            while let Some(line) = self.lines.get(&source)
                && is_wanted(&self.places[line.first].job)
            {
                taken.push(self.remove(source, line.first).0);
            }
        }
        taken
    }

    /// Takes out every job for which `is_wanted` returns true.
    pub fn take_all(&mut self, is_wanted: impl Fn(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for source in self.sources() {
            let mut at = self.lines.get(&source).map(|line| line.first);
            while let Some(place) = at {
                at = self.places[place].next;
                if is_wanted(&self.places[place].job) {
                    taken.push(self.remove(source, place).0);
                }
            }
        }
        taken
    }

    /// All connections with jobs. They are sorted, so that a simulation can be repeated.
    fn sources(&self) -> Vec<Source> {
        let mut sources: Vec<Source> = self.lines.keys().copied().collect();
        sources.sort_unstable();
        sources
    }

    fn next_line(&self) -> Option<(Source, Line)> {
        let caller = *self.order.front()?;
        let connection = *self.callers.get(&caller)?.order.front()?;
        let source = Source { caller, connection };
        Some((source, *self.lines.get(&source)?))
    }

    /// Counts served bytes, and ends the turn when it is used up.
    fn serve(&mut self, source: Source, bytes: usize) {
        self.served += bytes;
        let is_over = self.served >= TURN_BYTES;
        if is_over && self.lines.contains_key(&source) {
            if let Some(connections) = self.callers.get_mut(&source.caller) {
                connections.order.rotate_left(1);
            }
            self.order.rotate_left(1);
            self.served = 0;
        }
    }

    fn put(&mut self, source: Source, bytes: usize, job: T, in_front: bool) {
        let place = self.places.insert(Place { job, bytes, previous: None, next: None });
        match self.lines.get_mut(&source) {
            Some(line) if in_front => {
                self.places[line.first].previous = Some(place);
                self.places[place].next = Some(line.first);
                line.first = place;
            }
            Some(line) => {
                self.places[line.last].next = Some(place);
                self.places[place].previous = Some(line.last);
                line.last = place;
            }
            None => {
                self.lines.insert(source, Line { first: place, last: place, used: Room::EMPTY });
                let fresh = || Connections { order: VecDeque::new(), used: Room::EMPTY };
                let connections = self.callers.entry(source.caller).or_insert_with(fresh);
                if connections.order.is_empty() {
                    self.order.push_back(source.caller);
                }
                connections.order.push_back(source.connection);
            }
        }
        self.account(source, |used| used.add(bytes));
    }

    fn take_last(&mut self, source: Source) -> Option<T> {
        let last = self.lines.get(&source)?.last;
        Some(self.remove(source, last).0)
    }

    fn remove(&mut self, source: Source, place: usize) -> (T, usize) {
        let Place { job, bytes, previous, next } = self.places.remove(place);
        self.account(source, |used| used.remove(bytes));
        if let Some(previous) = previous {
            self.places[previous].next = next;
        }
        if let Some(next) = next {
            self.places[next].previous = previous;
        }
        match (self.lines.get_mut(&source), previous, next) {
            (Some(_), None, None) => self.end_line(source),
            (Some(line), None, Some(next)) => line.first = next,
            (Some(line), Some(previous), None) => line.last = previous,
            (Some(_), Some(_), Some(_)) | (None, _, _) => {}
        }
        (job, bytes)
    }

    /// Removes a connection without jobs, and ends its turn if it has one.
    fn end_line(&mut self, source: Source) {
        self.lines.remove(&source);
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

    fn account(&mut self, source: Source, change: impl Fn(&mut Room)) {
        change(&mut self.used);
        if let Some(line) = self.lines.get_mut(&source) {
            change(&mut line.used);
        }
        if let Some(connections) = self.callers.get_mut(&source.caller) {
            change(&mut connections.used);
        }
    }

    fn longest_of(&self, caller: Caller) -> Option<Source> {
        let connections = self.callers.get(&caller)?.order.iter();
        let sources = connections.map(|connection| Source { caller, connection: *connection });
        sources.max_by_key(|source| self.lines.get(source).map(|line| line.used.bytes))
    }

    /// Whether `longest` has more bytes in the queue than `source` would have with a further job.
    fn has_more(&self, longest: Source, source: Source, bytes: usize) -> bool {
        let bytes_of = |source| self.lines.get(&source).map_or(0, |line: &Line| line.used.bytes);
        longest != source && bytes_of(longest) > bytes_of(source) + bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: usize = 1 << 10;

    fn source(caller: u64, connection: u64) -> Source {
        Source { caller: Caller::from_number(caller), connection }
    }

    fn turns(jobs: usize) -> Turns<(Source, u32)> {
        Turns::new(Room { jobs, bytes: usize::MAX })
    }

    /// Pushes `jobs` jobs of one connection, and returns the jobs that were displaced.
    fn put(turns: &mut Turns<(Source, u32)>, source: Source, jobs: u32) -> Vec<(Source, u32)> {
        let mut displaced = Vec::new();
        for number in 0..jobs {
            let put = turns.push(source, JOB, (source, number), &mut displaced);
            put.expect("there is room");
        }
        displaced
    }

    fn take(turns: &mut Turns<(Source, u32)>, jobs: usize) -> Vec<(Source, u32)> {
        (0..jobs).map_while(|_| turns.take_next()).collect()
    }

    #[test]
    fn one_connection_is_served_in_order() {
        let mut turns = turns(100);
        let only = source(1, 1);
        put(&mut turns, only, 9);
        let expected: Vec<_> = (0..9).map(|number| (only, number)).collect();
        assert_eq!(take(&mut turns, 100), expected);
        assert!(turns.is_empty() && turns.used() == Room::EMPTY);
    }

    #[test]
    fn a_request_waits_for_one_turn_of_each_connection_beside_its_own() {
        let mut turns = turns(10_000);
        (1..=9).for_each(|connection| drop(put(&mut turns, source(1, connection), 500)));
        put(&mut turns, source(1, 10), 1);
        let before = take(&mut turns, 5_000).iter().position(|(by, _)| *by == source(1, 10));
        assert_eq!(before, Some(9 * TURN_BYTES / JOB));
    }

    #[test]
    fn a_caller_waits_for_one_turn_of_each_other_caller_however_many_connections_that_has() {
        let mut turns = turns(10_000);
        (1..=100).for_each(|connection| drop(put(&mut turns, source(1, connection), 40)));
        put(&mut turns, source(2, 101), 9);
        let served = take(&mut turns, 5_000);
        let places = served.iter().enumerate().filter(|(_, (by, _))| by.caller.number() == 2);
        let places: Vec<usize> = places.map(|(place, _)| place).collect();
        assert_eq!(places, [4, 5, 6, 7, 12, 13, 14, 15, 20]);
    }

    #[test]
    fn a_refusal_names_the_limit_that_was_reached() {
        /// The limit that the first refused job reached. Each client address adds one, in turn.
        fn limit(callers: u64, bytes: usize) -> usize {
            let mut turns = Turns::new(Room { jobs: 10, bytes: 1_000 });
            let refused = (0..)
                .map(|number| source(number % callers, 0))
                .find(|source| turns.push(*source, bytes, (), &mut Vec::new()).is_err());
            turns.limit_of(refused.expect("the queue is full at last").caller, bytes)
        }
        assert_eq!((limit(1, 10), limit(10, 10)), (5, 10), "jobs of one address, and of all");
        assert_eq!(
            (limit(1, 300), limit(4, 300)),
            (500, 1_000),
            "bytes of one address, and of all"
        );
    }

    #[test]
    fn one_caller_fills_half_of_the_queue_and_leaves_the_rest_to_others() {
        let mut turns = turns(10);
        put(&mut turns, source(1, 1), 5);
        let refused = turns.push(source(1, 1), JOB, (source(1, 1), 9), &mut Vec::new());
        assert!(refused.is_err());
        assert_eq!(put(&mut turns, source(2, 2), 5), []);
    }

    #[test]
    fn a_connection_that_floods_loses_its_newest_job_to_one_of_its_own_address() {
        let mut turns = turns(10);
        put(&mut turns, source(1, 1), 5);
        assert_eq!(put(&mut turns, source(1, 2), 2), [(source(1, 1), 4), (source(1, 1), 3)]);
        let refused = turns.push(source(1, 2), JOB, (source(1, 2), 9), &mut Vec::new());
        assert!(refused.is_err(), "no other connection has more bytes");
    }

    #[test]
    fn with_a_full_queue_the_largest_caller_makes_room_for_a_new_one() {
        let mut turns = turns(10);
        put(&mut turns, source(1, 1), 5);
        put(&mut turns, source(2, 2), 4);
        put(&mut turns, source(3, 3), 1);
        assert_eq!(put(&mut turns, source(4, 4), 1), [(source(1, 1), 4)]);
        assert_eq!(turns.used().jobs, 10);
    }

    #[test]
    fn what_is_given_back_is_served_first_of_its_connection_and_in_order() {
        let mut turns = turns(10);
        let only = source(1, 1);
        put(&mut turns, only, 5);
        for job in take(&mut turns, 3).into_iter().rev() {
            turns.give_back(only, JOB, job);
        }
        assert_eq!(take(&mut turns, 9), [0, 1, 2, 3, 4].map(|number| (only, number)));
    }

    #[test]
    fn a_large_job_is_served_in_parts_and_others_come_in_between() {
        let mut turns = turns(10);
        let (large, small) = (source(1, 1), source(1, 2));
        let mut displaced = Vec::new();
        turns.push(large, 10 * TURN_BYTES, (large, 0), &mut displaced).expect("there is room");
        turns.push(small, JOB, (small, 0), &mut displaced).expect("there is room");
        turns.serve_part(TURN_BYTES);
        assert_eq!(turns.front().map(|(by, _)| *by), Some(small));
        assert_eq!(turns.take_next(), Some((small, 0)));
        assert_eq!(turns.used(), Room { jobs: 1, bytes: 9 * TURN_BYTES });
    }

    #[test]
    fn a_job_that_cost_more_than_its_bytes_ends_the_turn_of_its_connection() {
        let mut turns = turns(20);
        let (costly, other) = (source(1, 1), source(1, 2));
        put(&mut turns, costly, 3);
        put(&mut turns, other, 3);
        assert_eq!(turns.take_next(), Some((costly, 0)));
        turns.charge(costly, TURN_BYTES);
        assert_eq!(turns.take_next(), Some((other, 0)));
        turns.charge(costly, TURN_BYTES);
        assert_eq!(turns.take_next(), Some((other, 1)), "the turn of `costly` was over already");
    }

    #[test]
    fn a_queue_without_room_takes_what_must_not_be_refused() {
        let mut turns = turns(10);
        let only = source(1, 1);
        assert!(turns.has_room(only, JOB));
        put(&mut turns, only, 5);
        assert!(!turns.has_room(only, JOB), "half of the queue is full");
        assert!(turns.has_room(source(2, 2), JOB));
        turns.push_unbounded(only, JOB, (only, 5));
        assert_eq!(take(&mut turns, 9).len(), 6);
    }

    #[test]
    fn jobs_are_taken_out_of_turn_and_the_rest_stays_linked() {
        let mut turns = turns(100);
        for connection in 1..=3 {
            put(&mut turns, source(1, connection), 6);
        }
        let fronts = turns.take_from_fronts(|(_, number)| *number < 2);
        assert_eq!(fronts.len(), 6);
        let odd = turns.take_all(|(_, number)| number % 2 == 1);
        assert_eq!(odd.len(), 6);
        let mut left = take(&mut turns, 100);
        left.sort_unstable();
        let expected: Vec<_> =
            (1..=3).flat_map(|c| [2, 4].map(|number| (source(1, c), number))).collect();
        assert_eq!(left, expected);
        assert!(turns.is_empty() && turns.places.is_empty() && turns.lines.is_empty());
    }

    /// After each of many random operations, compares the counts with the jobs that are in the
    /// queue.
    #[test]
    fn whatever_is_done_the_counts_are_those_of_the_jobs_in_the_queue() {
        let mut random = 7_u64;
        let mut next = |below: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 33) % below
        };
        let mut turns = turns(40);
        for number in 0..200_000 {
            let by = source(1 + next(4), 1 + next(5));
            match next(8) {
                0..4 => drop(turns.push(by, next(3_000) as usize, (by, number), &mut Vec::new())),
                4..7 => drop(turns.take_next()),
                _ => drop(turns.take_all(|(_, job)| job % 7 == 0)),
            }
            let used = turns.places.iter().fold(Room::EMPTY, |mut used, (_, place)| {
                used.add(place.bytes);
                used
            });
            assert_eq!(turns.used(), used);
            let lines: usize = turns.callers.values().map(|caller| caller.order.len()).sum();
            assert_eq!(lines, turns.lines.len());
            let busy = turns.callers.values().filter(|caller| !caller.order.is_empty()).count();
            assert_eq!(busy, turns.order.len());
            assert!(turns.callers.values().all(|caller| caller.used.jobs <= 20));
            assert_eq!(turns.is_empty(), used.jobs == 0);
        }
    }
}
