//! `leasehold certs`: creates a private CA and certificates for TLS.

use std::fs;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use leasehold_host::directory_to_create;
use leasehold_types::Name;
use serde_json::{Map, Value, json};

use crate::dev::certs;
use crate::exit::{Exit, Failure};
use crate::output::{print_line, private_stdout, say};

/// Create a private CA and certificates for TLS
///
/// Writes a certificate authority (ca), a certificate for the servers, one for each client, and a
/// CA and a certificate for peer connections (peer-ca, peer). Each has a NAME.pem and a NAME.key.
/// The CAs are valid for ten years, and the other certificates for one year. A store is a client
/// of its cluster, so it needs a client certificate too.
///
/// Existing files in DIR are never replaced. To add clients, run the command again with --client.
/// To renew a certificate, delete its two files and run the command again. For a server or peer
/// certificate, pass all hosts again.
///
/// Do not copy ca.key or peer-ca.key to the servers. If your organisation has a CA, use that.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold certs ./certs
  leasehold certs ./certs --host node-1 --host node-2 --host 10.0.0.7
  leasehold certs ./certs --client billing --client reports
  leasehold certs ./certs --copy server=./for-nodes --copy peer=./for-nodes
  leasehold certs ./certs --client billing --secrets leasehold | kubectl apply -f -")]
pub(crate) struct CertsArgs {
    /// Output directory
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// A name or IP address at which clients or members reach a server; localhost is always
    /// included
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// The name of a client; its principal is "cn:NAME"
    #[arg(long = "client", value_name = "NAME", default_value = "client")]
    clients: Vec<String>,
    /// Print a Kubernetes Secret PREFIX-NAME for each --client. With --host, also print
    /// PREFIX-server and PREFIX-peer
    #[arg(long, value_name = "PREFIX")]
    secrets: Option<String>,
    /// Copy a certificate, its key and its CA's certificate to the directory TARGET, and replace
    /// older copies. NAME is server, peer or a --client
    #[arg(long = "copy", value_name = "NAME=TARGET")]
    copies: Vec<String>,
}

/// Names of files and Secrets that no client certificate may use.
const RESERVED_NAMES: [&str; 4] = ["ca", "server", "peer-ca", "peer"];

pub(crate) fn run(args: &CertsArgs) -> Result<Exit, Failure> {
    for client in &args.clients {
        Name::new("client", client)?;
        if RESERVED_NAMES.contains(&client.as_str()) {
            return Err(Failure::usage(format!(
                "--client {client}: this name is reserved for the servers"
            )));
        }
    }
    for host in &args.hosts {
        certs::server_name(host)?;
    }
    let directory = directory_to_create("DIR", args.directory.clone())?;
    let has = |name: &str| directory.join(name).exists();
    if args.hosts.is_empty() && has("ca.pem") && !(has("server.pem") && has("peer.pem")) {
        return Err(Failure::usage(
            "the new server and peer certificates would name only localhost; pass each host of the \
             servers with --host, or --host localhost",
        ));
    }
    let mut clients = args.clients.clone();
    clients.sort();
    clients.dedup();
    let copies = args.copies.iter().map(|text| parse_copy(text, &clients));
    let copies = copies.collect::<Result<Vec<_>, _>>()?;
    let written = certs::generate(&args.directory, &args.hosts, &clients, certs::YEAR)?;
    for (name, target) in copies {
        copy(&args.directory, name, &target)?;
    }
    let names = written.iter().filter_map(|file| file.file_name()?.to_str());
    let names = names.collect::<Vec<_>>().join(", ");
    if names.is_empty() {
        say("leasehold: the certificates exist, so nothing was written; to renew one, delete its \
             two files");
    } else {
        say(&format!("leasehold: wrote {names}"));
    }
    if let Some(prefix) = &args.secrets {
        private_stdout()?;
        print_line(&secrets(args, prefix, &clients)?.to_string())?;
        return Ok(Exit::Done);
    }
    let directory = args.directory.canonicalize()?;
    let (directory, client) = (directory.display(), &args.clients[0]);
    print_line(&format!(
        "export LEASEHOLD_CA={directory}/ca.pem\n\
         export LEASEHOLD_CERT={directory}/{client}.pem\n\
         export LEASEHOLD_KEY={directory}/{client}.key"
    ))?;
    say("The sections [tls] and [peer_tls] of config/leasehold.toml say where the servers find \
         their files.");
    Ok(Exit::Done)
}

/// Splits a value of `--copy`. The name of a CA is refused, so that its key stays in one place.
fn parse_copy<'a>(text: &'a str, clients: &[String]) -> Result<(&'a str, PathBuf), Failure> {
    let is_leaf =
        |name: &str| matches!(name, "server" | "peer") || clients.iter().any(|it| it == name);
    match text.split_once('=') {
        Some((name, target)) if is_leaf(name) && !target.is_empty() => {
            Ok((name, directory_to_create("--copy", target.into())?))
        }
        _ => Err(Failure::usage(format!(
            "--copy {text} is not allowed; write NAME=DIRECTORY, where NAME is server, peer or a \
             --client of this command"
        ))),
    }
}

/// Copies the files that the owner of the certificate `name` needs, with their permissions.
fn copy(directory: &Path, name: &str, target: &Path) -> Result<(), Failure> {
    let ca = if name == "peer" { "peer-ca" } else { "ca" };
    fs::create_dir_all(target).map_err(Failure::at(target))?;
    for file in [format!("{ca}.pem"), format!("{name}.pem"), format!("{name}.key")] {
        let (from, to) = (directory.join(&file), target.join(&file));
        let content = fs::read(&from).map_err(Failure::at(&from))?;
        // An equal file is not rewritten, because a server may be reading it, or it may be `from`.
        if !fs::read(&to).is_ok_and(|old| old == content) {
            fs::copy(&from, &to).map_err(Failure::at(&to))?;
        }
    }
    Ok(())
}

/// A list of Kubernetes Secrets, in the format of cert-manager. It never contains the key of a CA.
fn secrets(args: &CertsArgs, prefix: &str, clients: &[String]) -> Result<Value, Failure> {
    let tls = |name: &str, ca: &str| {
        let (pem, key) = (format!("{name}.pem"), format!("{name}.key"));
        let mut data = Map::new();
        for (key, file) in [("tls.crt", &*pem), ("tls.key", &key), ("ca.crt", ca)] {
            let path = args.directory.join(file);
            let content = fs::read(&path).map_err(Failure::at(&path))?;
            data.insert(key.to_owned(), BASE64_STANDARD.encode(content).into());
        }
        let metadata = json!({"name": format!("{prefix}-{name}")});
        Ok::<_, Failure>(json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": "kubernetes.io/tls",
            "data": data
        }))
    };
    let mut items = Vec::from_iter(clients.iter().map(|name| tls(name, "ca.pem")));
    // Without hosts, the Secrets may go to an application's namespace, which must not get these keys.
    if !args.hosts.is_empty() {
        items.extend([tls("server", "ca.pem"), tls("peer", "peer-ca.pem")]);
    }
    let items = items.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}
