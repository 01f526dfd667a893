//! Writes figures for `tests/run` to a file, as one JSON object.

use std::fs;
use std::path::Path;

/// Writes the figures, if there is a file. If that fails, prints the error and returns false.
pub(super) fn write(file: Option<&Path>, figures: &serde_json::Value) -> bool {
    let Some(file) = file else { return true };
    match fs::write(file, format!("{figures}\n")) {
        Ok(()) => true,
        Err(error) => {
            eprintln!("leasehold-sim: {} cannot be written: {error}", file.display());
            false
        }
    }
}
