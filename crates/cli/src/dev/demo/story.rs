//! Runs the demonstration step by step. A line is printed only after its event was observed. If an
//! expected event is not observed, the demonstration ends with a failure.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use leasehold_admin::InitOptions;
use leasehold_client::{Client, StoreClient};
use leasehold_clock::time_of_day;
use rustix::process::Signal;

use super::actor::{Actor, KEY, Order, RESOURCE, Report, TTL};
use super::timeline::{Timeline, Who};
use crate::dev::cluster::{Cluster, poll};
use crate::exit::Failure;
use crate::output::{Format, human, rfc3339, say};
use crate::page::ServedPage;
use crate::signals;

/// Time limit for an event that is observed by polling.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The time between B's steps on the page, so that a viewer can tell them apart.
const PAUSE_FOR_PAGE: Duration = Duration::from_secs(1);

/// Runs the demonstration. Fails at the first expected event that is not observed, or at a signal.
/// `with_page` begins when a browser has opened the page, and keeps the cluster until a signal.
pub(crate) async fn play(format: Format, with_page: bool) -> Result<(), Failure> {
    let mut signals = signals::ending()?;
    let story = async {
        let (mut story, mut page) = (Story::begin(Timeline::begin(format)).await?, None);
        if with_page {
            let ServedPage { url, page, .. } = page.insert(story.cluster.page().await?);
            story.show(Who::Cluster, &format!("the story begins when you open {url}"))?;
            page.opened().await;
            story.pause = PAUSE_FOR_PAGE;
        }
        story.without_the_fence().await?;
        story.with_the_fence().await?;
        Ok::<_, Failure>((story.end().await?, page))
    };
    let (cluster, page) = tokio::select! {
        ended = story => ended?,
        signal = signals.next() => {
            return Err(Failure::other(format!("interrupted by {}", signals::name(signal))));
        }
    };
    if let Some(ServedPage { url, .. }) = &page {
        let middle = rfc3339(time_of_day().as_millis() as u64 - 5_000);
        say(&format!(
            "\nThe whole story is at {url}&time={middle}&range=12\nCtrl-C stops the page."
        ));
        signals.next().await;
    }
    cluster.stop().await;
    Ok(())
}

struct Story {
    timeline: Timeline,
    cluster: Cluster,
    client: Client,
    store: StoreClient,
    a: Actor,
    b: Actor,
    tokens: Vec<u64>,
    pause: Duration,
}

impl Story {
    async fn begin(timeline: Timeline) -> Result<Self, Failure> {
        timeline.chapter("Three lease nodes and a fenced store, each a process of its own")?;
        // Tokens begin with 1, so that a reader can compare them at a glance.
        let init = InitOptions { ignores_clock: true, ..InitOptions::default() };
        let cluster = Cluster::start(None, Some(3), false, None, &init).await?;
        let leader = observe("a leader", async || cluster.leader().await).await?;
        let pids =
            Vec::from_iter(cluster.daemons.iter().map(|it| format!("{} {}", it.name, it.pid)));
        timeline.show(Who::Cluster, &format!("started ({})", pids.join(", ")))?;
        timeline.show(Who::Cluster, &format!("{} leads, term {}", leader.name, leader.term))?;
        let (client, store) = cluster.clients()?;
        let (a, b) = (Actor::start("A", &cluster)?, Actor::start("B", &cluster)?);
        let pids = format!("A (pid {}) and B (pid {})", a.child.pid, b.child.pid);
        timeline.show(Who::Cluster, &format!("two clients of {RESOURCE}: {pids}"))?;
        Ok(Self {
            timeline,
            cluster,
            client,
            store,
            a,
            b,
            tokens: Vec::new(),
            pause: Duration::ZERO,
        })
    }

    /// Shows that A's late write overwrites a plain file, although the lease works correctly.
    async fn without_the_fence(&mut self) -> Result<(), Failure> {
        self.timeline.chapter("1. A lease, and a plain file, which does not check tokens")?;
        let path = self.cluster.folder.join("balance.txt");
        let write = |text: &str| Order::WriteFile(path.clone(), text.to_owned());
        let asked = Instant::now();
        self.a_acquires().await?;
        self.a_checks_and_is_paused().await?;
        self.show(Who::B, "wants the lease too, and waits in the queue")?;
        self.b.send(Order::Acquire).await?;
        self.b_is_granted(asked).await?;
        expect("B's write", self.b.ask(write("100, by B")).await?, Report::Written)?;
        self.show(Who::B, "writes \"100, by B\" to the file")?;
        expect("A's late write", self.a_wakes(write("7, by A")).await?, Report::Written)?;
        self.show(Who::A, "writes \"7, by A\", not knowing that two seconds are gone")?;
        expect("what is in the file", std::fs::read_to_string(&path)?.as_str(), "7, by A")?;
        self.show(Who::File, "now says \"7, by A\". B's write is lost, and nobody got an error.")?;
        self.a_checks_and_b_releases().await
    }

    /// Repeats the steps with the fenced store, and also kills the leader. The store refuses A's
    /// late write. Then the killed node restarts from its disk, and catches up.
    async fn with_the_fence(&mut self) -> Result<(), Failure> {
        let title = "2. The same, with the fenced store; and this time the leader dies as well";
        self.timeline.chapter(title)?;
        let asked = Instant::now();
        let old = self.a_acquires().await?;
        self.stores(Who::A, "50, by A", old).await?;
        self.a_checks_and_is_paused().await?;
        self.b.send(Order::Acquire).await?;
        let queue = async || self.client.get(RESOURCE).await.ok().filter(|it| it.queue_length > 0);
        observe("B in the queue", queue).await?;
        self.show(Who::B, "waits in the queue")?;
        let killed = self.the_leader_dies().await?;
        let new = self.b_is_granted(asked).await?;
        self.stores(Who::B, "100, by B", new).await?;
        let report = self.a_wakes(Order::WriteStore("7, by A".to_owned())).await?;
        expect("what the store says to A", report, Report::Stale(old, new))?;
        self.show(Who::A, &format!("writes \"7, by A\" under token {old}"))?;
        let refusal = format!("refuses the write: STALE_TOKEN, because it has seen token {new}");
        self.show(Who::Store, &refusal)?;
        let entry = self.store.get(RESOURCE, KEY, None).await?.entry;
        let entry = entry.map(|entry| (entry.value, entry.token));
        expect("what is in the store", entry, Some(("100, by B".into(), new)))?;
        self.show(Who::Store, &format!("still says \"100, by B\", written under token {new}"))?;
        self.a_checks_and_b_releases().await?;

        self.timeline.chapter("3. The killed node returns")?;
        self.cluster.start_node(&killed)?;
        let node = async || self.cluster.node(&killed).await.filter(|node| node.last_token >= new);
        let node = observe("the killed node to catch up", node).await?;
        let (role, token) = (node.role, node.last_token);
        self.show(Who::Cluster, &format!("{killed} is back ({role}) and knows of token {token}"))
    }

    async fn a_acquires(&mut self) -> Result<u64, Failure> {
        let report = self.a.ask(Order::Acquire).await?;
        let (token, ttl) = (self.new_token("A", report)?, human(TTL));
        self.show(Who::A, &format!("holds the lease, token {token}, for {ttl} at a time"))?;
        Ok(token)
    }

    /// Pauses A after its check and before its write. No client library can detect a pause at this
    /// point.
    async fn a_checks_and_is_paused(&mut self) -> Result<(), Failure> {
        let report = self.a.ask(Order::Check).await?;
        let Report::Held(ms) = report else { return Err(unexpected("A's check", report, "held")) };
        self.show(Who::A, &format!("asks: may I write? Yes, for another {ms} ms. Now ..."))?;
        self.a.child.signal(Signal::STOP)?;
        self.show(Who::Trouble, "A is stopped (SIGSTOP), as if its machine had been suspended")
    }

    /// Checks that B gets a larger token, and not before A's lease has expired.
    async fn b_is_granted(&mut self, a_asked: Instant) -> Result<u64, Failure> {
        let report = self.b.receive().await?;
        let token = self.new_token("B", report)?;
        // A's lease lasts at least one ttl, counted from A's request. Allow for the clock rates of
        // client and server, which may each be off by 0.1 %.
        let waited = a_asked.elapsed();
        if waited < TTL * 998 / 1_000 {
            let why = format!("B was granted the lease after {waited:?}, before A's lease ended");
            return Err(Failure::other(why));
        }
        self.show(Who::B, &format!("is granted the lease when A's has run out: token {token}"))?;
        Ok(token)
    }

    /// Resumes A with `write` as its next step, and returns its report.
    async fn a_wakes(&mut self, write: Order) -> Result<Report, Failure> {
        tokio::time::sleep(self.pause).await;
        self.a.send(write).await?;
        self.a.child.signal(Signal::CONT)?;
        self.show(Who::Trouble, "A wakes up (SIGCONT) and goes on where it was: it writes")?;
        self.a.receive().await
    }

    async fn a_checks_and_b_releases(&mut self) -> Result<(), Failure> {
        let report = self.a.ask(Order::Check).await?;
        let Report::Lost(why) = report else { return Err(unexpected("A's check", report, "lost")) };
        self.show(Who::A, &format!("asks again: may I write? No: {why}"))?;
        tokio::time::sleep(self.pause).await;
        expect("B's release", self.b.ask(Order::Release).await?, Report::Released)?;
        self.show(Who::B, "gives the lease back")
    }

    async fn stores(&mut self, who: Who, text: &str, token: u64) -> Result<(), Failure> {
        let actor = if who == Who::A { &mut self.a } else { &mut self.b };
        let report = actor.ask(Order::WriteStore(text.to_owned())).await?;
        expect("a write to the store", report, Report::Written)?;
        self.show(who, &format!("writes \"{text}\" under token {token}"))?;
        self.show(Who::Store, &format!("accepts it, and now refuses tokens below {token}"))
    }

    /// Kills the leader, waits for the next one, and returns the name of the killed node.
    async fn the_leader_dies(&mut self) -> Result<String, Failure> {
        let old = observe("a leader", async || self.cluster.leader().await).await?;
        self.cluster.kill_node(&old.name).await?;
        let killed = Instant::now();
        self.show(Who::Trouble, &format!("{}, the leader, is killed (SIGKILL)", old.name))?;
        let new = observe("another leader", async || {
            self.cluster.leader().await.filter(|it| it.term > old.term && it.node_id != old.node_id)
        });
        let (new, took) = (new.await?, killed.elapsed().as_secs_f64());
        let text = format!("{} leads now, term {}, {took:.1} s later", new.name, new.term);
        self.show(Who::Cluster, &text).map(|()| old.name)
    }

    async fn end(mut self) -> Result<Cluster, Failure> {
        let tokens = Vec::from_iter(self.tokens.iter().map(u64::to_string)).join(" < ");
        self.a.child.process.kill().await?;
        self.b.child.process.kill().await?;
        self.timeline.chapter("What was shown")?;
        self.timeline.sum_up(&[
            &format!(
                "Every grant had a larger token than the one before, even after the leader died: \
                 {tokens}."
            ),
            "Each grant came only after the previous lease had ended.",
            "A lease alone did not stop a client that was paused between asking and writing.",
            "The store did: it refused the late write and kept the newer value.",
        ])?;
        Ok(self.cluster)
    }

    /// The token of a report. Fails if it is not larger than that of the previous grant.
    fn new_token(&mut self, who: &str, report: Report) -> Result<u64, Failure> {
        let Report::Acquired(token) = report else {
            return Err(unexpected(&format!("{who}'s lease"), report, "acquired"));
        };
        if let Some(last) = self.tokens.last().filter(|last| **last >= token) {
            return Err(Failure::other(format!("{who} was granted token {token} after {last}")));
        }
        self.tokens.push(token);
        Ok(token)
    }

    fn show(&self, who: Who, what: &str) -> Result<(), Failure> {
        self.timeline.show(who, what)
    }
}

async fn observe<T>(what: &str, look: impl AsyncFn() -> Option<T>) -> Result<T, Failure> {
    let seen = poll(TIMEOUT, look).await;
    seen.ok_or_else(|| Failure::other(format!("{what} was not observed in time")))
}

fn expect<T: PartialEq + Debug>(what: &str, seen: T, expected: T) -> Result<(), Failure> {
    if seen == expected { Ok(()) } else { Err(unexpected(what, seen, expected)) }
}

fn unexpected(what: &str, seen: impl Debug, expected: impl Debug) -> Failure {
    Failure::other(format!("{what} was {seen:?} instead of {expected:?}"))
}
