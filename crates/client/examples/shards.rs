//! Workers share the partitions of an input, and count its records in the fenced store. The workers
//! join, leave, die and pause. At the end, each record was counted exactly once.
//!
//! ```text
//! cargo shards           # slow enough to watch in the web UI
//! cargo shards --fast
//! ```
//!
//! Copy `worker` and `consume` into your own program. `Demo` only starts the workers and injects
//! failures.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use std::{env, fs};

use futures_util::TryFutureExt;
use leasehold_client::{Client, Entry, Mutation, Shard, StoreClient};
use tokio::process::{Child, Command};
use tokio::signal::ctrl_c;
use tokio::time::{Instant, sleep, timeout};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const GROUP: &str = "orders";
const SHARDS: u32 = 12;

/// Runs one task for each shard of this worker. After SIGINT, hands the shards over and returns.
async fn worker(name: &str) -> Result {
    let (client, store) = (Client::from_env()?, StoreClient::from_env()?);
    let worker = client.shards(GROUP, SHARDS, name).ttl(Duration::from_secs(3));
    let work = |shard| consume(shard, store.clone()).inspect_err(|error| eprintln!("  {error}"));
    Ok(worker.run(work, ctrl_c()).await?)
}

/// Counts the records of one partition, from the position that the last owner has saved.
async fn consume(shard: Shard, store: StoreClient) -> Result {
    let data = store.fenced(&shard);
    // After this fenced read, the store refuses the writes of all earlier owners.
    let mut position = number(data.get("position").await?)?;
    let mut count = number(data.get("count").await?)?;
    while !shard.should_stop() {
        let records = fetch(shard.number(), position).await?;
        if records.is_empty() {
            continue;
        }
        position += records.len();
        count += records.lines().count();
        // One atomic write, because a crash between two writes would lose or repeat records.
        data.write(vec![
            Mutation::put("position", position.to_string()),
            Mutation::put("count", count.to_string()),
            Mutation::append("output", records),
        ])
        .await?;
    }
    Ok(())
}

/// Returns the complete lines after a byte position. A file stands in for a message broker.
async fn fetch(partition: u32, position: usize) -> Result<String> {
    sleep(Duration::from_millis(400)).await;
    let input = tokio::fs::read_to_string(input_path(partition)?).await?;
    Ok(input[position..].trim_end_matches(|it| it != '\n').to_owned())
}

fn input_path(partition: u32) -> Result<PathBuf> {
    Ok(PathBuf::from(env::var("LEASEHOLD_DATA_DIR")?).join(format!("input-{partition}")))
}

/// A missing key counts as 0.
fn number(entry: Option<Entry>) -> Result<usize> {
    entry.map_or(Ok(0), |entry| Ok(str::from_utf8(&entry.value)?.parse()?))
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Vec::from_iter(env::args().skip(1));
    let step_time = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [] => Duration::from_secs(5),
        ["--fast"] => Duration::ZERO,
        ["worker", name] => {
            // The standard input closes when the demo exits, even if the demo is killed.
            std::thread::spawn(|| {
                io::stdin().lines().next();
                std::process::exit(1)
            });
            return worker(name).await;
        }
        _ => return Err("usage: cargo shards [--fast]".into()),
    };
    let ui = env::var("LEASEHOLD_UI").map_err(|_| "there is no cluster; run `cargo shards`")?;
    println!("Watch the {SHARDS} shards at {ui}&resource={GROUP}\n");
    let (client, store) = (Client::from_env()?, StoreClient::from_env()?);
    let demo = Demo { client, store, step_time, records: 0 };
    tokio::select! {
        result = timeout(Duration::from_secs(240), demo.play()) => result?,
        Ok(()) = ctrl_c() => Err("interrupted".into()),
    }
}

struct Demo {
    client: Client,
    store: StoreClient,
    /// The pause after each step, so that the user can see the result.
    step_time: Duration,
    /// The number of records in each partition.
    records: usize,
}

impl Demo {
    async fn play(mut self) -> Result {
        self.produce()?;
        let a = start_worker("A")?;
        self.step("A joins", &["A"]).await?;
        let (mut b, c, d) = (start_worker("B")?, start_worker("C")?, start_worker("D")?);
        self.step("B, C and D join", &["A", "B", "C", "D"]).await?;
        stop_worker(a).await?;
        self.step("A leaves", &["B", "C", "D"]).await?;
        b.kill().await?;
        self.step("B is killed", &["C", "D"]).await?;
        signal(&c, "STOP").await?;
        self.step("C pauses past its ttl", &["D"]).await?;
        signal(&c, "CONT").await?;
        self.step("C resumes", &["C", "D"]).await?;
        tokio::try_join!(stop_worker(c), stop_worker(d))?;
        self.verify().await
    }

    /// Appends one record to each partition.
    fn produce(&mut self) -> Result {
        self.records += 1;
        for partition in 0..SHARDS {
            let mut file =
                fs::File::options().create(true).append(true).open(input_path(partition)?)?;
            writeln!(file, "{partition}-{}", self.records)?;
        }
        Ok(())
    }

    /// Produces input until these workers have equal shares. Then waits until they have read it.
    async fn step(&mut self, title: &str, workers: &[&str]) -> Result {
        const TICK: Duration = Duration::from_millis(100);
        let share = SHARDS as usize / workers.len();
        let equal = BTreeMap::from_iter(workers.iter().map(|name| (name.to_string(), share)));
        while self.shares().await? != equal {
            self.produce()?;
            sleep(TICK).await;
        }
        let shares = Vec::from_iter(equal.iter().map(|(name, it)| format!("{name} has {it}")));
        println!("{title:<24}{}", shares.join(", "));
        let end = Instant::now() + self.step_time + TICK;
        while Instant::now() < end {
            self.produce()?;
            sleep(TICK).await;
        }
        for shard in 0..SHARDS {
            let length = fs::read(input_path(shard)?)?.len();
            while number(self.read(shard, "position").await?)? < length {
                sleep(TICK).await;
            }
        }
        Ok(())
    }

    /// Asks the cluster how many shards each worker has.
    async fn shares(&self) -> Result<BTreeMap<String, usize>> {
        let holders = self.client.get(GROUP).await?.slot_map.unwrap_or_default().holders;
        Ok(holders.iter().map(|(worker, shards)| (worker.to_string(), shards.len())).collect())
    }

    async fn read(&self, shard: u32, key: &str) -> Result<Option<Entry>> {
        Ok(self.store.get(&format!("{GROUP}#{shard}"), key, None).await?.entry)
    }

    /// Also compares the output with the input, because a correct count could hide a duplicate
    /// record.
    async fn verify(&self) -> Result {
        for shard in 0..SHARDS {
            let count = number(self.read(shard, "count").await?)?;
            let output = self.read(shard, "output").await?.map(|it| it.value).unwrap_or_default();
            if count != self.records || output != fs::read(input_path(shard)?)? {
                eprintln!("{} records, count {count}, output {output:?}", self.records);
                return Err(format!("shard {shard} has lost or repeated a record").into());
            }
        }
        let total = self.records * SHARDS as usize;
        println!("\nEach of the {total} records was counted exactly once.");
        Ok(())
    }
}

fn start_worker(name: &str) -> Result<Child> {
    let mut command = Command::new(env::current_exe()?);
    // Use a separate process group, so that the kernel sends SIGHUP to a paused worker if the demo
    // is killed.
    #[cfg(unix)]
    command.process_group(0);
    Ok(command.args(["worker", name]).stdin(Stdio::piped()).kill_on_drop(true).spawn()?)
}

async fn stop_worker(mut worker: Child) -> Result {
    // `wait` would close the standard input, and the worker would exit without handing off its
    // shards.
    let _input = worker.stdin.take();
    signal(&worker, "INT").await?;
    let status = worker.wait().await?;
    if status.success() { Ok(()) } else { Err(format!("a worker has failed: {status}").into()) }
}

async fn signal(worker: &Child, name: &str) -> Result {
    let kill = format!("kill -{name} {}", worker.id().ok_or("the worker has ended")?);
    let status = Command::new("sh").args(["-c", &kill]).status().await?;
    if status.success() { Ok(()) } else { Err(format!("`{kill}` has failed: {status}").into()) }
}
