//! Holds a lease until Ctrl-C and prints every state change. Pause the nodes or this process to see
//! how the client reacts.
//!
//! ```text
//! leasehold dev -- cargo run -p leasehold-client --example watch_the_lease
//! ```

use std::error::Error;
use std::time::Duration;

use leasehold_client::{Client, LeaseState};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::from_env()?;
    let lease = client.acquire("examples/watched").ttl(Duration::from_secs(5)).await?;
    println!("held with token {}", lease.token());

    let mut changes = lease.changes();
    loop {
        tokio::select! {
            changed = changes.changed() => changed?,
            interrupted = tokio::signal::ctrl_c() => {
                interrupted?;
                return Ok(lease.release().await?);
            }
        }
        match *changes.borrow_and_update() {
            LeaseState::Held { remaining } => println!("held, {remaining:?} left"),
            LeaseState::Uncertain { remaining } => println!("uncertain, {remaining:?} left"),
            LeaseState::Stopping { remaining } => println!("asked to stop, {remaining:?} left"),
            LeaseState::Lost { reason } => {
                println!("lost: {reason}");
                return Ok(());
            }
        }
    }
}
