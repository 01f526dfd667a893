//! Acquires a lease, increments a counter in the fenced store, and releases the lease.
//!
//! ```text
//! leasehold dev -- cargo run -p leasehold-client --example lock_and_write
//! ```

use std::error::Error;
use std::time::Duration;

use leasehold_client::{Client, Mutation, StoreClient};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (client, store) = (Client::from_env()?, StoreClient::from_env()?);

    let lease = client
        .acquire("examples/counter")
        .ttl(Duration::from_secs(10))
        .wait(Duration::from_secs(60))
        .await?;
    println!("held with token {}", lease.token());

    let fenced = store.fenced(&lease);
    // A fenced read raises the high-water mark, which blocks writes with older tokens.
    let (count, version) = match fenced.get("count").await? {
        Some(entry) => (std::str::from_utf8(&entry.value)?.parse::<u64>()?, entry.version),
        None => (0, 0),
    };
    let next = Mutation::put("count", (count + 1).to_string()).expecting(version);
    let written = fenced.write(vec![next]).await?;
    println!("count is {} at revision {}", count + 1, written.revision);

    lease.release().await?;
    Ok(())
}
