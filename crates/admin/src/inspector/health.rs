//! Collects the measurements of all servers, and measures their clocks.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold_api::pb::admin::v1::{DiagnoseRequest, DiagnoseResponse};
use leasehold_api::pb::lease::v1::StatusResponse;
use leasehold_client::{StoreClient, StoreConfig};
use serde::Serialize;

use super::findings::{Checks, Finding};
use super::measurements::{Estimate, ServerHealth};
use super::{Asked, Inspector, Target, newest_status, status_of};
use crate::error::Error;
use crate::node::Role;

/// The time between the two measurements of the clocks in [`Inspector::doctor`].
const INTERVAL: Duration = Duration::from_secs(10);
/// How often `doctor` and `health` read each clock. The fastest round trip counts.
const READS_OF_DOCTOR: usize = 20;
const READS_OF_HEALTH: usize = 3;
/// The reads of one clock end after this time, because a link can be slow.
const READING_MAX: Duration = Duration::from_secs(2);
/// A rate is measured over this time at most, so that it shows a change soon.
const SAMPLES_KEPT: Duration = Duration::from_secs(60);

/// The condition of a cluster and its stores.
#[derive(Clone, Debug, Serialize)]
pub struct Health {
    /// Empty if no member answers.
    pub cluster_id: String,
    /// The name that this client has proven. Empty if no server answers.
    pub principal: String,
    /// Whether a node knows a leader with a majority.
    pub has_leader: bool,
    /// How many more voters may fail. An unready one has failed. `None` if the leader is silent.
    pub spare_voters: Option<usize>,
    /// The number of claims in the cluster.
    pub claims: u64,
    /// The nodes by name, then the stores.
    pub servers: Vec<ServerHealth>,
    /// What is wrong, the failures first.
    pub findings: Vec<Finding>,
    /// The refusal, if no server lets this client ask. Then there are no findings.
    #[serde(skip)]
    pub denial: Option<Error>,
}

/// One reading of a server's clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockSample {
    /// `CLOCK_MONOTONIC_RAW` of this machine in the middle of the round trip, and of the server.
    own: Duration,
    remote: Duration,
    round_trip: Duration,
    offset_ms: f64,
    /// `CLOCK_BOOTTIME` of this machine, which also runs while it is suspended.
    taken: Duration,
}

impl Inspector {
    /// Asks each server once. The rates of the clocks are known from the second call on.
    pub async fn health(&self) -> Health {
        let all = self.diagnose_all().await;
        let servers = self.measure(&all, READS_OF_HEALTH).await;
        self.sum_up(&all, servers, |_| {})
    }

    /// Like [`health`](Self::health), but takes ten seconds to compare the clocks. Also commits an
    /// entry through each node, and compares the stores with the cluster.
    pub async fn doctor(&self) -> Health {
        let first = self.diagnose_all().await;
        let servers = self.measure(&first, READS_OF_DOCTOR).await;
        if first.iter().all(|(_, answer)| answer.is_err()) {
            return self.sum_up(&first, servers, |_| {});
        }
        self.admin.progress().report(format!("comparing the clocks for {}s", INTERVAL.as_secs()));
        let stores = first.iter().filter(|(target, answer)| target.is_store && answer.is_ok());
        let stores = join_all(stores.map(async |(Target { address, .. }, _)| {
            let (endpoints, cluster_id) = (vec![address.clone()], String::new());
            let config = StoreConfig { endpoints, cluster_id, ..self.admin.config.clone() };
            (
                address,
                async { StoreClient::with(config)?.status().await }.await.map_err(Error::from),
            )
        }));
        // The stores come first, so that the cluster then knows every token that they have seen.
        let interval = self.admin.config.runtime.sleep(INTERVAL);
        let (stores, diagnosis, ()) = tokio::join!(stores, self.admin.diagnose(), interval);
        let all = self.diagnose_all().await;
        let servers = self.measure(&all, READS_OF_DOCTOR).await;
        self.sum_up(&all, servers, |checks| {
            // Nothing was committed through the nodes of another cluster, which is no outage.
            checks.commits(diagnosis.problem().filter(|_| diagnosis.conflict().is_none()));
            stores.iter().for_each(|(address, status)| checks.store(address, status));
        })
    }

    fn sum_up(
        &self,
        all: &[Asked<DiagnoseResponse>],
        servers: Vec<ServerHealth>,
        more: impl FnOnce(&mut Checks<'_>),
    ) -> Health {
        let answers = || all.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let errors = all.iter().filter_map(|(_, answer)| answer.as_ref().err());
        let mut denials = errors.filter(|error| error.is_denial());
        let denial = denials.next().filter(|_| answers().next().is_none()).cloned();
        let certificates = (self.read_dates)(&self.admin.config.connector.certificates());
        let mut checks = Checks::run(&self.admin.config, &certificates, all, &servers);
        more(&mut checks);
        let (findings, newest) = (checks.findings(), newest_status(all));
        let leaders = all.iter().filter_map(status_of).filter(|it| it.leader_id == it.node_id);
        let spare = |leader: &StatusResponse| {
            let voters = || leader.members.iter().filter(|member| member.is_voter);
            let others = voters().filter(|it| leader.round_trips_us.contains_key(&it.node_id));
            let is_unready = |id| {
                answers().any(|it| {
                    !it.unready.is_empty() && it.node.iter().any(|node| node.node_id == id)
                })
            };
            others.filter(|it| !is_unready(it.node_id)).count().saturating_sub(voters().count() / 2)
        };
        Health {
            cluster_id: newest.map(|it| it.cluster_id.clone()).unwrap_or_default(),
            principal: answers().next().map(|it| it.principal.clone()).unwrap_or_default(),
            has_leader: all.iter().filter_map(status_of).any(|it| it.leader_id != 0),
            spare_voters: leaders.max_by_key(|leader| leader.term).map(spare),
            claims: newest.map_or(0, |it| it.claims),
            findings: if denial.is_some() { Vec::new() } else { findings },
            servers,
            denial,
        }
    }

    async fn measure(&self, all: &[Asked<DiagnoseResponse>], reads: usize) -> Vec<ServerHealth> {
        let measure = async |(target, answer): &Asked<DiagnoseResponse>| {
            let (name, address) = (target.name.clone(), target.address.clone());
            let kind = if target.is_store { "store" } else { "node" };
            let named = ServerHealth { name, address, kind, ..Default::default() };
            let answer = match answer {
                Ok(answer) => answer,
                Err(why) => return ServerHealth { error: Some(why.to_string()), ..named },
            };
            let (node, ends) = (answer.node.as_ref(), answer.certificates.iter());
            let sample = self.read_clock(&target.address, reads).await;
            let uptime = Duration::from_millis(answer.uptime_ms);
            ServerHealth {
                role: node.map_or_else(|| kind.to_owned(), |node| Role(node.role()).to_string()),
                version: Some(answer.version.clone()),
                term: node.map(|node| node.term),
                unready: Some(answer.unready.clone()).filter(|why| !why.is_empty()),
                // The percentile is slow to show a disk that has just become slow, or that hangs.
                sync_p99_us: Some(answer.sync_p99_us.max(node.map_or(0, |node| node.sync_us))),
                pause_p99_us: Some(answer.pause_p99_us),
                round_trip_us: node.and_then(|node| node.round_trips_us.values().copied().max()),
                disk_free_bytes: answer.disk_free_bytes,
                uptime_ms: Some(answer.uptime_ms),
                certificate_left_ms: ends.map(|it| it.end_ms as i64 - answer.time_ms as i64).min(),
                clock_rate_ppm: sample.and_then(|it| self.clock_rate(&target.address, it, uptime)),
                clock_offset_ms: sample.map(|it| Estimate {
                    value: it.offset_ms,
                    uncertainty: it.round_trip.as_secs_f64() * 1e3 / 2.0 + 1.0,
                }),
                ..named
            }
        };
        join_all(all.iter().map(measure)).await
    }

    /// The reading with the fastest round trip (Cristian, "Probabilistic clock synchronization").
    async fn read_clock(&self, address: &str, reads: usize) -> Option<ClockSample> {
        let (clock, mut service) = (&self.admin.config.clock, self.service(address).ok()?);
        let mut samples = Vec::new();
        let read = async {
            for _ in 0..reads {
                let sent = clock.read();
                let request = DiagnoseRequest { only_clocks: true };
                let Ok(answer) = service.diagnose(request).await else { return };
                let round_trip = clock.read().raw.saturating_sub(sent.raw);
                let middle_ms =
                    clock.time_of_day_ms() as f64 - round_trip.as_secs_f64() * 1e3 / 2.0;
                samples.push(ClockSample {
                    own: sent.raw + round_trip / 2,
                    remote: Duration::from_nanos(answer.get_ref().clock_raw_ns),
                    round_trip,
                    offset_ms: answer.get_ref().time_ms as f64 - middle_ms,
                    taken: sent.boot,
                });
            }
        };
        self.admin.config.runtime.timeout(READING_MAX, read).await;
        samples.into_iter().min_by_key(|sample| sample.round_trip)
    }

    /// Compares a new reading with the oldest one since the start of the server.
    fn clock_rate(&self, address: &str, new: ClockSample, uptime: Duration) -> Option<Estimate> {
        let mut connections = self.connections.lock();
        let samples = &mut connections.get_mut(address)?.clock;
        samples.retain(|old| new.taken.saturating_sub(old.taken) < SAMPLES_KEPT.min(uptime));
        let old = samples.front().copied();
        samples.push_back(new);
        let old = old.filter(|old| new.own > old.own + Duration::from_secs(1))?;
        let own = (new.own - old.own).as_secs_f64();
        let remote = new.remote.as_secs_f64() - old.remote.as_secs_f64();
        let round_trips = (old.round_trip + new.round_trip).as_secs_f64() / 2.0;
        Some(Estimate { value: (remote / own - 1.0) * 1e6, uncertainty: round_trips / own * 1e6 })
    }
}
