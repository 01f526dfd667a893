//! A small file system in memory for one node, so that a test can fill it.

use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::Outcome;

/// Room for two segments of the log, which grow to 64 MiB each, but small enough to be filled quickly.
const SIZE: &std::ffi::CStr = c"size=160m,mode=0700";

/// A mounted directory. Dropping this unmounts it.
#[derive(Debug)]
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates the directory and mounts the file system there.
    pub(crate) fn mount(directory: &Path) -> Outcome<Self> {
        std::fs::create_dir_all(directory)?;
        mount("tmpfs", directory, "tmpfs", MountFlags::empty(), Some(SIZE))?;
        Ok(Self(directory.to_owned()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Detaches the file system even if a process that is being killed still uses it.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}
