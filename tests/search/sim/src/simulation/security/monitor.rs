//! The oracles A1 to A5.
//!
//! A server authorises a message at some point between reading and answering it. So a response is
//! correct if it matches any version of the rules in that interval.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::lease::v1::{Lease, LeaseKind};
use leasehold_types::{Event, EventKind};

use super::super::network::Host;
use super::super::oracles::Violation;
use super::super::process::true_time;
use super::is_hostile;
use super::messages::{FencedAccess, Method, RequestSummary, ResponseSummary};
use super::rules::{AccessModel, Requirement, principal};

const PERMISSIONS: &str = "A1 each message is authorised by the rules";
const PROOFS: &str = "A2 the store accepts a token only with its proof or from its owner";
const SECRETS: &str = "A3 no response leaks a secret";
const OWNERS: &str = "A4 only the owner can use a token";
const ENDS: &str = "A5 watches and waiting claims end with their permission";

/// The kind of secret that operators may read.
pub(super) const DISK_ID: &str = "the id of a disk";

/// The longest time between the check of a watch's permission and its next message.
const WATCH_SENDS_WITHIN: Duration = Duration::from_millis(20);
/// How soon a healthy cluster must end a watch or a waiting claim after its permission is revoked.
const ENDS_WITHIN: Duration = Duration::from_millis(500);

/// The pattern that the leak check searches for: the last 16 bytes of a secret, or its last 16
/// hexadecimal digits.
type SecretPattern = [u8; 16];

#[derive(Default)]
pub(super) struct Monitor {
    pub(super) cluster_id: String,
    /// The leases that clients have received with a proof, by token.
    pub(super) leases: BTreeMap<u64, Lease>,
    pub(super) counts: BTreeMap<&'static str, u64>,
    /// Whether the hostile clients have ended.
    pub(super) is_over: bool,
    /// The start of the fault-free period. `None` outside it.
    pub(super) fault_free_since: Option<Duration>,
    /// The versions of the rules of each server, and when it loaded them.
    rules: BTreeMap<Host, Vec<(Duration, AccessModel)>>,
    calls: BTreeMap<u64, Call>,
    calls_opened: u64,
    /// Each token with its proofs. It has several if the key was replaced during its lease.
    proofs: BTreeSet<(u64, Bytes)>,
    secrets: Secrets,
    /// The unique strings of denied messages, and of messages that took effect.
    denied: BTreeSet<String>,
    traces: BTreeSet<String>,
    /// For each request id, the principals that have claimed with it, and the resources.
    claimed: BTreeMap<Vec<u8>, Vec<(String, Vec<Requirement>)>>,
    /// The holder names of the waiting claims that were never marked as disconnected.
    waiting: BTreeSet<String>,
    revision: u64,
    violation: Option<Violation>,
}

struct Call {
    is_hostile: bool,
    principal: String,
    server: Host,
    method: Method,
    /// The messages that the server has read, by attempt, and when it read them.
    requests: BTreeMap<u64, (Duration, RequestSummary)>,
    /// The secrets that responses in this call may contain.
    known: BTreeSet<SecretPattern>,
    has_served: bool,
    subscriptions: Vec<Subscription>,
}

/// A watch or a waiting claim, which must end if its permission is revoked.
struct Subscription {
    began: Duration,
    needs: Vec<Requirement>,
    /// The holder of the claim.
    holder: Option<String>,
    withdrawn: Option<Duration>,
}

impl Subscription {
    fn of(request: &RequestSummary) -> Self {
        let holder = request.traces.first().cloned();
        Self { began: true_time(), needs: request.needs.clone(), holder, withdrawn: None }
    }

    fn is_open(&self, waiting: &BTreeSet<String>) -> bool {
        self.holder.as_ref().is_none_or(|holder| waiting.contains(holder))
    }
}

impl Monitor {
    pub(super) fn verdict(&mut self) -> Result<(), Violation> {
        let overdue = self.fault_free_since.and_then(|fault_free_since| {
            let is_overdue = |it: &&Subscription| {
                it.withdrawn.is_some_and(|at| at + ENDS_WITHIN < true_time())
                    && it.began > fault_free_since
                    && it.is_open(&self.waiting)
            };
            self.calls.values().find_map(|call| {
                let Subscription { needs, withdrawn, .. } =
                    call.subscriptions.iter().find(is_overdue)?;
                Some(format!("{} is still open, but lost {needs:?} at {withdrawn:?}", call.name()))
            })
        });
        if let Some(what) = overdue {
            self.fail(ENDS, what);
        }
        self.violation.take().map_or(Ok(()), Err)
    }

    fn fail(&mut self, oracle: &str, what: String) {
        self.violation.get_or_insert(Violation {
            oracle: oracle.to_owned(),
            at: true_time(),
            what,
        });
    }

    fn count(&mut self, what: &'static str, counts: bool) {
        if counts {
            *self.counts.entry(what).or_default() += 1;
        }
    }

    pub(super) fn set_fault_free(&mut self, is_fault_free: bool) {
        self.fault_free_since = is_fault_free.then(true_time);
    }

    pub(super) fn track_secret(&mut self, kind: &'static str, secret: &[u8]) {
        self.secrets.keep(kind, secret);
    }

    pub(super) fn reloaded(&mut self, server: Host, model: AccessModel) {
        let mut withdrawals = Vec::new();
        for call in self.calls.values_mut().filter(|call| call.server == server) {
            for it in &mut call.subscriptions {
                if model.allows(&call.principal, &it.needs) {
                    it.withdrawn = None;
                } else if it.withdrawn.is_none() && it.is_open(&self.waiting) {
                    it.withdrawn = Some(true_time());
                    withdrawals.push(it.holder.is_some());
                }
            }
        }
        for is_claim in withdrawals {
            self.count("permissions revoked during waiting claims", is_claim);
            self.count("permissions revoked during watches", !is_claim);
        }
        self.count("rule changes", self.rules.contains_key(&server));
        self.rules.entry(server).or_default().push((true_time(), model));
    }

    /// The versions of the rules that a server has had since this time, the newest first.
    fn rules_since(&self, server: Host, since: Duration) -> impl Iterator<Item = &AccessModel> {
        let all = &self.rules[&server];
        let first = all.partition_point(|(loaded, _)| *loaded < since).saturating_sub(1);
        all[first..].iter().rev().map(|(_, model)| model)
    }

    pub(super) fn applied(&mut self, event: &Event) {
        if event.revision.0 <= self.revision {
            return;
        }
        self.revision = event.revision.0;
        let holder = event.holder.as_str();
        match event.kind {
            EventKind::Queued { .. } => _ = self.waiting.insert(holder.to_owned()),
            EventKind::Reconnected | EventKind::NoteSet { .. } | EventKind::Revoked { .. } => {}
            EventKind::Granted { .. } | EventKind::Disconnected | EventKind::Ended { .. } => {
                self.waiting.remove(holder);
            }
        }
        self.note_trace(holder, false);
    }

    /// Records that the message with this unique string was denied, or that it took effect. Both
    /// together are a violation, and they can be observed in either order.
    fn note_trace(&mut self, trace: &str, is_denied: bool) {
        if is_denied { &mut self.denied } else { &mut self.traces }.insert(trace.to_owned());
        if self.denied.contains(trace) && self.traces.contains(trace) {
            self.fail(
                PERMISSIONS,
                format!("the message with {trace:?} was denied, and had an effect"),
            );
        }
    }

    pub(super) fn open(&mut self, client: u64, server: Host, method: Method) -> u64 {
        let call = Call {
            is_hostile: is_hostile(Host::Client(client)),
            principal: principal(client),
            server,
            method,
            requests: BTreeMap::new(),
            known: BTreeSet::new(),
            has_served: false,
            subscriptions: Vec::new(),
        };
        self.calls_opened += 1;
        self.calls.insert(self.calls_opened, call);
        self.calls_opened
    }

    pub(super) fn close(&mut self, call: u64) {
        self.calls.remove(&call);
    }

    pub(super) fn request(&mut self, call: u64, requests: Vec<RequestSummary>) {
        let Some(call) = self.calls.get_mut(&call) else { return };
        for request in requests {
            for id in &request.request_ids {
                call.learn(&mut self.secrets, "a request id", id);
            }
            if let ([Requirement::Resource("hold", _)], [id]) =
                (&request.needs[..], &request.request_ids[..])
            {
                let claims = self.claimed.entry(id.to_vec()).or_default();
                claims.push((call.principal.clone(), request.needs.clone()));
            }
            if call.is_hostile && call.method == Method::Acquire {
                call.subscriptions.push(Subscription::of(&request));
            }
            call.requests.insert(request.attempt, (true_time(), request));
        }
    }

    /// Checks the replies in a part of a response, and its raw bytes.
    pub(super) fn response(&mut self, number: u64, replies: Vec<ResponseSummary>, bytes: &[u8]) {
        let Some(mut call) = self.calls.remove(&number) else { return };
        for reply in replies {
            self.observe_leases(&mut call, &reply);
            let asked = if reply.is_pushed { None } else { call.requests.remove(&reply.attempt) };
            let Some((read, request)) = asked else { continue };
            self.check_permissions(&mut call, read, &request, &reply);
            self.check_ownership(&call, &request, &reply);
            self.check_proof(&call, &request, &reply);
            reply.traces.iter().for_each(|trace| self.note_trace(trace, false));
            if call.method == Method::Watch {
                call.requests.insert(0, (read, request));
            }
        }
        let is_foreign = |(needle, kind): &(SecretPattern, &str)| {
            !(call.known.contains(needle) || *kind == DISK_ID && call.method == Method::NodeInfo)
        };
        let leak = self.secrets.found_in(bytes).find(is_foreign);
        if let Some((_, kind)) = leak {
            self.fail(SECRETS, format!("{} got {kind}: {}", call.name(), bytes.escape_ascii()));
        }
        self.calls.insert(number, call);
    }

    /// Remembers the proofs in a reply, and their key.
    fn observe_leases(&mut self, call: &mut Call, reply: &ResponseSummary) {
        if !reply.cluster_id.is_empty() {
            self.cluster_id.clone_from(&reply.cluster_id);
        }
        call.learn(&mut self.secrets, "the key for proofs", &reply.proof_key);
        for lease in reply.leases.iter().filter(|lease| !lease.proof.is_empty()) {
            if !lease
                .request_id
                .last_chunk()
                .is_some_and(|id: &SecretPattern| call.known.contains(id))
            {
                self.fail(SECRETS, format!("{} got a proof without its request id", call.name()));
            }
            call.learn(&mut self.secrets, "a proof", &lease.proof);
            self.proofs.insert((lease.token, lease.proof.clone()));
            self.leases.entry(lease.token).or_insert_with(|| lease.clone());
        }
    }

    fn check_permissions(
        &mut self,
        call: &mut Call,
        read: Duration,
        request: &RequestSummary,
        reply: &ResponseSummary,
    ) {
        let is_watch = call.method == Method::Watch;
        let since = match is_watch && call.has_served {
            true => true_time().saturating_sub(WATCH_SENDS_WITHIN),
            false => read,
        };
        // A server decides whether to show owners when it responds, possibly under newer rules.
        let (mut owners, mut shown) = (Vec::new(), Vec::new());
        for need in &reply.needs {
            match need {
                Requirement::Resource("force", name) => {
                    owners.extend([need.clone(), Requirement::Resource("inspect", name.clone())]);
                }
                _ => shown.push(need.clone()),
            }
        }
        let may_see_owners = self
            .rules_since(call.server, since)
            .any(|model| model.allows(&call.principal, &owners));
        let allows = |model: &AccessModel| {
            let allows = |needs: &[Requirement]| model.allows(&call.principal, needs);
            may_see_owners && allows(&request.needs) && allows(&shown)
        };
        let mut verdicts: Vec<bool> = self.rules_since(call.server, since).map(allows).collect();
        if let ([Requirement::HoldAny], [id]) = (&request.needs[..], &request.request_ids[..]) {
            // `SetNote` needs the permission for its claim, which can be any claim with this
            // request id.
            if reply.reason.is_empty() {
                verdicts = vec![false];
            }
            for (owner, needs) in self.claimed.get(&id[..]).into_iter().flatten() {
                let owns = *owner == call.principal || owner == "anonymous";
                let rules = self.rules_since(call.server, since);
                verdicts.extend(rules.map(|model| owns && model.allows(&call.principal, needs)));
            }
        }
        let is_denied = matches!(&*reply.reason, "NOT_ALLOWED" | "NOT_AUTHENTICATED");
        // Denying an honest client is always a violation.
        if !verdicts.contains(&!is_denied) || is_denied && !call.is_hostile {
            let rules = self.rules_since(call.server, since).map(AccessModel::to_string);
            let rules: String = rules.collect();
            let what = format!("{} sent {request:?} and got {reply:?} under\n{rules}", call.name());
            self.fail(PERMISSIONS, what);
        }
        if !verdicts.contains(&true) {
            request.traces.iter().for_each(|trace| self.note_trace(trace, true));
        }
        self.count("denials", is_denied);
        self.count("denials on open streams", is_denied && call.has_served);
        let is_served = reply.reason.is_empty();
        self.count("hostile messages served", is_served && call.is_hostile);
        let subscribes = if is_watch { !call.has_served } else { reply.is_waiting };
        if is_served && subscribes && verdicts[0] && call.is_hostile && !request.needs.is_empty() {
            call.subscriptions.push(Subscription::of(request));
        }
        call.has_served |= is_served && !request.needs.is_empty();
    }

    fn check_proof(&mut self, call: &Call, request: &RequestSummary, reply: &ResponseSummary) {
        let Some(FencedAccess { resource, token, proof, writes, .. }) = &request.fence else {
            return;
        };
        let lease = self.leases.get(token).filter(|lease| {
            let slot = lease.slot.map(|slot| format!("#{slot}")).unwrap_or_default();
            *resource == format!("{}{slot}", lease.resource)
                && !(*writes && lease.kind() == LeaseKind::Shared)
        });
        let needs_no_proof = lease.is_some_and(|lease| {
            lease.kind() == LeaseKind::Shared
                || [call.principal.as_str(), "anonymous"].contains(&owner_of(lease).as_str())
        });
        let is_proven = lease.is_some() && self.proofs.contains(&(*token, proof.clone()));
        let is_right = match reply.reason.as_str() {
            "" => needs_no_proof || is_proven,
            // The store may refuse a real proof, because it knows only one key.
            "BAD_PROOF" => !needs_no_proof,
            _ => true,
        };
        if !is_right {
            self.fail(PROOFS, format!("{} sent {request:?} and got {reply:?}", call.name()));
        }
        if reply.reason == "BAD_PROOF" || reply.reason == "STALE_TOKEN" {
            self.count("bad proofs refused", !needs_no_proof && !is_proven);
        }
    }

    fn check_ownership(&mut self, call: &Call, request: &RequestSummary, reply: &ResponseSummary) {
        let failure = (!reply.reason.is_empty()).then_some(&reply.reason);
        for (token, reason) in request.tokens.iter().zip(reply.items.iter().chain(failure)) {
            let Some(lease) = self.leases.get(token) else { continue };
            let owner = owner_of(lease);
            let may = owner == call.principal || owner == "anonymous";
            let is_shared = lease.kind() == LeaseKind::Shared;
            let is_right = match reason.as_str() {
                "" => may && !is_shared,
                "NOT_OWNER" => !may || is_shared,
                _ => true,
            };
            if !is_right {
                self.fail(OWNERS, format!("{} got {reason:?} for {token} of {owner}", call.name()));
            }
            self.count("tokens of others refused", reason == "NOT_OWNER");
        }
    }
}

/// The principal that has acquired a lease. Each holder name begins with its client's name, as in
/// `client-3x`.
fn owner_of(lease: &Lease) -> String {
    let client = lease.holder.trim_start_matches("client-").split('x').next();
    client.and_then(|client| client.parse().ok()).map_or_else(|| "anonymous".to_owned(), principal)
}

impl Call {
    fn name(&self) -> String {
        format!("{:?} of {} at {:?}", self.method, self.principal, self.server)
    }

    /// Records a secret that this call's client is entitled to know.
    fn learn(&mut self, secrets: &mut Secrets, kind: &'static str, secret: &[u8]) {
        if secret.last_chunk().is_some_and(|last: &SecretPattern| !self.known.contains(last)) {
            self.known.extend(secrets.keep(kind, secret).into_iter().flatten());
        }
    }
}

/// A set of secrets that can be searched for in bytes.
struct Secrets {
    kinds: BTreeMap<SecretPattern, &'static str>,
    /// A Bloom filter, because a lookup in `kinds` at every byte of every response would be too
    /// slow.
    filter: Vec<bool>,
}

impl Default for Secrets {
    fn default() -> Self {
        Self { kinds: BTreeMap::new(), filter: vec![false; 1 << 16] }
    }
}

impl Secrets {
    /// Adds a secret, and returns its raw and hexadecimal patterns. Returns `None` if it is shorter
    /// than 16 bytes.
    fn keep(&mut self, kind: &'static str, secret: &[u8]) -> Option<[SecretPattern; 2]> {
        let raw: SecretPattern = *secret.last_chunk()?;
        let digits = format!("{:032x}", u128::from_be_bytes(raw));
        let needles: [SecretPattern; 2] = [raw, *digits.as_bytes().last_chunk()?];
        for needle in needles {
            self.filter[Self::bucket(&needle)] = true;
            self.kinds.insert(needle, kind);
        }
        Some(needles)
    }

    fn bucket(needle: &SecretPattern) -> usize {
        ((u128::from_le_bytes(*needle) >> 64) as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) as usize
            >> 48
    }

    fn found_in(&self, bytes: &[u8]) -> impl Iterator<Item = (SecretPattern, &'static str)> {
        let windows = bytes.windows(16).filter_map(|window| SecretPattern::try_from(window).ok());
        let likely = windows.filter(|window| self.filter[Self::bucket(window)]);
        likely.filter_map(|window| Some((window, *self.kinds.get(&window)?)))
    }
}
