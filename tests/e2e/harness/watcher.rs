//! Records a cluster's events from the first revision on, for the checker in `tests/support/history`.
//!
//! The checker finds reused tokens, overlapping leases and grants out of queue order. The watcher
//! resumes on the next node when its stream breaks, so each crash also tests that watches resume.

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::kind_from_wire;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_history::record::{ClaimOptions, Event, EventKind, Record, Token, WatchedRange};
use leasehold_history::{History, Report, check};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

use super::wire::{LeaseClient, channel, reason};

const CLIENT: &str = "watcher";

/// A watch in a background thread, because tests block their own runtime. Dropping it stops the
/// thread.
pub struct Watcher {
    streams: Arc<Mutex<Vec<StreamLog>>>,
    _stop: oneshot::Sender<()>,
}

/// The events of one watch stream, and the range of revisions that it has covered.
struct StreamLog {
    range: WatchedRange,
    events: Vec<(pb::Event, Duration)>,
}

impl Watcher {
    pub fn start(addresses: Vec<String>) -> Self {
        let (_stop, stopped) = oneshot::channel();
        let streams = Arc::default();
        let watcher = Self { streams: Arc::clone(&streams), _stop };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    () = watch_any_node(&addresses, &streams) => {}
                    _ = stopped => {}
                }
            });
        });
        watcher
    }

    /// Checks the events that have arrived so far.
    pub fn check(&self) -> Report {
        let mut records = Vec::new();
        for StreamLog { range, events } in self.streams.lock().iter() {
            records.extend(events.iter().map(|(event, received)| to_record(event, *received)));
            records.push(Record::Watched(range.clone()));
        }
        check(&History::from_records(records))
    }
}

async fn watch_any_node(addresses: &[String], streams: &Mutex<Vec<StreamLog>>) {
    let nodes = Vec::from_iter(addresses.iter().map(|it| LeaseClient::new(channel(it))));
    let (start, mut after_revision) = (std::time::Instant::now(), Some(0));
    for mut node in nodes.into_iter().cycle() {
        let watch = async {
            let request = pb::WatchRequest { after_revision, ..Default::default() };
            let mut stream = node.watch(request).await?.into_inner();
            let index = streams.lock().len();
            while let Some(message) = stream.message().await? {
                let mut streams = streams.lock();
                if streams.len() == index {
                    let after_revision = after_revision.unwrap_or(message.revision);
                    let range = WatchedRange {
                        client: CLIENT.into(),
                        after_revision,
                        ..Default::default()
                    };
                    streams.push(StreamLog { range, events: Vec::new() });
                }
                let log = &mut streams[index];
                log.range.through_revision = message.revision;
                log.events.extend(message.events.into_iter().map(|it| (it, start.elapsed())));
                after_revision = Some(message.revision);
            }
            Ok::<_, Status>(())
        };
        if watch.await.is_err_and(|status| reason(&status) == "REVISION_NOT_RETAINED") {
            after_revision = None;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn to_record(event: &pb::Event, received: Duration) -> Record {
    Record::Event(Event {
        client: CLIENT.into(),
        resource: event.resource.clone(),
        request_id: format!("{:016x}", event.claim_id),
        event: match event.kind() {
            pb::EventKind::Granted => EventKind::Granted,
            pb::EventKind::Queued => EventKind::Queued,
            pb::EventKind::Disconnected => EventKind::Disconnected,
            pb::EventKind::Reconnected => EventKind::Reconnected,
            pb::EventKind::NoteSet => EventKind::NoteSet,
            pb::EventKind::Revoked => EventKind::Revoked,
            pb::EventKind::Released => EventKind::Released,
            pb::EventKind::Expired => EventKind::Expired,
            pb::EventKind::Unspecified => panic!("an event without a kind: {event:?}"),
        },
        token: Token::new(event.token)
            .filter(|_| ![pb::EventKind::NoteSet, pb::EventKind::Revoked].contains(&event.kind())),
        revision: event.revision,
        received_ns: received.as_nanos().try_into().unwrap(),
        terms: ClaimOptions::of(kind_from_wire(event.lease_kind, event.slots).unwrap(), event.slot),
    })
}
