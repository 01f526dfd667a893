//! Makes a payment under the account's lease. The database refuses the payment if another holder
//! has paid since.

use std::env;
use std::error::Error;
use std::time::Duration;

use leasehold_client::Client;
use tokio_postgres::NoTls;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::from_env()?;
    // Without TLS: for a database on another machine, pass a TLS connector in place of `NoTls`.
    let (mut database, connection) =
        tokio_postgres::connect(&env::var("DATABASE_URL")?, NoTls).await?;
    tokio::spawn(connection);

    let lease = client.acquire("account/7").wait(Duration::from_secs(60)).await?;
    let transaction = database.transaction().await?;
    lease.fence(&transaction).await?;
    transaction.execute("update accounts set balance = balance + 1 where id = '7'", &[]).await?;
    transaction.commit().await?;
    lease.release().await?;
    Ok(())
}
