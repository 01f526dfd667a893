//! `leasehold set-note`: replaces the note of a lease.

use leasehold_types::RequestId;

use super::lease_key::LeaseKey;
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::lock::environment::OuterLease;

/// Replace the note of a lease
///
/// `get`, `list`, `watch` and `observe` show the note. With --request-id, the lease is also
/// renewed.
///
/// No output. Exits with 76 if the lease has ended.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold lock jobs/nightly -- sh -c 'leasehold set-note jobs/nightly \"step 1\"; ./step-1.sh'
  leasehold set-note jobs/nightly '80 % done' --request-id \"$id\"")]
pub(crate) struct SetNoteArgs {
    /// Name of the resource
    name: String,
    /// The new note: one line of at most 1,024 bytes; "" removes the note
    note: String,
    /// The lease's request id [default: the id from the enclosing `leasehold lock`]
    #[arg(long, value_name = "ID")]
    request_id: Option<RequestId>,
}

pub(crate) async fn run(common: &Common, args: &SetNoteArgs) -> Result<Exit, Failure> {
    let SetNoteArgs { name, note, request_id } = args;
    let outer = OuterLease::from_environment()?.filter(|lease| lease.resource == *name);
    let Some(request) = request_id.or_else(|| outer?.request_id) else {
        return Err(Failure::usage(format!(
            "no lease given: run under a `leasehold lock` of {name}, or pass the --request-id \
             that `acquire --output json` printed"
        )));
    };
    let client = common.client()?;
    if request_id.is_some() {
        LeaseKey::Request(request).renew(&client, name).await??;
    }
    client.set_note(request, note).await?;
    Ok(Exit::Done)
}
