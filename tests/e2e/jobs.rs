//! Tests of the options for jobs (`--hold-at-least`, `--max-run`, `--kill-after`, `--again`), of
//! `revoke`, and of `lock` inside `lock`.

use std::fs;
use std::process::{Child, Output};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::harness::{
    Cluster, Options, TRACKS_DETACHED_PROCESSES, is_running, pause, text, wait_for,
};

/// A `leasehold` command in the background, in a directory of its own. Dropping it kills the
/// command.
struct Job {
    process: Child,
    directory: tempfile::TempDir,
}

impl Job {
    /// Runs `leasehold ARGUMENTS -- sh -c SCRIPT`. The file `log` gets the output.
    fn start(cluster: &Cluster, arguments: &str, script: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let log = fs::File::create(directory.path().join("log")).unwrap();
        let mut command =
            cluster.command_with_default_signals(&Vec::from_iter(arguments.split(' ')));
        command.args(["--", "sh", "-c", script]).current_dir(directory.path());
        let process = command.stderr(log.try_clone().unwrap()).stdout(log).spawn().unwrap();
        Self { process, directory }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }

    /// Waits until `count` lines start with `word`. Returns the rest of the last of these lines.
    fn line(&self, word: &str, count: usize) -> String {
        wait_for(&format!("{word:?} number {count}"), || {
            let log = self.log();
            Some(log.lines().filter_map(|it| it.strip_prefix(word)).nth(count - 1)?.trim().into())
        })
    }

    fn pid(&self, word: &str, count: usize) -> Pid {
        Pid::from_raw(self.line(word, count).parse().unwrap()).unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    fn status(&mut self) -> Option<i32> {
        wait_for("the job to end", || self.process.try_wait().unwrap()).code()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = (self.process.kill(), self.process.wait());
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

/// The end of a script that runs until a signal ends it.
const FOREVER: &str = "while :; do sleep 0.05; done";

fn run(cluster: &Cluster, arguments: &str) -> Output {
    cluster.command(&Vec::from_iter(arguments.split(' '))).output().unwrap()
}

/// The minutes for which a resource stays in lock-delay, rounded up. `None` while it is held.
fn lock_delay_minutes(cluster: &Cluster, resource: &str) -> Option<u64> {
    let state = text(&run(cluster, &format!("--output json get {resource}")));
    let state: Value = serde_json::from_str(&state).unwrap();
    let left_ms = state["lock_delay_ends_in_ms"].as_u64().unwrap_or(0);
    state["token"].is_null().then_some(left_ms.div_ceil(60_000))
}

fn force_release(cluster: &Cluster, resource: &str, token: &str) {
    let output = run(cluster, &format!("force-release {resource} --token {token} --reason test"));
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
async fn the_minimum_hold_time_is_skipped_only_if_the_job_fails_and_no_process_remains() {
    let cluster = Cluster::start(1).await;
    let daemon = "launch new-session sh -c 'echo > up; while [ -e up ]; do sleep 0.05; done' &
        until [ -e up ]; do sleep 0.02; done; exit 1";
    let stops_lock = format!("trap 'exit 1' TERM; kill $LAUNCHED_PID; {FOREVER}");
    let cases = [
        ("", "exit 0", Some(0), 30),
        ("", "exit 1", Some(1), 0),
        ("", "exit 128", Some(128), 0),
        ("", "exit 129", Some(129), 30),
        ("", "sleep 600 & exit 1", Some(1), 30),
        ("", daemon, Some(1), if TRACKS_DETACHED_PROCESSES { 30 } else { 0 }),
        ("", &stops_lock, Some(1), 30),
        (" --max-run 100ms", FOREVER, Some(124), 30),
        (" --ttl 6s", "kill -KILL $LAUNCHED_PID", None, 30),
        (" --lock-delay 10m", "exit 0", Some(0), 30),
        (" --lock-delay 50m", "exit 0", Some(0), 50),
        (" --lock-delay 50m", "kill -KILL $$", Some(137), 50),
        (" --lock-delay 50m", "exit 1", Some(1), 0),
        (" --slots 2", "test $LEASEHOLD_KIND = slot", Some(0), 30),
        ("", "kill -KILL $PPID; exec sleep 600", Some(1), 30),
    ];
    for (number, (options, script, status, minutes)) in cases.into_iter().enumerate() {
        let resource = format!("jobs/{number}");
        let arguments = format!("lock {resource} --hold-at-least 30m{options}");
        let mut job = Job::start(&cluster, &arguments, script);
        assert_eq!(job.status(), status, "{options} {script}");
        let closed = wait_for("the lease to end", || lock_delay_minutes(&cluster, &resource));
        // Rounds up, because the lock-delay counts down while the test polls.
        assert_eq!(closed.next_multiple_of(10), minutes, "{options} {script}");
    }
}

#[tokio::test]
async fn durations_above_the_cluster_limits_are_refused_and_leave_the_resource_free() {
    let node_config = "[cluster]\nttl_max = \"9s\"\n".to_owned();
    let cluster = Cluster::start_with(1, Options { node_config, ..Options::default() }).await;
    for (options, advice) in [
        ("--hold-at-least 2h", "lock_delay_max"),
        ("--hold-at-least 5m --kill-after 4s", "--ttl 12s"),
    ] {
        let mut job = Job::start(&cluster, &format!("lock r {options}"), "echo ran");
        assert_eq!(job.status(), Some(2), "{options}");
        assert!(job.log().contains(advice) && !job.log().contains("ran\n"));
        assert_eq!(lock_delay_minutes(&cluster, "r"), Some(0));
    }
}

#[tokio::test]
async fn a_job_that_exceeds_max_run_always_exits_124_and_is_not_recorded_as_done() {
    let cluster = Cluster::start(1).await;
    for (verb, on_term) in [("lock", "''"), ("once", "'exit 0'"), ("elect --again", "-")] {
        let arguments = format!("{verb} r --max-run 2s --kill-after 1s");
        let mut job = Job::start(&cluster, &arguments, &format!("trap {on_term} TERM; {FOREVER}"));
        assert_eq!(job.status(), Some(124), "{verb}");
        assert!(job.log().contains("--max-run"), "{verb}");
    }
    let mut in_time = Job::start(&cluster, "once r --max-run 1h", "exit 3");
    assert_eq!(in_time.status(), Some(3));
    let mut late = Job::start(&cluster, "lock r --max-run 100ms --lock-delay 1h", FOREVER);
    assert_eq!(late.status(), Some(124));
    assert!(lock_delay_minutes(&cluster, "r") > Some(0));
}

#[tokio::test]
async fn max_run_also_stops_a_job_while_lock_or_its_watchdog_is_suspended() {
    let cluster = Cluster::start(1).await;
    let script = format!("echo pid $$; echo watchdog $PPID; {FOREVER}");
    for suspends_lock in [true, false] {
        let mut job =
            Job::start(&cluster, "lock r --ttl 1h --max-run 10s --kill-after 0s", &script);
        let (shell, watchdog) = (job.line("pid", 1).parse().unwrap(), job.pid("watchdog", 1));
        pause(if suspends_lock { Pid::from_child(&job.process) } else { watchdog });
        wait_for("the job to be stopped", || (!is_running(shell)).then_some(()));
        if suspends_lock {
            job.signal(Signal::CONT);
        }
        assert_eq!(job.status(), Some(124));
    }
}

#[tokio::test]
async fn the_kill_after_option_delays_sigkill_unless_the_lease_is_lost() {
    let cluster = Cluster::start(1).await;
    let script = format!("trap 'echo term' TERM; echo token $LEASEHOLD_TOKEN; {FOREVER}");
    let mut short = Job::start(&cluster, "lock a --kill-after 100ms", &script);
    short.line("token", 1);
    short.signal(Signal::TERM);
    assert_eq!(short.status(), Some(137));

    // Without the option, the child would get KILL 1 s after TERM.
    let leaves_child = "(trap 'sleep 2; echo cleaned; exit' TERM; echo > up; sleep 600 & wait) &
        until [ -e up ]; do sleep 0.02; done";
    let mut long = Job::start(&cluster, "lock b --ttl 1h --kill-after 20m", leaves_child);
    assert_eq!(long.status(), Some(0));
    assert!(long.log().contains("cleaned"));

    let mut lost = Job::start(&cluster, "lock c --ttl 1h --kill-after 20m", &script);
    let token = lost.line("token", 1);
    lost.signal(Signal::TERM);
    lost.line("term", 1);
    force_release(&cluster, "c", &token);
    assert_eq!(lost.status(), Some(76));

    let cleans_up =
        format!("trap 'sleep 0.2; echo cleaned; exit' INT TERM USR2; echo job $$; {FOREVER}");
    for (arguments, signal, is_suspended) in [
        ("d --kill-after 0s", Signal::INT, false),
        ("e --kill-after 0s", Signal::USR2, false),
        ("f --kill-after 20m", Signal::KILL, false),
        ("g", Signal::TERM, true),
        ("h --term-cmd-only", Signal::TERM, true),
    ] {
        let mut job = Job::start(&cluster, &format!("lock {arguments} --ttl 1h"), &cleans_up);
        let shell = job.pid("job", 1);
        if is_suspended {
            pause(shell);
        }
        job.signal(signal);
        assert_eq!(job.status().is_none(), signal == Signal::KILL, "{arguments}");
        job.line("cleaned", 1);
    }
}

#[tokio::test]
async fn with_term_cmd_only_child_processes_get_sigkill_but_not_sigterm() {
    let cluster = Cluster::start(1).await;
    let script = format!(
        "trap 'touch finish' TERM
        sh -c 'echo helper $$; until [ -e finish ]; do sleep 0.02; done; echo saved; {FOREVER}' &
        echo token $LEASEHOLD_TOKEN; {FOREVER}"
    );
    for (outer, resource, option) in [
        ("", "forwarded", ""),
        ("", "timed-out", " --max-run 3s"),
        ("lock outer leasehold ", "nested", ""),
    ] {
        let arguments =
            format!("{outer}lock {resource} --ttl 1h --kill-after 20m --term-cmd-only{option}");
        let mut job = Job::start(&cluster, &arguments, &script);
        let helper = job.pid("helper", 1);
        if option.is_empty() {
            job.signal(Signal::TERM);
        }
        job.line("saved", 1);
        force_release(&cluster, resource, &job.line("token", 1));
        assert_ne!(job.status(), Some(0));
        assert!(!is_running(helper.as_raw_nonzero().get().unsigned_abs()));
    }
    // After the command has exited, its children do get TERM.
    let arguments = "lock left --ttl 1h --kill-after 20m --term-cmd-only";
    assert_eq!(Job::start(&cluster, arguments, "sleep 600 & exit 4").status(), Some(4));
}

#[tokio::test]
async fn a_successful_job_exits_76_if_its_lease_was_force_released() {
    let mut cluster = Cluster::start(1).await;
    let script = "echo token $LEASEHOLD_TOKEN; echo job $$; until [ -e end ]; do sleep 0.02; done";
    let mut job = Job::start(&cluster, "lock r --ttl 1h --timeout 1m", script);
    let script = job.line("job", 1).parse().unwrap();
    pause(Pid::from_child(&job.process));
    // The restart closes the session, so that the node cannot notify `lock` of the forced release.
    cluster.kill(0);
    cluster.start_node(0);
    force_release(&cluster, "r --timeout 1m", &job.line("token", 1));
    fs::write(job.directory.path().join("end"), "").unwrap();
    wait_for("the script to end", || (!is_running(script)).then_some(()));
    job.signal(Signal::CONT);
    assert_eq!(job.status(), Some(76));
}

#[tokio::test]
async fn elect_with_the_again_flag_campaigns_after_each_lease_loss_until_stopped() {
    let mut cluster = Cluster::start(1).await;
    let script = format!(
        "trap 'echo signal' HUP TERM; echo token $LEASEHOLD_TOKEN; echo watchdog $PPID; {FOREVER}"
    );
    let mut job = Job::start(&cluster, "elect r --again --ttl 15s --wait 0s", &script);
    let first = job.line("token", 1);
    job.signal(Signal::HUP);
    job.line("signal", 1);
    force_release(&cluster, "r", &first);

    kill_process(job.pid("watchdog", 2), Signal::KILL).unwrap();

    job.line("token", 3);
    cluster.kill(0);
    job.line("leasehold: the lease on r is lost", 2);
    // The job cannot become the leader now, so these signals arrive during its backoff or while it
    // waits for the lease.
    [Signal::HUP, Signal::USR1, Signal::USR2].into_iter().for_each(|signal| job.signal(signal));
    cluster.start_node(0);

    let last = job.line("token", 4);
    assert!(last.parse::<u64>().unwrap() > first.parse().unwrap());
    let backoffs =
        job.log().split("again in ").skip(1).map(|it| it[..2].to_owned()).collect::<Vec<_>>();
    assert_eq!(backoffs, ["1s", "2s", "4s"]);
    let signals = job.log().matches("signal\n").count();
    job.signal(Signal::TERM);
    job.line("signal", signals + 1);
    force_release(&cluster, "r", &last);
    assert_eq!(job.status(), Some(76));

    assert_eq!(Job::start(&cluster, "elect other --again", "exit 76").status(), Some(76));
}

#[tokio::test]
async fn only_elect_with_the_again_flag_outlasts_a_lost_lease_or_a_full_cluster() {
    // One source address may use only half of the claims.
    let node_config = "[cluster]\nclaims_max = 4\n".to_owned();
    let cluster = Cluster::start_with(1, Options { node_config, ..Options::default() }).await;
    let script = format!("echo token $LEASEHOLD_TOKEN; {FOREVER}");
    let mut single = Job::start(&cluster, "elect a", &script);
    force_release(&cluster, "a", &single.line("token", 1));
    assert_eq!(single.status(), Some(76));

    // `--wait` limits only the first campaign.
    let again = Job::start(&cluster, "elect a --again --wait 0s --ttl 1h", &script);
    let token = again.line("token", 1);
    let _rival = Job::start(&cluster, "elect a --ttl 1h", &script);
    let has_waiter = || text(&run(&cluster, "get a")).find("waits");
    wait_for("the rival", has_waiter);
    force_release(&cluster, "a", &token);
    wait_for("the second campaign", has_waiter);

    for line in ["acquire b", "lock b -E 0 true", "elect b true"] {
        assert_eq!(run(&cluster, line).status.code(), Some(71), "{line}");
    }
    let mut refused = Job::start(&cluster, "elect b --again", "true");
    wait_for("the backoff", || refused.log().find("campaigning again"));
    refused.signal(Signal::TERM);
    assert_eq!(refused.status(), Some(143));
}

#[tokio::test]
async fn lock_prints_a_loss_once_and_with_its_cause() {
    let mut cluster = Cluster::start(1).await;
    let script = format!("echo token $LEASEHOLD_TOKEN; {FOREVER}");
    let mut forced = Job::start(&cluster, "lock a", &script);
    force_release(&cluster, "a", &forced.line("token", 1));
    let mut cut_off = Job::start(&cluster, "lock b --ttl 6s", &script);
    cut_off.line("token", 1);
    assert_eq!(forced.status(), Some(76));
    cluster.kill(0);
    assert_eq!(cut_off.status(), Some(76));
    for (job, cause) in [(forced, "forced"), (cut_off, "last renewal error: ")] {
        let log = job.log();
        assert!(log.matches(" lost").count() == 1 && log.contains(cause), "{log}");
        let mut warnings = log.lines().filter(|line| line.contains("renewals of b fail"));
        assert!(warnings.all(|line| line.contains("(token ")), "{log}");
    }
}

#[tokio::test]
async fn the_history_says_abandoned_unless_the_command_exits_with_0() {
    let cluster = Cluster::start(1).await;
    for (name, options, script, is_abandoned) in [
        ("finished", "", "true", false),
        ("held", " --hold-at-least 5s", "true", false),
        ("failed", "", "false", true),
        ("killed", "", "kill -9 $$", true),
    ] {
        Job::start(&cluster, &format!("lock {name}{options}"), script).status();
        let history = text(&run(&cluster, &format!("history {name}")));
        assert_eq!(history.contains("abandoned"), is_abandoned, "{history}");
    }
}

#[tokio::test]
async fn the_job_of_a_nested_lock_is_killed_immediately_when_the_outer_lease_is_lost() {
    let cluster = Cluster::start(1).await;
    let inner = "leasehold lock inner --ttl 1h --kill-after 10m --";
    let job = format!("sh -c 'trap \"\" TERM; echo job $$; {FOREVER}'");
    let script = format!("echo token $LEASEHOLD_TOKEN; {inner} {job}");
    let mut outer = Job::start(&cluster, "lock outer", &script);
    let job = outer.line("job", 1).parse().unwrap();
    force_release(&cluster, "outer", &outer.line("token", 1));
    assert_eq!(outer.status(), Some(76));
    wait_for("the inner job to end", || (!is_running(job)).then_some(()));
}

#[tokio::test]
async fn a_revoked_program_stops_gracefully_before_its_successor_starts() {
    let cluster = Cluster::start(3).await;
    let saves = "leasehold data put r state saved && echo saved; exit";
    let script = format!("trap '{saves}' TERM; echo token $LEASEHOLD_TOKEN; {FOREVER}");
    let first = Job::start(&cluster, "elect r --again --ttl 1h --kill-after 10m", &script);
    let token = first.line("token", 1);
    let reads = format!("echo state $(leasehold data get r state); {script}");
    let mut second = Job::start(&cluster, "lock r --wait 1h --ttl 1h --kill-after 10m", &reads);
    wait_for("the successor", || text(&run(&cluster, "get r")).find("waits"));

    let revoke = |token: &str| run(&cluster, &format!("revoke r --token {token} --reason moving"));
    assert_eq!(text(&revoke(&token)).trim(), "revoked; the lease has ended");
    assert_eq!(second.line("state", 1), "saved");
    first.line("leasehold: the lease on r was revoked;", 1);
    assert!(first.log().contains("the command was stopped (token "), "{}", first.log());
    assert_eq!(revoke(&token).status.code(), Some(76), "the lease has ended");
    let history = text(&run(&cluster, "history r"));
    let explanation = "revoked\n  Its holder released it. It was revoked: moving";
    assert!(history.contains(explanation), "{history}");

    assert!(revoke(&second.line("token", 1)).status.success());
    assert_eq!(second.status(), Some(76));
    first.line("token", 2);
}

#[tokio::test]
async fn a_revoked_lease_cannot_be_renewed_and_blocks_others_until_its_deadline() {
    let cluster = Cluster::start(1).await;
    let code = |arguments: &str| run(&cluster, arguments).status.code();
    for (name, kind) in [("one", ""), ("readers", " --shared"), ("pool", " --slots 1")] {
        let acquire = format!("--output json acquire {name} --ttl 1h{kind}");
        let lease: Value = serde_json::from_str(&text(&run(&cluster, &acquire))).unwrap();
        let (token, id) = (&lease["token"], lease["request_id"].as_str().unwrap());
        assert_eq!(code(&format!("revoke other --token {token} --reason test")), Some(1));
        assert_eq!(code(&format!("renew {name} --request-id {id}")), Some(0));
        for _ in 0..2 {
            assert_eq!(
                code(&format!("revoke {name} --token {token} --reason a --no-wait")),
                Some(0)
            );
        }
        assert_eq!(code(&format!("renew {name} --request-id {id}")), Some(76), "{name}");
        assert!(text(&run(&cluster, &format!("get {name}"))).contains("revoked"));
        assert_eq!(code(&acquire), Some(75), "{name}");
        assert_eq!(code(&format!("release {name} --request-id {id}")), Some(0));
        assert_eq!(code(&acquire), Some(0), "{name}");
    }

    // This holder is paused, so it hears nothing.
    let script = format!("echo token $LEASEHOLD_TOKEN; {FOREVER}");
    let paused = Job::start(&cluster, "lock r --ttl 8s", &script);
    let token = paused.line("token", 1);
    pause(Pid::from_child(&paused.process));
    assert_eq!(code(&format!("revoke r --token {token} --reason paused")), Some(0));
    assert_eq!(code("acquire r"), Some(0));
    let history = text(&run(&cluster, "history r"));
    assert!(history.contains("It ended at its deadline. It was revoked"), "{history}");
}

#[tokio::test]
async fn a_read_under_a_lock_shuts_out_the_previous_holder() {
    let cluster = Cluster::start(1).await;
    // After its first fenced request, the store accepts the proofs of leases that have ended.
    assert!(run(&cluster, "lock first -- leasehold data list first").status.success());
    // The options of `lock`, the name to read, what comes before the read, and whether it fences.
    let cases = [
        ("", "", "", true),
        (" --shared", "", "", true),
        (" --slots 1", "#0", "", true),
        ("", "", "leasehold lock inner ", true),
        (" --slots 1", "#0", "leasehold lock inner ", true),
        (" --slots 1", "", "", false),
        ("", "/other", "", false),
        ("", "", "env -u LEASEHOLD_TOKEN ", false),
    ];
    for (number, (kind, suffix, prefix, fences)) in cases.into_iter().enumerate() {
        for (verb, rest) in [("get", " key --default 0"), ("list", "")] {
            let (resource, name) = (format!("{verb}{number}"), format!("{verb}{number}{suffix}"));
            let lock = name.strip_suffix("#0").map_or(name.clone(), |it| format!("{it} --slots 1"));
            let old = format!("lock {lock} -- printenv LEASEHOLD_TOKEN LEASEHOLD_PROOF");
            let old = text(&run(&cluster, &old)).replace('\n', " --proof ");
            let read = format!("{prefix}leasehold data {verb} {name}{rest}");
            let output = run(&cluster, &format!("lock {resource}{kind} -- {read}"));
            assert!(output.status.success(), "{output:?}");
            let late = run(&cluster, &format!("data put {name} key late --token {old}"));
            assert_eq!(late.status.code(), Some(if fences { 73 } else { 0 }), "{kind}: {read}");
        }
    }
}

#[tokio::test]
async fn a_nested_claim_is_refused_only_if_it_would_deadlock() {
    let cluster = Cluster::start(1).await;
    let has_ended = "LEASEHOLD_ENCLOSING=$(leasehold lock s printenv LEASEHOLD_ENCLOSING)
        leasehold acquire s --ttl 1h;";
    let writer_waits = "env -u LEASEHOLD_ENCLOSING leasehold lock r --wait 1h true &
        until leasehold get r | grep -q waits; do sleep 0.05; done;";
    let cases = [
        ("lock r", "", "lock r --wait forever -E 0 true", 75),
        ("once r", "", "elect r --again true", 75),
        ("elect r", "", "acquire r --shared --wait 1h", 75),
        ("lock r", "", "lock other leasehold once r true", 75),
        ("lock r --shared", "", "lock r --wait 1h true", 75),
        ("lock r --shared", writer_waits, "lock r --shared --wait 1h true", 75),
        ("lock r --slots 2", "", "lock r --slots 2 leasehold lock r --slots 2 --wait 1h true", 75),
        ("lock r", "", "lock r --slots 2 --wait 1h true", 1),
        ("lock r --shared", "", "lock r --shared --wait 1h true", 0),
        ("lock r --slots 2", "", "lock r --slots 2 --wait 1h true", 0),
        ("lock r", "", "lock r/part --wait 1h true", 0),
        ("lock s:t", "", "lock s:t -E 9 true", 75),
        // These conflict only with the lease of `acquire`.
        ("lock r", has_ended, "lock s -E 9 true", 9),
        ("lock s:t", "", "once s --wait 0s -E 9 true", 9),
        (
            "lock p --slots 2",
            "leasehold acquire p --slots 2 --ttl 1h;",
            "lock p --slots 2 -E 9 true",
            9,
        ),
    ];
    for (outer, before, inner, status) in cases {
        let mut job = Job::start(
            &cluster,
            &format!("{outer} --wait 1m"),
            &format!("{before} leasehold {inner}"),
        );
        assert_eq!(job.status(), Some(status), "{inner} inside {outer}");
        assert_eq!(job.log().contains("not reentrant"), status == 75, "{inner} inside {outer}");
    }

    // A daemon may wait for the lock, because it outlives the enclosing `lock`.
    let daemon = "launch new-session leasehold lock r --wait 1m echo daemon &
        until leasehold get r | grep -q waits; do sleep 0.05; done";
    let job = Job::start(&cluster, "lock r --wait 1m", daemon);
    job.line("leasehold: waiting for r, although", 1);
    job.line("daemon", 1);
}

#[tokio::test]
async fn an_unanswered_release_ends_with_the_lease_or_after_a_signal() {
    let cluster = Cluster::start(1).await;
    let script = "echo pid $$; until [ -e end ]; do sleep 0.05; done; exit 3";
    let [mut expiring, mut interrupted] = ["a --ttl 6s", "b --ttl 1h"]
        .map(|lease| Job::start(&cluster, &format!("lock {lease} --timeout 1h"), script));
    let shells = [&expiring, &interrupted].map(|job| job.line("pid", 1).parse().unwrap());
    cluster.pause(0);
    for job in [&expiring, &interrupted] {
        fs::write(job.directory.path().join("end"), "").unwrap();
    }
    wait_for("the end of the jobs", || (!shells.into_iter().any(is_running)).then_some(()));
    // The first signals may still be forwarded.
    wait_for("the end of lock", || {
        interrupted.signal(Signal::INT);
        interrupted.process.try_wait().unwrap()
    });
    assert_eq!(interrupted.status(), Some(3));
    assert!(interrupted.log().contains("SIGINT interrupted the release"));
    // On a busy machine, the lease can end before the job.
    assert!(matches!(expiring.status(), Some(3 | 76)));
    cluster.resume(0);
}

#[tokio::test]
async fn a_nested_claim_takes_no_further_step_after_its_deadline() {
    let cluster = Cluster::start(1).await;
    let script = "echo started; until [ -e go ]; do sleep 0.05; done
        leasehold lock r --wait 1ms --timeout 1s true; echo status $?";
    let job = Job::start(&cluster, "lock r --ttl 1h", script);
    job.line("started", 1);
    cluster.pause(0);
    fs::write(job.directory.path().join("go"), "").unwrap();
    assert_eq!(job.line("status", 1), "69");
    assert!(!job.log().contains("waiting for r"), "it went on after its deadline");
    cluster.resume(0);
}
