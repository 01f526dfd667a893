//! Gives each host its own wall clock, which can be shifted while its processes run.
//!
//! An `LD_PRELOAD` library (`date.c`) overrides the wall-clock functions of libc. It adds an
//! offset, which it reads from the host's offset file. Other clocks are unchanged. The timestamps
//! in the logs prove that the processes saw the shifted time.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::network::Host;
use crate::Outcome;

const SOURCE: &str = include_str!("date.c");

/// The compiled library and the offset files.
#[derive(Clone, Debug)]
pub(crate) struct WallClocks {
    directory: PathBuf,
}

impl WallClocks {
    /// Compiles the library and sets every offset to 0.
    pub(crate) fn prepare(directory: &Path, hosts: &[Host]) -> Outcome<Self> {
        let clocks = Self { directory: directory.to_owned() };
        for host in hosts {
            std::fs::write(clocks.file(&host.name), 0_i64.to_ne_bytes())?;
        }
        let source = directory.join("date.c");
        std::fs::write(&source, SOURCE)?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O1", "-o"]).arg(clocks.library()).arg(&source);
        let output = compiler.output()?;
        match output.status.success() {
            true => Ok(clocks),
            false => Err(format!("cc: {}", String::from_utf8_lossy(&output.stderr)).into()),
        }
    }

    /// Sets the wall-clock offset of a host, in seconds.
    pub(crate) fn set(&self, host: &Host, seconds: i64) -> Outcome<()> {
        // Writes in place, because the processes have mapped the file.
        let file = std::fs::OpenOptions::new().write(true).open(self.file(&host.name))?;
        Ok(file.write_all_at(&seconds.to_ne_bytes(), 0)?)
    }

    /// Configures a command to use the wall clock of a host.
    pub(crate) fn apply_to(&self, host: &str, command: &mut Command) {
        command.env("LD_PRELOAD", self.library()).env("LEASEHOLD_CHAOS_DATE", self.file(host));
    }

    fn library(&self) -> PathBuf {
        self.directory.join("date.so")
    }

    fn file(&self, host: &str) -> PathBuf {
        self.directory.join(format!("{host}.date"))
    }
}

/// The years in the timestamps at the start of log lines.
pub(crate) fn years(log: &str) -> BTreeSet<u16> {
    let year = |line: &str| line.split_once('-').and_then(|(year, _)| year.parse().ok());
    log.lines().filter_map(year).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn year_seen(clocks: &WallClocks, host: &Host) -> u16 {
        let mut command = Command::new("date");
        clocks.apply_to(&host.name, command.arg("+%Y-"));
        let output = command.output().expect("every machine has `date`");
        let text = String::from_utf8(output.stdout).expect("digits");
        years(&text).pop_first().expect("a year")
    }

    #[test]
    fn a_fake_date_affects_only_its_own_host() {
        let directory = tempfile::tempdir().expect("room");
        let host = |octet| Host { name: format!("host-{octet}"), octet };
        let (one, other) = (host(1), host(2));
        let clocks =
            WallClocks::prepare(directory.path(), &[one.clone(), other.clone()]).expect("cc");
        let right = year_seen(&clocks, &one);
        clocks.set(&one, 20 * 366 * 86_400).expect("it is there");
        assert!((right + 20..=right + 21).contains(&year_seen(&clocks, &one)));
        assert!((right..=right + 1).contains(&year_seen(&clocks, &other)));
    }

    #[test]
    fn years_are_parsed_only_from_log_timestamps() {
        let log =
            "2031-02-03T04:05:06Z  INFO leads\n  1999 things\n\n1987-01-01T00:00:00Z WARN slow";
        assert_eq!(years(log), BTreeSet::from([1987, 2031]));
    }
}
