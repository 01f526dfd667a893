//! The test case for each mutant: which property it must violate, and in which configuration.

use crate::config::{Config, GrantDelivery, LogMode, StoreConfig, TICK_MS, WaitMode};
use crate::mutant::Mutant;
use crate::run::{Configuration, SearchLimits, SearchResult, Trace, search, search_for};
use crate::{kinds, members};

/// The test case for one mutant.
#[derive(Clone, Debug)]
pub struct MutantCase {
    /// The mutant.
    pub mutant: Mutant,
    /// A description of the mutant.
    pub what: &'static str,
    /// The property that the mutant must break, or `None` if it breaks nothing.
    pub breaks: Option<&'static str>,
    /// The smallest known configuration that gives the expected result.
    pub config: Configuration,
}

/// Maximum number of states to search for one mutant.
const STATES_MAX: usize = 1_000_000;

impl MutantCase {
    /// Searches until the property is broken or all states are seen.
    pub fn run(&self) -> SearchResult {
        let limits = SearchLimits { threads: 1, states: STATES_MAX };
        match self.breaks {
            Some(property) => search_for(self.config.clone(), &limits, property),
            None => search(self.config.clone(), &limits),
        }
    }

    /// The counter-example of the property that the mutant must break.
    pub fn counter_example<'a>(&self, found: &'a SearchResult) -> Option<&'a Trace> {
        let is_wanted = |(name, _): &&(&str, Trace)| Some(*name) == self.breaks;
        found.broken.iter().find(is_wanted).map(|(_, trace)| trace)
    }

    /// Whether the result is as expected: the property is broken, or a complete search has broken
    /// none.
    pub fn passed(&self, found: &SearchResult) -> bool {
        match self.breaks {
            Some(_) => self.counter_example(found).is_some(),
            None => found.is_complete,
        }
    }
}

const S1: &str = "S1 uniqueness of tokens";
const S4: &str = "S4 holder validity";
const C1: &str = "C1 no conflicting grant while a holder relies on its lease";
const S5: &str = "S5 fenced store";
const S6: &str = "S6 end to end: no update lost";
const S7: &str = "S7 idempotence";
const S8: &str = "S8 definite responses are final";
const I1: &str = "I1 claims expire in deadline order, within the per-entry limit";
const L1: &str = "L1 a fair schedule ends every claim";
const L2: &str = "L2 a dead holder's lease expires within the bound";

/// The cases for all mutants.
pub fn mutant_cases() -> Vec<MutantCase> {
    [
        state_machine(),
        leader(),
        node(),
        client(),
        store(),
        members::mutant_cases(),
        kinds::mutant_cases(),
    ]
    .concat()
}

fn case(
    mutant: Mutant,
    what: &'static str,
    breaks: impl Into<Option<&'static str>>,
    world: impl FnOnce(&mut Config),
) -> MutantCase {
    let mut config = Config::new("trial", what);
    world(&mut config);
    config.mutant = mutant;
    MutantCase { mutant, what, breaks: breaks.into(), config: Configuration::Leases(config) }
}

fn state_machine() -> Vec<MutantCase> {
    vec![
        case(
            Mutant::PromotionResetsDeadline,
            "a promotion moves the deadline to a ttl from now",
            L2,
            bound_waiting,
        ),
        case(Mutant::WaitersNeverExpire, "waiting claims have no deadline", L2, bound_waiting),
        case(Mutant::NoRequestIdRetention, "ended ids are not remembered", S7, two_messages),
        case(
            Mutant::MemoryTooShort,
            "ended ids are forgotten while an acquire can be in flight",
            S8,
            |config| {
                config.messages = 2;
                config.cancels = true;
                config.acquire_lifetime = 3;
                config.memory_ms = 1_000;
            },
        ),
        case(
            Mutant::CancelOfUnknownForgotten,
            "a cancel of an unknown id is answered and forgotten",
            S8,
            |config| {
                config.messages = 2;
                config.cancels = true;
            },
        ),
        case(Mutant::ReleaseByResource, "a release ends whatever lease there is", S4, releasing),
        case(
            Mutant::ExpireOneByOne,
            "claims expire one by one, with a grant after each",
            I1,
            |config| config.wait = WaitMode::Always,
        ),
        case(
            Mutant::TokensRestart,
            "the token counter is reset when there are no claims",
            S1,
            releasing,
        ),
        case(
            Mutant::RepeatedAcquireSaysFullTtl,
            "a retried acquire reports a full ttl without moving the deadline",
            S4,
            |_| {},
        ),
        case(
            Mutant::RenewAnswerWithoutToken,
            "a renewal response omits whether the claim is held",
            L1,
            |config| {
                config.wait = WaitMode::Always;
                config.releases = true;
                config.checks_liveness = true;
            },
        ),
        case(Mutant::RenewalsAfterExpiry, "renewals are applied after expiries", None, |_| {}),
    ]
}

fn leader() -> Vec<MutantCase> {
    vec![
        case(
            Mutant::DeposedPulseAccepted,
            "the log takes a deposed leader's pulse, with its stamp",
            S4,
            one_election,
        ),
        case(Mutant::RevokeByTimer, "a deposed leader's own timer ends a lease", S4, one_election),
        case(Mutant::StaleClockAnchor, "a re-elected leader keeps its old clock anchor", S4, |c| {
            c.elections = 2;
        }),
        case(Mutant::NewLeaderRestartsTtls, "a new leader resets every ttl", L2, |config| {
            config.checks_expiry_bound = true;
            config.elections = 1;
            config.clients = 1;
        }),
        case(Mutant::OnlyDuePulses, "the leader pulses only when a claim is due", L2, |config| {
            config.checks_expiry_bound = true;
            config.elections = 1;
            config.clients = 1;
        }),
        case(
            Mutant::AnchorAtElection,
            "the clock is anchored at the election, not at the first applied entry",
            None,
            |config| {
                config.log = LogMode::Split { batch: 1 };
                config.elections = 1;
                config.clients = 1;
            },
        ),
        case(Mutant::NoStepCap, "a frozen leader's clock counts the whole pause", None, |config| {
            config.clients = 1;
            frozen(config);
        }),
        case(
            Mutant::CapCaughtUpLater,
            "pause time above the cap is carried into the next term",
            S4,
            |config| {
                frozen(config);
                config.elections = 1;
            },
        ),
        case(Mutant::StampWhenOpened, "a batch is stamped when it is opened", S4, |config| {
            config.log = LogMode::Split { batch: 2 };
            config.ttl_ms = 2 * TICK_MS;
            frozen(config);
        }),
    ]
}

fn node() -> Vec<MutantCase> {
    vec![
        case(
            Mutant::DeposedAnswersRetry,
            "a deposed leader answers a retried acquire from its replica",
            S4,
            one_election,
        ),
        case(
            Mutant::DeposedAnswersRenew,
            "a deposed leader answers renewals by itself",
            S4,
            one_election,
        ),
        case(
            Mutant::ReplyByIndex,
            "a proposal is answered with whatever was committed at its index",
            C1,
            |config| {
                config.log = LogMode::Split { batch: 1 };
                config.elections = 1;
            },
        ),
        case(
            Mutant::NodeCancelsBrokenCall,
            "a node whose call broke cancels the claim",
            S4,
            two_messages,
        ),
    ]
}

fn client() -> Vec<MutantCase> {
    vec![
        case(Mutant::TtlFromReceipt, "a client counts its ttl from the response", S4, |_| {}),
        case(Mutant::TtlFromPush, "a client counts a full ttl from a push", S4, |config| {
            config.wait = WaitMode::Always;
        }),
        case(
            Mutant::TtlFromLatestAttempt,
            "a client counts from its latest attempt, whichever was answered",
            S4,
            two_messages,
        ),
        case(Mutant::NoDriftMargin, "a client leaves no margin for clock drift", S4, |config| {
            *config = config.clone().with_drift();
        }),
        case(
            Mutant::RefusalTrustedEarly,
            "a refusal is treated as final while other attempts are unanswered",
            S8,
            |config| {
                config.messages = 2;
                config.releases = true;
            },
        ),
        case(
            Mutant::RetriesForever,
            "a client retries an id for longer than it is remembered",
            S7,
            |config| {
                config.messages = 2;
                config.ttl_ms = 2 * TICK_MS;
                config.memory_ms = 2 * TICK_MS;
                config.acquire_lifetime = 1;
            },
        ),
        case(
            Mutant::UsesLeaseWhileReleasing,
            "a client uses its lease while its release is in flight",
            S4,
            releasing,
        ),
    ]
}

fn store() -> Vec<MutantCase> {
    let stored = |writes, crashes, copies| {
        move |config: &mut Config| {
            config.store = Some(StoreConfig { writes, crashes });
            config.copies = copies;
            config.ttl_ms = 2 * TICK_MS;
        }
    };
    vec![
        case(Mutant::UnfencedStore, "the store ignores tokens", S6, stored(1, 0, 0)),
        case(Mutant::SequenceIgnored, "the store ignores sequence numbers", S6, stored(2, 0, 1)),
        case(Mutant::ReadDoesNotRaise, "a read does not raise the mark", S6, stored(1, 0, 0)),
        case(Mutant::MarkNotDurable, "the mark is kept in memory", S5, stored(1, 1, 0)),
        case(
            Mutant::AnswerBeforeSync,
            "a write is answered before it is durable",
            S5,
            stored(1, 1, 0),
        ),
    ]
}

fn two_messages(config: &mut Config) {
    config.messages = 2;
}

fn releasing(config: &mut Config) {
    config.releases = true;
}

fn one_election(config: &mut Config) {
    config.elections = 1;
}

fn frozen(config: &mut Config) {
    config.freezes = true;
    config.cap_ms = TICK_MS;
}

fn bound_waiting(config: &mut Config) {
    config.checks_expiry_bound = true;
    config.wait = WaitMode::Always;
    config.client_crashes = 1;
    config.grants = GrantDelivery::Push;
}
