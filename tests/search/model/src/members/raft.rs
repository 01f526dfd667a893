//! Elections, replication and membership changes, as openraft performs them.

use crate::coverage::CoveragePoint;
use crate::members::cluster::{
    Action, Cluster, Entry, NODES, Node, NodeSet, Violation, Voters, common_prefix_len,
};
use crate::members::config::Config;
use crate::members::disks::Verdict;
use crate::mutant::Mutant;

impl Voters {
    fn all(self) -> NodeSet {
        self.old | self.new
    }

    fn is_joint(self) -> bool {
        self.old != self.new
    }

    /// Whether `nodes` contains a majority of both the old and the new voters.
    fn have_majority(self, nodes: NodeSet) -> bool {
        is_majority(self.old, nodes) && is_majority(self.new, nodes)
    }

    /// The next membership in a change towards the voters `goal`.
    fn next(self, goal: NodeSet) -> Self {
        let is_last_step = goal == self.old || goal == self.new;
        Self { old: if is_last_step { goal } else { self.new }, new: goal }
    }
}

fn is_majority(set: NodeSet, nodes: NodeSet) -> bool {
    2 * (set & nodes).count_ones() > set.count_ones()
}

/// Whether the protocol counts these nodes as a quorum.
fn is_quorum(config: &Config, voters: Voters, nodes: NodeSet) -> bool {
    match config.mutant {
        Mutant::NewMajorityOnly => is_majority(voters.new, nodes),
        Mutant::OldMajorityOnly => is_majority(voters.old, nodes),
        Mutant::MajorityOfUnion => is_majority(voters.all(), nodes),
        Mutant::RemovedVotersCount => 2 * nodes.count_ones() > voters.new.count_ones(),
        _ => voters.have_majority(nodes),
    }
}

impl Node {
    /// The last membership in the log, whether it is committed or not, and its index.
    pub(crate) fn members(&self) -> Option<(usize, Voters)> {
        let entries = self.disk.log.iter().enumerate().rev();
        entries.filter_map(|(index, entry)| Some((index, entry.voters?))).next()
    }

    fn voters(&self) -> Voters {
        self.members().map_or(Voters { old: 0, new: 0 }, |(_, voters)| voters)
    }

    pub(crate) fn step_down(&mut self) {
        self.leads = false;
        self.acks = [0; NODES];
    }

    /// How up to date the log is. A node votes only for a candidate that is at least as up to date.
    fn progress(&self) -> (u8, usize) {
        (self.disk.log.last().map_or(0, |entry| entry.term), self.disk.log.len())
    }
}

impl Cluster {
    /// Collects the possible elections. A failed election changes no state, because higher terms
    /// alone enable no new behaviour.
    pub(crate) fn elections(&self, config: &Config, candidate: usize, actions: &mut Vec<Action>) {
        let node = &self.nodes[candidate];
        let voters = node.voters();
        if voters.all() >> candidate & 1 == 0 || node.disk.log.len() >= config.entries {
            return;
        }
        let willing = (0..self.nodes.len()).filter(|voter| {
            *voter == candidate
                || self.nodes[*voter].progress() <= node.progress()
                    && !self.is_gone(config, *voter)
                    && self.can_communicate(config, candidate, *voter)
        });
        let willing: NodeSet = willing.fold(0, |willing, voter| willing | 1 << voter);
        // Minimal quorums suffice, because a surplus vote only raises a term.
        let wins = |nodes: NodeSet| is_quorum(config, voters, nodes);
        let is_smallest = |nodes: &NodeSet| {
            let others = (0..NODES).filter(|id| *id != candidate && nodes >> id & 1 == 1);
            wins(*nodes) && others.into_iter().all(|id| !wins(nodes & !(1 << id)))
        };
        let sets = (0..=willing).filter(|set| set & !willing == 0 && set >> candidate & 1 == 1);
        let before = actions.len();
        let elect = |voters| Action::Elect { candidate, voters };
        actions.extend(
            sets.filter(is_smallest)
                .filter(|set| self.next_term(*set) <= config.term_max)
                .map(elect),
        );
        if actions.len() == before {
            actions.push(elect(0));
        }
    }

    fn next_term(&self, voters: NodeSet) -> u8 {
        let voters = self.nodes.iter().enumerate().filter(|(id, _)| voters >> id & 1 == 1);
        voters.map(|(_, node)| node.disk.term + 1).max().unwrap_or(0)
    }

    pub(crate) fn elect(&mut self, config: &Config, candidate: usize, voters: NodeSet) {
        let term = self.next_term(voters);
        let all = || (0..NODES).filter(|id| voters >> id & 1 == 1);
        for voter in all() {
            let known = self.nodes[voter].voters().all();
            if known != 0 && known >> candidate & 1 == 0 {
                self.coverage.insert(CoveragePoint::UnknownElected);
            }
            self.nodes[voter].disk.term = term;
            self.nodes[voter].step_down();
            self.record_write(voter);
        }
        for voter in all().filter(|voter| *voter != candidate) {
            self.receive_report(config, candidate, voter);
            self.receive_report(config, voter, candidate);
        }
        if self.led >> term & 1 == 1 {
            self.violations |= Violation::TwoLeaders as u8;
        }
        self.led |= 1 << term;
        let members = self.nodes[candidate].voters();
        if !members.have_majority(voters) {
            self.violations |= Violation::NoMajority as u8;
        }
        if members.is_joint() {
            self.coverage.insert(CoveragePoint::JointInherited);
        }
        let leader = &mut self.nodes[candidate];
        if common_prefix_len(&leader.disk.log, &self.committed) < self.committed.len() as u8 {
            self.violations |= Violation::CommittedLost as u8;
        }
        leader.leads = true;
        leader.disk.log.push(Entry { term, voters: None });
        for voter in all() {
            self.acknowledge(candidate, voter);
        }
        self.commit(config, candidate);
    }

    /// Records why a candidate without a majority was refused.
    pub(crate) fn record_refusals(&mut self, config: &Config, candidate: usize) {
        let members = self.committed.iter().rev().find_map(|entry| entry.voters);
        if members.is_some_and(|members| members.all() >> candidate & 1 == 0) {
            self.coverage.insert(CoveragePoint::RemovedRefused);
        }
        for voter in (0..self.nodes.len()).filter(|voter| *voter != candidate) {
            match self.peer_verdict(config, voter, candidate) {
                Verdict::Refused => self.coverage.insert(CoveragePoint::CopyRefused),
                Verdict::Undetected => self.coverage.insert(CoveragePoint::StaleCopyUndetected),
                Verdict::Accepted => {}
            }
        }
    }

    /// A leader can send its log to every node, because any node can be a learner.
    pub(crate) fn appends(&self, config: &Config, leader: usize, actions: &mut Vec<Action>) {
        let Node { disk, .. } = &self.nodes[leader];
        for follower in (0..self.nodes.len()).filter(|follower| *follower != leader) {
            let other = &self.nodes[follower].disk;
            let lacks = (common_prefix_len(&disk.log, &other.log) as usize) < disk.log.len();
            let follows = other.term < disk.term || other.term == disk.term && lacks;
            if follows
                && !self.is_gone(config, follower)
                && self.can_communicate(config, leader, follower)
            {
                actions.push(Action::Append { leader, follower });
            }
        }
    }

    pub(crate) fn append(&mut self, config: &Config, leader: usize, follower: usize) {
        let Node { disk, .. } = &self.nodes[leader];
        let (term, same) =
            (disk.term, common_prefix_len(&disk.log, &self.nodes[follower].disk.log) as usize);
        let next = disk.log.get(same).copied();
        let other = &mut self.nodes[follower];
        if other.disk.term < term {
            other.step_down();
        }
        other.disk.term = term;
        if let Some(next) = next {
            if other.disk.log[same..].iter().any(|entry| entry.voters.is_some()) {
                self.coverage.insert(CoveragePoint::ChangeLost);
            }
            other.disk.log.truncate(same);
            other.disk.log.push(next);
        }
        self.record_write(follower);
        self.receive_report(config, leader, follower);
        self.receive_report(config, follower, leader);
        self.acknowledge(leader, follower);
        self.commit(config, leader);
    }

    /// The leader learns which of its entries the follower has.
    fn acknowledge(&mut self, leader: usize, follower: usize) {
        let same = common_prefix_len(&self.nodes[leader].disk.log, &self.nodes[follower].disk.log);
        self.nodes[leader].acks[follower] = same;
    }

    /// Commits all entries that a majority has, if the last one is of the leader's own term.
    fn commit(&mut self, config: &Config, leader: usize) {
        let Node { disk, acks, .. } = &self.nodes[leader];
        let members = self.nodes[leader].voters();
        let own = 1 << leader;
        for length in (1..=disk.log.len()).rev() {
            let have = (0..NODES).filter(|id| acks[*id] as usize >= length);
            let have = have.fold(own, |have, id| have | 1 << id);
            if disk.log[length - 1].term != disk.term {
                return;
            }
            if !is_quorum(config, members, have) {
                continue;
            }
            let committed = &disk.log[..length];
            let same = common_prefix_len(committed, &self.committed) as usize;
            if same < length.min(self.committed.len()) {
                self.violations |= Violation::CommittedLost as u8;
            }
            if !members.have_majority(have) {
                self.violations |= Violation::NoMajority as u8;
            }
            if length > self.committed.len() {
                self.committed = committed.to_vec();
            }
            return;
        }
    }

    pub(crate) fn changes(&self, config: &Config, leader: usize, actions: &mut Vec<Action>) {
        let node = &self.nodes[leader];
        let Some((index, members)) = node.members() else { return };
        let is_committed = self.committed.get(index) == node.disk.log.get(index);
        let count = node.disk.log.iter().filter(|entry| entry.voters.is_some()).count();
        if node.disk.log.len() >= config.entries
            || count > config.changes
            || !is_committed && config.mutant != Mutant::ChangeTooEarly
        {
            return;
        }
        let all: NodeSet = (1 << self.nodes.len()) - 1;
        let goals = (1..=all).filter(|goal| {
            goal >> leader & 1 == 1
                && goal.count_ones() as usize >= config.voters_min
                && members != Voters { old: *goal, new: *goal }
                && (!members.is_joint()
                    || *goal == members.new
                    || config.mutant == Mutant::JointRolledBack)
                && (config.mutant != Mutant::OneMemberAtOnce
                    || (goal ^ members.new).count_ones() == 1)
        });
        actions.extend(goals.map(|voters| Action::Change { leader, voters }));
    }

    pub(crate) fn change(&mut self, config: &Config, leader: usize, goal: NodeSet) {
        let node = &mut self.nodes[leader];
        let members = node.voters();
        let next = match config.mutant {
            Mutant::OneStep | Mutant::OneMemberAtOnce => Voters { old: goal, new: goal },
            _ => members.next(goal),
        };
        if members.is_joint() {
            let begun = node.members().map(|(index, _)| node.disk.log[index].term);
            self.coverage.insert(match begun < Some(node.disk.term) {
                true => CoveragePoint::JointCompleted,
                false => CoveragePoint::MembersChanged,
            });
        }
        node.disk.log.push(Entry { term: node.disk.term, voters: Some(next) });
        self.record_write(leader);
        self.commit(config, leader);
    }
}
