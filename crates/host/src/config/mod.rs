//! Loads the config file of a daemon, and checks all of it before the daemon opens a port or a
//! file.
//!
//! First the text is parsed into a struct with the same keys, which refuses unknown keys and wrong
//! types. Then that struct is converted into the daemon's config, which refuses values that are not
//! allowed.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use leasehold_access::{BadToml, from_toml};
use leasehold_types::{Address, BadField};
use serde::de::DeserializeOwned;

/// Why a config file is refused. The daemon has not opened or created anything yet.
#[derive(Debug, thiserror::Error)]
#[error("{}", path.display())]
pub struct ConfigError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    #[source]
    pub why: BadConfig,
}

/// What is wrong with a config.
#[derive(Debug, thiserror::Error)]
pub enum BadConfig {
    /// The file cannot be read.
    #[error("the file cannot be read")]
    Unreadable(#[from] std::io::Error),
    /// The file is not TOML, has an unknown or missing key, or a value of the wrong type.
    #[error("the file is not a valid config")]
    Form(#[from] BadToml),
    /// A value is not allowed, or contradicts another one.
    #[error(transparent)]
    BadField(#[from] BadField),
}

/// Loads and checks a config file. `Raw` is the struct with the file's keys, `C` the checked
/// config.
pub fn load_config<Raw, C>(path: &Path) -> Result<C, ConfigError>
where
    Raw: DeserializeOwned,
    C: TryFrom<Raw, Error = BadField>,
{
    let text = std::fs::read_to_string(path).map_err(BadConfig::from);
    let config = text.and_then(|text| parse_config(&text));
    config.map_err(|why| ConfigError { path: path.to_owned(), why })
}

/// Like [`load_config`], for the text of a file.
pub fn parse_config<Raw, C>(text: &str) -> Result<C, BadConfig>
where
    Raw: DeserializeOwned,
    C: TryFrom<Raw, Error = BadField>,
{
    Ok(from_toml::<Raw>(text)?.try_into()?)
}

/// Checks that `got` is from `least` to `most`.
pub fn within<T>(field: &'static str, got: T, least: T, most: T) -> Result<T, BadField>
where
    T: PartialOrd + Display + Copy,
{
    match got >= least && got <= most {
        true => Ok(got),
        false => Err(BadField::new(field, got.to_string(), format!("{least} to {most}"))),
    }
}

/// Parses an address to listen on. Port 0 takes any free port.
pub fn listen_address(field: &'static str, text: &str) -> Result<SocketAddr, BadField> {
    let allowed = "an IP address and a port, such as \"0.0.0.0:7100\" or \"[::]:7100\"";
    text.parse().map_err(|_| BadField::new(field, format!("{text:?}"), allowed))
}

/// The address at which others reach a port: the one that is configured, or else the port's own. A
/// port that listens on all addresses is reached by the name of this machine.
///
/// # Errors
/// [`BadField`], also if this machine has no name that can be used.
pub fn public_address(
    field: &'static str,
    configured: Option<&str>,
    listen: SocketAddr,
) -> Result<Address, BadField> {
    match configured {
        Some(address) => Address::new(field, address),
        None if listen.ip().is_unspecified() => {
            Address::new(field, &format!("{}:{}", host_name(), listen.port()))
        }
        None => Address::new(field, &listen.to_string()),
    }
}

/// The name of this machine.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Checks that `path` is a directory, or does not exist yet.
pub fn data_directory(path: PathBuf) -> Result<PathBuf, BadField> {
    let got = format!("{:?}", path.display().to_string());
    if path.as_os_str().is_empty() {
        return Err(BadField::new("data_dir", got, "the path of a directory"));
    }
    if path.exists() && !path.is_dir() {
        return Err(BadField::new("data_dir", got, "a directory or a new path; this is a file"));
    }
    Ok(path)
}
