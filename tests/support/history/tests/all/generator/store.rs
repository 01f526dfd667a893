//! A fenced store in memory, which uses the real fence rule.

use std::collections::BTreeMap;

use leasehold_fence::{Admission, Mark, Stale};
use leasehold_history::record::{
    Entry, Mutation, ReadResult, Record, RefusalDetails, Token, Total, WriteResult,
};
use leasehold_types::FencingToken;

use super::Op;
use super::responses::{Response, token};

/// The key that contains the ids of the increments. It is never deleted.
pub const COUNTER: &str = "ids";

#[derive(Clone, Debug)]
pub struct Write {
    pub resource: String,
    pub token: u64,
    pub sequence: u64,
    pub mutation: Mutation,
}

#[derive(Default)]
pub struct Store {
    revision: u64,
    resources: BTreeMap<String, Resource>,
}

#[derive(Default)]
struct Resource {
    mark: Mark,
    answer: u64,
    keys: BTreeMap<String, Entry>,
}

impl Store {
    pub fn answer(&mut self, op: &Op) -> Response {
        match op {
            Op::Write(write) => self.write(write),
            Op::Read { resource, key, token } => self.read(resource, key, *token),
            _ => unreachable!("not a store operation"),
        }
    }

    fn write(&mut self, write: &Write) -> Response {
        let resource = self.resources.entry(write.resource.clone()).or_default();
        match resource.mark.admit(fencing_token(write.token), write.sequence) {
            Err(stale) => refused(&stale),
            Ok(Admission::Repeat) => {
                Response::WriteResult(WriteResult { revision: resource.answer })
            }
            Ok(Admission::Accept(mark)) => {
                self.revision += 1;
                (resource.mark, resource.answer) = (mark, self.revision);
                resource.change(&write.mutation, self.revision, token(write.token));
                Response::WriteResult(WriteResult { revision: self.revision })
            }
        }
    }

    fn read(&mut self, resource: &str, key: &str, presented: Option<u64>) -> Response {
        let resource = self.resources.entry(resource.to_owned()).or_default();
        if let Some(presented) = presented {
            match resource.mark.raise(fencing_token(presented)) {
                Err(stale) => return refused(&stale),
                Ok(mark) => resource.mark = mark,
            }
        }
        Response::ReadResult(ReadResult { entry: resource.keys.get(key).cloned() })
    }

    pub fn totals(&self) -> Vec<Record> {
        let total = |(name, resource): (&String, &Resource)| {
            let value = resource.keys.get(COUNTER).map_or("", |entry| entry.value.as_str());
            let ids: Vec<String> = value.split_terminator(';').map(str::to_owned).collect();
            let (counter, value) = (name.clone(), ids.len() as u64);
            Record::Total(Total { counter, value, ids: Some(ids) })
        };
        self.resources.iter().map(total).collect()
    }
}

impl Resource {
    fn change(&mut self, mutation: &Mutation, version: u64, token: Token) {
        let key = mutation.key().to_owned();
        let value = match mutation {
            Mutation::Delete { .. } => {
                self.keys.remove(&key);
                return;
            }
            Mutation::Put { value, .. } => value.clone(),
            Mutation::Append { value, .. } => {
                let before = self.keys.get(&key).map_or("", |entry| entry.value.as_str());
                format!("{before}{value}")
            }
        };
        self.keys.insert(key, Entry { value, version, token });
    }
}

fn fencing_token(value: u64) -> FencingToken {
    FencingToken::new(value).expect("not 0")
}

fn refused(stale: &Stale) -> Response {
    let (reason, mark) = match stale {
        Stale::Token { mark, .. } => ("STALE_TOKEN", *mark),
        Stale::Sequence { mark, .. } => ("STALE_SEQUENCE", *mark),
        Stale::BelowFloor { .. } => unreachable!("there is no floor"),
    };
    Response::Refused(RefusalDetails {
        mark_token: mark.token().map(Into::into),
        mark_sequence: Some(mark.sequence()),
        ..RefusalDetails::because(reason)
    })
}
