//! A small file system in memory, which a test can fill.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::os::{mount_tmpfs, unmount};

/// A mounted file system. Dropping this value unmounts it, and removes its empty directory.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates the directory, and mounts the file system there.
    ///
    /// # Errors
    /// [`io::ErrorKind::PermissionDenied`] without root.
    pub fn mount(directory: &Path, mebibytes: u32) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        mount_tmpfs(directory, mebibytes)?;
        Ok(Self(directory.to_owned()))
    }

    /// Mounts the file system in a temporary directory. Panics without root.
    pub fn temporary(mebibytes: u32) -> Self {
        let directory = tempfile::tempdir().expect("a directory for the test").keep();
        Self::mount(&directory, mebibytes).expect("the test runs as root")
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a file until the disk has no free byte.
    pub fn fill(&self) {
        let file = File::options().append(true).create(true).open(self.0.join("filler"));
        let mut file = file.expect("the file can be made");
        fill(&file);
        let refused = file.write(b"\n").expect_err("the disk is full");
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
    }

    /// Removes the file that [`Self::fill`] wrote.
    pub fn free(&self) {
        std::fs::remove_file(self.0.join("filler")).expect("the disk was filled");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Best-effort cleanup: an error here does not affect the test's result.
        let _ = unmount(&self.0).and_then(|()| std::fs::remove_dir(&self.0));
    }
}

/// Writes to a file or a pipe until not even one more byte fits.
pub fn fill(mut file: impl Write) {
    for size in [1 << 16, 1 << 12, 1] {
        while file.write_all(&vec![b'\n'; size]).is_ok() {}
    }
}
