//! Tests of the quotas of prefixes: the meter, together with the embedded engine.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use leasehold_access::Rules;
use leasehold_api::Problem;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::meter::Meter;

struct Metered {
    store: Store,
    meter: Meter,
    rules: Rules,
}

fn rules(quotas: &[(&str, u64)]) -> Rules {
    let quota = |(prefix, bytes): &(&str, u64)| {
        format!("[[quota]]\nprefix = {prefix:?}\nbytes = {bytes}\n")
    };
    let rule = "[[rule]]\nprincipals = ['*']\nresources = ['b']\nmay = ['write']\n";
    Rules::read((rule.to_owned() + &String::from_iter(quotas.iter().map(quota))).as_bytes())
        .unwrap()
}

impl Metered {
    fn new(quotas: &[(&str, u64)]) -> Self {
        let store = start(new_store().1, 1_000);
        Self { meter: Meter::new(Arc::clone(&store.engine)), store, rules: rules(quotas) }
    }

    /// Returns the prefix whose quota has refused the write.
    async fn write(&self, request: Request) -> Option<String> {
        let Request::Write(write, confirmation, _) = request else { unreachable!("a write") };
        let quotas = self.rules.quotas_of(write.resource.as_str());
        let allowance = self.meter.reserve(Source::NODE, &write, &quotas).await.unwrap();
        match self.store.apply(Source::NODE, Request::Write(write, confirmation, allowance)).await {
            Ok(_) => None,
            Err(Problem::Store(StoreRefusal::TooManyBytes { prefix, .. })) => Some(prefix),
            Err(other) => panic!("{other}"),
        }
    }
}

#[tokio::test]
async fn concurrent_writes_fill_a_quota_exactly_and_leave_other_prefixes_alone() {
    // Each key counts 3 + 2 + 31 + 64 bytes.
    let (metered, value) = (Metered::new(&[("{namespace}/", 1_000)]), "v".repeat(31));
    let puts = |name| (10..50).map(move |key: u32| (name, key.to_string()));
    let writes = puts("a/1").chain(puts("c/1").take(10));
    let writes = writes.map(|(name, key)| metered.write(write(name, 1, 0, [put(&key, &value)])));
    let refused = Vec::from_iter(join_all(writes).await.into_iter().flatten());
    assert_eq!(refused, ["a/"; 30]);
    assert_eq!(metered.meter.bytes_of(Source::NODE, "a/").await, Ok(1_000));
}

#[tokio::test]
async fn a_write_near_its_quota_waits_for_the_outcome_of_the_writes_in_flight() {
    let (metered, value) = (Metered::new(&[("a/", 100)]), "v".repeat(32));
    for (is_applied, refused) in [(false, None), (true, Some("a/".to_owned()))] {
        assert_eq!(metered.write(write("a/1", 1, 0, [delete("2")])).await, None);
        let Request::Write(first, confirmation, _) = write("a/1", 1, 0, [put("1", &value)]) else {
            unreachable!("a write")
        };
        let quotas = metered.rules.quotas_of("a/1");
        let allowance = metered.meter.reserve(Source::NODE, &first, &quotas).await.unwrap();
        let mut second = Box::pin(metered.write(write("a/1", 1, 0, [put("2", &value)])));
        let early = tokio::time::timeout(std::time::Duration::from_millis(200), &mut second).await;
        assert!(early.is_err(), "it was decided too early: {early:?}");
        let first = Request::Write(first, confirmation, allowance);
        if is_applied {
            metered.store.apply(Source::NODE, first).await.unwrap();
        } else {
            drop(first);
        }
        assert_eq!(second.await, refused);
    }
}

#[tokio::test]
async fn the_retry_of_the_write_that_has_filled_a_quota_gets_its_first_response() {
    let (metered, value) = (Metered::new(&[("a/", 100)]), "v".repeat(32));
    for _ in 0..2 {
        assert_eq!(metered.write(write("a/1", 1, 1, [append("k", &value)])).await, None);
    }
    assert!(metered.write(write("a/1", 1, 2, [append("k", "v")])).await.is_some());
}

#[tokio::test]
async fn a_scan_counts_each_key_once_across_its_pages() {
    let metered = Metered::new(&[]);
    for resource in 10..35 {
        assert_eq!(metered.write(write_keys(&format!("a/{resource}"), 1, 900, 1)).await, None);
    }
    let of_resource: usize = (0..900).map(|key: u32| 4 + key.to_string().len() + 1 + 64).sum();
    assert_eq!(metered.meter.bytes_of(Source::NODE, "a/").await, Ok(25 * of_resource as u64));
}

#[derive(Clone, Debug)]
enum Step {
    /// Puts or appends this many bytes, or deletes the key.
    Write(&'static str, &'static str, Option<(bool, usize)>),
    /// The operator sets the quotas of `a/`, `a/{namespace}/` and `b`.
    SetQuotas([u64; 3]),
    /// A new store process has no counts.
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let resource = select(&["a/1", "a/x/1", "a/x/2", "a/y/1", "a0", "b", "b#2", "b 2", "b/1"][..]);
    let change = proptest::option::weighted(0.8, (any::<bool>(), 0..120_usize));
    let write = (resource, select(&["k", "kk"][..]), change);
    let step = prop_oneof![
        20 => write.prop_map(|(resource, key, change)| Step::Write(resource, key, change)),
        1 => [100..900_u64, 100..500, 100..500].prop_map(Step::SetQuotas),
        1 => Just(Step::Restart),
    ];
    vec(step, 20..80)
}

/// Compares each write with a model that recomputes all sums.
async fn check(steps: Vec<Step>) -> Result<(), TestCaseError> {
    let named = |[a, of_team, b]: [u64; 3]| [("a/", a), ("a/{namespace}/", of_team), ("b", b)];
    let (mut limits, mut lengths) = ([600, 300, 300], BTreeMap::new());
    let mut metered = Metered::new(&named(limits));
    for step in steps {
        match step {
            Step::SetQuotas(new) => (limits, metered.rules) = (new, rules(&named(new))),
            Step::Restart => metered.meter = Meter::new(Arc::clone(&metered.store.engine)),
            Step::Write(resource, key, change) => {
                let (mut next, value) = (lengths.clone(), "v".repeat(change.map_or(0, |it| it.1)));
                let old = next.remove(&(resource, key)).unwrap_or(0);
                let (mutation, length) = match change {
                    None => (delete(key), None),
                    Some((true, bytes)) => (append(key, &value), Some(old + bytes)),
                    Some((false, bytes)) => (put(key, &value), Some(bytes)),
                };
                next.extend(length.map(|length| ((resource, key), length)));
                let accounts: [(&[&str], u64); 4] = [
                    (&["a/1", "a/x/1", "a/x/2", "a/y/1"], limits[0]),
                    (&["a/x/1", "a/x/2"], limits[1]),
                    (&["a/y/1"], limits[1]),
                    (&["b", "b#2"], limits[2]),
                ];
                let fits = accounts.iter().all(|(names, limit)| {
                    let sum = |all: &BTreeMap<(&str, &str), usize>| -> usize {
                        let own = all.iter().filter(|((name, _), _)| names.contains(name));
                        own.map(|((name, key), length)| name.len() + key.len() + length + 64).sum()
                    };
                    sum(&next) <= sum(&lengths).max(*limit as usize)
                });
                let refused = metered.write(write(resource, 1, 0, [mutation])).await;
                prop_assert_eq!(refused.is_none(), fits, "{:?} in {:?}", next, limits);
                if fits {
                    lengths = next;
                }
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]

    #[test]
    fn a_write_is_refused_exactly_if_it_takes_a_prefix_further_above_its_quota(steps in steps()) {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(check(steps))?;
    }
}
