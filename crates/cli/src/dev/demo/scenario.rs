//! Runs the demonstration step by step. A line is printed only after its event was observed. If an
//! expected event is not observed, the demonstration ends with a failure.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use leasehold_admin::InitOptions;
use leasehold_client::{Client, StoreClient};
use leasehold_clock::wall_clock_time;
use rustix::process::Signal;

use super::actor::{Actor, Instruction, KEY, RESOURCE, Report};
use super::timeline::{Participant, Timeline};
use crate::dev::cluster::{Cluster, poll};
use crate::exit::Failure;
use crate::output::{Format, format_duration, rfc3339, say};
use crate::signals;
use crate::web_ui::UiHandle;

/// A's ttl is short, because the viewer waits for its lease to expire.
const TTL_OF_A: Duration = Duration::from_secs(2);
/// B's lease must outlast the stalls of a busy machine.
const TTL_OF_B: Duration = Duration::from_secs(600);
/// How often A may lose its lease before it is paused.
const EARLY_LOSSES_MAX: usize = 20;
/// Time limit for an event that is observed by polling.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time between B's steps in the web UI, so that a viewer can tell them apart.
const PAUSE_FOR_UI: Duration = Duration::from_secs(1);

/// Runs the demonstration. Fails at the first expected event that is not observed, or at a signal.
/// With `with_ui`, starts when a browser opens the web UI, and keeps the cluster until a signal.
pub(crate) async fn play(format: Format, with_ui: bool) -> Result<(), Failure> {
    let mut signals = signals::catch_termination()?;
    let scenario = async {
        let (mut scenario, mut web_ui) = (Scenario::begin(Timeline::begin(format)).await?, None);
        if with_ui {
            let UiHandle { url, web_ui, .. } = web_ui.insert(scenario.cluster.web_ui().await?);
            scenario.show(Participant::Cluster, &format!("the demo begins when you open {url}"))?;
            web_ui.opened().await;
            scenario.pause = PAUSE_FOR_UI;
        }
        scenario.run_without_fencing().await?;
        scenario.run_with_fencing().await?;
        Ok::<_, Failure>((scenario.end().await?, web_ui))
    };
    let (cluster, web_ui) = tokio::select! {
        ended = scenario => ended?,
        signal = signals.next() => {
            return Err(Failure::other(format!("interrupted by {}", signals::name(signal))));
        }
    };
    if let Some(UiHandle { url, .. }) = &web_ui {
        let middle = rfc3339(wall_clock_time().as_millis() as u64 - 5_000);
        say(&format!(
            "\nThe full timeline is at {url}&time={middle}&range=12\nCtrl-C stops the web UI."
        ));
        signals.next().await;
    }
    cluster.stop().await;
    Ok(())
}

/// The lease that A holds when it is paused.
struct PausedLease {
    token: u64,
    asked_at: Instant,
}

struct Scenario {
    timeline: Timeline,
    cluster: Cluster,
    client: Client,
    store: StoreClient,
    a: Actor,
    b: Actor,
    tokens: Vec<u64>,
    pause: Duration,
}

impl Scenario {
    async fn begin(timeline: Timeline) -> Result<Self, Failure> {
        timeline
            .print_heading("Three lease nodes and a fenced store, each in a separate process")?;
        // Tokens begin with 1, so that a reader can compare them at a glance.
        let init = InitOptions { ignores_clock: true, ..InitOptions::default() };
        let cluster = Cluster::start(None, Some(3), false, None, &init).await?;
        let leader = observe("a leader", async || cluster.leader().await).await?;
        let pids =
            Vec::from_iter(cluster.daemons.iter().map(|it| format!("{} {}", it.name, it.pid)));
        timeline.show(Participant::Cluster, &format!("started ({})", pids.join(", ")))?;
        timeline
            .show(Participant::Cluster, &format!("{} leads, term {}", leader.name, leader.term))?;
        let (client, store) = cluster.clients()?;
        let (a, b) = (Actor::start("A", &cluster)?, Actor::start("B", &cluster)?);
        let pids = format!("A (pid {}) and B (pid {})", a.child.pid, b.child.pid);
        timeline.show(Participant::Cluster, &format!("two clients of {RESOURCE}: {pids}"))?;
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
    async fn run_without_fencing(&mut self) -> Result<(), Failure> {
        self.timeline.print_heading("1. A lease, and a plain file, which does not check tokens")?;
        let path = self.cluster.directory.join("balance.txt");
        let write = |text: &str| Instruction::WriteFile(path.clone(), text.to_owned());
        let paused = self.pause_a_with_lease(None).await?;
        self.claim_as_b().await?;
        self.wait_for_grant_to_b(paused.asked_at).await?;
        expect("B's write", self.b.ask(write("100, by B")).await?, Report::Written)?;
        self.show(Participant::B, "writes \"100, by B\" to the file")?;
        expect("A's late write", self.resume_a(write("7, by A")).await?, Report::Written)?;
        self.show(Participant::A, "writes \"7, by A\", not knowing that two seconds have passed")?;
        expect("what is in the file", std::fs::read_to_string(&path)?.as_str(), "7, by A")?;
        self.show(
            Participant::File,
            "now says \"7, by A\". B's write is lost, and nobody got an error.",
        )?;
        self.check_a_and_release_b().await
    }

    /// Repeats the steps with the fenced store, and also kills the leader. The store refuses A's
    /// late write. Then the killed node restarts from its disk, and catches up.
    async fn run_with_fencing(&mut self) -> Result<(), Failure> {
        let title = "2. The same, with the fenced store; and this time the leader dies as well";
        self.timeline.print_heading(title)?;
        let PausedLease { token: old, asked_at } =
            self.pause_a_with_lease(Some("50, by A")).await?;
        self.claim_as_b().await?;
        let killed = self.kill_leader().await?;
        let new = self.wait_for_grant_to_b(asked_at).await?;
        self.write_to_store(Participant::B, "100, by B", new).await?;
        let report = self.resume_a(Instruction::WriteStore("7, by A".to_owned())).await?;
        expect("what the store says to A", report, Report::Stale(old, new))?;
        self.show(Participant::A, &format!("writes \"7, by A\" under token {old}"))?;
        let refusal = format!("refuses the write: STALE_TOKEN, because it has seen token {new}");
        self.show(Participant::Store, &refusal)?;
        let entry = self.store.get(RESOURCE, KEY, None).await?.entry;
        let entry = entry.map(|entry| (entry.value, entry.token));
        expect("what is in the store", entry, Some(("100, by B".into(), new)))?;
        self.show(
            Participant::Store,
            &format!("still says \"100, by B\", written under token {new}"),
        )?;
        self.check_a_and_release_b().await?;

        self.timeline.print_heading("3. The killed node returns")?;
        self.cluster.start_node(&killed)?;
        let node = async || self.cluster.node(&killed).await.filter(|node| node.last_token >= new);
        let node = observe("the killed node to catch up", node).await?;
        let (role, token) = (node.role, node.last_token);
        self.show(
            Participant::Cluster,
            &format!("{killed} is back ({role}) and knows of token {token}"),
        )
    }

    /// Lets A acquire the lease, write `text` to the store and check the lease, and then pauses it.
    /// On a busy machine, the short lease can expire before the check. A then starts again.
    async fn pause_a_with_lease(&mut self, text: Option<&str>) -> Result<PausedLease, Failure> {
        for _ in 0..EARLY_LOSSES_MAX {
            let asked_at = Instant::now();
            let token = self.acquire_as_a().await?;
            let written = match text {
                Some(text) => self.write_to_store(Participant::A, text, token).await,
                None => Ok(()),
            };
            match self.a.ask(Instruction::Check).await? {
                Report::Held(ms) => {
                    // The write was allowed to fail only with a lost lease.
                    written?;
                    self.pause_a_after_check(ms)?;
                    return Ok(PausedLease { token, asked_at });
                }
                Report::Lost(why) => {
                    self.show(Participant::A, &format!("has lost it, and starts again: {why}"))?;
                }
                report => return Err(unexpected("A's check", report, "held")),
            }
        }
        let ttl = format_duration(TTL_OF_A);
        Err(Failure::other(format!("this machine is too busy for A to keep a lease of {ttl}")))
    }

    async fn acquire_as_a(&mut self) -> Result<u64, Failure> {
        let report = self.a.ask(Instruction::Acquire(TTL_OF_A)).await?;
        let token = self.new_token("A", report)?;
        let ttl = format_duration(TTL_OF_A);
        self.show(Participant::A, &format!("holds the lease, token {token}, for {ttl} at a time"))?;
        Ok(token)
    }

    /// Pauses A after its check and before its write. No client library can detect a pause at this
    /// point.
    fn pause_a_after_check(&self, ms: u64) -> Result<(), Failure> {
        self.show(
            Participant::A,
            &format!("asks: may I write? Yes, for another {ms} ms. Now ..."),
        )?;
        self.a.child.signal(Signal::STOP)?;
        self.show(
            Participant::Trouble,
            "A is stopped (SIGSTOP), as if its machine had been suspended",
        )
    }

    /// Waits until the cluster has B's claim. On a busy machine, A's lease can expire first, so that
    /// B is never seen in the queue.
    async fn claim_as_b(&mut self) -> Result<(), Failure> {
        self.b.send(Instruction::Acquire(TTL_OF_B)).await?;
        let is_queued = observe("B's claim", async || {
            let status = self.client.get(RESOURCE).await.ok()?;
            let is_granted = status.lease.is_some_and(|it| it.holder.as_str() == self.b.child.name);
            (is_granted || status.queue_length > 0).then_some(!is_granted)
        });
        let waits = if is_queued.await? { ", and waits in the queue" } else { "" };
        self.show(Participant::B, &format!("wants the lease too{waits}"))
    }

    /// Checks that B gets a larger token, and not before A's lease has expired.
    async fn wait_for_grant_to_b(&mut self, a_asked: Instant) -> Result<u64, Failure> {
        let report = self.b.receive().await?;
        let token = self.new_token("B", report)?;
        // A's lease lasts at least one ttl, counted from A's request. Allow for the clock rates of
        // client and server, which may each be off by 0.1 %.
        let waited = a_asked.elapsed();
        if waited < TTL_OF_A * 998 / 1_000 {
            let why = format!("B was granted the lease after {waited:?}, before A's lease ended");
            return Err(Failure::other(why));
        }
        self.show(
            Participant::B,
            &format!("is granted the lease when A's lease expires: token {token}"),
        )?;
        Ok(token)
    }

    /// Resumes A with `write` as its next step, and returns its report.
    async fn resume_a(&mut self, write: Instruction) -> Result<Report, Failure> {
        tokio::time::sleep(self.pause).await;
        self.a.send(write).await?;
        self.a.child.signal(Signal::CONT)?;
        self.show(Participant::Trouble, "A wakes up (SIGCONT) and continues: it writes")?;
        self.a.receive().await
    }

    async fn check_a_and_release_b(&mut self) -> Result<(), Failure> {
        let report = self.a.ask(Instruction::Check).await?;
        let Report::Lost(why) = report else { return Err(unexpected("A's check", report, "lost")) };
        self.show(Participant::A, &format!("asks again: may I write? No: {why}"))?;
        tokio::time::sleep(self.pause).await;
        expect("B's release", self.b.ask(Instruction::Release).await?, Report::Released)?;
        self.show(Participant::B, "releases the lease")
    }

    async fn write_to_store(
        &mut self,
        who: Participant,
        text: &str,
        token: u64,
    ) -> Result<(), Failure> {
        let actor = if who == Participant::A { &mut self.a } else { &mut self.b };
        let report = actor.ask(Instruction::WriteStore(text.to_owned())).await?;
        expect("a write to the store", report, Report::Written)?;
        self.show(who, &format!("writes \"{text}\" under token {token}"))?;
        self.show(Participant::Store, &format!("accepts it, and now refuses tokens below {token}"))
    }

    /// Kills the leader, waits for the next one, and returns the name of the killed node.
    async fn kill_leader(&mut self) -> Result<String, Failure> {
        let old = observe("a leader", async || self.cluster.leader().await).await?;
        self.cluster.kill_node(&old.name).await?;
        let killed = Instant::now();
        self.show(Participant::Trouble, &format!("{}, the leader, is killed (SIGKILL)", old.name))?;
        let new = observe("another leader", async || {
            self.cluster.leader().await.filter(|it| it.term > old.term && it.node_id != old.node_id)
        });
        let (new, took) = (new.await?, killed.elapsed().as_secs_f64());
        let text = format!("{} leads now, term {}, {took:.1} s later", new.name, new.term);
        self.show(Participant::Cluster, &text).map(|()| old.name)
    }

    async fn end(mut self) -> Result<Cluster, Failure> {
        let tokens = Vec::from_iter(self.tokens.iter().map(u64::to_string)).join(" < ");
        self.a.child.process.kill().await?;
        self.b.child.process.kill().await?;
        self.timeline.print_heading("What was shown")?;
        self.timeline.print_summary(&[
            &format!(
                "Every grant had a larger token than the one before, even after the leader died: \
                 {tokens}."
            ),
            "Each grant came only after the previous lease had ended.",
            "A lease alone did not stop a client that was paused between asking and writing.",
            "The fenced store refused the late write and kept the newer value.",
        ])?;
        Ok(self.cluster)
    }

    /// Extracts the token from a report. Fails unless it exceeds the previous grant's token.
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

    fn show(&self, who: Participant, what: &str) -> Result<(), Failure> {
        self.timeline.show(who, what)
    }
}

async fn observe<T>(what: &str, probe: impl AsyncFn() -> Option<T>) -> Result<T, Failure> {
    let seen = poll(TIMEOUT, probe).await;
    seen.ok_or_else(|| Failure::other(format!("{what} was not observed in time")))
}

fn expect<T: PartialEq + Debug>(what: &str, seen: T, expected: T) -> Result<(), Failure> {
    if seen == expected { Ok(()) } else { Err(unexpected(what, seen, expected)) }
}

fn unexpected(what: &str, seen: impl Debug, expected: impl Debug) -> Failure {
    Failure::other(format!("{what} was {seen:?} instead of {expected:?}"))
}
