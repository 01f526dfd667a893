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
    WaitersLiveForEver,
    /// Ended ids are not remembered.
    NoEndedMemory,
    /// Ended ids are remembered for a shorter time than a message can be under way.
    MemoryTooShort,
    /// A cancel of an unknown id is answered, but not remembered.
    CancelOfUnknownForgotten,
    /// A release ends the current lease of the resource, even if the token is another one.
    ReleaseByResource,
    /// Expired claims end one by one. After each one, the resource is granted to the next client.
    ExpireOneByOne,
    /// The token counter starts again when there are no claims.
    TokensRestart,
    /// The answer to a repeated `Acquire` says a whole ttl, although the deadline has not moved.
    RepeatedAcquireSaysFullTtl,
    /// The answer to a renewal says only that the claim is alive, not whether it is held.
    RenewAnswerWithoutToken,
    /// The log accepts a pulse of a replaced leader, with its stamp.
    DeposedPulseAccepted,
    /// A timer of a replaced leader ends a lease.
    RevokeByTimer,
    /// A node that leads again continues from the lease time that it noted in its earlier
    /// leadership.
    OldNoteKept,
    /// A new leader gives every claim a whole ttl again.
    NewLeaderRestartsTtls,
    /// The leader writes a pulse only when a claim is due.
    OnlyDuePulses,
    /// A new leader notes lease time at its election, not at its first applied entry.
    NoteAtElection,
    /// A leader that was frozen counts the whole pause.
    NoStepCap,
    /// A leader that was frozen counts the rest of a long pause later, even in its next leadership.
    CapCaughtUpLater,
    /// A batch is stamped when it is opened.
    StampWhenOpened,
    /// Renewals are applied after expired claims have ended.
    RenewalsAfterExpiry,
    /// A replaced leader answers a repeated `Acquire` from its own replica.
    DeposedAnswersRetry,
    /// A replaced leader answers renewals without the log.
    DeposedAnswersRenew,
    /// A proposal is answered with the outcome of any entry that was committed at its index.
    ReplyByIndex,
    /// A node cancels a claim because the client's call broke.
    NodeCancelsBrokenCall,
    /// A client counts its lease from the arrival of the answer.
    TtlFromReceipt,
    /// A client counts a whole ttl from the arrival of a push.
    PushProves,
    /// A client counts from its latest attempt, even if an earlier one was answered.
    LatestAttemptProves,
    /// A client leaves no margin for clocks with different rates.
    NoDriftMargin,
    /// A client takes a refusal as definite while other attempts are unanswered.
    RefusalBelievedAtOnce,
    /// A client repeats the same id for longer than it is remembered.
    RetriesForEver,
    /// A client relies on its lease while its release is under way.
    BelievesWhileReleasing,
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
    /// One voter changes in one step, in a leadership that has not committed an entry yet (Ongaro's
    /// bug of 2015).
    OneMemberAtOnce,
    /// Within a joint change, only a majority of the new voters is needed.
    NewMajorityOnly,
    /// Within a joint change, only a majority of the old voters is needed.
    OldMajorityOnly,
    /// Within a joint change, a majority of all voters together is enough.
    MajorityOfUnion,
    /// A change of members begins before the earlier one is committed.
    ChangeTooEarly,
    /// A leader takes a joint change back, or gives it another goal, before it is complete.
    JointTakenBack,
    /// Votes and acknowledgements of nodes that are not voters count.
    RemovedCount,
    /// A node on an old copy of its disk is believed.
    CopiesBelieved,
    /// Nodes do not compare how far the log of a disk was synced.
    GroupsIgnored,
    /// Nodes do not compare the list of earlier starts of a disk.
    PastIgnored,
    /// An old copy of a disk can meet a node that never heard of what the copy lacks. The product
    /// cannot prevent this, so this is no bug but a missing assumption.
    CopyBeforeNews,
    /// A node with an emptied disk keeps its id.
    EmptiedKeepsId,
    /// A writer is granted beside readers.
    WriterJoinsReaders,
    /// A resource has one slot more than its clients name.
    OneSlotTooMany,
    /// A reader joins other readers although a writer waits.
    ReadersOvertake,
    /// The release of a lost lease says that the work has stopped.
    LossSkipsLockDelay,
    /// A lock-delay applies although the work has stopped.
    EveryEndHasLockDelay,
    /// Each reader has a token of its own.
    TokenForEachReader,
    /// All slots are fenced under the name of their resource.
    SlotsFencedTogether,
    /// A reader does not present its token to the store.
    ReadersRaiseNoMark,
}

impl Mutant {
    /// Whether a node that leads again remembers its earlier leadership.
    pub(crate) fn leads_again(self) -> bool {
        matches!(self, Self::OldNoteKept | Self::CapCaughtUpLater)
    }

    /// Whether a leader drops the part of a pause that is above the limit.
    pub(crate) fn drops_above_cap(self) -> bool {
        !matches!(self, Self::NoStepCap | Self::CapCaughtUpLater)
    }

    /// Whether the mutant reads something that the protocol does not read. The key of a state must
    /// then include it.
    pub(crate) fn reads_more(self) -> bool {
        self.leads_again()
            || matches!(
                self,
                Self::TokensRestart
                    | Self::DeposedPulseAccepted
                    | Self::RevokeByTimer
                    | Self::DeposedAnswersRetry
                    | Self::DeposedAnswersRenew
                    | Self::ReplyByIndex
                    | Self::LatestAttemptProves
            )
    }
}
