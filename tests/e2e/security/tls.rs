//! TLS between real processes: enabling it, rotating certificates, and refusing unauthenticated
//! clients.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_client::{Client, ClientConfig, Error, TlsConnector, TlsFiles};

use super::{SecurityFiles, channel, connector};
use crate::harness::timing::{
    FAILOVER_TTL, LONG_TTL as TTL, assert_held, stable_cluster_with, status, wait_for_rejoin,
};
use crate::harness::wire::acquire;
use crate::harness::{Cluster, TIMEOUT, binary, text, wait_for};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_enables_tls_without_losing_leases() {
    let files = SecurityFiles::new();
    let mut cluster = Cluster::start(3).await;
    let endpoints = cluster.endpoints().split(',').map(str::to_owned).collect();
    let config = ClientConfig { endpoints, request_timeout: TIMEOUT, ..ClientConfig::default() };
    let client = Client::new(config).unwrap();
    let mut leases = Vec::new();
    for number in 0..20 {
        leases.push(client.acquire(&format!("kept/{number}")).ttl(FAILOVER_TTL).await.unwrap());
    }
    let both = files.tls("tls", ["server", "ca"], true);
    for plain_text in [true, false] {
        let peers = files.tls("peer_tls", ["peer", "peer-ca"], plain_text);
        for node in 0..3 {
            cluster.terminate(node);
            cluster.configure(node, |text| {
                let before = text.split("[tls]").next().unwrap().to_owned();
                format!("{before}{both}{peers}")
            });
            cluster.start_node(node);
            wait_for_rejoin(&cluster, node).await;
            assert_held(&client, &leases).await;
        }
    }
    // An authenticated client can release a lease that was acquired anonymously.
    let ann = files.client(&cluster, "ann");
    let token = leases[0].token();
    assert!(ann.release("kept/0", token).await.unwrap().was_held);
    for lease in leases.into_iter().skip(1) {
        lease.release().await.unwrap();
    }
    assert!(ann.acquire("kept/0").ttl(TTL).await.unwrap().token() > token);
}

#[tokio::test]
async fn certificates_and_cas_are_rotated_without_a_dropped_connection() {
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(1, files.options()).await;
    let old = files.path("old");
    let copy = |from: &Path, to: &Path| {
        std::fs::create_dir_all(to).unwrap();
        for file in std::fs::read_dir(from).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    };
    copy(&files.path("certs"), &old);
    let mut connected =
        LeaseServiceClient::new(channel(&connector(&old, "ann"), cluster.address(0)));
    let request = acquire("jobs/a", "ann", TTL);
    let token = connected.acquire(request).await.unwrap().into_inner().lease.unwrap().token;
    files.create_certificates("new", &["ann", "bob"]);
    copy(&files.path("new"), &files.path("certs"));
    let get = pb::GetRequest { resource: "jobs/a".into() };
    let deadline = std::time::Instant::now() + TIMEOUT;
    loop {
        let mut newcomer =
            LeaseServiceClient::new(channel(&files.connector("bob"), cluster.address(0)));
        match newcomer.get(get.clone()).await {
            Ok(_) => break,
            Err(status) => assert!(std::time::Instant::now() < deadline, "{status:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let seen = connected.get(get.clone()).await.unwrap().into_inner().state.unwrap();
    assert_eq!(seen.lease.unwrap().token, token, "the old connection goes on");
    let mut late = LeaseServiceClient::new(channel(&connector(&old, "bob"), cluster.address(0)));
    assert!(late.get(get).await.is_err(), "the old CA is not accepted any more");
}

/// Certificates that must not be accepted: of another CA, expired, and none.
#[tokio::test]
async fn unauthenticated_clients_are_refused_in_the_handshake() {
    use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair};
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(1, files.options()).await;
    let certs = files.path("certs");
    files.create_certificates("foreign", &["ann"]);
    let copy = |from: &Path, name: &str| {
        for extension in ["pem", "key"] {
            std::fs::copy(
                from.with_extension(extension),
                certs.join(name).with_extension(extension),
            )
            .unwrap();
        }
    };
    copy(&files.path("foreign").join("ann"), "foreign");
    let named = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let ca = KeyPair::from_pem(&std::fs::read_to_string(certs.join("ca.key")).unwrap()).unwrap();
    let ca = Issuer::new(named("leasehold ca"), ca);
    for (name, until) in [("expired", 2020), ("nameless", 4000)] {
        let mut params = named("ann");
        if name == "nameless" {
            params.distinguished_name = DistinguishedName::new();
        }
        params.not_after = rcgen::date_time_ymd(until, 1, 1);
        let key = KeyPair::generate().unwrap();
        std::fs::write(certs.join(format!("{name}.key")), key.serialize_pem()).unwrap();
        let certificate = params.signed_by(&key, &ca).unwrap();
        std::fs::write(certs.join(format!("{name}.pem")), certificate.pem()).unwrap();
    }
    let get = pb::GetRequest { resource: "jobs/a".into() };
    let ask = async |connector: TlsConnector| {
        let mut client = LeaseServiceClient::new(channel(&connector, cluster.address(0)));
        client.get(get.clone()).await.map(drop)
    };
    // This client leaves in the middle of its handshake.
    let mut leaver = std::net::TcpStream::connect(cluster.address(0)).unwrap();
    std::io::Write::write_all(&mut leaver, &[22, 3, 1, 0]).unwrap();
    drop(leaver);
    ask(files.connector("ann")).await.unwrap();
    for certificate in ["foreign", "expired", "nameless"] {
        assert!(ask(files.connector(certificate)).await.is_err(), "{certificate}");
    }
    let nobody = TlsFiles { ca: Some(certs.join("ca.pem")), ..TlsFiles::default() };
    assert!(ask(TlsConnector::load(&nobody, None).unwrap()).await.is_err());
    for (connector, hint) in [
        (TlsConnector::load(&nobody, None).unwrap(), "requires a client certificate"),
        (files.connector("foreign"), "does not trust the client certificate"),
        (files.connector("expired"), "client certificate has expired"),
    ] {
        // Repeat the call, because the alert races with the client's first writes.
        for _ in 0..20 {
            let channel = channel(&connector, cluster.address(0));
            let status = LeaseServiceClient::new(channel).get(get.clone()).await.unwrap_err();
            let error = Error::from(status);
            assert!(error.reason() == "UNREACHABLE" && error.to_string().contains(hint), "{error}");
        }
        let (endpoints, connector) = (vec![cluster.address(0).to_owned()], Arc::new(connector));
        let request_timeout = Duration::from_secs(2);
        let config = ClientConfig { endpoints, connector, request_timeout, ..Default::default() };
        let error = Client::new(config).unwrap().acquire("jobs/a").await.unwrap_err();
        assert!(error.to_string().contains(hint), "{error}");
    }
    // The peer port has its own CA.
    let peer = wait_for("its address", || Some(cluster.log(0).split_once("peer=")?.1.to_owned()));
    let files = TlsFiles {
        certificate: Some(certs.join("ann.pem")),
        key: Some(certs.join("ann.key")),
        ca: Some(certs.join("peer-ca.pem")),
    };
    let connector = TlsConnector::load(&files, None).unwrap();
    let peer = channel(&connector, peer.split_whitespace().next().unwrap());
    assert!(LeaseServiceClient::new(peer).get(get.clone()).await.is_err());
    wait_for("a line for each of them", || {
        (cluster.log(0).matches("audit: refused a connection").count() >= 5).then_some(())
    });
    assert!(!cluster.log(0).contains("handshake eof"), "a client that leaves is not refused");
    // Honest clients are still served.
    status(&cluster, 0).await;
}

/// Connections that begin a handshake and do not finish it: silent, truncated, oversized, and no
/// handshake at all.
#[tokio::test]
async fn unfinished_handshakes_time_out_and_block_no_other_client() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let files = SecurityFiles::new();
    let cluster = stable_cluster_with(1, files.options()).await;
    let mut connections = tokio::task::JoinSet::new();
    // The header of a handshake message of 16 MiB, in records of 16 KiB.
    let record =
        [&[0x16, 3, 1, 0x40, 0][..], &[1, 0xFF, 0xFF, 0xFF], &[0; (16 << 10) - 4]].concat();
    for number in 0..400 {
        // Connect sequentially, because macOS limits the backlog to 128.
        let mut stream = tokio::net::TcpStream::connect(cluster.address(0)).await.unwrap();
        let bytes = match number % 4 {
            0 => Vec::new(),
            1 => record[..100].to_vec(),
            2 => record.repeat(20),
            _ => b"\x16 this is no handshake".to_vec(),
        };
        connections.spawn(async move {
            // Fails if the node closes the connection before it has read all.
            let _ = stream.write_all(&bytes).await;
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
    }
    let ann = files.client(&cluster, "ann");
    for number in 0..20 {
        ann.acquire(&format!("jobs/{number}")).ttl(TTL).await.unwrap().check().unwrap();
    }
    tokio::time::timeout(TIMEOUT, connections.join_all())
        .await
        .expect("the node closes all of them");
}

#[test]
fn dev_with_tls_requires_a_client_certificate_and_gives_one_to_its_command() {
    // `status` is retried, because it reports a stalled node as a broken link.
    let script = "\"$LEASEHOLD\" lock a -- \
         sh -c '\"$LEASEHOLD\" data put a k v --token $LEASEHOLD_TOKEN' && \
         test \"$(\"$LEASEHOLD\" data get a k)\" = v && \
         for attempt in 1 2 3 4 5; do \"$LEASEHOLD\" status && break; done && \
         unset LEASEHOLD_CERT LEASEHOLD_KEY && ! \"$LEASEHOLD\" acquire b --timeout 2s && \
         unset LEASEHOLD_CA && for command in 'acquire b' 'get b' 'data get a k'; do \
           \"$LEASEHOLD\" $command --timeout 2s 2>&1 | tail -n 1 | grep LEASEHOLD_CA || exit 1; \
         done";
    let output = Command::new(binary())
        .args(["dev", "--tls", "--", "sh", "-c", script])
        .env("LEASEHOLD", binary())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(!text(&output).contains("without TLS"), "{output:?}");
}
