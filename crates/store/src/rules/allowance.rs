//! The part of the quotas that the rules enforce: how many bytes one write may add.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use leasehold_limits::table::STORE_PREFIX_BYTES;
use leasehold_types::{CheckedWrite, MutationKind, StoreRefusal};

use super::mutations::{ValueStat, ValueStats};

/// What a key counts besides its name, its value and the name of its resource.
pub(crate) const KEY_OVERHEAD_BYTES: u64 = 64;

/// The bytes that a key with a value of this length counts against a quota.
pub(crate) fn counted_bytes(resource: &str, key: &str, length: u64) -> u64 {
    (resource.len() + key.len()) as u64 + length + KEY_OVERHEAD_BYTES
}

/// An upper bound on the bytes that a write adds.
pub(crate) fn growth_at_most(write: &CheckedWrite) -> u64 {
    let growth = write.mutations.iter().map(|mutation| match &mutation.kind {
        MutationKind::Delete => 0,
        MutationKind::Put(value) | MutationKind::Append(value) => {
            counted_bytes(write.resource.as_str(), &mutation.key, value.len() as u64)
        }
    });
    growth.sum()
}

/// The space that is left in a quota.
#[derive(Debug)]
pub(crate) struct Room {
    pub(crate) prefix: String,
    pub(crate) quota: u64,
    pub(crate) bytes: u64,
}

/// Gets the exact growth of a write, if it is known, when the engine has finished with that write.
pub(crate) type Settle = Box<dyn FnOnce(Option<i64>) + Send + Sync>;

/// The permission for a write to add bytes. The default is unlimited.
#[derive(Clone, Default)]
pub(crate) struct Allowance(Option<Arc<Reservation>>);

/// The bytes that a write has reserved in its quotas.
#[derive(Default)]
pub(crate) struct Reservation {
    /// The smallest room, if that may be too small for the write.
    pub(crate) room: Option<Room>,
    pub(crate) settlements: Vec<Settle>,
    growth: AtomicI64,
}

impl From<Reservation> for Allowance {
    fn from(reservation: Reservation) -> Self {
        Self(Some(Arc::new(reservation)))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let growth = self.room.is_some().then_some(*self.growth.get_mut());
        self.settlements.drain(..).for_each(|settle| settle(growth));
    }
}

impl Allowance {
    /// Whether [`Self::check`] needs the stored length of each key that the write changes.
    pub(crate) fn is_tight(&self) -> bool {
        self.0.as_ref().is_some_and(|it| it.room.is_some())
    }

    /// Checks that the changed keys fit, and records the growth. `find` looks up a stored value.
    pub(super) fn check<E>(
        &self,
        resource: &str,
        changed: &ValueStats<'_>,
        mut find: impl FnMut(&str) -> Result<Option<ValueStat>, E>,
    ) -> Result<Result<(), StoreRefusal>, E> {
        let Some(Reservation { room: Some(room), growth: recorded, .. }) = self.0.as_deref() else {
            return Ok(Ok(()));
        };
        let mut growth = 0;
        for (key, after) in changed {
            let size = |it: ValueStat| counted_bytes(resource, key, it.bytes).cast_signed();
            growth += after.map_or(0, size) - find(key)?.map_or(0, size);
        }
        let fits = growth <= room.bytes.cast_signed();
        recorded.store(if fits { growth } else { 0 }, Ordering::Relaxed);
        Ok(fits.then_some(()).ok_or_else(|| StoreRefusal::TooManyBytes {
            resource: resource.to_owned(),
            prefix: room.prefix.clone(),
            reached: STORE_PREFIX_BYTES.with(room.quota as usize).reached(),
        }))
    }
}

impl fmt::Debug for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Allowance").field(&self.0.as_ref().map(|it| &it.room)).finish()
    }
}
