//! A claim and its phases: waiting, held and in lock-delay.

use alloc::boxed::Box;

use leasehold_types::{
    Caller, ClaimOptions, ConnectionTag, EndReason, FencingToken, Holder, LeaseKind, LeaseTime,
    LeaseTtl, Note, RequestId, ResourceName, Revision, WaitLimit,
};

/// One client's request for a resource, from the moment it is accepted until it ends, or until its
/// lock-delay ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) resource: ResourceName,
    pub(crate) holder: Holder,
    pub(crate) request: RequestId,
    /// The owner. The claim counts against the owner's limits, and only the owner may use the
    /// token.
    pub(crate) caller: Caller,
    /// The client's connection. After the claim ends, its remembered request id counts against this
    /// connection.
    pub(crate) connection: ConnectionTag,
    /// The revision at which the claim entered its phase. It is unique. So it orders a queue by
    /// arrival, and the leases of a resource by grant.
    pub(crate) age: Revision,
    /// The requested ttl. If an `Acquire` repeats the request id with another ttl, it is refused.
    pub(crate) ttl_requested: LeaseTtl,
    /// The effective ttl of the lease, within the cluster's limits.
    pub(crate) ttl: LeaseTtl,
    pub(crate) deadline: LeaseTime,
    /// `None` for an exclusive claim without lock-delay and note, as most claims are.
    pub(crate) extra: Option<Box<Extra>>,
    pub(crate) phase: Phase,
}

/// Optional fields of a claim, boxed to keep the common case small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extra {
    pub(crate) terms: ClaimOptions,
    /// The number of the slot that the claim holds.
    pub(crate) slot: Option<u32>,
    /// The largest sequence number of the claim's `SetNote` commands.
    pub(crate) note_sequence: u64,
}

impl Extra {
    #[inline(always)]
    pub(crate) fn boxed_if_needed(
        terms: &ClaimOptions,
        slot: Option<u32>,
        note_sequence: u64,
    ) -> Option<Box<Self>> {
        let is_needed = !terms.is_default() || note_sequence > 0;
        is_needed.then(|| Box::new(Self { terms: terms.clone(), slot, note_sequence }))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The claim waits in its resource's queue.
    Waiting {
        /// Lease time at which the claim joined the queue.
        since: LeaseTime,
        /// The requested wait, from `since`.
        wait: WaitLimit,
        /// The revision of the client's last `Acquire` or renewal.
        last_contact: Revision,
        /// Whether the connection of that request has ended. Grants skip such a claim.
        is_disconnected: bool,
    },
    /// A lease.
    Held {
        token: FencingToken,
        /// Lease time of the grant.
        since: LeaseTime,
    },
    /// The lease has ended, and its client cannot use it any more. The resource or slot cannot be
    /// granted yet.
    InLockDelay {
        /// The token of the ended lease. An operator uses it to end the lock-delay early.
        token: FencingToken,
        /// Lease time at which the lock-delay ends.
        until: LeaseTime,
    },
}

impl Claim {
    pub(crate) fn current_ttl(&self) -> LeaseTtl {
        match self.phase {
            Phase::Waiting { .. } => self.ttl.min(LeaseTtl::WAITING_MAX),
            Phase::Held { .. } | Phase::InLockDelay { .. } => self.ttl,
        }
    }

    /// The deadline that a waiting claim gets with a grant at `now`: a full ttl after its last
    /// renewal. A claim that has missed a renewal keeps its deadline, because its client may be
    /// dead.
    pub(crate) fn deadline_after_grant(&self, now: LeaseTime) -> LeaseTime {
        let waiting_ms = self.current_ttl().as_ms();
        let is_fresh = self.deadline.since_ms(now) + LeaseTtl::RENEWAL_AGE_MAX_MS >= waiting_ms;
        self.deadline.plus_ms(if is_fresh { self.ttl.as_ms() - waiting_ms } else { 0 })
    }

    /// Lease time at which the claim expires: its deadline, or the end of its wait if that comes
    /// first.
    pub(crate) fn due(&self) -> LeaseTime {
        match self.phase {
            Phase::Waiting { since, wait, .. } => since.plus_ms(wait.as_ms()).min(self.deadline),
            Phase::Held { .. } => self.deadline,
            Phase::InLockDelay { until, .. } => until,
        }
    }

    /// The reason why the claim ends at its due time. If the wait times out exactly at the
    /// deadline, the timeout takes precedence.
    pub(crate) fn expiry_reason(&self) -> EndReason {
        match self.phase {
            Phase::Waiting { since, wait, .. } if since.plus_ms(wait.as_ms()) <= self.deadline => {
                EndReason::WaitOver
            }
            _ => EndReason::Expired,
        }
    }

    pub(crate) fn token(&self) -> Option<FencingToken> {
        match self.phase {
            Phase::Waiting { .. } | Phase::InLockDelay { .. } => None,
            Phase::Held { token, .. } => Some(token),
        }
    }

    /// How long the claim has been in the queue. `None` if it does not wait.
    pub(crate) fn waited_ms(&self, now: LeaseTime) -> Option<u64> {
        if let Phase::Waiting { since, .. } = self.phase { Some(now.since_ms(since)) } else { None }
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        matches!(self.phase, Phase::Waiting { is_disconnected: true, .. })
    }

    pub(crate) fn is_in_lock_delay(&self) -> bool {
        matches!(self.phase, Phase::InLockDelay { .. })
    }

    pub(crate) fn lock_delay_token(&self) -> Option<FencingToken> {
        if let Phase::InLockDelay { token, .. } = self.phase { Some(token) } else { None }
    }

    pub(crate) fn kind(&self) -> LeaseKind {
        self.extra.as_ref().map_or(LeaseKind::Exclusive, |extra| extra.terms.kind)
    }

    pub(crate) fn slot(&self) -> Option<u32> {
        self.extra.as_ref()?.slot
    }

    /// The lock-delay that begins if the claim ends at `now`. Only a lease has one.
    #[inline(always)]
    pub(crate) fn lock_delay_ms(&self, now: LeaseTime) -> u64 {
        let (Phase::Held { since, .. }, Some(extra)) = (self.phase, &self.extra) else { return 0 };
        extra.terms.lock_delay_ms(now.since_ms(since))
    }

    pub(crate) fn longest_lock_delay_ms(&self) -> u64 {
        self.extra.as_ref().map_or(0, |extra| extra.terms.lock_delay_ms(0))
    }

    pub(crate) fn note(&self) -> Note {
        self.extra.as_ref().map_or_else(Note::default, |extra| extra.terms.note.clone())
    }

    pub(crate) fn note_sequence(&self) -> u64 {
        self.extra.as_ref().map_or(0, |extra| extra.note_sequence)
    }

    pub(crate) fn terms(&self) -> ClaimOptions {
        self.extra.as_ref().map_or_else(ClaimOptions::default, |extra| extra.terms.clone())
    }

    /// Returns a copy of the claim with a new note.
    pub(crate) fn with_note(&self, note: Note, sequence: u64) -> Self {
        let extra =
            Extra::boxed_if_needed(&ClaimOptions { note, ..self.terms() }, self.slot(), sequence);
        Self { extra, ..self.clone() }
    }

    /// The bytes that the claim counts towards `claim_bytes_max`.
    #[inline(always)]
    pub(crate) fn bytes(&self) -> u64 {
        let terms = self.extra.as_ref().map(|extra| &extra.terms);
        variable_bytes(
            &self.resource,
            &self.holder,
            terms,
            matches!(self.phase, Phase::Waiting { .. }),
        )
    }
}

/// The bytes of a claim beyond its fixed size: its strings, its [`Extra`] if it has options
/// (`terms`), and its entry in the resource's queue or holder table. The result has a minimum, so
/// that the byte limit also bounds the memory of many small claims.
#[inline(always)]
pub(crate) fn variable_bytes(
    resource: &ResourceName,
    holder: &Holder,
    terms: Option<&ClaimOptions>,
    waits: bool,
) -> u64 {
    let needs_table =
        |it: &ClaimOptions| it.kind != LeaseKind::Exclusive || it.lock_delay_ms(0) > 0;
    let table = if waits || terms.is_some_and(needs_table) { 256 } else { 0 };
    let extra = terms.map_or(0, |terms| 32 + terms.note.as_str().len());
    (resource.as_str().len() + holder.as_str().len() + extra + table).max(64) as u64
}
