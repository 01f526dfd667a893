//! The client of the fenced store.

use leasehold_client::{self as library, Error, StoreClient};
use pyo3::prelude::*;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::call::{Call, join};
use crate::client::Settings;
use crate::error::{Failure, to_python};
use crate::grant::Grant;
use crate::lease::Lease;
use crate::process::{Local, Process};

/// Key, value, version and token.
fn entry(entry: library::Entry) -> (String, Vec<u8>, u64, u64) {
    (entry.key, entry.value.to_vec(), entry.version, entry.token)
}

/// The attributes of `Mutation` in Python.
#[derive(FromPyObject)]
pub(crate) struct Mutation {
    #[pyo3(attribute("_key"))]
    key: String,
    #[pyo3(attribute("_value"))]
    value: Option<Vec<u8>>,
    #[pyo3(attribute("_appends"))]
    appends: bool,
    #[pyo3(attribute("_expected_version"))]
    expected_version: Option<u64>,
}

impl From<Mutation> for library::Mutation {
    fn from(Mutation { key, value, appends, expected_version }: Mutation) -> Self {
        let mutation = match value {
            Some(value) if appends => Self::append(key, value),
            Some(value) => Self::put(key, value),
            None => Self::delete(key),
        };
        match expected_version {
            Some(version) => mutation.expecting(version),
            None => mutation,
        }
    }
}

#[pyclass(frozen)]
pub(crate) struct Store(Local<StoreClient>);

#[pymethods]
impl Store {
    #[new]
    fn new(settings: Settings) -> PyResult<Self> {
        let store = StoreClient::with_config(settings.into_config()?).map_err(|mut bad| {
            bad.field = bad.field.replace("endpoints", "addresses").into();
            to_python(bad)
        })?;
        Ok(Self(Local::new(store)))
    }

    fn get(&self, resource: String, key: String) -> PyResult<Call> {
        let store = self.0.get()?.clone();
        let read = async move { Ok(store.get(&resource, &key, None).await?.entry.map(entry)) };
        Ok(Call::spawn(read))
    }

    fn list(&self, resource: String, prefix: String) -> PyResult<Call> {
        let store = self.0.get()?.clone();
        Ok(Call::spawn(async move {
            let entries = store.list(&resource, &prefix, None).await?;
            Ok(entries.into_iter().map(entry).collect::<Vec<_>>())
        }))
    }

    fn fenced(&self, lease: &Lease) -> PyResult<FencedStore> {
        let _entered = Process::current()?.runtime.enter();
        Ok(FencedStore(Local::new(self.0.get()?.fenced(lease.valid()?.guard()))))
    }

    fn fenced_by(&self, grant: Grant) -> PyResult<FencedStore> {
        let store = self.0.get()?;
        let fenced = grant.try_into().and_then(|grant| store.fenced_by(&grant));
        Ok(FencedStore(Local::new(fenced.map_err(to_python)?)))
    }
}

/// All handles of one lease share its queue of writes, so each call can have its own handle. The
/// handle of a grant remembers the newest revision, so Python keeps it.
#[pyclass(frozen)]
pub(crate) struct FencedStore(Local<library::FencedStore>);

#[pymethods]
impl FencedStore {
    fn get(&self, key: String) -> PyResult<Call> {
        let fenced = self.0.get()?.clone();
        Ok(Call::spawn(async move { Ok(fenced.get(&key).await?.map(entry)) }))
    }

    fn list(&self, prefix: String) -> PyResult<Call> {
        let fenced = self.0.get()?.clone();
        Ok(Call::spawn(async move {
            Ok(fenced.list(&prefix).await?.into_iter().map(entry).collect::<Vec<_>>())
        }))
    }

    /// Writes keep the order of their first polls, because the runtime starts tasks in order.
    fn write(&self, mutations: Vec<Mutation>) -> PyResult<Call> {
        let fenced = self.0.get()?.clone();
        let mutations = mutations.into_iter().map(Into::into).collect();
        Ok(Call::spawn(async move { Ok(fenced.write(mutations).await?.revision) }))
    }

    /// The call yields `None` if the run is already recorded as done. Otherwise it yields a second
    /// call, which records the run. Python does the work between the two calls.
    fn once(&self, run: String) -> PyResult<Call> {
        let fenced = self.0.get()?.clone();
        let ((begin, begun), (finish, finished)) = (oneshot::channel(), oneshot::channel());
        // `begin.send` and `finished` fail only if Python has dropped its call. The run is then not
        // recorded as done.
        let work = async move {
            let _ = begin.send(());
            finished.await.map_err(|_| Error::Closed)
        };
        Ok(Call::new(async move {
            let mut task = JoinSet::new();
            task.spawn(async move { fenced.once(&run, work).await.map_err(Failure::from) });
            if begun.await.is_err() {
                return join(&mut task).await.map(|_| None);
            }
            Ok(Some(Call::new(async move {
                let _ = finish.send(());
                join(&mut task).await
            })))
        }))
    }
}
