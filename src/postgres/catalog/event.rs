//! The SQL expressions that tell one stored event from another.
//!
//! An id alone does not: ids repeat across keys and topics, and after a sequence was restarted.

use postgres_protocol::escape::escape_literal;

use super::members::MemberSql;
use crate::config::TableConfig;
use crate::core::{member::MemberType, outbox_event::ColumnName};
use crate::error::{Error, Result};
use crate::postgres::Query;

/// Expressions on the alias `r`, which can be the outbox table or one of its partitions.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventSql {
    /// The OID of the outbox table.
    pub table: u32,
    pub id: String,
    pub id_name: String,
    pub id_type: String,
    /// Whether an index keeps two stored rows from having the same id.
    pub is_id_unique: bool,
    pub key: String,
    pub key_name: String,
    /// The names of the columns and members that make up the key.
    pub key_parts: Vec<String>,
    /// The key and the columns that choose the topic, as one text.
    route: String,
    pub payload: String,
    pub is_payload_member: bool,
}

/// Returns SQL for the output of a value's type, as pgoutput sends it. NULL becomes empty.
pub(crate) fn output(value: &str) -> String {
    format!("(format('%s', {value}) COLLATE \"default\")")
}

/// Returns the SQL condition that the server has counted updates in a table or its partitions.
pub(crate) fn has_updates(oid: &str) -> String {
    // `pg_partition_tree` would lock the partitions.
    format!(
        "EXISTS (WITH RECURSIVE tree (member) AS (
                   SELECT ({oid})::oid UNION ALL SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = member)
                 SELECT FROM tree WHERE pg_stat_get_tuples_updated(member) > 0)"
    )
}

impl EventSql {
    /// Fails if the table has no id column. Any other missing column counts as NULL.
    pub(crate) async fn read(client: &impl Query, table: &TableConfig, oid: u32) -> Result<Self> {
        let members = MemberSql::read(client, table).await?;
        let sql = "SELECT attname::text, format_type(atttypid, atttypmod),
                          EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND indisunique AND indisvalid
                                    AND indpred IS NULL AND indnkeyatts = 1 AND indkey[0] = attnum)
                   FROM pg_attribute WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped";
        let mut columns: Vec<(String, String, bool)> = client
            .rows("read the columns of the outbox table", sql, &[&oid])
            .await?;
        let computed_key = table.key.0.iter().filter(|name| members.computes(name));
        columns.extend(computed_key.map(|name| (name.clone(), "text".to_owned(), false)));
        let column = |names: &ColumnName| {
            names
                .0
                .iter()
                .find_map(|name| columns.iter().find(|column| column.0 == *name))
                .cloned()
        };
        let find = |names: &ColumnName| {
            let Some(member) = table.member(names) else {
                return column(names);
            };
            let kind = match member.kind {
                MemberType::Base64 => return column(member.column.as_ref()?),
                MemberType::Bigint => "bigint",
                MemberType::Text | MemberType::Json => "text",
            };
            Some((member.name.clone(), kind.to_owned(), false))
        };
        let value = |names: &ColumnName| {
            find(names).map_or("NULL::text".to_owned(), |(name, ..)| members.value(&name))
        };
        let (id_name, id_type, is_id_unique) = find(&table.id).ok_or_else(|| {
            let (name, id) = (table.name(), &table.id);
            let missing = format!("table {name} does not exist, or has no column {id}");
            Error::usage(table.with_preset_hint(id, missing))
        })?;
        let topic = table.topic.columns().map(ColumnName::new);
        let route = [table.key.clone()].into_iter().chain(topic);
        let route = route.map(|names| format!("format('%L,', {}) COLLATE \"C\"", value(&names)));
        let key_name = find(&table.key).unwrap_or_default().0;
        let key_parts = match table.key_template() {
            Some(template) if members.computes(&key_name) => template.columns().to_vec(),
            _ => vec![key_name.clone()],
        };
        Ok(EventSql {
            table: oid,
            id: value(&table.id),
            id_name,
            id_type,
            is_id_unique,
            key: value(&table.key),
            key_name,
            key_parts,
            route: Vec::from_iter(route).join(" || "),
            payload: value(&table.payload),
            is_payload_member: table.member(&table.payload).is_some(),
        })
    }

    /// Returns the condition that [`crate::core::fork::is_random_id`] tests. Such an id never names another event.
    pub(crate) fn has_random_id(&self) -> String {
        let pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-[47][0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$";
        // The pattern costs more than the rest of a digest, so it is avoided where the type allows.
        match &*self.id_type {
            "smallint" | "integer" | "bigint" => "false".to_owned(),
            "uuid" => {
                let version = format!("get_byte(uuid_send({}), 6) >> 4", self.id);
                let variant = format!("get_byte(uuid_send({}), 8) >> 6", self.id);
                format!("(({version} IN (4, 7) AND {variant} = 2) IS TRUE)")
            }
            _ => format!("{} ~* {}", output(&self.id), escape_literal(pattern)),
        }
    }

    /// Returns the text that, together with the id, identifies an event. Only an id that can repeat needs the payload.
    pub(crate) fn content(&self) -> String {
        format!(
            "({} || CASE WHEN {} THEN '' ELSE format('%L', {}) COLLATE \"C\" END)",
            self.route,
            self.has_random_id(),
            self.payload
        )
    }

    /// Returns a hash of the table, the id and the content, as a `bytea` of 128 bits.
    pub(crate) fn digest(&self) -> String {
        format!(
            "substr(sha256(convert_to(format('{}%L,', {}) COLLATE \"C\" || {}, getdatabaseencoding())), 1, 16)",
            self.table,
            self.id,
            self.content()
        )
    }
}
