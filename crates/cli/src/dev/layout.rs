//! The folder of a development cluster. It has a config file and a data folder for each daemon, and
//! the file `cluster.toml` with names and ports, so that a second run starts the same cluster
//! again.

use std::fs;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::dev::certs;
use crate::exit::Failure;

/// The range in which free ports are searched. It is below the range of ephemeral ports, so that no
/// outgoing connection takes a port that was found free.
const PORTS: std::ops::Range<u16> = 18_000..32_000;

/// Names and addresses of a cluster, as in `cluster.toml`. They are chosen once, when the folder is
/// new.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Layout {
    pub(crate) store_address: String,
    pub(crate) members: Vec<Member>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) client_address: String,
    pub(crate) peer_address: String,
}

#[derive(Debug, Serialize)]
struct ServerFile<'a> {
    cluster_name: &'static str,
    name: &'a str,
    data_dir: &'a Path,
    client_listen: &'a str,
    peer_listen: &'a str,
    runtime_threads: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<TlsPart<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_tls: Option<TlsPart<'a>>,
}

#[derive(Debug, Serialize)]
struct TlsPart<'a> {
    certificate: &'a Path,
    key: &'a Path,
    ca: &'a Path,
}

#[derive(Debug, Serialize)]
struct StoreFile<'a> {
    data_dir: &'a Path,
    listen: &'a str,
    runtime_threads: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<TlsPart<'a>>,
}

impl Layout {
    /// Reads the cluster in `folder`, or creates one with `nodes` nodes (default 3). With `tls`,
    /// makes certificates for it.
    ///
    /// # Errors
    /// If the existing cluster has another number of nodes, or if a file cannot be read or written.
    pub(crate) fn open_or_create(
        folder: &Path,
        nodes: Option<u16>,
        tls: bool,
    ) -> Result<Self, Failure> {
        let file = folder.join("cluster.toml");
        let layout = match fs::read_to_string(&file) {
            Ok(text) => Self::read(&file, &text, nodes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Self::create(nodes.unwrap_or(3))?
            }
            Err(error) => return Err(at(&file)(error)),
        };
        layout.write(folder, tls)?;
        Ok(layout)
    }

    fn read(file: &Path, text: &str, nodes: Option<u16>) -> Result<Self, Failure> {
        let layout: Self = toml::from_str(text).map_err(|error| {
            Failure::config(format!(
                "{}: {error}; if an earlier version wrote it, choose another --data-dir",
                file.display()
            ))
        })?;
        match nodes {
            Some(nodes) if usize::from(nodes) != layout.members.len() => {
                let found = layout.members.len();
                Err(Failure::usage(format!(
                    "--nodes {nodes}: the cluster in {} has {found} nodes; leave out --nodes, or choose another --data-dir",
                    file.display()
                )))
            }
            _ => Ok(layout),
        }
    }

    fn create(nodes: u16) -> Result<Self, Failure> {
        let mut ports = free_ports(2 * usize::from(nodes) + 1)?.into_iter();
        let mut address = || {
            let port = ports.next().expect("two for each node and one for the store");
            format!("127.0.0.1:{port}")
        };
        let store_address = address();
        let members = (1..=nodes).map(|number| Member {
            name: format!("node-{number}"),
            client_address: address(),
            peer_address: address(),
        });
        Ok(Self { members: members.collect(), store_address })
    }

    /// Writes the config file of every daemon, at every start, because the folder may have been
    /// moved. Writes `cluster.toml` last, because its existence means that the other files are
    /// complete.
    fn write(&self, folder: &Path, tls: bool) -> Result<(), Failure> {
        fs::create_dir_all(folder).map_err(at(folder))?;
        let folder = &fs::canonicalize(folder).map_err(at(folder))?;
        let certs = certificates(folder);
        let file = |name: &str| certs.join(name);
        let [server, server_key, ca] = ["server.pem", "server.key", "ca.pem"].map(file);
        let [peer, peer_key, peer_ca] = ["peer.pem", "peer.key", "peer-ca.pem"].map(file);
        let for_clients =
            || tls.then_some(TlsPart { certificate: &server, key: &server_key, ca: &ca });
        let for_peers =
            || tls.then_some(TlsPart { certificate: &peer, key: &peer_key, ca: &peer_ca });
        if tls {
            certs::make(&certs, &[], &["client".to_owned()], certs::DECADE)?;
        }
        for member in &self.members {
            let text = toml::to_string(&ServerFile {
                cluster_name: "dev",
                name: &member.name,
                data_dir: &folder.join(&member.name),
                client_listen: &member.client_address,
                peer_listen: &member.peer_address,
                runtime_threads: 1,
                tls: for_clients(),
                peer_tls: for_peers(),
            });
            save(&config_file(folder, &member.name), text)?;
        }
        let text = toml::to_string(&StoreFile {
            data_dir: &folder.join("store"),
            listen: &self.store_address,
            runtime_threads: 1,
            tls: for_clients(),
        });
        save(&config_file(folder, "store"), text)?;
        save(&folder.join("cluster.toml"), toml::to_string(self))
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client_address.clone()).collect()
    }
}

/// The folder with the certificates of a cluster that uses TLS.
pub(crate) fn certificates(folder: &Path) -> PathBuf {
    folder.join("certs")
}

pub(crate) fn config_file(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}.toml"))
}

pub(crate) fn log_file(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}.log"))
}

fn save(file: &Path, text: Result<String, toml::ser::Error>) -> Result<(), Failure> {
    const HEAD: &str = "# Written by `leasehold dev`.\n";
    let text = text.map_err(Failure::because)?;
    if fs::read(file).is_ok_and(|old| !old.is_empty() && !old.starts_with(HEAD.as_bytes())) {
        return Err(Failure::usage(format!(
            "{} was not written by `leasehold dev`, so it is not replaced; choose another --data-dir",
            file.display()
        )));
    }
    fs::write(file, format!("{HEAD}{text}")).map_err(at(file))
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| Failure::other(format!("{}: {error}", path.display()))
}

/// Finds ports on which nothing listens. All are held open until the last one is found, so that
/// they differ.
fn free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    let width = u32::from(PORTS.end - PORTS.start);
    let mut listeners: Vec<(u16, TcpListener)> = Vec::new();
    for _ in 0..100 * count {
        if listeners.len() == count {
            break;
        }
        let offset = getrandom::u32().map_err(Failure::because)? % width;
        let port = PORTS.start + u16::try_from(offset).expect("less than the width of a u16 range");
        // This also fails for a port that is already in the list.
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            listeners.push((port, listener));
        }
    }
    match listeners.len() == count {
        true => Ok(listeners.into_iter().map(|(port, _)| port).collect()),
        false => Err(Failure::other(format!("could not find {count} free ports on 127.0.0.1"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_run_finds_the_cluster_of_the_first() {
        let folder = tempfile::tempdir().expect("a folder");
        let first = Layout::open_or_create(folder.path(), Some(3), false).expect("new");
        let second = Layout::open_or_create(folder.path(), None, false).expect("there already");
        assert_eq!(first, second);
        assert_eq!(first.members.len(), 3);
    }

    #[test]
    fn a_cluster_does_not_change_its_size() {
        let folder = tempfile::tempdir().expect("a folder");
        Layout::open_or_create(folder.path(), Some(1), false).expect("new");
        let refused =
            Layout::open_or_create(folder.path(), Some(3), false).expect_err("it has one node");
        assert_eq!(refused.code, crate::exit::USAGE);
    }

    #[test]
    fn a_config_of_the_user_is_not_replaced() {
        let folder = tempfile::tempdir().expect("a folder");
        let own = config_file(folder.path(), "store");
        fs::write(&own, "mine").expect("there is room");
        Layout::open_or_create(folder.path(), None, false).expect_err("the file is in the way");
        assert_eq!(fs::read_to_string(own).expect("it is there"), "mine");
    }

    #[test]
    fn no_two_daemons_share_an_address() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = Layout::open_or_create(folder.path(), Some(5), false).expect("new");
        let mut all: Vec<_> = layout.endpoints();
        all.extend(layout.members.iter().map(|member| member.peer_address.clone()));
        all.push(layout.store_address);
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 11);
    }
}
