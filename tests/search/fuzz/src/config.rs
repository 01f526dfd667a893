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
    let again = Config::parse(&config.to_toml()).expect("what was accepted is accepted again");
    // Without a CA, `require_client_certificate` has no effect and is not printed.
    let (tls, peer_tls) = (config.tls.clone(), config.peer_tls.clone());
    assert_eq!(Config { tls, peer_tls, ..again }, config);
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
    assert!(config.snapshots.keep_entries <= config.snapshots.entries);
}

fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

fn store(text: &str) {
    let config = match StoreConfig::parse(text) {
        Ok(config) => config,
        Err(error) => return assert!(!error.to_string().is_empty()),
    };
    assert!(!config.data_dir.as_os_str().is_empty());
    assert!((1..=1_000_000_000).contains(&config.resources_max));
    assert!((1..=256).contains(&config.runtime_threads));
    let again = StoreConfig::parse(&store_config_to_toml(&config));
    let again = again.expect("what was accepted is accepted again");
    assert_eq!(StoreConfig { monitor: config.monitor.clone(), ..again }, config);
}

fn store_config_to_toml(config: &StoreConfig) -> String {
    format!(
        "data_dir = {}\nlisten = \"{}\"\nfloor = {}\ncluster_id = {}\nresources_max = {}\n\
         resources_per_client_max = {}\n\
         verify_on_open = {}\nruntime_threads = {}\n\
         [tls]\nplain_text = {}\n[log]\nformat = \"{}\"\nfilter = {}\n",
        quoted(&config.data_dir.display().to_string()),
        config.listen,
        config.floor.get(),
        quoted(config.cluster_id.as_ref().map_or("", |id| id.as_str())),
        config.resources_max,
        config.resources_per_client_max,
        config.verify_on_open,
        config.runtime_threads,
        config.tls.plain_text,
        format!("{:?}", config.log.format).to_lowercase(),
        quoted(&config.log.filter),
    )
}
