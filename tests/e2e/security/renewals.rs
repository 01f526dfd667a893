//! A port reloads a renewed certificate, unless that would lock its clients out.

use std::fs;

use futures_util::future::join_all;
use leasehold_api::pb::lease::v1::StatusRequest;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_client::Connector;
use leasehold_net::reloaded_files;

use super::handshakes::{echo_port, section, write_certificate};
use super::{SecurityFiles, channel, connector};
use crate::harness::{TIMEOUT, wait_for};

const BOTH: &[&str] = &["localhost", "127.0.0.1"];

/// The port's `ca`, the host that a client dials, the hosts and the issuer of the renewal, and why
/// it is postponed. The old certificate names both hosts and `unused.example`, and is from `middle-ca`.
type Case =
    (&'static str, &'static str, &'static [&'static str], &'static str, Option<&'static str>);

const CASES: [Case; 12] = [
    ("ca", "localhost", BOTH, "ca", None),
    ("ca", "localhost", BOTH, "middle-ca", None),
    ("", "localhost", BOTH, "ca", None),
    ("ca", "127.0.0.1", &["127.0.0.1"], "ca", None),
    ("ca", "localhost", &["127.0.0.1"], "ca", Some("not valid for localhost")),
    ("", "127.0.0.1", &["localhost"], "ca", Some("not valid for 127.0.0.1")),
    ("ca", "localhost", BOTH, "foreign-ca", Some("but not the new one")),
    ("ca", "localhost", BOTH, "middle-ca alone", Some("lacks an intermediate")),
    ("", "localhost", BOTH, "middle-ca alone", Some("lacks an intermediate")),
    ("", "localhost", BOTH, "ca as-ca", Some("marked as a CA")),
    ("", "localhost", BOTH, "ca as-client", Some("serverAuth")),
    ("ca", "localhost", BOTH, "ca as-client", Some("serverAuth")),
];

/// Why the reload of this certificate is postponed.
fn problem_of(files: &SecurityFiles, name: &str) -> Option<String> {
    let path = files.path(name).display().to_string();
    reloaded_files().into_iter().find(|(file, _)| *file == path).expect("it is watched").1
}

#[tokio::test]
async fn a_renewed_certificate_is_loaded_only_if_clients_can_still_connect() {
    join_all(CASES.map(renew)).await;
}

async fn renew(case @ (ca, host, hosts, renewal, problem): Case) {
    let files = SecurityFiles(tempfile::tempdir().unwrap());
    write_certificate(&files, "ca", &[], None);
    write_certificate(&files, "foreign-ca", &[], None);
    write_certificate(&files, "middle-ca", &[], Some("ca"));
    write_certificate(&files, "ann", &[], Some("ca"));
    write_certificate(&files, "server", &[BOTH, &["unused.example"]].concat(), Some("middle-ca"));
    let trusts = if ca.is_empty() { "" } else { "ca = '@/ca.pem'" };
    let server = section(&files, "server", trusts).server().unwrap().unwrap();
    let (address, _port) = echo_port(Some(server.clone()), None).await;
    let ann = connector(files.0.path(), "ann");
    let call = async || {
        let channel = channel(&ann, &format!("{host}:{}", address.port()));
        ClusterServiceClient::new(channel).status(StatusRequest {}).await.map(drop)
    };
    call().await.unwrap();

    let (issuer, next) = renewal.split_once(' ').unwrap_or((renewal, "next"));
    write_certificate(&files, next, hosts, Some(issuer));
    let mut chain = fs::read_to_string(files.path(&format!("{next}.pem"))).unwrap();
    if next == "alone" {
        chain.truncate(chain[1..].find("-----BEGIN").unwrap() + 1);
    }
    files.write("server.pem", &chain);
    fs::copy(files.path(&format!("{next}.key")), files.path("server.key")).unwrap();

    let is_loaded = || !server.certificates(Some("unused.example"))[0].missing_name.is_empty();
    let reloaded = async {
        while !is_loaded() && problem_of(&files, "server.pem").is_none() {
            tokio::time::sleep(TIMEOUT / 1_000).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reloaded).await.expect("the files are read again");
    match (problem_of(&files, "server.pem"), problem) {
        (None, None) => assert!(is_loaded(), "{case:?}"),
        (Some(error), Some(problem)) => assert!(error.contains(problem), "{case:?}: {error}"),
        (error, _) => panic!("{case:?}: {error:?}"),
    }
    call().await.unwrap_or_else(|status| panic!("{case:?}: {status:?}"));
}

#[test]
fn a_store_or_peer_keeps_its_client_certificate_if_the_new_one_cannot_work() {
    let files = SecurityFiles(tempfile::tempdir().unwrap());
    write_certificate(&files, "ca", &[], None);
    write_certificate(&files, "foreign-ca", &[], None);
    for name in ["store", "peer"] {
        write_certificate(&files, name, BOTH, Some("ca"));
    }
    let peer = section(&files, "peer", "ca = '@/ca.pem'").connector().unwrap().unwrap();
    let both = [connector(files.0.path(), "store"), peer];
    let chains = || both.each_ref().map(|it| it.certificates().chain);
    let old = chains();
    write_certificate(&files, "peer", BOTH, Some("foreign-ca"));
    write_certificate(&files, "as-server", BOTH, Some("ca"));
    for extension in ["pem", "key"] {
        let file = |name| files.path(name).with_extension(extension);
        fs::rename(file("as-server"), file("store")).unwrap();
    }
    for (file, cause) in [("store.pem", "clientAuth"), ("peer.pem", "but not the new one")] {
        wait_for(cause, || problem_of(&files, file).filter(|it| it.contains(cause)));
    }
    assert_eq!(chains(), old);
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
    wait_for("the new CA", || (server.certificates(None) != old).then_some(()));
}
