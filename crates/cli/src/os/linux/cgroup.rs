//! Finds a CPU quota in the control groups of this process, in cgroup v1 and v2.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Whether the cgroup of this process or one of its ancestors has a CPU quota. A group that this
/// user may not read counts as one with a quota. A container cannot see the ancestors of its group.
pub(crate) fn has_cpu_quota() -> bool {
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let files = quota_files(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"));
    files.iter().any(|file| match fs::read_to_string(file) {
        Ok(text) => is_quota(&text),
        // A group has no such file if the controller is not enabled for it.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    })
}

/// Without a quota, the file starts with `-1` in v1, and with `max` in v2.
fn is_quota(text: &str) -> bool {
    text.starts_with(|it: char| it.is_ascii_digit())
}

/// The files that can have a quota for this process. `groups` has lines of the form
/// `ID:CONTROLLERS:PATH`. `mounts` has `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS`.
fn quota_files(groups: &str, mounts: &str) -> Vec<PathBuf> {
    let group_of = |controller: &str| {
        groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|it| it == controller).then_some(Path::new(path))
        })
    };
    let files_in = |mount: &str| {
        let (location, system) = mount.split_once(" - ")?;
        let (group, file) = match Vec::from_iter(system.split(' '))[..] {
            ["cgroup2", ..] => (group_of("")?, "cpu.max"),
            ["cgroup", _, options] if options.split(',').any(|it| it == "cpu") => {
                (group_of("cpu")?, "cpu.cfs_quota_us")
            }
            _ => return None,
        };
        let mut paths = location.split(' ').skip(3).map(unescape);
        let (root, mount_point) = (paths.next()?, paths.next()?);
        let ancestors = group.strip_prefix(root).ok()?.ancestors();
        Some(Vec::from_iter(ancestors.map(|it| mount_point.join(it).join(file))))
    };
    mounts.lines().filter_map(files_in).flatten().collect()
}

fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\134", r"\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_searched_in_the_own_group_and_its_ancestors_in_both_versions() {
        let groups = "3:cpuset:/set\n2:cpu,cpuacct:/pod\\x2d1/job\n0::/a.slice/b:c\n";
        let mounts = r"1 0 8:1 / / rw - ext4 /dev/sda rw
2 1 0:2 / /set rw - cgroup cgroup rw,cpuset
3 1 0:3 /pod\134x2d1 /v\0401 rw shared:9 - cgroup cgroup rw,cpu,cpuacct
4 1 0:3 /other /other rw - cgroup cgroup rw,cpu,cpuacct
5 1 0:4 / /v2 rw - cgroup2 cgroup2 rw,nsdelegate";
        let expected = [
            "/v 1/job/cpu.cfs_quota_us",
            "/v 1/cpu.cfs_quota_us",
            "/v2/a.slice/b:c/cpu.max",
            "/v2/a.slice/cpu.max",
            "/v2/cpu.max",
        ];
        assert_eq!(quota_files(groups, mounts), expected.map(PathBuf::from));
        let texts = ["10000\n", "10000 100000\n", "-1\n", "max 100000\n"];
        assert_eq!(texts.map(is_quota), [true, true, false, false]);
    }
}
