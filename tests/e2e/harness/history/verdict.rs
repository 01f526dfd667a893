//! Ends a history: writes the open calls, reads the file back, counts its lines and checks them.

use std::io::BufReader;
use std::path::PathBuf;
use std::sync::Arc;

use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_history::record::Record;
use leasehold_history::search::{Verdict, search};
use leasehold_history::{self as history, Counts};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{GrpcMethod, Request, Status};

use super::{History, State};

/// An interceptor that counts every message of the generated clients.
#[derive(Clone)]
pub struct Counting(Arc<History>);

impl Counting {
    pub(super) fn of(history: &Arc<History>) -> Self {
        Self(Arc::clone(history))
    }
}

impl Interceptor for Counting {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let method = request.extensions().get::<GrpcMethod<'static>>();
        let method = method.map(|method| format!("{}/{}", method.service(), method.method()));
        let method = method.expect("generated code says what it calls");
        *self.0.state.lock().sent.entry(method).or_default() += 1;
        Ok(request)
    }
}

/// The result for a history that is correct and complete.
#[derive(Debug)]
pub struct Checked {
    pub counts: Counts,
    /// The number of calls without a line. All were answered with BAD_FIELD.
    pub malformed: u64,
    /// The number of renewed items and cancelled ids without a line, because their resource is
    /// unknown.
    pub nameless: u64,
}

impl History {
    /// Ends the history and checks it. `told_all` says that no other client did anything. Then a
    /// search must find an order of the calls on each small resource that explains all answers. The
    /// file of a correct history is removed, unless `KEEP_HISTORIES` is set.
    ///
    /// # Errors
    /// What is wrong, and the path of the file, which is kept.
    pub fn finish(&self, told_all: bool) -> Result<Checked, String> {
        let verdict = self.verdict(told_all);
        if verdict.is_ok() && std::env::var_os("KEEP_HISTORIES").is_none() {
            let _ = std::fs::remove_file(&self.path);
        }
        verdict.map_err(|broken| {
            let path = self.path.display();
            format!("{broken}\nthe history is {path}: `leasehold-history` tells the same")
        })
    }

    /// The path of the history's file.
    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// The number of calls so far.
    pub fn asked(&self) -> u64 {
        self.state.lock().asked
    }

    /// A client that is counted but not recorded. A check must detect this.
    pub fn generated_client(
        self: &Arc<Self>,
        channel: Channel,
    ) -> LeaseServiceClient<InterceptedService<Channel, Counting>> {
        LeaseServiceClient::with_interceptor(channel, Counting::of(self))
    }

    fn verdict(&self, told_all: bool) -> Result<Checked, String> {
        let mut state = self.state.lock();
        self.close(&mut state);
        state.must_be_whole()?;
        let file = std::fs::File::open(&self.path).map_err(|error| error.to_string())?;
        let written = history::History::read(BufReader::new(file));
        let written = written.map_err(|error| format!("the history cannot be read: {error}"))?;
        let report = history::check(&written);
        if report.counts.calls != state.lines {
            let (read, lines) = (report.counts.calls, state.lines);
            return Err(format!("{lines} lines of calls were written, {read} were checked"));
        }
        if !report.is_clean() {
            return Err(format!("a promise was broken\n{report}"));
        }
        if told_all {
            let verdicts = search(&written);
            let wrong = verdicts.into_iter().find(|(_, found)| *found == Verdict::NotLinearizable);
            if let Some((resource, _)) = wrong {
                return Err(format!("no order of the calls on {resource} explains their answers"));
            }
        }
        let nameless = state.nameless.len() as u64;
        Ok(Checked { counts: report.counts, malformed: state.malformed, nameless })
    }

    /// Writes the unanswered calls, and the lines whose resource became known later.
    fn close(&self, state: &mut State) {
        let open = std::mem::take(&mut state.open);
        for (number, lines) in open {
            lines.into_iter().flatten().for_each(|line| self.write(state, number, line));
        }
        for (number, line) in std::mem::take(&mut state.nameless) {
            self.write(state, number, line);
        }
        for watched in std::mem::take(&mut state.watches).into_values() {
            self.put(&Record::Watched(watched));
        }
        state.is_over = true;
    }
}

impl State {
    /// Checks that every call is in the file, or has no line for an allowed reason.
    fn must_be_whole(&self) -> Result<(), String> {
        if self.sent != self.begun {
            let (sent, begun) = (&self.sent, &self.begun);
            return Err(format!("sent were {sent:?}, and recorded {begun:?}"));
        }
        if let Some(one) = self.inexpressible.first() {
            return Err(format!("a call has no line and was not answered BAD_FIELD: {one}"));
        }
        let mut nameless: Vec<u64> = self.nameless.iter().map(|(number, _)| *number).collect();
        nameless.retain(|number| !self.told.contains(number));
        nameless.dedup();
        let accounted = self.told.len() as u64 + nameless.len() as u64 + self.malformed;
        if accounted != self.asked {
            return Err(format!("{} calls were made, {accounted} are accounted for", self.asked));
        }
        Ok(())
    }
}
