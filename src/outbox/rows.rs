//! Reads outbox rows for `recover` and `backfill`, which publish from the tables instead of the
//! WAL.
//!
//! Each value is read in the text format that pgoutput would have sent, and the row passes through
//! the same driver and producer as a streamed event. Its record is therefore identical, the
//! in-flight window bounds memory, and nothing more is sent after a failed delivery.

use std::collections::BTreeSet;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::types::Type;
use tokio_postgres::{Row, Transaction};

use super::order::{EventOrder, order_of};
use super::order_sequence::OrderSequence;
use super::reading::{self, READ_TABLE, Scan, bytes, select_list, text};
use super::records::{Digest, digest_of};
use crate::config::{Config, TableConfig, qualified};
use crate::core::member::MemberType;
use crate::core::outbox_config::Header;
use crate::core::outbox_event::ColumnName;
use crate::core::pgoutput::texts::{display, marked};
use crate::core::pgoutput::{Column, Relation};
use crate::core::topics::TopicPattern;
use crate::core::{Step, quote, record::Unpublishable};
use crate::error::{Cause, Error, Refusal, Result};
use crate::postgres::catalog::{delayed::delayed_sql, members::MemberSql, row_filters::RowFilters};
use crate::postgres::encoding::{AS_STORED_SQL, Utf8Converter};
use crate::postgres::xid::long_age;
use crate::postgres::{self, CouldNot, Query};
use crate::state::rows::standing::{Standing, Standings};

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
    /// The sequence with which [`StoredTable::check_order`] compares the rows.
    pub sequence: Option<OrderSequence>,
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

impl StoredTable {
    /// Looks up the table's configured columns and the standings of its rows. Fails if a column
    /// does not exist.
    pub(crate) async fn read(
        client: &impl Query,
        slot: &str,
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        let mut stored = Self::describe(client, table, oid).await?;
        stored.standings.read_state(client, &[slot], table).await?;
        Ok(stored)
    }

    /// Works like [`StoredTable::describe`], for the table with the configured name, if it exists.
    pub(crate) async fn find(client: &impl Query, table: &TableConfig) -> Result<Option<Self>> {
        let sql = "SELECT to_regclass($1)::oid";
        match client.one(READ_TABLE, sql, &[&qualified(table)]).await? {
            Some(oid) => Self::describe(client, table, oid).await.map(Some),
            None => Ok(None),
        }
    }

    /// Works like [`StoredTable::read`], but reads only the system catalogs, so it works before
    /// schema `outbox_tailer` exists. No event counts as skipped.
    pub(crate) async fn describe(
        client: &impl Query,
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        let sql = "SELECT a.attname::text, a.atttypid,
                          EXISTS (SELECT FROM pg_index i WHERE i.indrelid = a.attrelid AND i.indisunique
                                    AND i.indnkeyatts = 1 AND i.indkey[0] = a.attnum)
                   FROM pg_attribute a WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";
        // The name, the type and the uniqueness of each column, and of each member that SQL computes.
        let mut found: Vec<(String, u32, bool)> = client
            .rows("read the columns of the outbox table", sql, &[&oid])
            .await?;
        let members = MemberSql::read(client, table).await?;
        let computed = table
            .members
            .iter()
            .filter(|member| member.kind != MemberType::Base64);
        found.extend(computed.map(|member| (member.name.clone(), member.kind.type_oid(), false)));
        let template = table
            .key_template()
            .filter(|key| members.computes(key.name()));
        found.extend(
            template
                .iter()
                .map(|key| (key.name().to_owned(), Type::TEXT.oid(), false)),
        );
        let name = table.name();
        let find = |column: &ColumnName| {
            let at = column
                .0
                .iter()
                .find_map(|name| found.iter().position(|(known, ..)| known == name));
            at.ok_or_else(|| {
                Error::usage(
                    table.with_preset_hint(column, format!("table {name} has no column {column}")),
                )
            })
        };
        // The type json has no operators, so its text is compared.
        let comparable = |name: &String| {
            let column = reading::column(name);
            let is_json = found
                .iter()
                .any(|(known, type_oid, _)| known == name && *type_oid == Type::JSON.oid());
            if is_json {
                format!("({column}::text)")
            } else {
                column
            }
        };
        let (id, key) = (find(&table.id)?, find(&table.key)?);
        let mut wanted = BTreeSet::from([id, key]);
        for (column, may_miss) in table.columns() {
            match find(&column) {
                Err(_) if may_miss => {}
                at => _ = wanted.insert(at?),
            }
        }
        // The router derives the members itself. Those that identify an event are also selected.
        let key_subject = table
            .key_schema
            .iter()
            .flat_map(|key| key.subject.columns());
        let key_parts = template
            .iter()
            .flat_map(|key| key.columns())
            .map(String::as_str);
        for name in table.topic.columns().chain(key_subject).chain(key_parts) {
            wanted.insert(find(&ColumnName::new(name))?);
        }
        let order_source = order_of(client, table, oid).await?;
        // A column that is unique across the table is not a per-key counter: every key would have
        // gaps.
        let number = table.order.as_ref().map(find).transpose()?.filter(|&at| {
            let (_, type_oid, is_unique) = found[at];
            !is_unique
                && Type::from_oid(type_oid)
                    .as_ref()
                    .is_some_and(reading::is_integer)
        });
        Ok(StoredTable {
            topic: table.topic.clone(),
            oid,
            from: members.relation(&qualified(table), None),
            members,
            id: comparable(&found[id].0),
            key: comparable(&found[key].0),
            order: match &order_source {
                EventOrder::CommitTimes => vec!["pg_xact_commit_timestamp(r.xmin)".into()],
                order => order.columns().iter().map(comparable).collect(),
            },
            sequence: order_source.sequence().filter(|_| table.has_key()),
            order_source,
            number_header: table.headers.iter().find_map(|header| match header {
                Header::Column(name, column) if find(column).ok()? == number? => Some(name.clone()),
                _ => None,
            }),
            schema: table.schema.clone(),
            table: table.table.clone(),
            columns: wanted
                .iter()
                .map(|&at| Column {
                    name: found[at].0.clone(),
                    type_oid: found[at].1,
                })
                .collect(),
            id_at: wanted.range(..id).count(),
            key_at: wanted.range(..key).count(),
            extra_value: None,
            is_delayed: match &table.delayed {
                None => "false".into(),
                Some(delayed) => delayed_sql(
                    &reading::column(&found[find(&delayed.column)?].0),
                    &delayed.values,
                ),
            },
            standings: Standings::without_state(client, table, oid).await?,
            unconvertible: Vec::new(),
            name,
        })
    }

    /// Restricts the table to the rows that pass the publication's row filters. Other rows are not
    /// this worker's to publish.
    pub(crate) fn with_row_filters(self, filters: &RowFilters) -> Self {
        let condition = filters.condition(self.oid);
        self.restricted_to(&condition)
    }

    /// Selects only the rows that match an SQL condition, which replaces any row filter.
    pub(crate) fn restricted_to(mut self, condition: &str) -> Self {
        let table = [&self.schema, &self.table].map(|name| escape_identifier(name));
        self.from = self.members.relation(&table.join("."), Some(condition));
        self
    }

    /// Returns whether events of this table and of `other` can be routed to the same topic.
    pub(crate) fn may_share_topic(&self, other: &StoredTable) -> bool {
        self.topic.may_overlap(&other.topic)
    }

    /// Reads the rows that match `condition`, grouped by key and in event order.
    pub(crate) async fn scan(&self, snapshot: &Transaction<'_>, condition: &str) -> Result<Scan> {
        Scan::start(snapshot, &self.select_with("", condition)).await
    }

    /// Returns the query of [`StoredTable::scan`], with `more` appended to the select list.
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
        format!(
            "{condition} AND NOT {}",
            self.has_digest(&self.unconvertible)
        )
    }

    /// Returns the SQL condition that row `r` has one of these digests, of which there must be some.
    pub(crate) fn has_digest<'a>(&self, digests: impl IntoIterator<Item = &'a Digest>) -> String {
        let hex = |digest: &Digest| format!("'\\x{:032x}'", u128::from_be_bytes(*digest));
        let digests = Vec::from_iter(digests.into_iter().map(hex)).join(", ");
        format!("({} IN ({digests}))", self.standings.event.digest())
    }

    /// Returns a query for `columns` of the rows that match `condition`, grouped by key and in
    /// event order.
    pub(crate) fn in_order(&self, columns: &str, condition: &str) -> String {
        let StoredTable { from, key, id, .. } = self;
        let order = String::from_iter(self.order.iter().map(|column| format!("{column}, ")));
        // The id makes the order deterministic if two events have the same order value.
        format!("SELECT {columns} FROM {from} WHERE {condition} ORDER BY {key}, {order}{id}")
    }

    /// Returns a checksum of the rows' ids. It is independent of row order and server, so it shows
    /// whether the table holds the same rows as at another time.
    pub(crate) async fn checksum(&self, client: &impl Query) -> Result<String> {
        let sql = format!(
            "SELECT count(*) || '/' || coalesce(sum(hashtextextended(format('%s', {}), 0)), 0) FROM {}",
            self.id, self.from
        );
        client.one(READ_TABLE, &sql, &[]).await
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
        let row_age = long_age("r.xmin");
        let sql = format!(
            "SELECT age FROM (
               SELECT age, sum(rows) OVER older || '/' || sum(ids) OVER older AS sum FROM (
                 SELECT {row_age} AS age, count(*) AS rows, sum(hashtextextended(format('%s', {}), 0)) AS ids
                 FROM {} GROUP BY 1) by_age
               WINDOW older AS (ORDER BY age DESC)) sums
             WHERE sum = $1",
            self.id, self.from
        );
        let age: Option<i64> = transaction.optional(READ_TABLE, &sql, &[&sum]).await?;
        Ok(age.map(|age| format!("{row_age} >= {age}")))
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

    /// Returns the events, among the rows that match `condition`, that cannot be converted to
    /// UTF-8.
    pub(crate) async fn find_unconvertible(
        &self,
        config: &Config,
        encoding: &Utf8Converter,
        condition: &str,
    ) -> Result<Vec<UnconvertibleEvent>> {
        let mut sql = postgres::connect(&config.postgres).await?;
        let mut tables = config.tables.clone();
        tables.retain(|table| table.name() == self.name);
        let snapshot = reading::snapshot_of(&mut sql.client, &tables).await?;
        self.find_unconvertible_in(&snapshot, encoding, condition)
            .await
    }

    /// Works like [`StoredTable::find_unconvertible`] in the caller's transaction, whose settings it
    /// changes until the next rollback.
    pub(crate) async fn find_unconvertible_in(
        &self,
        snapshot: &Transaction<'_>,
        encoding: &Utf8Converter,
        condition: &str,
    ) -> Result<Vec<UnconvertibleEvent>> {
        // The statement is UTF-8, so it has to be parsed while the server still converts what it receives.
        let query = self.select_with(&format!(", {}", self.standings.event.digest()), condition);
        let portal = snapshot.bind(&query, &[]).await.could_not(READ_TABLE)?;
        snapshot.script(READ_TABLE, AS_STORED_SQL).await?;
        postgres::use_walsender_search_path(snapshot, true)
            .await
            .could_not(READ_TABLE)?;
        let mut rows = Scan::fetch(snapshot, &portal, 0).await?;
        let mut events = Vec::new();
        while let Some(row) = rows.next().await? {
            let value = |at| bytes(&row, at).unwrap_or_default();
            for (at, column) in self.columns.iter().enumerate() {
                if !value(at).is_ascii() && encoding.text(value(at)).await?.is_none() {
                    let id = display_name(encoding, value(self.id_at)).await?;
                    events.push(UnconvertibleEvent {
                        is_id_exact: id.as_bytes() == value(self.id_at),
                        id,
                        digest: digest_of(&row, self.columns.len()),
                        key: display_name(encoding, value(self.key_at)).await?,
                        column: column.name.clone(),
                    });
                    break;
                }
            }
        }
        Ok(events)
    }

    /// Works like [`StoredTable::select_with`], but includes the rows that cannot be converted to UTF-8,
    /// with their values in the database's encoding. A boolean column before `more` marks those rows.
    pub(crate) fn select_with_unconvertible(&self, more: &str, condition: &str) -> String {
        if self.unconvertible.is_empty() {
            return self.select_with(&format!(", false{more}"), condition);
        }
        let is_unconvertible = format!("NOT ({})", self.without_unconvertible("true"));
        let value = |column: &Column| {
            let value = reading::column(&column.name);
            format!(
                "CASE WHEN NOT {is_unconvertible} THEN {} WHEN {value} IS DISTINCT FROM NULL
                   THEN convert_to(format('%s', {value}), getdatabaseencoding()) END, ",
                text(&value)
            )
        };
        let columns = self.columns.iter().map(value).collect::<String>();
        self.in_order(&format!("{columns}{is_unconvertible}{more}"), condition)
    }

    /// Excludes an event from later reads of the table.
    pub(crate) fn exclude(&mut self, event: UnconvertibleEvent) {
        self.unconvertible.push(event.digest);
    }
}

/// Returns a stored key or id as the worker shows it, so that `skip` and `parked` name the same event.
async fn display_name(encoding: &Utf8Converter, stored: &[u8]) -> Result<String> {
    Ok(encoding
        .text(stored)
        .await?
        .unwrap_or_else(|| display(&marked(stored)).into_owned()))
}

/// Returns the refusal for an unpublishable event. Its [`Cause`] identifies the event.
pub(crate) fn unpublishable(table: &str, id: &str, key: &str, why: String) -> Error {
    let text = format!(
        "event {} of table {} (key {}) cannot be published: {why}",
        quote::value(id),
        quote::text(table),
        quote::value(key)
    );
    Error::refusal(Refusal::Poison, text).with_cause(Cause::UnpublishableRow {
        table: table.to_owned(),
        event_id: id.to_owned(),
        why,
    })
}

/// Returns the step that lets rows be published, if the reason against that is a NULL key.
pub(crate) fn null_key_remedy(why: &Unpublishable) -> Option<Step> {
    (*why == Unpublishable::NullKey).then(|| {
        Step::new(
            r#"if such events need no order, set null_key = "spread" in [[outbox]], or key = false if no event has a key"#,
        )
    })
}

/// An event that is unpublishable because one of its columns cannot be converted to UTF-8.
pub(crate) struct UnconvertibleEvent {
    pub id: String,
    /// Whether `id` is the text of the column, and not a name for other bytes.
    is_id_exact: bool,
    pub digest: Digest,
    pub key: String,
    column: String,
}

impl UnconvertibleEvent {
    /// Returns why the event is skipped or quarantined, if SQL cannot tell because of its id.
    pub(crate) fn withheld(&self, table: &StoredTable) -> Option<Standing> {
        (table.standings.withheld(&self.id, None)).filter(|_| !self.is_id_exact)
    }

    pub(crate) fn refusal(&self, table: &str) -> Error {
        let why = format!(
            "column {:?} contains bytes that cannot be converted to UTF-8",
            self.column
        );
        unpublishable(table, &self.id, &self.key, why)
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
            sequence: None,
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
        let sql = stored(None).select_with("", "true");
        assert!(
            sql.ends_with(r#"FROM "public"."o" r WHERE true ORDER BY r."k", r."n", r."id""#),
            "{sql}"
        );
    }
}
