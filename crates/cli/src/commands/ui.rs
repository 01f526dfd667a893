//! `leasehold ui`: serves the web UI.

use std::net::SocketAddr;
use std::path::PathBuf;

use leasehold_host::TlsServer;
use leasehold_net::{TlsConnector, TlsFiles};
use leasehold_types::with_causes;
use leasehold_types::{Address, trim_input};

use crate::common::{Common, Tls};
use crate::exit::{Exit, Failure};
use crate::output::say;
use crate::signals;
use crate::web_ui::{Audience, UiHandle};

/// Serve a web UI that shows the members, the leases and their history
///
/// The printed URL contains a random key, which keeps other users and machines out. On loopback,
/// the web UI uses your certificate or bearer token.
///
/// On any other address, the web UI has no credentials of its own. If the nodes have an access
/// file, a viewer can enter a bearer token, and then needs no key. A bearer token needs TLS: from
/// --ui-cert, or from a proxy that preserves the Host header and sets X-Forwarded-Proto.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold ui
  leasehold ui --endpoints 10.0.0.1:7100 --store 10.0.0.9:7300
  leasehold ui --ca ca.pem --listen 0.0.0.0:7600 --host leases.example.com \\
    --ui-cert ui.pem --ui-key ui.key")]
pub(crate) struct UiArgs {
    /// The address that browsers connect to; port 0 takes a free port
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// A host name that browsers use for the web UI, besides IP addresses and localhost
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = host_name)]
    host: Vec<String>,
    /// Ask for no key: everybody who reaches the port can do what the cluster allows an anonymous
    /// client, which is everything if it has no access file
    #[arg(long)]
    no_key: bool,
    /// The web UI's TLS certificate, for HTTPS
    #[arg(long, value_name = "FILE", requires = "ui_key")]
    ui_cert: Option<PathBuf>,
    /// The private key of --ui-cert
    #[arg(long, value_name = "FILE", requires = "ui_cert")]
    ui_key: Option<PathBuf>,
}

fn host_name(text: &str) -> Result<String, &'static str> {
    let name = trim_input(text);
    match Address::new("host", &format!("{name}:1")) {
        Ok(_) => Ok(name.to_owned()),
        Err(_) => Err("write only the name, without a scheme or a port"),
    }
}

pub(crate) async fn run(common: &Common, args: &UiArgs) -> Result<Exit, Failure> {
    let (mut signals, Tls { ca, cert, bearer_file, .. }) =
        (signals::catch_shutdown()?, &common.tls);
    common.client()?;
    common.inspector()?;
    let is_shared = !args.listen.ip().to_canonical().is_loopback();
    let has_credentials = cert.is_some() || bearer_file.is_some();
    if is_shared && has_credentials {
        return Err(Failure::usage(format!(
            "{} is reachable from other machines, so the web UI must have no credentials of its \
             own; omit --cert, --key and --bearer-file and their variables, or listen on 127.0.0.1",
            args.listen
        )));
    }
    if args.no_key && has_credentials {
        return Err(Failure::usage(
            "--no-key serves everybody, so the web UI must have no credentials of its own; omit \
             --cert, --key and --bearer-file and their variables, or omit --no-key",
        ));
    }
    let bad_file = |error| Failure::config(with_causes(&error));
    let files = TlsFiles { ca: ca.clone(), ..TlsFiles::default() };
    let bearer_connector = (is_shared && ca.is_some()).then(|| TlsConnector::load(&files, None));
    let own = TlsFiles { certificate: args.ui_cert.clone(), key: args.ui_key.clone(), ca: None };
    let tls = own.key.is_some().then(|| TlsServer::for_http(&own)).transpose().map_err(bad_file)?;
    let web_ui = UiHandle::start(
        (args.listen, tls),
        (common.client_config(), common.store.clone()),
        Audience { hosts: args.host.clone(), is_public: args.no_key },
        bearer_connector.transpose().map_err(bad_file)?,
    );
    let web_ui = web_ui.await?;
    common.output.show(&web_ui)?;
    say("Open this address in a browser. Ctrl-C stops the web UI.");
    signals.next().await;
    Ok(Exit::Done)
}
