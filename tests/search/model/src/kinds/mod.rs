//! The lease-kinds model: one resource with claims of all kinds, lock-delays, and a fenced store.
//!
//! [`leasehold_core::LeaseState`] and [`leasehold_fence::Mark`] make all decisions. Claims are
//! created, renewed, ended and expired in any order, but only a few exist at a time. One former
//! holder can write late. There is no network and no leader change, because the lease model covers
//! those, and they do not depend on the lease kind.

mod resource;

use crate::mutant::Mutant;
use crate::mutant_cases::MutantCase;
use crate::run::Configuration;

pub(crate) use resource::Resource;

const I2: &str = "I2 only readers of one group share a token";
const I6: &str = "I6 no two leases exclude each other";
const I7: &str = "I7 claims are granted in FIFO order";
const I8: &str = "I8 a lock-delay keeps its resource or slot closed";
const L1: &str = "L1 the first claim in the queue is granted when it fits";
const F3: &str = "F3 the store accepts every lease that is held";
const S5: &str = "S5 fenced store";

/// One configuration of the lease-kinds model.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name in reports.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The mutant (a deliberate change to the protocol), if any.
    pub mutant: Mutant,
    /// Maximum number of claims and lock-delays at a time.
    pub claims: usize,
}

impl Config {
    pub(crate) fn new(claims: usize) -> Self {
        let description = "readers, writers and slots, with lock-delays and a late write";
        Self { name: "kinds", description, mutant: Mutant::None, claims }
    }
}

pub(crate) fn mutant_cases() -> Vec<MutantCase> {
    let case = |mutant, what, breaks| {
        let config = Configuration::Kinds(Config { mutant, ..Config::new(3) });
        MutantCase { mutant, what, breaks: Some(breaks), config }
    };
    vec![
        case(Mutant::WriterJoinsReaders, "a writer is granted while readers hold leases", I6),
        case(Mutant::OneSlotTooMany, "a resource has one more slot than requested", I6),
        case(Mutant::ReadersOvertake, "a reader joins other readers although a writer waits", I7),
        case(
            Mutant::LossSkipsLockDelay,
            "the release of a lost lease says that the work has stopped",
            I8,
        ),
        case(
            Mutant::EveryEndHasLockDelay,
            "a lock-delay applies although the work has stopped",
            L1,
        ),
        case(Mutant::TokenForEachReader, "each reader has a token of its own", F3),
        case(
            Mutant::SlotsFencedTogether,
            "all slots are fenced under the name of their resource",
            F3,
        ),
        case(Mutant::ReadersRaiseNoMark, "a reader does not present its token to the store", S5),
    ]
}
