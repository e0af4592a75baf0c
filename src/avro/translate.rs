//! Translates `apache-avro`'s tree of types to the list that the core uses.

use std::collections::HashMap;

use apache_avro::Schema;
use apache_avro::schema::{InnerDecimalSchema, Name, RecordField, UuidSchema};

use super::document::DEFAULT;
use crate::core::avro::Resolution::{Micros, Millis, Nanos};
use crate::core::avro::{AvroField, AvroType};

/// Lists the types of a record from `document::combine`. The first is that of its last field.
pub(super) fn types_of(combined: &Schema) -> Result<Vec<AvroType>, String> {
    let mut list = TypeList {
        types: vec![AvroType::Null],
        named: HashMap::new(),
    };
    let mut root = 0;
    if let Schema::Record(record) = combined {
        for field in &record.fields {
            root = list.add(&field.schema)?;
        }
    }
    list.types[0] = list.types[root].clone();
    Ok(list.types)
}

struct TypeList<'a> {
    types: Vec<AvroType>,
    /// The parser has qualified every name with its namespace.
    named: HashMap<&'a Name, usize>,
}

impl<'a> TypeList<'a> {
    /// Adds a type and those in it, and returns its index.
    fn add(&mut self, schema: &'a Schema) -> Result<usize, String> {
        if let Schema::Ref { name } = schema {
            let known = self.named.get(name).copied();
            return known.ok_or_else(|| format!("type {name} is not defined"));
        }
        let index = self.types.len();
        // The type gets its index first, because a field may refer to its own record.
        self.types.push(AvroType::Null);
        self.named.extend(schema.name().map(|name| (name, index)));
        self.types[index] = self.translate(schema)?;
        Ok(index)
    }

    fn translate(&mut self, schema: &'a Schema) -> Result<AvroType, String> {
        Ok(match schema {
            Schema::Null => AvroType::Null,
            Schema::Boolean => AvroType::Boolean,
            Schema::Int => AvroType::Int,
            Schema::Long => AvroType::Long,
            Schema::Float => AvroType::Float,
            Schema::Double => AvroType::Double,
            Schema::String => AvroType::String,
            Schema::Bytes => AvroType::Bytes(None),
            Schema::Fixed(fixed) | Schema::Duration(fixed) => AvroType::Bytes(Some(fixed.size)),
            Schema::Enum(definition) => AvroType::Enum {
                name: definition.name.fullname(None),
                symbols: definition.symbols.clone(),
            },
            Schema::Decimal(decimal) => AvroType::Decimal {
                precision: decimal.precision.get(),
                scale: decimal.scale,
                size: match &decimal.inner {
                    InnerDecimalSchema::Bytes => None,
                    InnerDecimalSchema::Fixed(fixed) => Some(fixed.size),
                },
            },
            Schema::BigDecimal => AvroType::BigDecimal,
            Schema::Uuid(UuidSchema::String) => AvroType::Uuid,
            Schema::Uuid(UuidSchema::Bytes) => AvroType::BinaryUuid(None),
            Schema::Uuid(UuidSchema::Fixed(fixed)) => AvroType::BinaryUuid(Some(fixed.size)),
            Schema::Date => AvroType::Date,
            Schema::TimeMillis => AvroType::Time(Millis),
            Schema::TimeMicros => AvroType::Time(Micros),
            Schema::TimestampMillis => AvroType::Timestamp(Millis),
            Schema::TimestampMicros => AvroType::Timestamp(Micros),
            Schema::TimestampNanos => AvroType::Timestamp(Nanos),
            Schema::LocalTimestampMillis => AvroType::LocalTimestamp(Millis),
            Schema::LocalTimestampMicros => AvroType::LocalTimestamp(Micros),
            Schema::LocalTimestampNanos => AvroType::LocalTimestamp(Nanos),
            Schema::Array(array) => AvroType::Array(self.add(&array.items)?),
            Schema::Map(map) => AvroType::Map(self.add(&map.types)?),
            Schema::Union(union) => {
                let branches = union.variants().iter().map(|branch| self.add(branch));
                AvroType::Union(branches.collect::<Result<_, _>>()?)
            }
            Schema::Record(record) => {
                let fields = record.fields.iter().map(|field| self.field(field));
                AvroType::Record {
                    name: record.name.fullname(None),
                    fields: fields.collect::<Result<_, _>>()?,
                }
            }
            Schema::Ref { name } => return Err(format!("type {name} is not defined")),
        })
    }

    fn field(&mut self, field: &'a RecordField) -> Result<AvroField, String> {
        let translated = AvroField::new(&field.name, self.add(&field.schema)?)
            .with_aliases(field.aliases.clone());
        let default = field.custom_attributes.get(DEFAULT);
        Ok(match default.and_then(|default| default.as_str()) {
            Some(json) => translated.with_default(json),
            None => translated,
        })
    }
}
