//! Reads outbox rows for `recover` and `backfill`, which publish from the tables instead of the
//! WAL.
//!
//! Each value is read in the text format that pgoutput would have sent, and the row passes through
//! the same driver and producer as a streamed event. Its record is therefore identical, the
//! in-flight window bounds memory, and nothing more is sent after a failed delivery.

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::types::Type;
use tokio_postgres::{GenericClient, Row, Transaction};

use crate::config::{TableConfig, qualified};
use crate::core::event::Header;
use crate::core::member::MemberType;
use crate::core::outbox::ColumnName;
use crate::core::pgoutput::{Column, Relation};
use crate::core::topics::TopicPattern;
use crate::error::{Error, Result};
use crate::outbox::digest::Digest;
use crate::outbox::order::{EventOrder, order_of};
use crate::outbox::reading::{READ_TABLE, Scan, bytes, select_list, unreadable};
use crate::postgres::catalog::delayed::delayed_sql;
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::{Query, sql_error};
use crate::state::standing::Standings;

/// An outbox table whose rows are read with SQL, with the SQL fragments for doing so.
pub(crate) struct StoredTable {
    /// The table's name, as it is configured and shown in messages.
    pub name: String,
    pub topic: TopicPattern,
    pub oid: u32,
    /// The FROM item for queries, which gives the table the alias `r` and a column for each member.
    pub from: String,
    pub members: MemberSql,
    pub id: String,
    pub key: String,
    /// The SQL expressions that order the events of a key; see [`StoredTable::check_order`].
    pub order: Vec<String>,
    pub order_source: EventOrder,
    /// The record header that carries an event's number, if each key's events are numbered
    /// consecutively.
    pub number_header: Option<String>,
    pub schema: String,
    pub table: String,
    pub columns: Vec<Column>,
    pub id_at: usize,
    pub key_at: usize,
    /// A constant value that is appended to every row as an unnamed column, such as the id of a
    /// backfill run.
    pub extra_value: Option<String>,
    pub standings: Standings,
    /// The SQL condition, never NULL, for a row that is meant for later.
    pub is_delayed: String,
    /// The events that the server cannot convert to UTF-8.
    pub unconvertible: Vec<Digest>,
}

/// A column of the table, or a member that SQL computes.
struct StoredColumn {
    column: Column,
    is_unique: bool,
}

/// The type OIDs of int8, int2 and int4 (`pg_type.dat`).
const INTEGERS: [u32; 3] = [20, 21, 23];

impl StoredTable {
    /// Looks up the table's configured columns and the standings of its rows. Fails if a column
    /// does not exist.
    pub(crate) async fn read(
        client: &impl GenericClient,
        slot: &str,
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        let mut stored = Self::describe(client, table, oid).await?;
        stored.standings.read_state(client, &[slot], table).await?;
        Ok(stored)
    }

    /// Works like [`StoredTable::describe`], for the table with the configured name, if it exists.
    pub(crate) async fn find(
        client: &impl GenericClient,
        table: &TableConfig,
    ) -> Result<Option<Self>> {
        let sql = "SELECT to_regclass($1)::oid";
        match client.one(READ_TABLE, sql, &[&qualified(table)]).await? {
            Some(oid) => Self::describe(client, table, oid).await.map(Some),
            None => Ok(None),
        }
    }

    /// Works like [`StoredTable::read`], but reads only the system catalogs, so it works before
    /// schema `outbox_tailer` exists. No event counts as skipped.
    pub(crate) async fn describe(
        client: &impl GenericClient,
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        let sql = "SELECT a.attname::text, a.atttypid,
                          EXISTS (SELECT FROM pg_index i WHERE i.indrelid = a.attrelid AND i.indisunique
                                    AND i.indnkeyatts = 1 AND i.indkey[0] = a.attnum)
                   FROM pg_attribute a WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";
        let found = client
            .query(sql, &[&oid])
            .await
            .map_err(|e| sql_error("could not read the columns of the outbox table", e))?;
        let members = MemberSql::read(client, table).await?;
        let found = found.iter().map(|row| StoredColumn {
            column: Column {
                name: row.get(0),
                type_oid: row.get(1),
            },
            is_unique: row.get(2),
        });
        let computed = table
            .members
            .iter()
            .filter(|m| m.kind != MemberType::Base64);
        let computed = computed.map(|member| StoredColumn {
            column: Column {
                name: member.name.clone(),
                type_oid: member.kind.type_oid(),
            },
            is_unique: false,
        });
        let found = Vec::from_iter(found.chain(computed));
        let name = table.name();
        let find = |column: &ColumnName| {
            let place = |name: &String| found.iter().position(|found| found.column.name == *name);
            let at = column.0.iter().find_map(place);
            at.ok_or_else(|| {
                Error::usage(
                    table.with_preset_hint(column, format!("table {name} has no column {column}")),
                )
            })
        };
        let quoted = |at: usize| format!("r.{}", escape_identifier(&found[at].column.name));
        // The type json has no operators, so its text is compared.
        let comparable = |name: &str| {
            let column = format!("r.{}", escape_identifier(name));
            let mut found = found.iter().map(|found| &found.column);
            if found.any(|found| found.name == name && found.type_oid == Type::JSON.oid()) {
                format!("({column}::text)")
            } else {
                column
            }
        };
        let id = find(&table.id)?;
        let key = find(&table.key)?;
        // The router derives the members itself. Those that identify an event are also selected.
        let key_subject = table
            .key_schema
            .iter()
            .flat_map(|key| key.subject.columns());
        let routing = table
            .topic
            .columns()
            .chain(key_subject)
            .map(ColumnName::new);
        let identifying = [table.id.clone(), table.key.clone()]
            .into_iter()
            .chain(routing);
        let mut wanted = table
            .columns()
            .chain(identifying.map(|column| (column, false)))
            .map(|(column, may_miss)| (find(&column), may_miss))
            .filter(|(found, may_miss)| found.is_ok() || !may_miss)
            .map(|(found, _)| found)
            .collect::<Result<Vec<usize>>>()?;
        wanted.sort_unstable();
        wanted.dedup();
        let known_by = order_of(client, table, oid).await?;
        let order = match &known_by {
            EventOrder::CommitTimes => vec!["pg_xact_commit_timestamp(r.xmin)".to_owned()],
            known_by => known_by
                .columns()
                .iter()
                .map(|name| comparable(name))
                .collect(),
        };
        // A column that is unique across the table is not a per-key counter: every key would have
        // gaps.
        let counts =
            |at: usize| INTEGERS.contains(&found[at].column.type_oid) && !found[at].is_unique;
        let number = table
            .order
            .as_ref()
            .map(find)
            .transpose()?
            .filter(|at| counts(*at));
        let number_header = number.and_then(|at| {
            let header = table.headers.iter().find(|header| {
                let column = if let Header::Column(_, column) = header {
                    Some(column)
                } else {
                    None
                };
                column.is_some_and(|column| find(column).is_ok_and(|found| found == at))
            });
            header.map(|header| header.name().to_owned())
        });
        let at = |column| {
            wanted
                .iter()
                .position(|at| *at == column)
                .unwrap_or_default()
        };
        let is_delayed = match &table.delayed {
            None => "false".to_owned(),
            Some(delayed) => delayed_sql(&quoted(find(&delayed.column)?), &delayed.values),
        };
        let id_at = at(id);
        let key_at = at(key);
        let column = |at: &usize| found[*at].column.clone();
        Ok(StoredTable {
            topic: table.topic.clone(),
            standings: Standings::without_state(client, table, oid).await?,
            unconvertible: Vec::new(),
            is_delayed,
            oid,
            from: members.relation(&qualified(table), None),
            members,
            id: comparable(&found[id].column.name),
            key: comparable(&found[key].column.name),
            order,
            order_source: known_by,
            number_header,
            schema: table.schema.clone(),
            table: table.table.clone(),
            columns: wanted.iter().map(column).collect(),
            id_at,
            key_at,
            extra_value: None,
            name,
        })
    }

    /// Restricts the table to the rows that pass the publication's row filters. Other rows are not
    /// this worker's to publish.
    pub(crate) fn with_row_filters(mut self, filters: &RowFilters) -> Self {
        let table = [&self.schema, &self.table].map(|name| escape_identifier(name));
        let condition = filters.condition(self.oid);
        self.from = self.members.relation(&table.join("."), Some(&condition));
        self
    }

    /// Returns whether events of this table and of `other` can be routed to the same topic.
    pub(crate) fn may_share_topic(&self, other: &StoredTable) -> bool {
        self.topic.may_overlap(&other.topic)
    }

    /// Treats each event's id as its key, for events that have no order. The ids then track the
    /// progress of a scan.
    #[must_use]
    pub(crate) fn keyless(self) -> Self {
        StoredTable {
            key: self.id.clone(),
            key_at: self.id_at,
            ..self
        }
    }

    /// Appends `value` to every row, as an unnamed column.
    pub(crate) fn set_extra_value(&mut self, value: String) {
        self.extra_value = Some(value);
    }

    /// Returns a query for the rows that match `condition`, grouped by key and in event order.
    pub(crate) fn select(&self, condition: &str) -> String {
        self.select_with("", condition)
    }

    /// Reads the rows of [`StoredTable::select`].
    pub(crate) async fn scan(&self, snapshot: &Transaction<'_>, condition: &str) -> Result<Scan> {
        Scan::start(snapshot, &self.select(condition)).await
    }

    /// Works like [`StoredTable::select`], and appends `more` to the select list.
    pub(crate) fn select_with(&self, more: &str, condition: &str) -> String {
        let columns = self.select_list() + more;
        self.in_order(&columns, &self.without_unconvertible(condition))
    }

    /// Returns the select list that [`StoredTable::values`] reads.
    pub(crate) fn select_list(&self) -> String {
        select_list(self.columns.iter().map(|column| &*column.name))
    }

    /// Extends `condition` so that it excludes the rows that the server cannot convert to UTF-8.
    pub(crate) fn without_unconvertible(&self, condition: &str) -> String {
        if self.unconvertible.is_empty() {
            return condition.to_owned();
        }
        let hex = |digest: &Digest| format!("'\\x{:032x}'", u128::from_be_bytes(*digest));
        let digests = Vec::from_iter(self.unconvertible.iter().map(hex)).join(", ");
        let digest = self.standings.event.digest();
        format!("{condition} AND {digest} NOT IN ({digests})")
    }

    /// Returns a query for `columns` of the rows that match `condition`, grouped by key and in
    /// event order.
    pub(crate) fn in_order(&self, columns: &str, condition: &str) -> String {
        // The id makes the order deterministic if two events have the same order value.
        let order: Vec<&str> = [&self.key]
            .into_iter()
            .chain(&self.order)
            .chain([&self.id])
            .map(String::as_str)
            .collect();
        format!(
            "SELECT {columns} FROM {} WHERE {condition} ORDER BY {}",
            self.from,
            order.join(", ")
        )
    }

    /// Returns a checksum of the rows' ids. It is independent of row order and server, so it shows
    /// whether the table holds the same rows as at another time.
    pub(crate) async fn checksum(&self, client: &impl GenericClient) -> Result<String> {
        let sql = format!(
            "SELECT count(*) || '/' || coalesce(sum(hashtextextended(format('%s', {}), 0)), 0) FROM {}",
            self.id, self.from
        );
        Ok(client
            .query_one(&sql, &[])
            .await
            .map_err(unreadable)?
            .get(0))
    }

    /// Returns a SQL condition, valid in this transaction, for the rows that an earlier checksum
    /// covered; all other rows were written later. Returns `None` if some covered rows were
    /// deleted, or were updated after newer rows were written.
    pub(crate) async fn checksum_condition(
        &self,
        transaction: &Transaction<'_>,
        sum: &str,
    ) -> Result<Option<String>> {
        if sum == "0/0" {
            return Ok(Some("false".to_owned()));
        }
        // Rows are grouped by transaction age. Restored rows are also older than newly written
        // ones.
        let sql = format!(
            "SELECT age FROM (
               SELECT age, sum(rows) OVER older || '/' || sum(ids) OVER older AS sum FROM (
                 SELECT age(r.xmin), count(*) AS rows, sum(hashtextextended(format('%s', {}), 0)) AS ids
                 FROM {} GROUP BY 1) by_age
               WINDOW older AS (ORDER BY age DESC)) sums
             WHERE sum = $1",
            self.id, self.from
        );
        let found = transaction
            .query_opt(&sql, &[&sum])
            .await
            .map_err(unreadable)?;
        Ok(found.map(|row| format!("age(r.xmin) >= {}", row.get::<_, i32>(0))))
    }

    pub(crate) fn id_of<'a>(&self, row: &'a Row) -> Option<&'a [u8]> {
        bytes(row, self.id_at)
    }

    pub(crate) fn key_of<'a>(&self, row: &'a Row) -> Option<&'a [u8]> {
        bytes(row, self.key_at)
    }

    /// Returns the pgoutput Relation message that the server would send before the table's first
    /// row.
    pub(crate) fn relation(&self) -> Relation {
        let mut columns = self.columns.clone();
        columns.extend(self.extra_value.iter().map(|_| Column {
            name: String::new(),
            type_oid: 0,
        }));
        Relation {
            oid: self.oid,
            schema: self.schema.clone(),
            name: self.table.clone(),
            columns,
        }
    }

    /// Returns the values of a row, in the column order of [`StoredTable::relation`].
    pub(crate) fn values<'a>(&'a self, row: &'a Row) -> Vec<Option<&'a [u8]>> {
        let columns = (0..self.columns.len()).map(|at| bytes(row, at));
        columns
            .chain(self.extra_value.iter().map(|mark| Some(mark.as_bytes())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(mark: Option<&str>) -> StoredTable {
        StoredTable {
            name: "public.o".into(),
            oid: 7,
            from: "\"public\".\"o\" r".into(),
            members: MemberSql::default(),
            id: "r.\"id\"".into(),
            key: "r.\"k\"".into(),
            order: vec!["r.\"n\"".into()],
            order_source: EventOrder::Column("n".into()),
            number_header: None,
            schema: "public".into(),
            table: "o".into(),
            columns: vec![
                Column {
                    name: "id".into(),
                    type_oid: 2950,
                },
                Column {
                    name: "k".into(),
                    type_oid: 20,
                },
            ],
            id_at: 0,
            key_at: 1,
            extra_value: mark.map(str::to_owned),
            topic: TopicPattern::constant("t"),
            is_delayed: String::new(),
            standings: Standings::default(),
            unconvertible: Vec::new(),
        }
    }

    #[test]
    fn the_relation_matches_what_pgoutput_would_send() {
        let relation = stored(Some("5")).relation();
        assert_eq!(
            (relation.oid, &*relation.schema, &*relation.name),
            (7, "public", "o")
        );
        let columns: Vec<_> = relation
            .columns
            .iter()
            .map(|c| (&*c.name, c.type_oid))
            .collect();
        assert_eq!(columns, [("id", 2950), ("k", 20), ("", 0)]);
    }

    #[test]
    fn rows_are_sorted_by_key_then_order_column_then_id() {
        let sql = stored(None).select("true");
        assert!(
            sql.ends_with(r#"FROM "public"."o" r WHERE true ORDER BY r."k", r."n", r."id""#),
            "{sql}"
        );
    }
}
