//! `leasehold watch`: prints the events of leases and waiting claims.

use std::time::UNIX_EPOCH;

use leasehold_client::{WatchEvent, WatchEventKind};
use leasehold_types::Revision;
use serde::Serialize;

use super::get::KindAndNote;
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Show, ms, rfc3339};
use crate::signals;

/// Print events of leases and waiting claims until stopped
///
/// The events are granted, queued, disconnected and reconnected (while waiting), note_set, revoked
/// (but still held), released, forced (by an operator) and expired. Each is printed exactly once,
/// even if connections break or the leader changes. After a restart of this command, continue with
/// --after and the last revision that it printed.
///
/// Text: time, revision, event, resource, token and holder, separated by tabs; "-" stands for none.
/// The time is when the event happened, by the clock of a lease node. Kind and note follow, as in
/// `get`. JSON: time, revision, event, resource, token, holder, claim_id (in hex), ttl_ms, kind,
/// slot, slots, note, principal; null for none. The principal is the authenticated name of the
/// holder, and needs the `force` permission.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold watch
  leasehold watch jobs/ --after 4711
  leasehold --output json watch jobs/ | jq 'select(.event == \"expired\")'")]
pub(crate) struct WatchArgs {
    /// Only names that start with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Start after this revision, if the cluster still keeps its events [default: only new events]
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true)]
    after: Option<u64>,
}

#[derive(Debug, Serialize)]
struct EventLine {
    time: String,
    revision: u64,
    event: &'static str,
    resource: String,
    token: Option<u64>,
    holder: String,
    principal: Option<String>,
    claim_id: String,
    ttl_ms: Option<u64>,
    #[serde(flatten)]
    terms: KindAndNote,
}

impl From<WatchEvent> for EventLine {
    fn from(happened: WatchEvent) -> Self {
        let (event, token, ttl) = match happened.kind {
            WatchEventKind::Granted { token, ttl, .. } => ("granted", Some(token), Some(ttl)),
            WatchEventKind::Queued { ttl, .. } => ("queued", None, Some(ttl)),
            WatchEventKind::Disconnected => ("disconnected", None, None),
            WatchEventKind::Reconnected => ("reconnected", None, None),
            WatchEventKind::NoteSet { token, .. } => ("note_set", token, None),
            WatchEventKind::Revoked { token, .. } => ("revoked", Some(token), None),
            WatchEventKind::Released { token, .. } if happened.is_forced => ("forced", token, None),
            WatchEventKind::Released { token, .. } => ("released", token, None),
            WatchEventKind::Expired { token, .. } => ("expired", token, None),
            _ => ("other", None, None),
        };
        Self {
            time: rfc3339(ms(happened.time.duration_since(UNIX_EPOCH).unwrap_or_default())),
            revision: happened.revision.0,
            event,
            resource: happened.resource.to_string(),
            token: token.map(|token| token.get()),
            holder: happened.holder.to_string(),
            principal: Some(happened.principal.to_string()).filter(|it| !it.is_empty()),
            claim_id: format!("{:016x}", happened.claim_id),
            ttl_ms: ttl.map(ms),
            terms: KindAndNote::new(happened.lease_kind, happened.slot, &happened.note),
        }
    }
}

impl Show for EventLine {
    fn text(&self) -> String {
        let token = self.token.map_or_else(|| "-".to_owned(), |token| token.to_string());
        let revision = self.revision.to_string();
        [&self.time, &revision, self.event, &self.resource, &token, &self.holder].join("\t")
            + &self.terms.text()
    }
}

pub(crate) async fn run(common: &Common, args: &WatchArgs) -> Result<Exit, Failure> {
    let mut stop = signals::catch_termination()?;
    let client = common.client()?;
    let mut watch = client.watch(&args.prefix, args.after.map(Revision)).await?;
    loop {
        tokio::select! {
            event = watch.next() => match event {
                Some(event) => common.output.show(&EventLine::from(event?))?,
                None => return Err(Failure::other("the watch has ended")),
            },
            _ = stop.next() => return Ok(Exit::Done),
        }
    }
}
