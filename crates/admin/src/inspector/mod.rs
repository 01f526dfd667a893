//! [`Inspector`]: asks every node and store what it has seen, and joins the answers.
//!
//! `health` collects the measurements, `findings` compares them with their limits, and `history`
//! tells what has happened to leases. Nothing here needs a leader.

pub(crate) mod findings;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod measurements;

use std::collections::{BTreeMap, HashMap, VecDeque};

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use leasehold_api::pb::admin::v1::diagnostics_service_client::DiagnosticsServiceClient;
use leasehold_api::pb::admin::v1::{Certificate, DiagnoseRequest, DiagnoseResponse};
use leasehold_api::pb::lease::v1::{NodeRole, StatusResponse};
use leasehold_net::{CertificatesInUse, Channel};
use parking_lot::Mutex;
use tonic::{Code, Response, Status};

use crate::error::Error;
use crate::handle::{Admin, bare};
use crate::node::straggler_wait;
use crate::unreachable::silence;
use health::ClockSample;

/// A connection is replaced after this many rounds without an answer. A slow one needs a few rounds
/// to open, and a dead one would never end by itself.
const SILENT_ROUNDS_MAX: u32 = 10;
/// A round trip counts as the fastest one of this many rounds, so that a busy moment is no finding.
const ROUND_TRIPS_KEPT: usize = 5;
/// A history with the longest names and notes has about 5 MB.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

type Service = DiagnosticsServiceClient<Channel>;
type ReadDates = fn(&CertificatesInUse) -> Vec<Certificate>;

/// Shows the health and the history of a cluster and its stores. It keeps its connections, so it
/// can be asked again and again. Use it inside a tokio runtime.
#[derive(Debug)]
pub struct Inspector {
    admin: Admin,
    stores: Vec<String>,
    read_dates: ReadDates,
    /// By their addresses.
    connections: Mutex<BTreeMap<String, Connection>>,
    /// The servers of the last round.
    known: Mutex<Vec<Target>>,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    silent_rounds: u32,
    /// The readings of the server's clock in the last minute, oldest first.
    clock: VecDeque<ClockSample>,
    /// A node's round trips to the other members in its last answers.
    round_trips: VecDeque<HashMap<u64, u64>>,
}

/// A server that is asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Target {
    address: String,
    /// The name of a node, if it is known. Otherwise the address.
    name: String,
    is_store: bool,
    /// That of a node, if it is known.
    cluster_id: String,
}

impl Target {
    /// The error if the other kind of server answers.
    fn wrong_kind(&self) -> Error {
        if self.is_store {
            Error::NoAnswer("a lease node, not a store".into())
        } else {
            Error::WrongService
        }
    }
}

/// A server with its answer.
type Asked<T> = (Target, Result<T, Error>);

fn status_of(asked: &Asked<DiagnoseResponse>) -> Option<&StatusResponse> {
    asked.1.as_ref().ok()?.node.as_ref()
}

/// The status with the newest list of members. That of a removed node is out of date.
fn newest_status(all: &[Asked<DiagnoseResponse>]) -> Option<&StatusResponse> {
    let members = all.iter().filter_map(status_of).filter(|it| it.role() != NodeRole::Removed);
    members.max_by_key(|status| (status.term, status.applied_index))
}

impl Admin {
    /// An inspector for the cluster at the endpoints, and for the stores at these addresses.
    ///
    /// `read_dates` parses this client's certificates. It is an argument, so that the Python
    /// package builds no X.509 parser.
    pub fn inspector(&self, stores: &[String], read_dates: ReadDates) -> Inspector {
        let (connections, known) = Default::default();
        Inspector { admin: self.clone(), stores: stores.to_vec(), read_dates, connections, known }
    }
}

impl Inspector {
    fn service(&self, address: &str) -> Result<Service, Error> {
        let mut connections = self.connections.lock();
        connections.retain(|_, connection| connection.silent_rounds < SILENT_ROUNDS_MAX);
        if !connections.contains_key(address) {
            let (channel, (clock, round_trips)) =
                (self.admin.channel(address)?, Default::default());
            let new = Connection { channel, silent_rounds: 0, clock, round_trips };
            connections.insert(address.to_owned(), new);
        }
        let service = Service::new(connections[address].channel.clone());
        Ok(service.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn answer_of<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, Error> {
        answer.map(Response::into_inner).map_err(|status| match status.code() {
            Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument => status.into(),
            Code::Unimplemented => {
                Error::NoAnswer("not a port for clients, or an old version".into())
            }
            _ => self.admin.explain(&status),
        })
    }

    /// Asks all servers at once. Waits up to the request timeout, but only briefly for the others
    /// once a node has answered, or with `has_answer`.
    async fn ask_all<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        targets: Vec<Target>,
        has_answer: bool,
        call: impl Fn(Service) -> F,
    ) -> Vec<Asked<T>> {
        let ask = async |at: usize| {
            let service = self.service(&targets[at].address);
            (at, async { self.answer_of(call(service?).await) }.await)
        };
        let mut open: FuturesUnordered<_> = (0..targets.len()).map(ask).collect();
        let mut answers: Vec<_> = targets.iter().map(|it| Err(silence(&it.address))).collect();
        let (began, timeout) = (self.admin.now(), self.admin.timeout());
        let mut limit = if has_answer { straggler_wait(timeout / 10) } else { timeout };
        let runtime = &self.admin.config.runtime;
        while let Some(Some((at, answer))) = runtime.timeout_at(began + limit, open.next()).await {
            if answer.is_ok() && !targets[at].is_store {
                let measured = self.admin.now() - began;
                limit = timeout.min(measured + straggler_wait(measured));
            }
            answers[at] = answer;
        }
        drop(open);
        for (target, answer) in targets.iter().zip(&answers) {
            if let Some(connection) = self.connections.lock().get_mut(&target.address) {
                connection.silent_rounds =
                    answer.as_ref().map_or(connection.silent_rounds + 1, |_| 0);
            }
        }
        targets.into_iter().zip(answers).collect()
    }

    fn smooth_round_trips(&self, (target, answer): &mut Asked<DiagnoseResponse>) -> Option<()> {
        let newest = &mut answer.as_mut().ok()?.node.as_mut()?.round_trips_us;
        let mut connections = self.connections.lock();
        let kept = &mut connections.get_mut(&target.address)?.round_trips;
        kept.push_front(newest.clone());
        kept.truncate(ROUND_TRIPS_KEPT);
        for (member, took) in newest {
            *took = *kept.iter().filter_map(|round| round.get(member)).min()?;
        }
        Some(())
    }

    /// Asks the endpoints and the stores. Then asks each member that has not answered, at the
    /// address that it announces. Each node is in the result once.
    async fn diagnose_all(&self) -> Vec<Asked<DiagnoseResponse>> {
        let diagnose = async |mut to: Service| to.diagnose(DiagnoseRequest::default()).await;
        let target = |address: String, is_store| Target {
            name: address.clone(),
            address,
            is_store,
            ..Target::default()
        };
        let look_up = async |name: &String| {
            let addresses = self
                .admin
                .config
                .runtime
                .timeout(self.admin.timeout(), self.admin.addresses_of(name));
            addresses.await.unwrap_or_else(|| vec![name.clone()])
        };
        let nodes = join_all(self.admin.config.endpoints.iter().map(look_up)).await.concat();
        let nodes = nodes.iter().map(|address| target(bare(address).to_owned(), false));
        let stores = self.stores.iter().map(|address| target(bare(address).to_owned(), true));
        let mut all = self.ask_all(nodes.chain(stores).collect(), false, diagnose).await;
        let members = newest_status(&all).map(|it| it.members.clone()).unwrap_or_default();
        let has_answered =
            |all: &[_], id| all.iter().filter_map(status_of).any(|it| it.node_id == id);
        let unasked = members.iter().filter(|member| {
            !has_answered(&all, member.node_id)
                && all.iter().all(|(target, _)| target.address != member.client_address)
        });
        let unasked = unasked.map(|member| target(member.client_address.clone(), false)).collect();
        all.extend(self.ask_all(unasked, true, diagnose).await);
        let is_complete = members.iter().all(|member| has_answered(&all, member.node_id));
        let mut seen = Vec::new();
        all.retain_mut(|(target, answer)| {
            let member = members.iter().find(|member| member.client_address == target.address);
            match answer.as_ref().map(|answer| answer.node.as_ref()) {
                Ok(node) if node.is_some() == target.is_store => *answer = Err(target.wrong_kind()),
                Ok(Some(node)) if seen.contains(&node.node_id) => return false,
                Ok(Some(node)) => {
                    seen.push(node.node_id);
                    target.name.clone_from(&node.name);
                    target.cluster_id.clone_from(&node.cluster_id);
                }
                Ok(None) => {}
                // An endpoint can be another address of a silent member, which is named anyway.
                Err(_) if !target.is_store && member.is_none() => return is_complete,
                _ => target.name = member.map_or(&target.name, |member| &member.name).clone(),
            }
            true
        });
        all.iter_mut().for_each(|asked| _ = self.smooth_round_trips(asked));
        all.sort_by(|a, b| (a.0.is_store, &a.0.name).cmp(&(b.0.is_store, &b.0.name)));
        *self.known.lock() = all.iter().map(|(target, _)| target.clone()).collect();
        all
    }
}
