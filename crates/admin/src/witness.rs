//! Changes what the cluster tells its stores: retires the database that another one replaces, and
//! replaces the key for proofs.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;
use leasehold_client::internal::call_cluster;
use leasehold_client::{StoreClient, StoreStatus};
use leasehold_net::Channel;
use leasehold_types::BadField;
use tonic::{Response, Status};

use crate::error::Error;
use crate::handle::Admin;

/// The floor in a counter whose store was asked for a sign of life. A store corrects it after its
/// next poll.
const PROBED: u64 = u64::MAX;
/// How long a store on a fast cluster gets for that: a few of its polls.
const CONTACT_WAIT: Duration = Duration::from_millis(2_500);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

type Counters = BTreeMap<u64, pb::StoreCounter>;

/// The operator's choice of the database that a restored or adopted one replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaces {
    /// The store is an additional one, for other resources.
    Nothing,
    /// The database with this counter id.
    Database(u64),
}

impl FromStr for Replaces {
    type Err = BadField;

    fn from_str(text: &str) -> Result<Self, BadField> {
        let allowed = "\"none\", or the id of a database, as the command's error lists it";
        let bad = |_| BadField::new("--replaces", format!("{text:?}"), allowed);
        match text {
            "none" => Ok(Self::Nothing),
            id => u64::from_str_radix(id, 16).map(Self::Database).map_err(bad),
        }
    }
}

/// The counters that must be retired before a store is bound.
pub(crate) struct Retirement {
    /// Those of other databases, whose stores are not in contact.
    silent: Vec<u64>,
    /// The counter of the store itself, if it is bound. It gets a new one.
    own: Option<u64>,
}

impl Admin {
    /// Replaces the key with which the nodes sign proofs, and returns the number of the new key.
    /// A retry may replace it again, which is harmless.
    pub async fn rotate_proof_key(&self) -> Result<u64, Error> {
        let request = pb::RotateProofKeyRequest {};
        let call =
            self.call_witness(request, |mut to, it| async move { to.rotate_proof_key(it).await });
        Ok(call.await?.rotations)
    }

    /// The status of a store. If its database went back or was replaced, waits until the store has
    /// noticed that. This client must be pinned to its cluster.
    pub(crate) async fn settled_status(&self, store: &StoreClient) -> Result<StoreStatus, Error> {
        // Read first, because a healthy database then has at least these counts.
        let (counters, mut progress, since) = (self.counters().await?, self.progress(), self.now());
        loop {
            let status = store.status().await?;
            let is_old = |it: &pb::StoreCounter| it.is_retired || it.count > status.counter_count;
            if status.cluster_id != self.config.cluster_id
                || !counters.get(&status.counter_id).is_some_and(is_old)
            {
                return Ok(status);
            }
            let state = "the store's database is an old copy, but the store has not yet heard \
                         that from its cluster";
            progress.wait(state.to_owned(), since).await?;
        }
    }

    /// Finds the databases that `store` replaces when it is bound, with `backup` or without one.
    /// Fails if that is unclear, or if a store of one of them is in contact with the cluster.
    pub(crate) async fn find_replaced(
        &self,
        store: &StoreStatus,
        backup: Option<&StoreStatus>,
        replaces: Option<Replaces>,
    ) -> Result<Retirement, Error> {
        let own = (store.cluster_id == self.config.cluster_id).then_some(store.counter_id);
        let mut others = self.counters().await?;
        others.retain(|id, counter| !counter.is_retired && Some(*id) != own);
        // A database that was bound without a counter has its own id as that of its counter.
        let ids = |it: &StoreStatus| [it.counter_id, it.database_id];
        let related = Vec::from_iter(backup.into_iter().chain([store]).flat_map(ids));
        let has_related = others.keys().any(|id| related.contains(id));
        match replaces {
            Some(Replaces::Nothing) => others.clear(),
            Some(Replaces::Database(id)) if others.contains_key(&id) => {
                others.retain(|it, _| *it == id)
            }
            Some(Replaces::Database(id)) if !self.counters().await?.contains_key(&id) => {
                let why = format!("--replaces {id:016x}: the cluster knows no such database");
                return Err(Error::Usage(format!("{why}; omit the option to see its databases")));
            }
            Some(Replaces::Database(_)) => others.clear(),
            None if has_related || own.is_some() => others.retain(|id, _| related.contains(id)),
            None => {}
        }
        let in_contact = self.find_in_contact(&others).await?;
        if replaces.is_none() && !has_related && others.len() > 1 {
            let describe = |id: &u64| match in_contact.contains(id) {
                true => format!("{id:016x} (in use)"),
                false => format!("{id:016x} (not in contact)"),
            };
            return Err(Error::Usage(format!(
                "the cluster knows several databases: {}. Name the one that this store replaces \
                 with `--replaces ID`, or pass `--replaces none` for an additional store",
                Vec::from_iter(others.keys().map(describe)).join(", ")
            )));
        }
        match in_contact.first() {
            Some(id) => Err(in_contact_error(*id)),
            None => Ok(Retirement { silent: others.into_keys().collect(), own }),
        }
    }

    /// Retires the counters, so that their databases are unbound if they return.
    pub(crate) async fn retire(&self, Retirement { silent, own }: Retirement) -> Result<(), Error> {
        for id in silent.into_iter().chain(own) {
            while let Some(&from) = self.counters().await?.get(&id).filter(|it| !it.is_retired) {
                if from.floor != PROBED && Some(id) != own {
                    return Err(in_contact_error(id));
                }
                self.swap(id, from, pb::StoreCounter { is_retired: true, ..from }).await?;
            }
        }
        Ok(())
    }

    /// Marks the counters, and returns those that a store corrects in time.
    async fn find_in_contact(&self, counters: &Counters) -> Result<Vec<u64>, Error> {
        let began = self.now();
        for (id, &from) in counters {
            self.swap(*id, from, pb::StoreCounter { floor: PROBED, ..from }).await?;
        }
        // A store needs a read and a commit, and may have just begun a poll.
        let until = self.now() + CONTACT_WAIT + 4 * (self.now() - began);
        let (mut progress, mut in_contact) = (self.progress(), Vec::new());
        while in_contact.len() < counters.len() && self.now() < until {
            progress.report("checking that the replaced store has stopped".to_owned());
            self.config.runtime.sleep(CHECK_INTERVAL).await;
            let mut now = self.counters().await?;
            now.retain(|id, it| counters.contains_key(id) && it.floor != PROBED);
            in_contact = now.into_keys().collect();
        }
        Ok(in_contact)
    }

    async fn counters(&self) -> Result<Counters, Error> {
        let request = pb::ListCountersRequest {};
        let call =
            self.call_witness(request, |mut to, it| async move { to.list_counters(it).await });
        Ok(call.await?.counters.into_iter().collect())
    }

    /// The caller reads the counter again, because a retried swap can be done and report otherwise.
    async fn swap(
        &self,
        counter_id: u64,
        from: pb::StoreCounter,
        to: pb::StoreCounter,
    ) -> Result<(), Error> {
        let request = pb::SwapCounterRequest { counter_id, from: Some(from), to: Some(to) };
        self.call_witness(request, |mut to, it| async move { to.swap_counter(it).await })
            .await
            .map(drop)
    }

    async fn call_witness<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: R,
        send: impl Fn(WitnessServiceClient<Channel>, R) -> F,
    ) -> Result<T, Error> {
        let attempt = |channel| {
            let sent = send(WitnessServiceClient::new(channel), request.clone());
            async move { Ok(sent.await?.into_inner()) }
        };
        Ok(call_cluster(&self.client()?, attempt).await?)
    }
}

fn in_contact_error(id: u64) -> Error {
    Error::Usage(format!(
        "a store of the database {id:016x} is in contact with the cluster, and could accept tokens \
         that this store refuses. Stop that store, and retry. If this store is an additional one, \
         for other resources, pass `--replaces none`"
    ))
}
