//! Writes the Kafka Connect schema of a column, as `JsonConverter` does.

use super::column::{Column, ScalarType, TimeEncoding};
use super::format::{ConvertError, Precision};
use super::value::{self, ConverterStyle};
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
    let shape = column.column_type();
    out.extend_from_slice(b"{\"type\":");
    if shape.array {
        out.extend_from_slice(b"\"array\",\"items\":{\"type\":");
        // Debezium marks the enum elements of an array as required.
        write_scalar(
            shape.kind,
            precision,
            !matches!(shape.kind, ScalarType::Enum(_)),
            out,
        );
        let _ = write!(out, r#"}},"optional":{}"#, column.optional);
    } else {
        write_scalar(shape.kind, precision, column.optional, out);
        if let Some(default) = default::value(column, shape) {
            out.extend_from_slice(b",\"default\":");
            value::write(shape, precision, ConverterStyle::Json, &default, out)?;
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

fn write_scalar(kind: ScalarType<'_>, precision: Precision, optional: bool, out: &mut Vec<u8>) {
    let (ty, name) = names(kind, precision);
    let quote = if ty.starts_with('"') { "" } else { "\"" };
    let _ = write!(out, r#"{quote}{ty}{quote},"optional":{optional}"#);
    if let Some(name) = name {
        let _ = write!(out, r#","name":"{name}","version":1"#);
    }
    let _ = match kind {
        ScalarType::Numeric => write!(out, r#","doc":"Variable scaled decimal""#),
        ScalarType::Decimal {
            precision: None,
            scale,
        } => write!(out, r#","parameters":{{"scale":"{scale}"}}"#),
        ScalarType::Decimal {
            precision: Some(precision),
            scale,
        } => {
            write!(
                out,
                r#","parameters":{{"scale":"{scale}","connect.decimal.precision":"{precision}"}}"#
            )
        }
        ScalarType::Bits(length) => write!(out, r#","parameters":{{"length":"{length}"}}"#),
        ScalarType::Enum(labels) => {
            out.extend_from_slice(b",\"parameters\":{\"allowed\":");
            text::json_string(labels.join(",").as_bytes(), out);
            out.push(b'}');
            Ok(())
        }
        _ => Ok(()),
    };
}

/// Returns the Kafka Connect type and the logical name of a schema.
fn names(kind: ScalarType<'_>, precision: Precision) -> (&'static str, Option<&'static str>) {
    match kind {
        ScalarType::Text(name) => ("string", name),
        ScalarType::DecimalString(_) => ("string", None),
        ScalarType::Enum(_) => ("string", Some("io.debezium.data.Enum")),
        ScalarType::Bytes => ("bytes", None),
        ScalarType::Int16 => ("int16", None),
        ScalarType::Int32 => ("int32", None),
        ScalarType::Int64 => ("int64", None),
        ScalarType::Float32 => ("float", None),
        ScalarType::Float64 => ("double", None),
        ScalarType::Boolean | ScalarType::Bit => ("boolean", None),
        ScalarType::Numeric => (
            VARIABLE_DECIMAL,
            Some("io.debezium.data.VariableScaleDecimal"),
        ),
        ScalarType::Decimal { .. } => ("bytes", Some("org.apache.kafka.connect.data.Decimal")),
        ScalarType::TimeTz => ("string", Some("io.debezium.time.ZonedTime")),
        ScalarType::TimestampTz(_) => ("string", Some("io.debezium.time.ZonedTimestamp")),
        ScalarType::Interval => ("int64", Some("io.debezium.time.MicroDuration")),
        ScalarType::Bits(_) => ("bytes", Some("io.debezium.data.Bits")),
        ScalarType::Date => match kind.time_encoding(precision) {
            TimeEncoding::Java => ("int32", Some("org.apache.kafka.connect.data.Date")),
            TimeEncoding::Iso => ("string", Some("io.debezium.time.IsoDate")),
            _ => ("int32", Some("io.debezium.time.Date")),
        },
        ScalarType::Time(_) => match kind.time_encoding(precision) {
            TimeEncoding::Java => ("int32", Some("org.apache.kafka.connect.data.Time")),
            TimeEncoding::Iso => ("string", Some("io.debezium.time.IsoTime")),
            TimeEncoding::Milliseconds => ("int32", Some("io.debezium.time.Time")),
            TimeEncoding::Microseconds => ("int64", Some("io.debezium.time.MicroTime")),
            TimeEncoding::Nanoseconds => ("int64", Some("io.debezium.time.NanoTime")),
        },
        ScalarType::Timestamp(_) => match kind.time_encoding(precision) {
            TimeEncoding::Java => ("int64", Some("org.apache.kafka.connect.data.Timestamp")),
            TimeEncoding::Iso => ("string", Some("io.debezium.time.IsoTimestamp")),
            TimeEncoding::Milliseconds => ("int64", Some("io.debezium.time.Timestamp")),
            TimeEncoding::Microseconds => ("int64", Some("io.debezium.time.MicroTimestamp")),
            TimeEncoding::Nanoseconds => ("int64", Some("io.debezium.time.NanoTimestamp")),
        },
    }
}
