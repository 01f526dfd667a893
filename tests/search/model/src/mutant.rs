//! Mutants: small changes to the protocol. Most of them must break a property, and a few must break
//! none.

/// One change to the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The unchanged protocol.
    None,
    /// A waiting claim that is granted gets a new deadline: a ttl from now.
    PromotionResetsDeadline,
    /// Waiting claims have no deadline.
    WaitersNeverExpire,
    /// The request ids of ended claims are not remembered.
    NoRequestIdRetention,
    /// The request ids of ended claims are remembered for a shorter time than a message can be in
    /// flight.
    MemoryTooShort,
    /// A cancel of an unknown request id succeeds, but the id is not remembered as ended.
    CancelOfUnknownForgotten,
    /// A release ends the resource's current lease, even if the token does not match.
    ReleaseByResource,
    /// Expired claims end one by one. After each one, the resource is granted to the next client.
    ExpireOneByOne,
    /// The token counter is reset when there are no claims.
    TokensRestart,
    /// The response to a retried `Acquire` reports a full ttl, although the deadline has not moved.
    RepeatedAcquireSaysFullTtl,
    /// The response to a renewal says only that the claim is alive, not whether it is held.
    RenewAnswerWithoutToken,
    /// The log accepts a pulse with a deposed leader's timestamp.
    DeposedPulseAccepted,
    /// A timer of a deposed leader ends a lease.
    RevokeByTimer,
    /// A re-elected leader keeps the clock anchor of its earlier term.
    StaleClockAnchor,
    /// A new leader resets every claim to a full ttl.
    NewLeaderRestartsTtls,
    /// The leader writes a pulse only when a claim's deadline has passed.
    OnlyDuePulses,
    /// A new leader anchors its clock at its election, not at its first applied entry.
    AnchorAtElection,
    /// A leader that was frozen adds the whole pause to lease time, without a cap.
    NoStepCap,
    /// After a long freeze, a leader adds the time above the cap to lease time later, even in its
    /// next term.
    CapCaughtUpLater,
    /// A batch gets its timestamp when it is opened, not when it is closed.
    StampWhenOpened,
    /// Renewals are applied after expired claims have ended.
    RenewalsAfterExpiry,
    /// A deposed leader answers a retried `Acquire` from its own replica.
    DeposedAnswersRetry,
    /// A deposed leader answers renewals without the log.
    DeposedAnswersRenew,
    /// A proposal is answered with the outcome of any entry that was committed at its index.
    ReplyByIndex,
    /// A node cancels a claim because the client's call broke.
    NodeCancelsBrokenCall,
    /// A client measures its lease's validity from the arrival of the response.
    TtlFromReceipt,
    /// A client counts a full ttl from the arrival of a pushed grant event.
    TtlFromPush,
    /// A client measures validity from its latest attempt, even if an earlier one was answered.
    TtlFromLatestAttempt,
    /// A client leaves no margin for clock drift.
    NoDriftMargin,
    /// A client takes a refusal as definite while other attempts are unanswered.
    RefusalTrustedEarly,
    /// A client retries the same id for longer than it is remembered.
    RetriesForever,
    /// A client relies on its lease while its release is in flight.
    UsesLeaseWhileReleasing,
    /// The store does not check tokens.
    UnfencedStore,
    /// The store checks only the token, not the sequence.
    SequenceIgnored,
    /// A read with a token does not raise the mark.
    ReadDoesNotRaise,
    /// The store keeps the mark only in memory.
    MarkNotDurable,
    /// A write is answered before it is durable.
    AnswerBeforeSync,
    /// The voters change in one step, without a joint membership.
    OneStep,
    /// A single voter changes in one step, before the leader has committed an entry of its term
    /// (Ongaro's bug of 2015).
    OneMemberAtOnce,
    /// During joint consensus, only a majority of the new voters is needed.
    NewMajorityOnly,
    /// During joint consensus, only a majority of the old voters is needed.
    OldMajorityOnly,
    /// During joint consensus, a majority of the union of both voter sets is enough.
    MajorityOfUnion,
    /// A membership change begins before the earlier one is committed.
    ChangeTooEarly,
    /// A leader rolls back or retargets a joint change before it is complete.
    JointRolledBack,
    /// Votes and acknowledgements from non-voters are counted.
    RemovedVotersCount,
    /// A node on a stale copy of its disk is accepted.
    StaleCopyAccepted,
    /// Nodes do not compare how far the log of a disk was synced.
    SyncPositionIgnored,
    /// Nodes do not compare the boot history of a disk.
    StartHistoryIgnored,
    /// A node on a stale disk copy can reach a peer that has seen nothing newer. Leasehold cannot
    /// prevent this, so this mutant drops an assumption instead of adding a bug.
    UndetectedStaleCopy,
    /// A node with a wiped disk keeps its id.
    EmptiedKeepsId,
    /// A writer is granted a lease while readers hold the resource.
    WriterJoinsReaders,
    /// A resource has one more slot than its clients requested.
    OneSlotTooMany,
    /// A reader joins other readers although a writer waits.
    ReadersOvertake,
    /// Every release skips the lock-delay, even if the holder's work may not have stopped.
    LossSkipsLockDelay,
    /// The lock-delay applies even if the holder reports that its work has stopped.
    EveryEndHasLockDelay,
    /// Each reader has a token of its own.
    TokenForEachReader,
    /// All slots are fenced under the name of their resource.
    SlotsFencedTogether,
    /// A reader does not present its token to the store.
    ReadersRaiseNoMark,
}

impl Mutant {
    /// Whether a re-elected leader keeps state from its earlier term.
    pub(crate) fn keeps_state_across_terms(self) -> bool {
        matches!(self, Self::StaleClockAnchor | Self::CapCaughtUpLater)
    }

    /// Whether a leader discards the part of a freeze that exceeds `cap_ms`.
    pub(crate) fn drops_above_cap(self) -> bool {
        !matches!(self, Self::NoStepCap | Self::CapCaughtUpLater)
    }

    /// Whether the mutant reads something that the protocol does not read. The key of a state must
    /// then include it.
    pub(crate) fn reads_extra_state(self) -> bool {
        self.keeps_state_across_terms()
            || matches!(
                self,
                Self::TokensRestart
                    | Self::DeposedPulseAccepted
                    | Self::RevokeByTimer
                    | Self::DeposedAnswersRetry
                    | Self::DeposedAnswersRenew
                    | Self::ReplyByIndex
                    | Self::TtlFromLatestAttempt
            )
    }
}
