//! Builds the query for a table's rows, and decodes its result.
//!
//! The server's time goes mostly into formatting values, so each is selected once, and common types
//! are converted to text here.

use tokio_postgres::Row;
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::error::{Error, Result};
use crate::outbox::blanked;
use crate::outbox::reading::{self, is_integer};
use crate::outbox::rows::StoredTable;
use crate::state::rows::standing::Standing;

/// Room for the text of a UUID or an integer.
type TextBuffer = [u8; 36];

/// The query for a table's rows. The numbers are indexes in its select list.
pub(super) struct RowQuery {
    columns: Vec<usize>,
    xmin: usize,
    /// The [`super::decisions::rank_columns`].
    order: Vec<usize>,
    /// The standing that the row has once the worker has confirmed it.
    standing: usize,
    was_missing: usize,
    is_blank: usize,
    pub sql: String,
}

impl RowQuery {
    pub(super) fn new(
        table: &StoredTable,
        rank_columns: Vec<String>,
        condition: &str,
        was_missing: String,
        value_bytes_max: Option<usize>,
    ) -> Self {
        let mut items = Vec::new();
        let mut select = |item: String| {
            items
                .iter()
                .position(|known| *known == item)
                .unwrap_or_else(|| {
                    items.push(item);
                    items.len() - 1
                })
        };
        RowQuery {
            columns: table
                .columns
                .iter()
                .map(|column| select(column_sql(&column.name, column.type_oid, value_bytes_max)))
                .collect(),
            xmin: select("r.xmin".to_owned()),
            order: rank_columns.into_iter().map(&mut select).collect(),
            standing: select(table.standings.sql("true")),
            was_missing: select(was_missing),
            is_blank: select(blanked::is_blank(&table.standings.event)),
            sql: format!(
                "SELECT {} FROM {} WHERE {}",
                items.join(", "),
                table.from,
                table.without_unconvertible(condition)
            ),
        }
    }

    /// Returns the event's columns as pgoutput would send them. Pass one buffer for each.
    pub(super) fn values<'a>(
        &self,
        row: &'a Row,
        buffers: &'a mut [TextBuffer],
    ) -> Vec<Option<&'a [u8]>> {
        let text = |(&at, buffer): (&usize, &'a mut TextBuffer)| {
            let kind = row.columns()[at].type_();
            reading::bytes(row, at).map(|binary| to_text(kind, binary, buffer))
        };
        self.columns.iter().zip(buffers).map(text).collect()
    }

    /// Returns the low 32 bits of the id of the transaction that wrote the row.
    pub(super) fn xmin(&self, row: &Row) -> Result<i64> {
        let xmin = reading::bytes(row, self.xmin).map(integer);
        xmin.ok_or_else(|| Error::bug("a row has no xmin"))
    }

    pub(super) fn standing(&self, row: &Row) -> Standing {
        Standing::of(row, self.standing)
    }

    pub(super) fn was_missing(&self, row: &Row) -> bool {
        row.get(self.was_missing)
    }

    pub(super) fn is_blank(&self, row: &Row) -> bool {
        row.get(self.is_blank)
    }

    /// Returns the event's rank among those of its key, or zero if that is unknown.
    pub(super) fn rank(&self, row: &Row) -> [u64; 2] {
        let mut rank = [0; 2];
        for (index, &at) in self.order.iter().enumerate() {
            let Some(binary) = reading::bytes(row, at) else {
                return [0; 2];
            };
            match binary.as_chunks() {
                (&[high, low], _) => return [high, low].map(u64::from_be_bytes),
                _ => rank[index] = integer(binary).cast_unsigned() ^ (1 << 63),
            }
        }
        rank
    }
}

/// Returns the cheapest expression from which [`to_text`] gets the text of a column.
fn column_sql(name: &str, type_oid: u32, bytes_max: Option<usize>) -> String {
    let column = reading::column(name);
    let bytes_max = bytes_max.and_then(|bytes| i32::try_from(bytes).ok());
    let bytes = match Type::from_oid(type_oid) {
        Some(kind) if kind == Type::UUID || is_integer(&kind) => return column,
        // These casts call the output function: pg_cast.dat has no function for them.
        Some(Type::TIMESTAMP | Type::TIMESTAMPTZ) => return format!("{column}::text"),
        Some(Type::TEXT | Type::VARCHAR | Type::JSON | Type::JSONB) if bytes_max.is_none() => {
            return column;
        }
        _ => reading::text(&column),
    };
    match bytes_max {
        Some(limit) => format!("substr({bytes}, 1, {limit})"),
        None => bytes,
    }
}

/// Converts a value from the binary format to the text format. For strings and `json`, the two are
/// the same.
fn to_text<'a>(kind: &Type, binary: &'a [u8], buffer: &'a mut TextBuffer) -> &'a [u8] {
    match *kind {
        // The text follows a version byte (`jsonb_send`).
        Type::JSONB => binary.strip_prefix(&[1]).unwrap_or(binary),
        Type::UUID => match Uuid::from_slice(binary) {
            Ok(uuid) => uuid.as_hyphenated().encode_lower(buffer).as_bytes(),
            Err(_) => binary,
        },
        _ if is_integer(kind) => {
            let mut digits = itoa::Buffer::new();
            let digits = digits.format(integer(binary)).as_bytes();
            let text = &mut buffer[..digits.len()];
            text.copy_from_slice(digits);
            text
        }
        _ => binary,
    }
}

/// Reads a signed big-endian integer of up to 8 bytes.
fn integer(binary: &[u8]) -> i64 {
    let sign = binary
        .first()
        .map_or(0, |byte| i64::from(byte.cast_signed() >> 7));
    (binary.iter()).fold(sign, |number, byte| number << 8 | i64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_values_become_the_output_of_their_type() {
        let uuid = 0xA0EE_BC99_9C0B_4EF8_BB6D_6BB9_BD38_0A11_u128.to_be_bytes();
        let cases: [(Type, &[u8], &str); 8] = [
            (Type::INT2, &(-2_i16).to_be_bytes(), "-2"),
            (Type::INT4, &i32::MAX.to_be_bytes(), "2147483647"),
            (Type::INT4, &[0; 4], "0"),
            (Type::INT8, &i64::MIN.to_be_bytes(), "-9223372036854775808"),
            (Type::UUID, &uuid, "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
            (Type::JSONB, b"\x01{\"a\": 1}", "{\"a\": 1}"),
            (Type::TEXT, b"\x01a", "\x01a"),
            (Type::BYTEA, b"t", "t"),
        ];
        for (kind, binary, text) in cases {
            assert_eq!(to_text(&kind, binary, &mut [0; _]), text.as_bytes());
        }
    }
}
