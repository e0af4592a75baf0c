//! Encodes pgoutput messages. Parked events are stored as Relation and Insert messages, and tests
//! use this module to simulate a server.

use super::{Begin, Commit, Relation};

impl Begin {
    pub fn encode(&self) -> Vec<u8> {
        let commit_lsn = u64::from(self.commit_lsn).to_be_bytes();
        [
            &b"B"[..],
            &commit_lsn,
            &self.commit_time_micros.to_be_bytes(),
            &self.xid.to_be_bytes(),
        ]
        .concat()
    }
}

impl Commit {
    pub fn encode(&self) -> Vec<u8> {
        let [commit_lsn, end_lsn] =
            [self.commit_lsn, self.end_lsn].map(|lsn| u64::from(lsn).to_be_bytes());
        [
            &b"C\0"[..],
            &commit_lsn,
            &end_lsn,
            &self.commit_time_micros.to_be_bytes(),
        ]
        .concat()
    }
}

impl Relation {
    /// Encodes the Relation message without type modifiers, which [`super::decode`] discards.
    pub fn encode(&self) -> Vec<u8> {
        let columns = self
            .columns
            .iter()
            .map(|column| (&*column.name, column.type_oid, -1));
        relation(self.oid, &self.schema, &self.name, columns)
    }
}

/// Encodes a Relation message in which no column is part of the key. Each column is given as its
/// name, type OID and type modifier.
pub fn relation<'a>(
    oid: u32,
    schema: &str,
    name: &str,
    columns: impl ExactSizeIterator<Item = (&'a str, u32, i32)>,
) -> Vec<u8> {
    let mut out = [
        &b"R"[..],
        &oid.to_be_bytes(),
        format!("{schema}\0{name}\0d").as_bytes(),
        &count(columns.len()),
    ]
    .concat();
    for (name, type_oid, type_modifier) in columns {
        out.extend(
            [
                format!("\0{name}\0").as_bytes(),
                &type_oid.to_be_bytes(),
                &type_modifier.to_be_bytes(),
            ]
            .concat(),
        );
    }
    out
}

/// Encodes an Insert message, replacing the contents of `out`. A value of `None` is SQL NULL.
pub fn insert<'a>(
    relation: u32,
    values: impl Iterator<Item = Option<&'a [u8]>>,
    out: &mut Vec<u8>,
) {
    out.clear();
    out.push(b'I');
    out.extend(relation.to_be_bytes());
    out.extend(b"N\0\0");
    let at = out.len();
    let mut columns = 0;
    for value in values {
        columns += 1;
        match value {
            None => out.push(b'n'),
            Some(text) => {
                out.push(b't');
                out.extend(length(text));
                out.extend_from_slice(text);
            }
        }
    }
    out[at - 2..at].copy_from_slice(&count(columns));
}

/// Encodes the length of a value, which fits because PostgreSQL limits it to 1 GiB.
pub(super) fn length(value: &[u8]) -> [u8; 4] {
    u32::try_from(value.len()).unwrap_or(u32::MAX).to_be_bytes()
}

/// Encodes a column count, which fits because a table has at most 1600 columns.
fn count(columns: usize) -> [u8; 2] {
    u16::try_from(columns).unwrap_or(u16::MAX).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::super::{Column, Message, Value, decode};
    use super::*;
    use crate::core::Lsn;

    #[test]
    fn encoded_messages_decode_to_the_same_values() {
        let begin = Begin {
            commit_lsn: Lsn::from(3),
            commit_time_micros: -1,
            xid: 7,
        };
        assert_eq!(decode(&begin.encode()), Ok(Message::Begin(begin)));
        let commit = Commit {
            commit_lsn: Lsn::from(3),
            end_lsn: Lsn::from(4),
            commit_time_micros: 5,
        };
        assert_eq!(decode(&commit.encode()), Ok(Message::Commit(commit)));
        let column = |name: &str, type_oid| Column {
            name: name.into(),
            type_oid,
        };
        let columns = vec![column("id", 2950), column("", 0)];
        let relation = Relation {
            oid: 7,
            schema: "public".into(),
            name: "o".into(),
            columns,
        };
        assert_eq!(decode(&relation.encode()), Ok(Message::Relation(relation)));
        let mut bytes = b"of another".to_vec();
        insert(
            7,
            [None, Some(&b""[..]), Some(b"ab")].into_iter(),
            &mut bytes,
        );
        let Ok(Message::Insert { relation: 7, new }) = decode(&bytes) else {
            panic!("{bytes:?}")
        };
        assert_eq!(
            new.values().collect::<Vec<_>>(),
            [Value::Null, Value::Text(b""), Value::Text(b"ab")]
        );
    }
}
