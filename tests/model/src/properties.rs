//! The properties, one short function each, with the names that all tests use.
//!
//! Some properties are checked in a state. The others are checked during a step, which records a
//! flaw.

use stateright::Property;

use crate::config::TICK_MS;
use crate::facts::PhaseFact;
use crate::ghost::Flaw;
use crate::heal::heals;
use crate::model::{Keyed, ProtocolModel};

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
        Property::always("S8 definite means definite", s8),
        Property::always("C1 nobody else is granted what a holder believes", c1),
        Property::always("F1 a mark never decreases", f1),
        Property::always("I1 claims expire in deadline order, within the per-entry limit", i1),
        Property::always("I2-I5 the core's other invariants", i_others),
        Property::always("I6 at most one holder per resource", i6),
        Property::always("I7 FIFO among live waiters", i7),
        Property::always("L1 a fair schedule ends every claim", l1),
        Property::always("L2 a dead holder is gone within the bound", l2),
        Property::always("the judge's notes say what the state says", notes),
    ]
}

fn none(world: &Keyed, flaws: &[Flaw]) -> bool {
    !flaws.iter().any(|flaw| world.ghost.has(*flaw))
}

fn s1(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::TokenTwice])
}

/// If a client has received a token, every later request gets a larger one.
fn s2(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::TokenOrder])
}

fn s3(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::HeldTwice])
}

/// While a client relies on a token, it is the token of the current lease.
fn s4(_: &ProtocolModel, world: &Keyed) -> bool {
    let current = world.lease.facts().lease().and_then(|lease| lease.token());
    believed(world).all(|token| current == Some(token))
}

/// Writes are accepted in token order. A write is refused only if a larger token was presented
/// before. An acknowledged write survives a crash.
fn s5(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::StoreOrder, Flaw::StoreFalseRefusal, Flaw::AcknowledgedLost])
}

/// A write never overwrites a value that its client has not read.
fn s6(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::UpdateLost])
}

/// A request id is granted at most once, and all its answers have the same token.
fn s7(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::GrantedTwice, Flaw::TokenDiffers])
}

/// A claim that has definitely ended is not granted later. An answer never reports a lease that was
/// not granted.
fn s8(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::GrantedAfterNo, Flaw::AnsweredWithoutEffect])
}

/// While a client relies on a token, the current lease has no other token, and no second client
/// relies on one.
fn c1(_: &ProtocolModel, world: &Keyed) -> bool {
    let current = world.lease.facts().lease().and_then(|lease| lease.token());
    believed(world).all(|token| current.is_none_or(|current| current == token))
        && believed(world).count() < 2
}

fn believed(world: &Keyed) -> impl Iterator<Item = u64> {
    (0..world.clients.len()).filter_map(|client| world.believes(client))
}

fn f1(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::MarkDecreased])
}

/// Also checks that a claim is not granted after its own deadline.
fn i1(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::CoreI1, Flaw::DeadGranted])
}

fn i_others(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::CoreOther])
}

fn i6(_: &ProtocolModel, world: &Keyed) -> bool {
    let held = world.lease.facts().claims.iter();
    let held = held.filter(|claim| matches!(claim.phase, PhaseFact::Held { .. }));
    none(world, &[Flaw::CoreI6]) && held.count() < 2
}

/// Waiting clients are served in order of arrival, and no client waits for a free resource.
fn i7(_: &ProtocolModel, world: &Keyed) -> bool {
    let facts = world.lease.facts();
    none(world, &[Flaw::CoreI7, Flaw::QueueJumped])
        && (facts.lease().is_some() || facts.claims.is_empty())
}

fn l1(model: &ProtocolModel, world: &Keyed) -> bool {
    !model.config.heals || heals(&model.config, world)
}

/// A claim lives for at most its ttl, one tick until a pulse, and one more for each change of
/// leader. The count starts at its client's last request that moved the deadline, and includes only
/// ticks with a leader.
fn l2(model: &ProtocolModel, world: &Keyed) -> bool {
    let ttl = model.config.ttl_ms.div_ceil(TICK_MS);
    !model.config.bound
        || world.lease.facts().claims.iter().all(|claim| {
            let fate = &world.ghost.fates[usize::from(claim.request)];
            u64::from(fate.idle) <= ttl + 1 + u64::from(fate.changes)
        })
}

fn notes(_: &ProtocolModel, world: &Keyed) -> bool {
    none(world, &[Flaw::NotesDiffer])
}
