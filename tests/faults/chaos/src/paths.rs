//! Arguments that all subcommands share.

use std::path::PathBuf;

use crate::Outcome;
use leasehold_testkit::Directory;

/// The binary to test, and the files of a run.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Paths {
    /// The `leasehold` binary
    #[arg(long, env = "LEASEHOLD_BINARY", default_value = "target/release/leasehold")]
    binary: PathBuf,
    /// Append the results to this file, as a line of JSON
    #[arg(long)]
    pub(crate) json: Option<PathBuf>,
    /// Directory for data, logs and histories; by default a temporary one, kept only after a
    /// failure
    #[arg(long)]
    directory: Option<PathBuf>,
}

impl Paths {
    /// The absolute path of the program. Fails if the file does not exist.
    pub(crate) fn binary(&self) -> Outcome<PathBuf> {
        let named = |error| format!("{}: {error}", self.binary.display());
        Ok(std::fs::canonicalize(&self.binary).map_err(named)?)
    }

    pub(crate) fn directory(&self) -> Outcome<Directory> {
        Ok(Directory::new(self.directory.as_deref())?)
    }
}
