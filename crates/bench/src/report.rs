//! The report of a run, as text, JSON or CSV.

use std::time::Duration;

use serde::Serialize;

use crate::recorder::{Percentiles, Row};
use crate::settings::{Settings, Workload};

/// The result of one run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The settings of the run.
    #[serde(flatten)]
    pub setup: Setup,
    /// The measured counts and latencies.
    pub rows: Vec<Row>,
}

/// The settings of a run, as reports show them.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Setup {
    /// The workload.
    pub workload: Workload,
    /// The transport: a value of `--over`, or the name of another system. Absent for the `baseline`
    /// workload.
    pub over: Option<&'static str>,
    /// Number of clients.
    pub clients: usize,
    /// Maximum number of connections that the clients shared.
    pub connections: usize,
    /// `closed` or `open` loop, or `own` if the workload schedules its operations itself.
    pub pace: &'static str,
    /// Rate of an open loop, in operations per second. Absent otherwise.
    pub rate: Option<f64>,
    /// Number of resources.
    pub resources: usize,
    /// The ttl, in seconds.
    pub ttl_s: f64,
    /// Measurement duration in seconds. `expire` and `failover` ignore it.
    pub duration_s: f64,
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    kind: &'static str,
    #[serde(flatten)]
    setup: &'a Setup,
    #[serde(flatten)]
    row: &'a Row,
}

/// The columns of [`Report::csv`].
pub const CSV_HEADER: &str = "workload,over,clients,connections,pace,rate,resources,ttl_s,\
duration_s,measure,outcome,count,per_second,p50_us,p90_us,p99_us,p999_us,max_us,\
p50_baselines,p90_baselines,p99_baselines,p999_baselines,max_baselines";

const HEADER: [&str; 9] =
    ["MEASURE", "OUTCOME", "COUNT", "PER SECOND", "P50", "P90", "P99", "P99.9", "MAX"];

impl Report {
    pub(crate) fn new(
        workload: Workload,
        transport: &'static str,
        settings: &Settings,
        rows: Vec<Row>,
    ) -> Self {
        let pace = match workload {
            _ if settings.rate.is_some() => "open",
            Workload::Hold | Workload::Expire | Workload::Failover => "own",
            _ => "closed",
        };
        let setup = Setup {
            workload,
            over: Some(transport),
            clients: settings.clients,
            connections: settings.connections.min(settings.clients),
            pace,
            rate: settings.rate,
            resources: settings.resources(workload),
            ttl_s: settings.ttl.as_secs_f64(),
            duration_s: settings.duration.as_secs_f64(),
        };
        Self { setup, rows }
    }

    pub(crate) fn for_baseline(rows: Vec<Row>, length: Duration) -> Self {
        let setup = Setup {
            workload: Workload::Baseline,
            over: None,
            clients: 1,
            connections: 1,
            pace: "closed",
            rate: None,
            resources: 0,
            ttl_s: 0.0,
            duration_s: length.as_secs_f64(),
        };
        Self { setup, rows }
    }

    /// The baseline in microseconds, if this is the report of the `baseline` workload: the median
    /// time of a `commit`.
    pub fn baseline_us(&self) -> Option<f64> {
        Some(self.rows.iter().find(|row| row.measure == "commit")?.latency?.p50)
    }

    /// Also shows every latency as a multiple of the baseline.
    pub fn compare_with_baseline(&mut self, baseline_us: f64) {
        for row in &mut self.rows {
            row.baselines = row.latency.map(|latency| latency.over(baseline_us));
        }
    }

    /// Formats the report as a title and a table.
    pub fn text(&self) -> String {
        let mut rows = vec![HEADER.map(str::to_owned)];
        for row in &self.rows {
            rows.push(line(row));
            rows.extend(row.baselines.map(|baselines| baseline_line(&baselines)));
        }
        format!("{}\n{}", self.title(), align_columns(&rows))
    }

    fn title(&self) -> String {
        let Setup { workload, over, clients, connections, pace, rate, .. } = &self.setup;
        let Some(over) = over else { return workload.to_string() };
        let pace = match rate {
            None if *pace == "own" => String::new(),
            None => format!("{pace} loop, "),
            Some(rate) => format!("{pace} loop, {rate} a second, "),
        };
        let plural = |count: usize, one: &str| match count {
            1 => format!("1 {one}"),
            many => format!("{many} {one}s"),
        };
        let (clients, connections) =
            (plural(*clients, "client"), plural(*connections, "connection"));
        let length = match *workload {
            Workload::Expire | Workload::Failover => String::new(),
            _ => format!(", {} s", self.setup.duration_s),
        };
        format!("{workload} over {over}: {pace}{clients}, {connections}{length}")
    }

    /// Each row together with the settings of the run, for JSON output.
    pub fn lines(&self) -> impl Iterator<Item = impl Serialize> {
        self.rows.iter().map(|row| Line { kind: "measure", setup: &self.setup, row })
    }

    /// One CSV line per row, with the columns of [`CSV_HEADER`]. An absent value is an empty field.
    pub fn csv(&self) -> String {
        let number = |value: Option<f64>| value.map_or_else(String::new, |it| format!("{it:.3}"));
        let percentiles = |some: Option<Percentiles>| match some {
            Some(some) => some.all().map(|value| format!("{value:.3}")).join(","),
            None => ",".repeat(4),
        };
        let Setup { workload, clients, connections, pace, resources, ttl_s, duration_s, .. } =
            &self.setup;
        let (over, rate) = (self.setup.over.unwrap_or_default(), number(self.setup.rate));
        let line = |row: &Row| {
            let Row { measure, outcome, count, .. } = row;
            let [latency, baselines] = [row.latency, row.baselines].map(percentiles);
            format!(
                "{workload},{over},{clients},{connections},{pace},{rate},{resources},{ttl_s:.3},\
                 {duration_s:.3},{measure},{outcome},{count},{},{latency},{baselines}",
                number(row.per_second)
            )
        };
        self.rows.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

fn line(row: &Row) -> [String; 9] {
    let none = || "-".to_owned();
    let [p50, p90, p99, p999, max] = row
        .latency
        .map_or_else(|| std::array::from_fn(|_| none()), |it| it.all().map(format_latency));
    let (count, rate) = (row.count, row.per_second.map_or_else(none, |rate| format!("{rate:.1}")));
    [row.measure.into(), row.outcome.into(), count.to_string(), rate, p50, p90, p99, p999, max]
}

fn baseline_line(baselines: &Percentiles) -> [String; 9] {
    let [p50, p90, p99, p999, max] = baselines.all().map(|times| format!("{times:.1}x"));
    let empty = String::new;
    [empty(), "/ baseline".to_owned(), empty(), empty(), p50, p90, p99, p999, max]
}

/// Formats microseconds with three significant digits.
fn format_latency(microseconds: f64) -> String {
    match microseconds {
        us if us < 999.5 => format!("{us:.0} us"),
        us if us < 9_995.0 => format!("{:.2} ms", us / 1e3),
        us if us < 99_950.0 => format!("{:.1} ms", us / 1e3),
        us if us < 999_500.0 => format!("{:.0} ms", us / 1e3),
        us => format!("{:.2} s", us / 1e6),
    }
}

/// Left-aligns the two text columns, and right-aligns the numbers.
fn align_columns(rows: &[[String; 9]]) -> String {
    let widths: [usize; 9] = std::array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)
    });
    let line = |row: &[String; 9]| {
        let cells =
            row.iter().zip(widths).enumerate().map(|(column, (cell, width))| match column {
                0 | 1 => format!("{cell:width$}"),
                _ => format!("{cell:>width$}"),
            });
        format!("  {}", cells.collect::<Vec<_>>().join("  ").trim_end())
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_have_three_significant_digits_in_every_unit() {
        let table = [
            (0.4, "0 us"),
            (999.4, "999 us"),
            (999.9, "1.00 ms"),
            (9_994.0, "9.99 ms"),
            (12_345.0, "12.3 ms"),
            (123_456.0, "123 ms"),
            (1_234_567.0, "1.23 s"),
        ];
        for (microseconds, said) in table {
            assert_eq!(format_latency(microseconds), said);
        }
    }

    #[test]
    fn every_line_of_csv_has_as_many_fields_as_the_header() {
        let percentiles = Percentiles { p50: 1.0, p90: 2.0, p99: 3.0, p999: 4.0, max: 5.0 };
        let row = Row {
            measure: "pair",
            outcome: "ok",
            count: 1,
            per_second: None,
            latency: None,
            baselines: None,
        };
        let timed = Row { latency: Some(percentiles), ..row.clone() };
        let mut report = Report::for_baseline(vec![row, timed], Duration::from_secs(1));
        report.compare_with_baseline(2.0);
        let fields = CSV_HEADER.split(',').count();
        for line in report.csv().lines() {
            assert_eq!(line.split(',').count(), fields, "{line}");
        }
        assert!(report.text().contains("2.5x"), "5 us are two and a half baselines");
    }
}
