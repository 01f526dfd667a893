//! Settings from the environment: `LEASEHOLD__TIMING__HEARTBEAT` sets `heartbeat` in `[timing]`.
//!
//! The separator has two underscores, because keys contain single ones, and because Kubernetes sets
//! `LEASEHOLD_PORT` for a Service named `leasehold`. A misspelling such as `LEASEHOLD_ACCESS` is an
//! error, because the daemon would otherwise run without the protection that its operator expects.

use std::ffi::OsStr;

use leasehold_access::{BadToml, from_table};
use leasehold_types::trim_input;
use serde::de::{self, DeserializeOwned, Deserializer, Visitor};
use toml::{Table, Value};

const PREFIX: &str = "LEASEHOLD__";
/// Client variables that look like settings. A container sets them for its health check.
const CLIENT_VARIABLES: [&str; 5] = ["ca", "cert", "key", "bearer_file", "cluster_id"];
/// A variable is security-related if one of its words has one of these prefixes, as in
/// `LEASEHOLD_TLSCA`.
const SECURITY_WORDS: [&str; 13] = [
    "access", "acl", "ca_", "cacert", "cafile", "capath", "cert", "config", "floor", "grant",
    "key", "ssl", "tls",
];

/// What is wrong with a variable. The error shows no value, because a value can be a secret.
#[derive(Debug, thiserror::Error)]
pub enum BadVariable {
    /// The name has a wrong separator or lowercase letters, or refers to a whole section.
    #[error(
        "this is not a setting; write {PREFIX}KEY or {PREFIX}SECTION__KEY, with two underscores \
         and in capitals, or unset it"
    )]
    Name,
    /// The value is not text.
    #[error("the value is not UTF-8")]
    NotText,
    /// There is no such key, or the value does not fit its type.
    #[error(transparent)]
    Form(#[from] BadToml),
}

/// Whether a variable can be meant for a daemon or a client of Leasehold.
pub fn is_leasehold_variable(name: &OsStr) -> bool {
    name.to_string_lossy().to_uppercase().starts_with("LEASEHOLD")
}

/// Whether a variable is meant as a setting of `Raw`: it contains `__`, begins with a key or a
/// section, or has a word of [`SECURITY_WORDS`].
pub(super) fn is_setting<Raw: DeserializeOwned>(name: &str) -> bool {
    let name = name.to_lowercase().replace(['-', '.'], "_");
    let rest = name.trim_start_matches("leasehold").trim_start_matches('_');
    // Kubernetes sets variables with these words for each Service. No config key contains these
    // words.
    let is_of_service = rest.split('_').any(|word| matches!(word, "port" | "service"));
    // Strips a daemon name before the key, as in `LEASEHOLD_STORE_ENGINE`.
    let bare = ["store_", "server_", "node_"].iter().find_map(|it| rest.strip_prefix(it));
    let bare = bare.unwrap_or(rest);
    let resembles = |key: &&str| {
        bare.starts_with(&format!("{key}_")) || bare.replace('_', "") == key.replace('_', "")
    };
    let protects = |start: &&str| format!("_{rest}_").contains(&format!("_{start}"));
    let is_near_miss = keys::<Raw>().iter().any(resembles) || SECURITY_WORDS.iter().any(protects);
    name.contains("__") || is_near_miss && !is_of_service && !CLIENT_VARIABLES.contains(&rest)
}

/// The keys and sections of a config. Uses a dummy deserializer, because serde exposes field names
/// in no other way.
fn keys<Raw: DeserializeOwned>() -> &'static [&'static str] {
    struct Keys<'a>(&'a mut &'static [&'static str]);

    impl<'de> Deserializer<'de> for Keys<'_> {
        type Error = de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(de::Error::custom("this deserializer has no values"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            *self.0 = fields;
            self.deserialize_any(visitor)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
            unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut keys = &[][..];
    let _has_no_values = Raw::deserialize(Keys(&mut keys));
    keys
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
    // Trimmed, because a value that was read from a file often ends with a newline.
    let text = trim_input(text.to_str().ok_or(BadVariable::NotText)?);
    // Tries a string first, because `LEASEHOLD__NAME=7` is a name and not a number.
    let value = try_alone(text.into()).or_else(|error| {
        other_interpretations(text).find_map(|value| try_alone(value).ok()).ok_or(error)
    })?;
    insert(table, &key, value);
    Ok(())
}

/// Alternative interpretations of the text: a TOML value, and a comma-separated list.
fn other_interpretations(text: &str) -> impl Iterator<Item = Value> {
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
