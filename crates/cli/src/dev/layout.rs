//! The directory of a development cluster. It has a config file and a data directory for each
//! daemon, and the file `cluster.toml` with names and ports, so that a second run starts the same
//! cluster again.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use leasehold_types::Address;
use serde::{Deserialize, Serialize};
use toml::Value;

use super::certs;
use super::ports::Ports;
use crate::exit::Failure;

/// Names and addresses of a cluster, as in `cluster.toml`. They are chosen once, when the directory
/// is new.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Layout {
    pub(super) store_address: String,
    pub(super) members: Vec<Member>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) client_address: String,
    pub(super) peer_address: String,
}

impl Layout {
    /// Reads the cluster in `directory`, or creates one of `nodes` nodes (default 3) on `ports`.
    pub(super) fn open_or_create(
        directory: &Path,
        nodes: Option<u16>,
        ports: &mut Ports,
    ) -> Result<Self, Failure> {
        let file = directory.join("cluster.toml");
        let text = match fs::read_to_string(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self::create(nodes.unwrap_or(3), ports)?);
            }
            text => text.map_err(Failure::at(&file))?,
        };
        let file = file.display();
        let layout: Self = toml::from_str(&text).map_err(|error| {
            Failure::config(format!("{file}: {error}; repair it, or choose another --data-dir"))
        })?;
        let found = layout.members.len();
        match nodes {
            Some(nodes) if usize::from(nodes) != found => Err(Failure::usage(format!(
                "--nodes {nodes}: the cluster in {file} has {found} nodes; omit --nodes, or choose \
                 another --data-dir"
            ))),
            _ => Ok(layout),
        }
    }

    fn create(nodes: u16, ports: &mut Ports) -> io::Result<Self> {
        let mut members = Vec::new();
        for number in 1..=nodes {
            let (client_address, peer_address) = (ports.reserve()?, ports.reserve()?);
            members.push(Member { name: format!("node-{number}"), client_address, peer_address });
        }
        Ok(Self { members, store_address: ports.reserve()? })
    }

    /// Writes the config file of every daemon, at every start, because the directory may have been
    /// moved. Writes `cluster.toml` last, because its existence means that the other files are
    /// complete. With `tls`, generates certificates in the directory `certs`.
    pub(super) fn write(
        &self,
        directory: &Path,
        tls: bool,
        advertise: Option<&Address>,
    ) -> Result<(), Failure> {
        let root =
            directory.to_str().ok_or("the path is not UTF-8").map_err(Failure::at(directory))?;
        let path = |name: &str| Value::from(format!("{root}/{name}"));
        let section = |title: &str, own: &str, ca: &str| {
            let [pem, key] = ["pem", "key"].map(|kind| path(&format!("certs/{own}.{kind}")));
            let ca = path(&format!("certs/{ca}.pem"));
            format!("\n[{title}]\ncertificate = {pem}\nkey = {key}\nca = {ca}\n")
        };
        let (mut tls_section, mut peer_tls_section) = (String::new(), String::new());
        if tls {
            certs::generate(&directory.join("certs"), &[], &["client".to_owned()], certs::DECADE)?;
            tls_section = section("tls", "server", "ca");
            peer_tls_section = section("peer_tls", "peer", "peer-ca");
        }
        for Member { name, client_address, peer_address } in &self.members {
            let advertised = advertise.map_or(client_address.as_str(), Address::as_str);
            let text = format!(
                "cluster_name = \"dev\"\n\
                 name = {name:?}\n\
                 data_dir = {}\n\
                 client_listen = {client_address:?}\n\
                 advertise_client_address = {advertised:?}\n\
                 peer_listen = {peer_address:?}\n\
                 runtime_threads = 1\n\
                 {tls_section}{peer_tls_section}",
                path(name)
            );
            save(&config_file(directory, name), &text)?;
        }
        let (data, listen) = (path("store"), &self.store_address);
        let text =
            format!("data_dir = {data}\nlisten = {listen:?}\nruntime_threads = 1\n{tls_section}");
        save(&config_file(directory, "store"), &text)?;
        save(&directory.join("cluster.toml"), &toml::to_string(self).map_err(Failure::from_error)?)
    }
}

pub(super) fn config_file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.toml"))
}

fn save(file: &Path, text: &str) -> Result<(), Failure> {
    const HEAD: &str = "# Written by `leasehold dev`.\n";
    if fs::read(file).is_ok_and(|old| !old.is_empty() && !old.starts_with(HEAD.as_bytes())) {
        return Err(Failure::usage(format!(
            "{} was not written by `leasehold dev`, so it is not replaced; choose another \
             --data-dir",
            file.display()
        )));
    }
    fs::write(file, format!("{HEAD}{text}")).map_err(Failure::at(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(directory: &Path, nodes: Option<u16>) -> Result<Layout, Failure> {
        let layout = Layout::open_or_create(directory, nodes, &mut Ports::default())?;
        layout.write(directory, false, None).map(|()| layout)
    }

    #[test]
    fn a_second_run_reuses_the_existing_cluster() {
        let directory = tempfile::tempdir().expect("a directory");
        let first = start(directory.path(), Some(3)).expect("new");
        let second = start(directory.path(), None).expect("there already");
        assert_eq!(first, second);
        assert_eq!(first.members.len(), 3);
    }

    #[test]
    fn an_existing_dev_cluster_cannot_be_resized() {
        let directory = tempfile::tempdir().expect("a directory");
        start(directory.path(), Some(1)).expect("new");
        let refused = start(directory.path(), Some(3)).expect_err("it has one node");
        assert_eq!(refused.code, crate::exit::USAGE);
    }

    #[test]
    fn a_user_written_config_is_not_overwritten() {
        let directory = tempfile::tempdir().expect("a directory");
        let own = config_file(directory.path(), "store");
        fs::write(&own, "mine").expect("there is room");
        start(directory.path(), None).expect_err("the file is in the way");
        assert_eq!(fs::read_to_string(own).expect("it is there"), "mine");
    }

    #[test]
    fn no_two_daemons_share_an_address() {
        let directory = tempfile::tempdir().expect("a directory");
        let layout = start(directory.path(), Some(5)).expect("new");
        let mut all: Vec<_> = layout.members.iter().map(|it| it.client_address.clone()).collect();
        all.extend(layout.members.iter().map(|member| member.peer_address.clone()));
        all.push(layout.store_address);
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 11);
    }
}
