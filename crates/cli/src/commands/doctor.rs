//! `leasehold doctor`: a detailed health report for a cluster and its stores.

use std::time::Duration;

use leasehold_admin::{Finding, Health, ServerHealth};

use super::status::conclude;
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Format, align_columns, say};

/// The interval over which clock rates are measured.
const INTERVAL: Duration = Duration::from_secs(10);

/// Check links, clocks, disks, certificates, configs and limits
///
/// Runs the same checks as `status`, and has the same exit codes: 0 for healthy, 1 for degraded, 69
/// for down. Unless the cluster is down, it takes ten seconds, to compare clock rates more
/// precisely. Changes nothing, and any permission is sufficient.
///
/// Text: the measurements, then each finding with its remedy. JSON: one object with verdict, and
/// the lists servers and findings. Only the verdict and the exit code are stable: any version can
/// change the rest.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold doctor
  leasehold doctor --endpoints 10.0.0.1:7100 --store 10.0.0.9:7300
  leasehold --output json doctor | jq '.findings[]'")]
pub(crate) struct DoctorArgs {}

const HEADER: &str =
    "SERVER\tROLE\tVERSION\tSYNC P99\tPAUSE P99\tROUND TRIP\tCLOCK RATE\tDISK FREE\tCERTIFICATE";

fn row(server: &ServerHealth) -> String {
    let ms = |us: Option<u64>| us.map(|us| format!("{:.1} ms", us as f64 / 1e3));
    let cells = [
        Some(server.name.clone()),
        Some(if server.error.is_some() { "(no answer)".to_owned() } else { server.role.clone() }),
        server.version.clone(),
        ms(server.sync_p99_us),
        ms(server.pause_p99_us),
        ms(server.round_trip_us),
        server
            .clock_rate_ppm
            .map(|it| format!("{:+} ± {:.0} ppm", it.value as i64, it.uncertainty)),
        server.disk_free_bytes.map(|bytes| format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))),
        server.certificate_left_ms.map(|ms| match ms / 60_000 {
            _ if ms < 0 => "expired".to_owned(),
            minutes @ ..180 => format!("{minutes} min"),
            minutes @ ..4_320 => format!("{} h", minutes / 60),
            minutes => format!("{} days", minutes / 1_440),
        }),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).join("\t")
}

fn text(Health { verdict, servers, findings, .. }: &Health) -> String {
    let table = align_columns([HEADER.to_owned()].into_iter().chain(servers.iter().map(row)));
    let findings = findings.iter().map(|Finding { severity, reason, problem, remedy, .. }| {
        format!("{severity:?} ({reason}): {problem}\n  remedy: {remedy}")
    });
    let paragraphs = [table, format!("verdict  {verdict}")].into_iter().chain(findings);
    Vec::from_iter(paragraphs).join("\n\n")
}

pub(crate) async fn run(common: &Common, _args: &DoctorArgs) -> Result<Exit, Failure> {
    let (inspector, clocks_run) = (common.inspector()?, tokio::time::sleep(INTERVAL));
    let (mut health, is_json) = (inspector.health().await, common.output == Format::Json);
    if health.verdict != "down" {
        if !is_json {
            say(&format!("leasehold: comparing the clocks for {INTERVAL:?}"));
        }
        clocks_run.await;
        health = inspector.health().await;
    }
    conclude(&health, if is_json { |health| serde_json::json!(health).to_string() } else { text })
}
