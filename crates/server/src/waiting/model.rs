//! A model test with random waiting calls and random cluster outages. No claim may expire if its
//! renewals succeed, and no call may be forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_types::{Caller, LeaseTtl, RequestId};
use proptest::prelude::*;
use tokio::time::Instant;

use super::schedule::Schedule;

const TIMEOUT: Duration = Duration::from_secs(4);
/// The longest ttl in this test.
const TTL_MAX_MS: u64 = 30_000;

#[derive(Clone, Debug)]
enum Step {
    /// A new call of this client waits for its claim. If the claim is new, `spent_percent` of its
    /// ttl has already elapsed.
    Call { client: u8, ttl_ms: u64, spent_percent: u32 },
    /// One of the calls ends.
    Leave(prop::sample::Index),
    /// Time passes. Renewals succeed if `is_up`, and fail otherwise.
    Pass { time: Duration, is_up: bool },
}

fn step() -> impl Strategy<Value = Step> {
    let time = prop_oneof![0..100_u64, 100..5_000_u64, 5_000..100_000_u64];
    prop_oneof![
        4 => (0..6_u8, 1_000..=TTL_MAX_MS, 0..100_u32)
            .prop_map(|(client, ttl_ms, spent_percent)| {
                Step::Call { client, ttl_ms, spent_percent }
            }),
        2 => any::<prop::sample::Index>().prop_map(Step::Leave),
        4 => (time, prop::bool::weighted(0.7))
            .prop_map(|(time, is_up)| Step::Pass { time: Duration::from_millis(time), is_up }),
    ]
}

fn caller_of(request: RequestId) -> Caller {
    Caller::principal(u64::from(request.as_bytes()[15] % 2))
}

/// A claim in the cluster, and the calls that wait for it on this node.
struct Claim {
    ttl: Duration,
    deadline: Instant,
    /// When this node last confirmed that the claim was alive. `None` if the schedule may have
    /// dropped the claim since then.
    renewed: Option<Instant>,
    has_failed: bool,
    calls: BTreeSet<u32>,
}

struct Model {
    now: Instant,
    schedule: Schedule<u32>,
    claims: BTreeMap<RequestId, Claim>,
    /// The newest request id of each client. A client takes a new one when its claim has ended.
    ids: BTreeMap<u8, RequestId>,
    claims_made: u128,
    calls: u32,
}

impl Model {
    fn new() -> Self {
        let (schedule, claims) = (Schedule::new(TIMEOUT), BTreeMap::new());
        let ids = BTreeMap::new();
        Self { now: Instant::now(), schedule, claims, ids, claims_made: 0, calls: 0 }
    }

    fn call(&mut self, client: u8, ttl_ms: u64, spent_percent: u32) {
        let known = self.ids.get(&client).filter(|id| self.claims.contains_key(id)).copied();
        let request = known.unwrap_or_else(|| {
            self.claims_made += 1;
            RequestId::from_bytes(self.claims_made.to_be_bytes())
        });
        self.ids.insert(client, request);
        let now = self.now;
        let ttl = Duration::from_millis(ttl_ms);
        let deadline = now + ttl - ttl * spent_percent / 100;
        let calls = BTreeSet::new();
        let new = Claim { ttl, deadline, renewed: Some(now), has_failed: false, calls };
        let claim = self.claims.entry(request).or_insert(new);
        self.calls += 1;
        claim.calls.insert(self.calls);
        let ttl = LeaseTtl::from_ms(claim.ttl.as_millis() as u64).expect("a ttl");
        let valid_for = claim.deadline.saturating_duration_since(now);
        self.schedule.add(now, caller_of(request), request, ttl, valid_for, self.calls);
    }

    fn leave(&mut self, index: &prop::sample::Index) {
        let calls: Vec<_> = self.claims.values().flat_map(|claim| &claim.calls).copied().collect();
        if !calls.is_empty() {
            let gone = index.get(&calls);
            for claim in self.claims.values_mut().filter(|claim| claim.calls.contains(gone)) {
                claim.calls.remove(gone);
                claim.renewed = claim.renewed.filter(|_| !claim.calls.is_empty());
            }
        }
    }

    fn pass(&mut self, time: Duration, is_up: bool) -> Result<(), TestCaseError> {
        let end = self.now + time;
        while let Some(due) = self.schedule.next_due().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            let wanted: BTreeSet<u32> =
                self.claims.values().flat_map(|claim| &claim.calls).copied().collect();
            let due = self.schedule.take_due(self.now, 2, |call| wanted.contains(call));
            for (caller, requests) in due {
                for request in requests {
                    prop_assert_eq!(caller, caller_of(request));
                    self.renew(request, is_up)?;
                }
            }
        }
        self.now = end;
        self.claims.retain(|_, claim| !claim.calls.is_empty() || claim.deadline >= end);
        for claim in self.claims.values().filter(|claim| !claim.calls.is_empty()) {
            prop_assert!(claim.deadline >= end || claim.has_failed, "a claim expired in its queue");
        }
        Ok(())
    }

    fn renew(&mut self, request: RequestId, is_up: bool) -> Result<(), TestCaseError> {
        let (now, claim) = (self.now, self.claims.get_mut(&request).expect("a call named it"));
        prop_assert!(!claim.calls.is_empty(), "no call waits for this claim");
        let ended = if !is_up {
            claim.has_failed = true;
            let ended = self.schedule.on_renewal_failed(now, request);
            if let Some(renewed) = claim.renewed {
                let is_late = now - renewed >= claim.ttl.max(TIMEOUT);
                prop_assert_eq!(!ended.is_empty(), is_late, "{:?} after a renewal", now - renewed);
            }
            ended
        } else if claim.deadline < now {
            prop_assert!(claim.has_failed, "a claim expired in its queue");
            self.schedule.remove(request)
        } else {
            (claim.renewed, claim.deadline, claim.has_failed) = (Some(now), now + claim.ttl, false);
            self.schedule.on_renewed(now, request);
            return Ok(());
        };
        if !ended.is_empty() {
            let calls = self.claims.remove(&request).map(|claim| claim.calls).unwrap_or_default();
            prop_assert_eq!(ended.into_iter().collect::<BTreeSet<_>>(), calls);
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_waiting_claim_stays_alive_while_its_call_is_open_and_renewals_succeed(
        steps in proptest::collection::vec(step(), 1..60),
    ) {
        let mut model = Model::new();
        for step in steps {
            match step {
                Step::Call { client, ttl_ms, spent_percent } => {
                    model.call(client, ttl_ms, spent_percent);
                }
                Step::Leave(index) => model.leave(&index),
                Step::Pass { time, is_up } => model.pass(time, is_up)?,
            }
        }
        model.claims.values_mut().for_each(|claim| claim.calls.clear());
        model.pass(Duration::from_millis(TTL_MAX_MS), true)?;
        prop_assert_eq!(model.schedule.next_due(), None, "claims without a call are kept");
    }
}
