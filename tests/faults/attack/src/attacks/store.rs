//! Attacks on the store: a full disk, and write amplification.

use std::time::Duration;

use leasehold_api::pb::store::v1 as store;
use leasehold_client::{Mutation, StoreClient};
use leasehold_types::FencingToken;

use crate::Outcome;
use crate::findings::note;
use crate::target::Target;
use crate::wire::{RawClient, STORE_WRITE};
use leasehold_testkit::fill;

const KEY: &str = "value";
/// How long the store may take to accept writes again after the disk has room.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Fills the store's disk. Reads must still work. Writes must work again when the disk has room.
pub(crate) async fn full_disk(target: Target) -> Outcome<()> {
    const RESOURCE: &str = "full-disk";
    let client = StoreClient::new(&target.store().to_string())?;
    let token = FencingToken::new(target.token(RESOURCE).await?).ok_or("the token is 0")?;
    let write =
        |value: Vec<u8>| client.write_with(RESOURCE, token, 0, vec![Mutation::put(KEY, value)]);
    write(b"before".to_vec()).await?;
    let filler = target.cluster.stores[0].data.join("filler");
    fill(std::fs::File::create(&filler)?);
    target.findings.count("disks filled", 1);
    // The database has reserved some space, which large values use up.
    while !target.is_over() {
        match write(vec![7; 900_000]).await {
            Ok(_) => target.findings.count("writes on a full disk", 1),
            Err(error) => {
                target.findings.count("writes refused", 1);
                note(&format!("a write on the full disk: {error}"));
                break;
            }
        }
    }
    while !target.is_over() {
        match client.get(RESOURCE, KEY, None).await {
            Ok(_) => target.findings.count("reads on a full disk", 1),
            Err(error) => target.findings.harm("read failed", &error.to_string()),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    std::fs::remove_file(&filler)?;
    let deadline = std::time::Instant::now() + TIMEOUT;
    while let Err(error) = write(b"after".to_vec()).await {
        if std::time::Instant::now() > deadline {
            target
                .findings
                .harm("write failed", &format!("{TIMEOUT:?} after there was room: {error}"));
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Appends single bytes to a value of half a megabyte, 1,000 in each request.
pub(crate) async fn appends(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number: usize| async move {
        let resource = format!("appends/{number}");
        let token = target.token(&resource).await?;
        let mut wire = RawClient::open(&target, target.store()).await?;
        let request = |mutations| store::WriteRequest {
            resource: resource.clone(),
            token,
            mutations,
            ..Default::default()
        };
        while !target.is_over() {
            let put = store::Put { key: KEY.to_owned(), value: vec![7; 500_000].into() };
            let put = mutation(store::mutation::Operation::Put(put));
            let _: store::WriteResponse = wire.call(STORE_WRITE, &request(vec![put])).await?;
            for _ in 0..100 {
                target.findings.count("append requests", 1);
                let append = store::Append { key: KEY.to_owned(), value: vec![7].into() };
                let append = mutation(store::mutation::Operation::Append(append));
                let _: store::WriteResponse =
                    wire.call(STORE_WRITE, &request(vec![append; 1_000])).await?;
            }
        }
        Ok(())
    };
    target.run_attackers(20, attacker).await
}

fn mutation(operation: store::mutation::Operation) -> store::Mutation {
    store::Mutation { operation: Some(operation), expected_version: None }
}
