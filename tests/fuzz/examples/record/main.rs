//! Records inputs for `corpus/`. It runs a cluster, a lease server, a store and clients, and
//! records their messages and the files on their disks.
//!
//! `cargo run --release -p leasehold-fuzz --features record --example
//! record` replaces every `corpus/TARGET/recorded-*`.

mod cluster;
mod disks;
mod peers;
mod seeds;
mod services;
mod texts;

use seeds::Seeds;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let seeds = Seeds::default();
    texts::record(&seeds)?;
    cluster::record(&seeds).await;
    services::record(&seeds).await?;
    seeds.write()?;
    Ok(())
}
