//! A disk that calls a function before every change.

use std::fmt;
use std::io;
use std::sync::Arc;

use leasehold_disk::{Disk, DiskFile};

/// Called with a description of the next operation.
pub(crate) type Hook = Arc<dyn Fn(&str) + Send + Sync>;

/// A disk wrapper that calls a hook before each mutating operation.
#[derive(Clone)]
pub(crate) struct HookedDisk {
    disk: Arc<dyn Disk>,
    hook: Hook,
}

impl HookedDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>, hook: Hook) -> Self {
        Self { disk, hook }
    }

    fn wrap(&self, name: &str, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(HookedFile { file, name: name.to_owned(), hook: self.hook.clone() })
    }
}

impl fmt::Debug for HookedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HookedDisk")
    }
}

impl Disk for HookedDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn read_at(&self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.disk.read_at(name, offset, len)
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Box<dyn DiskFile>> {
        (self.hook)(&format!("create {name}"));
        Ok(self.wrap(name, self.disk.create(name, len)?))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.wrap(name, self.disk.open(name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        (self.hook)(&format!("rename {from}"));
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        (self.hook)(&format!("remove {name}"));
        self.disk.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        (self.hook)("sync the directory");
        self.disk.sync_directory()
    }
}

struct HookedFile {
    file: Box<dyn DiskFile>,
    name: String,
    hook: Hook,
}

impl fmt::Debug for HookedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HookedFile({})", self.name)
    }
}

impl HookedFile {
    fn call_hook(&self, what: &str) {
        (self.hook)(&format!("{what} {}", self.name));
    }
}

impl DiskFile for HookedFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.call_hook("write");
        self.file.write_at(offset, bytes)
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        self.call_hook("allocate");
        self.file.allocate(len)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.call_hook("sync");
        self.file.sync()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
