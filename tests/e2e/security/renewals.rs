//! A port reloads a renewed certificate, unless that would lock its clients out.

use std::fs;

use futures_util::future::join_all;
use leasehold_api::pb::lease::v1::StatusRequest;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_client::Connector;

use super::handshakes::{echo_port, section, write_certificate};
use super::{SecurityFiles, channel};
use crate::harness::TIMEOUT;

const BOTH: &[&str] = &["localhost", "127.0.0.1"];

/// The host that a client dials, the renewal, and why it is postponed. The old certificate names
/// both hosts and `unused.example`, and is from `ca`.
const CASES: [(&str, &[&str], &str, Option<&str>); 7] = [
    ("localhost", BOTH, "ca", None),
    ("localhost", BOTH, "middle-ca", None),
    ("127.0.0.1", &["127.0.0.1"], "ca", None),
    ("localhost", &["127.0.0.1"], "ca", Some("not valid for localhost")),
    ("127.0.0.1", &["localhost"], "ca", Some("not valid for 127.0.0.1")),
    ("localhost", BOTH, "foreign-ca", Some("no longer verifies")),
    ("localhost", BOTH, "middle-ca without its certificate", Some("no longer verifies")),
];

#[tokio::test]
async fn a_renewed_certificate_is_loaded_only_if_clients_can_still_connect() {
    join_all(CASES.map(renew)).await;
}

async fn renew(case @ (host, hosts, issuer, problem): (&str, &[&str], &str, Option<&str>)) {
    let files = SecurityFiles(tempfile::tempdir().unwrap());
    write_certificate(&files, "ca", &[], None);
    write_certificate(&files, "foreign-ca", &[], None);
    write_certificate(&files, "middle-ca", &[], Some("ca"));
    write_certificate(&files, "ann", &[], Some("ca"));
    write_certificate(&files, "server", &["localhost", "127.0.0.1", "unused.example"], Some("ca"));
    let [port_security, peer_security] =
        ["server", "ann"].map(|own| section(&files, own, "ca = '@/ca.pem'"));
    let server = port_security.server().unwrap().unwrap();
    let (address, _port) = echo_port(Some(server.clone()), None).await;
    let ann = peer_security.connector().unwrap().unwrap();
    let call = async || {
        let channel = channel(&ann, &format!("{host}:{}", address.port()));
        ClusterServiceClient::new(channel).status(StatusRequest {}).await.map(drop)
    };
    call().await.unwrap();

    write_certificate(&files, "next", hosts, issuer.split(' ').next());
    let mut chain = fs::read_to_string(files.path("next.pem")).unwrap();
    if issuer.contains("without") {
        chain.truncate(chain[1..].find("-----BEGIN").unwrap() + 1);
    }
    files.write("server.pem", &chain);
    fs::copy(files.path("next.key"), files.path("server.key")).unwrap();
    // A node also presents its certificate to its peers.
    let as_peer = ann.certificates().chain;
    write_certificate(&files, "ann", &[], issuer.split(' ').next());

    let is_loaded = || !server.certificates(Some("unused.example"))[0].missing_name.is_empty();
    let reloaded = async {
        while !is_loaded() && server.file_status().1.is_none() {
            tokio::time::sleep(TIMEOUT / 1_000).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reloaded).await.expect("the files are read again");
    match (server.file_status().1, problem) {
        (None, None) => assert!(is_loaded(), "{case:?}"),
        (Some(error), Some(problem)) => assert!(error.contains(problem), "{case:?}: {error}"),
        (error, _) => panic!("{case:?}: {error:?}"),
    }
    assert!(issuer != "foreign-ca" || ann.certificates().chain == as_peer);
    call().await.unwrap_or_else(|status| panic!("{case:?}: {status:?}"));
}

#[tokio::test]
async fn a_ca_can_be_removed_although_it_has_signed_the_servers_certificate() {
    let files = SecurityFiles(tempfile::tempdir().unwrap());
    write_certificate(&files, "ca", &[], None);
    write_certificate(&files, "server", BOTH, Some("ca"));
    let server = section(&files, "server", "ca = '@/ca.pem'").server().unwrap().unwrap();
    let old = server.certificates(None);
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2100, 1, 1);
    files.write("ca.pem", &params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem());
    crate::harness::wait_for("the new CA", || (server.certificates(None) != old).then_some(()));
}
