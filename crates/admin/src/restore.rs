//! Restores a backup into a running, empty store.

use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::restore_request::Step;
use leasehold_client::internal::check_one_database;
use leasehold_client::{Error as RequestError, StoreClient, StoreStatus};
use serde::Serialize;

use crate::error::Error;
use crate::handle::Admin;
use crate::store::call_any_store;
use crate::token_lead::{TokenLead, wait_for_clock};
use crate::witness::Replaces;

/// How often a step is sent while its outcome is unknown.
const STEP_ATTEMPTS: usize = 3;

/// The result of [`Admin::restore_store`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RestoredStore {
    /// The number of restored keys.
    pub keys: u64,
    /// The cluster that the store is bound to.
    pub cluster_id: String,
    /// The cluster that the backup is from.
    pub backup_cluster_id: String,
    /// The smallest token that the store accepts.
    pub floor: u64,
}

impl Admin {
    /// Uploads a backup to an empty store, and binds the store to the cluster at the endpoints. The
    /// store then refuses all tokens that were issued before. An unfinished restore is discarded,
    /// and the database that the store replaces is retired.
    ///
    /// `backup` is the status in the backup's first part. `next_part` returns the entries of each
    /// further part, and `None` once it has checked the whole backup. With `is_mistyped`, the
    /// operator confirms that tokens above the cluster's are mistakes. They are lowered.
    pub async fn restore_store<E: From<Error>>(
        &self,
        store: &StoreClient,
        backup: &StoreStatus,
        (is_mistyped, replaces): (bool, Option<Replaces>),
        mut next_part: impl AsyncFnMut() -> Result<Option<Vec<pb::BackupEntry>>, E>,
    ) -> Result<RestoredStore, E> {
        let (admin, status, next_token) = self.check_restore(store, backup, is_mistyped).await?;
        // The store refuses the first step of these, with the right reason.
        let is_refused = !status.is_restore_unfinished && status.resources > 0
            || !["", &*admin.config.cluster_id].contains(&&*status.cluster_id);
        let replaces = if is_refused { Some(Replaces::Nothing) } else { replaces };
        let replaced = admin.find_replaced(&status, Some(backup), replaces).await?;
        let (cluster_id, mut progress) = (admin.config.cluster_id.clone(), self.progress());
        let restore_id = (u128::from_le_bytes(self.config.random.draw()) as u64).max(1);
        let database_id = status.database_id;
        let request = |sequence, step| {
            let (cluster_id, step) = (cluster_id.clone(), Some(step));
            pb::RestoreRequest { restore_id, sequence, cluster_id, database_id, step }
        };
        let begin = Step::Begin(pb::RestoreBegin { previous_restore_id: status.restore_id });
        let mut discarded = 0;
        while let rows @ 1.. = send(store, request(1, begin.clone())).await? {
            discarded += rows;
            progress.report(format!("discarded {discarded} rows of an unfinished restore"));
        }
        if backup.cluster_id != cluster_id {
            let other = &backup.cluster_id;
            progress.report(format!("the backup is from cluster {other}, not from {cluster_id}"));
        }
        let (mut sequence, mut keys) = (2, 0);
        while let Some(mut entries) = next_part().await? {
            for entry in entries.iter_mut().filter_map(|it| it.entry.as_mut()) {
                entry.token = entry.token.min(next_token - 1).max(1);
            }
            keys += entries.len() as u64;
            send(store, request(sequence, Step::Part(pb::RestorePart { entries }))).await?;
            sequence += 1;
            progress.report(format!("{keys} of {} keys", backup.keys));
        }
        admin.retire(replaced).await?;
        // Read the floor last, because the old store may have accepted tokens during the upload.
        let no_floor = |error| {
            Error::NoAnswer(format!("cluster {cluster_id} did not report its next token: {error}"))
        };
        let floor = admin.backup().await.map_err(no_floor)?.next_token;
        let finish = Step::Finish(pb::RestoreFinish { floor, revision: backup.revision });
        send(store, request(sequence, finish)).await?;
        let (backup_cluster_id, floor) = (backup.cluster_id.clone(), floor.max(status.floor));
        Ok(RestoredStore { keys, cluster_id, backup_cluster_id, floor })
    }

    /// Fails if the restored store would refuse the cluster's tokens. Returns a client that is
    /// pinned to the cluster, the store's status, and the cluster's next token.
    async fn check_restore(
        &self,
        store: &StoreClient,
        backup: &StoreStatus,
        is_mistyped: bool,
    ) -> Result<(Self, StoreStatus, u64), Error> {
        check_one_database(store).await?;
        let (admin, status) = (self.pinned_to_cluster().await?, store.status().await?);
        let next_token = admin.backup().await?.next_token;
        let of_store = status.highest_floor().saturating_sub(1);
        for (owner, highest) in [("backup", backup.last_known_token()), ("store's floor", of_store)]
        {
            if highest >= next_token && !is_mistyped {
                let remedy = match TokenLead::of(highest, next_token) {
                    TokenLead::Brief { seconds } => {
                        format!("If both are right, {}", wait_for_clock(seconds))
                    }
                    TokenLead::Impossible => {
                        "That is too large for a real token, so pass --mistyped".to_owned()
                    }
                    TokenLead::Unexplained => format!(
                        "If the cluster was lost or rolled back, run `leasehold cluster restore` \
                         with `--above {highest}` first. If no cluster has issued {highest}, pass \
                         --mistyped"
                    ),
                };
                return Err(Error::Usage(format!(
                    "the {owner} shows that token {highest} was issued, but the next token of \
                     cluster {} is {next_token}. The backup is from cluster {}; check the file and \
                     --endpoints. {remedy}",
                    admin.config.cluster_id, backup.cluster_id
                )));
            }
        }
        Ok((admin, status, next_token))
    }
}

/// Sends one step, and returns the number of discarded rows. A step is safe to retry.
async fn send(store: &StoreClient, request: pb::RestoreRequest) -> Result<u64, Error> {
    let mut attempts = 1;
    loop {
        let call =
            call_any_store(
                store,
                request.clone(),
                |mut to, it| async move { to.restore(it).await },
            );
        match call.await {
            Err(Error::Request(RequestError::Fault(fault)))
                if !fault.surely_not_applied() && attempts < STEP_ATTEMPTS =>
            {
                attempts += 1
            }
            result => return result.map(|it| it.discarded),
        }
    }
}
