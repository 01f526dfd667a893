//! A small file system in memory, which a test can fill.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// A mounted file system. Dropping this value unmounts it.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates the directory, and mounts the file system there.
    ///
    /// # Errors
    /// [`io::ErrorKind::PermissionDenied`] without root.
    pub fn mount(directory: &Path, mebibytes: u32) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let options = CString::new(format!("size={mebibytes}m,mode=0700"))?;
        mount("tmpfs", directory, "tmpfs", MountFlags::empty(), Some(options.as_c_str()))?;
        Ok(Self(directory.to_owned()))
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // With DETACH, a process that is still ending does not prevent this.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

/// Writes to a file or a pipe until not even one more byte fits.
pub fn fill(mut file: File) {
    for size in [1 << 16, 1 << 12, 1] {
        while file.write_all(&vec![b'\n'; size]).is_ok() {}
    }
}
