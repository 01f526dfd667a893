//! Eight tenants, each with its own address, try to exhaust a store's resource limit and write
//! capacity.

use leasehold_api::pb::store::v1 as pb;
use pb::mutation::Operation;

use crate::Outcome;
use crate::target::{Origin, Target};
use crate::wire::{RawClient, STORE_LIST, STORE_WRITE};

const TENANTS: usize = 8;

/// The target as a tenant sees it, and the tenant's connection to the store.
async fn client(target: &Target, tenant: usize) -> Outcome<(Target, RawClient)> {
    let target = Target { from: Origin::Tenant(u8::try_from(tenant)?), ..target.clone() };
    let store = RawClient::open(&target, target.store()).await?;
    Ok((target, store))
}

async fn write(
    store: &mut RawClient,
    (resource, token): (&str, u64),
    operations: Vec<Operation>,
) -> Outcome<pb::WriteResponse> {
    let mutation = |it| pb::Mutation { operation: Some(it), expected_version: None };
    let (resource, mutations) = (resource.into(), operations.into_iter().map(mutation).collect());
    let write = pb::WriteRequest { resource, token, mutations, ..Default::default() };
    store.call(STORE_WRITE, &write).await
}

/// Each tenant creates resources until it is refused. Then a ninth tenant requests a new resource.
pub(crate) async fn exhaust_resources(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number: usize| async move {
        let (target, mut store) = client(&target, number % TENANTS).await?;
        for count in 0_u64.. {
            let resource = format!("tenant/{number}/{count}");
            let token = target.token(&resource).await?;
            let refusal = if count % 2 == 0 {
                write(&mut store, (&resource, token), Vec::new()).await.err()
            } else {
                let list = pb::ListRequest { resource, token: Some(token), ..Default::default() };
                store.call::<pb::ListResponse>(STORE_LIST, &list).await.err()
            };
            if refusal.is_some_and(|error| error.to_string().contains("resources_max")) {
                target.findings.count("writes refused", 1);
                break;
            }
        }
        std::future::pending().await
    };
    target.run_attackers(8 * TENANTS, attacker).await?;
    let (ninth, mut store) = client(&target, TENANTS).await?;
    if let Err(error) = write(&mut store, ("ninth", ninth.token("ninth").await?), Vec::new()).await
    {
        target.findings.harm("write failed", &error.to_string());
    }
    Ok(())
}

/// Each tenant stores `keys` values of `bytes` each, and then appends one byte to all of them,
/// repeatedly.
pub(crate) async fn rewrite_values(target: Target, keys: usize, bytes: usize) -> Outcome<()> {
    let attacker = move |target: Target, tenant: usize| async move {
        let (target, mut store) = client(&target, tenant).await?;
        let resource = format!("tenant/{tenant}");
        let lease = (resource.as_str(), target.token(&resource).await?);
        let append = |key: usize, bytes: usize| {
            Operation::Append(pb::Append { key: key.to_string(), value: vec![7; bytes].into() })
        };
        for some in Vec::from_iter(0..keys).chunks(1_000_000 / bytes) {
            let appends = some.iter().map(|key| append(*key, bytes));
            write(&mut store, lease, appends.collect()).await?;
        }
        loop {
            write(&mut store, lease, (0..keys).map(|key| append(key, 1)).collect()).await?;
            target.findings.count("append requests", 1);
        }
    };
    target.run_attackers(TENANTS, attacker).await?;
    let store = target.cluster.stores[0].pid().ok_or("the store has ended")?;
    let io =
        std::fs::read_to_string(format!("/proc/{}/io", store.as_raw_nonzero())).unwrap_or_default();
    if let Some(written) = io.lines().find_map(|line| line.strip_prefix("wchar: ")) {
        target.findings.count("MB written by the store", written.parse::<usize>()? >> 20);
    }
    Ok(())
}
