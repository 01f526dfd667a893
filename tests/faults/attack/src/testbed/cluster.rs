//! Three lease nodes and a store on loopback, with the limits and the log setup of an attack.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use leasehold_testkit::{self as testkit, SmallDisk};

use super::logs::{Logs, Stderr};
use crate::Outcome;

const NODES: usize = 3;
/// The directory of the certificates, if the cluster accepts TLS.
const CERTIFICATES: &str = "certs";

/// A limit for the number of open files.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OpenFiles {
    /// The soft limit. A process may raise it.
    Soft(u32),
    /// The soft and the hard limit.
    Hard(u32),
}

/// The settings of a cluster that an attack can change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    /// The limit of open files for each process. With `None`, the limit of this process applies.
    pub(crate) open_files: Option<OpenFiles>,
    pub(crate) stderr: Stderr,
    /// Number of log entries between two snapshots.
    pub(crate) snapshot_entries: u32,
    /// Whether the store's data is on a file system of only 64 MiB.
    pub(crate) small_store_disk: bool,
    /// Lines for the config of the store.
    pub(crate) store_settings: &'static str,
    /// Whether the client ports accept TLS as well. The honest clients do not use it.
    pub(crate) accepts_tls: bool,
    /// Lines for the section `[cluster]` of the config.
    pub(crate) cluster_settings: &'static str,
}

impl Setup {
    pub(crate) const DEFAULT: Self = Self {
        open_files: None,
        stderr: Stderr::File,
        snapshot_entries: 10_000,
        small_store_disk: false,
        store_settings: "",
        accepts_tls: false,
        cluster_settings: "",
    };
}

/// The processes under attack.
#[derive(Debug)]
pub(crate) struct Cluster {
    processes: testkit::Cluster,
    logs: Arc<Logs>,
    /// Unmounted after the processes have exited.
    _small_disks: Vec<SmallDisk>,
}

impl Deref for Cluster {
    type Target = testkit::Cluster;

    fn deref(&self) -> &testkit::Cluster {
        &self.processes
    }
}

impl Cluster {
    /// Writes the configs, but starts nothing.
    pub(crate) fn prepare(setup: Setup, directory: &Path, binary: &Path) -> Outcome<Self> {
        let mut small_disks = Vec::new();
        let log_directory = directory.join("logs");
        std::fs::create_dir_all(&log_directory)?;
        if setup.stderr == Stderr::FullDisk {
            small_disks.push(SmallDisk::mount(&log_directory, 4)?);
        }
        if setup.small_store_disk {
            small_disks.push(SmallDisk::mount(&directory.join("store"), 64)?);
        }
        let tls = match setup.accepts_tls {
            true => tls_section(&directory.join(CERTIFICATES), binary)?,
            false => String::new(),
        };
        let Setup { snapshot_entries, cluster_settings, open_files, .. } = setup;
        let (keep, logs) = (snapshot_entries / 10, Arc::new(Logs::new(setup.stderr)));
        let opener = Arc::clone(&logs);
        let setup = testkit::Setup {
            logs: log_directory,
            data: "data",
            // Uses long election timeouts, so that a busy machine does not look like a successful
            // attack.
            node_config: format!(
                "[timing]\nheartbeat = \"100ms\"\nelection_min = \"500ms\"\nelection_max = \"1s\"\n\
                 [snapshots]\nentries = {snapshot_entries}\nkeep_entries = {keep}\n\
                 [cluster]\n{cluster_settings}\n{tls}"
            ),
            store_config: setup.store_settings.to_owned(),
            command: Box::new(move |_, binary| command_with_file_limit(binary, open_files)),
            stderr: Some(Arc::new(move |process| opener.open(process))),
            ..testkit::Setup::new(binary, directory)
        };
        let processes = testkit::Cluster::on_loopback(setup, NODES)?;
        Ok(Self { processes, logs, _small_disks: small_disks })
    }

    /// Makes all logs unwritable, even after a restart. This has no effect on logs in ordinary
    /// files.
    pub(crate) fn break_logs(&self) -> Outcome<()> {
        Ok(self.daemons().try_for_each(|daemon| self.logs.break_log(daemon))?)
    }

    /// The file with the CA that has signed the certificates of the servers.
    pub(crate) fn ca(&self) -> PathBuf {
        self.setup.directory.join(CERTIFICATES).join("ca.pem")
    }
}

/// Builds a command that runs the binary under `ulimit -n`.
fn command_with_file_limit(binary: &Path, open_files: Option<OpenFiles>) -> Command {
    let limit = match open_files {
        None => return Command::new(binary),
        Some(OpenFiles::Soft(limit)) => format!("-S -n {limit}"),
        Some(OpenFiles::Hard(limit)) => format!("-n {limit}"),
    };
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\"")]).arg(binary);
    shell
}

/// Generates certificates, and returns the config section that uses them.
fn tls_section(certificates: &Path, binary: &Path) -> Outcome<String> {
    let made = Command::new(binary).arg("certs").arg(certificates).output()?;
    if !made.status.success() {
        return Err(String::from_utf8_lossy(&made.stderr).into());
    }
    let at = certificates.display();
    Ok(format!(
        "[tls]\ncertificate = \"{at}/server.pem\"\nkey = \"{at}/server.key\"\n\
         ca = \"{at}/ca.pem\"\nplain_text = true\n"
    ))
}
