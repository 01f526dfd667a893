//! [`Inspector`]: queries every node and store, and merges the responses.
//!
//! `survey` collects server status, and `clocks` compares the clocks. `findings` has the checks,
//! which `health` summarises. `history` merges the records of leases. The inspector also works
//! without a leader.

pub(crate) mod clocks;
pub(crate) mod findings;
pub(crate) mod health;
pub(crate) mod history;
mod survey;
#[cfg(test)]
mod tests;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use leasehold_api::pb::admin::v1::Certificate;
use leasehold_net::CertificatesInUse;
use parking_lot::Mutex;
use tonic::{Code, Response, Status};

use crate::error::Error;
use crate::handle::Admin;
use crate::node::straggler_wait;
use survey::Server;

type CertificateDatesFn = fn(&CertificatesInUse) -> Vec<Certificate>;

/// Shows the health and the history of a cluster and its stores. Use it inside a tokio runtime.
#[derive(Debug)]
pub struct Inspector {
    admin: Admin,
    stores: Vec<String>,
    read_dates: CertificateDatesFn,
    /// The servers of the last survey.
    known: Mutex<Vec<Server>>,
}

impl Admin {
    /// An inspector for the cluster at the endpoints, and for the stores at these addresses. Either
    /// list may be empty.
    ///
    /// `read_dates` parses this client's certificates. It is an argument, because the X.509 parser
    /// is in `leasehold-host`, which this crate may not use.
    pub fn inspector(&self, stores: &[String], read_dates: CertificateDatesFn) -> Inspector {
        let known = Mutex::default();
        Inspector { admin: self.clone(), stores: stores.to_vec(), read_dates, known }
    }
}

impl Inspector {
    fn to_result<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, Error> {
        answer.map(Response::into_inner).map_err(|status| match status.code() {
            Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument => status.into(),
            Code::Unimplemented => Error::NoAnswer("not a client port, or an old version".into()),
            _ => self.admin.explain(&status),
        })
    }

    /// Runs all calls concurrently, for up to the request timeout. Once `decides` accepts a result,
    /// waits only briefly for the rest. A call that times out yields `None`.
    async fn gather<T>(
        &self,
        calls: Vec<impl Future<Output = T>>,
        decides: impl Fn(&T) -> bool,
    ) -> Vec<Option<T>> {
        let (mut open, mut results) = (FuturesUnordered::new(), Vec::new());
        for (at, call) in calls.into_iter().enumerate() {
            open.push(async move { (at, call.await) });
            results.push(None);
        }
        let (began, mut limit) = (self.admin.now(), self.admin.timeout());
        let runtime = &self.admin.config.runtime;
        while let Some(Some((at, result))) = runtime.timeout_at(began + limit, open.next()).await {
            if decides(&result) {
                let measured = self.admin.now() - began;
                limit = self.admin.timeout().min(measured + straggler_wait(measured));
            }
            results[at] = Some(result);
        }
        results
    }
}
