//! What operators do with a store: back it up, restore it, and make it follow another lease
//! cluster.

use std::io::BufWriter;
use std::path::Path;
use std::time::Duration;

use futures_util::future::select_ok;
use leasehold_api::Problem;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_api::pb::store::v1::{
    AdoptRequest, BackupRequest, Mark, ResetMarkRequest, StatusResponse,
};
use leasehold_net::Channel;
use leasehold_store::{BACKUP_HEAD, BackupWriter, Config, restore};
use leasehold_types::{ClusterId, FencingToken, StoreRefusal};
use serde::Serialize;
use tokio::time::timeout;

use crate::backup::{NewFile, cannot_write};
use crate::common::Common;
use crate::connect;
use crate::exit::{Failure, UNAVAILABLE};
use crate::members::{self, Progress};
use crate::output::Show;

/// A part of a backup may have several values of a megabyte.
const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// Connects to the store that answers first.
async fn admin(common: &Common) -> Result<StoreAdminServiceClient<Channel>, Failure> {
    // Stores with different databases are an error, because any of them can be the first.
    common.store_client("")?.database_id().await?;
    let dials = common.store.iter().map(|address| {
        Box::pin(async move {
            let channel = timeout(common.timeout, crate::dev::node::dial(address)).await;
            channel.unwrap_or_else(|_| Err("no answer".to_owned())).map_err(|why| {
                Failure::new(UNAVAILABLE, "NO_ANSWER", format!("the store at {address}: {why}"))
            })
        })
    });
    let (channel, _others) = select_ok(dials).await?;
    Ok(StoreAdminServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Fails if a cluster id is given, and the store belongs to another cluster. For calls that name no
/// cluster themselves.
pub(crate) async fn refuse_other_cluster(common: &Common) -> Result<(), Failure> {
    if common.cluster_id.is_empty() {
        return Ok(());
    }
    match common.store_client("")?.status().await?.cluster_id {
        own if own.is_empty() || own == common.cluster_id => Ok(()),
        cluster_id => {
            Err(StoreRefusal::WrongCluster { presented: common.cluster_id.clone(), cluster_id }
                .into())
        }
    }
}

fn refused(status: &tonic::Status) -> Failure {
    match status.code() {
        tonic::Code::Unimplemented if !status.message().is_empty() => {
            Failure::other(status.message())
        }
        _ => Problem::from(status).into(),
    }
}

/// Writes all values of the store to a file. Returns the state of the store at that moment.
pub(crate) async fn backup(
    common: &Common,
    file: &Path,
    progress: &mut Progress,
) -> Result<StatusResponse, Failure> {
    refuse_other_cluster(common).await?;
    let mut client = admin(common).await?;
    let new = NewFile::create(file, |start| start.starts_with(BACKUP_HEAD))?;
    let at_file = |error: std::io::Error| cannot_write(file, &error);
    let mut writer = BackupWriter::new(BufWriter::new(&new.file)).map_err(at_file)?;
    let started = timeout(common.timeout, client.backup(BackupRequest {})).await;
    let started = started.map_err(|_| late(common.timeout))?.map_err(|status| refused(&status))?;
    let mut parts = started.into_inner();
    let mut keys = 0;
    loop {
        let next = timeout(common.timeout, parts.message()).await;
        let next = next.map_err(|_| late(common.timeout))?.map_err(|status| refused(&status))?;
        let Some(part) = next else {
            return Err(Failure::other("the store ended the backup too early; try again"));
        };
        writer.write(&part).map_err(at_file)?;
        if let Some(end) = part.end {
            writer.finish().map_err(at_file)?;
            new.finish()?;
            return Ok(end);
        }
        keys += part.entries.len();
        progress.note(format!("{keys} keys"));
    }
}

fn late(timeout: Duration) -> Failure {
    let why = format!("the store sent nothing for {timeout:?}; try again, or raise --timeout");
    Failure::new(UNAVAILABLE, "NO_ANSWER", why)
}

/// Makes a store from a backup, while no store runs in its data directory. Returns the number of
/// keys. Without a floor, asks the lease cluster for its next token.
pub(crate) async fn restore_from(
    common: &Common,
    config: &Path,
    file: &Path,
    floor: Option<u64>,
) -> Result<u64, Failure> {
    let config = Config::load(config)
        .map_err(|error| Failure::config(leasehold_types::with_causes(&error)))?;
    let (floor, cluster_id) = match floor {
        Some(floor) => {
            let pinned = ClusterId::if_told(&common.cluster_id)?;
            (connect::token(floor)?, pinned.or_else(|| config.cluster_id.clone()))
        }
        None => {
            let cluster =
                members::backup(&members::endpoints(common).await?, common.timeout).await?;
            (connect::token(cluster.next_token)?, Some(ClusterId::new(&cluster.cluster_id)?))
        }
    };
    restore(&config, file, floor, cluster_id.as_ref()).map_err(Failure::because)
}

/// Makes the store follow the cluster in `--endpoints`, which must have this id. Returns the
/// smallest token that the store accepts from now on.
pub(crate) async fn adopt(common: &Common, cluster_id: &str) -> Result<FencingToken, Failure> {
    // --cluster-id may still name the lost cluster.
    let common = &Common { cluster_id: String::new(), ..common.clone() };
    let endpoints = &members::endpoints(common).await?;
    let (found, first_token) = members::identity(endpoints, common.timeout).await?;
    if found != cluster_id {
        return Err(Failure::usage(format!(
            "the nodes in --endpoints belong to cluster {found}, not to {cluster_id}; name the cluster that the store \
             should follow, and its nodes"
        )));
    }
    let next_token = members::backup(endpoints, common.timeout).await?.next_token;
    let store = common.store_client("")?.status().await?;
    if store.highest_token >= next_token {
        return Err(Failure::usage(format!(
            "the store has seen token {}, but the next one of cluster {cluster_id} is {next_token}, so the store would \
             refuse it; initialise the cluster again with `--above {}`, or, if no lease had that token, set its mark back with \
             `leasehold data reset-mark`",
            store.highest_token, store.highest_token
        )));
    }
    // An empty store may take the place of a lost one, whose marks nobody knows.
    let first_token =
        if store.highest_token == 0 { connect::token(next_token)? } else { first_token };
    let request =
        AdoptRequest { cluster_id: cluster_id.to_owned(), first_token: first_token.get() };
    let adopted = timeout(common.timeout, async {
        admin(common).await?.adopt(request).await.map_err(|status| refused(&status))
    });
    adopted.await.map_err(|_| late(common.timeout))??;
    Ok(first_token)
}

/// A mark that was set back, or that was right.
#[derive(Debug, Serialize)]
pub(crate) struct MarkReset {
    resource: String,
    /// The smallest token that can write now.
    token: u64,
    /// False if the mark locked nobody out.
    was_needed: bool,
}

impl Show for MarkReset {
    fn text(&self) -> String {
        let Self { resource, token, was_needed } = self;
        match was_needed {
            true => format!("{resource}: the store accepts tokens from {token} on"),
            false => {
                format!("{resource}: the store accepts the newest token, so nothing was changed")
            }
        }
    }
}

/// Sets a mark back that no lease has set, to the token of a lease that is acquired for this.
pub(crate) async fn reset_mark(common: &Common, resource: &str) -> Result<MarkReset, Failure> {
    // The store refuses to show the mark if it belongs to another cluster, whose tokens say nothing
    // about it.
    let client = common.client()?;
    let store = common.store_client(client.cluster_id().await?.as_str())?;
    // Both are read before the lease is acquired. If they are still the same when the store gets
    // the call, it has accepted no token of a later lease. Otherwise it refuses the call. Every key
    // gives the mark.
    let mark_resets = store.status().await?.mark_resets;
    let from = store.get(resource, "mark", None).await?.mark;
    // No client can choose its slot, but an exclusive lease on the resource keeps all slots empty.
    let whole = leasehold_types::resource_of_slot(resource).unwrap_or(resource);
    let lease = client.acquire(whole).wait(common.timeout).await?;
    let token = lease.token().get();
    let was_needed = from.token > token;
    let mut done = Ok(());
    if was_needed {
        let from = Some(Mark { token: from.token, sequence: from.sequence });
        let request = ResetMarkRequest { resource: resource.to_owned(), from, token, mark_resets };
        let reset = timeout(common.timeout, async {
            admin(common).await?.reset_mark(request).await.map_err(|status| refused(&status))
        });
        done = reset.await.unwrap_or_else(|_| Err(late(common.timeout))).map(drop);
    }
    // If the release fails, the lease expires.
    let _ = timeout(common.timeout, lease.release()).await;
    done?;
    Ok(MarkReset { resource: resource.to_owned(), token, was_needed })
}
