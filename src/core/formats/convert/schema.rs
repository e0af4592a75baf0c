//! Writes the Kafka Connect schema of a column, as `JsonConverter` does.

use std::io::Write;

use super::column::{Column, ScalarType, TimeEncoding};
use super::default;
use super::format::{Precision, Result};
use super::value::{self, Style};
use crate::core::formats::json::Escapes::Jackson;

const CONNECT: &str = "org.apache.kafka.connect.data.";
const DATA: &str = "io.debezium.data.";
const TIME: &str = "io.debezium.time.";

/// Writes a column's schema without its closing brace, such as `{"type":"string","optional":true`.
pub(super) fn write(column: &Column, precision: Precision, out: &mut Vec<u8>) -> Result {
    let shape = column.column_type();
    if shape.array {
        out.extend(br#"{"type":"array","items":"#);
        // Debezium before 3.8 marks the enum elements of an array as required.
        write_scalar(
            shape.kind,
            precision,
            !matches!(shape.kind, ScalarType::Enum(_)),
            out,
        );
        let _ = write!(out, r#"}},"optional":{}"#, column.optional);
        return Ok(());
    }
    write_scalar(shape.kind, precision, column.optional, out);
    default::value(column, shape).map_or(Ok(()), |default| {
        out.extend(br#","default":"#);
        value::write(shape, precision, Style::Json, &default, out)
    })
}

fn write_scalar(kind: ScalarType<'_>, precision: Precision, optional: bool, out: &mut Vec<u8>) {
    let (of_type, package, name) = names(kind, kind.time_encoding(precision));
    let fields = match kind {
        ScalarType::Numeric => {
            r#","fields":[{"type":"int32","optional":false,"field":"scale"},{"type":"bytes","optional":false,"field":"value"}]"#
        }
        _ => "",
    };
    let _ = write!(out, r#"{{"type":"{of_type}"{fields},"optional":{optional}"#);
    if !name.is_empty() {
        let _ = write!(out, r#","name":"{package}{name}","version":1"#);
    }
    let _ = match kind {
        ScalarType::Numeric => write!(out, r#","doc":"Variable scaled decimal""#),
        ScalarType::Decimal(None, scale) => write!(out, r#","parameters":{{"scale":"{scale}"}}"#),
        ScalarType::Decimal(Some(precision), scale) => write!(
            out,
            r#","parameters":{{"scale":"{scale}","connect.decimal.precision":"{precision}"}}"#
        ),
        ScalarType::Bits(length) => write!(out, r#","parameters":{{"length":"{length}"}}"#),
        ScalarType::Enum(labels) => {
            out.extend(br#","parameters":{"allowed":"#);
            Jackson.quote(labels.join(","), out);
            out.write_all(b"}")
        }
        _ => Ok(()),
    };
}

/// Returns the Kafka Connect type of a schema, and the package and the class of its logical name.
fn names(
    kind: ScalarType<'_>,
    encoding: TimeEncoding,
) -> (&'static str, &'static str, &'static str) {
    match kind {
        ScalarType::Text(name) => ("string", DATA, name.unwrap_or_default()),
        ScalarType::DecimalString(_) => ("string", "", ""),
        ScalarType::Enum(_) => ("string", DATA, "Enum"),
        ScalarType::Bytes => ("bytes", "", ""),
        ScalarType::Int(16) => ("int16", "", ""),
        ScalarType::Int(32) => ("int32", "", ""),
        ScalarType::Int(_) => ("int64", "", ""),
        ScalarType::Float32 => ("float", "", ""),
        ScalarType::Float64 => ("double", "", ""),
        ScalarType::Boolean | ScalarType::Bit => ("boolean", "", ""),
        ScalarType::Numeric => ("struct", DATA, "VariableScaleDecimal"),
        ScalarType::Decimal(..) => ("bytes", CONNECT, "Decimal"),
        ScalarType::TimeTz => ("string", TIME, "ZonedTime"),
        ScalarType::TimestampTz(_) => ("string", TIME, "ZonedTimestamp"),
        ScalarType::Interval => ("int64", TIME, "MicroDuration"),
        ScalarType::Bits(_) => ("bytes", DATA, "Bits"),
        ScalarType::Date => match encoding {
            TimeEncoding::Java => ("int32", CONNECT, "Date"),
            TimeEncoding::Iso => ("string", TIME, "IsoDate"),
            _ => ("int32", TIME, "Date"),
        },
        ScalarType::Time(_) => match encoding {
            TimeEncoding::Java => ("int32", CONNECT, "Time"),
            TimeEncoding::Iso => ("string", TIME, "IsoTime"),
            TimeEncoding::Milliseconds => ("int32", TIME, "Time"),
            TimeEncoding::Microseconds => ("int64", TIME, "MicroTime"),
            TimeEncoding::Nanoseconds => ("int64", TIME, "NanoTime"),
        },
        ScalarType::Timestamp(_) => match encoding {
            TimeEncoding::Java => ("int64", CONNECT, "Timestamp"),
            TimeEncoding::Iso => ("string", TIME, "IsoTimestamp"),
            TimeEncoding::Milliseconds => ("int64", TIME, "Timestamp"),
            TimeEncoding::Microseconds => ("int64", TIME, "MicroTimestamp"),
            TimeEncoding::Nanoseconds => ("int64", TIME, "NanoTimestamp"),
        },
    }
}
