//! Repairs a mark or a floor without a store. `crates/fence/postgresql/repair.sql` has the rules.

use leasehold_admin::{LoweredFloor, MarkReset};
use leasehold_client::{Client, ClientConfig, LeaseGuard};
use leasehold_types::{Fault, ResourceName, StoreRefusal, resource_of_slot};
use serde::Deserialize;
use tokio::time::timeout;

use super::session::{Session, check_database, literal};
use crate::common::Common;
use crate::exit::Failure;

/// `lower-floor` acquires this resource only for its token. The next token that an idle cluster
/// reports can lag behind the clock.
const FLOOR_RESOURCE: &str = "leasehold/lower-floor";

/// What a repair reads before it acquires its lease.
#[derive(Deserialize)]
struct MarkState {
    resets: u64,
    /// 0 if the resource has no mark.
    mark_token: u64,
    mark_sequence: i64,
    /// The highest floor that applies to the resource.
    floor: u64,
}

#[derive(Deserialize)]
struct FloorState {
    resets: u64,
    /// The highest floor, of the database or of a prefix.
    floor: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Done,
    Changed,
    Locked,
}

pub(super) async fn reset_mark(
    common: &Common,
    url: &str,
    resource: &str,
) -> Result<MarkReset, Failure> {
    ResourceName::new(resource)?;
    let mut repair = Repair::start(common, url).await?;
    check_database(&mut repair.session, &repair.cluster_id, "reset_mark")?;
    let before = repair.read_mark(resource)?;
    // A client cannot ask for a specific slot, but an exclusive lease keeps all slots empty.
    let lease = repair.acquire(resource_of_slot(resource).unwrap_or(resource)).await?;
    let reset = repair.set_mark(resource, &before, lease.token().get());
    repair.release(lease).await;
    let reset = reset?;
    repair.session.finish().map(|()| reset)
}

pub(super) async fn lower_floor(
    common: &Common,
    url: &str,
    is_mistyped: bool,
) -> Result<LoweredFloor, Failure> {
    let mut repair = Repair::start(common, url).await?;
    let mut first = None;
    loop {
        // In each round, because a store can bind the database to another cluster meanwhile.
        check_database(&mut repair.session, &repair.cluster_id, "lower_floor")?;
        let FloorState { resets, floor } = repair.session.query(
            "select resets, greatest(last_value, (select max(floor) from leasehold.prefix_floor)) \
                              as floor \
               from leasehold.store, leasehold.floor as f",
        )?;
        let from = *first.get_or_insert(floor);
        let lease = repair.acquire(FLOOR_RESOURCE).await?;
        let token = lease.token().get();
        repair.release(lease).await;
        if floor <= token {
            return repair.session.finish().map(|()| LoweredFloor { from, floor });
        }
        if !is_mistyped {
            return Err(Failure::usage(format!(
                "the floor {floor} is above the cluster's newest token, {token}. If the cluster \
                 was rolled back or replaced, the floor is right, and lowering it would let stale \
                 writes in: run `leasehold cluster restore` with `--above {floor}`. If the floor \
                 is a mistake, pass --mistyped"
            )));
        }
        // Whether or not this has lowered the floor, the next round reads it again.
        if repair.call("lower_floor", &format!("{floor}, {token}"), resets)? == Outcome::Locked {
            return Err(locked("the floors"));
        }
    }
}

struct Repair<'a> {
    common: &'a Common,
    /// Pinned to `cluster_id`, because the tokens of another cluster prove nothing.
    client: Client,
    cluster_id: String,
    session: Session,
}

impl<'a> Repair<'a> {
    async fn start(common: &'a Common, url: &str) -> Result<Self, Failure> {
        let cluster_id = common.client()?.cluster_id().await?.as_str().to_owned();
        let config = ClientConfig { cluster_id: cluster_id.clone(), ..common.client_config() };
        let client = Client::new(config)?;
        Ok(Self { common, client, cluster_id, session: Session::start(common, url)? })
    }

    async fn acquire(&self, resource: &str) -> Result<LeaseGuard, Failure> {
        Ok(self.client.acquire(resource).wait(self.common.timeout).await?)
    }

    async fn release(&self, lease: LeaseGuard) {
        // If the release fails, the lease expires.
        let _ = timeout(self.common.timeout, lease.release()).await;
    }

    fn read_mark(&mut self, resource: &str) -> Result<MarkState, Failure> {
        let name = literal(resource);
        self.session.query(&format!(
            "select resets, coalesce(token, 0) as mark_token, coalesce(sequence, 0) as mark_sequence, \
                    greatest(last_value, (select max(floor) from leasehold.prefix_floor \
                                           where starts_with({name}, prefix))) as floor \
               from leasehold.store, leasehold.floor as f \
                    left join leasehold.mark on resource = {name}"
        ))
    }

    /// `token` must have been granted after `before` was read.
    fn set_mark(
        &mut self,
        resource: &str,
        before: &MarkState,
        token: u64,
    ) -> Result<MarkReset, Failure> {
        let &MarkState { resets, mark_token, mark_sequence, floor } = before;
        if floor > token {
            let message = format!(
                "the floor {floor} is above the cluster's newest token, {token}, so a reset of the \
                 mark cannot help; first run `leasehold data lower-floor --database URL`"
            );
            return Err(Failure { message, ..StoreRefusal::BelowFloor { token, floor }.into() });
        }
        let reset = MarkReset { resource: resource.into(), token, was_needed: mark_token > token };
        if !reset.was_needed {
            return Ok(reset);
        }
        let arguments = format!("{}, {mark_token}, {mark_sequence}, {token}", literal(resource));
        match self.call("reset_mark", &arguments, resets)? {
            Outcome::Done => Ok(reset),
            Outcome::Locked => Err(locked("the resource")),
            Outcome::Changed => {
                let now = self.read_mark(resource)?;
                let refusal = StoreRefusal::MarkChanged {
                    resource: reset.resource,
                    mark_token: now.mark_token,
                    mark_sequence: now.mark_sequence.max(0).cast_unsigned(),
                };
                Err(refusal.into())
            }
        }
    }

    /// Calls a function of `repair.sql`. Each ends with the same two parameters.
    fn call(&mut self, function: &str, arguments: &str, resets: u64) -> Result<Outcome, Failure> {
        #[derive(Deserialize)]
        struct Row {
            outcome: Outcome,
        }
        self.session.outcome = "the repair may be incomplete; run the command again";
        let cluster_id = literal(&self.cluster_id);
        let Row { outcome } = self.session.query(&format!(
            "select leasehold.{function}({arguments}, {cluster_id}, {resets}) as outcome"
        ))?;
        Ok(outcome)
    }
}

fn locked(what: &str) -> Failure {
    let why = format!(
        "another transaction holds {what}; retry, or end that transaction (see pg_stat_activity)"
    );
    let message = why.clone();
    Failure { message, ..Fault::DatabaseUnavailable { why }.into() }
}
