//! The transaction that wrote an audit record, which the record names under the key `writer`.
//!
//! A dump can move a record to a server on which that id means something else. The copy has the
//! `xmin` of the copying transaction, and its table has another OID, so the key has both to compare.
//! A failover and `pg_upgrade` keep both.

use std::error::Error;

use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, Json, Type};

use super::detail::with_keys;
use super::migration::SealDetail;
use crate::postgres::xid::{CYCLE, FullXid, Xid};
use crate::postgres::{FromRow, SqlResult};

/// An SQL expression for the key. Every statement that inserts or updates a record whose age matters
/// appends it to the detail.
pub(in crate::state) const WRITER_KEY_SQL: &str = "jsonb_build_object('writer', jsonb_build_object(
    'xid', pg_current_xact_id()::text, 'table', 'outbox_tailer.audit'::regclass::oid::bigint))";

/// Returns the SQL condition that an audit record is not a copy. `named` is a JSON object with the
/// `xid` that wrote the original, and the OID of its `table`: the value of the key, or a [`SealDetail`].
pub(in crate::state) fn is_original_sql(named: &str) -> String {
    with_keys!(SealDetail { xid, table } =>
        "xmin::text::bigint = ({named}->>'{xid}')::bigint % {CYCLE} AND tableoid::bigint = ({named}->>'{table}')::bigint"
    )
}

/// Returns an SQL expression for [`Writer::xid`].
fn stored_xid_sql() -> String {
    let is_original = is_original_sql("detail->'writer'");
    format!("CASE WHEN {is_original} THEN (detail->'writer'->>'xid')::bigint END")
}

/// The evidence that a record has of its last writer. [`crate::state::chronology`] interprets it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Writer {
    pub xmin: Xid,
    /// When the record was inserted, in milliseconds since 1970.
    pub at_ms: i64,
    /// The id that the record names, unless it is a copy.
    pub xid: Option<FullXid>,
    /// Whether the record is known to be a copy. Its `xmin` then shows only which tables were copied first.
    pub is_copy: bool,
}

impl Writer {
    /// Returns the SQL expression for the writer of an audit record, in a query of that table alone.
    pub(in crate::state) fn of_audit_sql() -> String {
        Self::sql("at", &stored_xid_sql(), "false")
    }

    /// Works like [`Self::of_audit_sql`] for the alias `a`, and also recognizes a copy. That reads the slot's
    /// other records, so it suits only a few.
    pub(in crate::state) fn of_milestone_sql() -> String {
        // A record of an earlier release names no table. But one transaction copies records of different
        // times, which otherwise only happens to skips.
        let is_copy = "(a.tableoid::bigint <> (a.detail->'writer'->>'table')::bigint) IS TRUE OR EXISTS (
            SELECT FROM outbox_tailer.audit other
            WHERE other.slot = a.slot AND other.xmin = a.xmin AND other.at <> a.at AND other.action <> 'skip')";
        Self::sql("at", &stored_xid_sql(), is_copy)
    }

    /// Returns the SQL expression for the writer of a row that has only the column `time`.
    pub(in crate::state) fn of_time_sql(time: &str) -> String {
        Self::sql(time, "NULL", "false")
    }

    fn sql(time: &str, xid: &str, is_copy: &str) -> String {
        format!(
            "jsonb_build_array(xmin::text::bigint, floor(extract(epoch FROM {time}) * 1000)::bigint, {xid}, {is_copy})"
        )
    }
}

impl FromSql<'_> for Writer {
    fn from_sql(sql_type: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let Json((xmin, at_ms, xid, is_copy)) = Json::from_sql(sql_type, raw)?;
        let xmin = Xid(xmin);
        Ok(Writer {
            xmin,
            at_ms,
            xid,
            is_copy,
        })
    }

    fn accepts(sql_type: &Type) -> bool {
        *sql_type == Type::JSONB
    }
}

impl FromRow for Writer {
    fn from_row(row: Row) -> SqlResult<Self> {
        row.try_get(0)
    }
}
