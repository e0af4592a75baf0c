//! Parses PostgreSQL's ISO-style dates and times, and formats them as Debezium and Java do.

use std::io::Write;

use super::column::{Column, ScalarType};
use super::format::{ConvertError, Result, Unit};
use crate::core::formats::bytes::{count_digits, parse, split_at_any};
use crate::core::formats::calendar::{civil, first_of_month, month_and_day};

pub(super) const MILLIS_PER_DAY: i64 = 86_400_000;
const MICROS_PER_DAY: i64 = MILLIS_PER_DAY * 1000;
/// Debezium 3.6.1's values for `infinity` and `-infinity` in microseconds, which come from the JDBC
/// driver. Those of 3.8.0 differ, but published records must keep their bytes.
const INFINITY: i64 = 9_223_372_036_825_200_000;
const MINUS_INFINITY: i64 = -9_223_372_036_832_400_000;

/// The OID of `numeric` (`pg_type.dat`). Its Debezium type depends on `decimal.handling.mode`, so
/// the OID is compared instead.
const NUMERIC: u32 = 1700;

/// Converts a `timestamptz`, a `timestamp` or a number to a record timestamp in milliseconds since
/// 1970. Like Debezium, it reads a `timestamp` as UTC.
///
/// Fails for other column types, for `infinity`, and for times before 1970, which Kafka rejects.
pub fn time_ms(column: &Column, unit: Unit, value: &[u8]) -> Result<i64> {
    let shape = column.column_type();
    let milliseconds = match shape.kind {
        _ if shape.array => Err(ConvertError::new("is an array, not a timestamp")),
        ScalarType::Timestamp(_) | ScalarType::TimestampTz(_) if value.ends_with(b"infinity") => {
            Ok(None)
        }
        ScalarType::Timestamp(_) | ScalarType::TimestampTz(_) => {
            timestamp(value).map(|micros| Some(micros / 1000))
        }
        kind if column.type_oid == NUMERIC || matches!(kind, ScalarType::Int(_)) => {
            let per_millisecond = if unit == Unit::Microseconds { 1000 } else { 1 };
            Ok(parse::<i64>(split_at_any(value, b".").0).map(|number| number / per_millisecond))
        }
        _ => Err(ConvertError::new(
            "is not of type timestamptz, timestamp or a numeric type",
        )),
    };
    let invalid = || ConvertError::invalid("a valid Kafka record timestamp");
    milliseconds
        .and_then(|time| time.filter(|time| *time >= 0).ok_or_else(invalid))
        .map_err(|error| error.in_column(&column.name))
}

/// One of the ways in which RFC 3339 can write a time in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rfc3339 {
    /// The number of fractional digits, up to 6. `None` writes as many as the time needs.
    pub digits: Option<u32>,
    /// Whether the time ends with `+00:00` instead of `Z`.
    pub has_numeric_offset: bool,
}

impl Rfc3339 {
    /// Converts the text of a timestamp, which is in UTC unless it has an offset. Excess digits are cut off.
    ///
    /// Fails for any other text, and outside the years 0 to 9999.
    pub fn text(self, column: &Column, value: &[u8]) -> Result<Vec<u8>> {
        let year = |micros: &i64| civil(micros.div_euclid(MICROS_PER_DAY)).0;
        let micros = timestamp(value).ok();
        let Some(micros) = micros.filter(|micros| (0..=9999).contains(&year(micros))) else {
            let error = ConvertError::invalid("a timestamp that RFC 3339 can represent");
            return Err(error.in_column(&column.name));
        };
        let mut text = Vec::new();
        iso_timestamp(micros, self.digits, &mut text);
        if self.has_numeric_offset {
            text.pop();
            text.extend(b"+00:00");
        }
        Ok(text)
    }
}

/// Parses a timestamp in DateStyle ISO or as in RFC 3339 into microseconds since 1970 in UTC.
pub(super) fn timestamp(text: &[u8]) -> Result<i64> {
    let finite = || {
        let (text, is_bc) = era(text);
        let (date, time) = split_at_any(text.strip_suffix(b"Z").unwrap_or(text), b" T");
        let (time, zone) = clock(time.get(1..)?)?;
        day(date, is_bc)?
            .checked_mul(MICROS_PER_DAY)?
            .checked_add(time.checked_sub(zone)?)
    };
    match text {
        b"infinity" => Ok(INFINITY),
        b"-infinity" => Ok(MINUS_INFINITY),
        _ => finite().ok_or_else(|| ConvertError::invalid("a timestamp in DateStyle ISO")),
    }
}

/// Converts microseconds to nanoseconds. Returns `None` if the result does not fit in 64 bits.
pub(super) fn nanoseconds(micros: i64) -> Option<i64> {
    match micros {
        INFINITY => Some(i64::MAX),
        MINUS_INFINITY => Some(i64::MIN),
        _ => micros.checked_mul(1000),
    }
}

/// Parses a date into days since 1970. The infinite ones get Debezium 3.6.1's values.
pub(super) fn date(text: &[u8]) -> Result<i64> {
    let (date, is_bc) = era(text);
    match text {
        b"infinity" => Ok(-2_147_472_692),
        b"-infinity" => Ok(-2_147_472_691),
        _ => day(date, is_bc).ok_or_else(|| ConvertError::invalid("a date in DateStyle ISO")),
    }
}

/// Parses a time of day into microseconds since midnight, up to 24 hours. A time with a zone is
/// converted to UTC.
pub(super) fn time(text: &[u8]) -> Result<i64> {
    match clock(text) {
        Some((time, 0)) => Ok(time),
        Some((time, zone)) => Ok((time - zone).rem_euclid(MICROS_PER_DAY)),
        None => Err(ConvertError::invalid("a valid time of day")),
    }
}

fn era(text: &[u8]) -> (&[u8], bool) {
    text.strip_suffix(b" BC")
        .map_or((text, false), |text| (text, true))
}

fn number(digits: &[u8]) -> Option<i64> {
    parse(digits).filter(|_| digits.len() < 10 && count_digits(digits) == digits.len())
}

/// Converts a date such as `2025-03-01` to days since 1970.
fn day(text: &[u8], is_bc: bool) -> Option<i64> {
    let mut parts = text.splitn(3, |&byte| byte == b'-').map(number);
    let (year, month @ 1..=12, day @ 1..=31) = (parts.next()??, parts.next()??, parts.next()??)
    else {
        return None;
    };
    Some(first_of_month(if is_bc { 1 - year } else { year }, month) + day - 1)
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

/// Parses a time such as `08:00:00.123456+01:30` into the time of day and the zone's offset, both in
/// microseconds.
fn clock(text: &[u8]) -> Option<(i64, i64)> {
    let (time, zone) = split_at_any(text, b"+-");
    let offset = match zone {
        [] => 0,
        [b'-', zone @ ..] => -sexagesimal(zone)?,
        [_, zone @ ..] => sexagesimal(zone)?,
    };
    Some((sexagesimal(time)?, offset / 1_000_000 * 1_000_000))
}

/// Parses `08:00:00.5`, `08:00` or `08` into microseconds.
fn sexagesimal(text: &[u8]) -> Option<i64> {
    let (whole, fraction) = split_at_any(text, b".");
    let mut micros = match fraction {
        [] | [_] => 0,
        [_, digits @ ..] => number(digits)? * 1_000_000 / 10_i64.pow(digits.len() as u32),
    };
    let mut seconds = 3600;
    for part in whole.split(|&byte| byte == b':') {
        micros += number(part)? * seconds * 1_000_000;
        seconds /= 60;
    }
    Some(micros)
}

/// Parses an interval in the `postgres` style into microseconds. Like Debezium, it counts a month
/// as 30.4375 days, and it rounds in the same way.
pub(super) fn interval(text: &[u8]) -> Option<i64> {
    let parse = |number: &str| number.parse::<i32>().ok().map(f64::from);
    let [mut months, mut days, mut hours, mut minutes, mut seconds] = [0.0; 5];
    let mut words = str::from_utf8(text)
        .ok()?
        .split(' ')
        .filter(|word| !word.is_empty());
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
        match words.next()? {
            unit if unit.starts_with("year") => months += count * 12.0,
            unit if unit.starts_with("mon") => months += count,
            unit if unit.starts_with("day") => days += count,
            _ => return None,
        }
    }
    let days = months * (365.25 / 12.0) + days;
    Some(((((days * 24.0 + hours) * 60.0 + minutes) * 60.0 + seconds) * 1e6) as i64)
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
    let (seconds, fraction) = (micros / 1_000_000 % 86_400, micros % 1_000_000);
    let _ = write!(
        out,
        "{:02}:{:02}:{:02}.{fraction:06}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    );
    match digits {
        Some(digits) => out.truncate(out.len() - 6 + digits.min(6) as usize),
        None => while out.pop_if(|digit| *digit == b'0').is_some() {},
    }
    out.pop_if(|last| *last == b'.');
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
    let clock = milliseconds.rem_euclid(MILLIS_PER_DAY) * 1000;
    if milliseconds >= MILLIS_PER_DAY {
        date_text(milliseconds / MILLIS_PER_DAY, out);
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
    let days = milliseconds.div_euclid(MILLIS_PER_DAY);
    let (year, month, day) = java_civil(days);
    let _ = write!(
        out,
        "{} {} {day:02} ",
        DAYS[days.rem_euclid(7) as usize],
        MONTHS[month as usize - 1]
    );
    clock_text(milliseconds.rem_euclid(MILLIS_PER_DAY) * 1000, Some(0), out);
    let _ = write!(out, " UTC {year}");
}
