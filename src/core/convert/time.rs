//! Parses PostgreSQL's ISO-style dates and times, and formats them as Debezium and Java do.

use super::column::{Column, ScalarType};
use super::format::{ConvertError, Unit, excerpt};
use crate::core::calendar::{civil, first_of_month, month_and_day};
use std::io::Write;

const MICROS_PER_DAY: i64 = 86_400_000_000;
/// Debezium's values for `infinity` and `-infinity`, which come from the JDBC driver, in
/// microseconds and in days.
const INFINITY: [i64; 2] = [9_223_372_036_825_200_000, -9_223_372_036_832_400_000];
const INFINITE_DAYS: [i64; 2] = [-2_147_472_692, -2_147_472_691];

/// The OID of `numeric` (`pg_type.dat`). Its Debezium type depends on `decimal.handling.mode`, so
/// the OID is compared instead.
const NUMERIC: u32 = 1700;

/// Converts a `timestamptz`, a `timestamp` or a number to a record timestamp in milliseconds since
/// 1970. Like Debezium, it reads a `timestamp` as UTC.
///
/// Fails for other column types, for `infinity`, and for times before 1970, which Kafka rejects.
pub fn time_ms(column: &Column, unit: Unit, value: &[u8]) -> Result<i64, ConvertError> {
    let shape = column.column_type();
    let invalid = || {
        ConvertError::new(format!(
            "does not contain a valid Kafka record timestamp: {}",
            excerpt(value)
        ))
    };
    let is_number = column.type_oid == NUMERIC
        || matches!(
            shape.kind,
            ScalarType::Int16 | ScalarType::Int32 | ScalarType::Int64
        );
    let milliseconds = match shape.kind {
        _ if shape.array => Err(ConvertError::new("is an array, not a timestamp")),
        ScalarType::Timestamp(_) | ScalarType::TimestampTz(_) if value.ends_with(b"infinity") => {
            Err(invalid())
        }
        ScalarType::Timestamp(_) | ScalarType::TimestampTz(_) => {
            timestamp(value).map(|micros| micros / 1000)
        }
        _ if is_number => {
            let whole = value.split(|&byte| byte == b'.').next().unwrap_or_default();
            let number = std::str::from_utf8(whole)
                .ok()
                .and_then(|whole| whole.parse::<i64>().ok())
                .ok_or_else(invalid);
            number.map(|number| {
                if unit == Unit::Microseconds {
                    number / 1000
                } else {
                    number
                }
            })
        }
        _ => Err(ConvertError::new(
            "is not of type timestamptz, timestamp or a numeric type",
        )),
    };
    milliseconds
        .and_then(|time| if time < 0 { Err(invalid()) } else { Ok(time) })
        .map_err(|error| error.in_column(&column.name))
}

/// Parses a timestamp in DateStyle ISO or as in RFC 3339 into microseconds since 1970 in UTC.
pub(super) fn timestamp(text: &[u8]) -> Result<i64, ConvertError> {
    match text {
        b"infinity" => return Ok(INFINITY[0]),
        b"-infinity" => return Ok(INFINITY[1]),
        _ => {}
    }
    let parse = || {
        let (text, bc) = era(text);
        let text = text.strip_suffix(b"Z").unwrap_or(text);
        let at = text.iter().position(|byte| matches!(byte, b' ' | b'T'))?;
        let (time, zone) = clock(&text[at + 1..])?;
        let midnight = day(&text[..at], bc)?.checked_mul(MICROS_PER_DAY)?;
        midnight.checked_add(time.checked_sub(zone.checked_mul(1_000_000)?)?)
    };
    parse().ok_or_else(|| {
        ConvertError::new(format!(
            "does not contain a timestamp in DateStyle ISO: {}",
            excerpt(text)
        ))
    })
}

/// Converts microseconds to nanoseconds. Returns `None` if the result does not fit in 64 bits.
pub(super) fn nanoseconds(micros: i64) -> Option<i64> {
    match INFINITY.iter().position(|infinity| *infinity == micros) {
        Some(0) => Some(i64::MAX),
        Some(_) => Some(i64::MIN),
        None => micros.checked_mul(1000),
    }
}

/// Parses a date into days since 1970.
pub(super) fn date(text: &[u8]) -> Result<i64, ConvertError> {
    match text {
        b"infinity" => return Ok(INFINITE_DAYS[0]),
        b"-infinity" => return Ok(INFINITE_DAYS[1]),
        _ => {}
    }
    let (day_text, bc) = era(text);
    day(day_text, bc).ok_or_else(|| {
        ConvertError::new(format!(
            "does not contain a date in DateStyle ISO: {}",
            excerpt(text)
        ))
    })
}

/// Parses a time of day into microseconds since midnight, up to 24 hours. A time with a zone is
/// converted to UTC.
pub(super) fn time(text: &[u8]) -> Result<i64, ConvertError> {
    let parsed = clock(text).map(|(time, zone)| {
        if zone == 0 {
            time
        } else {
            (time - zone * 1_000_000).rem_euclid(MICROS_PER_DAY)
        }
    });
    parsed.ok_or_else(|| {
        ConvertError::new(format!(
            "does not contain a valid time of day: {}",
            excerpt(text)
        ))
    })
}

fn era(text: &[u8]) -> (&[u8], bool) {
    text.strip_suffix(b" BC")
        .map_or((text, false), |text| (text, true))
}

fn number(digits: &[u8]) -> Option<i64> {
    let digits = Some(digits).filter(|digits| {
        (1..10).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit)
    })?;
    Some(
        digits
            .iter()
            .fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0')),
    )
}

/// Converts a date such as `2025-03-01` to days since 1970.
fn day(text: &[u8], bc: bool) -> Option<i64> {
    let mut parts = text.split(|&byte| byte == b'-');
    let [year, month, day] = [parts.next()?, parts.next()?, parts.next()?].map(number);
    let year = year?;
    let month = month?;
    let day = day?;
    if parts.next().is_some() || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    Some(first_of_month(if bc { 1 - year } else { year }, month) + day - 1)
}

/// Converts days since 1970 to a date in the calendar of `java.util.Date`: Julian before 15 October
/// 1582, with unsigned years BC.
fn java_civil(days: i64) -> (i64, i64, i64) {
    const GREGORIAN: i64 = -141_427;
    if days >= GREGORIAN {
        return civil(days);
    }
    let days = days + 719_470;
    let era = days.div_euclid(1461);
    let of_era = days.rem_euclid(1461);
    let year_of_era = (of_era - of_era / 1460) / 365;
    let (month, day) = month_and_day(of_era - 365 * year_of_era);
    let year = year_of_era + era * 4 + i64::from(month <= 2);
    (if year < 1 { 1 - year } else { year }, month, day)
}

/// Parses a time such as `08:00:00.123456+01:30` into microseconds since midnight and the zone
/// offset in seconds.
fn clock(text: &[u8]) -> Option<(i64, i64)> {
    let zone = text
        .iter()
        .position(|byte| matches!(byte, b'+' | b'-'))
        .unwrap_or(text.len());
    let (time, zone) = text.split_at(zone);
    let offset = match zone {
        [] => 0,
        [sign, zone @ ..] => sexagesimal(zone)?.0 * if *sign == b'-' { -1 } else { 1 },
    };
    let (seconds, micros) = sexagesimal(time)?;
    Some((seconds * 1_000_000 + micros, offset))
}

/// Parses `08:00:00.5`, `08:00` or `08` into seconds and microseconds.
fn sexagesimal(text: &[u8]) -> Option<(i64, i64)> {
    let at = text
        .iter()
        .position(|&byte| byte == b'.')
        .unwrap_or(text.len());
    let fraction = text.get(at + 1..).unwrap_or_default();
    let micros = match fraction.len() {
        0 => 0,
        digits @ 1..=6 => number(fraction)? * 10i64.pow(6 - digits as u32),
        digits @ 7..=9 => number(fraction)? / 10i64.pow(digits as u32 - 6),
        _ => return None,
    };
    let mut seconds = 0;
    let mut unit = 3600;
    for part in text[..at].split(|&byte| byte == b':') {
        seconds += number(part)? * unit;
        unit /= 60;
    }
    Some((seconds, micros))
}

/// Parses an interval in the `postgres` style into microseconds. Like Debezium, it counts a month
/// as 30.4375 days, and it rounds in the same way.
pub(super) fn interval(text: &[u8]) -> Result<i64, ConvertError> {
    let invalid = || {
        ConvertError::new(format!(
            "does not contain an interval in IntervalStyle postgres: {}",
            excerpt(text)
        ))
    };
    let parse = |number: &str| number.parse::<i32>().map(f64::from).map_err(|_| invalid());
    let text = std::str::from_utf8(text).map_err(|_| invalid())?;
    let mut months = 0.0;
    let mut days = 0.0;
    let mut hours = 0.0;
    let mut minutes = 0.0;
    let mut seconds = 0.0;
    let mut words = text.split(' ').filter(|word| !word.is_empty());
    while let Some(word) = words.next() {
        if let Some((hour, rest)) = word.split_once(':') {
            let sign = if hour.starts_with('-') { -1.0 } else { 1.0 };
            let (minute, second) = rest.split_once(':').unwrap_or((rest, "0"));
            hours = parse(hour.trim_start_matches(['-', '+']))? * sign;
            minutes = parse(minute)? * sign;
            let (whole, micros) = second.split_once('.').unwrap_or((second, "0"));
            seconds = (parse(whole)? + parse(&format!("{micros:0<6}"))? / 1_000_000.0) * sign;
            continue;
        }
        let count = parse(word)?;
        match words.next().ok_or_else(invalid)? {
            unit if unit.starts_with("year") => months += count * 12.0,
            unit if unit.starts_with("mon") => months += count,
            unit if unit.starts_with("day") => days += count,
            _ => return Err(invalid()),
        }
    }
    let days = months * (365.25 / 12.0) + days;
    Ok(((((days * 24.0 + hours) * 60.0 + minutes) * 60.0 + seconds) * 1e6) as i64)
}

/// Appends a date such as `2025-03-01`, as Java's `ISO_LOCAL_DATE` does.
pub(super) fn iso_date(days: i64, out: &mut Vec<u8>) {
    if civil(days).0 > 9999 {
        out.push(b'+');
    }
    date_text(days, out);
}

/// Appends an ISO date, without the plus sign that Java puts before years from 10000 on.
fn date_text(days: i64, out: &mut Vec<u8>) {
    let (year, month, day) = civil(days);
    let sign = if year < 0 { "-" } else { "" };
    let _ = write!(out, "{sign}{:04}-{month:02}-{day:02}", year.abs());
}

/// Appends a time such as `08:00:00.5`, with `digits` fractional digits, or with as many as needed
/// for `None`.
fn clock_text(micros: i64, digits: Option<u32>, out: &mut Vec<u8>) {
    let seconds = micros / 1_000_000 % 86_400;
    let fraction = micros % 1_000_000;
    let _ = write!(
        out,
        "{:02}:{:02}:{:02}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    );
    if digits.unwrap_or(u32::from(fraction != 0)) > 0 {
        let fraction = format!("{fraction:06}");
        let length = digits.map_or(fraction.trim_end_matches('0').len(), |digits| {
            digits.min(6) as usize
        });
        let _ = write!(out, ".{}", &fraction[..length]);
    }
}

/// Appends a UTC time such as `08:00:00.5Z`.
pub(super) fn iso_time(micros: i64, digits: Option<u32>, out: &mut Vec<u8>) {
    clock_text(micros, digits, out);
    out.push(b'Z');
}

/// Appends a UTC timestamp such as `2025-03-01T08:00:00.5Z`.
pub(super) fn iso_timestamp(micros: i64, digits: Option<u32>, out: &mut Vec<u8>) {
    iso_date(micros.div_euclid(MICROS_PER_DAY), out);
    out.push(b'T');
    iso_time(micros.rem_euclid(MICROS_PER_DAY), digits, out);
}

/// Appends a `java.util.Date` as Kafka Connect's `Values` does in a UTC process: only the time
/// before 1970-01-02, and only the date at midnight.
pub(super) fn connect_date(milliseconds: i64, out: &mut Vec<u8>) {
    const MILLISECONDS: i64 = MICROS_PER_DAY / 1000;
    let clock = milliseconds.rem_euclid(MILLISECONDS) * 1000;
    if milliseconds >= MILLISECONDS {
        date_text(milliseconds / MILLISECONDS, out);
        if clock == 0 {
            return;
        }
        out.push(b'T');
    }
    iso_time(clock, Some(3), out);
}

/// Appends a date as `Date.toString()` does in a UTC process: `Sat Mar 01 08:00:00 UTC 2025`.
pub(super) fn java_date(milliseconds: i64, out: &mut Vec<u8>) {
    const DAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    let days = milliseconds.div_euclid(MICROS_PER_DAY / 1000);
    let (year, month, day) = java_civil(days);
    let _ = write!(
        out,
        "{} {} {day:02} ",
        DAYS[days.rem_euclid(7) as usize],
        MONTHS[month as usize - 1]
    );
    clock_text(
        milliseconds.rem_euclid(MICROS_PER_DAY / 1000) * 1000,
        Some(0),
        out,
    );
    let _ = write!(out, " UTC {year}");
}
