//! Derives a value from a column's DEFAULT expression as Debezium does, without evaluating the
//! expression.

use super::column::{Column, ColumnType, ScalarType};
use std::borrow::Cow;

/// Returns the column's default in PostgreSQL's text format, or `None` if Debezium would find no
/// default.
pub(super) fn value<'a>(column: &'a Column, shape: ColumnType<'_>) -> Option<Cow<'a, [u8]>> {
    let expression = column
        .default
        .as_deref()
        .filter(|text| !shape.array && !text.starts_with("NULL::"))?;
    let placeholder = match shape.kind {
        ScalarType::Int(_) if column.type_oid != 26 => "0",
        ScalarType::Float32 | ScalarType::Float64 => "0.0",
        ScalarType::Decimal(Some(_), _) | ScalarType::DecimalString(_) => "0",
        ScalarType::Boolean => "f",
        ScalarType::Text(Some("Json")) => "{}",
        ScalarType::Text(Some("Uuid")) => "00000000-0000-0000-0000-000000000000",
        ScalarType::Text(Some("Xml")) => "",
        // bpchar, varchar, text
        ScalarType::Text(None) if matches!(column.type_oid, 25 | 1042 | 1043) => "",
        ScalarType::Date => "1970-01-01",
        ScalarType::Time(_) | ScalarType::Interval => "00:00:00",
        ScalarType::Timestamp(_) => "1970-01-01 00:00:00",
        ScalarType::TimestampTz(_) => "1970-01-01 00:00:00+00",
        ScalarType::Enum(_) => {
            let label = expression
                .rsplit_once("::")?
                .0
                .strip_prefix('\'')?
                .strip_suffix('\'')?;
            return Some(label.as_bytes().into());
        }
        _ => return None,
    };
    let literal = if is_computed(expression) {
        placeholder
    } else {
        literal(expression)?
    };
    // The literal might not be a value of the column's type, as in `1 + 1`.
    let trimmed = literal.trim();
    let normalized = match shape.kind {
        ScalarType::Int(_) => trimmed.parse::<i64>().ok().and(Some(trimmed))?,
        ScalarType::Float32 | ScalarType::Float64 | ScalarType::DecimalString(None) => {
            trimmed.parse::<f64>().ok().and(Some(trimmed))?
        }
        ScalarType::Boolean if trimmed.eq_ignore_ascii_case("true") => "t",
        ScalarType::Boolean => "f",
        ScalarType::Decimal(_, scale) | ScalarType::DecimalString(Some(scale)) => {
            return Some(decimal(trimmed, scale as usize)?.into_bytes().into());
        }
        _ => literal,
    };
    Some(normalized.as_bytes().into())
}

/// Returns whether the expression is a function call or a keyword such as `CURRENT_TIMESTAMP`.
/// Debezium substitutes a placeholder for those.
fn is_computed(expression: &str) -> bool {
    const TIMES: [&str; 5] = [
        "current_timestamp",
        "current_time",
        "current_date",
        "localtime",
        "localtimestamp",
    ];
    let call = expression.strip_prefix('(').unwrap_or(expression);
    let arguments =
        call.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.');
    let is_call = arguments != call && arguments.starts_with('(') && arguments.contains(')');
    is_call
        || TIMES
            .iter()
            .any(|time| expression.eq_ignore_ascii_case(time))
}

/// Returns the quoted part of the expression, or all of it if it has no quotes. Debezium 3.6.1
/// searches for `'(.*?)'`, which cannot match a line break, so a multi-line literal yields the text
/// between two later quotes. 3.8.0 takes the whole literal, but published records must keep their bytes.
fn literal(expression: &str) -> Option<&str> {
    const BREAKS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];
    match expression.split_once('\'') {
        None => Some(expression),
        Some((_, rest)) => rest
            .rsplit_once('\'')?
            .0
            .split('\'')
            .find(|literal| !literal.contains(BREAKS)),
    }
}

/// Pads a number in plain notation to `scale` digits after the decimal point.
fn decimal(literal: &str, scale: usize) -> Option<String> {
    let is_plain = literal
        .bytes()
        .all(|byte| byte.is_ascii_digit() || b"-.".contains(&byte));
    let (whole, fraction) = literal.split_once('.').unwrap_or((literal, ""));
    let fits = is_plain && fraction.len() <= scale && literal.parse().is_ok_and(f64::is_finite);
    let point = if scale > 0 { "." } else { "" };
    fits.then(|| format!("{whole}{point}{fraction:0<scale$}"))
}
