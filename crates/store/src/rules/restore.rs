//! The rules of a restore, which uploads a backup in steps.
//!
//! The store is unbound from the first step until the last one. The steps are fenced like writes:
//! the store remembers the id of the newest restore and the sequence of its last step. So it
//! refuses the steps of a replaced restore, and notices a missing step.

use leasehold_types::{ClusterId, FencingToken, StoreRefusal};

use super::entry::BackupEntry;

/// One step of a restore. Each step can be applied again, until the next one is applied.
#[derive(Clone, Debug)]
pub(crate) struct Restore {
    /// A random number, not 0. It becomes the id of the new counter.
    pub(crate) id: u64,
    /// 1 for the first step.
    pub(crate) sequence: u64,
    pub(crate) cluster_id: ClusterId,
    pub(crate) step: RestoreStep,
}

#[derive(Clone, Debug)]
pub(crate) enum RestoreStep {
    /// Unbinds the store. The engine deletes up to [`Restore::DISCARDED_MAX`] rows of an unfinished
    /// restore, and returns their number.
    Begin { previous_id: u64 },
    /// The engine stores the values, and raises each resource's high-water mark to their tokens.
    Part(Vec<BackupEntry>),
    /// Binds the store. `revision` is that of the backup.
    Finish { floor: FencingToken, revision: u64 },
}

/// The progress of the newest restore. The default means that there was none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RestoreProgress {
    pub(crate) id: u64,
    /// The sequence of the last step. 0 once the restore has finished.
    pub(crate) sequence: u64,
}

impl RestoreProgress {
    pub(crate) const fn is_unfinished(self) -> bool {
        self.sequence > 0
    }
}

impl Restore {
    /// How many rows one step deletes. Bounded, so that the step ends within a client's timeout.
    pub(crate) const DISCARDED_MAX: usize = if cfg!(test) { 2 } else { 5_000 };

    /// The progress after this step. `None` for a retry of the last step of a finished restore.
    pub(super) fn admit(
        &self,
        last: RestoreProgress,
        is_empty: bool,
    ) -> Result<Option<RestoreProgress>, StoreRefusal> {
        let (id, sequence) = (self.id, self.sequence);
        let is_own = id == last.id && last.is_unfinished();
        let is_next = is_own && sequence.checked_sub(last.sequence) == Some(1);
        let is_retry = is_own && sequence == last.sequence;
        match self.step {
            RestoreStep::Begin { .. } if !is_empty && !last.is_unfinished() => {
                Err(StoreRefusal::NotEmpty)
            }
            RestoreStep::Begin { previous_id }
                if is_retry || previous_id == last.id && id != last.id =>
            {
                Ok(Some(RestoreProgress { id, sequence }))
            }
            RestoreStep::Part(_) if is_next || is_retry => {
                Ok(Some(RestoreProgress { id, sequence }))
            }
            RestoreStep::Finish { .. } if is_next => Ok(Some(RestoreProgress { id, sequence: 0 })),
            RestoreStep::Finish { .. } if id == last.id && !last.is_unfinished() => Ok(None),
            _ => Err(StoreRefusal::RestoreReplaced),
        }
    }
}
