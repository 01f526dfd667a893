//! The Rust library's driver. `tests/system/postgresql/libraries/applications.py` has the protocol.

use std::error::Error as StdError;
use std::time::Duration;
use std::{env, io};

use futures_util::future::BoxFuture;
use leasehold_client::internal::with_causes;
use leasehold_client::{AcquireBuilder, Client, Error, LeaseGuard, LeaseSet, TransactionError};
use tokio_postgres::types::Type;
use tokio_postgres::{NoTls, SimpleQueryMessage, Transaction};

/// The value of an answer, which is empty for most commands.
type Answer = Result<String, Failure>;

/// The line that reports a failure.
struct Failure(String);

impl<E: Into<TransactionError>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = error.into();
        let text = with_causes(&error).replace('\n', " ");
        Self(match &error {
            TransactionError::Leasehold(Error::Lost(_)) => format!("lost\t{text}"),
            _ => format!("error\t{}\t{text}", error.code().map_or("-", |state| state.code())),
        })
    }
}

fn misuse(text: &str) -> Failure {
    Failure(format!("error\t-\t{text}"))
}

enum Held {
    One(LeaseGuard),
    Set(LeaseSet),
}

struct Leases {
    client: Client,
    held: Option<Held>,
    /// Whether `fence` calls `fence_with`.
    uses_function: bool,
}

impl Leases {
    /// Runs a command that neither begins nor ends a transaction.
    async fn obey(&mut self, line: &str, transaction: Option<&Transaction<'_>>) -> Answer {
        match (&Vec::from_iter(line.split('\t'))[..], &self.held, transaction) {
            (["acquire", ttl, kind, names @ ..], ..) => {
                return self.acquire(ttl, kind, names).await;
            }
            (["sql", ..], _, Some(transaction)) => {
                return Ok(first_value(&transaction.simple_query(&line["sql\t".len()..]).await?));
            }
            (["fence"], Some(held), Some(it)) if self.uses_function => held.fence_with(it).await?,
            (["fence"], Some(Held::One(lease)), Some(it)) => lease.fence(it).await?,
            (["fence"], Some(Held::Set(set)), Some(it)) => set.fence(it).await?,
            (["fence" | "sql", ..], _, None) => return Err(misuse("not a transaction")),
            (["commit" | "rollback"], _, None) => {}
            (["check"], Some(Held::One(lease)), _) => drop(lease.check()?),
            (["check"], Some(Held::Set(set)), _) => set.check()?,
            (["release"], Some(held), _) => held.end(true).await?,
            _ => return Err(misuse(&format!("unexpected command {line:?}"))),
        }
        Ok(String::new())
    }

    async fn acquire(&mut self, ttl: &str, kind: &str, names: &[&str]) -> Answer {
        if let Some(previous) = self.held.take() {
            // The protocol ignores these errors, because the lease may be lost.
            let _ = previous.end(false).await;
        }
        let ttl = Duration::from_millis(ttl.parse().map_err(|_| misuse("the ttl is no number"))?);
        let held = self.held.insert(match names {
            [name] => Held::One(with_options(self.client.acquire(name), ttl, kind).await?),
            _ => Held::Set(with_options(self.client.acquire_all(names), ttl, kind).await?),
        });
        let first = held.leases().iter().find(|lease| lease.resource() == names[0]);
        Ok(first.expect("each name has a lease").token().to_string())
    }
}

impl Held {
    fn leases(&self) -> &[LeaseGuard] {
        match self {
            Self::One(lease) => std::slice::from_ref(lease),
            Self::Set(set) => set,
        }
    }

    async fn fence_with(&self, mut transaction: &Transaction<'_>) -> Result<(), TransactionError> {
        match self {
            Self::One(lease) => lease.fence_with(&mut transaction, query).await,
            Self::Set(set) => set.fence_with(&mut transaction, query).await,
        }
    }

    /// Keeps the guards, because a test can use a lease after its release.
    async fn end(&self, work_stopped: bool) -> Result<(), Error> {
        let endings = self.leases().iter().map(|lease| lease.end(work_stopped));
        futures_util::future::join_all(endings).await.into_iter().collect()
    }
}

fn query<'a>(
    transaction: &'a mut &Transaction<'_>,
    statement: &'static str,
    argument: String,
) -> BoxFuture<'a, Result<String, tokio_postgres::Error>> {
    Box::pin(async move {
        transaction.query_typed_one(statement, &[(&argument, Type::TEXT)]).await?.try_get(0)
    })
}

fn with_options<T>(builder: AcquireBuilder<T>, ttl: Duration, kind: &str) -> AcquireBuilder<T> {
    let builder = builder.ttl(ttl).wait(Duration::from_secs(60));
    match kind {
        "shared" => builder.shared(),
        "slot" => builder.slots(2),
        _ => builder,
    }
}

fn first_value(messages: &[SimpleQueryMessage]) -> String {
    let value = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row.get(0)),
        _ => None,
    });
    value.flatten().unwrap_or_default().to_owned()
}

fn reply(answer: Answer) {
    match answer {
        Ok(value) => println!("ok\t{value}"),
        Err(Failure(line)) => println!("{line}"),
    }
}

/// Blocks only the main thread. The library and the connection run on the runtime's workers.
fn next_line() -> Option<String> {
    io::stdin().lines().next().map(|line| line.expect("the test writes UTF-8"))
}

struct Database {
    settings: String,
    connection: Option<tokio_postgres::Client>,
}

impl Database {
    async fn connect(&mut self) -> Result<&mut tokio_postgres::Client, tokio_postgres::Error> {
        let client = match self.connection.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => {
                let (client, connection) = tokio_postgres::connect(&self.settings, NoTls).await?;
                tokio::spawn(connection);
                client
            }
        };
        Ok(self.connection.insert(client))
    }

    /// Answers `begin` and the commands after it. Returns the answer to the last one.
    async fn run_transaction(&mut self, leases: &mut Leases) -> Answer {
        let transaction = self.connect().await?.transaction().await?;
        reply(Ok(String::new()));
        loop {
            match next_line().as_deref() {
                Some("commit") => break transaction.commit().await?,
                Some("rollback") | None => break transaction.rollback().await?,
                Some(line) => reply(leases.obey(line, Some(&transaction)).await),
            }
        }
        Ok(String::new())
    }
}

#[tokio::main(worker_threads = 1)]
async fn main() -> Result<(), Box<dyn StdError>> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(io::stderr).init();
    let [_, variant, host, port, user] = &Vec::from_iter(env::args())[..] else {
        return Err("usage: fence-driver tokio-postgres|rust-function HOST PORT USER".into());
    };
    let settings = format!("host={host} port={port} user={user} dbname=postgres");
    let mut database = Database { settings, connection: None };
    let uses_function = variant == "rust-function";
    let mut leases = Leases { client: Client::from_env()?, held: None, uses_function };
    while let Some(line) = next_line() {
        reply(match line.as_str() {
            "begin" => database.run_transaction(&mut leases).await,
            _ => leases.obey(&line, None).await,
        });
    }
    Ok(())
}
