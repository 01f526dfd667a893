//! Runs the commands and scripts of the documents as they are written there. Only the ttl is
//! raised, for leases that must not expire on a busy machine.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::harness::timing::{stable_cluster, write_script};
use crate::harness::{Cluster, text, wait_for, wire};
use rustix::process::{Pid, Signal, kill_process_group};

/// The host that a test kills. Only this host keeps the short ttl of its recipe.
const VICTIM: &str = "victim";

fn document(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).unwrap()
}

/// The shell blocks of a document.
fn shell_blocks(document: &str) -> impl Iterator<Item = &str> {
    document.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap())
}

/// The script in `docs/recipes.md` whose second line is `# FILE: ...`.
fn recipe(file: &str) -> String {
    let recipes = document("docs/recipes.md");
    let head = format!("# {file}:");
    let script = shell_blocks(&recipes)
        .find(|block| block.lines().nth(1).unwrap_or_default().starts_with(&head));
    script.unwrap_or_else(|| panic!("docs/recipes.md has no {file}")).to_owned()
}

/// Hosts that share a cluster and a store. Each has a directory with a recipe and the script that
/// the recipe starts.
struct Hosts<'a> {
    cluster: &'a Cluster,
    directory: PathBuf,
}

impl<'a> Hosts<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, directory: cluster.directory().join("hosts") }
    }

    /// Gives a host a recipe and the script that the recipe starts.
    fn set_up(&self, host: &str, file: &str, started: (&str, &str)) {
        let directory = self.directory.join(host);
        fs::create_dir_all(&directory).unwrap();
        let ttl = if host == VICTIM { "--ttl 10s" } else { "--ttl 1h" };
        write_script(&directory.join(file), &recipe(file).replace("--ttl 10s", ttl));
        write_script(&directory.join(started.0), started.1);
    }

    fn log(&self) -> PathBuf {
        self.directory.join("log")
    }

    fn lines(&self) -> Vec<String> {
        fs::read_to_string(self.log()).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    fn command(&self, host: &str, program: &str) -> Command {
        let mut command = self.cluster.program(program);
        command.current_dir(self.directory.join(host));
        command
    }
}

/// A running recipe. Dropping it kills the recipe and everything that the recipe has started.
struct RecipeProcess(Child);

impl RecipeProcess {
    fn start(mut command: Command) -> Self {
        Self(command.process_group(0).stderr(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for RecipeProcess {
    /// `leasehold lock` starts its command in another process group. Its watchdog kills that group.
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn the_nightly_job_completes_once_a_night_even_if_its_host_crashes() {
    let cluster = stable_cluster(3).await;
    let hosts = Hosts::new(&cluster);
    let tonight = hosts.directory.join("tonight");
    for host in [VICTIM, "a", "b"] {
        // The backup writes a line when it starts. When the file `go` exists, it writes another
        // line and ends.
        let (log, go) = (hosts.log(), hosts.directory.join("go"));
        let backup = format!(
            "#!/bin/sh\necho {host} starts >> {log}\nuntil [ -e {go} ]; do sleep 0.05; done\n\
             echo {host} ends >> {log}\n",
            log = log.display(),
            go = go.display()
        );
        hosts.set_up(host, "nightly.sh", ("backup.sh", &backup));
    }
    let own_programs = cluster.directory().join("bin");
    fs::create_dir(&own_programs).unwrap();
    write_script(&own_programs.join("date"), &format!("#!/bin/sh\ncat {}\n", tonight.display()));
    let start = |host: &str| hosts.command(host, "./nightly.sh").spawn().unwrap();
    fs::write(&tonight, "2026-12-17").unwrap();

    let mut victim = start(VICTIM);
    wait_for("a backup to start", || hosts.lines().pop());
    let mut standby = start("a");
    victim.kill().unwrap();
    victim.wait().unwrap();
    wait_for("the other host to take over", || (hosts.lines().len() == 2).then_some(()));
    fs::write(hosts.directory.join("go"), "").unwrap();
    let status = wait_for("it to end", || standby.try_wait().unwrap());
    assert!(status.success(), "{status:?}");
    let done = ["victim starts", "a starts", "a ends"];
    assert_eq!(hosts.lines(), done);

    // A host that starts late must find that the work is done.
    assert!(start("b").wait().unwrap().success());
    assert_eq!(hosts.lines(), done, "it is done once a night");
    fs::write(&tonight, "2026-12-18").unwrap();
    let mut next_night = [start("a"), start("b")];
    assert!(next_night.iter_mut().all(|host| host.wait().unwrap().success()));
    assert_eq!(hosts.lines().len(), done.len() + 2, "it runs again: {:?}", hosts.lines());
}

#[tokio::test]
async fn only_old_records_of_the_nightly_job_are_deleted_and_a_prune_deletes_none() {
    let cluster = stable_cluster(1).await;
    let hosts = Hosts::new(&cluster);
    let run = async |line: &str| {
        let output = cluster.cli(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output)
    };
    let records = async || {
        BTreeSet::from_iter(run("data list jobs/nightly").await.lines().map(str::to_owned))
    };
    let forget = || {
        hosts.set_up("cleaner", "forget.sh", ("unused", ""));
        RecipeProcess::start(hosts.command("cleaner", "./forget.sh"))
    };
    assert!(forget().0.wait().unwrap().success(), "a job without records is no error");

    let old = ["once/2000-11-29", "once/2000-11-30", "once/2000-12-01"];
    let recent = (2..=30).map(|day| format!("once/2000-12-{day:02}"));
    let odd = ["once/", "once/1999-01-01 again", "once/* '\"$(x)", "once/ÿ", "1999-01-01"];
    // These keys fill the first page of the list.
    let filler = (0..1_000).map(|number| format!("once/0-{number}"));
    let keys =
        Vec::from_iter(old.into_iter().chain(odd).map(str::to_owned).chain(recent).chain(filler));
    let token = run("acquire jobs/nightly --ttl 1h").await.trim().parse().unwrap();
    for keys in keys.chunks(500) {
        let put = |key: &str| wire::write("jobs/nightly", token, 0, key, "done");
        let mut write = put("");
        write.mutations = keys.iter().flat_map(|key| put(key).mutations).collect();
        cluster.store_client().write(write).await.unwrap();
    }
    run(&format!("release jobs/nightly --token {token}")).await;
    run("data prune jobs/").await;
    let before = records().await;
    assert_eq!(before, BTreeSet::from_iter(keys));

    // The script must wait for tonight's run, whose record is one of the last 30.
    let _tonight = hosts.start("a", "nightly.sh", "backup.sh");
    hosts.wait_for_counts("jobs/nightly", 1, 0);
    let mut cleaner = forget();
    hosts.wait_for_counts("jobs/nightly", 1, 1);
    hosts.finish("a");
    assert!(cleaner.0.wait().unwrap().success());
    let after = records().await;
    assert_eq!(Vec::from_iter(before.difference(&after)), old);
    assert_eq!(after.difference(&before).count(), 1, "tonight's record is kept");

    run("data prune jobs/").await;
    run("once jobs/nightly --run 2000-12-02 -- false").await;
    let again = cluster.cli(&["once", "jobs/nightly", "--run", "2000-12-01", "--", "false"]).await;
    assert_eq!(again.status.code(), Some(1), "a run without a record runs again: {again:?}");
}

#[tokio::test]
async fn a_short_cron_job_runs_on_only_one_of_five_hosts_even_with_staggered_starts() {
    let cluster = stable_cluster(3).await;
    let hosts = Hosts::new(&cluster);
    let names = ["a", "b", "c", "d", "e"];
    for host in names {
        let report = format!("#!/bin/sh\necho {host} >> {}\n", hosts.log().display());
        hosts.set_up(host, "hourly.sh", ("report.sh", &report));
    }
    let start = |host| hosts.command(host, "./hourly.sh").spawn().unwrap();
    let finish = |mut running: Child| assert!(running.wait().unwrap().success());
    names.map(start).into_iter().for_each(finish);
    names.into_iter().map(start).for_each(finish);
    assert_eq!(hosts.lines().len(), 1, "{:?}", hosts.lines());
}

#[tokio::test]
async fn each_shard_has_one_worker_and_a_spare_worker_replaces_one_that_dies() {
    let cluster = stable_cluster(3).await;
    let hosts = Hosts::new(&cluster);
    let log = hosts.log();
    let start = |host| {
        let work = format!("#!/bin/sh\necho $1 >> {}\nexec sleep 600\n", log.display());
        hosts.set_up(host, "worker.sh", ("work.sh", &work));
        RecipeProcess::start(hosts.command(host, "./worker.sh"))
    };
    let _workers = ["a", "b", "c"].map(start);
    hosts.wait_for_counts("shards", 3, 0);
    let victim = start(VICTIM);
    hosts.wait_for_counts("shards", 4, 0);
    assert_eq!(BTreeSet::from_iter(hosts.lines()).len(), 4, "{:?}", hosts.lines());

    let _spare = start("spare");
    drop(victim);
    hosts.wait_for_counts("shards", 5, 0);
    assert_eq!(hosts.lines()[4], hosts.lines()[3], "the spare worker has the victim's shard");
}

impl Hosts<'_> {
    /// Starts a recipe whose script logs the name of its host, and runs until [`Self::finish`].
    fn start(&self, host: &str, file: &str, script: &str) -> RecipeProcess {
        let log = self.log();
        let body = format!(
            "#!/bin/sh\necho {host} >> {}\nuntil [ -e end ]; do sleep 0.05; done\n",
            log.display()
        );
        self.set_up(host, file, (script, &body));
        let mut command = self.command(host, "sh");
        command.arg(file);
        RecipeProcess::start(command)
    }

    fn finish(&self, host: &str) {
        fs::write(self.directory.join(host).join("end"), "").unwrap();
    }

    fn wait_for_counts(&self, resource: &str, started: usize, waiting: usize) {
        wait_for(&format!("{started} started scripts and {waiting} waiting ones"), || {
            let state = text(&self.cluster.command(&["get", resource]).output().unwrap());
            (state.matches("waits:").count() == waiting && self.lines().len() == started)
                .then_some(())
        });
    }
}

#[tokio::test]
async fn a_semaphore_with_five_slots_blocks_the_sixth_caller() {
    let cluster = Cluster::start(1).await;
    let hosts = Hosts::new(&cluster);
    let _callers =
        ["a", "b", "c", "d", "e", "f", "g"].map(|host| hosts.start(host, "limited.sh", "call.sh"));
    hosts.wait_for_counts("api/calls", 5, 2);
    hosts.finish(&hosts.lines()[0]);
    hosts.wait_for_counts("api/calls", 6, 1);
}

#[tokio::test]
async fn readers_and_writers_run_in_fifo_order() {
    let cluster = Cluster::start(1).await;
    let hosts = Hosts::new(&cluster);
    let _readers = ["a", "b"].map(|host| hosts.start(host, "reader.sh", "search.sh"));
    hosts.wait_for_counts("data/index", 2, 0);
    let _writer = hosts.start("writer", "writer.sh", "rebuild.sh");
    hosts.wait_for_counts("data/index", 2, 1);
    let _late = hosts.start("late", "reader.sh", "search.sh");
    hosts.wait_for_counts("data/index", 2, 2);
    hosts.finish("a");
    hosts.finish("b");
    hosts.wait_for_counts("data/index", 3, 1);
    hosts.finish("writer");
    hosts.wait_for_counts("data/index", 4, 0);
    assert_eq!(hosts.lines()[2..], ["writer", "late"]);
}

#[tokio::test]
async fn observe_prints_the_address_of_the_current_leader() {
    let cluster = stable_cluster(3).await;
    let hosts = Hosts::new(&cluster);
    let recipes = document("docs/recipes.md");
    let ask = shell_blocks(&recipes).find(|block| block.starts_with("leasehold observe"));
    let ask = ask.expect("the recipe says how to ask for the address");
    let address = || {
        let answer =
            hosts.command(VICTIM, "sh").args(["-c", ask]).stderr(Stdio::null()).output().unwrap();
        answer.status.success().then(|| String::from_utf8(answer.stdout).unwrap().trim().to_owned())
    };
    let start = |host| {
        hosts.set_up(host, "leader.sh", ("serve.sh", "#!/bin/sh\nexec sleep 600\n"));
        let mut command = hosts.command(host, "./leader.sh");
        command.arg(format!("{host}:8080"));
        RecipeProcess::start(command)
    };
    let victim = start(VICTIM);
    assert_eq!(wait_for("an address", address), "victim:8080");
    let _standby = start("b");
    drop(victim);
    wait_for("the other host's address", || (address()? == "b:8080").then_some(()));
}

/// If a comment in the README starts with a number, the line must print this number.
#[tokio::test]
async fn the_quick_start_has_the_output_that_the_readme_shows() {
    let cluster = stable_cluster(3).await;
    let readme = document("README.md");
    let block =
        shell_blocks(&readme).find(|block| block.starts_with("token=")).expect("it is there");
    let expected: Vec<_> = block
        .lines()
        .filter_map(|line| line.split_once("echo $?")?.1.split_once("# ")?.1.split_once(':'))
        .map(|(status, _)| status)
        .collect();
    assert_eq!(expected, ["75", "73"]);
    let output = shell(&cluster, block);
    let output = text(&output);
    let statuses: Vec<_> = output.lines().filter(|line| line.parse::<u8>().is_ok()).collect();
    assert_eq!(statuses, expected, "{output}");
    assert!(output.contains("refused a late write"), "{output}");
}

#[tokio::test]
async fn the_first_example_of_the_readme_runs_a_job_under_a_lease() {
    let cluster = Cluster::start(1).await;
    let readme = document("README.md");
    let first =
        shell_blocks(&readme).find(|it| it.starts_with("leasehold lock")).expect("it is there");
    let job = "#!/bin/sh\nleasehold data put jobs/report status done\n";
    write_script(&cluster.directory().join("report.sh"), job);
    let directory = cluster.directory().display();
    let output =
        shell(&cluster, &format!("cd {directory}\n{first}leasehold data get jobs/report status"));
    assert_eq!(text(&output), "done", "{output:?}");
}

#[tokio::test]
async fn the_commands_of_the_migration_guide_work() {
    let cluster = stable_cluster(3).await;
    let text_of = document("docs/coming-from.md");
    let quoted = text_of.split('`').skip(1).step_by(2);
    let commands: Vec<_> = quoted
        .filter(|quoted| quoted.starts_with("leasehold ") && !quoted.ends_with("lock"))
        .collect();
    assert!(commands.len() >= 8, "{commands:?}");
    for (number, command) in commands.iter().enumerate() {
        // Each command uses its own resource. The environment contains the token for commands that
        // need a lease.
        let resource = format!("jobs/{number}");
        let command = command.replace("jobs/a", &resource).replace("./run.sh", "true");
        let needs_token = command.contains("$token") || command.contains(" data ");
        let take = if needs_token {
            format!("token=$(leasehold acquire {resource})")
        } else {
            String::new()
        };
        let lease = format!("export LEASEHOLD_RESOURCE={resource} LEASEHOLD_TOKEN=$token");
        let output = shell(&cluster, &format!("set -e\n{take}\n{lease}\n{command}\n"));
        assert!(output.status.success(), "{command}\n{}\n{output:?}", text(&output));
    }
}

fn shell(cluster: &Cluster, script: &str) -> std::process::Output {
    cluster.program("sh").args(["-c", script]).output().unwrap()
}
