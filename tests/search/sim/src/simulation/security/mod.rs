//! Access rules, proofs and secrets in ordinary runs.
//!
//! Every client has a principal. The access file changes every few seconds, and each server reloads
//! it independently. Honest clients keep their permissions, while [`hostile`] clients gain and lose
//! theirs. A [`CallInterceptor`] on the server side passes all bytes of each call to the
//! [`monitor`], which checks:
//!
//! * A1: each message is served if the rules allow it, and denied if they do not. A denied message
//!   has no effect.
//! * A2: the store accepts a token only for its name, and only with the proof of its grant or from
//!   the lease's owner. A shared token allows only reads.
//! * A3: a response contains a secret only if its call has presented the secret, or the request id
//!   of the proven lease.
//! * A4: only the owner of a lease can use its token.
//! * A5: in a healed cluster, watches and waiting claims end soon after their permission is
//!   revoked.
//!
//! Not covered: TLS and the header with the bearer token. Tests with real processes cover those.

mod hostile;
mod messages;
mod monitor;
mod rules;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_access::{BearerHash, Principal, Rules};
use leasehold_host::{CallInfo, Protection};
use leasehold_raft::Change;
use leasehold_types::Source;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::codegen::http::HeaderMap;

use super::event::{EventSender, SimEvent};
use super::network::{Host, Network};
use super::oracles::Violation;
use super::plan::{Mutation, Plan};
use super::process::{self, Pid, true_time};
use super::random;
use super::world::World;
use messages::Method;
use monitor::Monitor;
pub(crate) use rules::STORE_PRINCIPAL;
use rules::{AccessModel, BEARER_TOKEN};

/// The prefix of all resources that hostile clients may be permitted to change.
pub(crate) const CONTESTED: &str = "open/";

/// After this time in a healed cluster, the hostile clients lose all permissions, so that A5 has
/// something to check.
const LOCKOUT_AFTER: Duration = Duration::from_millis(2_500);

pub(crate) fn is_hostile(place: Host) -> bool {
    rules::HOSTILE.iter().any(|(client, _)| place == Host::Client(*client))
}

/// The rules and the monitor of a run. Clones share the monitor.
#[derive(Clone)]
pub(crate) struct SecurityHarness {
    seed: u64,
    mutation: Option<Mutation>,
    reporter: EventSender,
    monitor: Arc<Mutex<Monitor>>,
}

impl SecurityHarness {
    pub(crate) fn new(plan: &Plan, reporter: EventSender) -> Self {
        let mut monitor = Monitor::default();
        let bytes: Option<[u8; 32]> = leasehold_types::from_hex(rules::BEARER_SHA256);
        monitor.track_secret("a key", &bytes.expect("64 hexadecimal digits"));
        let monitor = Arc::new(Mutex::new(monitor));
        Self { seed: plan.seed, mutation: plan.mutation, reporter, monitor }
    }

    /// Fails if the monitor has found a violation.
    pub(crate) fn verdict(&self) -> Result<(), Violation> {
        self.monitor.lock().verdict()
    }

    /// Creates the interceptor for a new call of a client or the store.
    pub(crate) fn interceptor(
        &self,
        from: Host,
        server: Host,
        path: &str,
    ) -> Option<Arc<CallInterceptor>> {
        let client = match from {
            Host::Client(client) => client,
            Host::Store | Host::StoreClone => rules::STORE_CLIENT,
            Host::Node(_) => return None,
        };
        let method = Method::of(path);
        let call = self.monitor.lock().open(client, server, method);
        Some(Arc::new(CallInterceptor { security: self.clone(), call, client, method }))
    }

    /// Parses this version of the rules with the production code. From now on, the monitor checks
    /// the server against this version.
    fn load(&self, server: Host, version: u64) -> Arc<Rules> {
        let model = AccessModel::new(self.seed, version);
        let rules = Rules::read(model.to_string().as_bytes()).expect("valid rules");
        self.reporter
            .emit(SimEvent::Fault(format!("{server:?} has version {version} of the rules")));
        self.monitor.lock().reloaded(server, model);
        Arc::new(rules)
    }

    /// The version of the access file at this moment.
    fn version(&self) -> u64 {
        if self
            .monitor
            .lock()
            .fault_free_since
            .is_some_and(|since| since + LOCKOUT_AFTER < true_time())
        {
            return rules::LOCKOUT;
        }
        let period_ms = random::stream(self.seed, "period of the rules").u128(700..3_000);
        (true_time().as_millis() / period_ms) as u64
    }

    /// Reloads the rules of a server until its process exits.
    async fn reload(self, server: Host, pid: Pid, rules: watch::Sender<Arc<Rules>>) {
        let mut rng = random::stream(self.seed, &format!("reloads of {pid:?}"));
        let mut version = self.version();
        loop {
            process::sleep(Duration::from_millis(rng.u64(200..1_000))).await;
            if version == self.version() || self.monitor.lock().is_over {
                continue;
            }
            version = self.version();
            let new = self.load(server, version);
            if self.mutation != Some(Mutation::ServersKeepOldRules) {
                // Wakes all tasks in a fixed order first, because tokio wakes the receivers of a
                // watch channel in random order.
                process::resume(pid);
                rules.send_replace(new);
            }
        }
    }
}

/// The access rules for a server that is starting.
pub(crate) fn protection(network: &Network, server: Host, pid: Pid) -> Protection {
    let Some(security) = network.security() else { return Protection::default() };
    let (sender, rules) = watch::channel(security.load(server, security.version()));
    process::spawn_in(pid, security.reload(server, pid, sender));
    Protection { rules: Some(rules.into()), ..Protection::default() }
}

/// Passes the bytes that a server reads and sends in one call to the monitor.
pub(crate) struct CallInterceptor {
    security: SecurityHarness,
    call: u64,
    client: u64,
    method: Method,
}

impl CallInterceptor {
    /// The client's identity, as a server's listener would authenticate it.
    pub(crate) fn call_info(&self, source: Source) -> CallInfo {
        let name = rules::principal(self.client);
        let bearer = name.starts_with("bearer:").then(|| BearerHash::of(BEARER_TOKEN));
        CallInfo::without_port(Principal::new(&name).expect("a principal"), bearer, source)
    }

    pub(crate) fn request(&self, data: Bytes) -> Bytes {
        self.security.monitor.lock().request(self.call, self.method.requests(data.clone()));
        data
    }

    pub(crate) fn response(&self, data: &Bytes) {
        self.security.monitor.lock().response(self.call, self.method.replies(data.clone()), data);
    }

    /// Checks the head or the trailers of the response.
    pub(crate) fn headers(&self, headers: &HeaderMap) {
        let (reply, bytes) = messages::failure_in(headers);
        self.security.monitor.lock().response(self.call, reply.into_iter().collect(), &bytes);
    }
}

impl Drop for CallInterceptor {
    fn drop(&mut self) {
        self.security.monitor.lock().close(self.call);
    }
}

impl World {
    /// Switches the rules on and starts the hostile clients, if the plan has them.
    pub(super) fn enable_security(&self) {
        self.network.set_security(self.security.clone());
        if let Some(security) = self.security.clone() {
            let ending = self.progress.is_ending.clone();
            hostile::start(security, self.network.clone(), self.plan.nodes, ending);
        }
    }

    /// Passes an event on to the monitor.
    pub(super) fn notify_monitor(&self, sim_event: &SimEvent) {
        let Some(security) = &self.security else { return };
        let mut monitor = security.monitor.lock();
        match sim_event {
            SimEvent::Applied { change: Change::Batch(batch), .. } => {
                batch.events.iter().for_each(|event| monitor.applied(event));
            }
            // The time bound of A5 applies only if nodes keep all events. A session that has missed
            // events learns the state of its claims only at their next renewal.
            SimEvent::FaultFree { is_fault_free } => {
                monitor.set_fault_free(*is_fault_free && self.plan.keeps_events())
            }
            SimEvent::RoleChanged { node, .. } => {
                let Some(machine) = self.machines.get(node) else { return };
                monitor.track_secret(monitor::DISK_ID, &machine.disk_id.0);
                if let Some(secret) = machine.node.as_ref().and_then(|it| it.identity().secret()) {
                    monitor.track_secret("the cluster's secret", &secret);
                }
            }
            _ => {}
        }
    }

    pub(super) fn count_security(&mut self) {
        let Some(security) = &self.security else { return };
        for (what, count) in &security.monitor.lock().counts {
            self.stats.count_many(what, *count);
        }
    }
}
