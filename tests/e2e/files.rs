//! Tests that commands which write files destroy no other file, and leave nothing unfinished.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use crate::harness::{Cluster, binary, wait_for};

/// The files of a directory, with their content.
fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let read = |entry: fs::DirEntry| {
        (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap_or_default())
    };
    entries.map(read).collect()
}

#[test]
fn certs_prints_the_secrets_of_the_servers_only_with_a_host() {
    let directory = tempfile::tempdir().unwrap();
    let names = |arguments: &str| {
        let mut command = Command::new(binary());
        command.arg("certs").arg(directory.path()).args(arguments.split(' '));
        let list = command.output().unwrap().stdout;
        let list: serde_json::Value = serde_json::from_slice(&list).unwrap();
        let items = list["items"].as_array().unwrap().iter();
        Vec::from_iter(items.map(|it| it["metadata"]["name"].as_str().unwrap())).join(" ")
    };
    assert_eq!(names("--secrets x --client ann --host a"), "x-ann x-server x-peer");
    assert_eq!(names("--secrets x --client bob"), "x-bob");
}

#[test]
fn only_its_owner_can_read_a_file_of_secrets_that_the_shell_has_created() {
    let directory = tempfile::tempdir().unwrap();
    let script = r#"umask 022; "$0" certs certs > settings && "$0" certs certs --secrets x > keys"#;
    let mut shell = Command::new("sh");
    let output = shell.args(["-c", script]).arg(binary()).current_dir(&directory).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mode = |name| fs::metadata(directory.path().join(name)).unwrap().mode() & 0o777;
    assert_eq!((mode("settings"), mode("keys")), (0o644, 0o600));
}

#[test]
fn certs_adds_complete_key_pairs_and_never_overwrites_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let certs = |arguments: &str, code: i32, new: &str| {
        let before = files(directory);
        let mut command = Command::new(binary());
        let output =
            command.arg("certs").arg(directory).args(arguments.split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
        let mut after = files(directory);
        for (name, content) in before {
            assert!(after.remove(&name) == Some(content), "{arguments} changed {name}");
        }
        for name in after.keys() {
            assert_eq!(fs::metadata(directory.join(name)).unwrap().mode() & 0o777, 0o600, "{name}");
        }
        let pairs =
            new.split_whitespace().flat_map(|name| [format!("{name}.key"), format!("{name}.pem")]);
        assert_eq!(after.into_keys().collect::<Vec<_>>(), pairs.collect::<Vec<_>>(), "{arguments}");
    };
    let delete = |names: &str| {
        names.split(' ').for_each(|name| fs::remove_file(directory.join(name)).unwrap());
    };
    let hosts = "--host 10.0.0.1 --host *.corp.example";
    certs("--host 10.0.0.1:7100", 2, "");
    certs(hosts, 0, "ca client peer-ca peer server");
    certs(hosts, 0, "");
    // The last byte of an extended key usage is 1 for servers, and 2 for clients.
    for (file, expected) in [("server.pem", 1), ("client.pem", 2)] {
        let der = CertificateDer::from_pem_file(directory.join(file)).unwrap();
        let usages = der.windows(8).filter_map(|it| it.strip_prefix(&[43, 6, 1, 5, 5, 7, 3]));
        assert_eq!(Vec::from_iter(usages), [[expected]], "{file}");
    }
    certs("--client ann --client ann --client client", 0, "ann");
    certs("--client bob --host 10.0.0.2", 2, "");
    // The last file cannot be written.
    std::os::unix::fs::symlink("nowhere", directory.join("carl.pem")).unwrap();
    certs("--client bob --client carl", 1, "");
    delete("server.pem server.key peer.pem peer.key");
    certs("--client ann", 2, "");
    certs("--host 10.0.0.2", 0, "peer server");
    fs::copy(directory.join("peer-ca.key"), directory.join("ca.key")).unwrap();
    certs("--client bob", 2, "");
    delete("ca.key");
    certs("--client bob", 2, "");
    delete("ca.pem");
    certs("--client bob", 2, "");
}

#[tokio::test]
async fn a_backup_overwrites_only_a_backup_of_the_same_kind_and_only_when_complete() {
    let cluster = Cluster::start(1).await;
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let backup = |subcommand: &str, file: &str| {
        let mut command = cluster.command(&[subcommand, "backup", file, "--timeout", "1m"]);
        command.current_dir(directory);
        command
    };
    fs::write(directory.join("config"), "{}").unwrap();
    for subcommand in ["cluster", "data"] {
        let mut inode = None;
        for _ in 0..2 {
            let output = backup(subcommand, subcommand).output().unwrap();
            assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
            let file = fs::metadata(directory.join(subcommand)).unwrap();
            assert_eq!(file.mode() & 0o777, 0o600);
            assert_ne!(inode.replace(file.ino()), Some(file.ino()), "the file is replaced");
        }
    }
    let before = files(directory);
    for (subcommand, file) in [
        ("cluster", "data"),
        ("data", "cluster"),
        ("data", "config"),
        ("cluster", "config"),
        ("cluster", "absent/"),
    ] {
        let output = backup(subcommand, file).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
    cluster.pause_store();
    let mut interrupted = backup("data", "data").spawn().unwrap();
    wait_for("the unfinished file", || (files(directory).len() > before.len()).then_some(()));
    kill_process(Pid::from_child(&interrupted), Signal::TERM).unwrap();
    assert!(!interrupted.wait().unwrap().success());
    cluster.resume_store();
    assert_eq!(files(directory), before);
}
