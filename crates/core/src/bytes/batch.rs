//! The encoding of log entries, and of commands that are forwarded to the leader.

use alloc::boxed::Box;
use alloc::vec::Vec;

use leasehold_types::{Acquire, Caller, LeaseTime, Renew};

use crate::bytes::codec::{DecodeError, Document, Reader, Writer, bad};
use crate::bytes::fields::Field;
use crate::command::{Applied, Author, Command};
use crate::settings::SettingsChange;
use crate::state::LeaseState;
use crate::version::DataVersion;

/// One log entry: many commands that are applied at the same lease time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The version in which the entry is written, and by whose rules it is applied.
    pub version: DataVersion,
    /// The stamp: the leader's lease time after the last command had arrived.
    pub at: LeaseTime,
    /// The commands, in the order in which they arrived.
    pub commands: Vec<Command>,
}

impl Batch {
    /// The bytes of the log entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new(Document::Batch, self.version);
        writer.field(&self.at);
        writer.fields(&self.commands);
        writer.finish()
    }

    /// Reads a log entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(Document::Batch, bytes)?;
        let (version, at) = (reader.version, reader.field()?);
        let batch = Self { version, at, commands: reader.fields("commands")? };
        reader.finish().map(|()| batch)
    }

    /// Checks that [`Self::decode`] can read a log entry. This is cheaper than decoding it, because
    /// the commands are not kept in memory.
    pub fn check(bytes: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(Document::Batch, bytes)?;
        reader.field::<LeaseTime>()?;
        let commands = reader.length("commands", Command::BYTES_MIN)?;
        (0..commands).try_for_each(|_| reader.field::<Command>().map(drop))?;
        reader.finish()
    }
}

impl LeaseState {
    /// Applies one log entry by the rules of its version.
    pub fn apply_batch(&mut self, batch: &Batch) -> Applied {
        self.version = self.version.max(batch.version);
        self.apply(batch.at, &batch.commands)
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
    let (version, commands) = (reader.version, reader.fields("commands")?);
    reader.finish().map(|()| (version, commands))
}

/// Kinds of commands. The numbers are part of the format: append, never renumber.
mod kind {
    pub(super) const ACQUIRE: u8 = 1;
    pub(super) const RENEW: u8 = 2;
    pub(super) const RELEASE: u8 = 3;
    pub(super) const CANCEL: u8 = 4;
    pub(super) const PULSE: u8 = 5;
    pub(super) const CONFIGURE: u8 = 6;
    pub(super) const SET_NOTE: u8 = 7;
    pub(super) const RELEASE_REST: u8 = 8;
    pub(super) const WITHDRAW: u8 = 9;
}

impl Field for Command {
    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Acquire(acquire) => {
                writer.byte(kind::ACQUIRE);
                writer.field(acquire);
            }
            Self::Renew(Renew { tokens, requests, caller }) => {
                writer.byte(kind::RENEW);
                writer.fields(tokens);
                writer.fields(requests);
                writer.field(caller);
            }
            Self::Release { resource, token, caller, work_stopped } => {
                writer.byte(kind::RELEASE);
                writer.field(resource);
                writer.field(token);
                writer.field(caller);
                writer.flag(*work_stopped);
            }
            Self::Withdraw { request } => {
                writer.byte(kind::WITHDRAW);
                writer.field(request);
            }
            Self::Cancel { request, caller, connection, work_stopped } => {
                writer.byte(kind::CANCEL);
                writer.field(request);
                writer.field(caller);
                writer.field(connection);
                writer.flag(*work_stopped);
            }
            Self::SetNote { request, note, sequence, author } => {
                writer.byte(kind::SET_NOTE);
                writer.field(request);
                writer.field(note);
                writer.number(*sequence);
                writer.field(author);
            }
            Self::ReleaseRest { resource, token, work_stopped, up_to } => {
                writer.byte(kind::RELEASE_REST);
                writer.field(resource);
                writer.field(token);
                writer.flag(*work_stopped);
                writer.field(up_to);
            }
            Self::Pulse => writer.byte(kind::PULSE),
            Self::Configure(change) => {
                writer.byte(kind::CONFIGURE);
                writer.field(&change.from);
                writer.field(&change.to);
            }
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.byte("command")? {
            kind::ACQUIRE => Self::Acquire(reader.field()?),
            kind::RENEW => Self::Renew(Renew {
                tokens: reader.fields("tokens")?,
                requests: reader.fields("request ids")?,
                caller: reader.field()?,
            }),
            kind::RELEASE => Self::Release {
                resource: reader.field()?,
                token: reader.field()?,
                caller: reader.field()?,
                work_stopped: reader.flag("work_stopped")?,
            },
            kind::WITHDRAW => Self::Withdraw { request: reader.field()? },
            kind::CANCEL => Self::Cancel {
                request: reader.field()?,
                caller: reader.field()?,
                connection: reader.field()?,
                work_stopped: reader.flag("work_stopped")?,
            },
            kind::SET_NOTE => Self::SetNote {
                request: reader.field()?,
                note: reader.field()?,
                sequence: reader.number("sequence")?,
                author: reader.field()?,
            },
            kind::RELEASE_REST => Self::ReleaseRest {
                resource: reader.field()?,
                token: reader.field()?,
                work_stopped: reader.flag("work_stopped")?,
                up_to: reader.field()?,
            },
            kind::PULSE => Self::Pulse,
            kind::CONFIGURE => {
                let (from, to) = (reader.field()?, reader.field()?);
                Self::Configure(Box::new(SettingsChange { from, to }))
            }
            other => return Err(bad("command", other)),
        })
    }
}

impl Field for Acquire {
    #[inline(always)]
    fn write(&self, writer: &mut Writer) {
        let Self { resource, holder, request, ttl, wait, terms, caller, principal, connection } =
            self;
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
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (resource, holder, request) = (reader.field()?, reader.field()?, reader.field()?);
        let (ttl, wait, caller) = (reader.field()?, reader.field()?, reader.field::<Caller>()?);
        let principal = if caller.is_principal() { reader.field()? } else { Default::default() };
        let (connection, terms) = (reader.field()?, reader.field()?);
        Ok(Self { resource, holder, request, ttl, wait, terms, caller, principal, connection })
    }
}

impl Field for Author {
    fn write(&self, writer: &mut Writer) {
        writer.field(&self.caller);
        writer.list(self.may_hold.iter(), |writer, resources| writer.text(resources));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let resources = |reader: &mut Reader<'_>| reader.text("resources").map(Into::into);
        Ok(Self { caller: reader.field()?, may_hold: reader.list("rules", 1, resources)? })
    }
}
