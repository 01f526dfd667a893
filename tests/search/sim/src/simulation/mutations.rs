//! Planted server bugs. The production code has no bug switches, so these bugs rewrite the messages
//! between client and server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use leasehold_api::pb::admin::v1::{self as admin, TokenState};
use leasehold_api::pb::lease::v1 as lease;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::lease::v1::session_response::Message;
use leasehold_api::pb::store::v1 as store;
use leasehold_types::RequestId;
use parking_lot::Mutex;

use super::plan::Mutation;

/// Injects a planted bug into one call. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct BugInjector {
    mutation: Mutation,
    memory: Arc<Mutex<InjectorState>>,
    /// Per-call state: the method and the claims that it mentions.
    call: Arc<Mutex<CallState>>,
}

/// What a server with a planted bug remembers between calls.
#[derive(Debug, Default)]
pub(crate) struct InjectorState {
    /// The mark of each resource, from the store's responses.
    marks: BTreeMap<String, (u64, u64)>,
    /// The marks from before the store was last restarted.
    old_marks: BTreeMap<String, (u64, u64)>,
    /// The first response to a Get of each resource.
    reads: BTreeMap<String, lease::GetResponse>,
    /// The last request id seen on any session.
    request_id: Bytes,
    /// The tokens whose first response was lost.
    lost_grants: BTreeSet<u64>,
}

impl InjectorState {
    /// Called when the store starts.
    pub(crate) fn restarted(&mut self) {
        self.old_marks.clone_from(&self.marks);
    }
}

#[derive(Debug, Default)]
struct CallState {
    path: String,
    resource: String,
    claims: BTreeSet<RequestId>,
    /// The resource of each unanswered write on a WriteStream, by its attempt.
    writes: BTreeMap<u64, String>,
}

impl BugInjector {
    /// The injector for one call to the store, if a store bug is planted.
    pub(crate) fn for_store(
        mutation: Option<Mutation>,
        memory: &Arc<Mutex<InjectorState>>,
    ) -> Option<Self> {
        let mutation = mutation.filter(|mutation| is_store_bug(*mutation))?;
        Some(Self { mutation, memory: memory.clone(), call: Arc::default() })
    }

    /// The injector for one call to a node, if a bug outside the store is planted.
    pub(crate) fn for_node(
        mutation: Option<Mutation>,
        memory: &Arc<Mutex<InjectorState>>,
    ) -> Option<Self> {
        let mutation = mutation.filter(|mutation| !is_store_bug(*mutation))?;
        Some(Self { mutation, memory: memory.clone(), call: Arc::default() })
    }

    pub(crate) fn on_call(&self, path: &str) {
        self.call.lock().path = path.rsplit('/').next().unwrap_or_default().to_owned();
    }

    fn path(&self) -> String {
        self.call.lock().path.clone()
    }

    /// The claims that were acquired or renewed in a Session call.
    pub(crate) fn claims(&self) -> Vec<RequestId> {
        self.call.lock().claims.iter().copied().collect()
    }

    /// Applies the planted bug to the messages of a request.
    pub(crate) fn request(&self, data: Bytes) -> Bytes {
        match self.path().as_str() {
            "Session" => rewrite(data, |message: &mut lease::SessionRequest| {
                self.record_request_ids(message)
            }),
            "WriteStream" => rewrite(data, |message: &mut store::WriteStreamRequest| {
                let Some(write) = &mut message.write else { return };
                self.call.lock().writes.insert(message.attempt, write.resource.clone());
                self.write(write);
            }),
            "Prune" => rewrite(data, |prune: &mut store::PruneRequest| {
                prune.floor += u64::from(self.mutation == Mutation::PruneOverlooksALease);
            }),
            "Get" if is_store_bug(self.mutation) => rewrite(data, |get: &mut store::GetRequest| {
                self.call.lock().resource.clone_from(&get.resource);
                if self.mutation == Mutation::StoreReadsRaiseNothing {
                    get.token = None;
                }
            }),
            "Get" => rewrite(data, |get: &mut lease::GetRequest| {
                self.call.lock().resource.clone_from(&get.resource);
            }),
            _ => data,
        }
    }

    fn record_request_ids(&self, request: &lease::SessionRequest) {
        let ids = match &request.command {
            Some(Command::Acquire(acquire)) => std::slice::from_ref(&acquire.request_id),
            Some(Command::Renew(renew)) => renew.request_ids.as_slice(),
            _ => return,
        };
        self.memory.lock().request_id = ids.last().cloned().unwrap_or_default();
        let ids = ids.iter().filter_map(|id| RequestId::from_slice(id).ok());
        self.call.lock().claims.extend(ids);
    }

    /// Makes the store accept a stale write, by rewriting it to just above the high-water mark.
    fn write(&self, write: &mut store::WriteRequest) {
        let memory = self.memory.lock();
        let Some((token, sequence)) = memory.marks.get(&write.resource).copied() else { return };
        let is_old = write.token < token;
        let is_repeated = write.token == token && write.sequence <= sequence;
        let accepts = match self.mutation {
            Mutation::StoreTakesAnyToken => is_old,
            Mutation::StoreForgetsMarks => {
                is_old && memory.old_marks.get(&write.resource) == Some(&(token, sequence))
            }
            Mutation::StoreTakesAnySequence => is_repeated,
            _ => false,
        };
        if accepts {
            (write.token, write.sequence) = (token, sequence + 1);
        }
    }

    /// Applies the planted bug to the messages of a response.
    pub(crate) fn response(&self, data: Bytes) -> Bytes {
        match self.path().as_str() {
            "Session" => rewrite(data, |message: &mut lease::SessionResponse| {
                self.rewrite_session_response(message)
            }),
            "WriteStream" => rewrite(data, |message| self.answer_write(message)),
            "Get" if is_store_bug(self.mutation) => {
                rewrite(data, |got: &mut store::GetResponse| {
                    let resource = self.call.lock().resource.clone();
                    self.remember(resource, got.mark.as_ref());
                    if let (Mutation::StoreKeepsAnotherToken, Some(entry)) =
                        (self.mutation, &mut got.entry)
                    {
                        entry.token += 1;
                    }
                })
            }
            "Get" if self.mutation == Mutation::ReadsAskNobody => {
                rewrite(data, |got: &mut lease::GetResponse| {
                    let resource = self.call.lock().resource.clone();
                    let first =
                        self.memory.lock().reads.entry(resource).or_insert(got.clone()).clone();
                    *got = first;
                })
            }
            "ConfirmTokens" => rewrite(data, |answer: &mut admin::ConfirmTokensResponse| {
                let is_wrong = |state: TokenState| match self.mutation {
                    Mutation::ClusterConfirmsAnyToken | Mutation::StoreTrustsItsDisk => true,
                    Mutation::StoreChecksNoProofs => state == TokenState::Foreign,
                    Mutation::SharedTokensWrite => state == TokenState::Shared,
                    _ => false,
                };
                let confirm = |it| if is_wrong(it) { TokenState::Own } else { it };
                answer.states = answer.states().map(|it| confirm(it).into()).collect();
            }),
            "Poll" => rewrite(data, |answer: &mut admin::PollResponse| match self.mutation {
                bug if bug.hides_counter() => answer.counter = None,
                Mutation::RunsBeginAtTokenOne => answer.next_token = 1,
                Mutation::CounterRunsAhead => {
                    answer.counter.iter_mut().for_each(|it| it.count += 1)
                }
                _ => {}
            }),
            "SwapCounter" => rewrite(data, |answer: &mut admin::SwapCounterResponse| {
                answer.done |= self.mutation.hides_counter();
            }),
            "Watch" if self.mutation == Mutation::WatchesShowARequestId => {
                rewrite(data, |watched: &mut lease::WatchResponse| {
                    for event in &mut watched.events {
                        event.request_id = self.memory.lock().request_id.clone();
                    }
                })
            }
            _ => data,
        }
    }

    fn remember(&self, resource: String, mark: Option<&store::Mark>) {
        if let Some(mark) = mark {
            let mark = (mark.token, mark.sequence);
            let mut memory = self.memory.lock();
            let known = memory.marks.entry(resource).or_default();
            *known = mark.max(*known);
        }
    }

    /// A promise of the whole ttl is wrong only in the response to a retry, which random faults
    /// rarely cause. So with that bug, the first response of each grant is lost.
    fn loses_grant(&self, acquired: &lease::SessionAcquired) -> bool {
        let state = acquired.claim.as_ref().and_then(|claim| claim.state.as_ref());
        let Some(lease::claim::State::Lease(lease)) = state else { return false };
        self.mutation == Mutation::AnswersPromiseAWholeTtl
            && self.memory.lock().lost_grants.insert(lease.token)
    }

    fn rewrite_session_response(&self, response: &mut lease::SessionResponse) {
        let change = |claim: &mut lease::Claim| {
            let Some(lease::claim::State::Lease(lease)) = &mut claim.state else { return };
            match self.mutation {
                Mutation::AnswersPromiseAWholeTtl => lease.valid_for = lease.ttl,
                Mutation::AnswersNameAnotherToken => lease.token |= 1,
                _ => {}
            }
        };
        match &mut response.message {
            Some(Message::Pushed(event)) if self.mutation == Mutation::EventsNameAnotherClaim => {
                event.request_id = vec![7; 16].into();
            }
            Some(Message::Welcome(welcome)) if self.mutation == Mutation::LeaderIsNotNamed => {
                (welcome.leader_id, welcome.leader_address) = (0, String::new());
            }
            Some(Message::Acquired(acquired)) if self.loses_grant(acquired) => {
                response.message = None
            }
            Some(Message::Acquired(acquired)) => acquired.claim.iter_mut().for_each(change),
            Some(Message::Renewed(renewed)) => {
                for item in &mut renewed.results {
                    if let Some(lease::renew_result::Result::Claim(claim)) = &mut item.result {
                        change(claim);
                    }
                }
            }
            _ => {}
        }
    }

    /// Remembers the mark of an accepted write, or turns the refusal of a write into a success.
    fn answer_write(&self, response: &mut store::WriteStreamResponse) {
        use store::write_stream_response::Result as Answer;
        let resource = self.call.lock().writes.remove(&response.attempt).unwrap_or_default();
        match &response.result {
            Some(Answer::Written(written)) => self.remember(resource, written.mark.as_ref()),
            _ if self.mutation == Mutation::StoreSaysYesToStale => {
                let (token, sequence) =
                    self.memory.lock().marks.get(&resource).copied().unwrap_or_default();
                let mark = Some(store::Mark { token, sequence });
                response.result = Some(Answer::Written(store::WriteResponse { mark, revision: 1 }));
            }
            _ => {}
        }
    }
}

const fn is_store_bug(mutation: Mutation) -> bool {
    matches!(
        mutation,
        Mutation::StoreForgetsMarks
            | Mutation::StoreTakesAnyToken
            | Mutation::StoreTakesAnySequence
            | Mutation::StoreAnswersBeforeSync
            | Mutation::StoreReadsRaiseNothing
            | Mutation::StoreSaysYesToStale
            | Mutation::StoreKeepsAnotherToken
            | Mutation::PruneOverlooksALease
    )
}

/// Changes all messages in a frame. tonic never splits a message across frames.
pub(super) fn rewrite<M: prost::Message + Default>(
    mut data: Bytes,
    mut change: impl FnMut(&mut M),
) -> Bytes {
    let mut changed = BytesMut::with_capacity(data.len());
    while data.has_remaining() {
        let (is_compressed, length) = (data.get_u8(), data.get_u32() as usize);
        let mut message =
            M::decode(data.split_to(length)).expect("the services send valid messages");
        change(&mut message);
        put(&mut changed, is_compressed, &message.encode_to_vec());
    }
    changed.freeze()
}

pub(super) fn put(frame: &mut BytesMut, is_compressed: u8, message: &[u8]) {
    frame.put_u8(is_compressed);
    frame.put_u32(u32::try_from(message.len()).expect("a message is shorter than 4 GiB"));
    frame.put_slice(message);
}
