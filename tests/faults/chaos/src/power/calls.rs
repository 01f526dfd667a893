//! Reads the changes to a data directory from the strace log.
//!
//! Only the calls that our daemons make are supported. Any other call that could change a file
//! there is an error, because a replay without it would prove nothing.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::Outcome;

/// Options for strace: print the paths of descriptors, and print strings in hexadecimal and in
/// full.
pub(super) const OPTIONS: &[&str] = &[
    "-y",
    "-xx",
    "-s",
    "67108864",
    "-e",
    "trace=open,openat,openat2,creat,read,write,writev,pwrite64,pwritev,pwritev2,truncate,\
     ftruncate,fallocate,lseek,fsync,fdatasync,sync_file_range,copy_file_range,sendfile,splice,\
     rename,renameat,renameat2,mkdir,mkdirat,link,linkat,symlink,symlinkat,unlink,unlinkat,mmap,\
     io_uring_setup",
];

/// A successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Syscall {
    /// When the call began, since the epoch.
    pub(super) at: Duration,
    pub(super) op: FileOp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileOp {
    Open { name: String, truncates: bool },
    Write { name: String, offset: u64, bytes: Vec<u8> },
    SetLength { name: String, length: u64 },
    Sync { name: String },
    SyncDirectory,
    Rename { from: String, to: String },
    Remove { name: String },
}

impl FileOp {
    pub(super) fn is_sync(&self) -> bool {
        matches!(self, Self::Sync { .. } | Self::SyncDirectory)
    }
}

/// The calls that changed something in `directory`, in the order in which they began. Calls that
/// never returned are left out, because no response can depend on them.
pub(super) fn read(log: &str, directory: &Path) -> Outcome<Vec<Syscall>> {
    // The file offsets for the next `write` calls. They follow from the earlier calls.
    let mut ends = HashMap::new();
    let done = lines(log)?;
    done.iter().filter_map(|line| line.call(directory, &mut ends).transpose()).collect()
}

/// The directories that the daemon created on the path to its data directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CreatedDirectories {
    pub(super) count: u64,
    /// The directories whose parent was not yet fsynced at the first write to the data directory.
    pub(super) unsynced_directories: Vec<PathBuf>,
}

/// Finds the created directories. If a directory entry is not durable, a power cut loses all data
/// below it.
pub(super) fn created_directories(log: &str, directory: &Path) -> Outcome<CreatedDirectories> {
    let mut created = CreatedDirectories::default();
    for line in lines(log)? {
        let Some(path) = line.arguments.iter().find_map(|argument| path_in(argument)) else {
            continue;
        };
        let path = PathBuf::from(OsString::from_vec(unhex(path)?));
        match line.name {
            "mkdir" | "mkdirat" if directory.starts_with(&path) => {
                created.count += 1;
                created.unsynced_directories.push(path);
            }
            "fsync" => created.unsynced_directories.retain(|one| one.parent() != Some(&path)),
            "write" | "pwrite64" if path.starts_with(directory) => break,
            _ => {}
        }
    }
    Ok(created)
}

/// Parses the log, and returns the calls that succeeded.
fn lines(log: &str) -> Outcome<Vec<Line<'_>>> {
    let mut lines: Vec<Line<'_>> = Vec::new();
    let mut unfinished: HashMap<&str, usize> = HashMap::new();
    for text in log.lines() {
        let wrong = || format!("cannot parse this line of strace: {text:.200}");
        let mut words = text.splitn(3, ' ').map(str::trim);
        let (thread, rest) = (words.next().ok_or_else(wrong)?, text.trim_start());
        let rest = rest[thread.len()..].trim_start();
        let (at, rest) = rest.split_once(' ').ok_or_else(wrong)?;
        // Skips signals and thread exits.
        if rest.starts_with("---") || rest.starts_with("+++") {
            continue;
        }
        if rest.starts_with("<... ") {
            let (_, result) = rest.rsplit_once(" = ").ok_or_else(wrong)?;
            let line = unfinished.remove(thread).ok_or_else(wrong)?;
            lines[line].result = Some(result);
            continue;
        }
        let (name, rest) = rest.split_once('(').ok_or_else(wrong)?;
        let at = Duration::try_from_secs_f64(at.parse()?)?;
        let (arguments, result) = match rest.split_once(" <unfinished ...>") {
            Some((arguments, _)) => {
                unfinished.insert(thread, lines.len());
                (arguments, None)
            }
            None => {
                let (call, result) = rest.rsplit_once(" = ").ok_or_else(wrong)?;
                (call.trim_end().strip_suffix(')').ok_or_else(wrong)?, Some(result))
            }
        };
        lines.push(Line { at, name, arguments: arguments.split(", ").collect(), result });
    }
    lines.retain(|line| line.result.is_some_and(|got| !got.starts_with('-')));
    Ok(lines)
}

/// A call in the log of strace.
struct Line<'a> {
    at: Duration,
    name: &'a str,
    arguments: Vec<&'a str>,
    result: Option<&'a str>,
}

/// Where a path is, relative to the data directory.
#[derive(PartialEq, Eq)]
enum PathLocation {
    Elsewhere,
    Directory,
    File(String),
}

impl Line<'_> {
    fn call(&self, directory: &Path, ends: &mut HashMap<String, u64>) -> Outcome<Option<Syscall>> {
        let locations: Vec<PathLocation> = self
            .arguments
            .iter()
            .filter_map(|argument| path_in(argument))
            .map(|path| Ok(locate_path(&unhex(path)?, directory)))
            .collect::<Outcome<_>>()?;
        let mut ours = locations.into_iter().filter(|place| *place != PathLocation::Elsewhere);
        let op = match (self.name, ours.next(), ours.next()) {
            ("io_uring_setup", ..) => return Err(self.unknown()),
            (_, None, _) => None,
            ("open" | "openat", Some(PathLocation::File(name)), None) => {
                let has = |flag| self.arguments.iter().any(|flags| flags.contains(flag));
                if has("O_APPEND") {
                    return Err(self.unknown());
                }
                ends.insert(name.clone(), 0);
                let opens = has("O_CREAT") || has("O_TRUNC");
                opens.then(|| FileOp::Open { name, truncates: has("O_TRUNC") })
            }
            ("open" | "openat", Some(PathLocation::Directory), None) => None,
            // An `openat` that names the data directory and a file in it is not supported.
            ("open" | "openat", Some(PathLocation::Directory), Some(_)) => {
                return Err(self.unknown());
            }
            ("pwrite64", Some(PathLocation::File(name)), None) => {
                Some(FileOp::Write { name, offset: self.number(3)?, bytes: self.written_bytes()? })
            }
            ("lseek", Some(PathLocation::File(name)), None) => {
                ends.insert(name, self.result()?);
                None
            }
            ("read", Some(PathLocation::File(name)), None) => {
                *ends.entry(name).or_default() += self.result()?;
                None
            }
            ("write", Some(PathLocation::File(name)), None) => {
                let bytes = self.written_bytes()?;
                let end = ends.get_mut(&name).ok_or_else(|| self.unknown())?;
                let offset = std::mem::replace(end, *end + bytes.len() as u64);
                Some(FileOp::Write { name, offset, bytes })
            }
            ("ftruncate", Some(PathLocation::File(name)), None) => {
                Some(FileOp::SetLength { name, length: self.number(1)? })
            }
            ("fsync" | "fdatasync", Some(PathLocation::File(name)), None) => {
                Some(FileOp::Sync { name })
            }
            ("fsync" | "fdatasync", Some(PathLocation::Directory), None) => {
                Some(FileOp::SyncDirectory)
            }
            ("rename", Some(PathLocation::File(from)), Some(PathLocation::File(to))) => {
                Some(FileOp::Rename { from, to })
            }
            ("mkdir" | "mkdirat", Some(PathLocation::Directory), None) => None,
            ("unlink", Some(PathLocation::File(name)), None) => Some(FileOp::Remove { name }),
            ("mmap", Some(PathLocation::File(_)), None)
                if self.arguments.contains(&"MAP_PRIVATE") =>
            {
                None
            }
            _ => return Err(self.unknown()),
        };
        // Ignores lock files, whose names start with a dot, because they contain no data.
        let hidden = |op: &FileOp| match op {
            FileOp::Open { name, .. } | FileOp::Sync { name } => name.starts_with('.'),
            _ => false,
        };
        Ok(op.filter(|op| !hidden(op)).map(|op| Syscall { at: self.at, op }))
    }

    /// The written bytes. Fails if the call wrote fewer bytes than requested, or if the log has
    /// only some of them.
    fn written_bytes(&self) -> Outcome<Vec<u8>> {
        let bytes = unhex(quoted(self.argument(1)?).ok_or_else(|| self.unknown())?)?;
        let (asked, done) = (self.number(2)?, self.result()?);
        match bytes.len() as u64 == asked && done == asked {
            true => Ok(bytes),
            false => Err(self.unknown()),
        }
    }

    fn argument(&self, at: usize) -> Outcome<&str> {
        self.arguments.get(at).copied().ok_or_else(|| self.unknown())
    }

    fn number(&self, at: usize) -> Outcome<u64> {
        self.argument(at)?.parse().map_err(|_| self.unknown())
    }

    fn result(&self) -> Outcome<u64> {
        let result = self.result.and_then(|result| result.split(' ').next()?.parse().ok());
        result.ok_or_else(|| self.unknown())
    }

    fn unknown(&self) -> Box<dyn std::error::Error + Send + Sync> {
        let arguments = self.arguments.join(", ");
        format!("cannot replay this system call: {}({arguments:.300})", self.name).into()
    }
}

/// The path in an argument: in angle brackets after a descriptor, or in quotes.
fn path_in(argument: &str) -> Option<&str> {
    // This is the working directory, not the path of a file.
    if argument.starts_with("AT_FDCWD") {
        return None;
    }
    quoted(argument).filter(|path| path.starts_with("\\x2f")).or_else(|| {
        let (descriptor, path) = argument.split_once('<')?;
        descriptor.parse::<u32>().ok()?;
        path.strip_suffix('>')
    })
}

fn quoted(argument: &str) -> Option<&str> {
    argument.strip_prefix('"')?.strip_suffix('"')
}

fn unhex(text: &str) -> Outcome<Vec<u8>> {
    let byte = |digits: &str| u8::from_str_radix(digits, 16);
    let bytes = text.split("\\x").skip(1).map(byte).collect::<Result<Vec<u8>, _>>();
    Ok(bytes.map_err(|error| format!("strace wrote {text:.40}: {error}"))?)
}

fn locate_path(path: &[u8], directory: &Path) -> PathLocation {
    let directory = directory.as_os_str().as_bytes();
    match path.strip_prefix(directory) {
        Some([]) => PathLocation::Directory,
        Some([b'/', name @ ..]) => PathLocation::File(String::from_utf8_lossy(name).into_owned()),
        _ => PathLocation::Elsewhere,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> String {
        text.bytes().map(|byte| format!("\\x{byte:02x}")).collect()
    }

    fn read_one(call: &str) -> Outcome<Vec<FileOp>> {
        let calls = read(&format!("71 1764334343.25 {call}\n"), Path::new("/data"))?;
        Ok(calls.into_iter().map(|call| call.op).collect())
    }

    #[test]
    fn a_syscall_is_parsed_with_its_full_payload() {
        let write = format!("pwrite64(4<{}>, \"\\x68\\x00\", 2, 512) = 2", hex("/data/log"));
        let name = "log".to_owned();
        assert_eq!(
            read_one(&write).unwrap(),
            [FileOp::Write { name: name.clone(), offset: 512, bytes: vec![0x68, 0] }]
        );
        let sync = format!("fdatasync(4<{}>) = 0", hex("/data/log"));
        assert_eq!(read_one(&sync).unwrap(), [FileOp::Sync { name: name.clone() }]);
        let whole = format!("fsync(5<{}>) = 0", hex("/data"));
        assert_eq!(read_one(&whole).unwrap(), [FileOp::SyncDirectory]);
        let (new, open) = (hex("/data/log"), "O_RDWR|O_CREAT|O_TRUNC, 0600");
        let open = format!("openat(AT_FDCWD<{}>, \"{new}\", {open}) = 4<{new}>", hex("/"));
        assert_eq!(
            read_one(&open).unwrap(),
            [FileOp::Open { name: name.clone(), truncates: true }]
        );
        let rename = format!("rename(\"{}\", \"{new}\") = 0", hex("/data/log.new"));
        let from = "log.new".to_owned();
        assert_eq!(read_one(&rename).unwrap(), [FileOp::Rename { from, to: name }]);
    }

    #[test]
    fn a_write_without_an_offset_uses_the_file_position() {
        let (log, open) = (hex("/data/log"), "O_WRONLY|O_CREAT|O_TRUNC, 0600");
        let text = format!(
            "71 1.0 openat(AT_FDCWD<{}>, \"{log}\", {open}) = 4<{log}>\n\
             71 2.0 write(4<{log}>, \"\\x68\\x69\", 2) = 2\n\
             71 3.0 write(4<{log}>, \"\\x21\", 1) = 1\n",
            hex("/")
        );
        let calls = read(&text, Path::new("/data")).unwrap();
        let offsets: Vec<u64> = calls
            .iter()
            .filter_map(|call| match call.op {
                FileOp::Write { offset, .. } => Some(offset),
                _ => None,
            })
            .collect();
        assert_eq!(offsets, [0, 2]);
    }

    #[test]
    fn a_new_directory_needs_an_fsync_of_its_parent_before_the_first_write() {
        let (upper, data, log) = (hex("/a/b"), hex("/a/b/data"), hex("/a/b/data/log"));
        let makes = format!(
            "71 1.0 mkdir(\"{upper}\", 0700) = 0\n71 2.0 mkdir(\"{data}\", 0700) = 0\n\
             71 3.0 fsync(4<{upper}>) = 0\n"
        );
        let write = format!("71 4.0 pwrite64(5<{log}>, \"\\x68\", 1, 0) = 1\n");
        let sync = format!("71 5.0 fsync(4<{}>) = 0\n", hex("/a"));
        let created_in = |log: String| created_directories(&log, Path::new("/a/b/data")).unwrap();
        let late = created_in([&*makes, &write, &sync].concat());
        assert_eq!(
            late,
            CreatedDirectories { count: 2, unsynced_directories: vec![PathBuf::from("/a/b")] }
        );
        let early = created_in([&*makes, &sync, &write].concat());
        assert_eq!(early, CreatedDirectories { count: 2, unsynced_directories: vec![] });
        assert_eq!(created_in(write), CreatedDirectories::default());
    }

    #[test]
    fn failed_syscalls_and_syscalls_on_other_paths_are_ignored() {
        let elsewhere = format!("pwrite64(4<{}>, \"\\x68\", 1, 0) = 1", hex("/database/log"));
        assert_eq!(read_one(&elsewhere).unwrap(), []);
        let socket = "write(9<\\x73\\x6f\\x63\\x6b\\x65\\x74>, \"\\x2f\\x68\", 2) = 2";
        assert_eq!(read_one(socket).unwrap(), []);
        let failed = format!("unlink(\"{}\") = -1 ENOENT (No such file)", hex("/data/log"));
        assert_eq!(read_one(&failed).unwrap(), []);
    }

    #[test]
    fn interleaved_syscalls_are_ordered_by_start_time() {
        let (log, index) = (hex("/data/log"), hex("/data/index"));
        let text = format!(
            "71 1.000000 fdatasync(4<{log}> <unfinished ...>\n\
             7200 2.000000 ftruncate(5<{index}>, 8) = 0\n\
             71 3.000000 <... fdatasync resumed>)  = 0\n\
             71 4.000000 fdatasync(4<{log}> <unfinished ...>\n\
             71 5.000000 +++ killed by SIGKILL +++\n"
        );
        let calls = read(&text, Path::new("/data")).unwrap();
        let at: Vec<u64> = calls.iter().map(|call| call.at.as_secs()).collect();
        assert_eq!(at, [1, 2], "a call that never returned is ignored");
    }

    #[test]
    fn an_unsupported_syscall_is_an_error() {
        let log = hex("/data/log");
        for call in [
            format!("write(4<{log}>, \"\\x68\", 1) = 1"),
            format!("pwrite64(4<{log}>, \"\\x68\", 2, 0) = 1"),
            format!("pwrite64(4<{log}>, \"\\x68\"..., 2, 0) = 2"),
            format!("fallocate(4<{log}>, 0, 0, 4096) = 0"),
            format!("mmap(NULL, 4096, PROT_WRITE, MAP_SHARED, 4<{log}>, 0) = 0x7f"),
            "io_uring_setup(8, {flags=0}) = 5".to_owned(),
        ] {
            assert!(read_one(&call).is_err(), "{call}");
        }
    }
}
