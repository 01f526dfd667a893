//! Supervision of core tasks, which the process cannot run without.

use std::future::Future;
use std::panic::{self, AssertUnwindSafe};
use std::{process, thread};

use futures_util::FutureExt;

use crate::stderr::FlushOnDrop;

/// A core task has ended although the process was not asked to stop. The process must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the task {task:?} {how}; this is a bug: restart the process, and report it with the log")]
pub struct TaskFailure {
    /// The task's name.
    pub task: &'static str,
    /// How the task ended.
    pub how: String,
}

impl TaskFailure {
    /// The failure of a task that returned.
    pub fn returned(task: &'static str) -> Self {
        Self { task, how: "exited unexpectedly".to_owned() }
    }
}

/// Runs a core task and returns how it ended.
pub async fn supervise(task: &'static str, run: impl Future<Output = ()>) -> TaskFailure {
    match AssertUnwindSafe(run).catch_unwind().await {
        Ok(()) => TaskFailure::returned(task),
        // The panic hook has logged the message.
        Err(_) => TaskFailure { task, how: "panicked".to_owned() },
    }
}

/// From now on, a panic ends the process with exit code 1, except on the threads named in `spared`.
///
/// openraft does not supervise all of its tasks. Without the exit, a node with a dead task could
/// stay the leader and commit nothing.
pub fn exit_on_panic(spared: &'static [&'static str]) {
    let log = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        log(info);
        if !thread::current().name().is_some_and(|name| spared.contains(&name)) {
            tracing::error!("this is a bug: restart the process, and report it with the log");
            drop(FlushOnDrop);
            process::exit(1);
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;
    use crate::log::{LogConfig, LogFormat, start_log};

    #[tokio::test]
    async fn a_task_failure_reports_the_task_name_and_whether_it_exited_or_panicked() {
        let ended = supervise("hub", async {}).await;
        assert!(ended.to_string().starts_with("the task \"hub\" exited"), "{ended}");
        assert_eq!(supervise("hub", async { panic!("a bug") }).await.how, "panicked");
    }

    #[test]
    fn a_panic_is_logged_and_exits_the_process_unless_the_thread_is_exempt() {
        // The hook is global, so this test runs itself in a child process.
        if let Ok(name) = env::var("PANICKING_THREAD") {
            start_log(&LogConfig { format: LogFormat::Text, filter: "error".into() })
                .expect("a log");
            let _flush = FlushOnDrop;
            exit_on_panic(&["clients"]);
            let thread = thread::Builder::new().name(name).spawn(|| panic!("a planted bug"));
            assert!(thread.expect("a thread").join().is_err());
            return;
        }
        for (name, code) in [("clients", 0), ("consensus", 1)] {
            let mut child = process::Command::new(env::current_exe().expect("the test program"));
            let ended = child.arg("a_panic_is_logged").env("PANICKING_THREAD", name).output();
            let ended = ended.expect("it starts");
            assert_eq!(ended.status.code(), Some(code), "{ended:?}");
            assert!(String::from_utf8_lossy(&ended.stderr).contains("a planted bug"), "{ended:?}");
        }
    }
}
