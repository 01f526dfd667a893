//! `leasehold dev --control`: a cluster that the test kit of a client library controls through
//! stdin and stdout. `tests/conformance/README.md` specifies the protocol.

use std::io::{self, BufRead};
use std::os::unix::process::parent_id;
use std::time::Duration;

use leasehold_admin::InitOptions;
use leasehold_client::ClientConfig;
use leasehold_host::raise_open_files;
use leasehold_types::Address;
use serde_json::json;
use tokio::sync::mpsc;

use super::cluster::Cluster;
use super::interventions::{end_others, revoke};
use super::relay::Relay;
use crate::exit::{Exit, Failure, USAGE};
use crate::output::print_line;
use crate::signals;

/// The time limit for each request. It is long, because the machines that run tests are often busy.
const TIMEOUT: Duration = Duration::from_secs(60);
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
const COMMANDS: &str =
    r#"["cut-off"], ["reconnect"], ["revoke",RESOURCE] or ["end-others",RESOURCE,HOLDER]"#;

/// Runs one node and a store until stdin ends, the parent process exits, or a signal arrives.
pub(crate) async fn run() -> Result<Exit, Failure> {
    let (parent, mut signals) = (parent_id(), signals::catch_termination()?);
    // The relay needs two file descriptors for each connection.
    raise_open_files();
    let relay = Relay::bind().await?;
    // The node advertises the relay, because clients would otherwise learn to bypass it.
    let endpoint = Address::new("address", &relay.address()?.to_string())?;
    let mut started = None;
    let work = async {
        let init = InitOptions::default();
        let cluster = Cluster::start(None, Some(1), false, Some(&endpoint), &init).await?;
        let cluster = started.insert(cluster);
        let config = cluster.client_config(TIMEOUT);
        let node = &config.endpoints[0];
        relay.connect(node);
        print_line(&json!(["ok", endpoint.as_str(), node, cluster.store_address()]).to_string())?;
        cluster.report_exits_during(answer_commands(&relay, &config)).await
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        Err(error) = relay.serve() => Err(Failure::other(format!("the relay has failed: {error}"))),
        () = parent_exit(parent) => Ok(()),
        _ = signals.next() => Ok(()),
    };
    if let Some(cluster) = started {
        cluster.stop().await;
    }
    outcome.map(|()| Exit::Done)
}

/// The end of stdin is not enough, because a forked child of a killed test keeps the pipe open.
async fn parent_exit(parent: u32) {
    while parent_id() == parent {
        tokio::time::sleep(PARENT_POLL_INTERVAL).await;
    }
}

/// Executes one command at a time, and replies when it has taken effect.
async fn answer_commands(relay: &Relay, config: &ClientConfig) -> Result<(), Failure> {
    // Reads on its own thread, because a blocking read cannot be cancelled.
    let (sender, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        io::stdin().lock().split(b'\n').try_for_each(|line| sender.blocking_send(line))
    });
    while let Some(line) = lines.recv().await {
        let reply = match execute(&line?, relay, config).await {
            Ok(values) => [vec!["ok".to_owned()], values].concat(),
            Err(failure) if failure.code == USAGE => vec!["refused".to_owned(), failure.message],
            Err(failure) => vec!["failed".to_owned(), failure.message],
        };
        print_line(&json!(reply).to_string())?;
    }
    Ok(())
}

async fn execute(
    line: &[u8],
    relay: &Relay,
    config: &ClientConfig,
) -> Result<Vec<String>, Failure> {
    let refusal = |problem| Failure::usage(format!("{problem}; send {COMMANDS}"));
    let words: Vec<String> = serde_json::from_slice(line)
        .map_err(|error| refusal(format!("the line is no JSON array of strings: {error}")))?;
    match Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["cut-off"] => relay.cut().await,
        ["reconnect"] => relay.connect(&config.endpoints[0]),
        ["revoke", resource] => revoke(config, resource).await?,
        ["end-others", resource, rival] => {
            return end_others(config, resource, rival).await.map(Vec::from);
        }
        _ => return Err(refusal(format!("{words:?} is no command"))),
    }
    Ok(Vec::new())
}
