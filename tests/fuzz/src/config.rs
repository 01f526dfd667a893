//! Config files of the lease server and of the store. An accepted file has all values within their
//! bounds, and gives the same config when all keys are written out and read again. A refused file
//! gives a reason.

use std::time::Duration;

use leasehold_server::Config;
use leasehold_store::Config as StoreConfig;

/// The first byte selects the program to which the file belongs.
pub fn check(bytes: &[u8]) {
    let Some((whose, text)) = bytes.split_first() else { return };
    let Ok(text) = str::from_utf8(text) else { return };
    match whose % 2 {
        0 => server(text),
        _ => store(text),
    }
}

fn server(text: &str) {
    let config = match Config::parse(text) {
        Ok(config) => config,
        Err(error) => return assert!(!error.to_string().is_empty()),
    };
    within_bounds(&config);
    let again = Config::parse(&spelled_out(&config)).expect("what was accepted is accepted again");
    assert_eq!(Config { monitor: config.monitor.clone(), ..again }, config);
}

fn within_bounds(config: &Config) {
    assert!(config.client_listen != config.peer_listen && config.client_listen.port() > 0);
    assert!((1..=64).contains(&config.runtime_threads));
    let timing = &config.timing;
    assert!(
        timing.heartbeat * 3 <= timing.election_min && timing.election_min < timing.election_max
    );
    assert!(timing.election_max <= Duration::from_secs(60) && !timing.heartbeat.is_zero());
    assert!(config.cluster.check().is_ok());
    assert!(config.snapshots.keep <= config.snapshots.entries);
    assert!(config.limits.queue_bytes_max >= config.limits.batch_bytes_max);
}

fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

fn lasting(duration: Duration) -> String {
    quoted(&humantime::format_duration(duration).to_string())
}

fn lasting_ms(ms: u64) -> String {
    lasting(Duration::from_millis(ms))
}

/// A config file with all keys.
fn spelled_out(config: &Config) -> String {
    let Config {
        cluster_name,
        name,
        data_dir,
        client_address,
        peer_address,
        timing,
        limits,
        snapshots,
        cluster,
        log,
        ..
    } = config;
    let mut text = format!(
        "cluster_name = \"{cluster_name}\"\nname = \"{name}\"\n\
         client_address = \"{client_address}\"\n\
         peer_address = \"{peer_address}\"\ndata_dir = {}\nclient_listen = \"{}\"\n\
         peer_listen = \"{}\"\nruntime_threads = {}\n",
        quoted(&data_dir.display().to_string()),
        config.client_listen,
        config.peer_listen,
        config.runtime_threads,
    );
    text += &format!(
        "[timing]\nheartbeat = {}\nelection_min = {}\nelection_max = {}\ndrain = {}\n\
         client_keepalive = {}\nclient_keepalive_timeout = {}\nwatch_progress = {}\n",
        lasting(timing.heartbeat),
        lasting(timing.election_min),
        lasting(timing.election_max),
        lasting(timing.drain),
        lasting(timing.client_keepalive),
        lasting(timing.client_keepalive_timeout),
        lasting(timing.watch_progress),
    );
    text += "[limits]\n";
    for (key, value) in [
        ("connections_max", limits.connections_max),
        ("streams_per_connection_max", limits.streams_per_connection_max),
        ("message_bytes_max", limits.message_bytes_max),
        ("waiting_calls_max", limits.waiting_calls_max),
        ("sessions_max", limits.sessions_max),
        ("session_attempts_max", limits.session_attempts_max),
        ("session_renewals_max", limits.session_renewals_max),
        ("watches_max", limits.watches_max),
        ("events_retained_max", limits.events_retained_max),
        ("history_records_max", limits.history_records_max),
        ("streams_per_client_max", limits.streams_per_client_max),
        ("requests_per_client_max", limits.requests_per_client_max),
        ("batch_commands_max", limits.batch_commands_max),
        ("batch_bytes_max", limits.batch_bytes_max),
        ("batches_in_flight_max", limits.batches_in_flight_max),
        ("queue_commands_max", limits.queue_commands_max),
        ("queue_bytes_max", limits.queue_bytes_max),
    ] {
        text += &format!("{key} = {value}\n");
    }
    text += &format!(
        "[snapshots]\nentries = {}\nbytes = {}\nkeep = {}\n",
        snapshots.entries, snapshots.bytes, snapshots.keep
    );
    text += &format!(
        "[cluster]\nclaims_max = {}\nwaiters_per_resource_max = {}\n\
         claims_per_client_max = {}\nwaiters_per_client_max = {}\nttl_min = {}\nttl_max = {}\n\
         ended_memory = {}\nended_memory_max = {}\nstamp_interval = {}\n\
         ends_per_entry = {}\nclaim_bytes_max = {}\nlock_delay_max = {}\n",
        cluster.claims_max,
        cluster.waiters_per_resource_max,
        cluster.claims_per_client_max,
        cluster.waiters_per_client_max,
        lasting(cluster.ttl_min.as_duration()),
        lasting(cluster.ttl_max.as_duration()),
        lasting_ms(cluster.ended_memory_ms),
        cluster.ended_memory_max,
        lasting_ms(cluster.stamp_interval_ms),
        cluster.ends_per_entry,
        cluster.claim_bytes_max,
        lasting_ms(cluster.lock_delay_max.as_ms()),
    );
    text += &format!("[tls]\nplain_text = {}\n", config.tls.plain_text);
    text += &format!("[peer_tls]\nplain_text = {}\n", config.peer_tls.plain_text);
    let format = format!("{:?}", log.format).to_lowercase();
    text += &format!("[log]\nformat = \"{format}\"\nfilter = {}\n", quoted(&log.filter));
    text
}

fn store(text: &str) {
    let config = match StoreConfig::parse(text) {
        Ok(config) => config,
        Err(error) => return assert!(!error.to_string().is_empty()),
    };
    assert!(!config.data_dir.as_os_str().is_empty());
    assert!((1..=1_000_000_000).contains(&config.resources_max));
    assert!((1..=65_536).contains(&config.queue_max));
    assert!((1..=256).contains(&config.runtime_threads));
    let again = StoreConfig::parse(&store_spelled_out(&config));
    let again = again.expect("what was accepted is accepted again");
    assert_eq!(StoreConfig { monitor: config.monitor.clone(), ..again }, config);
}

fn store_spelled_out(config: &StoreConfig) -> String {
    format!(
        "data_dir = {}\nlisten = \"{}\"\nfloor = {}\ncluster_id = {}\nresources_max = {}\n\
         resources_per_client_max = {}\n\
         bytes_per_client_max = {}\nqueue_max = {}\nverify_on_open = {}\nruntime_threads = {}\n\
         [tls]\nplain_text = {}\n[log]\nformat = \"{}\"\nfilter = {}\n",
        quoted(&config.data_dir.display().to_string()),
        config.listen,
        config.floor.get(),
        quoted(config.cluster_id.as_ref().map_or("", |id| id.as_str())),
        config.resources_max,
        config.resources_per_client_max,
        config.bytes_per_client_max.unwrap_or(0),
        config.queue_max,
        config.verify_on_open,
        config.runtime_threads,
        config.tls.plain_text,
        format!("{:?}", config.log.format).to_lowercase(),
        quoted(&config.log.filter),
    )
}
