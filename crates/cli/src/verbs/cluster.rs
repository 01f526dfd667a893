//! `leasehold cluster`: founds a cluster, changes its members and settings, and replaces a lost one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use crate::backup::ClusterBackup;
use crate::common::{Common, duration};
use crate::exit::{Exit, Failure};
use crate::members::{self, Beginning, Change, ClusterMembers, Progress, endpoints};
use crate::output::{Show, human, say};

/// Found a cluster, change its members and settings, back it up and restore it
///
/// A node on an empty data directory belongs to no cluster. It waits until it is founded or added. Each command can be
/// interrupted and run again: it completes what is left.
///
/// Text: the members by name. JSON: cluster_id and members. `set` prints the settings, `backup` what is in the file.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold cluster found 10.0.0.1:7100 10.0.0.2:7100 10.0.0.3:7100
  leasehold cluster add 10.0.0.4:7100 10.0.0.5:7100
  leasehold cluster remove lease-4
  leasehold cluster replace lease-2                  # its data directory was emptied
  leasehold cluster replace lease-2 10.0.0.6:7100    # another machine takes its place
  leasehold cluster transfer-leader lease-3
  leasehold cluster set                              # shows all settings
  leasehold cluster set ttl_min 2s
  leasehold cluster backup cluster.backup
  leasehold cluster restore cluster.backup 10.0.0.1:7100 10.0.0.2:7100 10.0.0.3:7100 --closed-for 2m")]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Found a cluster of these nodes, once. All of them must be up, with empty data directories
    Found {
        /// The nodes' addresses for clients
        #[arg(required = true, value_name = "HOST:PORT")]
        nodes: Vec<String>,
        #[command(flatten)]
        after: AfterArgs,
    },
    /// Write to a file what a new cluster must know of this one, should all its disks be lost
    ///
    /// The file has the settings, the next token, and the longest leases. Its size does not depend on the number of leases.
    Backup {
        /// The file. If there is one already, it is replaced
        file: PathBuf,
    },
    /// Found a new cluster in place of a lost one. All nodes must be up, with empty data directories
    ///
    /// The new cluster has the settings of the lost one, and larger tokens. It has no leases, because nobody knows which of
    /// them were released after the backup. So --closed-for must be long enough for all of them to end.
    Restore {
        /// A file of `cluster backup`, or the data directory of a stopped node
        backup: PathBuf,
        /// The nodes' addresses for clients
        #[arg(required = true, value_name = "HOST:PORT")]
        nodes: Vec<String>,
        #[command(flatten)]
        after: AfterArgs,
        /// Allow a --closed-for that is shorter than leases in the backup, because their holders have surely stopped
        #[arg(long)]
        holders_stopped: bool,
    },
    /// Add nodes to the cluster in --endpoints. They vote when they have the whole log
    Add {
        /// The nodes' addresses for clients
        #[arg(required = true, value_name = "HOST:PORT")]
        nodes: Vec<String>,
    },
    /// Remove a member, dead or alive. Refused if the others would have no majority
    Remove {
        /// The member's name, as `leasehold status` shows it
        name: String,
    },
    /// Replace a member that lost its disk or its machine
    Replace {
        /// The member's name, as `leasehold status` shows it
        name: String,
        /// The new node's address for clients; without it, the address of the old member
        #[arg(value_name = "HOST:PORT")]
        node: Option<String>,
    },
    /// Make another member the leader
    TransferLeader {
        /// The member's name; without it, the one with the longest log
        name: Option<String>,
    },
    /// Change a setting of the cluster, or show all settings
    Set {
        /// The setting, as the section [cluster] of the config names it
        #[arg(value_name = "KEY", requires = "value")]
        key: Option<String>,
        /// The new value, as in the config
        #[arg(value_name = "VALUE")]
        value: Option<String>,
    },
}

/// What a new cluster must respect of an earlier one.
#[derive(Debug, clap::Args)]
struct AfterArgs {
    /// Grant nothing for this long, because clients may still hold leases of an earlier cluster: their longest ttl plus quarantine
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    closed_for: Option<Duration>,
    /// Issue only tokens above this one. Without it, tokens follow from the time of day, which is larger than all earlier ones
    #[arg(long, value_name = "TOKEN", default_value_t = 0, hide_default_value = true)]
    above: u64,
}

#[derive(Debug, Serialize)]
#[serde(transparent)]
struct Saved(ClusterBackup);

impl Show for Saved {
    fn text(&self) -> String {
        let ClusterBackup { cluster_id, next_token, claims, .. } = &self.0;
        format!("cluster {cluster_id}: {claims} claims, next token {next_token}")
    }
}

impl Show for ClusterMembers {
    fn text(&self) -> String {
        let names: Vec<&str> = self.members.iter().map(|member| member.name.as_str()).collect();
        format!("cluster {}: {}", self.cluster_id, names.join(", "))
    }
}

#[derive(Debug, Serialize)]
struct Leader {
    leader: String,
}

impl Show for Leader {
    fn text(&self) -> String {
        format!("{} leads", self.leader)
    }
}

#[derive(Debug, Serialize)]
#[serde(transparent)]
struct Settings(BTreeMap<String, String>);

impl Show for Settings {
    fn text(&self) -> String {
        let lines = self.0.iter().map(|(name, value)| format!("{name} = {value}"));
        lines.collect::<Vec<_>>().join("\n")
    }
}

pub(crate) async fn run(common: &Common, args: &ClusterArgs) -> Result<Exit, Failure> {
    let mut progress = Progress::new(|text| say(&format!("leasehold: {text}")));
    let change = match &args.verb {
        Verb::Found { nodes, after } => {
            let beginning = Beginning {
                above: after.above,
                closed_for: after.closed_for.unwrap_or_default(),
                ..Beginning::default()
            };
            let members = members::found(nodes, &beginning, common.timeout, &mut progress).await?;
            common.output.show(&members)?;
            return Ok(Exit::Done);
        }
        Verb::Backup { file } => {
            let backup = members::backup(endpoints(common)?, common.timeout).await?;
            let backup = ClusterBackup::from(backup);
            backup.write(file)?;
            common.output.show(&Saved(backup))?;
            return Ok(Exit::Done);
        }
        Verb::Restore { backup, nodes, after, holders_stopped } => {
            let beginning = restored(&ClusterBackup::read(backup)?, after, *holders_stopped)?;
            let members = members::found(nodes, &beginning, common.timeout, &mut progress).await?;
            common.output.show(&members)?;
            say(&format!(
                "leasehold: the cluster grants nothing in its first {}; if a store belonged to the lost cluster, run \
                 `leasehold data adopt {}`",
                human(beginning.closed_for),
                members.cluster_id
            ));
            return Ok(Exit::Done);
        }
        Verb::TransferLeader { name } => {
            let leader = members::transfer_leader(endpoints(common)?, name.as_deref()).await?;
            common.output.show(&Leader { leader })?;
            return Ok(Exit::Done);
        }
        Verb::Set { key, value } => {
            let [key, value] = [key, value].map(|text| text.as_deref().unwrap_or_default());
            let settings =
                members::configure(endpoints(common)?, key, value, common.timeout).await?;
            common.output.show(&Settings(settings))?;
            return Ok(Exit::Done);
        }
        Verb::Add { nodes } => Change { add: nodes.clone(), remove: None },
        Verb::Remove { name } => Change { add: Vec::new(), remove: Some(name.clone()) },
        Verb::Replace { name, node } => {
            let node = match node {
                Some(node) => node.clone(),
                None => address_of(common, name).await?,
            };
            Change { add: vec![node], remove: Some(name.clone()) }
        }
    };
    let changed = members::change(endpoints(common)?, &change, common.timeout, &mut progress);
    common.output.show(&changed.await?)?;
    Ok(Exit::Done)
}

/// With what a cluster begins that takes the place of a lost one.
fn restored(
    backup: &ClusterBackup,
    after: &AfterArgs,
    holders_stopped: bool,
) -> Result<Beginning, Failure> {
    let Some(closed_for) = after.closed_for else {
        return Err(Failure::usage(format!(
            "--closed-for is missing: name the time after which surely no client holds a lease of the lost cluster. Leases \
             granted after the backup are not in it; {}",
            backup.describe_ttls()
        )));
    };
    if let Some(longer) = backup.leases_longer_than(closed_for).filter(|_| !holders_stopped) {
        return Err(Failure::usage(format!(
            "--closed-for {} is too short, because these leases may still be held then: {longer}. Use --closed-for {}, or \
             stop their holders and add --holders-stopped",
            human(closed_for),
            human(backup.longest_ttl())
        )));
    }
    let above = after.above.max(backup.next_token.saturating_sub(1));
    let settings = backup.settings.clone();
    Ok(Beginning { above, ignores_clock: false, closed_for, settings })
}

/// The address for clients of the member `name`.
async fn address_of(common: &Common, name: &str) -> Result<String, Failure> {
    let report = members::any_report(endpoints(common)?, common.timeout).await?;
    Ok(members::member(&report, name)?.client_address.clone())
}
