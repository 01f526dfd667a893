//! Runs turns of acquire-release pairs, as `benchmarks/comparison/clients.py` describes. With the
//! address of etcd as its argument, it uses etcd's Lock service.

use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, io};

use etcd_client::LockOptions;
use futures_util::future::try_join_all;
use leasehold_client::Client;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The most tasks in a turn.
const TASKS_MAX: usize = 64;

/// `pair` takes the name of a lock and the number of a task.
async fn run_turns(pair: impl AsyncFn(&str, usize) -> Outcome<()>) -> Outcome<()> {
    // The client's tasks must run between the turns, because the nodes ping idle connections.
    let read = || io::stdin().lines().next();
    while let Some(line) = tokio::task::spawn_blocking(read).await?.transpose()? {
        let [seconds, prefix, tasks, locks] = Vec::from_iter(line.split(' '))[..] else {
            return Err(format!("got {line:?}, expected SECONDS PREFIX TASKS LOCKS").into());
        };
        let (duration, locks) =
            (Duration::from_secs_f64(seconds.parse()?), locks.parse::<usize>()?);
        let began = Instant::now();
        let loops = (0..tasks.parse()?).map(async |task: usize| -> Outcome<u64> {
            let (name, mut count) = (format!("{prefix}-{}", task % locks), 0);
            while began.elapsed() < duration {
                pair(&name, task).await?;
                count += 1;
            }
            Ok(count)
        });
        let count: u64 = try_join_all(loops).await?.iter().sum();
        println!("{count} {}", began.elapsed().as_secs_f64());
    }
    Ok(())
}

async fn run_etcd(address: String) -> Outcome<()> {
    let mut client = etcd_client::Client::connect([address], None).await?;
    // Each task keeps a lease of its own, because the locks of one lease do not exclude each other.
    let mut leases = Vec::new();
    for _ in 0..TASKS_MAX {
        leases.push(client.lease_grant(3_600, None).await?.id());
    }
    run_turns(async |name, task| {
        let (mut locks, options) =
            (client.lock_client(), LockOptions::new().with_lease(leases[task]));
        let held = locks.lock(name, Some(options)).await?;
        locks.unlock(held.key()).await?;
        Ok(())
    })
    .await
}

// With one thread, no thread has to wake another.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    if let Some(address) = env::args().nth(1) {
        return run_etcd(address).await;
    }
    let client = Client::new(leasehold_client::ClientConfig::from_env()?)?;
    run_turns(async |name, _| Ok(client.acquire(name).wait(Duration::MAX).await?.release().await?))
        .await
}
