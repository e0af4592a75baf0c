//! The types of an Avro schema. They refer to each other by their index in a list, so a recursive
//! schema needs no pointers.

/// An Avro type, or a logical type together with the type that it annotates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AvroType {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    String,
    /// `bytes`, or a `fixed` of this size.
    Bytes(Option<usize>),
    Enum {
        name: String,
        symbols: Vec<String>,
    },
    /// A `decimal` in `bytes`, or in a `fixed` of `size` bytes.
    Decimal {
        precision: usize,
        scale: usize,
        size: Option<usize>,
    },
    /// A `big-decimal`, whose scale is part of each value.
    BigDecimal,
    /// A `uuid` in a `string`.
    Uuid,
    /// A `uuid` in `bytes`, or in a `fixed` of size 16.
    BinaryUuid(Option<usize>),
    Date,
    Time(Resolution),
    Timestamp(Resolution),
    LocalTimestamp(Resolution),
    Array(usize),
    Map(usize),
    Union(Vec<usize>),
    Record {
        /// The full name, with the namespace.
        name: String,
        fields: Vec<AvroField>,
    },
}

impl AvroType {
    /// Returns the indexes of the types that this type contains.
    pub(super) fn children(&self) -> Vec<usize> {
        match self {
            AvroType::Array(child) | AvroType::Map(child) => vec![*child],
            AvroType::Union(branches) => branches.clone(),
            AvroType::Record { fields, .. } => fields.iter().map(|field| field.of_type).collect(),
            _ => Vec::new(),
        }
    }

    pub(super) fn is_time(&self) -> bool {
        matches!(
            self,
            Self::Date | Self::Time(_) | Self::Timestamp(_) | Self::LocalTimestamp(_)
        )
    }

    /// Returns whether the type is encoded as an `int` or a `long`.
    pub(super) fn is_integer(&self) -> bool {
        matches!(self, Self::Int | Self::Long) || self.is_time()
    }

    /// Returns the size of a type that is encoded as a `fixed`, or `Some(None)` for `bytes`.
    pub(super) fn binary_size(&self) -> Option<Option<usize>> {
        match *self {
            Self::Bytes(size) | Self::Decimal { size, .. } | Self::BinaryUuid(size) => Some(size),
            Self::BigDecimal => Some(None),
            _ => None,
        }
    }
}

/// The unit of a time or a timestamp. Its discriminant is the number of fractional digits of a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    Millis = 3,
    Micros = 6,
    Nanos = 9,
}

impl Resolution {
    pub(super) fn per_second(self) -> i64 {
        10_i64.pow(self as u32)
    }
}

/// A field of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AvroField {
    pub(crate) name: String,
    pub(crate) of_type: usize,
    /// The other names that a JSON member may have.
    pub(crate) aliases: Vec<String>,
    /// The default, as the JSON text that the schema contains.
    pub(crate) default: Option<String>,
}
