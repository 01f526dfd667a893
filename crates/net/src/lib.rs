//! Opens the gRPC connections of clients and peers.
//!
//! A [`Connector`] uses TCP in production, and the [`Runtime`] for tasks and timers is tokio. A
//! simulator replaces network and runtime, and all other code stays the same.
//!
//! Not in this crate: accepting connections, the choice of the node, and retries.

mod dial;
mod per_process;
mod reload;
mod runtime;
mod stream;
mod tls;

pub use dial::channel::{Channel, ChannelError, channel};
pub use dial::connector::{
    CLUSTER_ID_HEADER, Connecting, Connector, Opening, TcpConnector, TlsConnector, endpoint,
    for_cluster,
};
pub use dial::names::{describe_slow_lookup, no_response_message};
pub use dial::rejection::TlsRejection;
pub use per_process::PerProcess;
pub use reload::{LoadError, Reloadable, redact_if_secret, reloaded_files};
pub use runtime::{Runtime, Tokio};
pub use stream::ByteStream;
pub use tls::certificates::{
    CertificatesInUse, VERSIONS as TLS_VERSIONS, provider as tls_provider,
    server_provider as tls_server_provider,
};
pub use tls::config::{BadTls, LoadedTls, TlsFiles, load_server_tls};
pub use tls::dates::check_ca_replacement;
pub use tls::flaw::{CertificateFlaw, rustls_cause};
pub use tls::pem::{BadPem, certificates_from_pem, key_from_pem};
pub use tls::renewal::HostsInUse;
