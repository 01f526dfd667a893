//! Types that client and server share: names, tokens, durations, requests, refusals and faults.
//!
//! The constructor of a type checks its bounds, so a value is always valid. If it refuses a value,
//! the [`BadField`] names the field, the value and what is allowed.
//!
//! Reading order: [`BadField`], the names, the numbers, then [`Refusal`] and [`Fault`]. A refusal
//! is a definite rejection. A fault means that no definite response arrived.
//!
//! Out of scope: clocks, wire formats, serde. The crate is `no_std`, so that the state machine can
//! use it.
#![no_std]

extern crate alloc;

mod bad_field;
mod caller;
mod causes;
mod claim;
mod fault;
mod limit_reached;
mod members;
mod metadata;
mod names;
mod numbers;
mod other_refusals;
mod refusal;
mod shell;
mod slot_map;
mod store_requests;
mod table;
mod terms;
mod text;
mod unknown_error;
mod worker_note;

pub use bad_field::{BadField, within};
pub use caller::{Caller, ConnectionTag, Source, team_of};
pub use causes::with_causes;
pub use claim::{Acquire, ClaimAnswer, ClaimState, Event, EventDetails, EventKind, Renew};
pub use fault::Fault;
pub use limit_reached::{LimitReached, share_of};
pub use members::{Address, NodeId};
pub use names::{
    CLUSTER_ID_BYTES_MAX, ClusterId, GrantProof, HIDDEN_NAME, Holder, NOTE_BYTES_MAX, Name, Note,
    PrincipalName, RESOURCE_NAME_BYTES_MAX, RequestId, ResourceName, SEMAPHORE_NAME_BYTES_MAX,
    resource_of_slot, rule_covers, split_slot,
};
pub use numbers::{FencingToken, HoldTime, LeaseTime, LeaseTtl, LockDelay, Revision, WaitLimit};
pub use other_refusals::{
    ANY_RESOURCE, AccessRefusal, MembersRefusal, StoreRefusal, UNBOUND_CAUSE, UNBOUND_REMEDY,
    UNFINISHED_RESTORE_REMEDY, WatchRefusal,
};
pub use refusal::{EndReason, HeldBy, Refusal};
pub use shell::{command_line, shell_word};
pub use slot_map::SlotMap;
pub use store_requests::{
    CheckedMutation, CheckedStoreGet, CheckedStoreList, CheckedWrite, KEY_BYTES_MAX, MUTATIONS_MAX,
    MutationKind, PAGE_BYTES_MAX, VALUE_BYTES_MAX, WRITE_BYTES_MAX, check_prune_prefix,
};
pub use table::{Codes, GrpcStatus, Metadata, MetadataLookup, exit_code};
pub use terms::{ClaimOptions, LeaseInLockDelay, LeaseKind, SlotCount};
pub use text::{check_text, from_hex, trim_input};
pub use unknown_error::UnknownError;
pub use worker_note::{WORKERS_INFIX, WorkerNote, group_of_worker};
