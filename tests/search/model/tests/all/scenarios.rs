//! Scenarios of `tests/mutations/known-bugs.md` that only the model covers completely. Each mutant
//! reproduces a bug of another system, and must violate the same property. The unchanged protocol
//! must pass in the same configuration.

use leasehold_model::{Mutant, SearchLimits, mutant_cases, search};

/// Number of states to search in the unchanged protocol. Each of these bugs is found within fewer
/// states.
const STATES: usize = 40_000;

fn assert_violates(mutant: Mutant, promise: &str) {
    let case = mutant_cases().into_iter().find(|case| case.mutant == mutant);
    let case = case.expect("every mutant has a case");
    assert!(case.breaks.is_some_and(|broken| broken.starts_with(promise)), "{:?}", case.breaks);
    let found = case.run();
    assert!(case.counter_example(&found).is_some(), "the bug was not detected");
    let sound = search(case.config.without_mutant(), &SearchLimits { threads: 1, states: STATES });
    assert!(sound.broken.is_empty(), "without the mutant: {:?}", sound.broken[0].0);
}

#[test]
fn a_deposed_leaders_expiry_timer_revokes_a_renewed_lease() {
    assert_violates(Mutant::RevokeByTimer, "S4");
}

#[test]
fn renewals_served_by_a_deposed_leader_violate_holder_validity() {
    assert_violates(Mutant::DeposedAnswersRenew, "S4");
}

#[test]
fn resetting_ttls_on_failover_violates_the_expiry_bound() {
    assert_violates(Mutant::NewLeaderRestartsTtls, "L2");
}

#[test]
fn expiring_claims_one_by_one_grants_to_an_expired_waiter() {
    assert_violates(Mutant::ExpireOneByOne, "I1");
}

#[test]
fn a_waiter_without_its_own_deadline_blocks_the_queue() {
    assert_violates(Mutant::WaitersNeverExpire, "L2");
}

#[test]
fn a_lost_grant_push_blocks_the_waiter_if_renewals_omit_the_token() {
    assert_violates(Mutant::RenewAnswerWithoutToken, "L1");
}

#[test]
fn reporting_a_full_ttl_to_a_retry_violates_holder_validity() {
    assert_violates(Mutant::RepeatedAcquireSaysFullTtl, "S4");
}

#[test]
fn forgetting_an_early_cancel_lets_the_cancelled_acquire_succeed() {
    assert_violates(Mutant::CancelOfUnknownForgotten, "S8");
}

#[test]
fn resetting_the_token_counter_issues_duplicate_tokens() {
    assert_violates(Mutant::TokensRestart, "S1");
}

#[test]
fn an_unfenced_store_loses_an_update_to_a_paused_writer() {
    assert_violates(Mutant::UnfencedStore, "S");
}

#[test]
fn counting_the_ttl_from_the_response_violates_holder_validity() {
    assert_violates(Mutant::TtlFromReceipt, "S4");
}

#[test]
fn a_request_retried_after_its_id_is_forgotten_is_granted_twice() {
    assert_violates(Mutant::RetriesForever, "S7");
}

#[test]
fn cancelling_on_a_broken_call_revokes_a_lease_that_a_retry_obtained() {
    assert_violates(Mutant::NodeCancelsBrokenCall, "S4");
}
