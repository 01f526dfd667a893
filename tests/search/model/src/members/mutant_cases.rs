//! The test case for each mutant of the membership model.

use crate::members::config::Config;
use crate::mutant::Mutant;
use crate::mutant_cases::MutantCase;
use crate::run::Configuration;

const R1: &str = "R1 one leader in each term";
const R2: &str = "R2 committed entries are never lost";

pub(crate) fn mutant_cases() -> Vec<MutantCase> {
    [changes(), disks()].concat()
}

fn case(
    mutant: Mutant,
    what: &'static str,
    breaks: impl Into<Option<&'static str>>,
    limits: impl FnOnce(&mut Config),
) -> MutantCase {
    let mut config = Config { mutant, ..Config::new("trial", what) };
    limits(&mut config);
    MutantCase { mutant, what, breaks: breaks.into(), config: Configuration::Members(config) }
}

fn changes() -> Vec<MutantCase> {
    let four = |initial_members, changes, terms| {
        move |config: &mut Config| {
            config.nodes = 4;
            config.initial_members = initial_members;
            config.changes = changes;
            config.term_max = terms;
            config.entries = 6;
        }
    };
    vec![
        case(Mutant::OneStep, "the voters change in one step, several at once", R1, four(3, 1, 2)),
        case(
            Mutant::OneMemberAtOnce,
            "one voter changes in one step, although the leader has committed nothing yet",
            R2,
            four(4, 1, 3),
        ),
        case(
            Mutant::NewMajorityOnly,
            "a joint change needs only a majority of the new voters",
            R1,
            four(3, 1, 2),
        ),
        case(
            Mutant::OldMajorityOnly,
            "a joint change needs only a majority of the old voters",
            R1,
            four(3, 2, 2),
        ),
        case(
            Mutant::MajorityOfUnion,
            "a joint change needs a majority of all voters together",
            R1,
            |config| {
                config.nodes = 5;
                config.changes = 1;
            },
        ),
        case(
            Mutant::ChangeTooEarly,
            "a change begins before the earlier one is committed",
            R1,
            four(3, 2, 2),
        ),
        case(
            Mutant::JointRolledBack,
            "a joint change is rolled back before it is complete",
            R2,
            four(3, 2, 3),
        ),
        case(Mutant::RemovedVotersCount, "the votes of removed nodes count", R1, four(4, 2, 2)),
    ]
}

fn disks() -> Vec<MutantCase> {
    let copied = |starts| move |config: &mut Config| config.starts = starts;
    vec![
        case(Mutant::StaleCopyAccepted, "a stale disk copy is accepted", R1, copied(2)),
        case(
            Mutant::SyncPositionIgnored,
            "a copy that was made while its node ran is accepted",
            R1,
            copied(2),
        ),
        case(
            Mutant::StartHistoryIgnored,
            "a copy that was started often enough is accepted",
            R1,
            copied(4),
        ),
        case(
            Mutant::UndetectedStaleCopy,
            "a stale disk copy reaches a peer that cannot detect it (a known limitation)",
            R1,
            copied(2),
        ),
        case(Mutant::EmptiedKeepsId, "a wiped disk keeps its node id", R1, |config| {
            config.emptied = 1;
        }),
    ]
}
