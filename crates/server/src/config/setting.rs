//! Reads and changes individual replicated settings, using the syntax of `[cluster]`.

use std::collections::BTreeMap;

use leasehold_clock::parse_duration;
use leasehold_core::Settings;
use leasehold_types::{BadField, trim_input};
use toml::{Table, Value};

use super::check::{checked_cluster, with_config_key};
use super::sections::RawCluster;

/// All settings by name, as in the config file.
pub(crate) fn settings_as_text(settings: &Settings) -> BTreeMap<String, String> {
    table(&settings.into()).into_iter().map(|(name, value)| (name, text(&value))).collect()
}

/// The canonical text of a value. It has no spaces, so that a shell needs no quotes for it.
pub(super) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), |duration| duration.replace(' ', ""))
}

pub(super) fn table(raw: &RawCluster) -> Table {
    Table::try_from(raw).expect("numbers and texts fit into a table")
}

/// Returns a copy of the settings with one value changed.
///
/// # Errors
/// [`BadField`] if there is no such setting, or if a running cluster cannot change to this value.
pub(crate) fn with_setting(
    settings: &Settings,
    name: &str,
    value: &str,
) -> Result<Settings, BadField> {
    let next = with_settings(settings, [(name, value)])?;
    settings.check_change_to(&next).map_err(with_config_key)?;
    Ok(next)
}

/// Returns the settings for a new cluster, with the given overrides applied.
///
/// # Errors
/// [`BadField`] if there is no such setting, or if a value is not allowed.
pub(crate) fn with_settings<'a>(
    settings: &Settings,
    values: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<Settings, BadField> {
    let mut table = table(&settings.into());
    for (name, value) in values {
        let Some(old) = table.get_mut(name) else {
            let names = table.keys().cloned().collect::<Vec<_>>().join(", ");
            return Err(BadField::new("setting", format!("{name:?}"), format!("one of {names}")));
        };
        let bad = |allowed: String| BadField::new(name.to_owned(), format!("{value:?}"), allowed);
        let text = trim_input(value);
        *old = if old.is_str() {
            parse_duration(text).map_err(|why| bad(format!("a valid duration: {why}")))?;
            text.into()
        } else {
            let number = text.parse::<i64>().ok().filter(|number| *number >= 0);
            number.ok_or_else(|| bad("a whole number".to_owned()))?.into()
        };
    }
    let raw: RawCluster = table.try_into().expect("each value was checked");
    checked_cluster(&raw, settings).map_err(|bad| bad.inside("cluster"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, value: &str) -> Result<Settings, String> {
        with_setting(&Settings::default(), name, value).map_err(|bad| bad.to_string())
    }

    #[test]
    fn each_setting_accepts_its_current_value() {
        let settings = Settings::default();
        let settings_as_text = settings_as_text(&settings);
        assert_eq!(settings_as_text.len(), 10);
        assert_eq!(settings_as_text["ttl_max"], "1day");
        for (name, value) in settings_as_text {
            assert_eq!(set(&name, &value).as_ref(), Ok(&settings), "{name}");
        }
    }

    #[test]
    fn the_timestamp_interval_is_derived_from_ttl_min() {
        let mut settings = Settings::default();
        for (ttl_min, interval_ms) in [("400ms", 100), ("4ms", 1), ("10s", 250)] {
            settings = with_setting(&settings, "ttl_min", ttl_min).expect(ttl_min);
            assert_eq!(settings.stamp_interval_ms, interval_ms);
        }
    }

    #[test]
    fn an_invalid_setting_error_lists_the_allowed_values() {
        assert_eq!(set("claims_max", " 7\r").map(|settings| settings.claims_max), Ok(7));
        for (name, value, says) in [
            (
                "ttl",
                "2s",
                "one of claim_bytes_max, claims_max, claims_per_client_max, lock_delay_max, ",
            ),
            ("claims_max", "many", "a whole number"),
            ("claims_max", "0", "1 to 100000000"),
            ("ttl_min", "2", "each number needs a unit"),
            ("request_id_retention", "30M", "m or min"),
            ("claim_bytes_max", "1G", "a whole number"),
            ("claims_max", "-1", "a whole number"),
            ("ttl_min", "2days", "1 ms to 24 h"),
            ("request_id_retention", "10s", "at least 60000 ms"),
        ] {
            let refused = set(name, value).expect_err(name);
            assert!(refused.contains(says), "{name} = {value}: {refused}");
        }
    }
}
