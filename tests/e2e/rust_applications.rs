//! Tests `leasehold_client::testing`, and runs the Rust examples of `docs/clients.md`.

use std::process::Command;
use std::time::Duration;

use leasehold_client::testing::Cluster;
use tokio::time::timeout;

use crate::harness::{TIMEOUT, binary, text};

/// A test cannot set variables in its own process. So this function runs the calling test again in
/// a child, with the binary's path and with settings that the test kit must ignore. Returns true in
/// that child.
fn is_in_child() -> bool {
    const PRODUCTION: &str = "production";
    if std::env::var("LEASEHOLD_CLUSTER_ID").as_deref() == Ok(PRODUCTION) {
        return true;
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]);
    child.env("LEASEHOLD_CLUSTER_ID", PRODUCTION).env("LEASEHOLD_CA", "/no/such/file");
    let output = child.env("LEASEHOLD_BINARY", binary()).output().unwrap();
    assert!(output.status.success() && text(&output).contains(" 1 passed"), "{output:?}");
    false
}

#[tokio::test]
async fn a_cut_affects_only_its_own_cluster_and_a_dropped_cluster_stops() {
    if !is_in_child() {
        return;
    }
    let (cut, other) = tokio::join!(Cluster::start(), Cluster::start());
    let lease = cut.client().acquire("a").ttl(Duration::from_secs(3)).await.unwrap();
    let kept = other.client().acquire("a").await.unwrap();
    cut.cut_off();
    timeout(TIMEOUT, lease.notice()).await.unwrap();
    cut.reconnect();
    kept.release().await.unwrap();

    let child = cut.env(Command::new(binary()).args(["acquire", "b"])).output().unwrap();
    assert!(child.status.success(), "{child:?}");
    let store = cut.store_config().endpoints.remove(0);
    drop(cut);
    std::net::TcpStream::connect(store).unwrap_err();
}

#[rustfmt::skip]
mod guide_with_run {
    use std::time::Duration;

    use leasehold_client::{Client, Error, StoreClient};

    async fn report(client: &Client, store: &StoreClient, work: impl Future) -> Result<(), Error> {
        let request = client.acquire("jobs/report").ttl(Duration::from_secs(10));
        let result = request.run(async |lease| {
            let fenced = store.fenced(lease); // adds the token to every write
            fenced.put("status", "running").await?;
            work.await; // cancelled before the lease ends
            fenced.put("status", "done").await
        });
        match result.await {
            Err(error) if error.is_held() => Ok(()), // another host runs the job
            result => result.map(drop),
        }
    }

    use leasehold_client::testing::Cluster;

    pub(super)
    async fn a_report_stops_when_it_loses_its_lease() {
        let cluster = Cluster::start().await;
        let (client, store) = (cluster.client(), cluster.store());

        let taken_over = async { cluster.take_over("jobs/report").await.release().await };
        assert!(matches!(report(&client, &store, taken_over).await, Err(Error::Lost(_))));

        let cut_off = async {
            cluster.cut_off(); // until `cluster.reconnect()`
            std::future::pending::<()>().await;
        };
        assert!(matches!(report(&client, &store, cut_off).await, Err(Error::Lost(_))));
    }
}

#[rustfmt::skip]
mod guide_with_notice {
    use leasehold_client::{Client, Error, StoreClient};

    pub(super)
    async fn report(client: &Client, store: &StoreClient, work: impl Future) -> Result<(), Error> {
        let lease = client.acquire("jobs/report").await?;
        let status = tokio::select! {
            biased;
            () = lease.notice() => "interrupted", // the lease ends soon
            _ = work => "done",
        };
        store.fenced(&lease).put("status", status).await?;
        lease.release().await // an error if the lease was lost
    }
}

#[tokio::test]
async fn the_examples_of_the_guide_work() {
    if !is_in_child() {
        return;
    }
    let words = |code: &str| code.replace("pub(super)", "").split_whitespace().collect::<String>();
    let guide = include_str!("../../docs/clients.md").split("\n## Rust\n").nth(1).unwrap();
    let section = guide.split("\n## ").next().unwrap().replace("#[tokio::test]", "");
    let examples = Vec::from_iter(section.split("```rust,no_run").skip(1));
    assert_eq!(examples.len(), 3);
    for example in examples {
        let code = example.split("```").next().unwrap();
        assert!(words(include_str!("rust_applications.rs")).contains(&words(code)), "{code}");
    }

    guide_with_run::a_report_stops_when_it_loses_its_lease().await;
    let cluster = Cluster::start().await;
    let (client, store) = (cluster.client(), cluster.store());
    guide_with_notice::report(&client, &store, async {}).await.unwrap();
    let status = store.get("jobs/report", "status", None).await.unwrap();
    assert_eq!(status.entry.unwrap().value, "done");
}
