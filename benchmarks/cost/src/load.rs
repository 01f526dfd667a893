//! The load for measuring end-to-end requests: many clients that send in lock step.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use leasehold_api::duration_from_std;
use leasehold_api::pb::lease::v1::claim::State;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::lease::v1::{self as pb, renew_result};
use leasehold_testkit::{Daemon, Outcome};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

/// The clients share their connections as in `leasehold bench --clients 256`.
const CONNECTIONS: usize = 8;
const CLIENTS_PER_CONNECTION: usize = 32;
/// Long enough that no lease expires during a measurement.
const TTL: Duration = Duration::from_secs(3_600);
/// Generous, because only a failing measurement reaches it.
const WAVE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(crate) enum Transport {
    Unary,
    Session,
}

/// What each client does in a round.
#[derive(Clone, Copy)]
pub(crate) enum Workload {
    Renewals,
    /// An acquire, and then its release.
    Pairs,
}

/// Clients that hold one lease each.
pub(crate) struct Load<'a> {
    node: &'a Daemon,
    connections: Vec<Connection>,
    held: Vec<pb::Lease>,
}

impl<'a> Load<'a> {
    pub(crate) async fn start(node: &'a Daemon, transport: Transport) -> Outcome<Self> {
        let opening = (0..CONNECTIONS).map(|_| Connection::open(node.address, transport));
        let mut load = Self { node, connections: try_join_all(opening).await?, held: Vec::new() };
        load.held = load.send_batch(acquires()).await?;
        Ok(load)
    }

    /// Lets each client do its work once. Returns the number of requests.
    pub(crate) async fn round(&mut self, work: Workload) -> Outcome<usize> {
        match work {
            Workload::Renewals => {
                Ok(self.send_batch(self.held.iter().map(renew).collect()).await?.len())
            }
            Workload::Pairs => {
                let leases = self.send_batch(acquires()).await?;
                self.send_batch(leases.iter().map(release).collect()).await?;
                Ok(2 * leases.len())
            }
        }
    }

    /// Pauses the node, sends one command for each client, and waits for all responses. The tokio
    /// runtime must resume the node when its thread parks.
    async fn send_batch(&mut self, commands: Vec<Command>) -> Outcome<Vec<pb::Lease>> {
        self.node.pause();
        let shares = self.connections.iter_mut().zip(commands.chunks(CLIENTS_PER_CONNECTION));
        let answers = try_join_all(shares.map(|(connection, share)| connection.send(share)));
        Ok(tokio::time::timeout(WAVE_TIMEOUT, answers).await??.concat())
    }
}

enum Connection {
    Unary(LeaseServiceClient<Channel>),
    Session(mpsc::Sender<pb::SessionRequest>, Streaming<pb::SessionResponse>),
}

impl Connection {
    async fn open(address: SocketAddr, transport: Transport) -> Outcome<Self> {
        let mut client = LeaseServiceClient::connect(format!("http://{address}")).await?;
        if let Transport::Unary = transport {
            return Ok(Self::Unary(client));
        }
        let (requests, outgoing) = mpsc::channel(CLIENTS_PER_CONNECTION);
        let mut answers = client.session(ReceiverStream::new(outgoing)).await?.into_inner();
        let _welcome = answers.message().await?;
        Ok(Self::Session(requests, answers))
    }

    /// Sends all commands concurrently. Returns the leases that were granted or renewed.
    async fn send(&mut self, commands: &[Command]) -> Outcome<Vec<pb::Lease>> {
        let mut leases = Vec::new();
        match self {
            Self::Unary(client) => {
                let calls = commands.iter().map(|command| call(client.clone(), command.clone()));
                for answer in try_join_all(calls).await? {
                    leases.extend(lease_in(answer)?);
                }
            }
            Self::Session(requests, answers) => {
                let attempts = 1..=commands.len() as u64;
                for (attempt, command) in attempts.clone().zip(commands.iter().cloned()) {
                    requests.send(pb::SessionRequest { attempt, command: Some(command) }).await?;
                }
                for _ in attempts {
                    let answer = answers.message().await?.and_then(|answer| answer.message);
                    leases.extend(lease_in(answer.ok_or("the session has ended")?)?);
                }
            }
        }
        Ok(leases)
    }
}

/// Makes a unary call, and converts its response into a session message.
async fn call(mut client: LeaseServiceClient<Channel>, command: Command) -> Outcome<Message> {
    Ok(match command {
        Command::Acquire(request) => {
            let pb::AcquireResponse { lease, revision, .. } =
                client.acquire(*request).await?.into_inner();
            let claim = Some(pb::Claim { state: lease.map(Box::new).map(State::Lease) });
            Message::Acquired(pb::SessionAcquired { claim, revision })
        }
        Command::Renew(request) => Message::Renewed(client.renew(request).await?.into_inner()),
        Command::Release(request) => Message::Released(client.release(request).await?.into_inner()),
        other => return Err(format!("the load has no call for {other:?}").into()),
    })
}

/// The lease in a response. Fails on a refusal, because a refusal costs less and would distort the
/// measurement.
fn lease_in(answer: Message) -> Outcome<Option<pb::Lease>> {
    let claim = match &answer {
        Message::Released(released) if released.was_held => return Ok(None),
        Message::Acquired(acquired) => acquired.claim.as_ref(),
        Message::Renewed(renewed) => match renewed.results.first() {
            Some(pb::RenewResult { result: Some(renew_result::Result::Claim(one)) }) => Some(one),
            _ => None,
        },
        _ => None,
    };
    match claim.and_then(|claim| claim.state.clone()) {
        Some(State::Lease(lease)) => Ok(Some(*lease)),
        _ => Err(format!("a request has failed: {answer:?}").into()),
    }
}

/// An acquire for each client, each of a new resource.
fn acquires() -> Vec<Command> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let clients = 0..CONNECTIONS * CLIENTS_PER_CONNECTION;
    clients.map(|_| acquire(NEXT.fetch_add(1, Ordering::Relaxed))).collect()
}

fn acquire(number: u64) -> Command {
    Command::Acquire(Box::new(pb::AcquireRequest {
        resource: format!("cost/{number:08}"),
        holder: "leasehold-cost".to_owned(),
        request_id: u128::from(number).to_be_bytes().to_vec().into(),
        ttl: Some(duration_from_std(TTL)),
        ..Default::default()
    }))
}

fn renew(lease: &pb::Lease) -> Command {
    Command::Renew(pb::RenewRequest {
        tokens: vec![lease.token],
        request_ids: Vec::new(),
        max_commit_delay: None,
    })
}

fn release(lease: &pb::Lease) -> Command {
    let (resource, token) = (lease.resource.clone(), lease.token);
    Command::Release(pb::ReleaseRequest {
        resource,
        token,
        work_stopped: false,
        is_abandoned: false,
    })
}
