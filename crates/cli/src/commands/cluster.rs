//! `leasehold cluster`: initialises a cluster, changes its members and settings, and replaces a
//! lost one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use futures_util::future::{join_all, try_join_all};
use leasehold_admin::{
    ClusterBackup, ClusterMembers, Error, GracePeriod, InitOptions, NewStore, Transfer,
    checked_init, restore_options,
};
use leasehold_types::{BadField, StoreRefusal, command_line};
use serde::Serialize;
use tokio::time::timeout;

use crate::backup::{Output, TargetArgs, read_cluster_backup};
use crate::common::{Common, duration};
use crate::exit::{Exit, Failure};
use crate::output::{Show, format_duration, rfc3339, say};

/// After this delay, `init` reports that it is waiting for a store.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

/// Initialise a cluster, change its members and settings, back it up and restore it
///
/// A node on an empty data directory does not belong to a cluster. It waits until it is initialised
/// or added. Each command can be interrupted and run again: it completes the remaining steps, if
/// any. A command exits with 0 only when the change is committed. After exit code 69 the outcome is
/// unknown: keep all disks, and retry.
///
/// Text: the members by name. JSON: cluster_id, members and changed. `set` prints the settings,
/// `backup` a summary of the file, and `shorten-grace-period` the remaining time.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold cluster init 10.0.0.1:7100 10.0.0.2:7100 10.0.0.3:7100
  leasehold cluster init --single 127.0.0.1:7100    # a cluster of one node, for a trial
  leasehold cluster add 10.0.0.4:7100 10.0.0.5:7100
  leasehold cluster remove lease-4                   # or its address, or its id
  leasehold cluster replace lease-2                  # its data directory was emptied
  leasehold cluster replace lease-2 10.0.0.6:7100    # another machine takes its place
  leasehold cluster readdress 10.1.0.1:7100 10.1.0.2:7100 10.1.0.3:7100    # all nodes have moved
  leasehold cluster transfer-leader lease-3
  leasehold cluster set                              # shows all settings
  leasehold cluster set ttl_min 2s
  leasehold cluster backup cluster.backup
  leasehold cluster restore cluster.backup 10.0.0.1:7100 10.0.0.2:7100 10.0.0.3:7100 \
--grace-period 2m")]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    verb: ClusterCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ClusterCommand {
    /// Initialise a cluster. Run this once, naming all nodes, which must be running with empty data
    /// directories
    ///
    /// Also binds the empty stores in --store to the new cluster, and waits up to --timeout for
    /// them. If the cluster already exists, binds them only if it has never issued a token and
    /// never had a grace period. If a store has seen a token, an earlier cluster has granted
    /// leases. A new cluster then needs --grace-period. The same holds if a node has seen a request
    /// for another cluster.
    ///
    /// Empty nodes may replace a lost cluster whose leases are still held. So the cluster is created
    /// only when all nodes have run for 30 s, the default ttl. A --grace-period shortens this wait
    /// by its length. --timeout does not limit it.
    Init {
        #[command(flatten)]
        nodes: InitialNodes,
        #[command(flatten)]
        after: RecoveryArgs,
        /// Do not wait until the nodes have run for 30 s. Use this only if no client can hold a
        /// lease of an earlier cluster, as in a test
        #[arg(long)]
        skip_wait: bool,
    },
    /// Save the state that is needed to restore the cluster if all its disks are lost
    ///
    /// The file contains the settings, the next token, and a list of the leases with the longest
    /// ttls. Its size does not depend on the number of leases.
    #[command(after_long_help = "\
Examples:
  leasehold cluster backup cluster.backup
  leasehold cluster backup /var/backups/leasehold --keep 30
  leasehold cluster backup --local - > survivor.backup    # the majority is lost")]
    Backup {
        #[command(flatten)]
        target: TargetArgs,
        /// Back up the local state of the most up-to-date member in --endpoints. This does not need
        /// a quorum, but the newest leases and settings can be missing
        #[arg(long)]
        local: bool,
    },
    /// Initialise a new cluster in place of a lost one. All nodes must be up, with empty data
    /// directories
    ///
    /// The new cluster has the settings of the lost one, and larger tokens. It has no leases,
    /// because the backup does not show which leases were released later. So --grace-period must be
    /// long enough for all old leases to expire.
    #[command(after_long_help = "\
Examples:
  leasehold cluster restore cluster.backup a:7100 b:7100 c:7100 --grace-period 2m
  leasehold cluster restore - a:7100 b:7100 c:7100 --grace-period 2m < cluster.backup")]
    Restore {
        /// A file written by `cluster backup`, "-" for stdin, or the data directory of a stopped
        /// node
        backup: PathBuf,
        #[command(flatten)]
        nodes: InitialNodes,
        #[command(flatten)]
        after: RecoveryArgs,
        /// Allow a --grace-period that is shorter than leases in the backup. Use this only if their
        /// holders have stopped
        #[arg(long)]
        holders_stopped: bool,
    },
    /// End the grace period of a restored cluster early
    ///
    /// First stop all clients that may still hold a lease of the lost cluster, and their work.
    /// Otherwise two clients can hold the same resource. The command never lengthens or restarts a
    /// grace period, so it cannot be undone. It exits with 0 once at most DURATION remains. JSON:
    /// remaining_ms, changed
    #[command(after_long_help = "\
Examples:
  leasehold cluster shorten-grace-period 0s --holders-stopped     # grants leases now
  leasehold cluster shorten-grace-period 30s --holders-stopped    # the longest lock-delay is 30s")]
    ShortenGracePeriod {
        /// The longest time that may remain, counted from now. Use the longest lock-delay of the
        /// stopped holders, or 0s
        #[arg(value_name = "DURATION", value_parser = duration)]
        remaining: Duration,
        /// Confirm that all holders of the lost cluster's leases have stopped. Required
        #[arg(long)]
        holders_stopped: bool,
    },
    /// Add nodes to the cluster in --endpoints. They join as learners, and become voters once they
    /// have caught up
    Add {
        /// Client addresses of the new nodes
        #[arg(required = true, value_name = "HOST:PORT")]
        nodes: Vec<String>,
    },
    /// Remove a member, dead or alive. Refused if the remaining members would not have a quorum
    Remove {
        /// The member's name or address, as `leasehold status` shows them, or its id
        member: String,
    },
    /// Replace a member that lost its disk or its machine
    Replace {
        /// The member's name or address, as `leasehold status` shows them, or its id
        member: String,
        /// Client address of the new node [default: the empty node in --endpoints that has the
        /// member's name, or else the old member's address]
        #[arg(value_name = "HOST:PORT")]
        node: Option<String>,
    },
    /// Repair a cluster whose nodes have kept their disks but changed their addresses. All leases
    /// are kept
    ///
    /// Gives each member the new addresses of its peers, and changes nothing else. The given nodes
    /// must include a majority. A node that does not respond within --timeout is skipped. Exits
    /// with 0 once the cluster has committed the new addresses.
    #[command(after_long_help = "\
Examples:
  leasehold cluster readdress 10.1.0.1:7100 10.1.0.2:7100 10.1.0.3:7100")]
    Readdress {
        /// Current client addresses of all running nodes, including those that have not moved
        #[arg(required = true, value_name = "HOST:PORT")]
        nodes: Vec<String>,
    },
    /// Make another member the leader
    TransferLeader {
        /// The member's name, address or id [default: the member with the longest log]
        member: Option<String>,
    },
    /// Replace the key with which the nodes sign the proofs of grants
    ///
    /// Run this after a store's credentials or a lease's proof were stolen. Holders keep their
    /// leases. Stores use the new key within a second, and ask the cluster about tokens with an
    /// older proof. JSON: epoch
    RotateProofKey,
    /// Change a setting of the cluster, or show all settings
    Set {
        /// The setting's key, as in the [cluster] section of the config
        #[arg(value_name = "KEY", requires = "value")]
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        key: Option<String>,
        /// The new value, as in the config
        #[arg(value_name = "VALUE")]
        value: Option<String>,
    },
}

/// The members of a new cluster.
#[derive(Debug, clap::Args)]
struct InitialNodes {
    /// Client addresses of all nodes of the new cluster
    #[arg(required = true, value_name = "HOST:PORT")]
    nodes: Vec<String>,
    /// Confirm that the cluster has only one node. Nodes that are each initialised alone become
    /// separate clusters, which grant the same resources
    #[arg(long)]
    single: bool,
}

impl InitialNodes {
    fn checked(&self, common: &Common) -> Result<Self, BadField> {
        Ok(Self { nodes: common.addresses(&self.nodes)?, single: self.single })
    }
}

/// Options that make it safe for a new cluster to replace an earlier one.
#[derive(Debug, clap::Args)]
struct RecoveryArgs {
    /// Do not grant leases for this long, because clients may still hold leases of an earlier
    /// cluster; use their longest ttl plus lock-delay
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    grace_period: Option<Duration>,
    /// Issue only tokens above this one. By default, the first token is derived from the wall
    /// clock, so it exceeds all earlier tokens
    #[arg(long, value_name = "TOKEN", default_value_t = 0, hide_default_value = true)]
    above: u64,
}

impl Show for ClusterMembers {
    fn text(&self) -> String {
        self.to_string()
    }
}

impl Show for GracePeriod {
    fn text(&self) -> String {
        match self.remaining_ms.div_ceil(1_000) {
            0 => "the cluster grants leases".to_owned(),
            seconds => format!("the cluster grants leases in {seconds} s"),
        }
    }
}

impl Show for Transfer {
    fn text(&self) -> String {
        format!("{} leads", self.leader)
    }
}

#[derive(Debug, Serialize)]
struct ProofKey {
    epoch: u64,
}

impl Show for ProofKey {
    fn text(&self) -> String {
        format!("the nodes sign with the key of epoch {}", self.epoch)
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
    let output = common.output;
    let show_members = |members: ClusterMembers, done: &str| {
        report_if_unchanged(members.changed, done);
        output.show(&members)
    };
    match &args.verb {
        ClusterCommand::Init { nodes, after, skip_wait } => {
            let nodes = &nodes.checked(common)?;
            let (above, grace_period, skips_wait) = (after.above, after.grace_period, *skip_wait);
            let mut options =
                InitOptions { above, grace_period, skips_wait, ..InitOptions::default() };
            let stores =
                try_join_all(common.store.iter().map(|it| fetch_status(common, it))).await?;
            NewStore::check_all(&stores, &mut options)?;
            let members = init(common, nodes, &options).await?;
            output.show(&members)?;
            // Bind the remaining stores even if one is down.
            let bound = stores.iter().map(|it| bind(it, common, &nodes.nodes, &members));
            join_all(bound).await.into_iter().collect::<Result<(), _>>()?;
        }
        ClusterCommand::Backup { target, local } => return back_up(common, target, *local).await,
        ClusterCommand::Restore { backup, nodes, after, holders_stopped } => {
            let nodes = &nodes.checked(common)?;
            let backup = read_cluster_backup(backup, common.timeout)?;
            let options =
                restore_options(&backup, after.above, after.grace_period, *holders_stopped)?;
            let members = init(common, nodes, &options).await?;
            output.show(&members)?;
            let grace_period = match members.changed {
                true => format!(
                    "the cluster does not grant leases for the first {}",
                    format_duration(options.grace_period.unwrap_or_default())
                ),
                // An operator may have shortened it.
                false => "`leasehold status` shows any remaining grace period".to_owned(),
            };
            say(&format!(
                "leasehold: {grace_period}; if a store belonged to the lost cluster, run `{}`. If \
                 the store has lost its data, run `leasehold data restore` instead",
                command_line("data adopt", &[&members.cluster_id], "")
            ));
        }
        ClusterCommand::ShortenGracePeriod { holders_stopped: false, .. } => {
            return Err(Failure::usage(
                "--holders-stopped is missing: with a shorter grace period, the cluster can grant \
                 a resource that a client of the lost cluster still holds. Stop these clients and \
                 add --holders-stopped, or wait until the grace period ends",
            ));
        }
        ClusterCommand::ShortenGracePeriod { remaining, holders_stopped: true } => {
            let grace_period = common.cluster_admin()?.shorten_grace_period(*remaining).await?;
            let done = match grace_period.remaining_ms {
                0 => "the cluster is not in a grace period".to_owned(),
                _ => {
                    format!("the grace period already ends within {}", format_duration(*remaining))
                }
            };
            report_if_unchanged(grace_period.changed, &done);
            output.show(&grace_period)?;
        }
        ClusterCommand::Readdress { nodes } => {
            let members = common.admin().readdress(&common.addresses(nodes)?).await?;
            show_members(members, "the cluster already has these addresses")?;
        }
        ClusterCommand::TransferLeader { member } => {
            let transfer = common.cluster_admin()?.transfer_leader(member.as_deref()).await?;
            report_if_unchanged(
                transfer.changed,
                &format!("{} is already the leader", transfer.leader),
            );
            output.show(&transfer)?;
        }
        ClusterCommand::RotateProofKey => {
            output.show(&ProofKey { epoch: common.cluster_admin()?.rotate_proof_key().await? })?;
        }
        ClusterCommand::Set { key, value } => {
            let admin = common.cluster_admin()?;
            let mut settings = admin.settings().await?;
            if let (Some(key), Some(value)) = (key, value) {
                let after = admin.set(key, value).await?;
                report_if_unchanged(after != settings, &format!("{key} is already {value}"));
                settings = after;
            }
            output.show(&Settings(settings))?;
        }
        ClusterCommand::Add { nodes } => {
            let nodes = &common.addresses(nodes)?;
            let members = common.cluster_admin()?.add_members(nodes).await?;
            show_members(members, &format!("the cluster already has {}", nodes.join(", ")))?;
        }
        ClusterCommand::Remove { member } => {
            let members = common.cluster_admin()?.remove_member(member).await?;
            show_members(members, &format!("{member} was already removed"))?;
        }
        ClusterCommand::Replace { member, node } => {
            let node = node.as_deref().map(|node| common.address(node)).transpose()?;
            let members = common.cluster_admin()?.replace_member(member, node.as_deref()).await?;
            show_members(members, &format!("{member} was already replaced"))?;
        }
    }
    Ok(Exit::Done)
}

async fn back_up(common: &Common, target: &TargetArgs, local: bool) -> Result<Exit, Failure> {
    let admin = common.cluster_admin()?;
    let write = async |output: &mut Output, time_ms| {
        let answer = if local { admin.local_backup().await } else { admin.backup().await };
        let mut backup = ClusterBackup::from(answer?);
        backup.time = rfc3339(time_ms);
        output.write(backup.encode().map_err(Failure::from_error)?.into()).await.map(|()| backup)
    };
    // A local backup can be out of date, so it must not silence the overdue-backup alert.
    let record = async { if local { Ok(()) } else { admin.record_backup(None).await } };
    target.save(common, write, record).await
}

/// Prints the message `done` if the command has changed nothing.
fn report_if_unchanged(changed: bool, done: &str) {
    if !changed {
        say(&format!("leasehold: {done}, so nothing was changed"));
    }
}

/// Waits up to `--timeout`, because a store often starts together with the nodes.
async fn fetch_status<'a>(common: &Common, address: &'a str) -> Result<NewStore<'a>, Failure> {
    let client = Common { store: vec![address.to_owned()], ..common.clone() }.store_client("")?;
    let mut asked = std::pin::pin!(client.status());
    let status = match timeout(NOTICE_AFTER, &mut asked).await {
        Ok(status) => status,
        Err(_) => {
            say(&format!("leasehold: waiting for the store {address}"));
            asked.await
        }
    };
    Ok(NewStore { address, client: client.clone(), status: status.map_err(Error::from) })
}

/// Binds the store if that is safe. Skipping it is not an error, because Docker Compose and
/// Helm rerun `init`.
async fn bind(
    store: &NewStore<'_>,
    common: &Common,
    nodes: &[String],
    cluster: &ClusterMembers,
) -> Result<(), Failure> {
    let (address, id) = (store.address, &cluster.cluster_id);
    let unbound = |error: Error| {
        let failure = Failure::from(error);
        let message = format!(
            "cluster {id} is initialised, but the store {address} may be unbound: {failure}. \
             When the store runs, repeat this command, or run `{}`",
            command_line("data adopt", &[id], "")
        );
        Failure { message, ..failure }
    };
    let (status, admin) = (store.status.clone().map_err(unbound)?, common.admin());
    if status.cluster_id.is_empty() {
        match admin
            .bind_new_store(&store.client, &status, (nodes, cluster))
            .await
            .map_err(unbound)?
        {
            true => say(&format!("leasehold: the store {address} is bound to the cluster")),
            false => say(&format!("leasehold: {address}: {}", StoreRefusal::Unbound)),
        }
    } else if status.cluster_id != *id {
        let (presented, cluster_id) = (id.clone(), status.cluster_id);
        say(&format!(
            "leasehold: {address}: {}",
            StoreRefusal::WrongCluster { presented, cluster_id }
        ));
    }
    Ok(())
}

async fn init(
    common: &Common,
    InitialNodes { nodes, single }: &InitialNodes,
    options: &InitOptions,
) -> Result<ClusterMembers, Failure> {
    let members = checked_init(&common.admin(), nodes, *single, options).await?;
    report_if_unchanged(
        members.changed,
        &format!("cluster {} is already initialised", members.cluster_id),
    );
    Ok(members)
}
