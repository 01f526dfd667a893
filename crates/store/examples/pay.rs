//! Makes a payment under the account's lease. The database refuses the payment if another holder
//! has paid since.

use std::env;
use std::error::Error;
use std::time::Duration;

use leasehold_client::{Client, ClientConfig};
use tokio_postgres::NoTls;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = env::var("LEASEHOLD_ENDPOINTS")?.split(',').map(str::to_owned).collect();
    let client = Client::new(ClientConfig { endpoints, ..ClientConfig::default() })?;
    // Without TLS: for a database on another machine, pass a TLS connector in place of `NoTls`.
    let (mut database, connection) =
        tokio_postgres::connect(&env::var("DATABASE_URL")?, NoTls).await?;
    tokio::spawn(connection);

    let lease = client.acquire("account/7").wait(Duration::from_secs(60)).await?;
    let token = i64::try_from(lease.token().get())?;
    let transaction = database.transaction().await?;
    transaction.execute("select leasehold.fence('account/7', $1)", &[&token]).await?;
    transaction.execute("update accounts set balance = balance + 1 where id = '7'", &[]).await?;
    transaction.commit().await?;
    lease.release().await?;
    Ok(())
}
