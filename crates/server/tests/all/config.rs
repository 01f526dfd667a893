//! Tests of the config: the example has the defaults, and errors name the bad key or variable.

use std::path::Path;
use std::time::Duration;

use leasehold_limits::table::NODE_BUFFERS;
use leasehold_server::{BadConfig, Config, ConfigError, ConfigSources};
use leasehold_types::with_causes;

const SHORT: &str = r#"
cluster_name = "example"
name = "lease-1"
data_dir = "/var/lib/leasehold"
client_listen = "127.0.0.1:7100"
peer_listen = "127.0.0.1:7200"
"#;

fn example() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/leasehold.toml");
    std::fs::read_to_string(path).expect("the example is there")
}

/// Parses the example with one line replaced.
fn parse_example_with(line: &str, other: &str) -> Result<Config, BadConfig> {
    let example = example();
    assert!(example.contains(line), "the example has no {line:?}");
    Config::parse(&example.replacen(line, other, 1))
}

#[track_caller]
fn refused_field(line: &str, other: &str) -> String {
    match parse_example_with(line, other).expect_err(other) {
        BadConfig::BadField(bad) => bad.field.into_owned(),
        error => panic!("{other:?} was refused with {error}"),
    }
}

#[test]
fn the_example_config_matches_the_defaults() {
    let example = Config::parse(&example()).expect("the example is a good config");
    let short = Config::parse(SHORT).expect("the short one as well");
    assert_eq!(Config { written_settings: Default::default(), ..example }, short);
}

#[test]
fn the_example_lists_every_key_and_fixed_limits_are_not_configurable() {
    let example = example();
    let shape = format!("{:#?}", Config::parse(&example).expect("a valid config"));
    let spelled_otherwise = ["request_id_retention_ms", "monitor", "prefixes", "written_settings"];
    let fixed = ["stamp_interval_ms", "ends_per_entry", "client_keepalive", "watch_progress"];
    for line in shape.lines() {
        let Some((key, _)) = line.trim().split_once(':') else { continue };
        let is_key = key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        if fixed.contains(&key) || NODE_BUFFERS.iter().any(|limit| limit.name == key) {
            for section in ["[timing]", "[limits]", "[cluster]"] {
                let error =
                    parse_example_with(section, &format!("{section}\n{key} = 1")).expect_err(key);
                assert!(with_causes(&error).contains("unknown"), "{error:?}");
            }
        } else if is_key && !key.is_empty() && !spelled_otherwise.contains(&key) {
            assert!(
                ["", "#   "].iter().any(|mark| example.contains(&format!("\n{mark}{key} = ")))
                    || example.contains(&format!("[{key}]")),
                "the example lacks {key}"
            );
        }
    }
}

#[test]
fn the_defaults_suit_a_multi_host_cluster() {
    let config = Config::parse(SHORT).expect("a valid config");
    let ms = Duration::from_millis;
    let timing = &config.timing;
    assert_eq!(
        (timing.heartbeat, timing.election_min, timing.election_max),
        (ms(50), ms(150), ms(300))
    );
    assert_eq!(config.cluster.ttl_min.as_ms(), 1_000);
    assert_eq!(config.runtime_threads, 1);
}

#[test]
fn an_unknown_key_is_reported_in_every_section() {
    for section in
        ["[timing]", "[limits]", "[snapshots]", "[cluster]", "[log]", "name = \"lease-1\""]
    {
        let error =
            parse_example_with(section, &format!("{section}\nhearbeat = 1")).expect_err(section);
        assert!(matches!(error, BadConfig::Form(_)), "{section}");
        assert!(with_causes(&error).contains("hearbeat"), "{error:?}");
    }
}

#[test]
fn the_error_identifies_a_missing_key() {
    for key in ["cluster_name", "data_dir", "client_listen", "peer_listen"] {
        let short: String = SHORT
            .lines()
            .filter(|line| !line.starts_with(key))
            .map(|line| format!("{line}\n"))
            .collect();
        let error = Config::parse(&short).expect_err(key);
        assert!(with_causes(&error).contains(key), "{error:?}");
    }
}

#[test]
fn a_type_error_includes_the_line_and_key() {
    let cases = [
        ("heartbeat = \"50ms\"", "heartbeat = 100"),
        ("heartbeat = \"50ms\"", "heartbeat = \"a while\""),
        ("heartbeat = \"50ms\"", "heartbeat = \"-5s\""),
        ("name = \"lease-1\"", "name = 1"),
        ("runtime_threads = 1", "runtime_threads = 1.5"),
        ("format = \"text\"", "format = \"xml\""),
    ];
    for (line, other) in cases {
        let error = with_causes(&parse_example_with(line, other).expect_err(other));
        let (key, _) = other.split_once(" = ").expect("a key and a value");
        assert!(error.contains("line ") && error.contains(&format!("`{key}`")), "{error}");
    }
}

#[test]
fn an_out_of_range_error_includes_the_key() {
    let cases = [
        ("cluster_name = \"example\"", "cluster_name = \"\"", "cluster_name"),
        ("cluster_name = \"example\"", "cluster_name = \"a\\u0007\"", "cluster_name"),
        ("name = \"lease-1\"", "name = \"lease 1\"", "name"),
        ("data_dir = \"/var/lib/leasehold\"", "data_dir = \"\"", "data_dir"),
        ("data_dir = \"/var/lib/leasehold\"", "data_dir = \"/dev/null\"", "data_dir"),
        (
            "client_listen = \"127.0.0.1:7100\"",
            "client_listen = \"127.0.0.1:65536\"",
            "client_listen",
        ),
        ("client_listen = \"127.0.0.1:7100\"", "client_listen = \"here\"", "client_listen"),
        ("peer_listen = \"127.0.0.1:7200\"", "peer_listen = \"127.0.0.1:7100\"", "peer_listen"),
        ("peer_listen = \"127.0.0.1:7200\"", "peer_listen = \"127.0.0.1:0\"", "peer_listen"),
        ("runtime_threads = 1", "runtime_threads = 0", "runtime_threads"),
        (
            "advertise_client_address = \"127.0.0.1:7100\"",
            "advertise_client_address = \"127.0.0.1:99999\"",
            "advertise_client_address",
        ),
        (
            "advertise_peer_address = \"127.0.0.1:7200\"",
            "advertise_peer_address = \"http://a:1\"",
            "advertise_peer_address",
        ),
        ("heartbeat = \"50ms\"", "heartbeat = \"51ms\"", "timing.heartbeat"),
        ("election_min = \"150ms\"", "election_min = \"300ms\"", "timing.election_min"),
        ("election_min = \"150ms\"", "election_min = \"0s\"", "timing.election_min"),
        ("election_max = \"300ms\"", "election_max = \"2min\"", "timing.election_max"),
        (
            "replace_emptied_after = \"0s\"",
            "replace_emptied_after = \"999ms\"",
            "timing.replace_emptied_after",
        ),
        ("connections_max = 10000", "connections_max = 0", "limits.connections_max"),
        ("entries = 10000", "entries = 0", "snapshots.entries"),
        ("entries = 10000", "entries = 999", "snapshots.keep_entries"),
        ("keep_entries = 1000", "keep_entries = 10001", "snapshots.keep_entries"),
        ("ttl_min = \"1s\"", "ttl_min = \"0s\"", "cluster.ttl_min"),
        ("ttl_min = \"1s\"", "ttl_min = \"100us\"", "cluster.ttl_min"),
        ("ttl_min = \"1s\"", "ttl_min = \"25h\"", "cluster.ttl_min"),
        ("ttl_max = \"1day\"", "ttl_max = \"500ms\"", "cluster.ttl_min"),
        ("ttl_max = \"1day\"", "ttl_max = \"2days\"", "cluster.ttl_max"),
        (
            "request_id_retention = \"1m\"",
            "request_id_retention = \"10ms\"",
            "cluster.request_id_retention",
        ),
        ("lock_delay_max = \"1h\"", "lock_delay_max = \"2days\"", "cluster.lock_delay_max"),
        ("claims_max = 2000000", "claims_max = 0", "cluster.claims_max"),
        ("filter = \"info,openraft=error,openraft::raft=off\"", "filter = \" \"", "log.filter"),
        (
            "filter = \"info,openraft=error,openraft::raft=off\"",
            "filter = \"info,=[\"",
            "log.filter",
        ),
    ];
    for (line, other, field) in cases {
        assert_eq!(refused_field(line, other), field, "{other}");
    }
}

#[test]
fn an_error_gives_the_actual_and_the_allowed_value() {
    let error = parse_example_with("ttl_min = \"1s\"", "ttl_min = \"3ms\"").expect_err("too short");
    assert_eq!(error.to_string(), "cluster.ttl_min: got 3 ms, expected 4 ms or more");
}

#[test]
fn a_missing_file_error_includes_the_path() {
    let error = Config::load(&ConfigSources::file(Path::new("/nowhere/leasehold.toml")))
        .expect_err("not there");
    assert!(error.to_string().contains("/nowhere/leasehold.toml"));
}

#[test]
fn a_config_error_includes_the_file_path() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("leasehold.toml");
    for text in [
        "no_such_key = 1".to_owned(),
        example().replace("keep_entries = 1000", "keep_entries = 10001"),
    ] {
        std::fs::write(&file, text).expect("written");
        let error = Config::load(&ConfigSources::file(&file)).expect_err("not a good config");
        assert_eq!(error.to_string(), file.display().to_string());
    }
}

/// Loads the short file with these variables.
fn with_variables(variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, format!("{SHORT}timing.election_max = '7s'\n")).expect("written");
    let variables = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    Config::load(&ConfigSources { variables, ..ConfigSources::file(file.path()) })
}

#[test]
fn environment_variables_can_set_every_config_key() {
    let changed = example()
        .replace("keep_entries = 1000", "keep_entries = 9")
        .replace("= []", "= ['a/', 'b,']");
    let config = Config::parse(&changed).expect("a valid config");
    let printed: toml::Table = config.to_toml().parse().expect("TOML");
    let mut sources = ConfigSources::default();
    let mut set = |key: &str, value: &toml::Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        sources.variables.insert(format!("LEASEHOLD__{}", key.to_uppercase()), text.into());
    };
    for (name, value) in &printed {
        match value.as_table() {
            Some(keys) => {
                keys.iter().for_each(|(key, value)| set(&format!("{name}__{key}"), value))
            }
            None => set(name, value),
        }
    }
    assert!(sources.variables.len() > 30);
    assert_eq!(Config::load(&sources).expect("good variables"), config);
}

#[test]
fn the_printed_config_lists_only_explicit_cluster_settings_with_their_set_commands() {
    assert!(!with_variables(&[]).expect("a valid config").to_toml().contains("[cluster]"));
    let config = with_variables(&[("LEASEHOLD__CLUSTER__TTL_MAX", "90min")]).expect("a good value");
    let end = "only at `leasehold cluster init`. For an existing cluster, run:\n\
               #   leasehold cluster set ttl_max 1h30m\n[cluster]\nttl_max = \"1h 30m\"\n";
    assert!(config.to_toml().ends_with(end), "{}", config.to_toml());
    assert_eq!(Config::parse(&config.to_toml()).expect("a valid config"), config);
}

#[test]
fn an_environment_variable_overrides_one_key_and_is_parsed_as_its_type() {
    let config = with_variables(&[
        ("LEASEHOLD__NAME", "007"),
        ("LEASEHOLD__MONITORED_PREFIXES", "jobs/, 12"),
        ("LEASEHOLD__RUNTIME_THREADS", "2\n"),
        ("LEASEHOLD__TIMING__HEARTBEAT", "20ms"),
    ]);
    let others = "monitored_prefixes = ['jobs/', '12']\nruntime_threads = 2\n\
                  timing = { election_max = '7s', heartbeat = '20ms' }";
    let same = Config::parse(&format!("{}{others}", SHORT.replace("lease-1", "007")));
    assert_eq!(config.expect("good variables"), same.expect("a valid config"));
}

#[test]
fn an_invalid_environment_variable_is_reported_with_the_allowed_values() {
    for (name, value, allowed) in [
        ("LEASEHOLD__TIMING__HEARBEAT", "s3cret", "`heartbeat`"),
        ("LEASEHOLD__TIMING_HEARTBEAT", "s3cret", "`timing`"),
        ("LEASEHOLD_TIMING__HEARTBEAT", "20ms", "LEASEHOLD__SECTION__KEY"),
        ("LEASEHOLD__timing__heartbeat", "20ms", "LEASEHOLD__SECTION__KEY"),
        ("LEASEHOLD__TIMING", "20ms", "LEASEHOLD__SECTION__KEY"),
        ("LEASEHOLD__TIMING__HEARTBEAT__MS", "20", "`heartbeat`"),
        ("LEASEHOLD__", "s3cret", "`cluster_name`"),
        ("LEASEHOLD__TIMING__HEARTBEAT", "20", "a duration"),
        ("LEASEHOLD__TIMING__REPLACE_EMPTIED_AFTER", "5M", "m or min"),
        ("LEASEHOLD__CLUSTER__REQUEST_ID_RETENTION", "5M", "m or min"),
        ("LEASEHOLD__TIMING__HEARTBEAT", "1s", "5ms to 50ms"),
        ("LEASEHOLD__RUNTIME_THREADS", "s3cret", "a whole number"),
        ("LEASEHOLD__RUNTIME_THREADS", "0", "1 to 64"),
        ("LEASEHOLD__METRICS__TLS", "yes", "true or false"),
        ("LEASEHOLD__MONITORED_PREFIXES", "['s3cret", "a list"),
        ("LEASEHOLD__DATA_DIR", "", "a directory"),
    ] {
        let error = with_variables(&[(name, value)]).expect_err(name);
        let said = with_causes(&error);
        assert_eq!(error.origin, name, "{said}");
        assert!(said.contains(allowed) && !said.contains("s3cret"), "{said}");
    }
}

#[test]
fn a_node_advertises_its_listen_address_or_its_hostname() {
    let config = |listen| {
        let short = SHORT.replace("127.0.0.1:7100", listen);
        Config::parse(&format!("{short}\n[tls]\nplain_text = true\n"))
            .expect("a valid config")
            .advertise_client_address
    };
    assert_eq!(config("10.0.0.7:7100").as_str(), "10.0.0.7:7100");
    assert!(config("0.0.0.0:7100").as_str().ends_with(":7100"));
    assert!(!config("0.0.0.0:7100").as_str().starts_with("0.0.0.0"));
}
