//! Converts PostgreSQL timestamps, which count microseconds since 2000-01-01.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Converts microseconds since 2000-01-01 to a system time.
pub(crate) fn system_time(postgres_micros: i64) -> SystemTime {
    const POSTGRES_EPOCH: Duration = Duration::from_secs(946_684_800);
    let epoch = UNIX_EPOCH + POSTGRES_EPOCH;
    let offset = Duration::from_micros(postgres_micros.unsigned_abs());
    if postgres_micros >= 0 {
        epoch + offset
    } else {
        epoch - offset
    }
}

/// Converts a system time to microseconds since 2000-01-01.
pub(crate) fn postgres_micros(at: SystemTime) -> i64 {
    let epoch = system_time(0);
    let micros = |d: Duration| i64::try_from(d.as_micros()).unwrap_or(i64::MAX);
    at.duration_since(epoch)
        .map_or_else(|before| -micros(before.duration()), micros)
}

/// Returns the current time in milliseconds since 1970.
pub(crate) fn now_ms() -> i64 {
    crate::core::record::unix_ms(postgres_micros(SystemTime::now()))
}
