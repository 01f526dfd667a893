//! The trial of each mutant of the members.

use crate::members::config::Config;
use crate::mutant::Mutant;
use crate::run::Configuration;
use crate::trials::Trial;

const R1: &str = "R1 one leader in each term";
const R2: &str = "R2 committed entries stay";

pub(crate) fn trials() -> Vec<Trial> {
    [changes(), disks()].concat()
}

fn trial(
    mutant: Mutant,
    what: &'static str,
    breaks: impl Into<Option<&'static str>>,
    limits: impl FnOnce(&mut Config),
) -> Trial {
    let mut config = Config { mutant, ..Config::new("trial", what) };
    limits(&mut config);
    Trial { mutant, what, breaks: breaks.into(), config: Configuration::Members(config) }
}

fn changes() -> Vec<Trial> {
    let four = |initial_members, changes, terms| {
        move |config: &mut Config| {
            config.nodes = 4;
            config.initial_members = initial_members;
            config.changes = changes;
            config.terms = terms;
            config.entries = 6;
        }
    };
    vec![
        trial(Mutant::OneStep, "the voters change in one step, several at once", R1, four(3, 1, 2)),
        trial(
            Mutant::OneMemberAtOnce,
            "one voter changes in one step, although the leader has committed nothing yet",
            R2,
            four(4, 1, 3),
        ),
        trial(
            Mutant::NewMajorityOnly,
            "a joint change needs only a majority of the new voters",
            R1,
            four(3, 1, 2),
        ),
        trial(
            Mutant::OldMajorityOnly,
            "a joint change needs only a majority of the old voters",
            R1,
            four(3, 2, 2),
        ),
        trial(
            Mutant::MajorityOfUnion,
            "a joint change needs a majority of all voters together",
            R1,
            |config| {
                config.nodes = 5;
                config.changes = 1;
            },
        ),
        trial(
            Mutant::ChangeTooEarly,
            "a change begins before the earlier one is committed",
            R1,
            four(3, 2, 2),
        ),
        trial(
            Mutant::JointTakenBack,
            "a joint change is taken back before it is complete",
            R2,
            four(3, 2, 3),
        ),
        trial(Mutant::RemovedCount, "the votes of removed nodes count", R1, four(4, 2, 2)),
    ]
}

fn disks() -> Vec<Trial> {
    let copied = |starts| move |config: &mut Config| config.starts = starts;
    vec![
        trial(Mutant::CopiesBelieved, "an old copy of a disk is believed", R1, copied(2)),
        trial(
            Mutant::GroupsIgnored,
            "a copy that was made while its node ran is believed",
            R1,
            copied(2),
        ),
        trial(
            Mutant::PastIgnored,
            "a copy that was started often enough is believed",
            R1,
            copied(4),
        ),
        trial(
            Mutant::CopyBeforeNews,
            "a copy of a disk returns before all nodes heard what it lacks (a known limit)",
            R1,
            copied(2),
        ),
        trial(Mutant::EmptiedKeepsId, "an emptied disk keeps its node id", R1, |config| {
            config.emptied = 1;
        }),
    ]
}
