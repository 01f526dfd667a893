//! A table of all kinds of ports and all kinds of clients. The ports are in this process, and
//! answer with the client's name.

use std::net::SocketAddr;
use std::sync::Arc;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use leasehold_client::{Connector, TlsConnector, TlsFiles};
use leasehold_host::{
    CallInfo, Port, PortOptions, PortSecurity, Protection, Routes, TlsSection, TlsServer, listen,
};
use leasehold_net::TcpConnector;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use tonic::Request;
use tonic::transport::Endpoint;
use tonic::{Response, Status};

use super::{ALL_PERMISSIONS, SecurityFiles, connector, sha256};
use crate::harness::{Options, TIMEOUT};

struct EchoPrincipal;

#[tonic::async_trait]
impl ClusterService for EchoPrincipal {
    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let version = CallInfo::of(&request).principal.to_string();
        Ok(Response::new(pb::StatusResponse { version, ..Default::default() }))
    }
}

/// Writes a key, and a certificate chain. The certificate is a CA if its
/// name ends with `ca`. `as-server` and `as-client` have only that usage.
pub(super) fn write_certificate(
    files: &SecurityFiles,
    name: &str,
    hosts: &[&str],
    issuer: Option<&str>,
) {
    let params = |name: &str, hosts: Vec<String>| {
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        if name.ends_with("ca") {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params.extended_key_usages = match name {
            "as-server" => vec![ExtendedKeyUsagePurpose::ServerAuth],
            "as-client" => vec![ExtendedKeyUsagePurpose::ClientAuth],
            _ => Vec::new(),
        };
        params
    };
    let read = |name: String| std::fs::read_to_string(files.path(&name)).unwrap();
    let own = params(name, hosts.iter().map(ToString::to_string).collect());
    let key = KeyPair::generate().unwrap();
    let chain = match issuer {
        None => own.self_signed(&key).unwrap().pem(),
        Some(name) => {
            let signs = KeyPair::from_pem(&read(format!("{name}.key"))).unwrap();
            let signed = own.signed_by(&key, &Issuer::new(params(name, Vec::new()), signs));
            signed.unwrap().pem() + &read(format!("{name}.pem"))
        }
    };
    files.write(&format!("{name}.pem"), &chain);
    files.write(&format!("{name}.key"), &key.serialize_pem());
}

/// The section of a config file with this certificate and these further keys.
pub(super) fn section(files: &SecurityFiles, own: &str, keys: &str) -> PortSecurity {
    let pair = format!("certificate = '@/{own}.pem'\nkey = '@/{own}.key'\n");
    let text = format!("{}{}", if own.is_empty() { "" } else { &pair }, keys.replace("; ", "\n"));
    let text = text.replace("trusts", "ca = '@/both.pem'");
    let text = text.replace('@', files.0.path().to_str().unwrap());
    toml::from_str::<TlsSection>(&text).unwrap().checked(([127, 0, 0, 1], 0).into()).unwrap()
}

/// Opens a port on loopback that answers with the client's name.
pub(super) async fn echo_port(
    tls: Option<TlsServer>,
    access: Option<Protection>,
) -> (SocketAddr, Port) {
    let (address, incoming) = listen("listen", ([127, 0, 0, 1], 0).into(), tls).await.unwrap();
    let options = PortOptions {
        connections_max: 100,
        streams_per_connection_max: 10,
        keepalive: TIMEOUT,
        keepalive_timeout: TIMEOUT,
        message_bytes_max: leasehold_limits::table::MESSAGE_BYTES,
        members_only: false,
        access,
    };
    let port = Port::open(
        "test",
        Routes::default().add_service(ClusterServiceServer::new(EchoPrincipal)),
        incoming,
        options,
    );
    (address, port)
}

#[tokio::test]
async fn each_port_accepts_and_identifies_exactly_the_clients_that_its_tls_config_allows() {
    let files = SecurityFiles(tempfile::tempdir().unwrap());
    for (name, hosts, issuer) in [
        ("ca", &[][..], None),
        ("second-ca", &[], None),
        ("foreign-ca", &[], None),
        ("middle-ca", &[], Some("ca")),
        ("server", &["127.0.0.1"], Some("middle-ca")),
        ("elsewhere", &["127.0.0.2"], Some("ca")),
        ("impostor", &["127.0.0.1"], Some("foreign-ca")),
        ("ann", &[], Some("middle-ca")),
        ("bob", &[], Some("second-ca")),
        ("eve", &[], Some("foreign-ca")),
    ] {
        write_certificate(&files, name, hosts, issuer);
    }
    let both =
        ["ca.pem", "second-ca.pem"].map(|it| std::fs::read_to_string(files.path(it)).unwrap());
    files.write("both.pem", &both.concat());
    files.write("bearer", "secret");
    let bearer = format!("[[bearer]]\nname = 'ci'\nsha256 = '{}'", sha256("secret"));
    files.write("access.toml", &format!("[[rule]]\nprincipals = ['*']\n{ALL_PERMISSIONS}{bearer}"));
    let access = Some(Protection::load(Some(&files.path("access.toml")), None, false).unwrap());

    let nameless = TlsFiles { ca: Some(files.path("ca.pem")), ..TlsFiles::default() };
    let member = |name, keys| Arc::new(section(&files, name, keys).connector().unwrap().unwrap());
    let bob = section(&files, "bob", "trusts").tls.unwrap();
    let clients: [Arc<dyn Connector>; 7] = [
        Arc::new(TcpConnector),
        Arc::new(TlsConnector::load(&nameless, None).unwrap()),
        Arc::new(connector(files.0.path(), "ann")),
        member("bob", "trusts"),
        member("eve", "trusts"),
        member("ann", "trusts; plain_text = true"),
        Arc::new(TlsConnector::load(&bob, Some(files.path("bearer"))).unwrap()),
    ];
    // `expected` lists the principal of each client, in order. `?` is anonymous, and `-` is
    // refused.
    for (own, keys, expected) in [
        ("", "", "? - - - - ? -"),
        ("server", "", "- ? ? ? ? ? bearer:ci"),
        ("server", "trusts", "- - cn:ann cn:bob - cn:ann bearer:ci"),
        ("server", "trusts; plain_text = true", "? - cn:ann cn:bob - cn:ann bearer:ci"),
        (
            "server",
            "trusts; require_client_certificate = false",
            "- ? cn:ann cn:bob - cn:ann bearer:ci",
        ),
        ("server", "trusts; allowed_principals = ['cn:eve', 'cn:a*']", "- - cn:ann - - cn:ann -"),
        (
            "server",
            "trusts; require_client_certificate = false; allowed_principals = ['cn:ann']",
            "- - cn:ann - - cn:ann -",
        ),
        ("elsewhere", "plain_text = true", "? - - - - - -"),
        ("impostor", "plain_text = true", "? - - - - - -"),
    ] {
        let security = section(&files, own, keys);
        let local = SocketAddr::from(([127, 0, 0, 1], 0));
        assert_eq!(security.section(local).checked(local).unwrap(), security, "as printed");
        let is_open = [local, ([0, 0, 0, 0], 0).into()].map(|listen| security.is_open(listen));
        assert_eq!(is_open, [false, expected.starts_with('?')], "{own} with {keys}");
        let (address, _port) = echo_port(security.server().unwrap(), access.clone()).await;
        let mut names = Vec::new();
        for client in &clients {
            let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
            let mut client = ClusterServiceClient::new(client.connect_lazily(endpoint));
            let answer = client.status(pb::StatusRequest {}).await;
            names.push(
                answer.map_or("-".into(), |it| it.into_inner().version.replace("anonymous", "?")),
            );
        }
        assert_eq!(names.join(" "), expected, "{own} with {keys}");
    }
}

#[test]
fn a_chain_expires_with_its_first_certificate_and_a_ca_bundle_with_its_last() {
    let key = KeyPair::generate().unwrap();
    let ends = [2041, 2040, 2043, 2042].map(|year| rcgen::date_time_ymd(year, 1, 1));
    let all = ends.map(|end| {
        let mut params = CertificateParams::default();
        params.not_after = end;
        params.self_signed(&key).unwrap().der().clone()
    });
    let [chain, ca] = ["chain", "ca"].map(|file| Some((file.into(), all.to_vec())));
    let dates = leasehold_host::certificate_dates(&leasehold_net::CertificatesInUse { chain, ca });
    let found = Vec::from_iter(dates.iter().map(|it| it.end_ms as i64 / 1_000));
    assert_eq!(found, [ends[1], ends[2]].map(|end| end.unix_timestamp()));
}

#[test]
fn a_printed_config_keeps_its_security_settings() {
    let files = SecurityFiles::new();
    let Options { node_keys, node_config, store_config, .. } = files.options();
    let both = "data_dir = 'data'\nmetrics = { listen = '[::1]:3', tls = true }\n";
    let own = "cluster_name = 'c'\nclient_listen = '[::1]:1'\npeer_listen = '[::1]:2'\n";
    let node =
        leasehold_server::Config::parse(&format!("{both}{own}{node_keys}{node_config}")).unwrap();
    assert_eq!(leasehold_server::Config::parse(&node.to_toml()).unwrap(), node);
    let store = leasehold_store::Config::parse(&format!("{both}{store_config}")).unwrap();
    assert_eq!(leasehold_store::Config::parse(&store.to_toml()).unwrap(), store);
    assert!(node.monitor.tls.is_some() && store.monitor.tls.is_some());
}
