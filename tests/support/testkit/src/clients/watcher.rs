//! Records every event of the cluster, and the revisions between which no event is missing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_client::{Client, Watch, WatchEvent, WatchEventKind};
use leasehold_types::{FencingToken, Revision};

use super::Outcome;
use super::journal::Journal;
use leasehold_history::record::{ClaimOptions, Event, EventKind, Record, WatchedRange};

/// Number of events after which a `watched` record is written.
const EVENTS_PER_RANGE: u64 = 50;

/// Watches until `ending` is set. If the next events are no longer retained, restarts at the
/// current revision.
///
/// # Errors
/// A record could not be written.
pub async fn watch(client: &Client, journal: &Journal, ending: &AtomicBool) -> Outcome<()> {
    while !ending.load(Ordering::Relaxed) {
        let invoked_ns = journal.begin();
        match client.watch("", None).await {
            Ok(events) => {
                let mut began =
                    watched_range(journal, events.started_after(), events.started_after());
                (began.invoked_ns, began.answered_ns) = (Some(invoked_ns), Some(journal.now()));
                journal.write(&Record::Watched(began))?;
                follow(events, journal, ending).await?;
            }
            Err(_) => journal.runtime.sleep(Duration::from_millis(100)).await,
        }
    }
    Ok(())
}

async fn follow(mut events: Watch, journal: &Journal, ending: &AtomicBool) -> Outcome<()> {
    let mut after = events.started_after();
    let (mut last, mut count) = (after, 0);
    loop {
        match journal.runtime.timeout(Duration::from_millis(200), events.next()).await {
            Some(Some(Ok(event))) => {
                last = event.revision;
                count += 1;
                journal.write(&Record::Event(to_history_event(journal, event)))?;
            }
            Some(Some(Err(_)) | None) => return record_range(journal, after, last),
            None if ending.load(Ordering::Relaxed) => return record_range(journal, after, last),
            None => {}
        }
        if count >= EVENTS_PER_RANGE {
            record_range(journal, after, last)?;
            (after, count) = (last, 0);
        }
    }
}

fn record_range(journal: &Journal, after: Revision, through: Revision) -> Outcome<()> {
    Ok(journal.write(&Record::Watched(watched_range(journal, after, through)))?)
}

fn watched_range(journal: &Journal, after: Revision, through: Revision) -> WatchedRange {
    WatchedRange {
        client: journal.client(),
        prefix: String::new(),
        after_revision: after.0,
        through_revision: through.0,
        ..WatchedRange::default()
    }
}

/// The kind of an event as histories record it, and the token of its lease.
pub fn kind_and_token(kind: &WatchEventKind) -> (EventKind, Option<FencingToken>) {
    match kind {
        WatchEventKind::Granted { token, .. } => (EventKind::Granted, Some(*token)),
        WatchEventKind::Queued { .. } => (EventKind::Queued, None),
        WatchEventKind::Disconnected => (EventKind::Disconnected, None),
        WatchEventKind::Reconnected => (EventKind::Reconnected, None),
        WatchEventKind::NoteSet { .. } => (EventKind::NoteSet, None),
        WatchEventKind::Revoked { .. } => (EventKind::Revoked, None),
        WatchEventKind::Released { token, .. } => (EventKind::Released, *token),
        WatchEventKind::Expired { token, .. } => (EventKind::Expired, *token),
        _ => panic!("histories cannot record {kind:?}"),
    }
}

fn to_history_event(journal: &Journal, event: WatchEvent) -> Event {
    let (kind, token) = kind_and_token(&event.kind);
    Event {
        client: journal.client(),
        resource: event.resource.to_string(),
        request_id: format!("{:016x}", event.claim_id),
        event: kind,
        terms: ClaimOptions::of(event.lease_kind, event.slot),
        token: token.map(FencingToken::into),
        revision: event.revision.0,
        received_ns: journal.now(),
    }
}
