//! The proleptic Gregorian calendar, with Howard Hinnant's `days_from_civil` and `civil_from_days`.
//!
//! The date crates do not serve: PostgreSQL has years up to 294276, and Debezium's values for
//! `infinity` lie further out still.

/// Returns the days from 1970 to the first day of a month. Month 13 is January of the next year.
pub(in crate::core) fn first_of_month(year: i64, month: i64) -> i64 {
    // Years that begin in March end with the leap day.
    let year = year - i64::from(month <= 2);
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    year * 365 + leap_days + (153 * ((month + 9) % 12) + 2) / 5 - 719_468
}

/// Converts days since 1970 to year, month and day.
pub(in crate::core) fn civil(days: i64) -> (i64, i64, i64) {
    let days = days + 719_468;
    let era = days.div_euclid(146_097);
    let of_era = days.rem_euclid(146_097);
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let (month, day) =
        month_and_day(of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100));
    (year_of_era + era * 400 + i64::from(month <= 2), month, day)
}

/// Converts days since 1 March to month and day.
pub(in crate::core) fn month_and_day(days: i64) -> (i64, i64) {
    let month = (5 * days + 2) / 153;
    let day = days - (153 * month + 2) / 5 + 1;
    (if month < 10 { month + 3 } else { month - 9 }, day)
}
