//! `leasehold verify-backup`: checks backups without a server.

use std::io::Read;
use std::path::{Path, PathBuf};

use leasehold_admin::{Backup, ClusterBackup, StoreBackup};
use serde::Serialize;

use crate::backup::{Input, report};
use crate::common::Common;
use crate::exit::{Exit, Failure, OTHER};
use crate::output::Show;

/// Check backups without a server, and show their cluster, time and contents
///
/// Reads each file completely, and compares its checksums. Exits with 0 only if all files are
/// complete and undamaged. JSON, for each good file: file, kind (cluster or store), cluster_id and
/// time. A store's backup also has keys, resources, bytes, highest_token and highest_floor. A
/// cluster's backup has next_token, settings, claims and longest.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold verify-backup cluster.backup store.backup
  leasehold verify-backup /var/lib/leasehold-backup/*.backup
  gunzip < store.backup.gz | leasehold verify-backup -")]
pub(crate) struct VerifyBackupArgs {
    /// Files written by `cluster backup` or `data backup`, or "-" for stdin
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Verified<B> {
    file: String,
    kind: &'static str,
    #[serde(flatten)]
    backup: B,
}

impl<B: Show> Show for Verified<B> {
    fn text(&self) -> String {
        format!("{}: {}", self.file, self.backup.text())
    }
}

pub(crate) fn run(common: &Common, args: &VerifyBackupArgs) -> Result<Exit, Failure> {
    let mut failures = args.files.iter().filter_map(|file| verify(common, file).err());
    let Some(mut last) = failures.next() else { return Ok(Exit::Done) };
    for next in failures {
        common.output.print_error(&std::mem::replace(&mut last, next));
    }
    Err(Failure::new(OTHER, last.reason, last))
}

fn verify(common: &Common, file: &Path) -> Result<(), Failure> {
    let (mut input, mut first) = (Input::open(file, common.timeout)?, [0]);
    input.read_exact(&mut first).map_err(Failure::at(file))?;
    let input = first.chain(input);
    // A cluster's backup is JSON.
    match &first {
        b"{" => verify_as::<ClusterBackup>(common, file, input),
        _ => verify_as::<StoreBackup>(common, file, input),
    }
}

fn verify_as<B: Backup + Show>(
    common: &Common,
    file: &Path,
    input: impl Read,
) -> Result<(), Failure> {
    let backup = B::verify(input, report).map_err(Failure::at(file))?;
    common.output.show(&Verified { file: file.display().to_string(), kind: B::KIND, backup })
}
