//! Checked conversions of `google.protobuf.Duration`.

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
    fn a_duration_round_trips_through_protobuf() {
        for duration in [Duration::ZERO, Duration::new(7, 1), Duration::from_millis(86_400_001)] {
            assert_eq!(std_from_duration("ttl", &duration_from_std(duration)), Ok(duration));
        }
        assert_eq!(duration_from_ms(1_500), duration_from_std(Duration::new(1, 500_000_000)));
    }
}
