//! `leasehold doctor` finds planted faults, and nothing in a healthy cluster.

use std::io;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use leasehold_api::duration_from_response;
use leasehold_clock::{Clock, MachineClock, Reading};
use leasehold_disk::{Disk, DiskFile};
use leasehold_net::{ByteStream, Channel, Connecting, Connector, Opening, TcpConnector};
use leasehold_server::{Config, ConfigSources, Listeners, Machine, serve_with};
use leasehold_testkit::{self as testkit, Setup};
use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, date_time_ymd};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Endpoint;

use super::{json, move_store_to_small_disk, run};
use crate::harness::timing::{eventually, wait_for_rejoin};
use crate::harness::{Cluster, binary, text, wait_for};
use crate::security::SecurityFiles;

const DOCTOR: [&str; 3] = ["--output", "json", "doctor"];

/// Each finding as "severity (reason) server: problem".
fn findings(output: &Output) -> String {
    let line = |it: &serde_json::Value| {
        let [severity, reason, server, problem] =
            ["severity", "reason", "server", "problem"].map(|field| it[field].as_str().unwrap());
        format!("{severity} ({reason}) {server}: {problem}\n")
    };
    json(&text(output))["findings"].as_array().unwrap().iter().map(line).collect()
}

/// Runs `doctor` until it reports all expected findings, or no finding if `expected` is empty. One
/// run is not enough, because a stalled server is reported as missing.
async fn wait_for_findings(doctor: impl AsyncFn() -> Output, expected: &[&str]) -> Output {
    let poll = async || {
        let output = doctor().await;
        let found = findings(&output);
        eprintln!("doctor found:\n{found}");
        let has_all = expected.iter().all(|it| found.contains(it));
        (has_all && expected.is_empty() == found.is_empty()).then_some(output)
    };
    eventually(&format!("the findings {expected:#?}"), poll).await
}

/// Replaces a certificate by one for `host`, which is valid from the year 1975 to `until`.
pub(super) fn sign(files: &SecurityFiles, name: &str, host: &str, until: i32) {
    let ca = std::fs::read_to_string(files.path("certs/ca.key")).unwrap();
    let mut of_ca = CertificateParams::default();
    of_ca.distinguished_name = DistinguishedName::new();
    of_ca.distinguished_name.push(DnType::CommonName, "leasehold ca");
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    (params.not_before, params.not_after) = (date_time_ymd(1975, 1, 1), date_time_ymd(until, 1, 1));
    params.distinguished_name.push(DnType::CommonName, name);
    let (key, ca) =
        (KeyPair::generate().unwrap(), Issuer::new(of_ca, KeyPair::from_pem(&ca).unwrap()));
    files.write(&format!("certs/{name}.key"), &key.serialize_pem());
    files.write(&format!("certs/{name}.pem"), &params.signed_by(&key, &ca).unwrap().pem());
}

#[tokio::test]
async fn a_healthy_cluster_gets_no_warning() {
    let files = SecurityFiles::new();
    let mut options = files.options();
    // Long timeouts, because `doctor` derives its thresholds from them and this machine can be
    // busy.
    options.node_config += "[timing]\nheartbeat = '2s'\nelection_min = '8s'\nelection_max = '9s'";
    let cluster = Cluster::start_with(3, options).await;
    let is_ready = async || {
        let mut ready = true;
        for node in &cluster.nodes {
            ready &= node
                .status()
                .await?
                .round_trips
                .values()
                .filter(|took| **took != Default::default())
                .count()
                == 2;
        }
        ready.then_some(())
    };
    eventually("a call on each link", is_ready).await;
    // A server that stalls while `doctor` samples its clock has no clock rate in that report.
    let has_all_rates = async || {
        let doctor = async || files.cli(&cluster, "bob", &DOCTOR).await;
        let output = wait_for_findings(doctor, &[]).await;
        assert_eq!(output.status.code(), Some(0));
        let report = json(&text(&output));
        let mut servers = report["servers"].as_array().unwrap().iter();
        servers.all(|it| it["clock_rate_ppm"]["uncertainty"].as_f64() > Some(0.0)).then_some(())
    };
    eventually("the clock rate of each server", has_all_rates).await;
}

#[tokio::test]
async fn doctor_finds_faults_in_files_limits_and_processes() {
    let files = SecurityFiles::new();
    let mut options = files.options();
    options.node_config += "[cluster]\nclaims_max = 4\n";
    let mut cluster = Cluster::start_with(3, options).await;
    let next_year =
        leasehold_admin::utc(MachineClock.wall_clock_ms())[..4].parse::<i32>().unwrap() + 2;
    sign(&files, "old", "elsewhere", next_year);
    sign(&files, "bob", "bob.example", next_year);
    files.cli(&cluster, "bob", &["status"]).await;
    let rules = std::fs::read_to_string(files.path("access.toml")).unwrap();
    files.write("other.toml", &rules.replace("cn:bob", "cn:carol"));
    cluster.configure(0, |config| {
        let config = config.replace("certs/server.", "certs/old.");
        config.replace("access.toml", "other.toml") + "[timing]\nelection_max = '400ms'"
    });
    cluster.kill(0);
    cluster.start_node(0);
    wait_for_rejoin(&cluster, 0).await;
    files.write("access.toml", "[[rule");
    for number in 0..3 {
        run(&cluster, &format!("--timeout=1m acquire r{number} --ttl 1h")).await;
    }
    wait_for("the broken file", || cluster.log(1).contains("access.toml").then_some(()));
    cluster.pause(2);
    // To show in the p99, the pause must exceed 1 % of the two minutes that a node samples.
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.resume(2);
    wait_for_rejoin(&cluster, 2).await;

    let doctor = async || cluster.cli(&[&DOCTOR[..], &["--timeout=1m"]].concat()).await;
    let expected = [
        // Its severity rises if a link times out on a busy machine.
        "(CERTIFICATE) node-1: ",
        "old.pem of node-1 is not valid for 127.0.0.1",
        "the certificate of the client dns:bob.example expires at",
        "the values of [timing] differ",
        "the access files differ",
        "node-2 still uses the old",
        "warning (PAUSES) node-3",
        "uses 2 of 4 (claims_max)",
        "request(s) of 127.0.0.1 were refused until",
    ];
    let output = wait_for_findings(doctor, &expected).await;
    assert!(matches!(output.status.code(), Some(0 | 1)), "the cluster serves: {output:?}");
}

#[tokio::test]
#[ignore = "needs root on Linux: tests/run.py privileged"]
async fn doctor_finds_a_disk_with_little_space() {
    let mut cluster = Cluster::start(1).await;
    let _disk = move_store_to_small_disk(&mut cluster).await;
    let output =
        wait_for_findings(async || cluster.cli(&DOCTOR).await, &["degraded (DISK_LOW)"]).await;
    assert_eq!(output.status.code(), Some(1));
}

#[tokio::test]
async fn doctor_finds_wrong_store_addresses() {
    let (own, other) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let stores =
        format!("--store={},{},{}", own.store_address(), other.store_address(), own.address(0));
    let doctor = async || own.cli(&[&DOCTOR[..], &[&stores, "--timeout=1m"]].concat()).await;
    let expected = ["down (WRONG_DATABASE)", "a lease node, not a store"];
    let output = wait_for_findings(doctor, &expected).await;
    assert_eq!(output.status.code(), Some(69));
    assert_eq!(run(&own, &format!("history r --endpoints {}", own.store_address())).await.0, 69);
}

/// Runs 5 % fast, and its wall clock is two minutes ahead.
#[derive(Debug)]
struct FastClock;

impl Clock for FastClock {
    fn read(&self) -> Reading {
        let reading = MachineClock.read();
        Reading { raw: reading.raw + reading.raw / 20, ..reading }
    }

    fn wall_clock_ms(&self) -> u64 {
        MachineClock.wall_clock_ms() + 120_000
    }
}

/// When enabled, delays all links, and drops large packets to one port.
#[derive(Debug)]
struct FaultyConnector(Arc<AtomicBool>, u16);

impl Connector for FaultyConnector {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        TcpConnector.connect(endpoint)
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        TcpConnector.connect_lazily(endpoint)
    }

    fn open(&self, endpoint: &Endpoint) -> Opening {
        let (is_on, is_cut) = (self.0.clone(), endpoint.uri().port_u16() == Some(self.1));
        let ((near, far), opening) = (tokio::io::duplex(1 << 16), TcpConnector.open(endpoint));
        let relay = async move {
            let (mut answers, mut to_peer) = tokio::io::split(opening.await?);
            let ((mut calls, mut to_node), mut bytes) = (tokio::io::split(far), vec![0; 1 << 16]);
            let send = async {
                while let count @ 1.. = calls.read(&mut bytes).await? {
                    match is_on.load(Ordering::Relaxed) {
                        true if is_cut && count > 9_000 => std::future::pending().await,
                        true => tokio::time::sleep(Duration::from_millis(60)).await,
                        false => {}
                    }
                    to_peer.write_all(&bytes[..count]).await?;
                }
                io::Result::Ok(0)
            };
            tokio::select! {
                sent = send => sent,
                received = tokio::io::copy(&mut answers, &mut to_node) => received,
            }
        };
        tokio::spawn(relay);
        async move { Ok(Box::new(near) as Box<dyn ByteStream>) }.boxed()
    }
}

/// A disk, or a file on it, whose fsyncs take 300 ms.
#[derive(Debug)]
struct SlowFsync<T>(T);

impl Disk for SlowFsync<Arc<dyn Disk>> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn read_at(&self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.0.read_at(name, offset, len)
    }
    fn create(&self, name: &str, len: u64) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(SlowFsync(self.0.create(name, len)?)))
    }
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(SlowFsync(self.0.open(name)?)))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }
}

impl DiskFile for SlowFsync<Box<dyn DiskFile>> {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }
    fn allocate(&mut self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }
    fn sync(&mut self) -> io::Result<()> {
        std::thread::sleep(Duration::from_millis(300));
        self.0.sync()
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}

async fn run_against(cluster: &testkit::Cluster, line: &str) -> Output {
    let mut command = tokio::process::Command::new(binary());
    command.args(line.split(' ')).args(["--timeout=1m", "--endpoints", &cluster.endpoints()[0]]);
    command.output().await.unwrap()
}

/// The nodes run in this process, so that the test can inject a faulty clock, disk and network.
/// With only two threads for all three, a busy machine stalls them until healthy links time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 12)]
async fn doctor_finds_a_fast_clock_a_slow_disk_and_bad_links() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = testkit::Cluster::on_loopback(Setup::new(binary(), directory.path()), 3).unwrap();
    let (is_on, mut nodes) = (Arc::new(AtomicBool::new(false)), tokio::task::JoinSet::new());
    for (at, node) in cluster.nodes.iter().enumerate() {
        let config = Config::load(&ConfigSources::file(&node.config)).unwrap();
        let mut machine = Machine::open(&config).unwrap();
        let cut = cluster.nodes[2].peer_address.unwrap().port();
        match at {
            0 => machine.clock = Arc::new(FastClock),
            1 => machine.connector = Arc::new(FaultyConnector(is_on.clone(), cut)),
            _ => machine.disk = Arc::new(SlowFsync(machine.disk)),
        }
        let listeners = Listeners::bind(&config).await.unwrap();
        nodes.spawn(serve_with(config, machine, listeners, std::future::pending()));
    }
    cluster.init().await.unwrap();
    is_on.store(true, Ordering::Relaxed);
    let has_noticed = async || {
        let round_trips = Vec::from_iter(
            cluster.nodes[1]
                .status()
                .await?
                .round_trips
                .into_values()
                .map(|took| duration_from_response(Some(took)).as_micros()),
        );
        matches!(round_trips[..], [one, other] if one.min(other) > 50_000).then_some(())
    };
    eventually("the bad links", has_noticed).await;
    let expected = [
        "down (CLOCK_RATE) node-1: the clock of node-1 drifts",
        "warning (TIME_OF_DAY) node-1",
        "degraded (BROKEN_LINK) node-2: node-2 cannot reach node-3",
        "the round trip from node-2 to node-1 is",
        "warning (SLOW_DISK) node-3",
    ];
    let doctor = async || run_against(&cluster, &DOCTOR.join(" ")).await;
    let found = findings(&wait_for_findings(doctor, &expected).await);
    assert_eq!(found.matches("(CLOCK_RATE)").count(), 1, "{found}");
    is_on.store(false, Ordering::Relaxed);
    let is_repaired = async || (!findings(&doctor().await).contains("BROKEN_LINK")).then_some(());
    eventually("the repaired link", is_repaired).await;
    let history = async || {
        Some(text(&run_against(&cluster, "history r").await))
            .filter(|it| it.contains("(from node-") && !it.contains("did not respond"))
    };
    let shown = eventually("a history from all nodes", history).await;
    assert!(!shown.contains("(from node-1)"), "its clock is wrong: {shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_does_not_blame_the_holder_for_a_slow_disk() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = testkit::Cluster::on_loopback(Setup::new(binary(), directory.path()), 1).unwrap();
    let config = Config::load(&ConfigSources::file(&cluster.nodes[0].config)).unwrap();
    let (machine, listeners) = (Machine::open(&config).unwrap(), Listeners::bind(&config).await);
    let machine = Machine { disk: Arc::new(SlowFsync(machine.disk)), ..machine };
    tokio::spawn(serve_with(config, machine, listeners.unwrap(), std::future::pending()));
    cluster.init().await.unwrap();
    let run = async |line| text(&run_against(&cluster, line).await);
    run("acquire r --ttl 2s").await;
    let has_expired = async || Some(run("history r").await).filter(|it| it.contains("expired"));
    let shown = eventually("the expiry", has_expired).await;
    assert!(shown.contains("The cluster was slow"), "{shown}");
}
