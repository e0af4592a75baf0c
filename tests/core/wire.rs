//! Helpers that encode the pgoutput messages of a server with two tables.

use outbox_tailer::core::Lsn;
use outbox_tailer::core::pgoutput::{Begin, Column, Commit, Relation, encode};

pub const OUTBOX_OID: u32 = 100;
pub const OTHER_OID: u32 = 200;

pub fn begin(commit_lsn: u64) -> Vec<u8> {
    Begin {
        commit_lsn: Lsn::from(commit_lsn),
        commit_time_micros: 0,
        xid: 7,
    }
    .encode()
}

pub fn commit(commit_lsn: u64, end_lsn: u64) -> Vec<u8> {
    let commit_lsn = Lsn::from(commit_lsn);
    let end_lsn = Lsn::from(end_lsn);
    Commit {
        commit_lsn,
        end_lsn,
        commit_time_micros: 0,
    }
    .encode()
}

/// Encodes a Relation message whose columns all have type `text`.
pub fn relation(oid: u32, name: &str, columns: &[&str]) -> Vec<u8> {
    let columns = columns
        .iter()
        .map(|name| Column {
            name: (*name).into(),
            type_oid: 25,
        })
        .collect();
    Relation {
        oid,
        schema: "public".into(),
        name: name.into(),
        columns,
    }
    .encode()
}

/// Encodes an Insert message. A value of `None` is SQL NULL.
pub fn insert(oid: u32, values: &[Option<&str>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode::insert(
        oid,
        values.iter().map(|value| value.map(str::as_bytes)),
        &mut bytes,
    );
    bytes
}
