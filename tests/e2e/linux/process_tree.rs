//! Tests that `lock`, `once` and `elect` own all descendants of their command.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::harness::{Cluster, is_running, lines, pause, text, wait_for};

/// Starts steps that leave the command's group, its session or its parent. Each step prints its
/// process id and ignores TERM. The shell exits with 0 after INT.
const ESCAPING_STEPS: &str = r#"
    export STEP='trap "" TERM; echo $$; exec sleep 600'
    timeout 600 sh -c "$STEP" &
    (launch new-group sh -c "$STEP" &)
    (timeout 600 sh -c 'trap "" TERM; echo $$; kill -STOP $$' &)
    launch new-session sh -c "$STEP" &
    (launch new-session sh -c "$STEP" &)
    leasehold lock "inner/$LEASEHOLD_TOKEN" -- timeout 600 sh -c "$STEP" &
    trap 'exit 0' INT
    wait"#;
const STEPS: usize = 6;

/// A command under a lease. Its shell prints its token and the process id of the watchdog first.
struct Job {
    lock: Child,
    token: String,
    watchdog: Pid,
    steps: Vec<u32>,
    errors: PathBuf,
}

impl Job {
    fn start(cluster: &Cluster, arguments: &[&str], script: &str, steps: usize) -> Self {
        let errors = cluster.directory().join("errors");
        let mut lock = cluster.command_with_default_signals(arguments);
        lock.args(["--", "sh", "-c", &format!("echo $LEASEHOLD_TOKEN; echo $PPID; {script}")]);
        lock.stdout(Stdio::piped()).stderr(File::create(&errors).unwrap());
        let mut lock = lock.spawn().unwrap();
        let mut printed = lines(&mut lock);
        let mut next =
            || printed.next().unwrap_or_else(|| panic!("{:?}", fs::read_to_string(&errors)));
        let (token, watchdog) = (next(), pid(next().parse().unwrap()));
        let steps = (0..steps).map(|_| next().parse().unwrap()).collect();
        Self { lock, token, watchdog, steps, errors }
    }

    fn running(&self) -> Vec<u32> {
        self.steps.iter().copied().filter(|step| is_running(*step)).collect()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.lock), signal).unwrap();
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_for("lock to end", || self.lock.try_wait().unwrap()).code()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        for step in self.running() {
            let _ = kill_process(pid(step), Signal::KILL);
        }
        let _ = self.lock.kill();
        let _ = self.lock.wait();
    }
}

fn pid(id: u32) -> Pid {
    Pid::from_raw(id.try_into().unwrap()).unwrap()
}

async fn force_release(cluster: &Cluster, job: &Job) {
    let forced = cluster.cli(&["force-release", "r", "--token", &job.token, "--reason", "x"]).await;
    assert!(forced.status.success(), "{forced:?}");
}

async fn is_free(cluster: &Cluster) -> bool {
    cluster.cli(&["lock", "r", "true"]).await.status.success()
}

#[tokio::test]
async fn no_descendant_outlives_a_command_that_is_stopped() {
    let cluster = Cluster::start(1).await;
    for (subcommand, how, exit_code) in [
        ("lock", "TERM", 143),
        ("elect", "INT, which the command handles", 0),
        ("once", "forced release", 76),
        ("lock", "forced release, suspended watchdog", 76),
        ("lock", "killed watchdog", 1),
    ] {
        // The ttl is long, so a lease expiry cannot stop the processes.
        let mut job =
            Job::start(&cluster, &[subcommand, "r", "--ttl", "1h"], ESCAPING_STEPS, STEPS);
        assert_eq!(job.running(), job.steps);
        match how {
            "TERM" => job.signal(Signal::TERM),
            "forced release" => force_release(&cluster, &job).await,
            "forced release, suspended watchdog" => {
                pause(job.watchdog);
                force_release(&cluster, &job).await;
            }
            "killed watchdog" => kill_process(job.watchdog, Signal::KILL).unwrap(),
            _ => job.signal(Signal::INT),
        }
        assert_eq!(job.exit_code(), Some(exit_code), "{how}");
        assert_eq!(job.running(), [0; 0], "{how}");
        assert!(is_free(&cluster).await, "{how}");
    }
}

#[tokio::test]
async fn all_descendants_of_a_killed_or_suspended_lock_exit_before_the_next_grant() {
    let cluster = Cluster::start(1).await;
    for signal in [Signal::KILL, Signal::STOP] {
        let job = Job::start(&cluster, &["lock", "r", "--ttl", "8s"], ESCAPING_STEPS, STEPS);
        assert_eq!(job.running(), job.steps);
        job.signal(signal);
        assert!(cluster.cli(&["lock", "r", "--wait", "60s", "true"]).await.status.success());
        assert_eq!(job.running(), [0; 0], "{signal:?}");
    }
}

#[tokio::test]
async fn no_descendant_outlives_lock_and_its_watchdog_if_both_are_killed() {
    let cluster = Cluster::start(1).await;
    // The first step has a group without a leader, no environment and no descriptors.
    let script = format!(
        r#"launch new-group env -i sh -c 'sleep 600 <&- >&- 2>&- & echo $!'; {ESCAPING_STEPS}"#
    );
    for subcommand in ["lock", "elect", "once"] {
        let job = Job::start(&cluster, &[subcommand, subcommand], &script, STEPS + 1);
        assert_eq!(job.running(), job.steps);
        wait_for_two_searches(job.watchdog);
        let both = [Pid::from_child(&job.lock), job.watchdog];
        both.into_iter().for_each(pause);
        both.into_iter().for_each(|it| kill_process(it, Signal::KILL).unwrap());
        wait_for("the end of all steps", || job.running().is_empty().then_some(()));
    }
}

/// Waits until the watchdog has searched for process groups from start to end. Its second thread
/// sleeps after each search.
fn wait_for_two_searches(watchdog: Pid) {
    let threads = fs::read_dir(format!("/proc/{watchdog}/task")).unwrap().flatten();
    let mut others = threads.filter(|it| it.file_name() != *watchdog.to_string());
    let thread = others.next().expect("a thread that searches").path();
    let sleeps = || {
        let status = fs::read_to_string(thread.join("status")).unwrap();
        let count = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse::<u64>().unwrap()
    };
    let before = sleeps();
    wait_for("two searches", || (sleeps() > before + 2).then_some(()));
}

#[tokio::test]
async fn only_daemonized_children_survive_a_normal_command_exit() {
    let cluster = Cluster::start(1).await;
    let script = r#"
        trap 'exit 3' USR1
        launch new-session sh -c 'echo $$; timeout 600 sh -c "echo \$$; exec sleep 600"' &
        timeout 600 sh -c 'trap "" TERM; echo $$; exec sleep 600' &
        wait"#;
    let mut job = Job::start(&cluster, &["lock", "r"], script, 3);
    let is_daemon = |step: &u32| {
        let step = nix::unistd::Pid::from_raw((*step).try_into().unwrap());
        let session = nix::unistd::getsid(Some(step)).unwrap().as_raw();
        job.steps.contains(&session.try_into().unwrap())
    };
    let daemons: Vec<u32> = job.steps.iter().copied().filter(is_daemon).collect();
    job.signal(Signal::USR1);
    assert_eq!(job.exit_code(), Some(3));
    assert_eq!((job.running(), daemons.len()), (daemons, 2));
}

#[tokio::test]
async fn a_child_in_another_process_group_gets_sigterm_while_its_shell_waits() {
    let cluster = Cluster::start(1).await;
    let script = "trap 'exit 7' TERM; timeout 600 sh -c 'echo $$; exec sleep 600'";
    let mut job = Job::start(&cluster, &["lock", "r"], script, 1);
    job.signal(Signal::TERM);
    assert_eq!(job.exit_code(), Some(7));
}

#[tokio::test]
async fn a_child_inherited_through_exec_is_not_killed_with_the_command() {
    let cluster = Cluster::start(1).await;
    let script = "sleep 600 > /dev/null 2>&1 & echo $!; \
        exec leasehold lock r -- sh -c 'kill -9 $PPID; sleep 600'";
    let output = cluster.program("sh").args(["-c", script]).output().unwrap();
    let unrelated = text(&output).parse().unwrap();
    assert!(is_running(unrelated));
    kill_process(pid(unrelated), Signal::KILL).unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("watchdog"), "{output:?}");
}

#[tokio::test]
#[ignore = "needs ptrace: tests/run.py privileged"]
async fn the_lease_is_renewed_until_an_unkillable_process_exits() {
    use nix::sys::ptrace;
    let cluster = Cluster::start(1).await;
    let script = "timeout 600 sh -c 'echo $$; exec sleep 600' & wait";
    let mut job = Job::start(&cluster, &["lock", "r", "--ttl", "6s"], script, 1);
    // The exit status of a traced process reaches its parent only after the tracer has waited for
    // it.
    let step = job.steps[0];
    let traced = nix::unistd::Pid::from_raw(step.try_into().unwrap());
    ptrace::seize(traced, ptrace::Options::empty()).unwrap();
    job.signal(Signal::TERM);
    let report = wait_for("a report", || {
        fs::read_to_string(&job.errors).ok().filter(|errors| errors.contains("is renewed until"))
    });
    assert!(report.contains(&format!("pid {step}")), "{report}");
    let next = cluster.cli(&["lock", "r", "--wait", "7s", "true"]).await;
    assert_eq!(next.status.code(), Some(75), "held for longer than its ttl");
    waitpid(Some(pid(step)), WaitOptions::empty()).unwrap();
    assert_eq!(job.exit_code(), Some(143));
    assert!(is_free(&cluster).await);
}
