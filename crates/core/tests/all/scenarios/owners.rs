//! Claim ownership: principal names, listing by owner, and permission to set a note.

use leasehold_core::{Acquire, Answer, Author, Batch, Command, DataVersion, LeaseState, Settings};
use leasehold_types::{Caller, LeaseKind, LeaseTime, PrincipalName, Refusal};

use crate::support::script::*;

fn owned(number: u64, command: Command) -> Command {
    let Command::Acquire(acquire) = command else { panic!("{command:?}") };
    let principal = PrincipalName::new(&format!("cn:{number}")).unwrap();
    Command::Acquire(Acquire { caller: Caller::principal(number), principal, ..acquire })
}

#[test]
fn a_snapshot_preserves_the_principal_of_a_claim_in_lock_delay() {
    let mut state = LeaseState::new(settings());
    state.apply(
        LeaseTime(0),
        &[owned(2, with_lock_delay(9, acquire("ann"))), owned(1, wait("bob", 9))],
    );
    let state = restored_after(state, &[cancel("ann")]);
    let crowd = state.resource_claims("lock", 1);
    assert_eq!(state.get("lock").unwrap().principal.as_str(), "cn:2");
    assert_eq!(crowd.lock_delays[0].principal.as_str(), "cn:2");
    assert_eq!(crowd.waiting[0].1.as_str(), "cn:1");
}

#[test]
fn only_the_same_principal_may_retry_a_request_id() {
    let [ann, bob] = [1, 2].map(Caller::principal);
    let [here, there] = [1, 2].map(Caller::from_number);
    let Command::Acquire(claim) = acquire("ann") else { unreachable!("it is an acquire") };
    let by = |caller| Command::Acquire(Acquire { caller, ..claim.clone() });
    let refused = Answer::Refused(Refusal::RequestReused { field: "principal".into() });
    for (first, second, is_repeat) in [
        (ann, ann, true),
        (here, there, true),
        (ann, bob, false),
        (ann, here, false),
        (here, ann, false),
    ] {
        let applied = LeaseState::new(settings()).apply(LeaseTime(0), &[by(first), by(second)]);
        let expected = if is_repeat { &applied.outcomes[0].answer } else { &refused };
        assert_eq!(&applied.outcomes[1].answer, expected, "{first}, then {second}");
    }
}

fn restored_after(mut state: LeaseState, commands: &[Command]) -> LeaseState {
    state.apply(LeaseTime(0), commands);
    LeaseState::check_snapshot(&state.snapshot()).unwrap();
    LeaseState::restore(&state.snapshot()).unwrap()
}

#[test]
fn pagination_returns_each_claim_of_a_principal_once() {
    let reader = |who: &str| with_kind(LeaseKind::Shared, acquire(who));
    let mut commands = vec![owned(1, reader("first"))];
    commands.extend((0..9_000).map(|number| owned(2, reader(&format!("r{number}")))));
    let more = [
        reader("last"),
        with_lock_delay(9, reader("ended")),
        wait("waiter", 9),
        acquire("b@lock2"),
    ];
    commands.extend(more.map(|command| owned(1, command)));
    commands.extend([cancel("ended"), owned(1, acquire("c@other")), acquire("d@lock3")]);
    let state = restored_after(LeaseState::new(settings()), &commands);
    let all = ["first", "last", "waiter", "ended", "b"];
    for (owner, limit, expected) in [("cn:1", 1, &all[..]), ("cn:1", 100, &all), ("", 100, &["d"])]
    {
        let (mut found, mut start, mut pages) = (Vec::new(), None, 0);
        while pages == 0 || start.is_some() {
            let (items, next) =
                state.list_claims("lock", |it| it.as_str() == owner, start.as_ref(), limit);
            assert!(items.len() <= limit && (next.is_none() || next > start));
            for (view, crowd) in items {
                found.extend(view.lease.map(|lease| lease.claim.holder.to_string()));
                found.extend(crowd.waiting.iter().map(|(claim, ..)| claim.holder.to_string()));
                found.extend(crowd.lock_delays.iter().map(|lease| lease.holder.to_string()));
            }
            (start, pages) = (next, pages + 1);
        }
        assert_eq!(found, expected);
        assert!(pages >= 3);
    }
}

#[test]
fn set_note_requires_ownership_and_the_hold_permission() {
    let note_by = |caller, rule: &str| {
        let author = Some(Author { caller, may_hold: vec!["x".into(), rule.into()] });
        let request = acquire_request("ann").request;
        [Command::SetNote { request, note: note("new"), sequence: 1, author }]
    };
    let [owner, other] = [1, 2].map(Caller::principal);
    check(&[
        (0, &[owned(1, acquire("ann@a/b"))], &["ann held #1 for 10000", "-> ann #1 until 10000"]),
        (0, &note_by(owner, "a"), &["forbidden on a/b"]),
        (0, &note_by(other, ""), &["forbidden on a/b"]),
        (0, &note_by(Caller::from_number(1), ""), &["forbidden on a/b"]),
        (0, &note_by(owner, "a/"), &["ann held #1 for 10000", "-> ann says \"new\""]),
    ]);
}

#[test]
fn pagination_does_not_miss_a_claim_that_is_granted_between_two_pages() {
    let slot = |who| with_kind(slot_of(2), wait(who, 9));
    let commands = ["ann", "bob", "cy", "dan", "eve"].map(slot);
    let state = restored_after(LeaseState::new(settings()), &commands);
    let state = restored_after(state, &[disconnect("cy"), disconnect("dan")]);
    let (_, next) = state.list_claims("", |_| true, None, 3);
    let state = restored_after(state, &[cancel("ann")]);
    let (rest, _) = state.list_claims("", |_| true, next.as_ref(), 9);
    let leases =
        rest.iter().filter_map(|(view, _)| Some(view.lease.as_ref()?.claim.holder.as_str()));
    assert_eq!((rest.len(), Vec::from_iter(leases)), (2, vec!["eve"]));
}

#[test]
fn the_accounts_of_a_namespace_share_the_limit_of_one_caller_from_version_4_on() {
    let of = |namespace: &str, number: u64| {
        let name = format!("jwt:k8s:system:serviceaccount:{namespace}:{number}");
        let (caller, principal) = (Caller::principal(number), PrincipalName::new(&name).unwrap());
        Command::Acquire(Acquire {
            caller,
            principal,
            ..acquire_request(&format!("a{number}@r{number}"))
        })
    };
    for (version, expected) in [(DataVersion::V3, 15), (DataVersion::V4, 11)] {
        let mut state = LeaseState::new(Settings { claims_max: 20, ..settings() });
        let commands = (1..15).map(|number| of("a", number)).chain([of("b", 15)]).collect();
        state.apply_batch(&Batch {
            version,
            at: LeaseTime(0),
            skip_to: None,
            advance_to: None,
            commands,
        });
        assert_eq!(state.claims_len(), expected);
    }
}
