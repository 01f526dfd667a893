//! The directory for the data, logs and histories of a run.

use std::io;
use std::path::{Path, PathBuf};

/// A directory that the user has named, or a temporary one.
#[derive(Debug)]
pub struct Directory {
    temporary: Option<tempfile::TempDir>,
    path: PathBuf,
}

impl Directory {
    /// Creates `given`, or else a temporary directory.
    pub fn new(given: Option<&Path>) -> io::Result<Self> {
        let Some(path) = given else {
            let temporary = tempfile::Builder::new().prefix("leasehold-").tempdir()?;
            return Ok(Self { path: temporary.path().to_owned(), temporary: Some(temporary) });
        };
        std::fs::create_dir_all(path)?;
        Ok(Self { temporary: None, path: std::fs::canonicalize(path)? })
    }

    /// The absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes a temporary directory if the run has passed. After a failure, keeps it and prints
    /// its path.
    pub fn close(self, has_passed: bool) -> io::Result<()> {
        match self.temporary {
            Some(temporary) if has_passed => temporary.close()?,
            Some(temporary) => println!("logs and histories: {}", temporary.keep().display()),
            None => {}
        }
        Ok(())
    }
}
