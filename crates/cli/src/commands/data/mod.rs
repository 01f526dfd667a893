//! `leasehold data`: reads and writes the store, backs it up and repairs it.

mod backup;
mod connection_string;
mod install_sql;
mod keys;
mod prune;
mod psql;
mod repair;
mod repair_database;
mod session;
mod usage;

use std::path::PathBuf;

use leasehold_admin::{Adoption, Replaces};
use leasehold_types::trim_input;

use crate::backup::TargetArgs;
use crate::common::Common;
use crate::exit::{Exit, Failure, UNAVAILABLE, with_advice};
use crate::outage::diagnose_store;
use crate::output::{Show, say};
pub(super) use connection_string::may_contain_password;
use keys::{DeleteArgs, FenceArgs, GetArgs, ListArgs, Store, ValueArgs};
use prune::PruneArgs;
pub(super) use psql::hide_password;
use repair::{LowerFloorArgs, ResetMarkArgs};

const HOLDERS_ARE_REFUSED: &str = "leasehold: the store refuses all existing leases, and has each \
    one revoked that tries to use it: holders must acquire again";
const JOBS_MAY_REPEAT: &str = "leasehold: `leasehold once` will repeat the jobs that finished after \
    the backup, because their records are lost";

/// Read and write the fenced store
///
/// Every key belongs to a resource, and one lease protects all keys of its resource. A write needs
/// the token of that lease. The store refuses the write if it has seen a larger token, or if the
/// cluster says that the token does not hold the resource. The command then exits with 73.
///
/// Before a write that depends on a read, read with the token too. Otherwise the previous holder
/// can still change the value in between. Under `leasehold lock`, reads and writes of the locked
/// resource use its token by default.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold data put jobs/nightly status running --token \"$token\"
  tar c . | leasehold data put backups/home latest - --token \"$token\"
  leasehold data get jobs/nightly status --token \"$token\"
  leasehold data get jobs/nightly status              # only to look, without a lease
  leasehold data list jobs/nightly
  leasehold data fence jobs/nightly --token \"$token\"
  leasehold data usage
  leasehold data backup store.backup
  leasehold data restore store.backup                 # into an empty store
  leasehold data adopt prod-7f3c9a12e04b55d1          # binds an unbound store
  leasehold data prune orders/                        # now; the store also prunes by itself
  leasehold data reset-mark jobs/nightly              # after a wrong token in leasehold.fence
  leasehold data lower-floor --mistyped               # after a mistyped floor
  leasehold data install-sql postgresql://admin@db.corp/orders")]
pub(crate) struct DataArgs {
    #[command(subcommand)]
    verb: DataCommand,
}

impl DataArgs {
    /// Whether the command calls the cluster too, and so explains an outage itself.
    pub(crate) fn diagnoses_itself(&self) -> bool {
        matches!(
            self.verb,
            DataCommand::Restore { .. }
                | DataCommand::Prune(_)
                | DataCommand::ResetMark(_)
                | DataCommand::LowerFloor(_)
        )
    }

    /// The argument with the URL of a PostgreSQL database.
    pub(crate) fn database_url(&self) -> Option<&str> {
        match &self.verb {
            DataCommand::InstallSql { url } => url.as_deref(),
            DataCommand::Prune(prune) => prune.database.as_deref(),
            DataCommand::ResetMark(reset) => reset.target.database.as_deref(),
            DataCommand::LowerFloor(lower) => lower.target.database.as_deref(),
            _ => None,
        }
    }
}

#[derive(Debug, clap::Subcommand)]
enum DataCommand {
    /// Set a value. Text: no output. JSON: resource, token, sequence, revision (the key's new
    /// version)
    Put(ValueArgs),
    /// Print a value unchanged; exits with 1 if the key does not exist. JSON: key, value (text, or
    /// an array of bytes if it is not UTF-8), version, token
    Get(GetArgs),
    /// Print the keys of a resource, one per line. JSON, for each key: key, value, version, token
    ///
    /// Keys are printed as they arrive. If the exit code is not 0, the list is incomplete.
    List(ListArgs),
    /// Remove a key; succeeds even if the key does not exist
    Delete(DeleteArgs),
    /// Append to a value
    Append(ValueArgs),
    /// Make the store refuse smaller tokens from now on, without writing data
    Fence(FenceArgs),
    /// Show the stored bytes and the quota of each prefix
    ///
    /// Each key counts with its value, the name of its resource, and 64 more bytes. The store's
    /// access file sets the quotas. Needs the `inspect` permission for PREFIX. JSON: bytes, prefixes
    /// (prefix, bytes, quota_bytes or null, is_default_quota)
    #[command(after_long_help = "\
Examples:
  leasehold data usage
  leasehold data usage apps/billing/")]
    Usage {
        /// Only resources whose names start with this
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Back up all values of a running store
    ///
    /// The transfer has no overall time limit. It fails if the store sends nothing for --timeout.
    /// The store's file grows while the backup runs, so the store cancels a backup that uses half
    /// of its free disk space. JSON: cluster_id, time, keys, resources, bytes, highest_token,
    /// highest_floor
    #[command(after_long_help = "\
Examples:
  leasehold data backup store.backup
  leasehold data backup /var/backups/leasehold --keep 30
  (umask 077; set -C; leasehold data backup - | gzip > store.backup.gz)    # overwrites nothing")]
    Backup(TargetArgs),
    /// Restore a backup into a running, empty store, and bind it to the cluster in --endpoints
    ///
    /// The store can be embedded or in PostgreSQL, but must have no values and no high-water marks.
    /// Writes after the backup are lost. So the store refuses all tokens that were issued before
    /// the end of the restore, including those of current holders. `once` repeats the jobs that
    /// finished after the backup. The command refuses while the old store is in contact with the
    /// cluster. If the old store returns later, it is unbound.
    ///
    /// The store is unbound until it has the whole backup. If the command fails or is interrupted,
    /// run it again: it discards the unfinished restore. JSON: keys, cluster_id, backup_cluster_id,
    /// floor
    #[command(after_long_help = "\
Examples:
  leasehold data restore store.backup
  gunzip < store.backup.gz | leasehold data restore -")]
    Restore {
        /// A file written by `data backup`, or "-" for stdin. The restore fails if stdin stalls for
        /// 30 times --timeout
        file: PathBuf,
        #[command(flatten)]
        binding: BindingArgs,
    },
    /// Bind an unbound store, or one whose cluster is lost, to the cluster in --endpoints
    ///
    /// If a store has lost its data, mount its volume and restart it, or restore a backup. Use this
    /// command for a new store, and for one that is unbound on an old copy of its data, or after
    /// an upgrade of its PostgreSQL. The data stays. An unbound store then refuses all tokens that
    /// were issued before now: holders must acquire again. A store of a lost cluster refuses all
    /// tokens of that cluster. A store that is bound to this cluster does not change.
    ///
    /// The command refuses while the store that this one replaces is in contact with the cluster.
    /// If that store returns later, it is unbound. JSON: cluster_id, floor
    Adopt {
        /// The id of the cluster, as `status`, `cluster init` and `cluster restore` print it
        cluster: String,
        #[command(flatten)]
        binding: BindingArgs,
    },
    /// Delete the high-water marks of unused resources now
    ///
    /// The store also does this by itself, after every thousand or more new marks. So do the
    /// libraries that fence a PostgreSQL transaction.
    ///
    /// The token of the oldest live lease under the prefix becomes the prefix's floor. The store
    /// refuses smaller tokens there, and deletes each mark below the floor whose resource has no
    /// data. With --database, the floor is just above the highest mark, but at most the cluster's
    /// next token. The 10,000 resources with the oldest live leases are exempt from it. The next
    /// oldest lease limits it.
    ///
    /// Current holders are not affected. The command can be interrupted and run again. JSON:
    /// prefix, floor, deleted, kept, oldest_lease (resource, holder; null if no lease limits the
    /// floor)
    #[command(after_long_help = "\
Examples:
  leasehold data prune orders/
  leasehold data prune orders/ --database postgresql://admin@db.corp/orders")]
    Prune(PruneArgs),
    /// Reset a high-water mark that a forged or mistyped token has raised
    ///
    /// A mark above the cluster's tokens makes the store and `leasehold.fence` reject all holders.
    /// The store accepts no such token, but `leasehold.fence` accepts one that is less than a day
    /// ahead, and older versions accepted any. This command acquires the resource, and resets the
    /// mark to the new lease's token. All older tokens stay rejected. Waits for a current holder
    /// for up to --timeout. JSON: resource, token, was_needed
    #[command(after_long_help = "\
Examples:
  leasehold data reset-mark jobs/nightly
  leasehold data reset-mark account/7 --database postgresql://admin@db.corp/orders")]
    ResetMark(ResetMarkArgs),
    /// Lower a mistyped floor to the next token of the cluster
    ///
    /// A floor above the cluster's tokens makes the store and `leasehold.fence` reject all of them.
    /// This command lowers each such floor, also those of prefixes. All tokens that were issued
    /// before now stay rejected. If the store's config sets the floor, first correct it, and
    /// restart the store. With --database, the command gets the token by acquiring the resource
    /// "leasehold/lower-floor". JSON: from, floor
    #[command(after_long_help = "\
Examples:
  leasehold data lower-floor               # shows the floor and the cluster's next token
  leasehold data lower-floor --mistyped
  leasehold data lower-floor --mistyped --database postgresql://admin@db.corp/orders")]
    LowerFloor(LowerFloorArgs),
    /// Install the fencing functions in a PostgreSQL database, to protect its existing data
    ///
    /// Needs `psql`. Changes only the schema "leasehold", and is idempotent. Refuses a schema with
    /// objects of another role. Afterwards, an application begins its transactions with: select
    /// leasehold.fence(RESOURCE, TOKEN). Without URL, prints the SQL file, whose comments have the
    /// details.
    ///
    /// psql takes the password from the URL, PGPASSWORD, ~/.pgpass or a service, or asks for it.
    /// Other users of the machine can read a password in the URL only until this command has
    /// started, because it then moves the URL into its environment.
    InstallSql {
        /// The database, such as postgresql://admin@db.corp/orders
        url: Option<String>,
    },
}

#[derive(Debug, clap::Args)]
struct Mistyped {
    /// Confirm that the stored tokens and floors above those of the cluster are mistakes. Unsafe
    /// if the cluster was rolled back or replaced: use `cluster restore --above` then
    #[arg(long)]
    mistyped: bool,
}

#[derive(Debug, clap::Args)]
struct BindingArgs {
    #[command(flatten)]
    confirmation: Mistyped,
    /// The database that this store replaces, if the command cannot tell; "none" for an additional
    /// store, whose resources no other store has
    #[arg(long, value_name = "ID")]
    replaces: Option<Replaces>,
}

pub(crate) async fn run(common: &Common, args: &DataArgs) -> Result<Exit, Failure> {
    let store = Store { common };
    match &args.verb {
        DataCommand::Put(put) => store.put(put).await,
        DataCommand::Append(append) => store.append(append).await,
        DataCommand::Delete(delete) => store.delete(delete).await,
        DataCommand::Fence(fence) => store.fence(fence).await,
        DataCommand::Get(get) => store.get(get).await,
        DataCommand::List(list) => store.list(list).await,
        DataCommand::Usage { prefix } => usage::run(common, prefix).await,
        DataCommand::Backup(target) => backup::back_up(common, target).await,
        DataCommand::Restore { file, binding } => {
            common.output.show(&backup::restore(common, file, binding).await?)?;
            say(HOLDERS_ARE_REFUSED);
            say(JOBS_MAY_REPEAT);
            Ok(Exit::Done)
        }
        DataCommand::ResetMark(args) => repair::reset_mark(common, args).await,
        DataCommand::InstallSql { url } => {
            install_sql::run(common, url.as_deref()).map(|()| Exit::Done)
        }
        DataCommand::LowerFloor(args) => repair::lower_floor(common, args).await,
        DataCommand::Adopt { cluster, binding: BindingArgs { confirmation, replaces } } => {
            let (admin, store) = (common.cluster_admin()?, common.store_client("")?);
            let cluster = trim_input(cluster);
            let adoption = admin.adopt(&store, cluster, confirmation.mistyped, *replaces).await?;
            common.output.show(&adoption)?;
            if adoption.was_bound {
                return Ok(Exit::Done);
            }
            if adoption.refuses_holders {
                say(HOLDERS_ARE_REFUSED);
            }
            if adoption.was_restored {
                say("leasehold: a restored PostgreSQL may have a new id, so restart its other \
                     stores, and then the clients that list several stores");
            }
            say(
                "leasehold: if the config of the store has another `cluster_id`, change it before \
                 the next start",
            );
            Ok(Exit::Done)
        }
        DataCommand::Prune(args) => prune::run(common, args).await,
    }
}

/// Runs a command that could also take `--database`. Adds `advice` if the store is missing or down.
async fn use_store(
    common: &Common,
    command: impl Future<Output = Result<Exit, Failure>>,
    advice: &str,
) -> Result<Exit, Failure> {
    diagnose_store(common, command).await.map_err(|failure| {
        let code = if common.store.is_empty() { failure.code } else { UNAVAILABLE };
        with_advice(failure, code, &format!(". {advice}"))
    })
}

impl Show for Adoption {
    fn text(&self) -> String {
        let Self { cluster_id, floor, was_bound, .. } = self;
        let is = if *was_bound { "was already" } else { "is" };
        format!("the store {is} bound to cluster {cluster_id}, starting at token {floor}")
    }
}
