//! `leasehold doctor`: a detailed health report for a cluster and its stores.

use std::time::Duration;

use leasehold_admin::{Finding, Health, ServerHealth};

use super::status::conclude;
use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Format, align_columns, print_line, say, say_if_interactive};

/// The time over which clock rates are measured.
const CLOCK_SECONDS: usize = 10;
/// A terminal gets a line of progress after each of these steps.
const STEP_SECONDS: usize = 2;

/// Check links, clocks, disks, certificates, configs and limits
///
/// Runs the same checks as `status`, and has the same exit codes: 0 for healthy, 1 for degraded, 69
/// for down. Unless the cluster is down, it then compares the clock rates for ten seconds. Changes
/// nothing, and any permission is sufficient.
///
/// Text: the measurements and each finding with its remedy come at once. The clock rates, their
/// findings and the verdict follow. JSON: one object at the end, with verdict, and the lists servers
/// and findings. Only the verdict and the exit code are stable: any version can change the rest.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold doctor
  leasehold doctor --endpoints 10.0.0.1:7100 --store 10.0.0.9:7300
  leasehold --output json doctor | jq '.findings[]'")]
pub(crate) struct DoctorArgs {}

const HEADER: &str =
    "SERVER\tROLE\tVERSION\tSYNC P99\tPAUSE P99\tROUND TRIP\tDISK FREE\tCERTIFICATE";

fn row(server: &ServerHealth) -> String {
    let ms = |us: Option<u64>| us.map(|us| format!("{:.1} ms", us as f64 / 1e3));
    let cells = [
        Some(server.name.clone()),
        Some(if server.error.is_some() { "(no answer)".to_owned() } else { server.role.clone() }),
        server.version.clone(),
        ms(server.sync_p99_us),
        ms(server.pause_p99_us),
        ms(server.round_trip_us),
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

fn paragraph(Finding { severity, reason, problem, remedy, .. }: &Finding) -> String {
    format!("{severity:?} ({reason}): {problem}\n  remedy: {remedy}")
}

/// The measurements and the findings that need no waiting.
fn first_text(Health { servers, findings, .. }: &Health) -> String {
    let table = align_columns([HEADER.to_owned()].into_iter().chain(servers.iter().map(row)));
    Vec::from_iter([table].into_iter().chain(findings.iter().map(paragraph))).join("\n\n") + "\n"
}

/// The clock rates, the findings that are not among those `shown`, and the verdict.
fn last_text(Health { verdict, servers, findings, .. }: &Health, shown: &[Finding]) -> String {
    let rates = Vec::from_iter(servers.iter().filter_map(|server| {
        let rate = server.clock_rate_ppm?;
        Some(format!("{}\t{:+} ± {:.0} ppm", server.name, rate.value as i64, rate.uncertainty))
    }));
    let lines = ["SERVER\tCLOCK RATE"].into_iter().chain(rates.iter().map(String::as_str));
    let table = (!rates.is_empty()).then(|| align_columns(lines));
    let findings = findings.iter().filter(|it| !shown.contains(it)).map(paragraph);
    let paragraphs = table.into_iter().chain(findings).chain([format!("verdict  {verdict}")]);
    Vec::from_iter(paragraphs).join("\n\n")
}

/// Waits while the clocks run, and shows the progress. With JSON, stderr gets only the final error.
async fn wait_for_clocks(is_json: bool) {
    for left in (1..=CLOCK_SECONDS).rev().step_by(STEP_SECONDS) {
        let progress = format!("leasehold: comparing the clock rates, {left}s left");
        match left {
            _ if is_json => {}
            CLOCK_SECONDS => say(&progress),
            _ => say_if_interactive(&progress),
        }
        tokio::time::sleep(Duration::from_secs(STEP_SECONDS as u64)).await;
    }
}

pub(crate) async fn run(common: &Common, _args: &DoctorArgs) -> Result<Exit, Failure> {
    let (inspector, is_json) = (common.inspector()?, common.output == Format::Json);
    let mut health = inspector.health().await;
    health.denial.clone().map_or(Ok(()), Err)?;
    if !is_json {
        print_line(&first_text(&health))?;
    }
    let shown = health.findings.clone();
    if health.verdict != "down" {
        wait_for_clocks(is_json).await;
        health = inspector.compare_clocks().await;
    }
    conclude(&health, |health| match is_json {
        true => serde_json::json!(health).to_string(),
        false => last_text(health, &shown),
    })
}
