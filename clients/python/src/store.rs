//! The client of the fenced store.

use leasehold_client::{self as library, StoreClient};
use pyo3::prelude::*;

use crate::call::Call;
use crate::client::{Lease, Settings};
use crate::error::{inherited, to_python};
use crate::process::{Local, Process};

#[pyclass(frozen)]
pub(crate) struct Store(Local<StoreClient>);

#[pymethods]
impl Store {
    #[new]
    fn new(settings: Settings) -> PyResult<Self> {
        let store = StoreClient::with(settings.into_config()?).map_err(|mut bad| {
            bad.field = bad.field.replace("endpoints", "addresses").into();
            to_python(bad)
        })?;
        Ok(Self(Local::new(store)))
    }

    fn get(&self, lease: &Lease, key: String) -> PyResult<Call> {
        let fenced = self.fenced(lease)?;
        let value = async move { Ok(fenced.get(&key).await?.map(|entry| entry.value.to_vec())) };
        Ok(Call::spawn(value))
    }

    fn put(&self, lease: &Lease, key: String, value: &[u8]) -> PyResult<Call> {
        let (fenced, value) = (self.fenced(lease)?, value.to_vec());
        Ok(Call::new(async move { fenced.put(&key, value).await.map(drop) }))
    }

    fn delete(&self, lease: &Lease, key: String) -> PyResult<Call> {
        let fenced = self.fenced(lease)?;
        Ok(Call::new(async move { fenced.delete(&key).await.map(drop) }))
    }
}

impl Store {
    /// All handles of one lease share its queue of writes, so each call can have its own.
    fn fenced(&self, lease: &Lease) -> PyResult<library::FencedStore> {
        let _entered = Process::current()?.runtime.enter();
        Ok(self.0.get()?.fenced(lease.guard().ok_or_else(inherited)?))
    }
}
