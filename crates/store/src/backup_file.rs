//! Backups of a running store, and the file that keeps them.
//!
//! A backup has all values as they were at one moment, but no marks. Marks that are set after the
//! backup would be lost anyway, so a restored store has a floor instead, which refuses every token
//! issued before the restore.
//!
//! A file begins with the line [`HEAD`]. Then come the parts, in the order in which the store sent
//! them: the length of the message (u32, little-endian), the message, and its CRC-32C. The last
//! part says how many entries there are.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, Stream, try_unfold};
use leasehold_api::Problem;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::{seal, unseal};
use leasehold_host::Stopping;
use leasehold_types::Fault;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::engine::redb::Embedded;
use crate::engine::redb::snapshot::{Place, Snapshot};
use crate::grpc::{entry_to_wire, status_to_wire};
use crate::store::Store;

/// The first line of a file of `leasehold data backup`.
pub const HEAD: &[u8] = b"leasehold data backup 1\n";
/// No part is longer, because a part ends after a megabyte, and a value has at most one.
const PART_BYTES_MAX: usize = 4 << 20;

/// All parts of a backup. The store stays as it is now for this stream, while others write.
pub(crate) async fn read(
    store: Store,
) -> Result<impl Stream<Item = Result<pb::BackupResponse, Fault>>, Fault> {
    let snapshot = Arc::new(embedded(&store).snapshot(store.source()).await?);
    Ok(try_unfold(Next::First, move |next| {
        let (store, snapshot) = (store.clone(), snapshot.clone());
        async move {
            let after = match next {
                Next::First => None,
                Next::After(place) => Some(place),
                Next::Nothing => return Ok(None),
            };
            let part = move |_: &_| part(&snapshot, after.as_ref());
            embedded(&store).on_database(store.source(), part).await.map(Some)
        }
    }))
}

fn embedded(store: &Store) -> &Embedded {
    store.embedded().expect("the service refuses backups of other engines")
}

/// How long a client may leave a part unread. Until then, the store keeps the data of the backup.
const UNREAD_MAX: Duration = Duration::from_secs(30);

/// Sends a backup to a client. Ends too early if the client does not read it, or if the store
/// stops.
pub(crate) fn send(
    store: Store,
    stopping: Stopping,
    permit: OwnedSemaphorePermit,
) -> ReceiverStream<Result<pb::BackupResponse, Status>> {
    let (sender, stream) = mpsc::channel(1);
    let execution = store.execution().clone();
    execution.spawn(async move {
        let _held = permit;
        let sending = async {
            let mut parts = match read(store).await {
                Ok(parts) => parts.boxed(),
                Err(fault) => stream::iter([Err(fault)]).boxed(),
            };
            while let Some(part) = parts.next().await {
                let part = part.map_err(|fault| Problem::from(fault).into());
                if sender.send_timeout(part, UNREAD_MAX).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = stopping.begun() => {}
            () = sending => {}
        }
    });
    ReceiverStream::new(stream)
}

enum Next {
    First,
    After(Place),
    Nothing,
}

fn part(
    snapshot: &Snapshot,
    after: Option<&Place>,
) -> Result<(pb::BackupResponse, Next), crate::StorageFault> {
    let entries = snapshot.part(after)?;
    let Some((resource, last)) = entries.last() else {
        let end = Some(status_to_wire(snapshot.counters()?));
        return Ok((pb::BackupResponse { entries: Vec::new(), end }, Next::Nothing));
    };
    let next = Next::After((resource.clone(), last.key.clone()));
    let to_wire =
        |(resource, entry)| pb::BackupEntry { resource, entry: Some(entry_to_wire(entry)) };
    let entries = entries.into_iter().map(to_wire).collect();
    Ok((pb::BackupResponse { entries, end: None }, next))
}

/// Writes the parts of a backup to a file.
#[derive(Debug)]
pub struct BackupWriter<W> {
    file: W,
}

impl<W: Write> BackupWriter<W> {
    /// Begins the file.
    ///
    /// # Errors
    /// That of the file.
    pub fn new(mut file: W) -> io::Result<Self> {
        file.write_all(HEAD)?;
        Ok(Self { file })
    }

    /// Writes the next part, as the store has sent it.
    ///
    /// # Errors
    /// That of the file.
    pub fn write(&mut self, part: &pb::BackupResponse) -> io::Result<()> {
        let sealed = seal(part);
        let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
        self.file.write_all(&length.to_le_bytes())?;
        self.file.write_all(&sealed)
    }

    /// Writes what is still in memory.
    ///
    /// # Errors
    /// That of the file.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Why a file cannot be read as a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadBackup {
    #[error("it cannot be read")]
    Read(#[source] io::Error),
    #[error("it was not made by `leasehold data backup`, or by a newer version")]
    Foreign,
    #[error("it ends too early: the backup was interrupted, or the file was cut")]
    Cut,
    #[error("it is damaged in or after byte {0}")]
    Damaged(u64),
}

/// Reads the parts of a backup from a file.
pub(crate) struct BackupReader<R> {
    file: R,
    position: u64,
}

impl<R: Read> BackupReader<R> {
    pub(crate) fn new(mut file: R) -> Result<Self, BadBackup> {
        let mut head = Vec::new();
        (&mut file).take(HEAD.len() as u64).read_to_end(&mut head).map_err(BadBackup::Read)?;
        match head == HEAD {
            true => Ok(Self { file, position: HEAD.len() as u64 }),
            false => Err(BadBackup::Foreign),
        }
    }

    /// The next part. The caller must stop at the part that has an `end`.
    pub(crate) fn next(&mut self) -> Result<pb::BackupResponse, BadBackup> {
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > PART_BYTES_MAX {
            return Err(BadBackup::Damaged(self.position));
        }
        let mut sealed = vec![0; length];
        self.fill(&mut sealed)?;
        let part = unseal(sealed.into()).ok_or(BadBackup::Damaged(self.position))?;
        self.position += 4 + length as u64;
        Ok(part)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), BadBackup> {
        self.file.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => BadBackup::Cut,
            _ => BadBackup::Read(error),
        })
    }
}
