//! The bounded queue in front of the proposer.
//!
//! Renewals have their own queue. A batch takes them first, so that a flood of acquires cannot
//! delay a renewal until its lease has expired. A quarter of the batch is reserved for other
//! commands, if any wait.
//!
//! Each of the two queues serves callers round-robin, and the connections of a caller too
//! ([`FairQueue`]). While other connections wait, a renewal of many leases is split into parts,
//! because it could otherwise fill a batch and delay their commands.
//!
//! A renewal can have a *commit delay*, as in PostgreSQL's group commit. It stays in the queue until
//! that delay is over, or until a batch leaves for another reason. So routine renewals share log
//! entries and fsyncs.

use std::collections::BTreeSet;
use std::time::Duration;

use leasehold_core::Command;
use leasehold_limits::{FairQueue, NodeLimits, TURN_BYTES};
use leasehold_types::Fault;
use openraft_rt::Instant;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::queued::{Origin, QueuedCommand, Waiter};
use super::relay::Relay;

/// The maximum size of the renewals in a batch, in bytes, while clients also send other commands.
/// Renewals are small but expensive: a full batch occupies every node for tens of milliseconds.
const RENEWAL_BYTES_MAX: usize = 16 << 10;
/// [`RENEWAL_BYTES_MAX`] still applies this long after other commands were last in the queue.
const LIMITED_FOR: Duration = Duration::from_millis(100);

type CommandLane<I> = FairQueue<QueuedCommand<I>>;

#[derive(Clone, Copy, Debug)]
struct BatchBudget {
    commands: usize,
    bytes: usize,
    empty: bool,
}

impl BatchBudget {
    /// Reserves room for one more command, if there is enough. The first command of a batch may
    /// have any size.
    fn fits(&mut self, bytes: usize) -> bool {
        let fits = self.commands > 0 && (bytes <= self.bytes || self.empty);
        if fits {
            self.commands -= 1;
            self.bytes = self.bytes.saturating_sub(bytes);
            self.empty = false;
        }
        fits
    }
}

/// Moves commands from `lane` into `batch`, round-robin, while they fit in `budget`.
fn fill_batch<I: Instant>(
    lane: &mut CommandLane<I>,
    batch: &mut Vec<QueuedCommand<I>>,
    budget: &mut BatchBudget,
) {
    loop {
        let is_alone = lane.has_single_source();
        let Some(next) = lane.front() else { return };
        let turn = if is_alone { budget.bytes } else { budget.bytes.min(TURN_BYTES) };
        let is_large = next.waiter.bytes > turn.max(TURN_BYTES);
        if is_large
            && budget.commands > 0
            && let Some(part) = next.split_off(turn)
        {
            let bytes = part.waiter.bytes;
            budget.fits(bytes);
            batch.push(part);
            lane.record_partially_served(bytes);
        } else if budget.fits(next.waiter.bytes) {
            batch.extend(lane.take_next());
        } else {
            return;
        }
    }
}

/// Moves the commands that prevent a grant to the front, because the round-robin order could put a
/// later release before them. Such a command keeps its position if its claim's acquire is there too.
fn block_waiters_first<I>(commands: &mut [QueuedCommand<I>]) {
    let blocked = |queued: &QueuedCommand<I>| match queued.command {
        Command::Disconnect { request, .. } | Command::Withdraw { request } => Some(request),
        _ => None,
    };
    let mut requests = BTreeSet::from_iter(commands.iter().filter_map(blocked));
    if requests.is_empty() {
        return;
    }
    for queued in commands.iter() {
        if let Command::Acquire(acquire) = &queued.command {
            requests.remove(&acquire.request);
        }
    }
    commands.sort_by_key(|queued| blocked(queued).is_none_or(|it| !requests.contains(&it)));
}

#[derive(Debug)]
struct Lanes<I> {
    renewals: CommandLane<I>,
    others: CommandLane<I>,
    /// When the renewals must leave: the earliest end of a commit delay since their queue was last
    /// empty.
    renewals_due: Option<I>,
    /// Until when [`RENEWAL_BYTES_MAX`] applies.
    limited_until: Option<I>,
    /// Whether the queues may hold commands that peers forwarded.
    has_peers: bool,
    open: bool,
}

impl<I: Instant> Lanes<I> {
    fn lane_of(&mut self, command: &Command) -> &mut CommandLane<I> {
        if command.is_renewal() { &mut self.renewals } else { &mut self.others }
    }

    /// Makes the renewals leave at `due` or earlier.
    fn send_renewals_by(&mut self, due: I) {
        self.renewals_due = Some(self.renewals_due.map_or(due, |earlier| earlier.min(due)));
    }

    fn take(&mut self, limits: &NodeLimits, now: I) -> Vec<QueuedCommand<I>> {
        let waiting = self.renewals.len() + self.others.len();
        let mut batch = Vec::with_capacity(waiting.min(limits.batch_commands_max));
        let others_wait = !self.others.is_empty();
        if others_wait {
            self.limited_until = Some(now + LIMITED_FOR);
        }
        let bytes_max = if self.limited_until > Some(now) { RENEWAL_BYTES_MAX } else { usize::MAX };
        let without_reserve = |all: usize| if others_wait { all - all / 4 } else { all };
        let commands = without_reserve(limits.batch_commands_max);
        let bytes = without_reserve(limits.batch_bytes_max).min(bytes_max);
        let mut budget = BatchBudget { commands, bytes, empty: true };
        fill_batch(&mut self.renewals, &mut batch, &mut budget);
        for withdrawn in batch.extract_if(.., |renewal| renewal.waiter.is_withdrawn()) {
            let why = "the client is gone".to_owned();
            withdrawn.waiter.answer(Err(Fault::OutcomeUnknown { why }));
        }
        batch.iter_mut().for_each(|renewal| renewal.waiter.end_commit_delay(now));
        self.renewals_due.take_if(|_| self.renewals.is_empty());
        budget.commands += limits.batch_commands_max - commands;
        budget.bytes += limits.batch_bytes_max - bytes;
        let renewals = batch.len();
        fill_batch(&mut self.others, &mut batch, &mut budget);
        block_waiters_first(&mut batch[renewals..]);
        batch
    }

    fn remove_matching(
        &mut self,
        take: impl Fn(&mut CommandLane<I>) -> Vec<QueuedCommand<I>>,
    ) -> Vec<QueuedCommand<I>> {
        let mut out = take(&mut self.renewals);
        out.extend(take(&mut self.others));
        self.renewals_due.take_if(|_| self.renewals.is_empty());
        out
    }
}

fn is_from_peer<I>(queued: &QueuedCommand<I>) -> bool {
    queued.waiter.origin == Origin::Peer
}

/// Two bounded queues: one for renewals, one for all other commands.
#[derive(Debug)]
pub(crate) struct Queue<I> {
    lanes: Mutex<Lanes<I>>,
    arrived: Notify,
    limits: NodeLimits,
}

impl<I: Instant> Queue<I> {
    pub(crate) fn new(limits: NodeLimits) -> Self {
        let lane = || FairQueue::new(limits.queue_commands_max(), limits.queue_bytes_max());
        let lanes = Mutex::new(Lanes {
            renewals: lane(),
            others: lane(),
            renewals_due: None,
            limited_until: None,
            has_peers: false,
            open: true,
        });
        Self { lanes, arrived: Notify::new(), limits }
    }

    /// Queues a command, or fails immediately. If the queue is full but another connection has more
    /// queued bytes, that connection's newest command is evicted instead.
    pub(crate) fn put(&self, queued: QueuedCommand<I>) -> Result<(), Fault> {
        let (source, bytes) = (queued.waiter.source, queued.waiter.bytes);
        let from_peer = is_from_peer(&queued);
        let mut displaced = Vec::new();
        let mut lanes = self.lanes.lock();
        if !lanes.open {
            queued.waiter.dismiss();
            return Err(Fault::ShuttingDown);
        }
        let mut must_wake = true;
        if queued.command.is_renewal() {
            let is_full = self.is_enough_for_batch(&lanes.renewals, &queued);
            let due = if is_full { queued.waiter.arrival() } else { queued.waiter.since };
            must_wake = lanes.renewals_due.is_none_or(|earlier| due < earlier);
            lanes.send_renewals_by(due);
        }
        // The proposer cannot look too early, because the lock is held until the command is queued.
        if must_wake {
            queued.waiter.relay().map_or_else(|| self.wake_proposer(), Relay::on_command);
        }
        let lane = lanes.lane_of(&queued.command);
        let refused = lane.push(source, bytes, queued, &mut displaced).err();
        for (loser, full) in displaced {
            loser.waiter.answer(Err(full));
        }
        if let Some((queued, full)) = refused {
            queued.waiter.dismiss();
            return Err(full);
        }
        lanes.has_peers |= from_peer;
        Ok(())
    }

    /// Whether the renewals and `next` fill a batch, or a quarter of a small queue. Further delay
    /// would save nothing, and could make the queue refuse renewals.
    fn is_enough_for_batch(&self, renewals: &CommandLane<I>, next: &QueuedCommand<I>) -> bool {
        let Self { limits, .. } = self;
        let bytes = renewals.bytes(next.waiter.source.caller).0 + next.waiter.bytes;
        renewals.len() + 1 >= limits.batch_commands_max.min(limits.queue_commands_max / 4)
            || bytes >= limits.batch_bytes_max.min(limits.queue_bytes_max / 4)
    }

    /// When the queued renewals must leave. `None` if there are none.
    pub(crate) fn renewals_due(&self) -> Option<I> {
        self.lanes.lock().renewals_due
    }

    /// The number of commands in the longer of the two queues.
    pub(crate) fn longest_lane_len(&self) -> usize {
        let lanes = self.lanes.lock();
        lanes.renewals.len().max(lanes.others.len())
    }

    pub(crate) fn wake_proposer(&self) {
        self.arrived.notify_one();
    }

    /// Waits for a new command. A renewal counts only if it makes the renewals due earlier.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Takes the next batch out of the queue, even if its renewals could wait longer.
    pub(crate) fn take(&self, now: I) -> Vec<QueuedCommand<I>> {
        self.lanes.lock().take(&self.limits, now)
    }

    /// Like [`Self::take`], but the batch is empty if all commands can wait longer.
    pub(crate) fn take_if_due(&self, now: I) -> Vec<QueuedCommand<I>> {
        let mut lanes = self.lanes.lock();
        let is_due = !lanes.others.is_empty() || lanes.renewals_due.is_some_and(|due| due <= now);
        if is_due { lanes.take(&self.limits, now) } else { Vec::new() }
    }

    /// Returns unsent commands to the front of the queue, in their old order. Ignores the limits,
    /// because the queue had accepted these commands before.
    pub(crate) fn requeue_front(&self, batch: Vec<QueuedCommand<I>>) {
        let mut lanes = self.lanes.lock();
        lanes.has_peers |= batch.iter().any(is_from_peer);
        for queued in batch.into_iter().rev() {
            let (source, bytes) = (queued.waiter.source, queued.waiter.bytes);
            if queued.command.is_renewal() {
                lanes.send_renewals_by(queued.waiter.since);
            }
            lanes.lane_of(&queued.command).requeue_front(source, bytes, queued);
        }
    }

    /// Removes and returns the commands that have waited for `timeout` or longer.
    pub(crate) fn take_overdue(
        &self,
        waited: impl Fn(&Waiter<I>) -> Duration,
        timeout: Duration,
    ) -> Vec<QueuedCommand<I>> {
        let is_overdue = |queued: &QueuedCommand<I>| waited(&queued.waiter) >= timeout;
        self.lanes.lock().remove_matching(|lane| lane.take_while_per_connection(is_overdue))
    }

    pub(crate) fn take_from_peers(&self) -> Vec<QueuedCommand<I>> {
        let mut lanes = self.lanes.lock();
        match std::mem::take(&mut lanes.has_peers) {
            true => lanes.remove_matching(|lane| lane.take_all(is_from_peer)),
            false => Vec::new(),
        }
    }

    /// Closes the queue for new commands, and returns those that still wait.
    pub(crate) fn close(&self) -> Vec<QueuedCommand<I>> {
        let mut lanes = self.lanes.lock();
        lanes.open = false;
        lanes.remove_matching(|lane| lane.take_all(|_| true))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use futures_util::FutureExt;
    use leasehold_core::{Acquire, Answer, Outcome, Renew};
    use leasehold_limits::table::{QUEUE_BYTES, QUEUE_COMMANDS};
    use leasehold_types::{
        Caller, FencingToken, Holder, LeaseTime, LeaseTtl, RequestId, ResourceName, Revision,
        Source, WaitLimit,
    };
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::propose::proposal::{Outcomes, Proposal};

    type At = <crate::TokioRuntime as openraft_rt::AsyncRuntime>::Instant;

    /// This many milliseconds after the start of the tests.
    fn at(ms: u64) -> At {
        static START: LazyLock<At> = LazyLock::new(At::now);
        *START + Duration::from_millis(ms)
    }

    fn acquire(name: &str) -> Command {
        Command::Acquire(Acquire {
            resource: ResourceName::new(name).expect("a name"),
            holder: Holder::new("h").expect("a holder"),
            request: RequestId::from_bytes([1; 16]),
            ttl: LeaseTtl::MIN,
            wait: WaitLimit::NONE,
            predecessor: None,
            terms: leasehold_types::ClaimOptions::default(),
            caller: Caller::NODE,
            principal: Default::default(),
            connection: Default::default(),
        })
    }

    fn renew(token: u64) -> Command {
        let tokens = FencingToken::new(token).into_iter().collect();
        Command::Renew(Renew { tokens, requests: Vec::new(), caller: Caller::NODE })
    }

    /// A renewal of leases that do not exist.
    fn renew_many(items: u64) -> Command {
        let tokens = (1..=items).filter_map(FencingToken::new).collect();
        Command::Renew(Renew { tokens, requests: Vec::new(), caller: Caller::NODE })
    }

    fn source(connection: u64) -> Source {
        Source { caller: Caller::from_number(7), connection }
    }

    fn queued(command: Command, origin: Origin, since: u64) -> QueuedCommand<At> {
        let reply = Proposal::with_reply().0;
        QueuedCommand::new(command, Source::NODE, origin, at(since), Duration::ZERO, reply)
    }

    fn put(queue: &Queue<At>, command: Command) -> Result<(), Fault> {
        queue.put(queued(command, Origin::Client, 0))
    }

    /// A queue in which one caller has room for this many `commands`.
    fn queue(commands: usize, batch: usize) -> Queue<At> {
        Queue::new(NodeLimits {
            queue_commands_max: 2 * commands,
            batch_commands_max: batch,
            ..NodeLimits::default()
        })
    }

    fn commands(batch: &[QueuedCommand<At>]) -> Vec<Command> {
        batch.iter().map(|queued| queued.command.clone()).collect()
    }

    #[test]
    fn a_full_command_queue_refuses_acquires_immediately_but_still_accepts_renewals() {
        let queue = queue(2, 10);
        assert_eq!((put(&queue, acquire("a")), put(&queue, acquire("b"))), (Ok(()), Ok(())));
        assert_eq!(put(&queue, acquire("c")), Err(QUEUE_COMMANDS.with(4).share().exceeded()));
        assert_eq!(put(&queue, renew(1)), Ok(()));
    }

    #[test]
    fn a_command_refused_by_the_queue_does_not_get_a_second_response() {
        let (queue, mut outcomes) = (queue(1, 10), Outcomes::default());
        for (number, taken) in [(1, Ok(())), (2, Err(QUEUE_COMMANDS.with(2).share().exceeded()))] {
            let (command, reply) = (acquire("a"), outcomes.reply_for(number));
            let queued = QueuedCommand::new(
                command,
                Source::NODE,
                Origin::Client,
                at(0),
                Duration::ZERO,
                reply,
            );
            assert_eq!(queue.put(queued), taken);
        }
        assert!(outcomes.next().now_or_never().is_none());
        drop(queue);
        assert_eq!(outcomes.next().now_or_never().map(|(number, _)| number), Some(1));
        assert!(outcomes.next().now_or_never().is_none());
    }

    #[test]
    fn a_withdrawal_comes_first_in_its_batch_but_stays_behind_its_acquire() {
        let withdraw = |id| Command::Withdraw { request: RequestId::from_bytes([id; 16]) };
        let queue = queue(100, 10);
        for command in [acquire("a"), withdraw(1), withdraw(2)] {
            put(&queue, command).expect("the queue has room");
        }
        assert_eq!(commands(&queue.take(at(0))), [withdraw(2), acquire("a"), withdraw(1)]);
    }

    #[test]
    fn renewals_have_priority_but_leave_a_quarter_of_each_batch_for_other_commands() {
        let queue = queue(100, 4);
        for name in ["a", "b", "c"] {
            put(&queue, acquire(name)).expect("the queue has room");
        }
        for token in 1..=5 {
            put(&queue, renew(token)).expect("the queue has room");
        }
        assert_eq!(commands(&queue.take(at(0))), [renew(1), renew(2), renew(3), acquire("a")]);
        assert_eq!(commands(&queue.take(at(0))), [renew(4), renew(5), acquire("b"), acquire("c")]);
        assert!(queue.take(at(0)).is_empty());
    }

    /// How many renewal items leave the queue before the command of `connection` does.
    fn items_before(queue: &Queue<At>, connection: u64) -> usize {
        let mut items = 0;
        loop {
            let batch = queue.take(at(0));
            assert!(!batch.is_empty(), "the renewal is lost");
            for queued in batch {
                if queued.waiter.source == source(connection) {
                    return items;
                }
                let Command::Renew(renew) = queued.command else {
                    panic!("only renewals are there")
                };
                items += renew.tokens.len();
            }
        }
    }

    #[test]
    fn a_small_renewal_overtakes_a_flood_of_large_renewals_from_the_same_ip() {
        let queue = Queue::new(NodeLimits::default());
        let put = |connection, command| {
            let (reply, proposal) = Proposal::with_reply();
            let source = source(connection);
            queue
                .put(QueuedCommand::new(
                    command,
                    source,
                    Origin::Client,
                    at(0),
                    Duration::ZERO,
                    reply,
                ))
                .map(|()| proposal)
        };
        let flood: Vec<_> =
            (0..6 * 64).map(|number| put(1 + number % 6, renew_many(5_000))).collect();
        assert!(flood.iter().any(Result::is_err), "the flood does not fill its share");
        let _answer = put(99, renew(1)).expect("a connection with less in the queue has room");
        let one_turn = TURN_BYTES / 64;
        assert!(items_before(&queue, 99) <= 6 * one_turn);
    }

    #[test]
    fn renewals_may_fill_a_whole_batch_only_if_no_other_commands_arrived_recently() {
        let queue = Queue::new(NodeLimits::default());
        for connection in 1..=8 {
            let reply = Proposal::with_reply().0;
            let large = renew_many(5_000);
            let source = source(connection);
            let large =
                QueuedCommand::new(large, source, Origin::Client, at(0), Duration::ZERO, reply);
            queue.put(large).expect("the queue has room");
        }
        let renewals_in_next_batch = |now| {
            let batch = queue.take(now);
            let bytes = batch.iter().filter(|queued| matches!(queued.command, Command::Renew(_)));
            bytes.map(|queued| queued.waiter.bytes).sum::<usize>()
        };
        assert!(renewals_in_next_batch(at(0)) > RENEWAL_BYTES_MAX);
        put(&queue, acquire("a")).expect("the queue has room");
        for now in [at(0), at(0), at(0) + LIMITED_FOR / 2] {
            assert!((1..=RENEWAL_BYTES_MAX).contains(&renewals_in_next_batch(now)));
        }
        assert!(renewals_in_next_batch(at(0) + LIMITED_FOR) > RENEWAL_BYTES_MAX);
    }

    #[test]
    fn a_large_renewal_is_split_but_gets_a_single_response() {
        let queue = Queue::new(NodeLimits::default());
        let (reply, proposal) = Proposal::with_reply();
        let whole = Renew {
            tokens: (1..=500).filter_map(FencingToken::new).collect(),
            requests: (1..=20_000_u128).map(|id| RequestId::from_bytes(id.to_le_bytes())).collect(),
            caller: source(1).caller,
        };
        let large = QueuedCommand::new(
            Command::Renew(whole.clone()),
            source(1),
            Origin::Client,
            at(0),
            Duration::ZERO,
            reply,
        );
        queue.put(large).expect("the queue has room");
        put(&queue, renew(1)).expect("the queue has room");
        let (mut tokens, mut requests) = (Vec::new(), Vec::new());
        for queued in
            std::iter::from_fn(|| Some(queue.take(at(0))).filter(|batch| !batch.is_empty()))
                .flatten()
        {
            let Command::Renew(renew) = queued.command else { panic!("only renewals are there") };
            if queued.waiter.source == source(1) {
                assert_eq!(renew.caller, whole.caller);
                assert!(requests.is_empty() || renew.tokens.is_empty(), "tokens come first");
                tokens.extend(renew.tokens);
                requests.extend(renew.requests);
            }
            queued.waiter.answer(Err(Fault::ShuttingDown));
        }
        assert_eq!((tokens, requests), (whole.tokens, whole.requests));
        assert_eq!(proposal.now_or_never(), Some(Err(Fault::ShuttingDown)));
    }

    #[test]
    fn a_batch_respects_the_byte_limit_but_contains_at_least_one_command() {
        let limits = NodeLimits { batch_bytes_max: 200, ..NodeLimits::default() };
        let queue = Queue::new(limits);
        put(&queue, acquire(&"x".repeat(250))).expect("the queue has room");
        for name in ["a", "b", "c"] {
            put(&queue, acquire(name)).expect("the queue has room");
        }
        assert_eq!(queue.take(at(0)).len(), 1);
        assert_eq!(commands(&queue.take(at(0))), [acquire("a"), acquire("b"), acquire("c")]);
    }

    #[test]
    fn the_queue_enforces_its_byte_limit_and_frees_capacity_on_dequeue() {
        let limits = NodeLimits { queue_bytes_max: 400, ..NodeLimits::default() };
        let queue = Queue::new(limits);
        put(&queue, acquire(&"x".repeat(100))).expect("the queue has room");
        assert_eq!(
            put(&queue, acquire(&"y".repeat(100))),
            Err(QUEUE_BYTES.with(400).share().exceeded())
        );
        let batch = queue.take(at(0));
        queue.requeue_front(batch);
        assert!(put(&queue, acquire(&"y".repeat(100))).is_err());
        assert_eq!(queue.take(at(0)).len(), 1);
        assert_eq!(put(&queue, acquire(&"y".repeat(100))), Ok(()));
    }

    #[test]
    fn requeued_commands_go_first_and_keep_their_order() {
        let queue = queue(100, 2);
        for name in ["a", "b", "c"] {
            put(&queue, acquire(name)).expect("the queue has room");
        }
        let batch = queue.take(at(0));
        queue.requeue_front(batch);
        assert_eq!(commands(&queue.take(at(0))), [acquire("a"), acquire("b")]);
    }

    #[test]
    fn overdue_and_forwarded_commands_can_be_removed() {
        let queue = queue(100, 10);
        for (since, origin) in [(0, Origin::Client), (50, Origin::Peer), (90, Origin::Client)] {
            queue.put(queued(acquire("a"), origin, since)).expect("the queue has room");
        }
        let waited = |waiter: &Waiter<At>| waiter.waited(at(100));
        assert_eq!(queue.take_overdue(waited, Duration::from_millis(60)).len(), 1);
        assert_eq!(queue.take_from_peers().len(), 1);
        assert_eq!(queue.take(at(0)).len(), 1);
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        Acquire,
        /// A renewal of this many leases, with this maximum commit delay in milliseconds.
        Renew(u64, u64),
        Pass(u64),
        Pulse,
        /// The client of the newest command disconnects.
        Withdraw,
        /// The next batch is refused, and returns to the queue.
        Refusal,
    }

    /// A proposer that acts only when the queue wakes it, or when its timer fires.
    struct Proposer {
        queue: Queue<At>,
        now: u64,
        timer: Option<At>,
        is_refused: bool,
        /// The queued commands, each with its time of arrival, its maximum commit delay, and whether
        /// it is withdrawn.
        waiting: Vec<(u64, u64, Proposal, bool)>,
    }

    impl Proposer {
        fn submit(&mut self, command: Command, delay: u64) {
            let (reply, proposal) = Proposal::with_reply();
            let (now, before) = (at(self.now), Duration::ZERO);
            let queued =
                QueuedCommand::new(command, source(delay), Origin::Client, now, before, reply);
            let put = self.queue.put(queued.with_commit_delay(Duration::from_millis(delay)));
            put.expect("delayed renewals leave room in the queue");
            self.waiting.push((self.now, delay, proposal, false));
        }

        /// Sends all batches that are due. Returns whether there was one.
        fn step(&mut self, is_pulse_due: bool) -> bool {
            let now = at(self.now);
            let is_woken = self.queue.arrived().now_or_never().is_some();
            if !is_woken && !is_pulse_due && self.timer.is_none_or(|timer| now < timer) {
                return false;
            }
            let first =
                if is_pulse_due { self.queue.take(now) } else { self.queue.take_if_due(now) };
            let (has_sent, mut batch) = (!first.is_empty(), first);
            while !batch.is_empty() {
                if std::mem::take(&mut self.is_refused) {
                    self.queue.requeue_front(batch);
                } else {
                    batch.into_iter().for_each(|queued| queued.waiter.answer(Ok(outcome())));
                }
                batch = self.queue.take_if_due(now);
            }
            self.timer = self.queue.renewals_due();
            has_sent
        }
    }

    fn outcome() -> Outcome {
        let (revision, answer) = (Revision(1), Answer::Renewed(Vec::new()));
        Outcome { revision, last_revision: revision, at: LeaseTime(0), commit_delay_us: 0, answer }
    }

    #[test]
    fn a_renewal_waits_for_other_commands_but_never_longer_than_its_commit_delay() {
        let event = prop_oneof![
            1 => Just(Event::Acquire),
            8 => (select(vec![1, 1, 1, 300, 2_000]), select(vec![0, 10, 250, 250, 250, 250]))
                .prop_map(|(items, delay)| Event::Renew(items, delay)),
            4 => select(vec![1, 9, 100]).prop_map(Event::Pass),
            1 => Just(Event::Pulse),
            1 => Just(Event::Refusal),
            1 => Just(Event::Withdraw),
        ];
        let required =
            ["whole delay", "shared batch", "full batch", "renewal stays behind", "withdrawal"];
        leasehold_sequences::check(200, vec(event, 1..40), &required, |events, states| {
            let (queue, waiting) = (queue(10, 100), Vec::new());
            let mut proposer = Proposer { queue, now: 0, timer: None, is_refused: false, waiting };
            for event in events.into_iter().chain([Event::Pass(250)]) {
                let mut steps = 1;
                match event {
                    Event::Acquire => proposer.submit(acquire("a"), 0),
                    Event::Renew(items, delay) => proposer.submit(renew_many(items), delay),
                    Event::Pass(ms) => steps = ms,
                    Event::Pulse => {}
                    Event::Withdraw => {
                        if let Some((.., proposal, is_withdrawn)) = proposer.waiting.last_mut() {
                            proposal.0.withdraw_delayed();
                            *is_withdrawn = true;
                        }
                    }
                    Event::Refusal => proposer.is_refused = true,
                }
                for _ in 0..steps {
                    proposer.now += u64::from(matches!(event, Event::Pass(_)));
                    let (now, is_pulse) = (proposer.now, matches!(event, Event::Pulse));
                    let is_due = proposer.waiting.iter().any(|it| it.0 + it.1 <= now);
                    let queued = proposer.queue.lanes.lock().renewals.bytes(Caller::NODE).0;
                    let is_full = proposer.waiting.len() >= 5 || queued >= 256 << 10;
                    let was_split = proposer.timer.is_some_and(|timer| timer <= at(now));
                    let has_sent = proposer.step(is_pulse);
                    assert!(
                        !has_sent || is_due || is_full || is_pulse || was_split,
                        "an early batch"
                    );
                    states.reach_if(has_sent && is_full && !is_due, "full batch");
                    states.reach_if(has_sent && proposer.timer.is_some(), "renewal stays behind");
                    proposer.waiting.retain_mut(|(since, delay, proposal, is_withdrawn)| {
                        let waited = now - *since;
                        let Some(outcome) = proposal.now_or_never() else {
                            assert!(waited < *delay, "a command has waited for {waited} ms");
                            return true;
                        };
                        let expected = (!*is_withdrawn).then_some(waited * 1_000);
                        assert_eq!(outcome.ok().map(|it| it.commit_delay_us), expected);
                        states.reach_if(*is_withdrawn, "withdrawal");
                        states.reach_if(waited > 0 && waited == *delay, "whole delay");
                        states.reach_if(waited > 0 && waited < *delay, "shared batch");
                        false
                    });
                }
            }
        });
    }

    #[test]
    fn a_closed_queue_is_drained_and_accepts_nothing() {
        let queue = queue(100, 10);
        put(&queue, renew(1)).expect("the queue has room");
        assert_eq!(queue.close().len(), 1);
        assert_eq!(put(&queue, renew(2)), Err(Fault::ShuttingDown));
    }
}
