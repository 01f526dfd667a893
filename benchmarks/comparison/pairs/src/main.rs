//! Times acquire-release pairs with the Rust client, as `benchmarks/comparison/clients.py` describes.

use std::error::Error;
use std::time::Instant;
use std::{env, io};

use leasehold_client::{Client, ClientConfig};

// One thread is the fastest runtime for one client, because no thread has to wake another.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = env::var("LEASEHOLD_ENDPOINTS")?.split(',').map(str::to_owned).collect();
    let client = Client::new(ClientConfig { endpoints, ..ClientConfig::default() })?;
    // The client's tasks must run between the turns, because the nodes ping idle connections.
    let read = || io::stdin().lines().next();
    while let Some(count) = tokio::task::spawn_blocking(read).await? {
        let mut line = String::new();
        for _ in 0..count?.parse()? {
            let began = Instant::now();
            client.acquire("pairs/rust").await?.release().await?;
            line += &format!("{} ", began.elapsed().as_nanos());
        }
        println!("{line}");
    }
    Ok(())
}
