//! Responses to calls, and the lines that record them.

use leasehold_history::record::{
    Acquire, Cancel, CancelResult, ClaimState, Get, GetResult, List, ListResult, Outcome, Read,
    ReadResult, Record, RefusalDetails, Release, ReleaseResult, Renew, Token, Write, WriteResult,
};

use super::{Call, Op};

#[derive(Clone, Debug)]
pub enum Response {
    /// No response came in time.
    None,
    Refused(RefusalDetails),
    ClaimState(ClaimState),
    ReleaseResult(ReleaseResult),
    CancelResult(CancelResult),
    GetResult(GetResult),
    ListResult(ListResult),
    WriteResult(WriteResult),
    ReadResult(ReadResult),
}

pub fn token(value: u64) -> Token {
    Token::new(value).expect("not 0")
}

pub fn request_name(request: u64) -> String {
    format!("{request:032x}")
}

macro_rules! outcome {
    ($answer:expr, $variant:ident) => {
        match $answer {
            Response::$variant(ok) => Outcome::Ok(ok.clone()),
            Response::Refused(refused) => Outcome::Refused(refused.clone()),
            _ => Outcome::Unknown,
        }
    };
}

pub fn line(call: &Call, now: u64, answer: &Response) -> Record {
    let client = format!("c{}", call.client);
    let (invoked_ns, answered_ns) = (call.invoked_ns, Some(now));
    match call.op.clone() {
        Op::Acquire { request, resource, wait_ms, .. } => Record::Acquire(Acquire {
            client,
            request_id: request_name(request),
            resource,
            wait_ms,
            retried: false,
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, ClaimState),
            terms: Default::default(),
        }),
        Op::RenewToken { resource, token: value } => Record::Renew(Renew {
            client,
            resource,
            token: Some(token(value)),
            request_id: None,
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, ClaimState),
        }),
        Op::Release { resource, token: value } => Record::Release(Release {
            client,
            resource,
            token: token(value),
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, ReleaseResult),
        }),
        Op::Cancel { resource, request } => Record::Cancel(Cancel {
            client,
            resource,
            request_id: request_name(request),
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, CancelResult),
        }),
        Op::Get { resource } => Record::Get(Get {
            client,
            resource,
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, GetResult),
        }),
        Op::List => Record::List(List {
            client,
            prefix: "r".into(),
            after: String::new(),
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, ListResult),
        }),
        Op::Write(write) => Record::Write(Write {
            client,
            store: String::new(),
            resource: write.resource,
            token: token(write.token),
            sequence: write.sequence,
            mutations: vec![write.mutation],
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, WriteResult),
        }),
        Op::Read { resource, key, token: value } => Record::Read(Read {
            client,
            store: String::new(),
            resource,
            key: key.into(),
            token: value.map(token),
            invoked_ns,
            answered_ns,
            outcome: outcome!(answer, ReadResult),
        }),
    }
}
