//! Settings from the environment: `LEASEHOLD__TIMING__HEARTBEAT` sets `heartbeat` in `[timing]`.
//!
//! The separator has two underscores, because keys contain single ones, and because Kubernetes sets
//! `LEASEHOLD_PORT` for a Service with this name.

use std::ffi::OsStr;

use leasehold_access::{BadToml, from_table};
use serde::de::DeserializeOwned;
use toml::{Table, Value};

const PREFIX: &str = "LEASEHOLD__";

/// What is wrong with a variable. The error shows no value, because a value can be a secret.
#[derive(Debug, thiserror::Error)]
pub enum BadVariable {
    /// The name has a wrong separator or small letters, or names a whole section.
    #[error("this names no setting; write {PREFIX}KEY or {PREFIX}SECTION__KEY, in capitals")]
    Name,
    /// The value is not text.
    #[error("the value is not UTF-8")]
    NotText,
    /// There is no such key, or the value does not fit its type.
    #[error(transparent)]
    Form(#[from] BadToml),
}

/// Whether a variable is meant as a setting. This includes `LEASEHOLD_TIMING__HEARTBEAT`, so that a
/// missing underscore is an error.
pub fn is_setting(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.starts_with("LEASEHOLD_") && name.contains("__")
}

/// The variable for a key such as `timing.heartbeat`.
pub fn variable_name(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "__").to_uppercase())
}

/// Writes a variable's value into `table`, with the type that its key has in `Raw`.
pub(super) fn set<Raw: DeserializeOwned>(
    table: &mut Table,
    name: &str,
    text: &OsStr,
) -> Result<(), BadVariable> {
    let key = name.strip_prefix(PREFIX).ok_or(BadVariable::Name)?.to_lowercase();
    let try_alone = |value: Value| {
        let mut alone = Table::new();
        insert(&mut alone, &key, value.clone());
        from_table::<Raw>(alone).map(|_| value)
    };
    let is_section = try_alone(Table::new().into()).is_ok();
    if is_section || variable_name(&key) != name {
        return Err(BadVariable::Name);
    }
    // A value from a file often ends with a newline.
    let text = text.to_str().ok_or(BadVariable::NotText)?.trim();
    // Text comes first, because `LEASEHOLD__NAME=7` is a name and not a number.
    let value = try_alone(text.into()).or_else(|error| {
        other_readings(text).find_map(|value| try_alone(value).ok()).ok_or(error)
    })?;
    insert(table, &key, value);
    Ok(())
}

/// The text as a TOML value, and as a list with commas.
fn other_readings(text: &str) -> impl Iterator<Item = Value> {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let list = (!text.starts_with('[')).then(|| items.collect::<Vec<_>>().into());
    text.parse().ok().into_iter().chain(list)
}

fn insert(table: &mut Table, key: &str, value: Value) {
    let Some((name, key)) = key.split_once("__") else {
        table.insert(key.to_owned(), value);
        return;
    };
    let mut section = table.get(name).and_then(Value::as_table).cloned().unwrap_or_default();
    section.insert(key.to_owned(), value);
    table.insert(name.to_owned(), section.into());
}
