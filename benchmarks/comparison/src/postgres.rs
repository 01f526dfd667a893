//! Fenced writes in PostgreSQL, as a program would do them: one conditional UPDATE in its own
//! transaction, which is durable before it is answered. Each client has its own connection, as is
//! usual there. The commits of the clients share fsyncs of the log.

use std::sync::Arc;

use leasehold_bench::locks::{OpError, Write, Writes};
use tokio_postgres::{Client, NoTls, Statement};

/// The token of every resource.
pub(crate) const TOKEN: u64 = 1;

/// The pages have free space, so that an updated row stays in its page and no index changes.
const TABLE: &str = "CREATE TABLE IF NOT EXISTS fenced (resource text PRIMARY KEY, \
                     token bigint NOT NULL, value bytea NOT NULL) WITH (fillfactor = 50)";
const WRITE: &str = "UPDATE fenced SET token = $2, value = $3 WHERE resource = $1 AND token <= $2";

/// One client's connection.
#[derive(Clone)]
pub(crate) struct Postgres {
    client: Arc<Client>,
    write: Statement,
}

impl Postgres {
    /// Opens a connection for each client, and creates a row for each resource.
    pub(crate) async fn open(
        endpoint: &str,
        resources: &[String],
        clients: usize,
    ) -> Result<Vec<Self>, tokio_postgres::Error> {
        let mut links = Vec::new();
        for _ in 0..clients {
            let client = connect(endpoint).await?;
            if links.is_empty() {
                client.execute(TABLE, &[]).await?;
                let insert = "INSERT INTO fenced VALUES ($1, 0, '') ON CONFLICT DO NOTHING";
                for resource in resources {
                    client.execute(insert, &[resource]).await?;
                }
            }
            let write = client.prepare(WRITE).await?;
            links.push(Self { client: Arc::new(client), write });
        }
        Ok(links)
    }

    /// Whether `fsync` and `synchronous_commit` are both on.
    pub(crate) async fn syncs(&self) -> Result<bool, tokio_postgres::Error> {
        for setting in ["fsync", "synchronous_commit"] {
            let row = self.client.query_one(&format!("SHOW {setting}"), &[]).await?;
            if row.get::<_, &str>(0) != "on" {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes with a smaller token than `TOKEN`, and returns the number of changed rows. It must be
    /// 0.
    pub(crate) async fn stale_writes(&self, resource: &str) -> Result<u64, tokio_postgres::Error> {
        let (token, value): (i64, &[u8]) = (0, b"stale");
        self.client.execute(&self.write, &[&resource, &token, &value]).await
    }
}

pub(crate) async fn connect(endpoint: &str) -> Result<Client, tokio_postgres::Error> {
    let (host, port) = endpoint.rsplit_once(':').unwrap_or((endpoint, "5432"));
    let config = format!("host={host} port={port} user=postgres dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&config, NoTls).await?;
    tokio::spawn(async move {
        // If the connection fails, each waiting call gets an error.
        let _ = connection.await;
    });
    Ok(client)
}

impl Writes for Postgres {
    async fn write(&self, write: Write<'_>) -> Result<(), OpError> {
        let token = i64::try_from(write.token).unwrap_or(i64::MAX);
        let value: &[u8] = write.value;
        let written = self.client.execute(&self.write, &[&write.resource, &token, &value]).await;
        match written {
            Ok(1) => Ok(()),
            Ok(_) => Err(OpError("STALE_TOKEN")),
            Err(_) => Err(OpError("POSTGRES_ERROR")),
        }
    }
}
