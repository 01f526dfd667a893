//! Loads the config of a daemon from its file and its environment, and checks all of it before the
//! daemon opens a port or a file.
//!
//! First the settings are parsed into a struct with the same keys, which refuses unknown keys and
//! wrong types. Then that struct is converted into the daemon's config, which refuses values that
//! are not allowed.

pub(crate) mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use leasehold_access::{BadToml, from_table, from_toml};
use leasehold_types::{Address, BadField, trim_input};
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::Table;

use variables::{BadVariable, is_leasehold_variable, is_setting, variable_name};

/// Where the settings of a daemon come from.
#[derive(Clone, Default)]
pub struct ConfigSources {
    /// The config file.
    pub file: Option<PathBuf>,
    /// Variables such as `LEASEHOLD__TIMING__HEARTBEAT`. They take precedence over the file. Client
    /// and Kubernetes variables are ignored.
    pub variables: BTreeMap<String, OsString>,
}

impl ConfigSources {
    /// Uses only this config file, and ignores the environment.
    pub fn file(path: &Path) -> Self {
        Self { file: Some(path.to_owned()), ..Self::default() }
    }

    /// Uses an optional config file and the environment variables of this process.
    pub fn with_environment(file: Option<PathBuf>) -> Self {
        let variables = std::env::vars_os().filter(|(name, _)| is_leasehold_variable(name));
        let variables = variables.map(|(name, value)| (name.to_string_lossy().into(), value));
        Self { file, variables: variables.collect() }
    }

    /// Describes the origin of `key` for an error message: its variable if set, otherwise all
    /// sources.
    fn origin(&self, key: &str) -> String {
        let variable = variable_name(key);
        match (&self.file, self.variables.is_empty()) {
            _ if self.variables.contains_key(&variable) => variable,
            (Some(file), true) => file.display().to_string(),
            (Some(file), false) => format!("{} with the variables LEASEHOLD__*", file.display()),
            (None, _) => "the variables LEASEHOLD__*".to_owned(),
        }
    }
}

/// Why a config is refused. The daemon has not opened or created anything yet.
#[derive(Debug, thiserror::Error)]
#[error("{origin}")]
pub struct ConfigError {
    /// The file or the variable that is wrong.
    pub origin: String,
    /// Why the file or variable is invalid.
    #[source]
    pub why: BadConfig,
}

/// What is wrong with a config.
#[derive(Debug, thiserror::Error)]
pub enum BadConfig {
    /// There is neither a file nor a variable.
    #[error("pass --config FILE, or set variables such as LEASEHOLD__DATA_DIR")]
    Absent,
    /// The file cannot be read.
    #[error("the file cannot be read")]
    Unreadable(#[from] std::io::Error),
    /// The file is not TOML, has an unknown key, or a value of the wrong type.
    #[error("the file is not a valid config")]
    Form(#[from] BadToml),
    /// A variable does not match any config key, or has a value of the wrong type.
    #[error(transparent)]
    Variable(#[from] BadVariable),
    /// A value is not allowed, or contradicts another one.
    #[error(transparent)]
    BadField(#[from] BadField),
}

/// Loads and checks a config. `C` is the checked config, and `Raw` the struct with the file's keys.
/// Each key of `Raw` needs a default, because each source is first parsed alone.
pub fn load_config<Raw, C>(sources: &ConfigSources) -> Result<C, ConfigError>
where
    Raw: DeserializeOwned,
    C: TryFrom<Raw, Error = BadField>,
{
    let at = |origin: String, why: BadConfig| ConfigError { origin, why };
    let mut sources = sources.clone();
    // `leasehold dev` sets both variables for its command, and then the first is no misspelt setting.
    if sources.variables.contains_key("LEASEHOLD_UI") {
        sources.variables.remove("LEASEHOLD_DATA_DIR");
    }
    sources.variables.retain(|name, _| is_setting::<Raw>(name));
    let mut table = match &sources.file {
        Some(file) => read::<Raw>(file)
            .map_err(|why| at(leasehold_net::redact_if_secret(file).display().to_string(), why))?,
        None if sources.variables.is_empty() => {
            return Err(at("there is no config".to_owned(), BadConfig::Absent));
        }
        None => Table::new(),
    };
    for (name, text) in &sources.variables {
        variables::set::<Raw>(&mut table, name, text)
            .map_err(|bad| at(name.clone(), bad.into()))?;
    }
    let raw: Raw = from_table(table).map_err(|bad| at(sources.origin(""), bad.into()))?;
    C::try_from(raw).map_err(|bad| at(sources.origin(&bad.field), bad.into()))
}

fn read<Raw: DeserializeOwned>(file: &Path) -> Result<Table, BadConfig> {
    let text = std::fs::read_to_string(file)?;
    // Parses the text directly, so that errors have line numbers.
    from_toml::<Raw>(&text)?;
    Ok(from_toml(&text)?)
}

/// Like [`load_config`], for the text of a file.
pub fn parse_config<Raw, C>(text: &str) -> Result<C, BadConfig>
where
    Raw: DeserializeOwned,
    C: TryFrom<Raw, Error = BadField>,
{
    Ok(from_toml::<Raw>(text)?.try_into()?)
}

/// The text of a config file with these settings.
pub fn config_text(raw: &impl Serialize) -> String {
    toml::to_string(raw).expect("the settings were read from TOML")
}

/// The value of a key that has no default.
pub fn required<T>(key: &'static str, value: Option<T>) -> Result<T, BadField> {
    let allowed = || format!("a value in the config file, or in {}", variable_name(key));
    value.ok_or_else(|| BadField::new(key, "nothing", allowed()))
}

/// Parses an address to listen on. Port 0 takes any free port.
pub fn listen_address(field: &'static str, text: &str) -> Result<SocketAddr, BadField> {
    let allowed = "an IP address and a port, such as \"0.0.0.0:7100\" or \"[::]:7100\"";
    text.parse().map_err(|_| BadField::new(field, format!("{text:?}"), allowed))
}

/// The advertised address of a port: the configured one, or else the listen address. A wildcard
/// listen address is replaced by the hostname.
///
/// # Errors
/// [`BadField`] if the address or the hostname is invalid.
pub fn advertised_address(
    field: &'static str,
    configured: Option<&str>,
    listen: SocketAddr,
) -> Result<Address, BadField> {
    match configured {
        Some(address) if address.parse().is_ok_and(|it: SocketAddr| it.ip().is_unspecified()) => {
            let allowed = "an address that other machines can dial, or no value for the host name";
            Err(BadField::new(field, format!("{address:?}"), allowed))
        }
        Some(address) => Address::new(field, address),
        None if listen.ip().is_unspecified() => {
            Address::new(field, &format!("{}:{}", host_name(), listen.port()))
        }
        None => Address::new(field, &listen.to_string()),
    }
}

/// The hostname of this machine.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Checks that `path` is a directory, or a new path that means what it seems to mean.
pub fn directory_to_create(field: &'static str, path: PathBuf) -> Result<PathBuf, BadField> {
    let text = path.to_string_lossy();
    let is_padded = |part: &str| trim_input(part) != part;
    let allowed = match path.is_dir() {
        true => return Ok(path),
        _ if text.is_empty() => "the path of a directory",
        _ if path.exists() => "a directory or a new path; this is a file",
        _ if text.starts_with('~') || text.contains('$') => {
            "the full path, because only a shell expands `~` and `$`"
        }
        _ if text.starts_with(['"', '\'']) || text.split('/').any(is_padded) => {
            "a path without quotes or spaces around its names"
        }
        false => return Ok(path),
    };
    Err(BadField::new(field, format!("{text:?}"), allowed))
}
