//! Derives a value from a column's DEFAULT expression as Debezium does, without evaluating the
//! expression.

use super::column::{Column, ColumnType, ScalarType};
use std::borrow::Cow;

/// Returns the column's default in PostgreSQL's text format, or `None` if Debezium would find no
/// default.
pub(super) fn value<'a>(column: &'a Column, shape: ColumnType<'_>) -> Option<Cow<'a, [u8]>> {
    let expression = column.default.as_deref().filter(|_| !shape.array)?;
    if expression.starts_with("NULL::") {
        return None;
    }
    let placeholder = match shape.kind {
        ScalarType::Int16 | ScalarType::Int32 | ScalarType::Int64 if column.type_oid != 26 => "0",
        ScalarType::Float32 | ScalarType::Float64 => "0.0",
        ScalarType::Decimal {
            precision: Some(_), ..
        }
        | ScalarType::DecimalString(_) => "0",
        ScalarType::Boolean => "f",
        ScalarType::Text(Some("io.debezium.data.Json")) => "{}",
        ScalarType::Text(Some("io.debezium.data.Uuid")) => "00000000-0000-0000-0000-000000000000",
        ScalarType::Text(Some("io.debezium.data.Xml")) => "",
        // bpchar, varchar, text
        ScalarType::Text(None) if matches!(column.type_oid, 25 | 1042 | 1043) => "",
        ScalarType::Date => "1970-01-01",
        ScalarType::Time(_) => "00:00:00",
        ScalarType::Timestamp(_) => "1970-01-01 00:00:00",
        ScalarType::TimestampTz(_) => "1970-01-01 00:00:00+00",
        ScalarType::Interval => "00:00:00",
        ScalarType::Enum(_) => return label(expression).map(|label| label.as_bytes().into()),
        _ => return None,
    };
    let literal = if is_computed(expression) {
        placeholder
    } else {
        literal(expression)?
    };
    normalize(shape.kind, literal)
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
    let name = call
        .find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '.'))
        .unwrap_or(call.len());
    let called = name > 0 && call[name..].starts_with('(') && call[name..].contains(')');
    called
        || TIMES
            .iter()
            .any(|time| expression.eq_ignore_ascii_case(time))
}

/// Returns the quoted part of the expression, or all of it if it has no quotes. Debezium searches
/// for `'(.*?)'`, which cannot match a line break, so a multi-line literal yields the text between
/// two later quotes.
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

fn label(expression: &str) -> Option<&str> {
    expression
        .rsplit_once("::")?
        .0
        .strip_prefix('\'')?
        .strip_suffix('\'')
}

/// Normalizes the literal to the column's text format. Returns `None` if it is not a value of that
/// type, such as `1 + 1`.
fn normalize<'a>(kind: ScalarType<'_>, literal: &'a str) -> Option<Cow<'a, [u8]>> {
    let trimmed = literal.trim();
    match kind {
        ScalarType::Int16 | ScalarType::Int32 | ScalarType::Int64 => trimmed.parse::<i64>().ok()?,
        ScalarType::Float32 | ScalarType::Float64 => trimmed.parse::<f64>().map(|_| 0).ok()?,
        ScalarType::Boolean => {
            return Some(
                if trimmed.eq_ignore_ascii_case("true") {
                    b"t"
                } else {
                    b"f"
                }
                .into(),
            );
        }
        ScalarType::Decimal { scale, .. } | ScalarType::DecimalString(Some(scale)) => {
            return decimal(trimmed, scale as usize);
        }
        ScalarType::DecimalString(None) => trimmed.parse::<f64>().map(|_| 0).ok()?,
        _ => return Some(literal.as_bytes().into()),
    };
    Some(trimmed.as_bytes().into())
}

fn decimal(literal: &str, scale: usize) -> Option<Cow<'_, [u8]>> {
    literal
        .parse::<f64>()
        .ok()
        .filter(|number| number.is_finite())?;
    let (whole, fraction) = literal.split_once('.').unwrap_or((literal, ""));
    let plain = |digits: &str| {
        digits
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'-')
    };
    let fits = fraction.len() <= scale && plain(whole) && plain(fraction);
    let point = if scale > 0 { "." } else { "" };
    fits.then(|| {
        format!("{whole}{point}{fraction:0<scale$}")
            .into_bytes()
            .into()
    })
}
