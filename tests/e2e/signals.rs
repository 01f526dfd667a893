//! Sends series of signals to `lock` and `once`, and checks the promises of their help and of
//! `docs/recipes.md`.
//!
//! The *command* is `leasehold lock` or `leasehold once`, and the *job* is the shell that it runs.
//! Signals race with each other, so a scenario can have several correct outcomes. `SEED=7` in the
//! environment selects other scenarios.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use fastrand::Rng;
use futures_util::{StreamExt, stream};
use leasehold_client::{Client, ClientConfig, StoreClient, WatchEventKind};
use leasehold_testkit::os::{is_childless, process_state};
use nix::sys::signal::Signal::{
    self, SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGUSR1, SIGWINCH,
};
use nix::sys::signal::kill;
use nix::unistd::Pid;
use tokio::sync::Semaphore;

use crate::harness::{Cluster, TIMEOUT, TRACKS_DETACHED_PROCESSES, is_running};

const SIGNALS: [Signal; 10] =
    [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGCONT, SIGTSTP, SIGSTOP, SIGWINCH, SIGKILL];
/// The signals that ask the command to end.
const ENDING: [Signal; 4] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];
const FORWARDED: [Signal; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGCONT];
const SUSPENDING: [Signal; 2] = [SIGTSTP, SIGSTOP];

/// Stands for the exit code of a command that SIGKILL has ended.
const KILLED: i32 = -9;
const LEASE_LOST: i32 = 76;

/// The `sh` of macOS is bash 3.2, which runs a trap twice or crashes if two signals come together.
const SHELL: &str = if cfg!(target_os = "macos") { "/bin/dash" } else { "sh" };

/// The job logs its processes, the signals that it traps, and its exit. It exits when it reads
/// `exit`.
const JOB: &str = r#"
    [ -z "$BASH_VERSION" ] || trap 'exit 131' QUIT # bash would ignore it
    finish() { echo exit; exit $STATUS; }
    for signal in $TRAPPED; do trap "echo SIG$signal; trapped=1" $signal; done
    for signal in $EXITS_AFTER; do trap "echo SIG$signal; finish" $signal; done
    # `false && ... &` would also fork. On a busy machine, that child can outlive the job.
    if $DAEMON; then
        launch new-session sh -c '$STUBBORN && trap "" TERM; echo daemon $$; exec sleep 600' &
    fi
    if $STUBBORN; then
        sh -c 'trap "" HUP INT QUIT TERM USR1; echo stubborn $$; exec sleep 600' &
    fi
    echo watchdog $PPID; echo job $$
    while trapped=; read line || [ "$trapped" ]; do [ "$line" != exit ] || finish; done"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Target {
    Command,
    /// The process group of the command.
    Group,
    Watchdog,
    Job,
    /// The command, the watchdog and the job, as under systemd.
    All,
}

/// The state of the command at the first signal.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Waiting,
    Starting,
    Running,
    /// The job has exited, but a child that ignores TERM still runs.
    Stopping,
}

/// What the job does after HUP, INT, QUIT or TERM.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Reaction {
    Dies,
    Exits,
    Continues,
}

const PHASES: [Phase; 4] = [Phase::Waiting, Phase::Starting, Phase::Running, Phase::Stopping];
const REACTIONS: [Reaction; 3] = [Reaction::Dies, Reaction::Exits, Reaction::Continues];

#[derive(Clone, Debug)]
struct Scenario {
    subcommand: &'static str,
    phase: Phase,
    signals: Vec<(Signal, Target)>,
    /// The test does not wait for the effect of a signal before it sends the next one.
    is_burst: bool,
    /// The command gets no CONT until its lease has expired.
    stays_suspended: bool,
    reaction: Reaction,
    /// The status with which the job exits.
    status: i32,
    /// The job has a child in a session of its own.
    has_daemon: bool,
    /// The job has a child that only KILL ends. Its daemon then ignores TERM, too.
    has_stubborn_child: bool,
}

/// All ordered pairs of signals, systemd's stop sequence in every phase, and random scenarios.
fn all_scenarios(seed: u64) -> Vec<Scenario> {
    use Target::{All, Command, Group, Job, Watchdog};
    let plain = |signals: &[Signal], target| Scenario {
        subcommand: "once",
        phase: Phase::Running,
        signals: signals.iter().map(|signal| (*signal, target)).collect(),
        is_burst: false,
        stays_suspended: false,
        reaction: Reaction::Continues,
        status: 0,
        has_daemon: TRACKS_DETACHED_PROCESSES,
        has_stubborn_child: false,
    };
    let mut all = Vec::new();
    for first in SIGNALS.into_iter().filter(|signal| *signal != SIGKILL) {
        all.extend(SIGNALS.map(|second| plain(&[first, second], Command)));
    }
    for reaction in REACTIONS {
        for (phase, target) in PHASES.into_iter().flat_map(|it| [(it, Command), (it, All)]) {
            let systemd = Scenario { phase, reaction, ..plain(&[SIGTERM, SIGCONT], target) };
            all.push(Scenario { has_stubborn_child: phase == Phase::Stopping, ..systemd });
        }
        for (signal, target) in [(SIGSTOP, Group), (SIGKILL, Group), (SIGKILL, Watchdog)] {
            let one = Scenario { reaction, has_stubborn_child: true, ..plain(&[signal], target) };
            all.push(Scenario { stays_suspended: signal == SIGSTOP, ..one });
        }
    }
    let signals = vec![(SIGSTOP, Watchdog), (SIGTERM, Command)];
    all.push(Scenario { signals, ..plain(&[], Command) });
    all.retain(Scenario::is_valid);

    let mut random = Rng::with_seed(seed);
    let generate = || {
        let length = random.usize(1..=5);
        let targets = [Command, Command, Group, Watchdog, Job, All];
        let signal = |_| (random.choice(SIGNALS).unwrap(), random.choice(targets).unwrap());
        Scenario {
            signals: (0..length).map(signal).collect(),
            subcommand: random.choice(["lock", "once"]).unwrap(),
            phase: random.choice(PHASES).unwrap(),
            is_burst: random.bool(),
            stays_suspended: random.bool(),
            reaction: random.choice(REACTIONS).unwrap(),
            status: random.choice([0, 0, 3]).unwrap(),
            has_daemon: random.bool() && TRACKS_DETACHED_PROCESSES,
            has_stubborn_child: random.bool(),
        }
    };
    all.extend(std::iter::repeat_with(generate).filter(Scenario::is_valid).take(60));
    all
}

impl Target {
    fn includes_command(self) -> bool {
        matches!(self, Self::Command | Self::Group | Self::All)
    }

    fn includes_job(self) -> bool {
        matches!(self, Self::Job | Self::All)
    }
}

impl Scenario {
    fn has(&self, signals: &[Signal], is_target: impl Fn(Target) -> bool) -> bool {
        self.signals.iter().any(|(signal, target)| signals.contains(signal) && is_target(*target))
    }

    fn begins_early(&self) -> bool {
        matches!(self.phase, Phase::Waiting | Phase::Starting)
    }

    fn is_valid(&self) -> bool {
        // Nothing is promised if both the command and the watchdog are killed or suspended.
        let halting = [SIGKILL, SIGSTOP, SIGTSTP];
        let halts_command = self.has(&halting, Target::includes_command)
            || self.has(&[SIGTSTP], Target::includes_job);
        let halts_watchdog = self.has(&halting, |it| matches!(it, Target::Watchdog | Target::All));
        let needs_job = self.has(&SIGNALS, |it| !matches!(it, Target::Command | Target::Group));
        let last = self.signals.iter().rfind(|(signal, target)| {
            target.includes_command() && [SIGCONT, SIGSTOP, SIGTSTP].contains(signal)
        });
        let ends_suspended = last.is_some_and(|(signal, _)| *signal != SIGCONT);
        let is_impossible = self.begins_early() && (needs_job || self.stays_suspended)
            || self.stays_suspended && !ends_suspended
            || self.phase == Phase::Stopping && !self.has_stubborn_child;
        !(is_impossible || halts_command && halts_watchdog)
    }

    /// Whether the claim may have to expire. Only such a scenario has a short ttl.
    fn may_expire(&self) -> bool {
        self.stays_suspended
            || self.begins_early()
            || self.has(&[SIGKILL], Target::includes_command)
    }

    /// The exit codes that the signals of this scenario can cause. If there is none, the test lets
    /// the job exit.
    fn forced_codes(&self) -> Vec<i32> {
        let code = |&(signal, target): &(Signal, Target)| match (signal, target) {
            (SIGKILL, Target::Command | Target::Group) => Some(KILLED),
            (SIGKILL, Target::Watchdog) => Some(1),
            (SIGCONT | SIGSTOP | SIGTSTP | SIGWINCH, _) | (_, Target::Watchdog) => None,
            _ if self.phase == Phase::Stopping => None,
            _ if signal == SIGKILL
                || self.phase == Phase::Waiting
                || self.reaction == Reaction::Dies =>
            {
                Some(128 + signal as i32)
            }
            _ => (self.reaction == Reaction::Exits && signal != SIGUSR1).then_some(self.status),
        };
        let lost = self.stays_suspended.then_some(LEASE_LOST);
        self.signals.iter().filter_map(code).chain(lost).collect()
    }

    fn allowed_codes(&self) -> Vec<i32> {
        let mut codes = self.forced_codes();
        if codes.is_empty() || self.phase == Phase::Stopping {
            codes.push(self.status);
        }
        if self.phase == Phase::Starting {
            // The job may have no traps yet.
            let fatal = |signal: &Signal| FORWARDED.contains(signal) && *signal != SIGCONT;
            let signals = self.signals.iter().map(|(signal, _)| *signal).filter(fatal);
            codes.extend(signals.map(|signal| 128 + signal as i32));
        }
        if self.subcommand == "once" && codes.contains(&0) && self.requests_termination() {
            codes.retain(|code| *code != 0 || !self.interrupts());
            codes.push(1);
        }
        // On a busy machine, a lease with a short ttl can be lost.
        codes.extend(self.may_expire().then_some(LEASE_LOST));
        codes
    }

    fn requests_termination(&self) -> bool {
        self.has(&ENDING, Target::includes_command)
    }

    /// Whether the command is guaranteed to get a termination signal before the job exits.
    fn interrupts(&self) -> bool {
        let mut ending = self.signals.iter().filter(|(signal, _)| ENDING.contains(signal));
        let first = ending.find(|(_, target)| {
            target.includes_command() || *target == Target::Job && self.reaction == Reaction::Exits
        });
        self.phase != Phase::Stopping && first.is_some_and(|(_, target)| *target != Target::Job)
    }

    /// Whether the job can exit before the watchdog has a reason to stop it.
    fn may_exit_undisturbed(&self) -> bool {
        self.phase == Phase::Stopping
            || self.reaction != Reaction::Dies && self.has(&ENDING, Target::includes_job)
            || self.forced_codes().is_empty() && !self.requests_termination()
    }
}

/// The cluster and the clients that all scenarios share.
struct Fixture {
    seed: u64,
    cluster: Cluster,
    client: Client,
    store: StoreClient,
    /// The last event of each command's claim, by resource.
    events: RefCell<HashMap<String, WatchEventKind>>,
    /// Limits how many commands start concurrently, because only a start needs much CPU.
    starts: Semaphore,
}

/// One run of a scenario. Dropping it kills its processes.
struct ScenarioRun<'a> {
    fixture: &'a Fixture,
    scenario: &'a Scenario,
    resource: String,
    command: Child,
    code: Option<i32>,
    log_file: PathBuf,
    /// The output of the command and the job, at the last poll.
    log: String,
    /// The last event of the claim, at the last poll.
    event: Option<WatchEventKind>,
    /// Each poll resumes a suspended command or job, as `fg` does.
    resumes: bool,
}

impl<'a> ScenarioRun<'a> {
    fn start(fixture: &'a Fixture, scenario: &'a Scenario, resource: String) -> Self {
        let log_file = fixture.cluster.directory().join(format!("{resource}.log"));
        let log = File::options().create(true).append(true).open(&log_file).unwrap();
        let (trapped, exits_after) = match scenario.reaction {
            Reaction::Dies => ("CONT", ""),
            Reaction::Exits => ("CONT USR1", "HUP INT QUIT TERM"),
            Reaction::Continues => ("CONT USR1 HUP INT QUIT TERM", ""),
        };
        let ttl = if scenario.may_expire() { "--ttl=8s" } else { "--ttl=1h" };
        let mut command =
            fixture.cluster.command_with_default_signals(&[scenario.subcommand, &resource, ttl]);
        command.args(["--wait=1h", "--lock-delay=1h", "--timeout=1m", "--holder=command"]);
        command.args(["--", SHELL, "-c", JOB]).current_dir(fixture.cluster.directory());
        command.env("TRAPPED", trapped).env("EXITS_AFTER", exits_after);
        command.env("STATUS", scenario.status.to_string());
        command.env("DAEMON", scenario.has_daemon.to_string());
        command.env("STUBBORN", scenario.has_stubborn_child.to_string());
        command.stdin(Stdio::piped()).stdout(log.try_clone().unwrap()).stderr(log);
        let command = command.process_group(0).spawn().unwrap();
        let (code, log, event) = (None, String::new(), None);
        Self { fixture, scenario, resource, command, code, log_file, log, event, resumes: false }
    }

    #[track_caller]
    fn check(&self, holds: bool, property: &str) {
        let Self { fixture: Fixture { seed, .. }, scenario, code, event, log, .. } = self;
        assert!(
            holds,
            "broken: {property}\nSEED={seed}, {scenario:?}\nexit code {code:?}, {event:?}\n{log}"
        );
    }

    /// The id of the process that has logged this name.
    fn pid(&self, name: &str) -> Option<u32> {
        self.log.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    fn is_running(&self, name: &str) -> bool {
        self.pid(name).is_some_and(is_running)
    }

    fn count(&self, line: &str) -> usize {
        self.log.lines().filter(|it| *it == line).count()
    }

    fn claim_has_ended(&self) -> bool {
        matches!(self.event, Some(WatchEventKind::Released { .. } | WatchEventKind::Expired { .. }))
    }

    fn send(&self, signal: Signal, target: Target) {
        let command = self.code.is_none().then(|| self.command.id().cast_signed());
        let alive = |name| self.pid(name).filter(|pid| is_running(*pid)).map(u32::cast_signed);
        let pids = match target {
            Target::Command => vec![command],
            Target::Group => vec![command.map(|pid| -pid)],
            Target::Watchdog => vec![alive("watchdog")],
            Target::Job => vec![alive("job")],
            Target::All => vec![command, alive("watchdog"), alive("job")],
        };
        for pid in pids.into_iter().flatten() {
            // An earlier signal may have ended the process.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    fn write_to_job(&mut self, line: &str) {
        // The job may have exited.
        let _ = self.command.stdin.as_mut().unwrap().write_all(line.as_bytes());
    }

    /// Polls until `is_reached`. Checks at each poll that the job does not run concurrently with
    /// the next holder.
    async fn wait_until(&mut self, property: &str, is_reached: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.command.try_wait().unwrap();
            self.code = status.map(|it| it.code().unwrap_or_else(|| -it.signal().unwrap()));
            self.event = self.fixture.events.borrow().get(&self.resource).copied();
            self.log = fs::read_to_string(&self.log_file).unwrap();
            if self.claim_has_ended() {
                let has_daemon = self.is_running("daemon") && !self.scenario.may_exit_undisturbed();
                let has_work = self.is_running("job") || self.is_running("stubborn") || has_daemon;
                self.check(!has_work, "no process of the job outlives the lease");
            }
            if is_reached(self) {
                return;
            }
            self.check(Instant::now() < deadline, property);
            let mut pids = [Some(self.command.id()), self.pid("job")].into_iter().flatten();
            if self.resumes && pids.any(is_suspended) {
                self.send(SIGCONT, Target::Command);
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    }

    /// Waits until the job has trapped `signal` more than `before` times, or has ended.
    async fn wait_until_trapped(&mut self, signal: Signal, before: usize) {
        self.wait_until(&format!("{signal} reaches the job"), |it| {
            // Sends an empty line, because a shell does not run traps during a `read` that began
            // just after the signal.
            let _ = it.command.stdin.as_ref().unwrap().write_all(b"\n");
            it.count(signal.as_str()) > before || !it.is_running("job")
        })
        .await;
    }

    async fn wait_until_job_is_ready(&mut self) {
        let scenario = self.scenario;
        self.wait_until("the job starts", |it| {
            let has_children = it.pid("daemon").is_some() == scenario.has_daemon
                && it.pid("stubborn").is_some() == scenario.has_stubborn_child;
            // An early signal can end a child before it has logged.
            it.code.is_some()
                || it.pid("job").is_some() && (has_children || scenario.begins_early())
        })
        .await;
    }

    async fn send_signals(&mut self) {
        let scenario = self.scenario;
        let mut awaits = scenario.phase == Phase::Running && !scenario.is_burst;
        let mut watchdog_needs_cont = false;
        for &(signal, target) in &scenario.signals {
            let before = self.count(signal.as_str());
            self.send(signal, target);
            awaits &= !SUSPENDING.contains(&signal);
            if awaits && FORWARDED.contains(&signal) && target != Target::Watchdog {
                self.wait_until_trapped(signal, before).await;
            }
            // The command resumes its watchdog when it forwards a signal.
            watchdog_needs_cont |= target == Target::Watchdog && SUSPENDING.contains(&signal);
            watchdog_needs_cont &= !(target.includes_command() && FORWARDED.contains(&signal));
        }
        if watchdog_needs_cont {
            self.send(SIGCONT, Target::Watchdog);
        }
        if scenario.stays_suspended {
            self.wait_until("the lease of a suspended command ends", Self::claim_has_ended).await;
        }
        self.resumes = scenario.has(&SUSPENDING, |_| true);
    }

    /// Lets the job exit, after all signals have reached it.
    async fn finish_job(&mut self) {
        self.wait_until_job_is_ready().await;
        for &(signal, target) in &self.scenario.signals {
            if FORWARDED.contains(&signal) && signal != SIGCONT && target != Target::Watchdog {
                self.wait_until_trapped(signal, 0).await;
            }
        }
        self.write_to_job("exit\n");
    }

    async fn check_outcome(&self) {
        let (scenario, code) = (self.scenario, self.code.unwrap());
        let allowed = scenario.allowed_codes();
        self.check(allowed.contains(&code), &format!("the exit code is one of {allowed:?}"));

        let (has_started, has_exited) = (self.pid("job").is_some(), self.count("exit") > 0);
        let is_cut_off = [KILLED, LEASE_LOST].contains(&code) || scenario.stays_suspended;
        let is_released = matches!(self.event, Some(WatchEventKind::Released { .. }));
        self.check(is_released || is_cut_off || !has_started, "the command releases its lease");

        let exits_normally = has_exited && code <= 128 && !scenario.has(&[SIGKILL], |_| true);
        let is_normal = exits_normally && !scenario.may_expire();
        if is_normal && scenario.has_daemon && !scenario.requests_termination() {
            self.check(self.is_running("daemon"), "a daemon outlives a normal exit");
        }
        for signal in ENDING.into_iter().filter(|_| is_normal) {
            let sent = scenario.signals.iter().filter(|(it, _)| *it == signal);
            let paths = sent.map(|(_, it)| [it.includes_command(), it.includes_job()]);
            let most = paths.flatten().filter(|is_used| *is_used).count();
            self.check(self.count(signal.as_str()) <= most, "the job gets no signal twice");
        }

        let is_closed = self.fixture.client.get(&self.resource).await.unwrap().lock_delay_count > 0;
        if has_started && !has_exited || self.pid("stubborn").is_some() {
            self.check(is_closed, "a killed process leaves a lock-delay");
        } else if is_normal && !(scenario.has_daemon && scenario.requests_termination()) {
            self.check(!is_closed, "a normal exit leaves no lock-delay");
        }

        if scenario.subcommand == "once" {
            let record = self.fixture.store.get(&self.resource, "once/", None).await.unwrap().entry;
            let may_be_done = scenario.may_exit_undisturbed() && !scenario.interrupts();
            let has_succeeded = has_exited && scenario.status == 0 && may_be_done;
            self.check(record.is_none() || has_succeeded, "once records only a completed job");
            self.check(record.is_some() == (code == 0) || is_cut_off, "0 means recorded");
        }
    }
}

impl Drop for ScenarioRun<'_> {
    fn drop(&mut self) {
        self.send(SIGKILL, Target::All);
        let _ = self.command.wait();
        for pid in ["daemon", "stubborn"].into_iter().filter_map(|name| self.pid(name)) {
            if is_running(pid) {
                let _ = kill(Pid::from_raw(pid.cast_signed()), SIGKILL);
            }
        }
    }
}

fn is_suspended(pid: u32) -> bool {
    rustix::process::Pid::from_raw(pid.cast_signed()).and_then(process_state) == Some('T')
}

/// Runs a scenario, and checks its outcome. Returns the exit code and the last event of the claim.
async fn run(fixture: &Fixture, number: usize, scenario: &Scenario) -> (i32, WatchEventKind) {
    let (resource, is_forced) = (format!("r{number}"), !scenario.forced_codes().is_empty());
    let start = fixture.starts.acquire().await.unwrap();
    let mut earlier = None;
    if scenario.begins_early() {
        earlier = Some(fixture.client.acquire(&resource).ttl(TIMEOUT * 60).await.unwrap());
    }
    let mut trial = ScenarioRun::start(fixture, scenario, resource);
    match scenario.begins_early() {
        true => trial.wait_until("the command waits", |it| it.event.is_some()).await,
        false => trial.wait_until_job_is_ready().await,
    }
    if let Some(lease) = earlier.take_if(|_| scenario.phase == Phase::Starting) {
        lease.release().await.unwrap();
        let command = rustix::process::Pid::from_child(&trial.command);
        trial
            .wait_until("the watchdog starts", |_| scenario.is_burst || !is_childless(command))
            .await;
    }
    if scenario.phase == Phase::Stopping {
        trial.write_to_job("exit\n");
        trial.wait_until("the job exits", |it| !it.is_running("job")).await;
    }
    drop(start);
    trial.send_signals().await;
    if !is_forced {
        if let Some(lease) = earlier.take() {
            lease.release().await.unwrap();
        }
        trial.finish_job().await;
    }
    trial.wait_until("the command ends", |it| it.code.is_some()).await;
    trial.wait_until("the claim ends", ScenarioRun::claim_has_ended).await;
    trial.check_outcome().await;
    (trial.code.unwrap(), trial.event.unwrap())
}

#[tokio::test]
async fn the_lock_and_once_commands_stay_safe_under_every_signal_sequence() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"));
    let cluster = Cluster::start(1).await;
    let endpoints = vec![cluster.endpoints()];
    let config = ClientConfig { endpoints, request_timeout: TIMEOUT, ..ClientConfig::default() };
    let client = Client::new(config).unwrap();
    let store = StoreClient::new(cluster.store_address()).unwrap();
    let mut watch = client.watch("", None).await.unwrap();
    let (events, starts) = (RefCell::default(), Semaphore::new(3));
    let fixture = Fixture { seed, cluster, client, store, events, starts };
    let record_events = async {
        while let Some(event) = watch.next().await.transpose().unwrap() {
            if event.holder.as_str() == "command" {
                fixture.events.borrow_mut().insert(event.resource.as_str().to_owned(), event.kind);
            }
        }
    };
    let mut all = all_scenarios(seed);
    // The scenarios that wait for an expiry come first, so that the others run meanwhile.
    all.sort_by_key(|it| !(it.stays_suspended || it.forced_codes().contains(&KILLED)));
    let trials = stream::iter(all.iter().enumerate()).map(|(number, it)| run(&fixture, number, it));
    let outcomes: Vec<_> = tokio::select! {
        outcomes = trials.buffered(all.len()).collect() => outcomes,
        () = record_events => panic!("the watch has ended"),
    };

    for code in [0, 1, LEASE_LOST, 128 + SIGTERM as i32, KILLED] {
        assert!(outcomes.iter().any(|(it, _)| *it == code), "no command has ended with {code}");
    }
    // A command that gives up tries only briefly to cancel its claim. So a few claims may expire.
    let given_up = all.iter().zip(&outcomes);
    let given_up = given_up.filter(|(it, (code, _))| it.phase == Phase::Waiting && *code > 128);
    let (cancelled, expired): (Vec<_>, Vec<_>) =
        given_up.partition(|(_, (_, event))| matches!(event, WatchEventKind::Released { .. }));
    assert!(cancelled.len() > expired.len(), "SEED={seed}: not cancelled: {expired:?}");
}
