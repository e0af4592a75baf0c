//! Writes the Kafka Connect schema of a column, as `JsonConverter` does.

use super::column::{Column, Kind, Measure};
use super::form::{ConvertError, Precision};
use super::value::{self, Style};
use super::{default, text};
use std::io::Write;

const VARIABLE_DECIMAL: &str = r#""struct","fields":[{"type":"int32","optional":false,"field":"scale"},{"type":"bytes","optional":false,"field":"value"}]"#;

/// Writes a column's schema, such as `{"type":"string","optional":true}`. `field` is the field name
/// if the column is part of a struct.
pub(super) fn write(
    column: &Column,
    precision: Precision,
    field: Option<&str>,
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    let shape = column.shape();
    out.extend_from_slice(b"{\"type\":");
    if shape.array {
        out.extend_from_slice(b"\"array\",\"items\":{\"type\":");
        // Debezium marks the enum elements of an array as required.
        one(shape.kind, precision, !matches!(shape.kind, Kind::Enum(_)), out);
        let _ = write!(out, r#"}},"optional":{}"#, column.optional);
    } else {
        one(shape.kind, precision, column.optional, out);
        if let Some(default) = default::value(column, shape) {
            out.extend_from_slice(b",\"default\":");
            value::write(shape, precision, Style::Json, &default, out)?;
        }
    }
    end(field, out);
    Ok(())
}

/// Writes the field name, if there is one, and the closing brace of a schema.
pub(super) fn end(field: Option<&str>, out: &mut Vec<u8>) {
    if let Some(field) = field {
        out.extend_from_slice(b",\"field\":");
        text::json_string(field.as_bytes(), out);
    }
    out.push(b'}');
}

fn one(kind: Kind<'_>, precision: Precision, optional: bool, out: &mut Vec<u8>) {
    let (ty, name) = names(kind, precision);
    let quote = if ty.starts_with('"') { "" } else { "\"" };
    let _ = write!(out, r#"{quote}{ty}{quote},"optional":{optional}"#);
    if let Some(name) = name {
        let _ = write!(out, r#","name":"{name}","version":1"#);
    }
    let _ = match kind {
        Kind::Numeric => write!(out, r#","doc":"Variable scaled decimal""#),
        Kind::Decimal { precision: None, scale } => write!(out, r#","parameters":{{"scale":"{scale}"}}"#),
        Kind::Decimal { precision: Some(precision), scale } => {
            write!(out, r#","parameters":{{"scale":"{scale}","connect.decimal.precision":"{precision}"}}"#)
        }
        Kind::Bits(length) => write!(out, r#","parameters":{{"length":"{length}"}}"#),
        Kind::Enum(labels) => {
            out.extend_from_slice(b",\"parameters\":{\"allowed\":");
            text::json_string(labels.join(",").as_bytes(), out);
            out.push(b'}');
            Ok(())
        }
        _ => Ok(()),
    };
}

/// Returns the Kafka Connect type and the logical name of a schema.
fn names(kind: Kind<'_>, precision: Precision) -> (&'static str, Option<&'static str>) {
    match kind {
        Kind::Text(name) => ("string", name),
        Kind::Digits(_) => ("string", None),
        Kind::Enum(_) => ("string", Some("io.debezium.data.Enum")),
        Kind::Bytes => ("bytes", None),
        Kind::Int16 => ("int16", None),
        Kind::Int32 => ("int32", None),
        Kind::Int64 => ("int64", None),
        Kind::Float32 => ("float", None),
        Kind::Float64 => ("double", None),
        Kind::Boolean | Kind::Bit => ("boolean", None),
        Kind::Numeric => (VARIABLE_DECIMAL, Some("io.debezium.data.VariableScaleDecimal")),
        Kind::Decimal { .. } => ("bytes", Some("org.apache.kafka.connect.data.Decimal")),
        Kind::TimeTz => ("string", Some("io.debezium.time.ZonedTime")),
        Kind::TimestampTz(_) => ("string", Some("io.debezium.time.ZonedTimestamp")),
        Kind::Interval => ("int64", Some("io.debezium.time.MicroDuration")),
        Kind::Bits(_) => ("bytes", Some("io.debezium.data.Bits")),
        Kind::Date => match kind.measure(precision) {
            Measure::Java => ("int32", Some("org.apache.kafka.connect.data.Date")),
            Measure::Iso => ("string", Some("io.debezium.time.IsoDate")),
            _ => ("int32", Some("io.debezium.time.Date")),
        },
        Kind::Time(_) => match kind.measure(precision) {
            Measure::Java => ("int32", Some("org.apache.kafka.connect.data.Time")),
            Measure::Iso => ("string", Some("io.debezium.time.IsoTime")),
            Measure::Milliseconds => ("int32", Some("io.debezium.time.Time")),
            Measure::Microseconds => ("int64", Some("io.debezium.time.MicroTime")),
            Measure::Nanoseconds => ("int64", Some("io.debezium.time.NanoTime")),
        },
        Kind::Timestamp(_) => match kind.measure(precision) {
            Measure::Java => ("int64", Some("org.apache.kafka.connect.data.Timestamp")),
            Measure::Iso => ("string", Some("io.debezium.time.IsoTimestamp")),
            Measure::Milliseconds => ("int64", Some("io.debezium.time.Timestamp")),
            Measure::Microseconds => ("int64", Some("io.debezium.time.MicroTimestamp")),
            Measure::Nanoseconds => ("int64", Some("io.debezium.time.NanoTimestamp")),
        },
    }
}
