//! `leasehold certs`: makes a private CA and certificates for TLS.

use std::path::PathBuf;

use leasehold_types::Name;

use crate::dev::certs;
use crate::exit::{Exit, Failure};
use crate::output::{print_line, say};

/// Make a private CA and certificates for TLS
///
/// Writes a certificate authority (ca), a certificate for the servers, one for each client, and a
/// CA and a certificate for the members among each other (peer-ca, peer). Each has a NAME.pem and a
/// NAME.key. They are valid for a year.
///
/// It never replaces a file. Run it again with --client for more clients. To renew a certificate,
/// delete its two files and run it again; for those of the servers, name all hosts.
///
/// Keep ca.key and peer-ca.key away from the servers. If your organisation has a CA, use that.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold certs ./certs
  leasehold certs ./certs --host node-1 --host node-2 --host 10.0.0.7
  leasehold certs ./certs --client billing --client reports")]
pub(crate) struct CertsArgs {
    /// The folder for the files
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// A name or IP address at which clients or members reach a server; localhost is always among
    /// them
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// The name of a client; the servers know it as "cn:NAME"
    #[arg(long = "client", value_name = "NAME", default_value = "client")]
    clients: Vec<String>,
}

/// Names of the other files.
const TAKEN: [&str; 4] = ["ca", "server", "peer-ca", "peer"];

pub(crate) fn run(args: &CertsArgs) -> Result<Exit, Failure> {
    for client in &args.clients {
        Name::new("client", client)?;
        if TAKEN.contains(&client.as_str()) {
            return Err(Failure::usage(format!(
                "--client {client}: this file belongs to the servers"
            )));
        }
    }
    for host in &args.hosts {
        certs::server_name(host)?;
    }
    let mut clients = args.clients.clone();
    clients.sort();
    clients.dedup();
    let written = certs::make(&args.folder, &args.hosts, &clients, certs::YEAR)?;
    let names = written.iter().filter_map(|file| file.file_name()?.to_str());
    let names = names.collect::<Vec<_>>().join(", ");
    if names.is_empty() {
        say("leasehold: the certificates exist, so nothing was written; to renew one, delete its \
             two files");
    } else {
        say(&format!("leasehold: wrote {names}"));
    }
    let folder = args.folder.canonicalize()?;
    let (folder, client) = (folder.display(), &args.clients[0]);
    print_line(&format!(
        "export LEASEHOLD_CA={folder}/ca.pem\n\
         export LEASEHOLD_CERT={folder}/{client}.pem\n\
         export LEASEHOLD_KEY={folder}/{client}.key"
    ))?;
    say("The sections [tls] and [peer_tls] of config/leasehold.toml say where the servers find \
         their files.");
    Ok(Exit::Done)
}
