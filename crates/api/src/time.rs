//! Checked conversions of `google.protobuf.Duration` and `google.protobuf.Timestamp`.

use std::time::Duration;

use leasehold_types::BadField;

/// Converts a `std` duration to a protobuf duration. Seconds above `i64::MAX` become `i64::MAX`.
#[inline]
pub fn duration_from_std(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(duration.subsec_nanos()).unwrap_or(0),
    }
}

/// Converts milliseconds to a protobuf duration.
#[inline]
pub fn duration_from_ms(ms: u64) -> prost_types::Duration {
    duration_from_std(Duration::from_millis(ms))
}

/// Converts a protobuf duration to a `std` duration.
///
/// # Errors
/// [`BadField`] for `field`, if the duration is negative or has 1,000,000,000 or more nanoseconds.
#[inline]
pub fn std_from_duration(
    field: &'static str,
    duration: &prost_types::Duration,
) -> Result<Duration, BadField> {
    let complaint = || {
        let got = format!("{} s and {} ns", duration.seconds, duration.nanos);
        BadField::new(field, got, "0 s or more, with 0 to 999,999,999 ns")
    };
    let seconds = u64::try_from(duration.seconds).map_err(|_| complaint())?;
    match u32::try_from(duration.nanos) {
        Ok(nanos) if nanos < 1_000_000_000 => Ok(Duration::new(seconds, nanos)),
        _ => Err(complaint()),
    }
}

/// Converts a protobuf duration to milliseconds, rounded up. Saturates at `u64::MAX`.
///
/// # Errors
/// As for [`std_from_duration`].
pub fn ms_from_duration(
    field: &'static str,
    duration: &prost_types::Duration,
) -> Result<u64, BadField> {
    let ms = std_from_duration(field, duration)?.as_nanos().div_ceil(1_000_000);
    Ok(u64::try_from(ms).unwrap_or(u64::MAX))
}

/// Reads a duration that a server has reported. An absent or invalid one is zero.
pub fn duration_from_response(duration: Option<prost_types::Duration>) -> Duration {
    duration.and_then(|duration| std_from_duration("", &duration).ok()).unwrap_or_default()
}

/// Converts a Unix time in milliseconds to a protobuf timestamp. A later time than the year 9999
/// becomes its last millisecond, because the response could otherwise not be written as JSON.
pub fn timestamp_from_ms(unix_ms: u64) -> prost_types::Timestamp {
    let prost_types::Duration { seconds, nanos } =
        duration_from_ms(unix_ms.min(253_402_300_799_999));
    prost_types::Timestamp { seconds, nanos }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(seconds: i64, nanos: i32) -> Result<Duration, BadField> {
        std_from_duration("ttl", &prost_types::Duration { seconds, nanos })
    }

    #[test]
    fn a_negative_duration_or_out_of_range_nanos_are_refused() {
        assert_eq!(read(0, 0), Ok(Duration::ZERO));
        assert_eq!(read(2, 999_999_999), Ok(Duration::new(2, 999_999_999)));
        assert_eq!(read(i64::MAX, 0).map(|read| read.as_secs()), Ok(i64::MAX.unsigned_abs()));
        for (seconds, nanos) in [(-1, 0), (0, -1), (0, 1_000_000_000), (i64::MIN, i32::MIN)] {
            assert_eq!(read(seconds, nanos).expect_err("no duration").field, "ttl");
        }
    }

    #[test]
    fn milliseconds_are_rounded_up_so_that_a_grace_period_is_never_too_short() {
        let ms = |seconds, nanos| ms_from_duration("", &prost_types::Duration { seconds, nanos });
        assert_eq!(
            [ms(0, 0), ms(0, 1), ms(2, 0), ms(i64::MAX, 0)],
            [0, 1, 2_000, u64::MAX].map(Ok)
        );
    }

    #[test]
    fn a_timestamp_keeps_its_milliseconds_and_stays_within_rfc_3339() {
        assert_eq!(timestamp_from_ms(1_798_427_565_120).to_string(), "2026-12-28T03:12:45.120Z");
        assert_eq!(timestamp_from_ms(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn a_duration_round_trips_through_protobuf() {
        for duration in [Duration::ZERO, Duration::new(7, 1), Duration::from_millis(86_400_001)] {
            assert_eq!(std_from_duration("ttl", &duration_from_std(duration)), Ok(duration));
        }
        assert_eq!(duration_from_ms(1_500), duration_from_std(Duration::new(1, 500_000_000)));
    }
}
