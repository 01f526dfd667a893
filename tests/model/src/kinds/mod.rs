//! The third model: one resource with claims of all kinds, lock-delays, and a fenced store.
//!
//! [`leasehold_core::LeaseState`] and [`leasehold_fence::Mark`] make all decisions. Claims come,
//! renew, end and expire in any order and without end, but only a few exist at a time. One former
//! holder can write late. There is no network and no change of leader, because the first model
//! covers them, and they treat all kinds alike.

mod resource;

use crate::mutant::Mutant;
use crate::run::Configuration;
use crate::trials::Trial;

pub(crate) use resource::Resource;

const I2: &str = "I2 only readers of one group share a token";
const I6: &str = "I6 no two leases exclude each other";
const I7: &str = "I7 nobody overtakes";
const I8: &str = "I8 a lock-delay keeps its resource or slot closed";
const L1: &str = "L1 the first claim in the queue is granted when it fits";
const F3: &str = "F3 the store accepts every lease that is held";
const S5: &str = "S5 fenced store";

/// One configuration of the model of kinds.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name in reports.
    pub name: &'static str,
    /// The purpose, in one line.
    pub about: &'static str,
    /// The change to the protocol, if any.
    pub mutant: Mutant,
    /// Maximum number of claims and lock-delays at a time.
    pub claims: usize,
}

impl Config {
    pub(crate) fn new(claims: usize) -> Self {
        let about = "readers, writers and slots, with lock-delays and a late write";
        Self { name: "kinds", about, mutant: Mutant::None, claims }
    }
}

pub(crate) fn trials() -> Vec<Trial> {
    let trial = |mutant, what, breaks| {
        let config = Configuration::Kinds(Config { mutant, ..Config::new(3) });
        Trial { mutant, what, breaks: Some(breaks), config }
    };
    vec![
        trial(Mutant::WriterJoinsReaders, "a writer is granted beside readers", I6),
        trial(Mutant::OneSlotTooMany, "a resource has one slot more than its clients name", I6),
        trial(Mutant::ReadersOvertake, "a reader joins other readers although a writer waits", I7),
        trial(
            Mutant::LossSkipsLockDelay,
            "the release of a lost lease says that the work has stopped",
            I8,
        ),
        trial(
            Mutant::EveryEndHasLockDelay,
            "a lock-delay applies although the work has stopped",
            L1,
        ),
        trial(Mutant::TokenForEachReader, "each reader has a token of its own", F3),
        trial(
            Mutant::SlotsFencedTogether,
            "all slots are fenced under the name of their resource",
            F3,
        ),
        trial(Mutant::ReadersRaiseNoMark, "a reader does not present its token to the store", S5),
    ]
}
