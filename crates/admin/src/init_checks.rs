//! The safety checks of `cluster init` and `cluster restore`.

use std::time::Duration;

use leasehold_client::{StoreClient, StoreStatus};
use leasehold_types::StoreRefusal;

use crate::backup_file::cluster::ClusterBackup;
use crate::error::Error;
use crate::handle::{Admin, format_duration};
use crate::init::InitOptions;
use crate::membership::ClusterMembers;

/// A store of `--store`, with its status from before the initialisation.
pub struct NewStore<'a> {
    /// The store's address.
    pub address: &'a str,
    /// A client for only this address.
    pub client: StoreClient,
    /// The status, or why the store did not report it.
    pub status: Result<StoreStatus, Error>,
}

impl NewStore<'_> {
    /// Fails if the stores forbid an initialisation. Notes in `options` if they have seen a token.
    pub fn check_all(stores: &[Self], options: &mut InitOptions) -> Result<(), Error> {
        Self::check_one_database(stores)?;
        stores.iter().try_for_each(Self::check_no_restore)?;
        if options.grace_period.is_none() {
            options.earlier_leases = stores.iter().find_map(Self::earlier_leases);
        }
        Ok(())
    }

    /// Fails if two of the stores that have responded use different databases.
    fn check_one_database(stores: &[Self]) -> Result<(), Error> {
        let mut known = stores.iter().filter_map(|it| Some((it.address, it.status.as_ref().ok()?)));
        let Some((first, status)) = known.next() else { return Ok(()) };
        let Some((other, _)) = known.find(|(_, it)| it.database_id != status.database_id) else {
            return Ok(());
        };
        let message = format!(
            "the stores {first} and {other} do not have the same database, so one could accept a \
             token that the other has refused; nothing was changed. Pass only one of them in \
             --store, or keep the data of both in one PostgreSQL database"
        );
        Err(Error::StoreRefused(StoreRefusal::WrongDatabase.into(), message))
    }

    /// Fails if the store has only a part of a backup.
    fn check_no_restore(&self) -> Result<(), Error> {
        if !self.status.as_ref().is_ok_and(|it| it.is_restore_unfinished) {
            return Ok(());
        }
        let refusal = StoreRefusal::RestoreUnfinished;
        let message = format!(
            "{}: {refusal}. Nothing was changed. If the restore needs a new cluster, initialise \
             that without --store",
            self.address
        );
        Err(Error::StoreRefused(refusal.into(), message))
    }

    /// Returns a message if the store has seen a token, which shows that an earlier cluster
    /// existed.
    fn earlier_leases(&self) -> Option<String> {
        let status = self.status.as_ref().ok()?;
        let (address, token) = (self.address, status.last_known_token());
        (status.highest_token > 0 || status.highest_prefix_floor > 0)
            .then(|| format!("the store {address} has seen the token {token}"))
    }
}

/// Initialises a cluster, unless the command looks like a mistake that would cause split brain.
pub async fn checked_init(
    admin: &Admin,
    nodes: &[String],
    single: bool,
    options: &InitOptions,
) -> Result<ClusterMembers, Error> {
    match (nodes, single) {
        ([node], false) => {
            return Err(Error::Usage(format!(
                "{node} alone would form a separate cluster, which grants leases independently of \
                 the other nodes. List all nodes in one command. If a cluster exists, use \
                 `leasehold cluster replace` for a member that lost its disk, or `leasehold \
                 cluster add` for a new one. Only if there are no other nodes, pass --single"
            )));
        }
        ([_, _, ..], true) => {
            let why =
                format!("--single is for one node, but {} are given; omit --single", nodes.len());
            return Err(Error::Usage(why));
        }
        _ => {}
    }
    let members = admin.init(nodes, options).await?;
    if single && members.members.len() > 1 {
        return Err(Error::Usage(format!(
            "{} already belongs to a multi-node cluster, {members}; check the address",
            nodes[0]
        )));
    }
    Ok(members)
}

/// The options for a cluster that is restored from `backup`.
pub fn restore_options(
    backup: &ClusterBackup,
    above: u64,
    grace_period: Option<Duration>,
    holders_stopped: bool,
) -> Result<InitOptions, Error> {
    let Some(grace_period) = grace_period else {
        return Err(Error::Usage(format!(
            "--grace-period is missing: pass the time after which no client can still hold a lease \
             of the lost cluster. Leases granted after the backup are not in it; {}",
            backup.describe_ttls()
        )));
    };
    if let Some(longer) = backup.leases_longer_than(grace_period).filter(|_| !holders_stopped) {
        return Err(Error::Usage(format!(
            "--grace-period {} is too short, because these leases may still be held after it ends: \
             {longer}. Use --grace-period {}, or stop their holders and add --holders-stopped",
            format_duration(grace_period),
            format_duration(backup.longest_ttl()).replace(' ', "")
        )));
    }
    Ok(InitOptions {
        above: above.max(backup.next_token.saturating_sub(1)),
        grace_period: Some(grace_period),
        // The operator has chosen the grace period for the leases of this lost cluster.
        skips_wait: true,
        settings: backup.settings.clone(),
        lost_cluster: Some(backup.cluster_id.clone()),
        ..InitOptions::default()
    })
}
