//! `leasehold history`: shows who held a resource, and why each lease ended.

use std::time::{Duration, UNIX_EPOCH};

use leasehold_access::Pattern;
use leasehold_admin::{ClaimRecord, History, HistoryQuery, rounded, utc};
use leasehold_clock::{Clock, MachineClock};
use leasehold_types::{resource_of_slot, trim_input};
use serde::Serialize;

use crate::common::{Common, duration};
use crate::exit::{Exit, Failure};
use crate::output::{Show, align_columns, as_one_word, format_duration, ms};

const DAY_MS: u64 = 86_400_000;

/// Show who held a resource, and why each lease ended
///
/// Shows the last leases, each with its holder and the times of its grant, last renewal and end.
/// Also shows the periods without a leader, and the late writes that the store in --store has
/// refused. Needs the `inspect` permission and one node that responds, but no leader. The last
/// lines say how far back the history reaches. All times are in UTC. A time with ~ is an estimate,
/// which may be later than the real time.
///
/// With the `force` permission, it also shows each holder's authenticated name, its principal.
///
/// JSON: one object with the lists claims, refusals, leaders and gaps; times are unix milliseconds.
/// Only resource, holder, principal, token and state of the claims are stable: any version can
/// change the rest.
///
/// Exits with 1 if the history does not show who held the resource at the time in --at.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold history jobs/nightly
  leasehold history jobs/
  leasehold history --prefix order-
  leasehold history --principal cn:worker --limit 1000
  leasehold history jobs/nightly --at 03:12
  leasehold history jobs/nightly --at '2026-12-28 04:12:30+01:00'
  leasehold history jobs/nightly --at '10m ago'
  leasehold --output json history jobs/nightly | jq '.claims[] | select(.state == \"expired\")'")]
pub(crate) struct HistoryArgs {
    /// Name of the resource, or a prefix that ends with /
    #[arg(required_unless_present = "principal")]
    name: Option<String>,
    /// Show only the claims of this owner, such as cn:worker; a final * matches any suffix. Needs
    /// the `force` permission
    #[arg(long, value_name = "NAME", value_parser = Pattern::new, conflicts_with = "at")]
    principal: Option<Pattern>,
    /// Show all resources whose names start with NAME; "" for all
    #[arg(long)]
    prefix: bool,
    /// Show who held the resource in this minute or second, and the earlier leases. Format: [DATE]
    /// HH:MM[:SS][+HH:MM], in UTC unless it has an offset, or a duration such as "10m ago"
    #[arg(long, value_name = "TIME")]
    #[arg(value_parser = |text: &str| parse_interval(text, MachineClock.wall_clock_ms()))]
    at: Option<(u64, u64)>,
    /// Show at most N released or abandoned leases, and at most N expired, revoked or force-released ones
    #[arg(long, default_value_t = 20, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
}

/// Parses `text` as a minute or a second, and returns its first and last millisecond. A time
/// without a date means its most recent occurrence.
fn parse_interval(text: &str, now_ms: u64) -> Result<(u64, u64), String> {
    const FORMS: &str = "03:12, '2026-12-28 04:12:30+01:00' or '10m ago'";
    let text = trim_input(text);
    if !text.contains(':') {
        let age = duration(text.strip_suffix("ago").unwrap_or(text));
        let age = age.map_err(|why| format!("{why}, or a time: {FORMS}"))?;
        let first = now_ms.checked_sub(ms(age)).ok_or_else(|| format!("use {FORMS}"))?;
        return Ok((first, first + 999));
    }
    let parse = || {
        let text = text.trim_end_matches("UTC").trim_end_matches(['Z', ' ']);
        let dated = text.split_once(['T', ' ']).filter(|(date, _)| date.len() == 10);
        let (date, time) = dated.unwrap_or(("1970-01-02", text));
        let (time, offset) = time.split_at(time.find(['+', '-']).unwrap_or(time.len()));
        let unix_ms = |date: &str, time: &str| {
            let (time, has_seconds) = (time.trim(), time.matches(':').count() > 1);
            let time = if has_seconds { format!("{time:0>8}") } else { format!("{time:0>5}:00") };
            let parsed = humantime::parse_rfc3339(&format!("{date}T{time}Z")).ok()?;
            Some((
                ms(parsed.duration_since(UNIX_EPOCH).ok()?),
                if has_seconds { 999 } else { 59_999 },
            ))
        };
        let (local, length) = unix_ms(date, time)?;
        // `date +%z` prints an offset as +0100, and PostgreSQL as +01.
        let offset_ms = |text: &str| {
            let (hours, minutes) = match text.split_once(':') {
                Some(parts) => parts,
                None if text.len() == 2 => (text, "00"),
                None => text.split_at_checked(2)?,
            };
            Some(unix_ms("1970-01-01", &format!("{hours}:{minutes}"))?.0)
        };
        let first = match offset.split_at_checked(1) {
            Some(("+", ahead)) => local.checked_sub(offset_ms(ahead)?)?,
            Some((_, behind)) => local + offset_ms(behind)?,
            None => local,
        };
        let first =
            if dated.is_some() { first } else { now_ms - now_ms.checked_sub(first)? % DAY_MS };
        Some((first, first + length))
    };
    match parse() {
        None => Err(format!("use {FORMS}")),
        Some((first, _)) if first > now_ms => {
            Err(format!("this time is in the future; the current time is {}", utc(now_ms)))
        }
        Some(moment) => Ok(moment),
    }
}

#[derive(Debug, Serialize)]
struct Report {
    #[serde(flatten)]
    history: History,
    /// The first and the last millisecond of the `--at` interval.
    at_ms: Option<(u64, u64)>,
    #[serde(skip)]
    is_prefix: bool,
    #[serde(skip)]
    is_of_principal: bool,
}

impl Report {
    /// A suffix that names the resource, if the report covers several resources.
    fn resource_suffix(&self, resource: &str) -> String {
        if self.is_prefix { format!(" on {}", as_one_word(resource)) } else { String::new() }
    }

    /// Formats a time, with the date unless it is today.
    fn time(&self, time_ms: u64) -> String {
        let (time, now) = (utc(time_ms), utc(self.history.now_ms));
        time[if time[..10] == now[..10] { 11 } else { 0 }..19].to_owned()
    }

    /// The leases that were held during the `--at` interval.
    fn holders_at(&self, (first, last): (u64, u64)) -> impl Iterator<Item = &ClaimRecord> {
        let leases =
            self.history.claims.iter().filter(|it| it.token != 0 && it.state != "lock_delay");
        leases.filter(move |it| it.since_ms <= last && (it.end_ms >= first || it.state == "held"))
    }

    /// Whether the history is complete enough to show that the resource was free at that time.
    fn covers(&self, (first, last): (u64, u64)) -> bool {
        // A lease that ended during a history gap may have started at any earlier time.
        let mut gaps =
            self.history.gaps.iter().filter(|it| it.leases_missing || it.from_ms <= last);
        let is_whole = self.history.since_ms <= first && !self.history.more_resources;
        is_whole && !gaps.any(|gap| gap.to_ms >= first)
    }

    /// Whether the node was down at this time. The node estimates such timestamps from the next
    /// event that it observed, so a leaderless period in between makes them appear later.
    fn is_estimate(&self, time_ms: u64) -> bool {
        let mut downtimes = self.history.gaps.iter().filter(|gap| !gap.leases_missing);
        downtimes.any(|gap| (gap.from_ms..gap.to_ms).contains(&time_ms))
    }

    /// The holders during the `--at` interval. `None` if the history is inconclusive.
    fn describe_holders(&self, at: (u64, u64)) -> Option<String> {
        let holders: Vec<_> = self.holders_at(at).collect();
        let is_moved =
            |it: &&ClaimRecord| self.is_estimate(it.since_ms) || self.is_estimate(it.end_ms);
        let is_doubtful =
            (self.is_estimate(at.0) || self.is_estimate(at.1)) && holders.iter().any(is_moved);
        if holders.is_empty() || is_doubtful {
            return self.covers(at).then(|| "nobody".to_owned());
        }
        let names = holders.iter().map(|it| {
            let (holder, suffix) = (as_one_word(&it.holder), self.resource_suffix(&it.resource));
            format!("{holder}{suffix} (token {})", it.token)
        });
        let is_cut = self.history.more_leases && self.history.since_ms >= at.0;
        let others = is_cut.then(|| "and others omitted because of --limit".to_owned());
        Some(names.chain(others).collect::<Vec<_>>().join(", "))
    }

    fn headline(&self, at: (u64, u64)) -> String {
        let holders = self.describe_holders(at).unwrap_or_else(|| "(unknown)".to_owned());
        let time = utc(at.0);
        format!("Held at {} UTC by {holders}.", &time[..if at.1 - at.0 < 1_000 { 19 } else { 16 }])
    }

    /// The table row of a claim, and the remarks below it.
    fn row(&self, claim: &ClaimRecord) -> (String, Vec<String>) {
        let ClaimRecord { holder, token, state, since_ms, renewed_ms, end_ms, .. } = claim;
        let holder = as_one_word(holder);
        let holder = match (claim.slot, claim.kind) {
            (Some(slot), _) => format!("{holder} (slot {slot})"),
            (None, "shared") => format!("{holder} (shared)"),
            (None, _) => holder,
        };
        let [since, renewed, end] = [*since_ms, *renewed_ms, *end_ms].map(|time| {
            format!("{}{}", if self.is_estimate(time) { "~" } else { "" }, self.time(time))
        });
        let renewed = if renewed_ms > since_ms { &renewed } else { "-" };
        let row = match state.as_str() {
            "waiting" => format!("-\t{holder}\t-\t-\t-\twaiting since {since}"),
            "lock_delay" => format!("{token}\t{holder}\t-\t-\t-\tlock-delay until {end}"),
            "held" => format!("{token}\t{holder}\t{since}\t{renewed}\t-\theld"),
            _ => format!("{token}\t{holder}\t{since}\t{renewed}\t{end}\t{state}"),
        };
        let delay = format_duration(Duration::from_millis(claim.lock_delay_ms));
        let delay = (claim.lock_delay_ms > 0).then(|| format!("It had a lock-delay of {delay}."));
        let explanation = Some(claim.explanation.clone()).filter(|text| !text.is_empty());
        let resource = as_one_word(&claim.resource);
        let row = if self.is_prefix { format!("{resource}\t{row}") } else { row };
        let row = match claim.principal.as_str() {
            "" => row,
            principal => format!("{row}\t{}", as_one_word(principal)),
        };
        (row, explanation.into_iter().chain(delay).collect())
    }

    fn refusals(&self, is_wanted: impl Fn(u64) -> bool) -> impl Iterator<Item = String> {
        const NOT_HELD: &str = "did not hold the resource. Its lease had ended, was for another \
                                resource, or was never granted";
        self.history.refusals.iter().filter(move |it| is_wanted(it.token)).map(|it| {
            let what = if it.is_write { "write" } else { "read" };
            let (time, token, mark) = (self.time(it.time_ms), it.token, it.mark);
            let (late, why) = match mark > token {
                true => ("late ", format!("is older than {mark}")),
                false => ("", NOT_HELD.to_owned()),
            };
            let what = match it.count {
                1 => format!("a {late}{what}"),
                count => format!("{count} {late}{what}s"),
            };
            let by = if ["", "anonymous"].contains(&&*it.principal) {
                String::new()
            } else {
                format!(" of {}", as_one_word(&it.principal))
            };
            let by = by + &self.resource_suffix(&it.resource);
            format!("At {time} the store refused {what}{by}: token {token} {why}.")
        })
    }
}

impl Show for Report {
    fn text(&self) -> String {
        let History { claims, leaders, gaps, source, .. } = &self.history;
        let (rows, remarks): (Vec<_>, Vec<_>) = claims.iter().map(|it| self.row(it)).unzip();
        let first = if self.is_prefix { "RESOURCE\t" } else { "" };
        let last =
            if claims.iter().any(|it| !it.principal.is_empty()) { "\tPRINCIPAL" } else { "" };
        let header = format!("{first}TOKEN\tHOLDER\tGRANTED\tLAST RENEWAL\tENDED\tSTATE{last}");
        let table = align_columns([header].into_iter().chain(rows));
        let (mut table, mut lines) = (table.lines().map(str::to_owned), Vec::new());
        lines.extend(self.at_ms.map(|at| self.headline(at) + "\n"));
        lines.extend(table.next().filter(|_| !claims.is_empty()));
        let mut shown = Vec::new();
        for ((row, remarks), claim) in table.zip(remarks).zip(claims) {
            let is_first = !shown.contains(&claim.token);
            let refusals = self.refusals(|token| is_first && token == claim.token);
            lines.push(row);
            lines.extend(remarks.into_iter().chain(refusals).map(|line| format!("  {line}")));
            shown.push(claim.token);
        }
        lines.push(match (claims.is_empty(), self.at_ms) {
            (true, _) if self.is_of_principal => {
                "The history has no lease of this principal.\n".into()
            }
            (true, _) if self.is_prefix => "The history has no lease with this prefix.\n".into(),
            (true, None) => {
                "The history has no lease with exactly this name. Try --prefix.\n".into()
            }
            (true, Some(_)) => "The history has no lease with this name up to that time.\n".into(),
            (false, _) => String::new(),
        });
        let first = claims
            .iter()
            .map(|it| it.since_ms)
            .filter(|it| *it > 0)
            .chain(self.at_ms.map(|it| it.0))
            .min();
        let last = claims.iter().map(|it| it.end_ms).chain(self.at_ms.map(|it| it.1)).max();
        let is_shown = |from_ms, to_ms| first <= Some(to_ms) && Some(from_ms) <= last;
        if self.at_ms.is_none() {
            let others: Vec<_> = self.refusals(|token| !shown.contains(&token)).collect();
            lines.extend(others.into_iter().rev().take(5).rev());
        }
        for span in leaders.iter().filter(|it| it.name.is_empty() && is_shown(it.from_ms, it.to_ms))
        {
            let lasted = rounded(span.to_ms - span.from_ms);
            lines.push(format!(
                "From {} the cluster had no leader for {lasted}.",
                self.time(span.from_ms)
            ));
        }
        if !self.history.has_leader {
            lines.push("No node has a known leader, so the live claims may be out of date.".into());
        }
        for gap in gaps.iter().filter(|it| it.leases_missing || is_shown(it.from_ms, it.to_ms)) {
            let what = if gap.leases_missing {
                "has no record of the leases that ended"
            } else {
                "was down or paused, so it only estimates the times (~)"
            };
            lines.push(format!(
                "{source} {what} from {} to {}.",
                self.time(gap.from_ms),
                self.time(gap.to_ms)
            ));
        }
        if self.history.more_resources {
            lines.push("Live claims are shown for only 100 resources. Use a longer prefix.".into());
        }
        let silent = self.history.silent_nodes.iter();
        lines.extend(
            silent.map(|name| format!("{name} did not respond, so the history may be incomplete.")),
        );
        lines.extend(self.history.notes.iter().cloned());
        let refusals = self
            .history
            .refusals_since_ms
            .map(|since| format!(", and refused writes since {}", self.time(since)));
        let more =
            if self.history.more_leases { " For older leases, use --at or --limit." } else { "" };
        // Round up, because the limit may have cut off other leases from the same second.
        let since = utc(self.history.since_ms + if self.history.more_leases { 1_000 } else { 0 });
        let refusals = refusals.unwrap_or_default();
        lines.push(format!("This shows all leases since {since} (from {source}){refusals}.{more}"));
        lines.push(
            "The servers' logs have earlier expiries, revocations, forced releases and late writes.".into(),
        );
        lines.join("\n")
    }
}

pub(crate) async fn run(common: &Common, args: &HistoryArgs) -> Result<Exit, Failure> {
    let HistoryArgs { name, principal, prefix, at, limit } = args;
    let is_prefix = *prefix || name.as_ref().is_none_or(|name| name.ends_with('/'));
    let name = name.as_deref().unwrap_or_default();
    common.client()?;
    if let Some(whole) = resource_of_slot(name) {
        return Err(Failure::usage(format!("{name} is a slot; specify its resource, {whole}")));
    }
    let (prefix, to_ms) = (name.to_owned(), at.map_or(0, |(_, last)| last));
    let is_of_principal = principal.is_some();
    let principal = principal.as_ref().map_or("", Pattern::as_str).to_owned();
    let query = HistoryQuery {
        prefix,
        exact: !is_prefix,
        principal,
        to_ms,
        limit: *limit,
        ..Default::default()
    };
    let mut history = common.inspector()?.history(query).await?;
    history.claims.retain(|claim| at.is_none_or(|(_, last)| (1..=last).contains(&claim.since_ms)));
    let report = Report { history, at_ms: *at, is_prefix, is_of_principal };
    common.output.show(&report)?;
    let Some((first, _)) = at.filter(|at| report.describe_holders(*at).is_none()) else {
        return Ok(Exit::Done);
    };
    let (time, remedy) = (utc(first), "for a full archive, keep the output of `leasehold watch`");
    Err(Failure::other(match report.is_estimate(first) {
        true => format!(
            "the times around {time} are estimates, which may be late; omit --at to see the order \
             of the holders; {remedy}"
        ),
        false => format!("the history may lack the lease that was held at {time}; {remedy}"),
    }))
}

#[cfg(test)]
mod tests {
    use leasehold_api::pb::admin::v1::Gap;

    use super::*;

    /// A history since 100 ms, with one lease from 200 to 300 ms.
    fn report(state: &str, gaps: &[Gap]) -> Report {
        let claim = ClaimRecord {
            holder: "ann".into(),
            token: 7,
            state: state.into(),
            since_ms: 200,
            end_ms: 300,
            ..ClaimRecord::default()
        };
        let history = History {
            since_ms: 100,
            claims: vec![claim],
            gaps: gaps.to_vec(),
            ..History::default()
        };
        Report { history, at_ms: None, is_prefix: false, is_of_principal: false }
    }

    #[test]
    fn a_resource_is_reported_as_free_only_if_the_history_covers_the_whole_interval() {
        let (ann, nobody) = (Some("ann (token 7)"), Some("nobody"));
        let missing = [Gap { from_ms: 250, to_ms: 400, leases_missing: true }];
        let estimated = [Gap { leases_missing: false, ..missing[0] }];
        for (state, gaps, at, expected) in [
            ("released", &[][..], (99, 150), None),
            ("released", &[], (100, 199), nobody),
            ("released", &[], (100, 200), ann),
            ("released", &[], (300, 350), ann),
            ("released", &[], (301, 350), nobody),
            ("held", &[], (301, 350), ann),
            ("lock_delay", &[], (200, 300), nobody),
            ("released", &missing, (100, 199), None),
            ("released", &missing, (260, 270), ann),
            ("released", &missing, (400, 450), None),
            ("released", &missing, (401, 450), nobody),
            ("released", &estimated, (100, 199), nobody),
            ("released", &estimated, (200, 249), ann),
            ("released", &estimated, (200, 250), None),
        ] {
            let holders = report(state, gaps).describe_holders(at);
            assert_eq!(holders.as_deref(), expected, "{state} {gaps:?} {at:?}");
        }
        let mut waiting = report("expired", &[]);
        waiting.history.claims[0].token = 0;
        assert_eq!(waiting.describe_holders((200, 300)).as_deref(), nobody);
        let mut truncated = report("released", &[]);
        truncated.history.more_resources = true;
        assert_eq!(truncated.describe_holders((100, 199)), None);
    }

    #[test]
    fn a_holder_or_a_resource_cannot_imitate_the_text_around_it() {
        let mut report = Report { is_prefix: true, ..report("released", &[]) };
        report.history.claims[0].holder = "bob (token 3), ann".into();
        report.history.claims[0].resource = "  It was revoked".into();
        let holders = report.describe_holders((200, 300)).unwrap();
        assert_eq!(holders, r#""bob (token 3), ann" on "  It was revoked" (token 7)"#);
        let (row, _) = report.row(&report.history.claims[0]);
        assert!(row.starts_with("\"  It was revoked\"\t7\t\"bob (token 3), ann\"\t"), "{row}");
    }

    #[test]
    fn a_time_parses_to_its_most_recent_occurrence() {
        let now_ms = 1_798_459_200_000; // 2026-12-28 12:00:00
        let parsed =
            |text| parse_interval(text, now_ms).map(|(first, last)| (utc(first), last - first));
        for (text, first, length) in [
            ("03:12", "2026-12-28 03:12:00 UTC", 59_999),
            ("3:12", "2026-12-28 03:12:00 UTC", 59_999),
            ("23:12:05", "2026-12-27 23:12:05 UTC", 999),
            ("00:30+01:00", "2026-12-27 23:30:00 UTC", 59_999),
            ("2026-12-01 04:12-05:00", "2026-12-01 09:12:00 UTC", 59_999),
            ("2026-12-28T03:12:45.120Z", "2026-12-28 03:12:45 UTC", 999),
            ("2026-12-28 03:12:45 UTC", "2026-12-28 03:12:45 UTC", 999),
            ("10m ago", "2026-12-28 11:50:00 UTC", 999),
            (" 10m ago\r", "2026-12-28 11:50:00 UTC", 999),
            ("2026-12-28 04:12:30 +0130", "2026-12-28 02:42:30 UTC", 999),
            ("2026-12-28 04:12:30-01", "2026-12-28 05:12:30 UTC", 999),
        ] {
            assert_eq!(parsed(text), Ok((first.to_owned(), length)), "{text}");
        }
        for text in ["", "noon", "25:00", "03:12+", "2026-12-29 00:00", "2026-12-28", "ä:ö"] {
            assert!(parsed(text).is_err(), "{text}");
        }
        for text in ["03:12 CET", "3:12 PM", "03:12+1", "03:12+130", "03:12+1:", "01/02/2026 03:12"]
        {
            assert!(parsed(text).is_err(), "{text}");
        }
        assert!(parsed("10M ago").is_err_and(|why| why.contains("m or min")));
    }
}
