//! The encoding of the whole state.
//!
//! Claims are written in order of age, and remembered request ids in order of time. So the bytes
//! depend only on the applied log (I5), and not on the positions of the claims in memory, which a
//! restart changes. Indexes and queues are not written, because they follow from the claims.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use leasehold_types::{Caller, FencingToken, LeaseKind, PrincipalName};

use crate::bytes::codec::{DecodeError, Document, Reader, Writer, bad};
use crate::bytes::fields::{read_slot, write_slot};
use crate::bytes::layout::{Field, enum_layout, struct_layout};
use crate::claim::{Claim, Extra, Phase};
use crate::claims::Claims;
use crate::ended_ids::{EndedId, EndedIds, FrozenEndedIds};
use crate::index::ClaimSlab;
use crate::invariants;
use crate::settings::Settings;
use crate::state::{Counters, LeaseState, NOW_MAX};
use crate::stores::{STORE_COUNTERS_MAX, StoreCounter, Stores};
use crate::version::DataVersion;

/// A copy-on-write snapshot of the state at one revision, made by [`LeaseState::freeze`].
#[derive(Clone, Debug)]
pub struct FrozenState {
    version: DataVersion,
    pub(crate) settings: Settings,
    pub(crate) counters: Counters,
    pub(crate) claims: ClaimSlab,
    ended: FrozenEndedIds,
    principals: Vec<(Caller, PrincipalName)>,
    revoked: Vec<FencingToken>,
    stores: Stores,
    /// A generous estimate of the encoded size.
    bytes: usize,
}

impl FrozenState {
    /// Encodes the snapshot. Takes about a microsecond per claim, so call it on another thread.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_after(Vec::new())
    }

    /// Appends the snapshot to `head`. Preallocates the buffer, because growing a large buffer
    /// temporarily needs hundreds of megabytes more.
    pub fn encode_after(&self, mut head: Vec<u8>) -> Vec<u8> {
        head.reserve(self.bytes);
        let mut writer = Writer::after(head, Document::Snapshot, self.version);
        writer.field(&self.settings);
        writer.field(&self.counters);
        // Copy the sort key (the age) out of each claim, to avoid a cache miss per comparison.
        let mut claims = Vec::with_capacity(self.claims.len());
        claims.extend(self.claims.iter().map(|(_, claim)| (claim.age, claim)));
        claims.sort_unstable_by_key(|(age, _)| *age);
        writer.list(claims.into_iter(), |writer, (_, claim)| claim.write(writer));
        let mut principals: Vec<_> = self.principals.iter().collect();
        principals.sort_unstable_by_key(|(caller, _)| caller);
        principals.iter().for_each(|(_, name)| writer.field(name));
        let ended: Vec<&EndedId> = self.ended.iter().collect();
        writer.list(ended.into_iter(), |writer, id| id.write(writer));
        writer.field(&self.revoked);
        writer.field(&self.stores);
        writer.finish()
    }
}

impl LeaseState {
    /// Captures the state for a snapshot, by copying one pointer per 16 claims. `apply` can
    /// continue while another thread calls [`FrozenState::encode`].
    pub fn freeze(&self) -> FrozenState {
        let named = self.claims.by_caller.iter().filter(|(caller, _)| caller.is_principal());
        FrozenState {
            version: self.version,
            settings: self.settings.clone(),
            counters: self.counters.clone(),
            claims: self.claims.slab.freeze(),
            ended: self.ended_ids.freeze(),
            principals: named.map(|(caller, it)| (*caller, it.principal.clone())).collect(),
            revoked: self.claims.revoked.iter().copied().collect(),
            stores: self.stores.clone(),
            bytes: self.claims.bytes as usize + 80 * self.claims.len() + 40 * self.ended_ids.len(),
        }
    }

    /// The snapshot's bytes: the same on every node that applied the same log entries (I5).
    pub fn snapshot(&self) -> Vec<u8> {
        self.freeze().encode()
    }

    /// Checks that every field of a snapshot can be read, without building the state. Only
    /// [`Self::restore`] checks the invariants.
    pub fn check_snapshot(bytes: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(Document::Snapshot, bytes)?;
        let _: (Settings, Counters) = (reader.field()?, reader.field()?);
        let mut principals = BTreeSet::new();
        for _ in 0..reader.length("claims", Claim::BYTES_MIN)? {
            let Claim { caller, .. } = reader.field()?;
            principals.extend(caller.is_principal().then_some(caller));
        }
        for _ in principals {
            let _: PrincipalName = reader.field()?;
        }
        for _ in 0..reader.length("ended ids", EndedId::BYTES_MIN)? {
            let _: EndedId = reader.field()?;
        }
        let _: (Vec<FencingToken>, Stores) = reader.field()?;
        reader.finish()
    }

    /// Reads a snapshot. The returned state behaves exactly like the one that the snapshot was
    /// taken from.
    ///
    /// # Errors
    /// [`DecodeError`] if [`Self::snapshot`] cannot have written the bytes, or if the state breaks
    /// an invariant. Verify the checksum of the bytes first.
    pub fn restore(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(Document::Snapshot, bytes)?;
        let (settings, counters) = (reader.field()?, reader.field()?);
        let mut claims = read_claims(&mut reader)?;
        let ended_ids = read_ended_ids(&mut reader, &settings)?;
        let revoked: Vec<FencingToken> = reader.field()?;
        if !revoked.is_sorted_by(|a, b| a < b) {
            return Err(DecodeError::BrokenInvariant { name: invariants::I5 });
        }
        claims.revoked = revoked.into_iter().collect();
        let (version, stores) = (reader.version, reader.field()?);
        reader.finish()?;
        let state = Self { version, settings, counters, claims, ended_ids, stores };
        match state.broken_invariants().first() {
            None => Ok(state),
            Some(name) => Err(DecodeError::BrokenInvariant { name }),
        }
    }
}

/// Reads the claims, and checks the invariants that [`Claims::insert`] relies on.
/// [`LeaseState::restore`] checks the other invariants afterwards.
fn read_claims(reader: &mut Reader<'_>) -> Result<Claims, DecodeError> {
    let mut claims = Claims::default();
    let mut last = None;
    for _ in 0..reader.length("claims", Claim::BYTES_MIN)? {
        let claim: Claim = reader.field()?;
        let token_again = claim.token().and_then(|token| claims.find_by_token(token));
        let is_same_group = |handle| {
            let other = claims.get(handle);
            claim.kind() == LeaseKind::Shared && other.resource == claim.resource
        };
        let clashes = [
            (invariants::I5, last.is_some_and(|last| claim.age <= last)),
            (
                invariants::I4,
                !claim.is_in_lock_delay() && claims.find_by_request(&claim.request).is_some(),
            ),
            (invariants::I2, token_again.is_some_and(|handle| !is_same_group(handle))),
            (invariants::I6, !claims.is_compatible(&claim)),
        ];
        if let Some((name, _)) = clashes.into_iter().find(|(_, clashes)| *clashes) {
            return Err(DecodeError::BrokenInvariant { name });
        }
        last = Some(claim.age);
        claims.insert(claim, &PrincipalName::default());
    }
    // Read the name of each principal that has claims, ordered by caller number.
    let mut named: Vec<_> = claims.by_caller.iter_mut().filter(|it| it.0.is_principal()).collect();
    named.sort_unstable_by_key(|(caller, _)| **caller);
    for (_, usage) in named {
        usage.principal = reader.field()?;
        claims.by_team.replace(&usage.principal, (0, 0), (usage.claims, usage.bytes));
    }
    Ok(claims)
}

fn read_ended_ids(reader: &mut Reader<'_>, settings: &Settings) -> Result<EndedIds, DecodeError> {
    let mut ended_ids = EndedIds::default();
    let length = reader.length("ended ids", EndedId::BYTES_MIN)?;
    if length as u64 > settings.request_ids_retained_max {
        return Err(bad("number of ended ids", length));
    }
    for _ in 0..length {
        let id: EndedId = reader.field()?;
        if ended_ids.end_reason(&id.request).is_some() {
            return Err(DecodeError::BrokenInvariant { name: invariants::I4 });
        }
        ended_ids.remember(id, settings.request_ids_retained_max);
    }
    Ok(ended_ids)
}

struct_layout!(
    Settings {
        claims_max, waiters_per_resource_max, claims_per_client_max, waiters_per_client_max,
        ttl_min, ttl_max, request_id_retention_ms, request_ids_retained_max,
        stamp_interval_ms, ends_per_entry, lock_delay_max, claim_bytes_max
    },
    check: check_settings
);

fn check_settings(settings: &Settings) -> Result<(), DecodeError> {
    settings.check().map_err(|why| bad("settings", why))
}

impl Field for Counters {
    fn write(&self, writer: &mut Writer) {
        let Self { now, expiry_cursor, revision, next_token, last_token, grace_period_end } = self;
        writer.field(now);
        writer.field(expiry_cursor);
        writer.field(revision);
        writer.field(next_token);
        writer.field(grace_period_end);
        if writer.version >= DataVersion::V2 {
            writer.field(last_token);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (now, expiry_cursor, revision) = (reader.field()?, reader.field()?, reader.field()?);
        let (next_token, grace_period_end) = (reader.field::<FencingToken>()?, reader.field()?);
        let may_skip = reader.version >= DataVersion::V2;
        let last_token = if may_skip { reader.field()? } else { next_token.get() - 1 };
        if now > NOW_MAX {
            return Err(bad("lease time", now));
        }
        if last_token >= next_token.get() {
            return Err(bad("last token", last_token));
        }
        Ok(Self { now, expiry_cursor, revision, next_token, last_token, grace_period_end })
    }
}

/// Has no bytes before [`DataVersion::V2`].
impl Field for Stores {
    fn write(&self, writer: &mut Writer) {
        if writer.version >= DataVersion::V2 {
            writer.field(&self.proof_epoch);
            writer.list(self.counters.iter(), |writer, (id, it)| writer.field(&(*id, *it)));
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if reader.version < DataVersion::V2 {
            return Ok(Self::default());
        }
        let (proof_epoch, counters): (u64, Vec<(u64, StoreCounter)>) = reader.field()?;
        if counters.len() > STORE_COUNTERS_MAX {
            return Err(bad("number of store counters", counters.len()));
        }
        if !counters.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(bad("store counters", "ids that do not ascend"));
        }
        Ok(Self { proof_epoch, counters: counters.into_iter().collect() })
    }
}

struct_layout!(
    Claim {
        resource, holder, request, caller, connection, age, ttl_requested, ttl, deadline, phase,
        extra
    },
    bytes_min: 27
);

enum_layout!(Phase, "phase" {
    1 => Waiting { since, wait, last_contact, is_disconnected },
    2 => Held { token, since },
    3 => InLockDelay { token, until },
});

impl Field for Box<Extra> {
    fn write(&self, writer: &mut Writer) {
        let Extra { terms, slot, note_sequence } = &**self;
        writer.field(terms);
        write_slot(writer, *slot);
        writer.field(note_sequence);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (terms, slot, note_sequence) = (reader.field()?, read_slot(reader)?, reader.field()?);
        Extra::boxed_if_needed(&terms, slot, note_sequence)
            .ok_or_else(|| bad("extra", "plain terms"))
    }
}

struct_layout!(EndedId { request, why, at, caller, connection, was_claim }, bytes_min: 20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Answer, Command};
    use leasehold_types::{LeaseTime, Refusal};

    #[test]
    fn lease_time_above_the_maximum_is_refused() {
        let mut state = LeaseState::new(Settings::default());
        for (now, is_read) in [(NOW_MAX.0, true), (NOW_MAX.0 + 1, false)] {
            state.counters.now = LeaseTime(now);
            assert_eq!(LeaseState::restore(&state.snapshot()).is_ok(), is_read, "{now}");
        }
        let mut state = LeaseState::new(Settings::default());
        for (now, answer) in [
            (NOW_MAX.0, Answer::Pulsed),
            (NOW_MAX.0 + 1, Answer::Refused(Refusal::CounterExhausted)),
        ] {
            let applied = state.apply(LeaseTime(now), &[Command::Pulse]);
            assert_eq!(applied.outcomes[0].answer, answer, "{now}");
        }
    }
}
