//! Parses and formats dates and times, as RFC 3339 and PostgreSQL's ISO style write them.
//!
//! Unlike `convert::time`, which reads only the server's output, this validates its input.

use super::failure::Misfit;
use super::types::{AvroType, Resolution};
use crate::core::formats::bytes::count_digits;
use crate::core::formats::calendar::{civil, first_of_month};

const SECONDS_PER_DAY: i64 = 86_400;

/// The text that has not been parsed yet.
struct TimeText<'a>(&'a [u8]);

impl TimeText<'_> {
    fn accept(&mut self, bytes: &[u8]) -> bool {
        let is_next = self.0.first().is_some_and(|next| bytes.contains(next));
        self.0 = &self.0[usize::from(is_next)..];
        is_next
    }

    /// Consumes a number of exactly `digits` digits that is at most `max`.
    fn number(&mut self, digits: usize, max: i64) -> Option<i64> {
        let add = |sum: i64, b: &u8| b.is_ascii_digit().then(|| sum * 10 + i64::from(b - b'0'));
        let number = self.0.split_off(..digits)?.iter().try_fold(0, add)?;
        (number <= max).then_some(number)
    }

    fn number_after(&mut self, separator: u8, max: i64) -> Option<i64> {
        self.accept(&[separator]).then(|| self.number(2, max))?
    }

    /// Consumes a date, and the ` BC` at the end of the text. Returns days since 1970.
    fn date(&mut self) -> Option<i64> {
        let before_era = self.0.strip_suffix(b" BC");
        self.0 = before_era.unwrap_or(self.0);
        let year = self.number(count_digits(self.0).clamp(4, 7), i64::MAX)?;
        let year = if before_era.is_some() { 1 - year } else { year };
        let (month, day) = (self.number_after(b'-', 12)?, self.number_after(b'-', 31)?);
        let days = first_of_month(year, month) + day - 1;
        let is_in_month = day <= 28 || days < first_of_month(year, month + 1);
        (month > 0 && day > 0 && is_in_month).then_some(days)
    }

    /// Consumes a time of day, and returns it in `unit`. Finer digits are cut off. As in
    /// PostgreSQL, a leap second is the first second of the next minute.
    fn clock(&mut self, unit: Resolution) -> Option<i64> {
        let mut seconds = self.number(2, 23)? * 3600 + self.number_after(b':', 59)? * 60;
        let mut fraction = 0;
        if self.accept(b":") {
            seconds += self.number(2, 60)?;
            if self.accept(b".") {
                let (digits, digits_max) = (count_digits(self.0), unit as usize);
                let kept = digits.clamp(1, digits_max);
                fraction = self.number(kept, i64::MAX)? * 10_i64.pow((digits_max - kept) as u32);
                self.0 = &self.0[digits - kept..];
            }
        }
        Some(seconds * unit.per_second() + fraction)
    }

    /// Consumes `Z`, `+01`, `+0130`, `+01:30` or `+01:30:15`, and returns the offset in seconds.
    fn offset(&mut self) -> Option<i64> {
        if self.accept(b"Zz") {
            return Some(0);
        }
        let sign = if self.0.starts_with(b"-") { -1 } else { 1 };
        let mut seconds = self.accept(b"+-").then(|| self.number(2, 23))?? * 3600;
        for unit in [60, 1] {
            if self.accept(b":") || !self.0.is_empty() {
                seconds += self.number(2, 59)? * unit;
            }
        }
        Some(sign * seconds)
    }

    /// Consumes a timestamp. One without an offset is read as UTC, and a local one must not have any.
    fn timestamp(&mut self, unit: Resolution, is_local: bool) -> Option<i128> {
        let days = self.date()?;
        let time = self.accept(b"Tt ").then(|| self.clock(unit))??;
        let offset = if is_local || self.0.is_empty() {
            0
        } else {
            self.offset()?
        };
        Some(
            i128::from(days * SECONDS_PER_DAY - offset) * i128::from(unit.per_second())
                + i128::from(time),
        )
    }
}

/// Parses a date, a time or a timestamp.
pub(super) fn parse(definition: &AvroType, text: &[u8]) -> Result<i64, Misfit> {
    let mut text = TimeText(text);
    let value = match *definition {
        AvroType::Date => text.date().map(i128::from),
        AvroType::Time(unit) => text.clock(unit).map(i128::from),
        AvroType::Timestamp(unit) => text.timestamp(unit, false),
        AvroType::LocalTimestamp(unit) => text.timestamp(unit, true),
        _ => None,
    };
    value
        .filter(|_| text.0.is_empty())
        .ok_or(Misfit::Type)?
        .try_into()
        .or(Err(Misfit::Range))
}

pub(super) fn is_time_of_day(time: i64, unit: Resolution) -> bool {
    (0..SECONDS_PER_DAY * unit.per_second()).contains(&time)
}

/// Formats a date, a time or a timestamp. Returns `None` for other types, and outside the years 0 to
/// 9999, which RFC 3339 covers.
pub(super) fn format(definition: &AvroType, value: i64) -> Option<String> {
    match *definition {
        AvroType::Date if (first_of_month(0, 1)..first_of_month(10_000, 1)).contains(&value) => {
            let (year, month, day) = civil(value);
            Some(format!("{year:04}-{month:02}-{day:02}"))
        }
        AvroType::Time(unit) if is_time_of_day(value, unit) => {
            let (seconds, fraction) = (value / unit.per_second(), value % unit.per_second());
            let (hour, minute, second, digits) = (
                seconds / 3600,
                seconds / 60 % 60,
                seconds % 60,
                unit as usize,
            );
            Some(format!(
                "{hour:02}:{minute:02}:{second:02}.{fraction:0digits$}"
            ))
        }
        AvroType::Timestamp(unit) => Some(format(&AvroType::LocalTimestamp(unit), value)? + "Z"),
        AvroType::LocalTimestamp(unit) => {
            let per_day = SECONDS_PER_DAY * unit.per_second();
            let date = format(&AvroType::Date, value.div_euclid(per_day))?;
            Some(date + "T" + &format(&AvroType::Time(unit), value.rem_euclid(per_day))?)
        }
        _ => None,
    }
}
