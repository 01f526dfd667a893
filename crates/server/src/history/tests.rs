//! Tests of the history, with a manual clock.

use leasehold_clock::{Clock, Reading};
use leasehold_disk::{DiskId, MachineDisk};
use leasehold_host::{DaemonKind, MetricsSection};
use leasehold_types::{Address, EventDetails, Holder, Name, PrincipalName, ResourceName};

use super::*;

/// The Unix time of the boot, and the time since then, in milliseconds.
#[derive(Debug)]
struct ManualClock(Mutex<(u64, u64)>);

impl Clock for ManualClock {
    fn read(&self) -> Reading {
        Reading { boot: Duration::from_millis(self.0.lock().1), ..Reading::default() }
    }

    fn wall_clock_ms(&self) -> u64 {
        let (booted, uptime) = *self.0.lock();
        booted + uptime
    }
}

fn resource(token: u64) -> &'static str {
    ["a/1", "a/b/1", "a/10", "c"][token as usize % 4]
}

/// The lease with token `n` ends at lease time `n`, after 5 ms.
fn end_of(n: u64) -> Change {
    end_by(n, "")
}

fn end_by(n: u64, principal: &str) -> Change {
    let why = if n.is_multiple_of(101) { EndReason::Expired } else { EndReason::Released };
    let (revision, at) = (Revision(n), LeaseTime(n));
    let events = vec![Event {
        revision,
        at,
        resource: ResourceName::new(resource(n)).unwrap(),
        holder: Holder::new("h").unwrap(),
        request: RequestId::HIDDEN,
        kind: EventKind::Ended { token: FencingToken::new(n), why },
        principal: PrincipalName::new(principal).unwrap(),
        lease_kind: Default::default(),
        note: Default::default(),
        slot: None,
        details: EventDetails { lasted_ms: Some(5), unrenewed_ms: 2, ..Default::default() },
    }];
    Change::Batch(AppliedBatch { revision, at, events, ..Default::default() }.into())
}

async fn check(history: &History, booted: u64) {
    // The group `a/` has dropped its released leases up to token 576.
    for (prefix, exact, from, to, limit, since, more) in [
        ("a/1", true, 0, 9_000, 1_000, 576, false),
        ("a/b/", false, 10, 9_000, 1_000, 0, false),
        ("a", false, 2_000, 2_100, 1_000, 576, false),
        ("", false, 0, 9_000, 10, 2_990, true),
        ("c", true, 2_991, 9_000, 3, 0, false),
        ("c", true, 2_991, 9_000, 2, 2_991, true),
    ] {
        let (from_ms, to_ms) = (booted + from, booted + to);
        let request = pb::HistoryRequest {
            prefix: prefix.into(),
            exact,
            from_ms,
            to_ms,
            limit,
            ..Default::default()
        };
        let mut answer = history.coverage(&request);
        history.search(&request, |_| true, &mut answer).await;
        assert_eq!((answer.since_ms - booted, answer.more_leases), (since, more), "{request:?}");
        let found = answer.claims.iter().filter(|it| it.token > since);
        let found = found.map(|it| [it.since_ms, it.renewed_ms, it.end_ms].map(|ms| ms - booted));
        let due =
            (from.max(since + 1)..=3_000.min(to + 5)).filter(|n| request.covers(resource(*n)));
        assert!(found.eq(due.map(|n| [n - 5, n - 2, n])), "{request:?}");

        let span = |from: u64, to: u64| (from - booted, to - booted);
        let gaps = answer.gaps.iter().map(|it| (span(it.from_ms, it.to_ms), it.leases_missing));
        let due = [((6_000, 8_000), false), ((3_000, 8_000), true)];
        assert_eq!(Vec::from_iter(gaps), if to == 9_000 { &due[..] } else { &[] });
        let leaders = answer.leaders.iter().map(|it| span(it.from_ms, it.to_ms));
        assert_eq!(Vec::from_iter(leaders), [(0, 6_000), (8_000, 9_000)]);
        assert_eq!(Vec::from_iter(answer.slow.iter().map(|it| it.latency_ms)), [500]);
    }
}

#[tokio::test]
async fn a_query_is_complete_for_the_time_it_covers_even_after_a_clock_step_and_a_restart() {
    let clock = Arc::new(ManualClock(Mutex::new((1_000_000, 0))));
    let prefixes = vec!["a/".into(), "a/b/".into()];
    let config = MetricsSection::default().checked(prefixes, &Default::default(), &[]).unwrap();
    let monitor = Monitor::new(DaemonKind::Node, config.prefixes, clock.clone());
    let history = History::new(monitor.clone(), 3_600);
    let (disk_id, name) = (DiskId([1; 16]), Name::new("name", "n").unwrap());
    let [client_address, peer_address] = ["n:1", "n:2"].map(|it| Address::new("", it).unwrap());
    history.on_leader(Some(&Member { disk_id, name, client_address, peer_address }), 1);
    for token in 1..=3_000 {
        clock.0.lock().1 = token;
        history.on_change(&end_of(token), None);
    }
    clock.0.lock().1 = 8_000;
    history.on_pause(Duration::from_secs(2));
    for ms in [300, 500, 400] {
        history.on_latency(Duration::from_millis(ms));
    }
    let (revision, at) = (Revision(4_000), LeaseTime(8_000));
    let after_gap = Change::Batch(AppliedBatch { revision, at, ..Default::default() }.into());
    history.on_change(&after_gap, Some(revision));
    for booted in [1_000_000, 5_000_000] {
        *clock.0.lock() = (booted, 9_000);
        check(&history, booted).await;
    }

    let directory = tempfile::tempdir().unwrap();
    let disk = MachineDisk::open(directory.path()).unwrap();
    history.save(&disk, 1).unwrap();
    let header = leasehold_disk::read_items(&disk, "history").unwrap().next().unwrap().unwrap();
    assert_eq!(header[..5], [0x08, 1, 0x10, 0xa0, 0x1f], "the format of a release has changed");
    let restarted = History::new(monitor, 3_600);
    restarted.load(&disk, 2).unwrap();
    restarted.on_change(&end_of(3_000), None);
    restarted.on_change(&after_gap, Some(revision));
    check(&restarted, 5_000_000).await;
}

#[tokio::test]
async fn a_search_merges_the_newest_leases_of_all_callers_also_after_a_restart() {
    let clock = Arc::new(ManualClock(Mutex::new((1_000_000, 0))));
    let monitor = Monitor::new(DaemonKind::Node, Default::default(), clock.clone());
    let history = History::new(monitor.clone(), 50);
    for token in 1..=100 {
        clock.0.lock().1 = token;
        let principal = if token <= 30 { format!("cn:{}", token % 6) } else { "cn:busy".into() };
        history.on_change(&end_by(token, &principal), None);
    }
    let directory = tempfile::tempdir().unwrap();
    let disk = MachineDisk::open(directory.path()).unwrap();
    history.save(&disk, 1).unwrap();
    let restarted = History::new(monitor, 50);
    restarted.load(&disk, 2).unwrap();
    for history in [history, restarted] {
        // The busy caller has dropped its leases up to token 80.
        for (to, limit, due, since, more) in [
            (100, 100, Vec::from_iter((1..=30).chain(81..=100)), 80, false),
            (100, 3, vec![98, 99, 100], 97, true),
            (25, 3, vec![28, 29, 30], 80, true),
        ] {
            let request = pb::HistoryRequest { to_ms: 1_000_000 + to, limit, ..Default::default() };
            let mut answer = history.coverage(&request);
            history.search(&request, |_| true, &mut answer).await;
            assert_eq!(Vec::from_iter(answer.claims.iter().map(|it| it.token)), due);
            assert_eq!((answer.since_ms - 1_000_000, answer.more_leases), (since, more));
        }
    }
}
