//! `leasehold doctor`: checks a cluster and its stores, and says what to do.

use leasehold_admin::{Finding, Health, ServerHealth, Severity};
use serde::Serialize;

use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Show, aligned};

/// Check links, clocks, disks, certificates, configs and limits
///
/// Asks the nodes in --endpoints, the other members of their cluster, and the stores in --store.
/// Takes ten seconds, to compare the rates of the clocks. Changes nothing, and needs any one right.
///
/// Text: the measurements, then each finding with its value, its limit and its remedy. JSON: one
/// object with the lists servers and findings. Exits with 0 if there are only warnings, with 69 if
/// the cluster cannot commit or a store cannot write, and with 1 for any other failure.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold doctor
  leasehold doctor --endpoints 10.0.0.1:7100 --store 10.0.0.9:7300
  leasehold --output json doctor | jq '.findings[]'")]
pub(crate) struct DoctorArgs {}

#[derive(Debug, Serialize)]
struct Report(Health);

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
            _ if ms < 0 => "ended".to_owned(),
            minutes @ ..180 => format!("{minutes} min"),
            minutes @ ..4_320 => format!("{} h", minutes / 60),
            minutes => format!("{} days", minutes / 1_440),
        }),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).join("\t")
}

impl Show for Report {
    fn text(&self) -> String {
        let Health { servers, findings, .. } = &self.0;
        let table = aligned([HEADER.to_owned()].into_iter().chain(servers.iter().map(row)));
        let paragraphs =
            findings.iter().map(|Finding { severity, check, value, limit, remedy, .. }| {
                let severity = if *severity == Severity::Failure { "FAILURE" } else { "warning" };
                format!("{severity} ({check}): {value}\n  limit:  {limit}\n  remedy: {remedy}")
            });
        let passed = findings.is_empty().then(|| "All checks have passed.".to_owned());
        [table].into_iter().chain(paragraphs).chain(passed).collect::<Vec<_>>().join("\n\n")
    }
}

pub(crate) async fn run(common: &Common, _args: &DoctorArgs) -> Result<Exit, Failure> {
    let mut health = common.inspector()?.doctor().await;
    if let Some(denial) = health.denial.take() {
        return Err(denial.into());
    }
    let worst = health.findings.iter().rev().max_by_key(|finding| finding.exit_code());
    let failure = worst.map(|it| Failure::new(it.exit_code(), "CHECK_FAILED", &it.value));
    common.output.show(&Report(health))?;
    failure.filter(|failure| failure.code != 0).map_or(Ok(Exit::Done), Err)
}
