//! Decodes each method's messages into summaries for the monitor.

use bytes::{Buf, Bytes};
use leasehold_api::Failure;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::lease::v1 as lease;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::store::v1 as store;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use super::rules::Requirement;

/// The smallest token that hostile clients forge.
pub(super) const FORGED: u64 = 1 << 63;

/// A method, or a group of methods that need the same permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Acquire,
    Renew,
    Release,
    Cancel,
    /// With one item.
    Batch,
    SetNote,
    Get,
    List,
    Usage,
    Watch,
    History,
    Session,
    ForceRelease,
    Write,
    WriteStream,
    /// With one write.
    WriteBatch,
    StoreGet,
    StoreList,
    Status,
    NodeInfo,
    Poll,
    /// The other calls of a store to its cluster.
    Witness,
    Admin,
}

/// The security-relevant fields of a client's message.
#[derive(Debug, Default)]
pub(super) struct RequestSummary {
    /// The attempt number on a request stream, or 0 for other calls.
    pub(super) attempt: u64,
    pub(super) needs: Vec<Requirement>,
    pub(super) request_ids: Vec<Bytes>,
    /// The leases that the message names by their tokens.
    pub(super) tokens: Vec<u64>,
    pub(super) fence: Option<FencedAccess>,
    /// Unique strings that would show up later if this message took effect: a holder, a key or a
    /// forged token.
    pub(super) traces: Vec<String>,
}

/// A token that is presented to the store.
#[derive(Clone, Debug)]
pub(super) struct FencedAccess {
    pub(super) cluster_id: String,
    pub(super) resource: String,
    pub(super) token: u64,
    pub(super) proof: Bytes,
    pub(super) writes: bool,
}

/// A message of a server, or the error that ends its call.
#[derive(Debug, Default)]
pub(super) struct ResponseSummary {
    pub(super) attempt: u64,
    /// Whether the server has sent the message without a request.
    pub(super) is_pushed: bool,
    /// The reason of a failure. Empty after a success.
    pub(super) reason: String,
    /// The failure reason for each lease in the request. Empty if the lease was renewed or
    /// released.
    pub(super) items: Vec<String>,
    pub(super) cluster_id: String,
    pub(super) leases: Vec<lease::Lease>,
    pub(super) proof_key: Bytes,
    pub(super) is_waiting: bool,
    /// The permissions that a client needs to see the resources in this message.
    pub(super) needs: Vec<Requirement>,
    /// The keys and any forged token in the store's response.
    pub(super) traces: Vec<String>,
}

impl Method {
    /// # Panics
    /// If the method is unknown. Add each new method here, so that the monitor knows which
    /// permission it needs.
    pub(super) fn of(path: &str) -> Self {
        let name = path.rsplit('.').next().and_then(|name| name.split_once('/'));
        match name.unwrap_or_default() {
            ("LeaseService", "Acquire") => Self::Acquire,
            ("LeaseService", "Renew") => Self::Renew,
            ("LeaseService", "Release") => Self::Release,
            ("LeaseService", "Cancel") => Self::Cancel,
            ("LeaseService", "Batch") => Self::Batch,
            ("LeaseService", "SetNote") => Self::SetNote,
            ("LeaseService", "Get") => Self::Get,
            ("LeaseService", "List") => Self::List,
            ("LeaseService", "Watch") => Self::Watch,
            ("LeaseService", "Session") => Self::Session,
            ("StoreAdminService", "Usage") => Self::Usage,
            ("StoreService", "Write") => Self::Write,
            ("StoreService", "WriteStream") => Self::WriteStream,
            ("StoreService", "WriteBatch") => Self::WriteBatch,
            ("StoreService", "Get") => Self::StoreGet,
            ("StoreService", "List") => Self::StoreList,
            // The two requests have the same wire format.
            ("AdminService", "ForceRelease" | "Revoke") => Self::ForceRelease,
            ("AdminService", "NodeInfo") => Self::NodeInfo,
            ("DiagnosticsService", "History") => Self::History,
            ("WitnessService", "Poll") => Self::Poll,
            ("WitnessService", "RotateProofKey") => Self::Admin,
            ("WitnessService", _) => Self::Witness,
            (_, "Status" | "Ping" | "Diagnose") => Self::Status,
            ("AdminService" | "StoreAdminService", _) | (_, "RecordBackup") => Self::Admin,
            _ => panic!("the simulator does not know which permission {path} needs"),
        }
    }

    pub(super) fn requests(self, data: Bytes) -> Vec<RequestSummary> {
        let needs = |need| RequestSummary { needs: vec![need], ..RequestSummary::default() };
        let inspect = |resource| needs(Requirement::Resource("inspect", resource));
        match self {
            Self::Acquire => map_messages(data, |it| command(Command::Acquire(it))),
            Self::Renew => map_messages(data, |it| command(Command::Renew(it))),
            Self::Release => map_messages(data, |it| command(Command::Release(it))),
            Self::Cancel => map_messages(data, |it| command(Command::Cancel(it))),
            Self::Batch => map_messages(data, |mut it: lease::BatchRequest| {
                let acquire = it.acquires.pop().map(|it| Command::Acquire(Box::new(it)));
                acquire.or(it.cancels.pop().map(Command::Cancel)).map(command).unwrap_or_default()
            }),
            Self::SetNote => map_messages(data, |it| command(Command::SetNote(it))),
            Self::Get => map_messages(data, |it: lease::GetRequest| inspect(it.resource)),
            Self::List => {
                map_messages(data, |it: lease::ListRequest| needs(Requirement::Prefix(it.prefix)))
            }
            Self::Usage => {
                map_messages(data, |it: store::UsageRequest| needs(Requirement::Prefix(it.prefix)))
            }
            Self::Watch => map_messages(data, |it: lease::WatchRequest| match it.exact {
                true => inspect(it.prefix),
                false => needs(Requirement::Prefix(it.prefix)),
            }),
            Self::History => map_messages(data, |it: admin::HistoryRequest| match it.exact {
                true => inspect(it.prefix),
                false => needs(Requirement::Prefix(it.prefix)),
            }),
            Self::Session => map_messages(data, |it: lease::SessionRequest| RequestSummary {
                attempt: it.attempt,
                ..it.command.map(command).unwrap_or_default()
            }),
            Self::ForceRelease => map_messages(data, |it: admin::ForceReleaseRequest| {
                needs(Requirement::Resource("force", it.resource))
            }),
            Self::Write => map_messages(data, write),
            Self::WriteBatch => map_messages(data, |mut it: store::WriteBatchRequest| {
                it.writes.pop().map(write).unwrap_or_default()
            }),
            Self::WriteStream => map_messages(data, |it: store::WriteStreamRequest| {
                RequestSummary { attempt: it.attempt, ..it.write.map(write).unwrap_or_default() }
            }),
            Self::StoreGet => map_messages(data, |it: store::GetRequest| {
                read(it.cluster_id, it.resource, it.token, it.proof)
            }),
            Self::StoreList => map_messages(data, |it: store::ListRequest| {
                read(it.cluster_id, it.resource, it.token, it.proof)
            }),
            Self::Status => map_messages(data, |()| needs(Requirement::AnyPermission)),
            Self::Poll | Self::Witness => map_messages(data, |()| needs(Requirement::Store)),
            Self::NodeInfo | Self::Admin => map_messages(data, |()| needs(Requirement::Admin)),
        }
    }

    pub(super) fn replies(self, data: Bytes) -> Vec<ResponseSummary> {
        match self {
            Self::Acquire => map_messages(data, acquired),
            Self::Batch => map_messages(data, batch_item),
            Self::WriteBatch => map_messages(data, |mut it: store::WriteBatchResponse| {
                match it.results.pop().and_then(|item| item.result) {
                    Some(store::write_result::Result::Failed(failure)) => failed(failure.reason),
                    _ => ResponseSummary::default(),
                }
            }),
            Self::Poll => map_messages(data, |it: admin::PollResponse| ResponseSummary {
                proof_key: it.proof_key,
                ..ResponseSummary::default()
            }),
            Self::Renew => map_messages(data, |it| message(Message::Renewed(it))),
            Self::Release => map_messages(data, |it| message(Message::Released(it))),
            Self::List => map_messages(data, |it: lease::ListResponse| {
                response_with_owners(it.resources.into_iter().map(|it| (it.resource, it.principal)))
            }),
            Self::Watch => map_messages(data, |it: lease::WatchResponse| {
                response_with_owners(it.events.into_iter().map(|it| (it.resource, it.principal)))
            }),
            Self::History => map_messages(data, |it: admin::HistoryResponse| {
                response_with_owners(it.claims.into_iter().map(|it| (it.resource, it.principal)))
            }),
            Self::Session => map_messages(data, |it: lease::SessionResponse| ResponseSummary {
                attempt: it.attempt,
                is_pushed: it.attempt == 0,
                ..it.message.map(message).unwrap_or_default()
            }),
            Self::WriteStream => map_messages(data, |it: store::WriteStreamResponse| {
                let reason = match it.result {
                    Some(store::write_stream_response::Result::Failed(failure)) => failure.reason,
                    _ => String::new(),
                };
                ResponseSummary { attempt: it.attempt, reason, ..ResponseSummary::default() }
            }),
            Self::StoreGet => {
                map_messages(data, |it: store::GetResponse| stored(it.mark, Vec::new()))
            }
            Self::StoreList => {
                map_messages(data, |it: store::ListResponse| stored(it.mark, it.entries))
            }
            _ => map_messages(data, |()| ResponseSummary::default()),
        }
    }
}

/// Extracts the failure from headers or trailers. Also returns their raw bytes and the decoded
/// status, for the leak check.
pub(super) fn failure_in(headers: &HeaderMap) -> (Option<ResponseSummary>, Vec<u8>) {
    let mut bytes: Vec<u8> = headers.values().flat_map(|value| value.as_bytes()).copied().collect();
    let status = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    let reply = status.map(|status| {
        bytes.extend([status.message().as_bytes(), status.details()].concat());
        let failure = Failure::from_status(&status);
        let reason = failure.map_or_else(|| status.code().to_string(), |failure| failure.reason);
        ResponseSummary { reason, ..ResponseSummary::default() }
    });
    (reply, bytes)
}

/// Converts all messages in a frame. tonic never splits a message across frames.
fn map_messages<M: prost::Message + Default, T>(
    mut data: Bytes,
    convert: impl Fn(M) -> T,
) -> Vec<T> {
    let mut all = Vec::new();
    while data.has_remaining() {
        let (_, length) = (data.get_u8(), data.get_u32() as usize);
        all.push(convert(M::decode(data.split_to(length)).expect("a valid message")));
    }
    all
}

fn command(command: Command) -> RequestSummary {
    let by_id = |id| RequestSummary { request_ids: vec![id], ..RequestSummary::default() };
    match command {
        Command::Acquire(it) => RequestSummary {
            needs: vec![Requirement::Resource("hold", it.resource)],
            traces: vec![it.holder],
            ..by_id(it.request_id)
        },
        Command::Renew(it) => RequestSummary {
            tokens: it.tokens,
            request_ids: it.request_ids,
            ..RequestSummary::default()
        },
        Command::Release(it) => {
            RequestSummary { tokens: vec![it.token], ..RequestSummary::default() }
        }
        Command::Cancel(it) => by_id(it.request_id),
        Command::SetNote(it) => {
            RequestSummary { needs: vec![Requirement::HoldAny], ..by_id(it.request_id) }
        }
    }
}

fn write(write: store::WriteRequest) -> RequestSummary {
    let store::WriteRequest { cluster_id, resource, token, proof, mutations, .. } = write;
    let mut request = fenced(FencedAccess { cluster_id, resource, token, proof, writes: true });
    request.traces.extend(mutations.into_iter().filter_map(|mutation| match mutation.operation? {
        store::mutation::Operation::Put(put) => Some(put.key),
        _ => None,
    }));
    request
}

fn read(cluster_id: String, resource: String, token: Option<u64>, proof: Bytes) -> RequestSummary {
    let need = Requirement::Resource("read", resource.clone());
    let fence =
        token.map(|token| FencedAccess { cluster_id, resource, token, proof, writes: false });
    let mut request = fence.map(fenced).unwrap_or_default();
    request.needs.push(need);
    request
}

fn fenced(fence: FencedAccess) -> RequestSummary {
    RequestSummary {
        needs: vec![Requirement::Resource("write", fence.resource.clone())],
        traces: forged(fence.token).into_iter().collect(),
        fence: Some(fence),
        ..RequestSummary::default()
    }
}

fn forged(token: u64) -> Option<String> {
    (token >= FORGED).then(|| token.to_string())
}

fn failed(reason: String) -> ResponseSummary {
    ResponseSummary { reason, ..ResponseSummary::default() }
}

fn acquired(response: lease::AcquireResponse) -> ResponseSummary {
    let (cluster_id, leases) = (response.cluster_id, Vec::from_iter(response.lease));
    ResponseSummary { cluster_id, leases, ..ResponseSummary::default() }
}

fn batch_item(mut batch: lease::BatchResponse) -> ResponseSummary {
    use lease::{acquire_result::Result as Acquired, cancel_result::Result as Cancelled};
    let cancel = batch.cancels.pop().and_then(|item| item.result);
    match (batch.acquires.pop().and_then(|item| item.result), cancel) {
        (Some(Acquired::Acquired(response)), _) => acquired(response),
        (Some(Acquired::Failed(it)), _) | (_, Some(Cancelled::Failed(it))) => failed(it.reason),
        _ => ResponseSummary::default(),
    }
}

/// A response with resources and the principals of their claims. A principal needs `force`.
fn response_with_owners(claims: impl Iterator<Item = (String, String)>) -> ResponseSummary {
    let claims = Vec::from_iter(claims);
    let mut reply = response_revealing(claims.iter().map(|(resource, _)| resource.clone()));
    let owned = claims.into_iter().filter(|(_, principal)| !principal.is_empty());
    reply.needs.extend(owned.map(|(resource, _)| Requirement::Resource("force", resource)));
    reply
}

fn message(message: Message) -> ResponseSummary {
    let mut reply = ResponseSummary::default();
    let mut claims = Vec::new();
    match message {
        Message::Acquired(acquired) => claims.extend(acquired.claim),
        Message::Renewed(renewed) => {
            for item in renewed.results.into_iter().filter_map(|item| item.result) {
                reply.items.push(match item {
                    lease::renew_result::Result::Refused(failure) => failure.reason,
                    lease::renew_result::Result::Claim(claim) => {
                        claims.push(claim);
                        String::new()
                    }
                });
            }
        }
        Message::Released(released) => reply.items.extend(released.was_held.then(String::new)),
        Message::Failed(failure) => reply.reason = failure.reason,
        Message::Welcome(welcome) => reply.cluster_id = welcome.cluster_id,
        Message::Pushed(event) => {
            let lease::Event {
                resource,
                holder,
                token,
                request_id,
                slot,
                lease_kind: kind,
                proof,
                ..
            } = *event;
            reply.leases.extend(proof.map(|proof| {
                let fenced_as = slot.map(|slot| format!("{resource}#{slot}")).unwrap_or_default();
                let lease = lease::Lease { resource, fenced_as, token, slot, ..Default::default() };
                lease::Lease { holder, request_id, kind, proof, ..lease }
            }));
        }
        Message::Cancelled(_) | Message::NoteSet(_) => {}
    }
    for state in claims.into_iter().filter_map(|claim| claim.state) {
        match state {
            lease::claim::State::Lease(lease) => reply.leases.push(*lease),
            lease::claim::State::Waiting(_) => reply.is_waiting = true,
        }
    }
    reply
}

fn response_revealing(resources: impl Iterator<Item = String>) -> ResponseSummary {
    let needs = resources.map(|resource| Requirement::Resource("inspect", resource)).collect();
    ResponseSummary { needs, ..ResponseSummary::default() }
}

fn stored(mark: Option<store::Mark>, entries: Vec<store::Entry>) -> ResponseSummary {
    let keys = entries.into_iter().map(|entry| entry.key);
    let traces = keys.chain(mark.and_then(|mark| forged(mark.token))).collect();
    ResponseSummary { traces, ..ResponseSummary::default() }
}
