//! Tests the fenced store with lost replies, late writes and crashes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use leasehold_client::types::StoreRefusal;
use leasehold_client::{Error, LostReason, Mutation, StoreClient};

use crate::hosts::{NODES, STORE};
use crate::simulation::Simulation;

async fn value(store: &StoreClient, resource: &str, key: &str) -> String {
    let entry = store.get(resource, key, None).await.expect("the store answers").entry;
    entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()).unwrap_or_default()
}

#[test]
fn a_write_whose_reply_is_lost_is_retried_and_applied_once() {
    let mut simulation = Simulation::new(31);
    simulation.script("writer", async move |handle| {
        let lease = handle.client("writer", &NODES).acquire("r").await.expect("granted");
        let fenced = handle.store().fenced(&lease);
        fenced.append("log", "a").await.expect("accepted");
        handle.cut_one_way(STORE, "writer");
        let answered = Rc::new(Cell::new(false));
        let lost = async {
            let written = fenced.append("log", "b").await;
            answered.set(true);
            written
        };
        let heal = async {
            handle.wait_for_signal("seen by another").await;
            let blocked_writes = handle.blocked_writes();
            handle.until("repeated", async || handle.blocked_writes() > blocked_writes + 2).await;
            assert!(!answered.get());
            handle.repair(STORE, "writer");
        };
        let (written, ()) = tokio::join!(lost, heal);
        let written = written.expect("accepted");
        assert_eq!((written.mark.sequence, written.revision), (2, 2));
        assert_eq!(value(&handle.store(), "r", "log").await, "ab");
        assert_eq!(handle.store().status().await.expect("answers").revision, 2, "applied once");
    });
    simulation.script("reader", async move |handle| {
        let store = handle.store();
        let is_bound = async || store.status().await.is_ok_and(|it| !it.cluster_id.is_empty());
        handle.until("the store is bound", is_bound).await;
        handle.until("the write", async || value(&store, "r", "log").await == "ab").await;
        handle.signal("seen by another");
    });
    simulation.run();
}

#[test]
fn a_write_from_a_partitioned_holder_is_refused_after_the_next_holder_writes() {
    let mut simulation = Simulation::new(32);
    simulation.script("first", async move |handle| {
        let lease = handle.client("first", &NODES).acquire("r").await.expect("granted");
        let (token, store) = (lease.token(), handle.store());
        store.fenced(&lease).put("k", "first").await.expect("accepted");
        NODES.iter().for_each(|node| handle.cut("first", node));
        handle.signal("cut off");
        assert_eq!(lease.lost().await, LostReason::ValidityExpired);
        let late = store.fenced(&lease).put("k", "by the library").await;
        assert!(matches!(late, Err(Error::Lost(_))), "{late:?}");
        handle.wait_for_signal("written by another").await;
        // Skips the check of the client library, like a process that was paused between the check
        // and the write.
        let late = store.write_with("r", token, 2, vec![Mutation::put("k", "too late")]).await;
        let Err(Error::Store(StoreRefusal::StaleToken { mark_token, .. })) = late else {
            panic!("{late:?}")
        };
        assert!(mark_token > token.get());
        assert_eq!(value(&store, "r", "k").await, "second");
        assert!(store.status().await.expect("answers").stale_refused > 0);
    });
    simulation.script("second", async move |handle| {
        handle.wait_for_signal("cut off").await;
        let wait = Duration::from_secs(90);
        let client = handle.client("second", &NODES);
        let lease = client.acquire("r").wait(wait).await.expect("granted");
        handle.store().fenced(&lease).put("k", "second").await.expect("accepted");
        handle.signal("written by another");
        lease.release().await.expect("a majority answers");
    });
    let stats = simulation.run();
    assert!(stats.blocked_writes > 0, "the partition blocked no traffic");
}

#[test]
fn writes_are_applied_exactly_once_across_store_crashes() {
    let mut simulation = Simulation::new(33);
    simulation.script("writer", async move |handle| {
        let lease = handle.client("writer", &NODES).acquire("r").await.expect("granted");
        let fenced = handle.store().fenced(&lease);
        let mut expected = String::new();
        for n in 0..30 {
            let letter = char::from(b'a' + n % 26);
            let crash = async {
                if n % 5 == 4 {
                    handle.pause(Duration::from_millis(40)).await;
                    handle.crash(STORE).await;
                    handle.bounce(STORE).await;
                }
            };
            let (written, ()) = tokio::join!(fenced.append("log", letter.to_string()), crash);
            written.expect("accepted");
            expected.push(letter);
        }
        assert_eq!(value(&handle.store(), "r", "log").await, expected);
    });
    assert_eq!(simulation.run().crashes, 6);
}
