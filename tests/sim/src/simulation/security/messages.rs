//! Reads from the messages of each method what the monitor needs to know.

use bytes::{Buf, Bytes};
use leasehold_api::Failure;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::lease::v1 as lease;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::store::v1 as store;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use super::rules::Need;

/// Hostile clients invent tokens from this number on.
pub(super) const FORGED: u64 = 1 << 63;

/// A method, or a group of methods that need the same right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Acquire,
    Renew,
    Release,
    Cancel,
    SetNote,
    Get,
    List,
    Watch,
    History,
    Session,
    ForceRelease,
    Write,
    WriteStream,
    StoreGet,
    StoreList,
    Status,
    NodeInfo,
    Admin,
}

/// A message of a client.
#[derive(Debug, Default)]
pub(super) struct Ask {
    /// The number on a stream of requests, or else 0.
    pub(super) attempt: u64,
    pub(super) needs: Vec<Need>,
    pub(super) request_ids: Vec<Bytes>,
    /// The leases that the message names by their tokens.
    pub(super) tokens: Vec<u64>,
    pub(super) fence: Option<Fence>,
    /// The texts that an effect of this message would leave: a holder, a key or a forged token.
    pub(super) traces: Vec<String>,
}

/// A token that is presented to the store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fence {
    pub(super) cluster_id: String,
    pub(super) resource: String,
    pub(super) token: u64,
    pub(super) proof: Bytes,
    pub(super) writes: bool,
}

/// A message of a server, or the error that ends its call.
#[derive(Debug, Default)]
pub(super) struct Reply {
    pub(super) attempt: u64,
    /// Whether the server has sent the message without a request.
    pub(super) is_pushed: bool,
    /// The reason of a failure. Empty after a success.
    pub(super) reason: String,
    /// The same for each lease that the request names. An empty text means that the lease was
    /// renewed or released.
    pub(super) items: Vec<String>,
    pub(super) cluster_id: String,
    pub(super) leases: Vec<lease::Lease>,
    pub(super) is_waiting: bool,
    /// The rights to see the resources in the message.
    pub(super) needs: Vec<Need>,
    /// The keys and the forged token that the store shows.
    pub(super) traces: Vec<String>,
}

impl Method {
    /// # Panics
    /// If the method is new, because the monitor must learn which right it needs.
    pub(super) fn of(path: &str) -> Self {
        let name = path.rsplit('.').next().and_then(|name| name.split_once('/'));
        match name.unwrap_or_default() {
            ("LeaseService", "Acquire") => Self::Acquire,
            ("LeaseService", "Renew") => Self::Renew,
            ("LeaseService", "Release") => Self::Release,
            ("LeaseService", "Cancel") => Self::Cancel,
            ("LeaseService", "SetNote") => Self::SetNote,
            ("LeaseService", "Get") => Self::Get,
            ("LeaseService", "List") => Self::List,
            ("LeaseService", "Watch") => Self::Watch,
            ("LeaseService", "Session") => Self::Session,
            ("StoreService", "Write") => Self::Write,
            ("StoreService", "WriteStream") => Self::WriteStream,
            ("StoreService", "Get") => Self::StoreGet,
            ("StoreService", "List") => Self::StoreList,
            ("AdminService", "ForceRelease") => Self::ForceRelease,
            ("AdminService", "NodeInfo") => Self::NodeInfo,
            ("DiagnosticsService", "History") => Self::History,
            (_, "Status" | "Ping" | "Diagnose") => Self::Status,
            ("AdminService" | "StoreAdminService", _) | (_, "RecordBackup") => Self::Admin,
            _ => panic!("the simulator does not know which right {path} needs"),
        }
    }

    pub(super) fn asks(self, data: Bytes) -> Vec<Ask> {
        let needs = |need| Ask { needs: vec![need], ..Ask::default() };
        let inspect = |resource| needs(Need::Resource("inspect", resource));
        match self {
            Self::Acquire => each(data, |it| command(Command::Acquire(it))),
            Self::Renew => each(data, |it| command(Command::Renew(it))),
            Self::Release => each(data, |it| command(Command::Release(it))),
            Self::Cancel => each(data, |it| command(Command::Cancel(it))),
            Self::SetNote => each(data, |it| command(Command::SetNote(it))),
            Self::Get => each(data, |it: lease::GetRequest| inspect(it.resource)),
            Self::List => each(data, |it: lease::ListRequest| needs(Need::Prefix(it.prefix))),
            Self::Watch => each(data, |it: lease::WatchRequest| match it.exact {
                true => inspect(it.prefix),
                false => needs(Need::Prefix(it.prefix)),
            }),
            Self::History => each(data, |it: admin::HistoryRequest| match it.exact {
                true => inspect(it.prefix),
                false => needs(Need::Prefix(it.prefix)),
            }),
            Self::Session => each(data, |it: lease::SessionRequest| Ask {
                attempt: it.attempt,
                ..it.command.map(command).unwrap_or_default()
            }),
            Self::ForceRelease => each(data, |it: admin::ForceReleaseRequest| {
                needs(Need::Resource("force", it.resource))
            }),
            Self::Write => each(data, write),
            Self::WriteStream => each(data, |it: store::WriteStreamRequest| Ask {
                attempt: it.attempt,
                ..it.write.map(write).unwrap_or_default()
            }),
            Self::StoreGet => each(data, |it: store::GetRequest| {
                read(it.cluster_id, it.resource, it.token, it.proof)
            }),
            Self::StoreList => each(data, |it: store::ListRequest| {
                read(it.cluster_id, it.resource, it.token, it.proof)
            }),
            Self::Status => each(data, |()| needs(Need::AnyRight)),
            Self::NodeInfo | Self::Admin => each(data, |()| needs(Need::Admin)),
        }
    }

    pub(super) fn replies(self, data: Bytes) -> Vec<Reply> {
        match self {
            Self::Acquire => each(data, |it: lease::AcquireResponse| Reply {
                cluster_id: it.cluster_id,
                leases: it.lease.into_iter().collect(),
                ..Reply::default()
            }),
            Self::Renew => each(data, |it| message(Message::Renewed(it))),
            Self::Release => each(data, |it| message(Message::Released(it))),
            Self::List => each(data, |it: lease::ListResponse| {
                let mut reply = shows(it.resources.iter().map(|state| state.resource.clone()));
                let owned = it.resources.into_iter().filter(|state| !state.principal.is_empty());
                reply.needs.extend(owned.map(|state| Need::Resource("force", state.resource)));
                reply
            }),
            Self::Watch => each(data, |it: lease::WatchResponse| {
                shows(it.events.into_iter().map(|event| event.resource))
            }),
            Self::History => each(data, |it: admin::HistoryResponse| {
                shows(it.claims.into_iter().map(|claim| claim.resource))
            }),
            Self::Session => each(data, |it: lease::SessionResponse| Reply {
                attempt: it.attempt,
                is_pushed: it.attempt == 0,
                ..it.message.map(message).unwrap_or_default()
            }),
            Self::WriteStream => each(data, |it: store::WriteStreamResponse| {
                let reason = match it.result {
                    Some(store::write_stream_response::Result::Failed(failure)) => failure.reason,
                    _ => String::new(),
                };
                Reply { attempt: it.attempt, reason, ..Reply::default() }
            }),
            Self::StoreGet => each(data, |it: store::GetResponse| stored(it.mark, Vec::new())),
            Self::StoreList => each(data, |it: store::ListResponse| stored(it.mark, it.entries)),
            _ => each(data, |()| Reply::default()),
        }
    }
}

/// The failure in a head or in trailers, and their bytes, also those of the decoded status.
pub(super) fn failure_in(headers: &HeaderMap) -> (Option<Reply>, Vec<u8>) {
    let mut bytes: Vec<u8> = headers.values().flat_map(|value| value.as_bytes()).copied().collect();
    let status = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    let reply = status.map(|status| {
        bytes.extend([status.message().as_bytes(), status.details()].concat());
        let failure = Failure::from_status(&status);
        let reason = failure.map_or_else(|| status.code().to_string(), |failure| failure.reason);
        Reply { reason, ..Reply::default() }
    });
    (reply, bytes)
}

/// Converts all messages in a frame. The gRPC library puts only whole messages into a frame.
fn each<M: prost::Message + Default, T>(mut data: Bytes, convert: impl Fn(M) -> T) -> Vec<T> {
    let mut all = Vec::new();
    while data.has_remaining() {
        let (_, length) = (data.get_u8(), data.get_u32() as usize);
        all.push(convert(M::decode(data.split_to(length)).expect("a valid message")));
    }
    all
}

fn command(command: Command) -> Ask {
    let by_id = |id| Ask { request_ids: vec![id], ..Ask::default() };
    match command {
        Command::Acquire(it) => Ask {
            needs: vec![Need::Resource("hold", it.resource)],
            traces: vec![it.holder],
            ..by_id(it.request_id)
        },
        Command::Renew(it) => {
            Ask { tokens: it.tokens, request_ids: it.request_ids, ..Ask::default() }
        }
        Command::Release(it) => Ask { tokens: vec![it.token], ..Ask::default() },
        Command::Cancel(it) => by_id(it.request_id),
        Command::SetNote(it) => Ask { needs: vec![Need::HoldAny], ..by_id(it.request_id) },
    }
}

fn write(write: store::WriteRequest) -> Ask {
    let store::WriteRequest { cluster_id, resource, token, proof, mutations, .. } = write;
    let mut ask = fenced(Fence { cluster_id, resource, token, proof, writes: true });
    ask.traces.extend(mutations.into_iter().filter_map(|mutation| match mutation.operation? {
        store::mutation::Operation::Put(put) => Some(put.key),
        _ => None,
    }));
    ask
}

fn read(cluster_id: String, resource: String, token: Option<u64>, proof: Bytes) -> Ask {
    let need = Need::Resource("read", resource.clone());
    let fence = token.map(|token| Fence { cluster_id, resource, token, proof, writes: false });
    let mut ask = fence.map(fenced).unwrap_or_default();
    ask.needs.push(need);
    ask
}

fn fenced(fence: Fence) -> Ask {
    Ask {
        needs: vec![Need::Resource("write", fence.resource.clone())],
        traces: forged(fence.token).into_iter().collect(),
        fence: Some(fence),
        ..Ask::default()
    }
}

fn forged(token: u64) -> Option<String> {
    (token >= FORGED).then(|| token.to_string())
}

fn message(message: Message) -> Reply {
    let mut reply = Reply::default();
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
    for standing in claims.into_iter().filter_map(|claim| claim.standing) {
        match standing {
            lease::claim::Standing::Lease(lease) => reply.leases.push(*lease),
            lease::claim::Standing::Waiting(_) => reply.is_waiting = true,
        }
    }
    reply
}

fn shows(resources: impl Iterator<Item = String>) -> Reply {
    let needs = resources.map(|resource| Need::Resource("inspect", resource)).collect();
    Reply { needs, ..Reply::default() }
}

fn stored(mark: Option<store::Mark>, entries: Vec<store::Entry>) -> Reply {
    let keys = entries.into_iter().map(|entry| entry.key);
    let traces = keys.chain(mark.and_then(|mark| forged(mark.token))).collect();
    Reply { traces, ..Reply::default() }
}
