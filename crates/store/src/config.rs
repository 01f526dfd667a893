//! The configuration of a store. `config/store.toml` explains every key and shows its default, and
//! a test compares the two.

use std::net::SocketAddr;
use std::path::PathBuf;

use leasehold_fence::Floor;
use leasehold_host::{
    BadConfig, ConfigError, ConfigSources, LogConfig, LogFormat, LogSection, MetricsSection,
    MonitorConfig, PortSecurity, TlsSection, check_access_file, config_text, directory_to_create,
    listen_address, load_config, parse_config, required,
};
use leasehold_limits::Limit;
use leasehold_limits::table::{STORE_QUEUE, STORE_RESOURCES, STORE_RESOURCES_PER_CLIENT};
use leasehold_types::{BadField, ClusterId, trim_input, within};
use serde::{Deserialize, Serialize};

use crate::engine::redb::open::Options;
use crate::engine::{PostgresConfig, postgres};

/// The storage engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineConfig {
    /// An embedded database in the data directory.
    Embedded,
    /// An external PostgreSQL database.
    Postgres(PostgresConfig),
}

/// A validated configuration. Every value is within its limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The storage engine.
    pub engine: EngineConfig,
    /// The directory of the database. If it is missing, the store creates it. Empty if the engine
    /// needs none.
    pub data_dir: PathBuf,
    /// The address that clients connect to. Port 0 takes a free port, which is logged.
    pub listen: SocketAddr,
    /// The smallest token that the store accepts. If an earlier run has set a higher floor, this
    /// setting has no effect.
    pub floor: Floor,
    /// The lease cluster that the store belongs to. A store that is bound to another cluster
    /// refuses to start. An unbound store can be bound only to this cluster. This setting does not
    /// bind the store.
    pub cluster_id: Option<ClusterId>,
    /// The value of [`STORE_RESOURCES`].
    pub resources_max: usize,
    /// The value of [`STORE_RESOURCES_PER_CLIENT`].
    pub resources_per_client_max: usize,
    /// The value of [`STORE_QUEUE`]. It is not a config key: only tests change it.
    pub queue_max: usize,
    /// Whether the store checks the whole database before it accepts requests.
    pub verify_on_open: bool,
    /// Number of threads of the async runtime. The program's main function creates the runtime.
    pub runtime_threads: usize,
    /// The access file. `None` disables access control.
    pub access: Option<PathBuf>,
    /// TLS settings of the client port.
    pub tls: PortSecurity,
    /// The metrics port, and the resource groups in metrics.
    pub monitor: MonitorConfig,
    /// Format and filter of the log.
    pub log: LogConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            engine: EngineConfig::Embedded,
            data_dir: PathBuf::new(),
            listen: SocketAddr::from(([127, 0, 0, 1], 7300)),
            floor: Floor::NONE,
            cluster_id: None,
            resources_max: STORE_RESOURCES.value,
            resources_per_client_max: 0,
            queue_max: STORE_QUEUE.value,
            verify_on_open: true,
            runtime_threads: 2,
            access: None,
            tls: PortSecurity::default(),
            monitor: MonitorConfig::default(),
            log: LogConfig { format: LogFormat::Text, filter: String::from("info") },
        }
    }
}

impl Config {
    /// Reads and checks a configuration. Does not bind a port or open the database.
    pub fn load(sources: &ConfigSources) -> Result<Self, ConfigError> {
        let mut config: Self = load_config::<RawConfig, _>(sources)?;
        // This variable is meant for clients, but is easily mistaken for the `cluster_id` setting.
        // So the store enforces it too.
        let origin = "LEASEHOLD_CLUSTER_ID";
        if let (None, Some(id)) = (&config.cluster_id, sources.variables.get(origin)) {
            let bad = |bad: BadField| ConfigError { origin: origin.into(), why: bad.into() };
            config.cluster_id =
                ClusterId::parse_optional(trim_input(&id.to_string_lossy())).map_err(bad)?;
        }
        Ok(config)
    }

    /// The text of a config file with all settings, except for the URL of the database.
    pub fn to_toml(&self) -> String {
        config_text(&RawConfig::from(self))
    }

    /// Checks the text of a configuration file.
    pub fn parse(text: &str) -> Result<Self, BadConfig> {
        parse_config::<RawConfig, _>(text)
    }

    pub(crate) fn marks_per_client_max(&self) -> usize {
        let share = self.resources_max / 2;
        Some(self.resources_per_client_max).filter(|it| *it > 0).map_or(share, |it| it.min(share))
    }

    pub(crate) fn redb_options(&self) -> Options {
        Options {
            floor: self.floor,
            cluster_id: self.cluster_id.clone(),
            resources_max: self.resources_max,
            resources_per_client_max: self.resources_per_client_max,
            verify: self.verify_on_open,
        }
    }
}

/// The configuration file before it is checked. Missing keys take the default.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct RawConfig {
    engine: EngineName,
    postgres: Option<PostgresConfig>,
    data_dir: Option<PathBuf>,
    listen: Option<String>,
    floor: u64,
    cluster_id: String,
    resources_max: Option<usize>,
    resources_per_client_max: usize,
    verify_on_open: Option<bool>,
    runtime_threads: Option<usize>,
    access: Option<PathBuf>,
    tls: TlsSection,
    monitored_prefixes: Vec<String>,
    metrics: MetricsSection,
    log: LogSection,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum EngineName {
    #[default]
    Embedded,
    Postgres,
}

impl RawConfig {
    fn engine(&self) -> Result<EngineConfig, BadField> {
        if let EngineName::Embedded = self.engine {
            let allowed = "`engine = \"postgres\"`, or no section [postgres]";
            return match self.postgres {
                None => Ok(EngineConfig::Embedded),
                Some(_) => Err(BadField::new("engine", "\"embedded\"", allowed)),
            };
        }
        // Reject settings that this engine would silently ignore.
        let resources = self.resources_max.unwrap_or(STORE_RESOURCES.value);
        let unused = [
            ("floor", self.floor.to_string(), "0".to_owned()),
            (STORE_RESOURCES.name, resources.to_string(), STORE_RESOURCES.value.to_string()),
            (
                STORE_RESOURCES_PER_CLIENT.name,
                self.resources_per_client_max.to_string(),
                "0".to_owned(),
            ),
        ];
        if let Some((key, got, only)) = unused.into_iter().find(|(_, got, only)| got != only) {
            let why = "because `engine = \"postgres\"` does not use this setting";
            return Err(BadField::new(key, got, format!("{only}, {why}")));
        }
        let database = self.postgres.clone().unwrap_or_default();
        postgres::check(&database).map(|()| EngineConfig::Postgres(database))
    }
}

impl From<&Config> for RawConfig {
    fn from(config: &Config) -> Self {
        let (engine, postgres) = match &config.engine {
            EngineConfig::Embedded => (EngineName::Embedded, None),
            EngineConfig::Postgres(database) => (EngineName::Postgres, Some(database.clone())),
        };
        Self {
            engine,
            postgres,
            data_dir: Some(config.data_dir.clone()).filter(|it| !it.as_os_str().is_empty()),
            listen: Some(config.listen.to_string()),
            floor: config.floor.get(),
            cluster_id: config.cluster_id.as_ref().map(ClusterId::to_string).unwrap_or_default(),
            resources_max: Some(config.resources_max),
            resources_per_client_max: config.resources_per_client_max,
            verify_on_open: Some(config.verify_on_open),
            runtime_threads: Some(config.runtime_threads),
            access: config.access.clone(),
            tls: config.tls.section(config.listen),
            monitored_prefixes: config.monitor.prefixes.to_vec(),
            metrics: (&config.monitor).into(),
            log: (&config.log).into(),
        }
    }
}

impl TryFrom<RawConfig> for Config {
    type Error = BadField;

    fn try_from(raw: RawConfig) -> Result<Self, BadField> {
        let (default, engine) = (Self::default(), raw.engine());
        let limit = |row: Limit, value: Option<usize>| {
            row.configured(value.unwrap_or(row.value)).map(|limit| limit.value)
        };
        let threads = raw.runtime_threads.unwrap_or(default.runtime_threads);
        let listen =
            raw.listen.map_or(Ok(default.listen), |text| listen_address("listen", &text))?;
        let tls = raw.tls.checked(listen).map_err(|bad| bad.inside("tls"))?;
        if raw.access.is_none() {
            tls.require_authentication(listen).map_err(|bad| bad.inside("tls"))?;
        }
        check_access_file(raw.access.as_deref())?;
        let engine = engine?;
        Ok(Self {
            listen,
            access: raw.access,
            monitor: raw.metrics.checked(raw.monitored_prefixes, &tls, &[listen])?,
            tls,
            floor: Floor::new(raw.floor),
            cluster_id: ClusterId::parse_optional(&raw.cluster_id)?,
            resources_max: limit(STORE_RESOURCES, raw.resources_max)?,
            resources_per_client_max: raw.resources_per_client_max,
            queue_max: default.queue_max,
            verify_on_open: raw.verify_on_open.unwrap_or(default.verify_on_open),
            runtime_threads: within("runtime_threads", threads, 1, 256)?,
            log: raw.log.checked(&default.log.filter)?,
            // `data_dir` has no default, because a store could otherwise start outside its
            // persistent volume.
            data_dir: match (&engine, raw.data_dir) {
                (EngineConfig::Postgres(_), None) => default.data_dir,
                (_, path) => directory_to_create("data_dir", required("data_dir", path)?)?,
            },
            engine,
        })
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::with_causes;

    use super::*;

    #[test]
    fn the_example_store_config_matches_the_defaults() {
        let text = include_str!("../../../config/store.toml");
        let data_dir = PathBuf::from("/var/lib/leasehold-store");
        assert_eq!(
            Config::parse(text).expect("is allowed"),
            Config { data_dir, ..Config::default() }
        );
        for key in [
            "data_dir",
            "listen",
            "floor",
            "cluster_id",
            "resources_max",
            "resources_per_client_max",
            "verify_on_open",
            "runtime_threads",
            "format",
            "filter",
        ] {
            let found = text.lines().any(|line| line.starts_with(&format!("{key} = ")));
            assert!(found, "the annotated file does not set {key}");
        }
    }

    #[test]
    fn only_the_data_directory_has_no_default() {
        let expected = Config { data_dir: PathBuf::from("d"), ..Config::default() };
        assert_eq!(Config::parse("data_dir = 'd'").expect("is allowed"), expected);
        assert!(error_of("").contains("LEASEHOLD__DATA_DIR"));
    }

    #[test]
    fn every_config_key_is_parsed() {
        let text = r#"
            data_dir = "/d"
            listen = "[::1]:0"
            floor = 18446744073709551615
            cluster_id = "c"
            resources_max = 2
            resources_per_client_max = 1
            verify_on_open = false
            runtime_threads = 1
            log = { format = "json", filter = "debug" }
        "#
        // TOML integers are signed, so the largest floor in a file is 2^63 - 1.
        .replace("18446744073709551615", "9223372036854775807");
        let expected = Config {
            engine: EngineConfig::Embedded,
            data_dir: PathBuf::from("/d"),
            listen: "[::1]:0".parse().expect("an address"),
            floor: Floor::new(i64::MAX as u64),
            cluster_id: ClusterId::new("c").ok(),
            resources_max: 2,
            resources_per_client_max: 1,
            queue_max: STORE_QUEUE.value,
            verify_on_open: false,
            runtime_threads: 1,
            access: None,
            tls: PortSecurity::default(),
            monitor: MonitorConfig::default(),
            log: LogConfig { format: LogFormat::Json, filter: "debug".into() },
        };
        assert_eq!(Config::parse(&text).expect("is allowed"), expected);
        assert_eq!(Config::parse(&expected.to_toml()).expect("is allowed"), expected);
    }

    #[test]
    fn the_printed_config_hides_the_url_of_the_database() {
        let url = Some("postgresql://store:s3cret@db/orders".to_owned());
        let engine =
            EngineConfig::Postgres(PostgresConfig { url, allow_unreplicated: true, ca: None });
        let text = Config { engine, ..Config::default() }.to_toml();
        assert!(
            text.contains("[postgres]\nurl = \"(secret)\"\nallow_unreplicated = true\n"),
            "{text}"
        );
    }

    fn error_of(text: &str) -> String {
        with_causes(&Config::parse(text).expect_err(text))
    }

    #[test]
    fn a_setting_that_the_engine_does_not_use_is_refused() {
        assert!(error_of("postgres.url = 'postgresql://db/x'").contains("engine = \"postgres\""));
        for setting in ["floor = 7", "resources_max = 5"] {
            let said = error_of(&format!("engine = 'postgres'\n{setting}"));
            assert!(said.contains(setting.split(' ').next().expect("a key")), "{said}");
        }
    }

    #[test]
    fn the_postgresql_engine_requires_a_url() {
        let said = error_of("engine = 'postgres'");
        assert!(said.contains("postgres.url"), "{said}");
        let said = error_of("engine = 'postgres'\npostgres.singel = true");
        assert!(said.contains("singel"), "{said}");
    }

    #[test]
    fn an_invalid_value_error_includes_the_key_and_the_allowed_values() {
        let cases = [
            ("data_dir = ''", "data_dir"),
            ("listen = 'localhost'", "listen"),
            ("listen = '127.0.0.1:70000'", "listen"),
            ("resources_max = 0", "resources_max"),
            ("resources_max = 1000000001", "resources_max"),
            ("runtime_threads = 0", "runtime_threads"),
            ("runtime_threads = 257", "runtime_threads"),
            ("log = { filter = 'info,[=' }", "log.filter"),
        ];
        for (text, key) in cases {
            match Config::parse(text) {
                Err(BadConfig::BadField(bad)) => assert_eq!(bad.field, key, "{text}"),
                other => panic!("{text}: {other:?}"),
            }
        }
        let long = format!("cluster_id = '{}'", "x".repeat(257));
        let refused = Config::parse(&long);
        assert!(matches!(refused, Err(BadConfig::BadField(bad)) if bad.field == "cluster_id"));
    }

    #[test]
    fn config_errors_do_not_leak_secrets() {
        let url = "postgresql://store:s3cret@db/orders";
        for text in [
            format!("postgres.url = \"{url}"),
            format!("postgres.url = {url}"),
            format!("postgres.uri = '{url}'"),
            format!("postgres.url = ['{url}']"),
            format!("postgres = {{ url = '{url}', allow_unreplicated = 1 }}"),
            format!("postgres = '{url}'"),
            format!("engine = '{url}'"),
            format!("'{url}' = 1"),
            format!("postgres.url = '{url}'\npostgres.url = '{url}'"),
            format!("engine = 'postgres'\npostgres.url = '{url}?sslmode=sure'"),
            format!("access = '{}'", "s3cret".repeat(10)),
            "postgres.password = 's3cret'".into(),
            "postgres.url = 'host=db password='s3cret''".into(),
            "tls = { certificate = '-----BEGIN s3cret/', key = '-----BEGIN s3cret/' }".into(),
        ] {
            let error = Config::parse(&text).expect_err(&text);
            let said = format!("{} {error:?}", with_causes(&error));
            assert!(!said.contains("s3cret"), "{said}");
        }
        assert!(error_of(&format!("\npostgres.url = '{url}")).contains("line 2, column"));
    }

    #[test]
    fn unknown_keys_and_wrong_types_are_reported_with_their_location() {
        let cases = [
            ("flor = 3", "flor"),
            ("log = { fromat = 'json' }", "fromat"),
            ("log = { format = 'xml' }", "xml"),
            ("floor = -1", "floor"),
            ("floor = 'high'", "floor"),
            ("verify_on_open = 1", "verify_on_open"),
            ("floor = ", "floor"),
        ];
        for (text, named) in cases {
            let error = Config::parse(text).expect_err(text);
            assert!(matches!(error, BadConfig::Form(_)), "{text}: {error:?}");
            let found = with_causes(&error);
            assert!(found.contains(named), "{text}: {found}");
        }
    }
}
