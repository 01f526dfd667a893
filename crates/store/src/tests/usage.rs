//! Tests of the limit `resources_max`.

use super::*;

/// Creates resources with each kind of request until the store refuses one. Returns how many were
/// created.
pub(super) fn create_all(store: &mut Storage, caller: u64, token: u64) -> usize {
    let created = store.transact(|txn| {
        let mut is_refused = |number: usize| {
            let name = format!("{caller}/{token}#{number}");
            let request = match number % 4 {
                0 => write(&name, token, 0, [put("k", "")]),
                1 => write(&name, token, 0, []),
                2 => write(&name, token, 1, [at_version(9, delete("k"))]),
                _ => raise(&name, token),
            };
            let outcome = txn.apply(Caller::from_number(caller), &request);
            matches!(outcome, Ok(Err(StoreRefusal::TooManyResources { .. })))
        };
        Ok((0..2_000).position(&mut is_refused))
    });
    created.expect("the disk is healthy").expect("there is a limit")
}

#[test]
fn eight_callers_cannot_exhaust_the_resource_limit_even_after_a_restart() {
    let (backend, mut store) = new_store();
    let created: Vec<_> = (1..=8).map(|caller| create_all(&mut store, caller, 1)).collect();
    assert_eq!(created, [500, 250, 16, 16, 16, 16, 16, 16]);
    apply(&mut store, write("8/1#0", 2, 0, [])).expect("another caller takes no resource over");
    let mut store = restarted(&backend, store);
    assert!((1..=8).all(|caller| create_all(&mut store, caller, 2) == 0));
    assert_eq!(create_all(&mut store, 9, 2), 16);
}

#[test]
fn a_per_client_quota_gives_every_tenant_the_same_number_of_resources() {
    let options = Options { resources_per_client_max: 80, ..options() };
    let mut store = open(&Backend::default(), &options).expect("opens");
    assert!((1..=9).all(|caller| create_all(&mut store, caller, 1) == 80));
}
