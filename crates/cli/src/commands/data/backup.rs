//! `leasehold data backup` and `leasehold data restore`.

use std::fmt::Display;
use std::fs::File;
use std::path::Path;
use std::sync::atomic::Ordering;

use leasehold_admin::{RestoredStore, StoreBackupReader, StoreBackupWriter};
use leasehold_client::internal::{address_of_store, check_one_database};
use tokio::sync::mpsc;

use super::BindingArgs;
use crate::backup::{Input, Output, TargetArgs, report};
use crate::common::Common;
use crate::exit::{Exit, Failure, UNAVAILABLE};
use crate::outage::{diagnose_cluster, diagnose_store};
use crate::output::Show;

pub(super) async fn back_up(common: &Common, target: &TargetArgs) -> Result<Exit, Failure> {
    let (admin, store) = (common.admin(), common.store_client("")?);
    let write = async |output: &mut Output, time_ms| {
        admin.check_cluster_of(&store).await?;
        check_one_database(&store).await?;
        let address = address_of_store(&store).await?;
        // From here on, suppress outage hints: the transfer has its own timeout, and may be long.
        common.is_under_way.store(true, Ordering::Relaxed);
        let mut writer = StoreBackupWriter::new(time_ms);
        admin
            .back_up_store(address.as_str(), async |part| output.write(writer.encode(part)).await)
            .await?;
        Ok(writer.summary)
    };
    target.save(common, write, admin.record_backup(Some(&store))).await
}

pub(super) async fn restore(
    common: &Common,
    path: &Path,
    binding: &BindingArgs,
) -> Result<RestoredStore, Failure> {
    let (admin, store) = (common.cluster_admin()?, common.store_client("")?);
    let bad = |why: &dyn Display| {
        Failure::other(format!("cannot restore from {}: {why}", path.display()))
    };
    let input = Input::open(path, common.timeout)?;
    let is_file = !matches!(path.to_str(), Some("-" | "/dev/stdin")) && path.is_file();
    let file = is_file.then(|| File::open(path)).transpose().map_err(|why| bad(&why))?;
    let (mut reader, backup) =
        StoreBackupReader::for_restore(input, file, report).map_err(|why| bad(&why))?;
    let backup = backup.into();
    diagnose_store(common, async { Ok(store.status().await.map(|_| Exit::Done)?) }).await?;
    diagnose_cluster(common, async { Ok(admin.backup().await.map(|_| Exit::Done)?) }).await?;
    let (sender, mut parts) = mpsc::channel(1);
    std::thread::Builder::new().spawn(move || {
        loop {
            let part = reader.next_part();
            let is_last = !matches!(part, Ok(Some(_)));
            if sender.blocking_send(part).is_err() || is_last {
                return;
            }
        }
    })?;
    let mut has_begun = false;
    let next_part = async || {
        has_begun = true;
        let part = parts.recv().await.ok_or_else(|| bad(&"the thread that reads it has failed"))?;
        part.map_err(|why| bad(&why))
    };
    let choices = (binding.confirmation.mistyped, binding.replaces);
    let restored = admin.restore_store(&store, &backup, choices, next_part).await;
    restored.map_err(|mut failure: Failure| {
        let advice = match failure.reason {
            _ if !has_begun => "",
            "RESTORE_REPLACED" => "",
            "DISK_FULL" => {
                failure.message = "the backup does not fit on the store's disk".into();
                "; enlarge the disk, and run the restore again"
            }
            _ if failure.code == UNAVAILABLE => {
                ". If `leasehold status` shows an unfinished restore, run the restore again. On a \
                 slow link or disk, raise --timeout"
            }
            _ => ". The store stays unbound until a restore finishes",
        };
        failure.message += advice;
        failure
    })
}

impl Show for RestoredStore {
    fn text(&self) -> String {
        let Self { keys, cluster_id, backup_cluster_id, floor } = self;
        let from = match backup_cluster_id == cluster_id {
            true => String::new(),
            false => format!(" from a backup of cluster {backup_cluster_id}"),
        };
        format!(
            "restored {keys} keys{from}; the store is bound to cluster {cluster_id}, starting at \
             token {floor}"
        )
    }
}
