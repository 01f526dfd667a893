//! `leasehold data reset-mark` and `lower-floor`, in the store or in the user's PostgreSQL.

use leasehold_admin::{LoweredFloor, MarkReset};
use serde::Serialize;

use super::{HOLDERS_ARE_REFUSED, Mistyped, repair_database, use_store};
use crate::common::Common;
use crate::exit::{Exit, Failure, NOT_ACQUIRED, with_advice};
use crate::outage::diagnose_cluster;
use crate::output::{Show, say};

const USE_DATABASE: &str =
    "To repair `leasehold.fence` in your own PostgreSQL, pass --database URL";
const DATABASE_REJECTS_HOLDERS: &str = "leasehold: where a floor was lowered, the database rejects \
    all existing leases: holders must acquire again";

#[derive(Debug, clap::Args)]
pub(super) struct ResetMarkArgs {
    /// The resource, or a slot such as jobs/pool#3. For a slot, first stop all clients of its
    /// resource
    resource: String,
    #[command(flatten)]
    pub(super) target: Target,
}

#[derive(Debug, clap::Args)]
pub(super) struct LowerFloorArgs {
    #[command(flatten)]
    confirmation: Mistyped,
    #[command(flatten)]
    pub(super) target: Target,
}

#[derive(Debug, clap::Args)]
pub(super) struct Target {
    /// Repair `leasehold.fence` in this PostgreSQL instead of the store. Needs `psql`, and the role
    /// that owns the schema "leasehold"
    #[arg(long, value_name = "URL")]
    pub(super) database: Option<String>,
}

pub(super) async fn reset_mark(common: &Common, args: &ResetMarkArgs) -> Result<Exit, Failure> {
    let ResetMarkArgs { resource, target } = args;
    let show = |result, place| common.output.show(&Reset { result, place }).map(|()| Exit::Done);
    let in_database =
        async |url| show(repair_database::reset_mark(common, url, resource).await?, "database");
    let in_store = async {
        let admin = common.cluster_admin()?;
        show(admin.reset_mark(&common.store_client("")?, resource).await?, "store")
    };
    let done = match target.database.as_deref() {
        Some(url) => diagnose_cluster(common, in_database(url)).await,
        None => use_store(common, in_store, USE_DATABASE).await,
    };
    let advice = "; the reset needs the lease, so stop its holders and the clients that wait for \
                  it. Or raise --timeout, and meanwhile `leasehold revoke` each of them";
    done.map_err(|failure| with_advice(failure, NOT_ACQUIRED, advice))
}

pub(super) async fn lower_floor(common: &Common, args: &LowerFloorArgs) -> Result<Exit, Failure> {
    let is_mistyped = args.confirmation.mistyped;
    let show = |lowered: LoweredFloor, consequence| {
        common.output.show(&lowered)?;
        if lowered.floor < lowered.from {
            say(consequence);
        }
        Ok(Exit::Done)
    };
    let in_database = async |url| {
        let lowered = repair_database::lower_floor(common, url, is_mistyped).await?;
        show(lowered, DATABASE_REJECTS_HOLDERS)
    };
    let in_store = async {
        let admin = common.cluster_admin()?;
        show(admin.lower_floor(&common.store_client("")?, is_mistyped).await?, HOLDERS_ARE_REFUSED)
    };
    match args.target.database.as_deref() {
        Some(url) => diagnose_cluster(common, in_database(url)).await,
        None => use_store(common, in_store, USE_DATABASE).await,
    }
}

impl Show for LoweredFloor {
    fn text(&self) -> String {
        match *self {
            Self { from, floor } if floor < from => format!("lowered the floor {from} to {floor}"),
            Self { .. } => "no floor is above the next token, so nothing was changed".to_owned(),
        }
    }
}

#[derive(Serialize)]
struct Reset {
    #[serde(flatten)]
    result: MarkReset,
    /// "store" or "database".
    #[serde(skip)]
    place: &'static str,
}

impl Show for Reset {
    fn text(&self) -> String {
        let Self { result: MarkReset { resource, token, was_needed }, place } = self;
        match was_needed {
            true => format!("{resource}: the {place} accepts token {token} and higher"),
            false => {
                format!("{resource}: the {place} accepts the newest token, so nothing was changed")
            }
        }
    }
}
