//! The replicated state of the cluster: a real [`LeaseState`], stored as its snapshot.
//!
//! Each log entry is applied to a state that is restored from the snapshot, and the result is
//! stored as a snapshot again. Snapshots are small enough to keep millions of them. Each step also
//! tests that a restored state continues like the original one.

use std::sync::{Arc, LazyLock};

use leasehold_core::{Acquire, ApplyResult, Command, LeaseState, Renew, Settings};
use leasehold_types::{
    Caller, FencingToken, Holder, LeaseTime, LeaseTtl, RequestId, ResourceName, WaitLimit,
};

use crate::config::Config;
use crate::state_view::StateView;

static RESOURCE: LazyLock<ResourceName> =
    LazyLock::new(|| ResourceName::new("r").expect("a valid name"));
static HOLDER: LazyLock<Holder> = LazyLock::new(|| Holder::new("").expect("may be empty"));

/// The replicated state after a log entry.
#[derive(Clone, Debug)]
pub(crate) struct Replica(Arc<ReplicaData>);

#[derive(Debug)]
struct ReplicaData {
    snapshot: Vec<u8>,
    view: StateView,
}

/// The result of applying a log entry.
pub(crate) struct Transition {
    pub(crate) lease: Replica,
    pub(crate) applied: ApplyResult,
    /// The names of the core's invariants that are broken.
    pub(crate) broken: Vec<&'static str>,
}

impl Replica {
    pub(crate) fn new(config: &Config) -> Self {
        let settings = Settings {
            claims_max: 100,
            waiters_per_resource_max: 100,
            claims_per_client_max: 0,
            waiters_per_client_max: 0,
            ttl_min: LeaseTtl::from_ms(1_000).expect("a valid ttl"),
            ttl_max: LeaseTtl::from_ms(60_000).expect("a valid ttl"),
            request_id_retention_ms: config.memory_ms,
            request_ids_retained_max: 1_000,
            stamp_interval_ms: 250,
            ..Settings::default()
        };
        Self::of(LeaseState::new(settings).snapshot())
    }

    pub(crate) fn of(snapshot: Vec<u8>) -> Self {
        let view = StateView::read(&snapshot);
        Self(Arc::new(ReplicaData { snapshot, view }))
    }

    pub(crate) fn view(&self) -> &StateView {
        &self.0.view
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0.snapshot
    }

    pub(crate) fn now(&self) -> u64 {
        self.0.view.now
    }

    /// Applies one log entry with [`LeaseState::apply`].
    pub(crate) fn apply(&self, at: u64, commands: &[Command]) -> Transition {
        let restored = LeaseState::restore(&self.0.snapshot);
        let mut state = restored.expect("a state without broken invariants is restored");
        let applied = state.apply(LeaseTime(at), commands);
        let broken = state.broken_invariants();
        Transition { lease: Self::of(state.snapshot()), applied, broken }
    }

    /// Replaces `range` in the snapshot. Only for mutants.
    pub(crate) fn rewritten(&self, range: std::ops::Range<usize>, with: &[u8]) -> Self {
        let mut bytes = self.0.snapshot.clone();
        bytes.splice(range, with.iter().copied());
        Self::of(bytes)
    }
}

pub(crate) fn acquire(request: u8, config: &Config, waits: bool) -> Command {
    let wait_ms = if waits { config.wait_ms } else { 0 };
    Command::Acquire(Acquire {
        resource: RESOURCE.clone(),
        holder: HOLDER.clone(),
        request: id(request),
        ttl: LeaseTtl::from_ms(config.ttl_ms).expect("the configuration has a ttl within bounds"),
        wait: WaitLimit::from_ms(wait_ms).expect("the configuration has a wait within bounds"),
        caller: Caller::NODE,
        predecessor: None,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    })
}

pub(crate) fn renew_token(token: u64) -> Command {
    Command::Renew(Renew {
        tokens: vec![self::token(token)],
        requests: Vec::new(),
        caller: Caller::NODE,
    })
}

pub(crate) fn renew_requests(requests: impl Iterator<Item = u8>) -> Command {
    Command::Renew(Renew {
        tokens: Vec::new(),
        requests: requests.map(id).collect(),
        caller: Caller::NODE,
    })
}

pub(crate) fn release(token: u64) -> Command {
    Command::Release {
        resource: RESOURCE.clone(),
        token: self::token(token),
        caller: None,
        work_stopped: false,
        is_abandoned: false,
    }
}

pub(crate) fn cancel(request: u8) -> Command {
    Command::Cancel {
        request: id(request),
        caller: Caller::NODE,
        work_stopped: false,
        connection: Default::default(),
        is_abandoned: false,
    }
}

pub(crate) fn token(value: u64) -> FencingToken {
    FencingToken::new(value).expect("tokens of the model come from grants")
}

fn id(request: u8) -> RequestId {
    RequestId::from_bytes(std::array::from_fn(|at| if at == 0 { request } else { 1 }))
}
