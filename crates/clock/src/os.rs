//! The clocks of each operating system.

#[cfg(unix)]
pub(crate) use unix::read;
#[cfg(windows)]
pub(crate) use windows::read;

#[cfg(not(any(target_os = "linux", target_os = "macos", windows)))]
compile_error!(
    "Leasehold supports Linux, macOS and Windows. To port it, add the clocks of your system to \
     this file. One of them must count suspended time."
);

/// Linux and macOS run the same code. Only the ids of their clocks differ.
#[cfg(unix)]
mod unix {
    use nix::libc;
    use nix::time::{ClockId, clock_gettime};

    use crate::Reading;

    /// The clocks for `raw`, `monotonic` and `boot`.
    #[cfg(target_os = "linux")]
    const CLOCKS: [libc::clockid_t; 3] =
        [libc::CLOCK_MONOTONIC_RAW, libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME];

    /// According to Apple's clock_gettime(3), `MONOTONIC_RAW` continues during sleep, and
    /// `UPTIME_RAW` is the same clock, but stops during sleep. `MONOTONIC` is not used, because a
    /// time service slews it.
    #[cfg(target_os = "macos")]
    const CLOCKS: [libc::clockid_t; 3] =
        [libc::CLOCK_UPTIME_RAW, libc::CLOCK_UPTIME_RAW, libc::CLOCK_MONOTONIC_RAW];

    pub(crate) fn read() -> Reading {
        let read = |id| clock_gettime(ClockId::from_raw(id)).expect("the system has this clock");
        // `boot` is read last, so that a suspension between two of these reads is counted.
        let [raw, monotonic, boot] = CLOCKS.map(|id| read(id).into());
        Reading { monotonic, raw, boot }
    }
}

/// The performance counter counts from boot, including standby and hibernation (Microsoft,
/// "Acquiring high-resolution time stamps"). No leader runs on Windows, so no clock needs to
/// exclude suspended time.
#[cfg(windows)]
mod windows {
    use std::time::Duration;

    use winsafe::{QueryPerformanceCounter, QueryPerformanceFrequency};

    use crate::Reading;

    pub(crate) fn read() -> Reading {
        let [ticks, hertz] = [QueryPerformanceCounter(), QueryPerformanceFrequency()]
            .map(|value| value.expect("it cannot fail since Windows XP") as u128);
        let now = Duration::from_nanos((ticks * 1_000_000_000 / hertz) as u64);
        Reading { monotonic: now, raw: now, boot: now }
    }
}
