//! The encoding of log entries, and of commands that are forwarded to the leader.

use alloc::vec::Vec;

use leasehold_types::{Acquire, Caller, FencingToken, LeaseTime, Renew};

use crate::bytes::codec::{DecodeError, Document, Reader, Writer, bad};
use crate::bytes::layout::{Field, enum_layout, struct_layout};
use crate::command::{ApplyResult, Author, Command};
use crate::settings::SettingsChange;
use crate::state::LeaseState;
use crate::stores::StoreCounter;
use crate::version::DataVersion;

/// One log entry: many commands that are applied at the same lease time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The data version, which determines how the entry is encoded and applied.
    pub version: DataVersion,
    /// The timestamp: the leader's lease time, read after the batch's last command arrived.
    pub at: LeaseTime,
    /// The token of the current time, in the first entries of a term. The next token and the
    /// revision are raised to it before anything else is applied. Always `None` before
    /// [`DataVersion::V2`].
    pub skip_to: Option<FencingToken>,
    /// Like `skip_to`, but in any entry, and it raises only the next token. Always `None` before
    /// [`DataVersion::V5`].
    pub advance_to: Option<FencingToken>,
    /// The commands, in the order in which they arrived.
    pub commands: Vec<Command>,
}

impl Batch {
    /// Encodes the log entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(Document::Batch, self.version);
        writer.field(&self.at);
        if self.version >= DataVersion::V2 {
            writer.field(&self.skip_to);
        }
        if self.version >= DataVersion::V5 {
            writer.field(&self.advance_to);
        }
        writer.fields(&self.commands);
        writer.finish()
    }

    /// Reads a log entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(Document::Batch, bytes)?;
        let batch = Self {
            version: reader.version,
            at: reader.field()?,
            skip_to: read_token_since(DataVersion::V2, &mut reader)?,
            advance_to: read_token_since(DataVersion::V5, &mut reader)?,
            commands: reader.field()?,
        };
        reader.finish().map(|()| batch)
    }

    /// Checks that [`Self::decode`] can read a log entry. This is cheaper than decoding it, because
    /// the commands are not kept in memory.
    pub fn check(bytes: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(Document::Batch, bytes)?;
        reader.field::<LeaseTime>()?;
        read_token_since(DataVersion::V2, &mut reader)?;
        read_token_since(DataVersion::V5, &mut reader)?;
        let commands = reader.length("list", Command::BYTES_MIN)?;
        (0..commands).try_for_each(|_| reader.field::<Command>().map(drop))?;
        reader.finish()
    }
}

fn read_token_since(
    version: DataVersion,
    reader: &mut Reader<'_>,
) -> Result<Option<FencingToken>, DecodeError> {
    if reader.version >= version { reader.field() } else { Ok(None) }
}

impl LeaseState {
    /// Applies one log entry by the rules of its version.
    pub fn apply_batch(&mut self, batch: &Batch) -> ApplyResult {
        self.version = self.version.max(batch.version);
        if let Some(token) = batch.advance_to {
            self.advance_to(token);
        }
        let skipped_revisions = batch.skip_to.and_then(|token| self.skip_to(token));
        ApplyResult { skipped_revisions, ..self.apply(batch.at, &batch.commands) }
    }
}

/// Encodes commands for the leader. They have no lease time yet, because the leader assigns it
/// after they have arrived.
pub fn encode_commands(version: DataVersion, commands: &[Command]) -> Vec<u8> {
    let mut writer = Writer::new(Document::Commands, version);
    writer.fields(commands);
    writer.finish()
}

/// Reads commands that were forwarded to the leader, and the version in which they are written.
pub fn decode_commands(bytes: &[u8]) -> Result<(DataVersion, Vec<Command>), DecodeError> {
    let mut reader = Reader::new(Document::Commands, bytes)?;
    let (version, commands) = (reader.version, reader.field()?);
    reader.finish().map(|()| (version, commands))
}

enum_layout!(Command, "command" {
    1 => Acquire(acquire),
    2 => Renew(renew),
    3 => Release { resource, token, caller, work_stopped, is_abandoned },
    4 => Cancel { request, caller, connection, work_stopped, is_abandoned },
    5 => Pulse,
    6 => Configure(change),
    7 => SetNote { request, note, sequence, author },
    8 => ReleaseRest { resource, token, work_stopped, up_to },
    9 => Withdraw { request },
    10 => Revoke { resource, token },
    11 => Disconnect { request, last_request },
    12 => ShortenGracePeriod { remaining_ms },
    13 since V2 => SwapStoreCounter { id, from, to },
    14 since V2 => RotateProofKey,
});

struct_layout!(Renew { tokens, requests, caller });
struct_layout!(SettingsChange { from, to });
struct_layout!(StoreCounter { count, value, floor, is_retired });
struct_layout!(Author { caller, may_hold });

impl Field for Acquire {
    #[inline(always)]
    fn write(&self, writer: &mut Writer) {
        let Self {
            resource,
            holder,
            request,
            ttl,
            wait,
            predecessor,
            terms,
            caller,
            principal,
            connection,
        } = self;
        writer.field(resource);
        writer.field(holder);
        writer.field(request);
        writer.field(ttl);
        writer.field(wait);
        writer.field(caller);
        if caller.is_principal() {
            writer.field(principal);
        }
        writer.field(connection);
        writer.field(terms);
        if writer.version >= DataVersion::V3 {
            writer.field(predecessor);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (resource, holder, request) = (reader.field()?, reader.field()?, reader.field()?);
        let (ttl, wait, caller) = (reader.field()?, reader.field()?, reader.field::<Caller>()?);
        let principal = if caller.is_principal() { reader.field()? } else { Default::default() };
        let (connection, terms) = (reader.field()?, reader.field()?);
        let predecessor = if reader.version >= DataVersion::V3 { reader.field()? } else { None };
        Ok(Self {
            resource,
            holder,
            request,
            ttl,
            wait,
            predecessor,
            terms,
            caller,
            principal,
            connection,
        })
    }
}
