//! Eight tenants of a store, each with its own address, take its resources and its time.

use std::net::Ipv4Addr;

use leasehold_api::pb::store::v1 as pb;
use pb::mutation::Operation;
use pb::store_service_client::StoreServiceClient;
use tonic::transport::{Channel, Endpoint};

use crate::Outcome;
use crate::target::Target;

const TENANTS: usize = 8;

fn client(target: &Target, tenant: usize) -> Outcome<StoreServiceClient<Channel>> {
    let from = Ipv4Addr::new(127, 0, 0, u8::try_from(2 + tenant)?);
    let endpoint = Endpoint::from_shared(format!("http://{}", target.store()))?;
    Ok(StoreServiceClient::new(endpoint.local_address(Some(from.into())).connect_lazy()))
}

fn write(resource: String, operations: impl IntoIterator<Item = Operation>) -> pb::WriteRequest {
    let mutation = |it| pb::Mutation { operation: Some(it), expected_version: None };
    let mutations = operations.into_iter().map(mutation).collect();
    pb::WriteRequest { resource, token: 1, mutations, ..Default::default() }
}

/// Each tenant creates resources until it is refused. Then a ninth one needs a new resource.
pub(crate) async fn resources(target: Target) -> Outcome<()> {
    let attacker = |target: Target, number: usize| async move {
        let mut store = client(&target, number % TENANTS)?;
        for count in 0_u64.. {
            let resource = format!("tenant/{number}/{count}");
            let refusal = if count % 2 == 0 {
                store.write(write(resource, [])).await.err()
            } else {
                let list = pb::ListRequest { resource, token: Some(1), ..Default::default() };
                store.list(list).await.err()
            };
            if refusal.is_some_and(|status| status.message().contains("resources_max")) {
                target.evidence.count("writes refused", 1);
                break;
            }
        }
        std::future::pending().await
    };
    target.swarm(8 * TENANTS, attacker).await?;
    if let Err(status) = client(&target, TENANTS)?.write(write("ninth".into(), [])).await {
        target.evidence.harm("write failed", status.message());
    }
    Ok(())
}

/// Each tenant stores `keys` values of `bytes` each, and then appends one byte to all of them,
/// again and again.
pub(crate) async fn rewrites(target: Target, keys: usize, bytes: usize) -> Outcome<()> {
    let attacker = move |target: Target, tenant: usize| async move {
        let (mut store, resource) = (client(&target, tenant)?, format!("tenant/{tenant}"));
        let append = |key: usize, bytes: usize| {
            Operation::Append(pb::Append { key: key.to_string(), value: vec![7; bytes].into() })
        };
        for some in Vec::from_iter(0..keys).chunks(1_000_000 / bytes) {
            store
                .write(write(resource.clone(), some.iter().map(|key| append(*key, bytes))))
                .await?;
        }
        loop {
            store.write(write(resource.clone(), (0..keys).map(|key| append(key, 1)))).await?;
            target.evidence.count("append requests", 1);
        }
    };
    target.swarm(TENANTS, attacker).await?;
    let store = target.cluster.stores[0].pid().ok_or("the store has ended")?;
    let io =
        std::fs::read_to_string(format!("/proc/{}/io", store.as_raw_nonzero())).unwrap_or_default();
    if let Some(written) = io.lines().find_map(|line| line.strip_prefix("wchar: ")) {
        target.evidence.count("MB written by the store", written.parse::<usize>()? >> 20);
    }
    Ok(())
}
