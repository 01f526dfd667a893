//! Parses ranges of seeds, and runs them on several threads.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The interval between two progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Parses `FROM..TO`.
pub(super) fn parse(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("expected FROM..TO, such as 0..100")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    let range = number(from)?..number(to)?;
    match range.is_empty() {
        true => Err("the range is empty".to_owned()),
        false => Ok(range),
    }
}

/// The number of cores.
pub(super) fn all_cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get)
}

/// Calls `work` for each seed, on several threads. Passes each result to `take` on this thread, in
/// any order. Stops early if `take` returns false.
pub(super) fn for_each_seed<T: Send>(
    seeds: &Range<u64>,
    threads: usize,
    work: impl Fn(u64) -> T + Sync,
    mut take: impl FnMut(u64, T) -> bool,
) {
    let (next, end) = (AtomicU64::new(seeds.start), AtomicU64::new(seeds.end));
    let (results, done) = mpsc::channel();
    let mut progress = Progress::new(seeds.end - seeds.start);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            let (results, next, end, work) = (results.clone(), &next, &end, &work);
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end.load(Ordering::Relaxed)
                        || results.send((seed, work(seed))).is_err()
                    {
                        return;
                    }
                }
            });
        }
        drop(results);
        for (seed, result) in done {
            progress.advance();
            if !take(seed, result) {
                end.store(0, Ordering::Relaxed);
            }
        }
    });
}

struct Progress {
    all: u64,
    done: u64,
    started: Instant,
    last_report: Instant,
}

impl Progress {
    fn new(all: u64) -> Self {
        let now = Instant::now();
        Self { all, done: 0, started: now, last_report: now }
    }

    fn advance(&mut self) {
        self.done += 1;
        if self.last_report.elapsed() >= PROGRESS_INTERVAL && self.done < self.all {
            self.last_report = Instant::now();
            let took = self.started.elapsed().as_secs_f64();
            let left = took / self.done as f64 * (self.all - self.done) as f64;
            let (done, all) = (self.done, self.all);
            eprintln!("{done} of {all} seeds in {took:.0} s, about {left:.0} s to go");
        }
    }
}
