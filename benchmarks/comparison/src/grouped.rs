//! Unfenced writes in PostgreSQL with group commit. The clients share connections, and each
//! connection commits all pending writes in one transaction. This is the baseline for the store's
//! `postgres` engine.

use std::sync::Arc;

use futures_util::future::{join3, try_join_all};
use leasehold_bench::locks::{OpError, Write, Writes};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_postgres::{Client, Error, Statement};

use crate::postgres::connect;

const TABLE: &str = "CREATE TABLE IF NOT EXISTS plain (resource text PRIMARY KEY, \
    value bytea NOT NULL) \
                     WITH (fillfactor = 50)";
const UPSERT: &str = "INSERT INTO plain VALUES ($1, $2) \
                      ON CONFLICT (resource) DO UPDATE SET value = excluded.value";
const UPSERT_ALL: &str = "INSERT INTO plain SELECT * FROM unnest($1::text[], $2::bytea[]) \
                          ON CONFLICT (resource) DO UPDATE SET value = excluded.value";
const WRITES_MAX: usize = 1_024;

struct Job {
    resource: String,
    value: Vec<u8>,
    done: oneshot::Sender<()>,
}

/// One client.
#[derive(Clone)]
pub(crate) struct GroupCommitClient(mpsc::Sender<Job>);

impl GroupCommitClient {
    /// With `at_once`, all writes of a transaction are one statement. Otherwise, each is a
    /// statement of its own.
    pub(crate) async fn open(
        endpoint: &str,
        clients: usize,
        connections: usize,
        at_once: bool,
    ) -> Result<Vec<Self>, Error> {
        let (sender, jobs) = mpsc::channel(clients);
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..connections {
            let (client, jobs) = (connect(endpoint).await?, jobs.clone());
            client.batch_execute(TABLE).await?;
            let write = client.prepare(if at_once { UPSERT_ALL } else { UPSERT }).await?;
            tokio::spawn(async move {
                let mut group = Vec::new();
                while jobs.lock().await.recv_many(&mut group, WRITES_MAX).await > 0 {
                    let committed = match at_once {
                        true => commit_as_one_statement(&client, &write, &group).await,
                        false => commit(&client, &write, &group).await,
                    };
                    if committed.is_err() {
                        return;
                    }
                    for job in group.drain(..) {
                        let _gone = job.done.send(());
                    }
                }
            });
        }
        Ok(vec![Self(sender); clients])
    }
}

async fn commit_as_one_statement(
    client: &Client,
    write: &Statement,
    group: &[Job],
) -> Result<(), Error> {
    let resources: Vec<_> = group.iter().map(|job| &*job.resource).collect();
    let values: Vec<_> = group.iter().map(|job| &*job.value).collect();
    client.execute(write, &[&resources, &values]).await.map(drop)
}

async fn commit(client: &Client, write: &Statement, group: &[Job]) -> Result<(), Error> {
    let writes = group
        .iter()
        .map(|job| async { client.execute(write, &[&&*job.resource, &&*job.value]).await });
    // Pipelines the statements.
    let (begin, commit) = (client.batch_execute("BEGIN"), client.batch_execute("COMMIT"));
    let (begun, written, committed) = join3(begin, try_join_all(writes), commit).await;
    begun.and(written.map(drop)).and(committed)
}

impl Writes for GroupCommitClient {
    async fn write(&self, write: Write<'_>) -> Result<(), OpError> {
        let (done, answer) = oneshot::channel();
        let job = Job { resource: write.resource.to_owned(), value: write.value.to_vec(), done };
        let failed = || OpError("POSTGRES_ERROR");
        self.0.send(job).await.map_err(|_| failed())?;
        answer.await.map_err(|_| failed())
    }
}
