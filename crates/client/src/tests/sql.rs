//! The part of the SQL fence that needs no driver. `tests/system/postgresql` has the real database.

use std::{future, io};

use leasehold_api::pb::lease::v1 as pb;
use serde_json::{Value, json};

use super::shards::member;
use super::support::{in_memory, log, ms, within};
use crate::internal::{SqlFailure, SqlFence};
use crate::{Error, FenceError, LeaseGuard, LostReason};

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap()
}

fn owned(prefixes: &[&str]) -> Vec<String> {
    prefixes.iter().map(ToString::to_string).collect()
}

/// Fences with a function that gets its results from `answer`. Also returns the statements.
async fn fence_with(
    lease: &LeaseGuard,
    answer: impl Fn(&str) -> Result<&'static str, &'static str>,
) -> (Result<(), FenceError<io::Error>>, Vec<&'static str>) {
    let mut statements = Vec::new();
    let fence = lease.fence_with(&mut statements, |statements, statement, _| {
        statements.push(statement);
        Box::pin(future::ready(answer(statement).map(str::to_owned).map_err(io::Error::other)))
    });
    let outcome = within(fence).await;
    (outcome, statements)
}

#[tokio::test(start_paused = true)]
async fn a_function_runs_the_prune_only_if_one_is_due() {
    let (_cluster, client, _) = in_memory();
    let lease = within(client.acquire("r")).await.unwrap();
    for (result, expected) in
        [("[]", &[SqlFence::FENCE][..]), (r#"["a/"]"#, &[SqlFence::FENCE, SqlFence::PRUNE])]
    {
        let (outcome, statements) = fence_with(&lease, |_| Ok(result)).await;
        outcome.unwrap();
        assert_eq!(statements, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn each_failed_step_aborts_the_transaction_and_returns_its_own_error() {
    let (_cluster, client, _) = in_memory();
    let lease = within(client.acquire("r")).await.unwrap();
    for (result, message, count) in [
        (Err("deadlock"), "deadlock", 2),
        (Ok(""), "returned \"\", expected a JSON array", 2),
        (Ok(r#"["a/"]"#), "no prune", 3),
        (Err("[leasehold LH001 token=1 limit=2]"), "the database refused its token 1", 2),
        (Ok("[]"), "the database refused its token 1", 1),
    ] {
        let answer = |statement: &str| match statement {
            SqlFence::FENCE => result,
            SqlFence::PRUNE => Err("no prune"),
            _ => Err("aborted"),
        };
        let (outcome, statements) = fence_with(&lease, answer).await;
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
        assert_eq!((statements.len(), statements.last()), (count, Some(&SqlFence::ABORT)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_ends_while_the_fence_waits_aborts_the_transaction() {
    let (_cluster, client, _) = in_memory();
    let lease = within(client.acquire("r")).await.unwrap();
    let answer = |_: &str| {
        drop(lease.end(true));
        Ok("[]")
    };
    let (outcome, statements) = fence_with(&lease, answer).await;
    assert!(matches!(outcome, Err(FenceError::Leasehold(Error::Lost(_)))), "{outcome:?}");
    assert_eq!(statements, [SqlFence::FENCE, SqlFence::ABORT]);
}

#[tokio::test(start_paused = true)]
async fn a_fence_whose_function_borrows_a_transaction_can_be_spawned() {
    async fn query(transaction: &mut Vec<String>, statement: &str) -> io::Result<String> {
        tokio::task::yield_now().await;
        transaction.push(statement.to_owned());
        Ok("[]".to_owned())
    }
    let (_cluster, client, _) = in_memory();
    let lease = within(client.acquire("r")).await.unwrap();
    let set = within(client.acquire_all(["a", "b"])).await.unwrap();
    let task = tokio::spawn(async move {
        let mut transaction = Vec::new();
        lease.fence_with(&mut transaction, |it, sql, _| Box::pin(query(it, sql))).await.unwrap();
        set.fence_with(&mut &mut transaction, |it, sql, _| Box::pin(query(it, sql))).await.unwrap();
        transaction
    });
    assert_eq!(within(task).await.unwrap(), [SqlFence::FENCE; 2]);
}

#[tokio::test(start_paused = true)]
async fn the_argument_has_each_lease_under_its_fenced_name_in_order() {
    let (_cluster, client, _) = in_memory();
    let slot = within(client.acquire("a").slots(1).ttl(ms(9_000))).await.unwrap();
    let shared = within(client.acquire(r#"a"\é"#).shared().ttl(ms(7_000))).await.unwrap();
    assert_eq!(
        parse(&SqlFence::new([&slot, &shared]).unwrap().argument(true)),
        json!([
            {"resource": r#"a"\é"#, "token": shared.token().get(), "ttl_ms": 7_000, "is_shared": true, "has_begun": true, "client": format!("{:032x}", client.id())},
            {"resource": slot.fenced_as(), "token": slot.token().get(), "ttl_ms": 9_000, "is_shared": false, "has_begun": true},
        ])
    );
    drop(slot.end(true));
    assert_eq!(SqlFence::new([&shared, &slot]).unwrap_err().reason, LostReason::Released);
}

#[tokio::test(start_paused = true)]
async fn a_rejection_loses_only_the_lease_whose_token_is_in_the_tag() {
    let name = "b [leasehold LH001 token=9 limit=10] [leasehold LH001 token=1";
    for (code, reason, key) in
        [("LH001", "STALE_TOKEN", "mark_token"), ("LH003", "BELOW_FLOOR", "floor")]
    {
        let (_cluster, client, _) = in_memory();
        // The fake cluster counts the tokens of each resource from 1.
        within(within(client.acquire(name)).await.unwrap().release()).await.unwrap();
        let set = within(client.acquire_all(["a", name])).await.unwrap();
        let fence = SqlFence::new(set.iter()).unwrap();
        let message = format!("ERROR: {name} [leasehold {code} token=2 limit=11]\nCONTEXT: line 3");
        let SqlFailure::Lost(resource, loss) = fence.on_error(None, &message) else {
            panic!("no loss")
        };
        assert_eq!(resource.as_str(), name);
        assert_eq!((set[0].check().is_ok(), set[1].check()), (true, Err(loss.clone())));
        let error = Error::Lost(loss);
        assert_eq!((error.reason(), &*error.metadata()[key]), (reason, "11"));
        fence.on_error(Some(code), &message);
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
    for (sqlstate, text, expected) in [
        (Some("40001"), "token 1 of r", SqlFailure::Other),
        (Some("LH001"), "[leasehold LH001 token=11 limit=12]", SqlFailure::Other),
        (None, "[leasehold LH002 token=1 limit=12]", SqlFailure::Other),
        (Some("LH001"), "token 1 of r is old: 12", SqlFailure::NotInstalled),
        (Some("LH003"), "token 1 of r is below the floor 12", SqlFailure::NotInstalled),
        (Some("42883"), "", SqlFailure::NotInstalled),
        (Some("3F000"), "", SqlFailure::NotInstalled),
    ] {
        assert_eq!(fence.on_error(sqlstate, text), expected, "{sqlstate:?} {text}");
    }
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
    let prune = within(fence.list(owned(&["a/", "a/b/", "a/b/c/"]))).await.unwrap();
    assert_eq!(parse(&prune), json!({"prefix": "a/b/", "held": {r#"a/b/"c""#: token}}));
    assert!(log::lines("not pruned").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_failed_listing_is_logged_and_prunes_nothing() {
    for (ttl, is_down, prefixes, cause) in [
        (4_000, false, &["a/", "a/b/"][..], "needs the permission `inspect`"),
        (4_000, true, &["a/", "a/b/"], "did not list the leases within 1s"),
        (60_000, true, &[""], "did not list the leases within 2s"),
    ] {
        let (cluster, client, _) = in_memory();
        let lease = within(client.acquire("r").ttl(ms(ttl))).await.unwrap();
        cluster.inject_fault(1, |it| (it.down, it.denied_prefixes) = (is_down, vec!["a/", "a/b/"]));
        assert_eq!(within(SqlFence::new([&lease]).unwrap().list(owned(prefixes))).await, None);
        let lines = log::lines("were not pruned");
        assert!(lines.len() == 1 && lines[0].contains(cause), "{lines:?}");
    }
}
