//! The part of the SQL fence that needs no driver. `tests/system/postgresql` has the real database.

use leasehold_api::pb::lease::v1 as pb;
use serde_json::{Value, json};

use super::shards::member;
use super::support::{in_memory, log, ms, within};
use crate::internal::{SqlFailure, SqlFence};
use crate::{Error, LostReason};

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_argument_has_each_lease_under_its_fenced_name_in_order() {
    let (_cluster, client, _) = in_memory();
    let slot = within(client.acquire("a").slots(1).ttl(ms(9_000))).await.unwrap();
    let shared = within(client.acquire(r#"a"\é"#).shared().ttl(ms(7_000))).await.unwrap();
    assert_eq!(
        parse(&SqlFence::new([&slot, &shared]).unwrap().argument(true)),
        json!([
            {"resource": r#"a"\é"#, "token": shared.token().get(), "ttl_ms": 7_000, "is_shared": true, "has_begun": true},
            {"resource": slot.fenced_as(), "token": slot.token().get(), "ttl_ms": 9_000, "is_shared": false, "has_begun": true},
        ])
    );
    drop(slot.end(true));
    assert_eq!(SqlFence::new([&shared, &slot]).unwrap_err().reason, LostReason::Released);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_loses_only_the_lease_that_the_message_names_first() {
    let name = "token 1 of a is old: 5";
    for (sqlstate, rest, reason, key) in [
        ("LH001", "is old: 11, a later one, has written since", "STALE_TOKEN", "mark_token"),
        ("LH003", "is below the floor 11, which a restore has set", "BELOW_FLOOR", "floor"),
    ] {
        let (_cluster, client, _) = in_memory();
        // The fake cluster counts the tokens of each resource from 1.
        within(within(client.acquire(name)).await.unwrap().release()).await.unwrap();
        let set = within(client.acquire_all(["a", name])).await.unwrap();
        let fence = SqlFence::new(set.iter()).unwrap();
        let message = format!("ERROR: token 2 of {name} {rest}\nCONTEXT: line 3");
        let SqlFailure::Lost(loss) = fence.on_error(sqlstate, &message) else { panic!("no loss") };
        assert_eq!((set[0].check().is_ok(), set[1].check()), (true, Err(loss.clone())));
        let error = Error::Lost(loss);
        assert_eq!((error.reason(), &*error.metadata()[key]), (reason, "11"));
        fence.on_error(sqlstate, &message);
        assert_eq!(
            (log::lines("the database refused its token 2").len(), client.stats().losses),
            (1, 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn other_errors_leave_the_lease_valid() {
    let (_cluster, client, _) = in_memory();
    let lease = within(client.acquire("r")).await.unwrap();
    let fence = SqlFence::new([&lease]).unwrap();
    assert_eq!(fence.on_error("40001", "token 1 of r"), SqlFailure::Other);
    assert_eq!(fence.on_error("LH001", "token 11 of r is old: 12"), SqlFailure::Other);
    assert_eq!(fence.on_error("42883", ""), SqlFailure::NotInstalled);
    assert_eq!(fence.on_error("3F000", ""), SqlFailure::NotInstalled);
    lease.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_prune_gets_the_held_resources_of_all_pages_under_the_first_allowed_prefix() {
    let (cluster, client, _) = in_memory();
    let live = pb::Lease { resource: r#"a/b/"c""#.into(), ..member(5, 1) };
    let token = live.token;
    cluster.set_listed(vec![live]);
    cluster.inject_fault(1, |faults| faults.denied_prefixes = vec!["a/"]);
    let lease = within(client.acquire("r")).await.unwrap();
    let fence = SqlFence::new([&lease]).unwrap();
    let prune = within(fence.list(r#"["a/", "a/b/", "a/b/c/"]"#)).await.unwrap();
    assert_eq!((&*prune.prefix, parse(&prune.live)), ("a/b/", json!({r#"a/b/"c""#: token})));
    assert!(log::lines("not pruned").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_failed_listing_is_logged_and_prunes_nothing() {
    for (ttl, is_down, prefixes, cause) in [
        (4_000, false, r#"["a/", "a/b/"]"#, "needs the permission `inspect`"),
        (4_000, true, r#"["a/", "a/b/"]"#, "did not list the leases within 1s"),
        (60_000, true, r#"[""]"#, "did not list the leases within 2s"),
        (4_000, false, "a/", "is no JSON array"),
    ] {
        let (cluster, client, _) = in_memory();
        let lease = within(client.acquire("r").ttl(ms(ttl))).await.unwrap();
        cluster.inject_fault(1, |it| (it.down, it.denied_prefixes) = (is_down, vec!["a/", "a/b/"]));
        assert_eq!(within(SqlFence::new([&lease]).unwrap().list(prefixes)).await, None);
        let lines = log::lines("were not pruned");
        assert!(lines.len() == 1 && lines[0].contains(cause), "{lines:?}");
    }
}
