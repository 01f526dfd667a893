//! Process statistics that are only available on Linux.

/// The resources that this process uses.
pub(crate) struct Usage {
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_bytes: f64,
}

/// Reads `/proc`. Returns `None` if it is unavailable.
pub(crate) fn usage() -> Option<Usage> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let (_, after_name) = stat.rsplit_once(") ")?;
    // Fields are numbered as in proc_pid_stat(5).
    let field = |number: usize| after_name.split(' ').nth(number - 3)?.parse::<f64>().ok();
    Some(Usage {
        cpu_seconds: (field(14)? + field(15)?) / rustix::param::clock_ticks_per_second() as f64,
        resident_bytes: field(24)? * rustix::param::page_size() as f64,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn resident_memory_is_reported_only_on_linux() {
        let has_memory = super::usage().is_some_and(|usage| usage.resident_bytes > 0.0);
        assert_eq!(has_memory, cfg!(target_os = "linux"));
    }
}
