//! `leasehold ui`: serves the page for operators.

use std::net::SocketAddr;
use std::path::PathBuf;

use leasehold_host::TlsServer;
use leasehold_net::{TlsConnector, TlsFiles};
use leasehold_types::with_causes;
use leasehold_ui::Guard;

use crate::common::{Common, Tls};
use crate::exit::{Exit, Failure};
use crate::output::say;
use crate::page::ServedPage;
use crate::signals;

/// Serve a page with the members, the leases and their history
///
/// On loopback, the page uses your certificate or bearer token. So the printed address has a random
/// key, which keeps other users of this machine out.
///
/// On any other address, the page has no credentials of its own. Each viewer enters a bearer token,
/// and the access file of the cluster decides. A token needs TLS: from --page-cert, or from a proxy
/// that keeps the header Host and sets X-Forwarded-Proto.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold ui
  leasehold ui --endpoints 10.0.0.1:7100 --store 10.0.0.9:7300
  leasehold ui --ca ca.pem --listen 0.0.0.0:7600 --host leases.example.com \\
    --page-cert page.pem --page-key page.key")]
pub(crate) struct UiArgs {
    /// The address that browsers connect to; port 0 takes a free port
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// A name that browsers use for this page, besides IP addresses and localhost
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    host: Vec<String>,
    /// The certificate of the page, for https
    #[arg(long, value_name = "FILE", requires = "page_key")]
    page_cert: Option<PathBuf>,
    /// The private key of --page-cert
    #[arg(long, value_name = "FILE", requires = "page_cert")]
    page_key: Option<PathBuf>,
}

pub(crate) async fn run(common: &Common, args: &UiArgs) -> Result<Exit, Failure> {
    let (mut signals, Tls { ca, cert, bearer_file, .. }) = (signals::stopping()?, &common.tls);
    common.client()?;
    common.inspector()?;
    let is_shared = !args.listen.ip().to_canonical().is_loopback();
    if is_shared && (cert.is_some() || bearer_file.is_some()) {
        return Err(Failure::usage(format!(
            "other machines reach {}, so the page must have no credentials of its own; leave out \
             --cert, --key and --bearer-file and their variables, or listen on 127.0.0.1",
            args.listen
        )));
    }
    let bad_file = |error| Failure::config(with_causes(&error));
    let files = TlsFiles { ca: ca.clone(), ..TlsFiles::default() };
    let passing = (is_shared && ca.is_some()).then(|| TlsConnector::load(&files, None));
    let own =
        TlsFiles { certificate: args.page_cert.clone(), key: args.page_key.clone(), ca: None };
    let tls = own.key.is_some().then(|| TlsServer::for_http(&own)).transpose().map_err(bad_file)?;
    let guard = Guard { key: None, hosts: args.host.clone(), is_encrypted: tls.is_some() };
    let page = ServedPage::start(
        (args.listen, tls),
        (common.client_config(), common.store.clone()),
        guard,
        passing.transpose().map_err(bad_file)?,
    );
    let page = page.await?;
    common.output.show(&page)?;
    say("Open this address in a browser. Ctrl-C stops the page.");
    signals.next().await;
    Ok(Exit::Done)
}
