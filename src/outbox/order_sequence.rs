//! Compares an inferred order column with the sequence of its default.
//!
//! An application can fill the column itself. Hibernate, for example, gives each process a block of
//! ids from another sequence. A value above the column's own sequence shows that; a lower one proves
//! nothing.

use super::reading;
use crate::core::{Diagnostic, Step, quote};
use crate::error::Result;
use crate::postgres::Query;

const READ: &str = "read the sequence of the order column";

/// A numeric column whose default comes from a sequence that counts up by one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OrderSequence {
    pub column: String,
    pub oid: u32,
    /// The sequence's name, schema-qualified and quoted.
    pub name: String,
}

impl OrderSequence {
    /// Returns the SQL condition that row `r` has a value which the sequence has not issued, or `None`
    /// if the role may not read the sequence.
    pub(crate) async fn is_exceeded_sql(&self, client: &impl Query) -> Result<Option<String>> {
        let may_read = "SELECT (has_sequence_privilege(oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE')) IS TRUE
                        FROM pg_class WHERE oid = $1";
        if client.optional(READ, may_read, &[&self.oid]).await? != Some(true) {
            return Ok(None);
        }
        // Until the first call after a restart, `last_value` is the next value.
        let issued = format!(
            "SELECT last_value::numeric - (NOT is_called)::integer AS issued FROM {}",
            self.name
        );
        let sql = format!("SELECT issued::text FROM ({issued}) s");
        let so_far: String = client.one(READ, &sql, &[]).await?;
        // The constant lets the planner choose an index. The subquery runs after the snapshot of its
        // statement was taken, so a concurrent insert cannot match at any isolation level.
        let column = reading::column(&self.column);
        Ok(Some(format!(
            "({column} > {so_far} AND {column} > ({issued}))"
        )))
    }

    /// Describes the finding that a row exceeds the sequence.
    pub(crate) fn exceeded(&self) -> String {
        format!(
            "column {} has a value above its sequence {}, so it might not order the events of each key (the application might assign it, or the sequence was reset or not copied)",
            self.column, self.name
        )
    }

    /// Returns the advice for a column that exceeds its sequence, which follows that to set `order`.
    pub(crate) fn caution(&self) -> Step {
        Step::new(format!(
            "name column {} there only if it increases with each event of a key, which ids that are taken in blocks do not; without such a column, see docs/recovery.md#the-application-assigns-the-ids",
            self.column
        ))
    }

    /// Says that the role may not read the sequence.
    pub(crate) fn unreadable(&self, table: &str) -> Diagnostic {
        Diagnostic::new(format!(
            "column {} is trusted to order the events of table {table}",
            self.column
        ))
        .with_detail(format!(
            "without SELECT on sequence {} and USAGE on its schema, this role cannot notice that the application assigns the values",
            quote::text(&self.name)
        ))
    }
}
