//! Starts a store, and builds requests for it.
#![allow(unreachable_pub, reason = "short")]

mod cluster;

use std::time::Duration;

use leasehold_api::Failure;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::mutation::Operation;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_host::CONNECTION_WINDOW_BYTES;
use leasehold_store::{Config, ServeError, Server};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// The timeout of every wait in these tests. Reaching it indicates a bug.
pub const TIMEOUT: Duration = Duration::from_secs(30);

pub type Client = StoreServiceClient<Channel>;

/// A running store.
pub struct Store {
    pub client: Client,
    pub address: String,
    pub stop: oneshot::Sender<()>,
    pub served: JoinHandle<Result<(), ServeError>>,
}

pub fn config(dir: &tempfile::TempDir) -> Config {
    let listen = "127.0.0.1:0".parse().expect("an address");
    Config { data_dir: dir.path().join("store"), listen, ..Config::default() }
}

pub fn temporary() -> tempfile::TempDir {
    tempfile::tempdir().expect("a directory for the test")
}

/// Starts a store, and binds a new one to the cluster "home".
pub async fn start(config: Config) -> Store {
    let mut store = start_unbound(config).await;
    let status = store.client.status(pb::StatusRequest::default()).await.expect("answers");
    if status.into_inner().cluster_id.is_empty() {
        store.admin().await.adopt(adopt("home")).await.expect("binds");
    }
    store
}

pub fn adopt(cluster_id: &str) -> pb::AdoptRequest {
    pb::AdoptRequest {
        cluster_id: cluster_id.into(),
        first_token: 1,
        database_id: 0,
        is_new_cluster: true,
    }
}

/// A runtime for one server, which lasts as long as the process. On the test's single thread, a
/// flood of requests would keep the servers of a slow machine from meeting their deadlines.
fn own_runtime(threads: usize) -> &'static Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    Box::leak(Box::new(runtime.expect("a runtime")))
}

pub async fn start_unbound(config: Config) -> Store {
    let runtime = own_runtime(config.runtime_threads);
    let server = runtime.spawn(Server::bind(config)).await.expect("no panic").expect("starts");
    let address = format!("http://{}", server.address());
    let (stop, stopped) = oneshot::channel::<()>();
    let served = runtime.spawn(server.run(cluster::start(), async move {
        let _told_or_dropped = stopped.await;
    }));
    let endpoint = Endpoint::from_shared(address.clone())
        .expect("an address")
        .initial_stream_window_size(u32::from(u16::MAX))
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let client = Client::new(endpoint.connect().await.expect("connects"));
    Store { client, address, stop, served }
}

impl Store {
    pub async fn admin(&self) -> StoreAdminServiceClient<Channel> {
        StoreAdminServiceClient::connect(self.address.clone()).await.expect("connects")
    }

    pub async fn stop(self) -> Result<(), ServeError> {
        let Self { client, stop, served, .. } = self;
        drop(client);
        stop.send(()).expect("it runs");
        timeout(TIMEOUT, served).await.expect("stops in time").expect("does not panic")
    }
}

pub fn put(key: &str, value: impl Into<Vec<u8>>) -> pb::Mutation {
    let put = pb::Put { key: key.to_owned(), value: value.into().into() };
    pb::Mutation { operation: Some(Operation::Put(put)), expected_version: None }
}

pub fn append(key: &str, value: &str) -> pb::Mutation {
    let append = pb::Append { key: key.to_owned(), value: value.to_owned().into() };
    pb::Mutation { operation: Some(Operation::Append(append)), expected_version: None }
}

pub fn delete(key: &str) -> pb::Mutation {
    let delete = pb::Delete { key: key.to_owned() };
    pb::Mutation { operation: Some(Operation::Delete(delete)), expected_version: None }
}

pub fn write<const N: usize>(
    resource: &str,
    token: u64,
    sequence: u64,
    mutations: [pb::Mutation; N],
) -> pb::WriteRequest {
    let (resource, cluster_id) = (resource.to_owned(), String::new());
    pb::WriteRequest {
        resource,
        token,
        sequence,
        mutations: mutations.into(),
        cluster_id,
        proof: Default::default(),
        database_id: 0,
        unchanged_since: None,
    }
}

pub fn get(resource: &str, key: &str) -> pb::GetRequest {
    let (resource, key) = (resource.to_owned(), key.to_owned());
    pb::GetRequest { resource, key, ..pb::GetRequest::default() }
}

pub fn list(resource: &str) -> pb::ListRequest {
    pb::ListRequest { resource: resource.to_owned(), ..pb::ListRequest::default() }
}

pub fn failure(status: &Status) -> Failure {
    Failure::from_status(status).unwrap_or_else(|| panic!("no details: {status:?}"))
}

pub fn assert_refused(status: &Status, code: Code, reason: &str) {
    let failure = failure(status);
    assert_eq!((failure.code, failure.reason.as_str()), (code, reason), "{failure:?}");
}
