//! Records the requests and answers of a cluster's clients, and checks them at the end.
//!
//! The clients of a test have the methods of the generated clients. Each call becomes lines of a
//! history (`tests/history/README.md`). The outcome of a call without an answer is unknown. When
//! the cluster is dropped, the history is read back from its file and checked. A wrong history
//! fails the test, and its file is kept.
//!
//! An incomplete history could pass the checks. So messages are counted twice: by this module, and
//! by an interceptor of the generated clients. The two numbers must agree. The numbers of written
//! and read lines must agree, too.
//!
//! Some requests have no line, and are only counted:
//!
//! - malformed requests (token 0, a negative duration), which must be answered with BAD_FIELD;
//! - renewed items whose resource is never known;
//! - status calls, because they concern no claim.
//!
//! Requests of `leasehold` commands are not recorded, because their output does not show every
//! request. But [`watcher`] records their effects.

mod effects;
mod lease;
mod lease_lines;
mod names;
mod outcome;
mod store;
mod store_lines;
mod streams;
mod verdict;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leasehold_history::Recorder;
use leasehold_history::record::{Outcome, Record, Watched};
use parking_lot::Mutex;
use tonic::{Response, Status};

pub use lease::LeaseClient;
pub use store::StoreClient;
pub use streams::{Session, Watch, WriteStream};
pub use verdict::Checked;
pub use watcher::Watcher;

use effects::Effects;
use names::Names;
use outcome::outcome;

type Answer<T> = Result<Response<T>, Status>;

/// The history of one cluster while it is written.
pub struct History {
    recorder: Recorder,
    path: PathBuf,
    clients: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Messages by method, counted by the interceptor.
    sent: BTreeMap<String, u64>,
    /// Messages by method, counted by this module.
    begun: BTreeMap<String, u64>,
    /// The number of unary calls, and of attempts on streams.
    asked: u64,
    /// Unanswered calls, each with the lines to write if no answer comes.
    open: BTreeMap<u64, Option<Vec<Record>>>,
    /// Calls with a line in the file.
    told: BTreeSet<u64>,
    /// Lines whose resource is not known yet.
    nameless: Vec<(u64, Record)>,
    names: Names,
    /// The number of calls without a line that were answered with BAD_FIELD.
    malformed: u64,
    /// Calls without a line that had another answer. Each of them is an error.
    inexpressible: Vec<String>,
    /// The number of lines in the file that describe calls.
    lines: u64,
    /// The revisions that each watch has covered.
    watches: BTreeMap<u64, Watched>,
    watches_opened: u64,
    effects: Effects,
    is_over: bool,
}

/// The client and the times of a call.
pub struct At<'a> {
    pub client: &'a str,
    pub invoked_ns: u64,
    pub answered_ns: Option<u64>,
}

/// A request that a history has lines for.
pub trait Asks: Clone {
    /// The part of the answer that a history contains.
    type Answer;
    /// The gRPC method, as `service/Method`.
    const METHOD: &'static str;

    /// The lines of this request, at least one. `None` if the format cannot express the request.
    fn lines(&self, at: &At<'_>, outcome: Outcome<&Self::Answer>) -> Option<Vec<Record>>;
}

/// A call without an answer yet. If it is dropped, its outcome is unknown.
pub struct Call<Q: Asks> {
    history: Arc<History>,
    client: Arc<str>,
    number: u64,
    request: Q,
    invoked_ns: u64,
}

impl History {
    /// Creates a history in a file with the name of the test.
    pub fn begin() -> Arc<Self> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("histories");
        std::fs::create_dir_all(&folder).expect("the build's own folder can be written to");
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("test").replace("::", "-");
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!("{test}-{}-{number}.jsonl", std::process::id()));
        let recorder = Recorder::create(&path).expect("a new file");
        Arc::new(Self { recorder, path, clients: AtomicU64::new(0), state: Mutex::default() })
    }

    fn new_client(&self) -> Arc<str> {
        format!("c{}", 1 + self.clients.fetch_add(1, Ordering::Relaxed)).into()
    }

    /// Records a unary call that is about to be sent.
    fn call<Q: Asks>(self: &Arc<Self>, client: &Arc<str>, request: &Q) -> Call<Q> {
        self.opened(Q::METHOD);
        self.attempt(client, request)
    }

    /// Sends a unary call and records the answer.
    async fn recorded<Q: Asks>(
        self: &Arc<Self>,
        client: &Arc<str>,
        request: Q,
        send: impl AsyncFnOnce(Q) -> Answer<Q::Answer>,
    ) -> Answer<Q::Answer> {
        let call = self.call(client, &request);
        let answer = send(request).await;
        call.settle(outcome(&answer));
        answer
    }

    /// Counts a unary call or a stream that is about to be opened.
    fn opened(&self, method: &str) {
        *self.state.lock().begun.entry(method.to_owned()).or_default() += 1;
    }

    /// Records a request that is about to be sent, as a unary call or on a stream.
    fn attempt<Q: Asks>(self: &Arc<Self>, client: &Arc<str>, request: &Q) -> Call<Q> {
        let invoked_ns = self.recorder.now_ns();
        let at = At { client, invoked_ns, answered_ns: None };
        let unanswered = request.lines(&at, Outcome::Unknown);
        let mut state = self.state.lock();
        let number = state.asked;
        state.asked += 1;
        for line in unanswered.iter().flatten() {
            state.names.learn(line);
        }
        state.open.insert(number, unanswered);
        let (history, client, request) = (Arc::clone(self), Arc::clone(client), request.clone());
        Call { history, client, number, request, invoked_ns }
    }

    fn conclude(&self, number: u64, lines: Option<Vec<Record>>, said: impl FnOnce() -> String) {
        let mut state = self.state.lock();
        if state.open.remove(&number).is_none() {
            return;
        }
        match lines {
            Some(lines) => lines.into_iter().for_each(|line| self.write(&mut state, number, line)),
            None => {
                let said = said();
                if said.ends_with("BAD_FIELD") {
                    state.malformed += 1;
                } else {
                    state.inexpressible.push(said);
                }
            }
        }
    }

    /// Writes a line of a call, or keeps it until its resource is known.
    fn write(&self, state: &mut State, number: u64, mut line: Record) {
        state.names.learn(&line);
        if !state.names.complete(&mut line) {
            state.nameless.push((number, line));
            return;
        }
        state.told.insert(number);
        state.lines += 1;
        state.effects.note(&line);
        self.put(&line);
    }

    fn put(&self, line: &Record) {
        self.recorder.record(line).expect("room on the disk");
    }
}

impl<Q: Asks> Call<Q> {
    /// Records the outcome.
    fn settle(self, outcome: Outcome<&Q::Answer>) {
        let answered_ns = Some(self.history.recorder.now_ns());
        let at = At { client: &self.client, invoked_ns: self.invoked_ns, answered_ns };
        let said = match &outcome {
            Outcome::Ok(_) => "ok",
            Outcome::Refused(no) => &no.reason.clone(),
            Outcome::Unknown => "unknown",
        };
        let lines = self.request.lines(&at, outcome);
        self.history.conclude(self.number, lines, || format!("{}: {said}", Q::METHOD));
    }
}

impl<Q: Asks> Drop for Call<Q> {
    fn drop(&mut self) {
        let mut state = self.history.state.lock();
        let open = state.open.get_mut(&self.number);
        let Some(lines) = open.map(Option::take) else { return };
        drop(state);
        self.history.conclude(self.number, lines, || format!("{}: dropped", Q::METHOD));
    }
}
