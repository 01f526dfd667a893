//! The properties, one short function each, named as in the other test suites (S1, I1 and so on).
//!
//! Some properties are checked in a state. The others are checked during a step, which records a
//! violation.

use stateright::Property;

use crate::config::TICK_MS;
use crate::ghost::Violation;
use crate::liveness::eventually_quiesces;
use crate::model::{KeyedState, ProtocolModel};
use crate::state_view::ClaimPhase;

/// All properties, as Stateright expects them.
pub(crate) fn always() -> Vec<Property<ProtocolModel>> {
    vec![
        Property::always("S1 uniqueness of tokens", s1),
        Property::always("S2 tokens grow in real time", s2),
        Property::always("S3 mutual exclusion in the log", s3),
        Property::always("S4 holder validity", s4),
        Property::always("S5 fenced store", s5),
        Property::always("S6 end to end: no update lost", s6),
        Property::always("S7 idempotence", s7),
        Property::always("S8 definite responses are final", s8),
        Property::always("C1 no conflicting grant while a holder relies on its lease", c1),
        Property::always("F1 a mark never decreases", f1),
        Property::always("I1 claims expire in deadline order, within the per-entry limit", i1),
        Property::always("I2-I5 the core's other invariants", i_others),
        Property::always("I6 at most one holder per resource", i6),
        Property::always("I7 FIFO among live waiters", i7),
        Property::always("L1 a fair schedule ends every claim", l1),
        Property::always("L2 a dead holder's lease expires within the bound", l2),
        Property::always("the ghost state matches the real state", ghost_state_matches),
    ]
}

fn has_no_violation(world: &KeyedState, violations: &[Violation]) -> bool {
    !violations.iter().any(|violation| world.ghost.has(*violation))
}

fn s1(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::DuplicateToken])
}

/// If a client has received a token, every later request gets a larger one.
fn s2(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::TokenOrder])
}

fn s3(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::HeldTwice])
}

/// While a client relies on a token, it is the token of the current lease.
fn s4(_: &ProtocolModel, world: &KeyedState) -> bool {
    let current = world.lease.view().lease().and_then(|lease| lease.token());
    trusted_tokens(world).all(|token| current == Some(token))
}

/// Writes are accepted in token order. A write is refused only if a larger token was presented
/// before. An acknowledged write survives a crash.
fn s5(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(
        world,
        &[Violation::StoreOrder, Violation::StoreFalseRefusal, Violation::AcknowledgedLost],
    )
}

/// A write never overwrites a value that its client has not read.
fn s6(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::UpdateLost])
}

/// A request id is granted at most once, and all its responses have the same token.
fn s7(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::GrantedTwice, Violation::TokenDiffers])
}

/// A claim that has definitely ended is not granted later. A response never reports a lease that
/// was not granted.
fn s8(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::GrantedAfterEnd, Violation::AnsweredWithoutEffect])
}

/// While a client relies on a token, no other token is current, and no other client relies on a
/// lease.
fn c1(_: &ProtocolModel, world: &KeyedState) -> bool {
    let current = world.lease.view().lease().and_then(|lease| lease.token());
    trusted_tokens(world).all(|token| current.is_none_or(|current| current == token))
        && trusted_tokens(world).count() < 2
}

fn trusted_tokens(world: &KeyedState) -> impl Iterator<Item = u64> {
    (0..world.clients.len()).filter_map(|client| world.trusted_token(client))
}

fn f1(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::MarkDecreased])
}

/// The core's invariant I1 holds, and no claim is granted after its own deadline.
fn i1(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::CoreI1, Violation::ExpiredClaimGranted])
}

fn i_others(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::CoreOther])
}

fn i6(_: &ProtocolModel, world: &KeyedState) -> bool {
    let held = world.lease.view().claims.iter();
    let held = held.filter(|claim| matches!(claim.phase, ClaimPhase::Held { .. }));
    has_no_violation(world, &[Violation::CoreI6]) && held.count() < 2
}

/// Waiting clients are served in order of arrival, and no client waits for a free resource.
fn i7(_: &ProtocolModel, world: &KeyedState) -> bool {
    let view = world.lease.view();
    has_no_violation(world, &[Violation::CoreI7, Violation::QueueJumped])
        && (view.lease().is_some() || view.claims.is_empty())
}

fn l1(model: &ProtocolModel, world: &KeyedState) -> bool {
    !model.config.checks_liveness || eventually_quiesces(&model.config, world)
}

/// A claim lives for at most its ttl, plus one tick until the next pulse, plus one tick for each
/// leader change. The count starts at its client's last request that moved the deadline, and
/// includes only ticks with a leader.
fn l2(model: &ProtocolModel, world: &KeyedState) -> bool {
    let ttl = model.config.ttl_ms.div_ceil(TICK_MS);
    !model.config.checks_expiry_bound
        || world.lease.view().claims.iter().all(|claim| {
            let history = &world.ghost.requests[usize::from(claim.request)];
            u64::from(history.idle) <= ttl + 1 + u64::from(history.changes)
        })
}

fn ghost_state_matches(_: &ProtocolModel, world: &KeyedState) -> bool {
    has_no_violation(world, &[Violation::GhostStateDiverged])
}
