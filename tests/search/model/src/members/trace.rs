//! Formats steps and states for counter-examples.

use std::fmt;

use crate::members::cluster::{Action, Cluster, Entry, NODES, NodeSet};

/// The names of the nodes, each one digit. They start at 1.
fn names(nodes: NodeSet) -> String {
    (0..NODES).filter(|id| nodes >> id & 1 == 1).map(|id| (id + 1).to_string()).collect()
}

impl Cluster {
    pub(crate) fn format_action(&self, action: Action) -> String {
        match action {
            Action::Elect { candidate, voters: 0 } => {
                format!("node {} loses an election", candidate + 1)
            }
            Action::Elect { candidate, voters } => {
                format!("node {} is elected by {}", candidate + 1, names(voters))
            }
            Action::Append { leader, follower } => {
                format!("node {} sends an entry to node {}", leader + 1, follower + 1)
            }
            Action::Change { leader, voters } => {
                format!("node {} proposes a step towards the voters {}", leader + 1, names(voters))
            }
            Action::Restart { node } => format!("node {} restarts", node + 1),
            Action::Copy { node } => format!("the disk of node {} is copied", node + 1),
            Action::Restore { node } => format!("node {} restarts on the copy", node + 1),
            Action::Empty { node } => format!("the disk of node {} is wiped", node + 1),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.voters {
            None => write!(f, "{}", self.term),
            Some(voters) if voters.old == voters.new => {
                write!(f, "{}:{}", self.term, names(voters.new))
            }
            Some(voters) => {
                write!(f, "{}:{}/{}", self.term, names(voters.old), names(voters.new))
            }
        }
    }
}

/// The term and the log of each node. An entry is written as its term, and the voters if it changes
/// them.
impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let log = |log: &[Entry]| log.iter().map(Entry::to_string).collect::<Vec<_>>().join(" ");
        write!(f, "committed [{}]", log(&self.committed))?;
        for (id, node) in self.nodes.iter().enumerate() {
            let leads = if node.leads { " leads" } else { "" };
            write!(f, "; {}{leads} in term {} [{}]", id + 1, node.disk.term, log(&node.disk.log))?;
        }
        Ok(())
    }
}
