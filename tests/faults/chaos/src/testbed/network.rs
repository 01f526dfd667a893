//! The virtual network of a run: one network namespace for each host, and one for the bridge
//! between them.
//!
//! This process is in the namespace of the bridge, so partitions do not affect its own requests. On
//! each host, the names of the other hosts resolve to loopback addresses. A [`proxy`](super::proxy)
//! listens there and can disturb each directed link. Packets between hosts carry real addresses,
//! which a [`partition`](super::partition) matches.
//!
//! The names of the namespaces contain the process id of the run. Dropping the network removes
//! them.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::clocks::WallClocks;
use crate::Outcome;

/// The prefix of all namespaces. The process id of the run follows.
const PREFIX: &str = "leasehold-chaos-";

/// A machine of the run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Host {
    /// The name that other hosts use, such as `node-1`.
    pub(crate) name: String,
    /// The last byte of the host's addresses.
    pub(crate) octet: u8,
}

impl Host {
    /// The address on the bridge.
    pub(crate) fn address(&self) -> String {
        format!("10.77.0.{}", self.octet)
    }

    /// The socket address of `port` on this host.
    pub(crate) fn socket(&self, port: u16) -> std::net::SocketAddr {
        ([10, 77, 0, self.octet], port).into()
    }

    /// The loopback address where other hosts reach this host, through their proxy.
    pub(crate) fn loopback(&self) -> String {
        format!("127.0.1.{}", self.octet)
    }
}

/// The network namespaces of all hosts and of the bridge.
#[derive(Debug)]
pub(crate) struct Network {
    prefix: String,
    hosts: Vec<Host>,
    /// If `None`, every host uses the real wall clock.
    pub(crate) clocks: Option<WallClocks>,
}

impl Network {
    /// Creates the namespaces and moves this thread into the bridge's namespace. Threads started
    /// later inherit it.
    pub(crate) fn create(hosts: Vec<Host>) -> Outcome<Self> {
        remove_stale_namespaces()?;
        let network =
            Self { prefix: format!("{PREFIX}{}", std::process::id()), hosts, clocks: None };
        let bridge = network.bridge();
        ip(&["netns", "add", &bridge], "")?;
        ip(
            &["-n", &bridge, "-batch", "-"],
            "link set lo up\nlink add br0 type bridge forward_delay 0\n\
             addr add 10.77.0.1/16 dev br0\nlink set br0 up\n",
        )?;
        for host in &network.hosts {
            network.attach(host)?;
        }
        enter(&bridge)?;
        Ok(network)
    }

    fn bridge(&self) -> String {
        format!("{}-bridge", self.prefix)
    }

    /// The name of a host's namespace.
    pub(crate) fn namespace(&self, host: &Host) -> String {
        format!("{}-{}", self.prefix, host.name)
    }

    pub(crate) fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    fn attach(&self, host: &Host) -> Outcome<()> {
        let (namespace, bridge) = (self.namespace(host), self.bridge());
        let Host { octet, .. } = host;
        std::fs::create_dir_all(etc_directory(&namespace))?;
        let mut names = String::from("127.0.0.1 localhost\n");
        for other in &self.hosts {
            names += &format!("{} {}\n", other.loopback(), other.name);
        }
        std::fs::write(etc_directory(&namespace).join("hosts"), names)?;
        ip(&["netns", "add", &namespace], "")?;
        let bridge_side = format!(
            "link add p{octet} type veth peer name eth0 netns {namespace}\n\
             link set p{octet} master br0\nlink set p{octet} up\n"
        );
        ip(&["-n", &bridge, "-batch", "-"], &bridge_side)?;
        let host_side =
            format!("link set lo up\naddr add {}/16 dev eth0\nlink set eth0 up\n", host.address());
        ip(&["-n", &namespace, "-batch", "-"], &host_side)
    }

    /// The hosts of one kind: `node`, `store` or `client`.
    pub(crate) fn hosts_of(&self, kind: &str) -> Vec<Host> {
        self.hosts.iter().filter(|host| host.name.starts_with(kind)).cloned().collect()
    }

    /// Returns a factory for commands that run a program on a named host. The children are killed
    /// when this process exits.
    pub(crate) fn commands(&self) -> impl Fn(&str, &std::path::Path) -> Command + use<> {
        let (prefix, clocks) = (self.prefix.clone(), self.clocks.clone());
        move |host, program| {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", &format!("{prefix}-{host}")]);
            command.args(["setpriv", "--pdeathsig", "KILL", "--"]).arg(program);
            if let Some(clocks) = &clocks {
                clocks.apply_to(host, &mut command);
            }
            command
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let namespaces = self.hosts.iter().map(|host| self.namespace(host)).chain([self.bridge()]);
        for namespace in namespaces {
            // Fails if the namespace was never created, which is harmless.
            let _ = ip(&["netns", "delete", &namespace], "");
            let _ = std::fs::remove_dir_all(etc_directory(&namespace));
        }
    }
}

/// Removes the namespaces of earlier runs that were killed.
fn remove_stale_namespaces() -> Outcome<()> {
    // The directory does not exist before the first namespace is created.
    let Ok(entries) = std::fs::read_dir("/run/netns") else { return Ok(()) };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let owner = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        if owner.is_some_and(|id| !PathBuf::from("/proc").join(id).exists()) {
            ip(&["netns", "delete", &name], "")?;
            let _ = std::fs::remove_dir_all(etc_directory(&name));
        }
    }
    Ok(())
}

/// The directory whose files `ip netns exec` bind-mounts over those in `/etc`.
fn etc_directory(namespace: &str) -> PathBuf {
    PathBuf::from("/etc/netns").join(namespace)
}

pub(crate) fn enter(namespace: &str) -> Outcome<()> {
    Ok(leasehold_testkit::os::enter_network_namespace(namespace)?)
}

fn ip(arguments: &[&str], input: &str) -> Outcome<()> {
    run_tool("ip", arguments, input).map(|_| ())
}

/// Runs a tool with this input and returns its output.
pub(crate) fn run_tool(tool: &str, arguments: &[&str], input: &str) -> Outcome<String> {
    let mut child = Command::new(tool)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("{tool}: {error}"))?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    stdin.write_all(input.as_bytes())?;
    drop(stdin);
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{tool} {}: {}", arguments.join(" "), text.trim()).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
