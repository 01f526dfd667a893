//! `pair`: each client acquires and releases resources that only it uses.
//!
//! The rows `acquire` and `release` show the latency of each request, from when it was sent. The
//! `pair` row shows the latency of both together, from when the pair was due. A pair takes two
//! commits, one after the other.

use std::sync::Arc;
use std::time::Duration;

use crate::locks::Locks;
use crate::recorder::Row;
use crate::run::{OwnResource, Run};
use crate::time::Clock;

pub(super) async fn run<L: Locks>(run: &Run, links: &[L]) -> Vec<Row> {
    let load = run.load("pair", run.window());
    let clients = run.clients(links).enumerate().map(|(at, client)| {
        let mut resources: Vec<_> =
            run.resources_of_client(at).into_iter().map(OwnResource::new).collect();
        let load = Arc::clone(&load);
        async move {
            for at in (0..resources.len()).cycle() {
                let Some(due) = load.next(1).await else { break };
                let (resource, sent) = (&mut resources[at], client.clock.now());
                let acquired = client.acquire(&resource.name, Duration::ZERO).await;
                let answered = client.record(&load.recorder, "acquire", sent, &acquired);
                let released = match acquired {
                    Ok(held) => {
                        let released = client.link.release(&resource.name, held).await;
                        client.record(&load.recorder, "release", answered, &released);
                        released
                    }
                    Err(failed) => Err(failed),
                };
                client.record(&load.recorder, "pair", due, &released);
                if released.is_err() {
                    resource.abandon();
                }
            }
        }
    });
    run.drive(&load, clients).await;
    load.recorder.read()
}
