//! Writes statistics for `tests/run.py` to a file, as one JSON object.

use std::fs;
use std::path::Path;

/// Writes the statistics, if there is a file. If that fails, prints the error and returns false.
pub(super) fn write(file: Option<&Path>, stats: &serde_json::Value) -> bool {
    let Some(file) = file else { return true };
    match fs::write(file, format!("{stats}\n")) {
        Ok(()) => true,
        Err(error) => {
            eprintln!("leasehold-sim: {} cannot be written: {error}", file.display());
            false
        }
    }
}
