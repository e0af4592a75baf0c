//! The three sets of privileges on schema `outbox_tailer`, and which of them a role lacks.

use std::collections::BTreeMap;

use crate::core::quote::{self, Command};
use crate::core::{Step, step::Role};
use crate::error::{Error, Result};
use crate::postgres::Query;
use Condition::{Always, SeesKeys, Streams, Verifies};
use PrivilegeSet::{Owner, Reader, Worker};

/// Each set includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PrivilegeSet {
    /// Changes nothing, and sees no payload.
    Reader,
    /// Publishes, skips, verifies and prunes.
    Worker,
    /// Creates and removes streams.
    Owner,
}

/// Keeps a role from the payloads, the keys and the positions that it does not use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Always,
    /// The role reads outbox rows, or lists events for an operator.
    SeesKeys,
    /// It runs verification passes, or changes their list.
    Verifies,
    /// It moves a position.
    Streams,
}

/// Privileges on tables of the schema, or on some of their columns.
pub(crate) struct Grant {
    privileges: &'static [&'static str],
    columns: Option<&'static str>,
    tables: &'static [&'static str],
}

const fn on(privileges: &'static [&'static str], tables: &'static [&'static str]) -> Grant {
    Grant {
        privileges,
        columns: None,
        tables,
    }
}

const fn on_columns(
    privileges: &'static [&'static str],
    columns: &'static str,
    tables: &'static [&'static str],
) -> Grant {
    Grant {
        columns: Some(columns),
        ..on(privileges, tables)
    }
}

const SELECT: &[&str] = &["SELECT"];
const WRITE: &[&str] = &["INSERT", "UPDATE", "DELETE"];
const ALL: &[&str] = &["SELECT", "INSERT", "UPDATE", "DELETE"];

/// The columns of `set_aside` but the payload's. The two system columns show whether a row is a copy.
const WITHOUT_PAYLOAD: &str = "id, slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, has_copy, wanted, \
    set_aside_at, dated_xid, dated_exactly, written_by, written_to, xmin, tableoid";

#[rustfmt::skip]
const SETS: &[(PrivilegeSet, Condition, Grant)] = &[
    (Reader, Always, on(SELECT, &[
        "audit", "backfill", "blocked_event", "catalog_writer", "delete_count", "destination_start", "expired_events", "incomparable",
        "key_schema", "lost_topic", "mapping", "ownership", "position", "pruned_rows", "pruning", "published_row", "row_ages",
        "schema_version", "sending_row", "skip", "topic_offset", "verification", "watermark"])),
    (Reader, Always, on_columns(SELECT, "slot, table_oid", &["not_streamed", "released_row"])),
    (Reader, Always, on_columns(SELECT, "slot, table_oid, id_hash, key_hash, verdict", &["unverified"])),
    (Reader, SeesKeys, on(SELECT, &["not_streamed", "released_row"])),
    (Reader, SeesKeys, on_columns(SELECT, WITHOUT_PAYLOAD, &["set_aside"])),

    (Worker, Always, on(&["INSERT"], &["audit"])),
    (Worker, Always, on(&["INSERT", "UPDATE"], &["backfill", "skip"])),
    (Worker, Always, on(WRITE, &["key_schema", "lost_topic", "pruned_rows", "topic_offset"])),
    (Worker, SeesKeys, on(&["DELETE"], &["not_streamed"])),
    (Worker, SeesKeys, on(&["INSERT", "DELETE"], &["released_row"])),
    (Worker, SeesKeys, on_columns(&["UPDATE"], "wanted, dated_xid, dated_exactly, written_by, written_to", &["set_aside"])),
    (Worker, Verifies, on(ALL, &["unverified"])),
    (Worker, Verifies, on(&["INSERT", "UPDATE"], &["verification"])),
    (Worker, Verifies, on(&["INSERT", "DELETE"], &["incomparable"])),
    (Worker, Streams, on(&["UPDATE"], &["ownership", "position"])),
    (Worker, Streams, on(ALL, &["set_aside"])),
    (Worker, Streams, on(WRITE, &[
        "blocked_event", "catalog_writer", "delete_count", "destination_start", "expired_events", "mapping", "pruning", "row_ages",
        "watermark"])),

    (Owner, Always, on(&["INSERT", "DELETE"], &["ownership", "position", "published_row", "sending_row"])),
    (Owner, Always, on(&["INSERT", "UPDATE"], &["not_streamed"])),
    (Owner, Always, on(&["DELETE"], &["verification"])),
    // `SELECT ... FOR KEY SHARE` also requires UPDATE (PostgreSQL manual, "SELECT").
    (Owner, Always, on(&["UPDATE"], &["schema_version"])),
];

/// What a recovery needs in order to record events that stay unpublished. The worker's set lacks it.
pub(super) const RECORD_NOT_STREAMED: Grant = on(WRITE, &["not_streamed"]);
/// What a backfill needs in order to publish dead letters. Only a role that streams has it.
pub(super) const DELETE_DEAD_LETTERS: Grant = on(&["DELETE"], &["set_aside"]);

impl PrivilegeSet {
    /// Returns the set's privileges whose condition `applies`.
    pub(crate) fn grants(self, applies: impl Fn(Condition) -> bool) -> Vec<&'static Grant> {
        let needed = SETS
            .iter()
            .filter(|(set, condition, _)| *set <= self && applies(*condition));
        needed.map(|(.., grant)| grant).collect()
    }
}

/// Lists what role `$1` lacks, given tables (`$2`), a privilege on each (`$3`), and its columns (`$4`). Without
/// the schema it lacks everything. It cannot lack what only an upgrade of the schema would add.
const LACKED_SQL: &str = "
WITH own (role, schema) AS (SELECT coalesce($1::text::name, current_user), to_regnamespace('outbox_tailer')),
lacked AS (
  SELECT name, string_agg(privilege || coalesce(' (' || columns || ')', ''), ', ' ORDER BY place) AS privileges
  FROM own CROSS JOIN unnest($2::text[], $3::text[], $4::text[]) WITH ORDINALITY needed (name, privilege, columns, place)
  LEFT JOIN pg_class c ON c.relnamespace = schema AND c.relname = name::name
  WHERE CASE WHEN c.oid IS NULL THEN schema IS NULL
             WHEN columns IS NULL THEN NOT has_table_privilege(role, c.oid, privilege)
             ELSE EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname::text = ANY (string_to_array(columns, ', '))
                            AND NOT has_column_privilege(role, c.oid, attnum, privilege)) END
  GROUP BY name)
SELECT 'USAGE ON SCHEMA outbox_tailer' FROM own WHERE schema IS NULL OR NOT has_schema_privilege(role, schema::oid, 'USAGE')
UNION ALL (
  SELECT privileges || ' ON ' || string_agg('outbox_tailer.' || name, ', ' ORDER BY name) FROM lacked GROUP BY privileges ORDER BY min(name))";

/// Returns those of the privileges that a role lacks, in GRANT syntax. `role` is `None` for the current one.
pub(crate) async fn lacked(
    client: &impl Query,
    role: Option<&str>,
    grants: &[&Grant],
) -> Result<Vec<String>> {
    let mut needed = BTreeMap::new();
    for grant in grants {
        for table in grant.tables {
            for privilege in grant.privileges {
                let order = ALL.iter().position(|it| it == privilege);
                let columns = needed.entry((*table, order, *privilege));
                // A privilege on the table includes that on its columns.
                let columns = columns.or_insert(grant.columns);
                *columns = columns.and(grant.columns);
            }
        }
    }
    let needed = needed.into_iter();
    let (tables, privileges, columns): (Vec<_>, Vec<_>, Vec<_>) = needed
        .map(|((table, _, privilege), columns)| (table, privilege, columns))
        .collect();
    let what = "read the role's privileges";
    client
        .rows(what, LACKED_SQL, &[&role, &tables, &privileges, &columns])
        .await
}

/// Fails with a usage error that has the missing statements, unless the current role has the privileges.
/// `purpose` is what it cannot do without them.
pub(super) async fn require(client: &impl Query, grants: &[&Grant], purpose: &str) -> Result<()> {
    let lacked = lacked(client, None, grants).await?;
    if lacked.is_empty() {
        return Ok(());
    }
    let sql = "SELECT current_user::text";
    let role: String = client.one("read the current role", sql, &[]).await?;
    let role = quote::quoted_identifier(&role);
    let statements = lacked.iter().map(|it| format!("GRANT {it} TO {role};"));
    let statements = Command::sql(&Vec::from_iter(statements).join(" "));
    Err(
        Error::usage(format!("role {role} lacks the privileges to {purpose}"))
            .with_step(Step::with("as the owner, run", statements).by(Role::TableOwner)),
    )
}

/// Fails unless the role may stream. A session needs most of these privileges only after it has taken over the
/// position row, which a worker that cannot stream must not do.
pub(crate) async fn require_to_stream(client: &impl Query) -> Result<()> {
    let grants = Worker.grants(|condition| matches!(condition, Always | Streams));
    require(client, &grants, "run a worker").await
}

/// Fails unless the role may store the results of verification passes.
pub(crate) async fn require_to_verify(client: &impl Query) -> Result<()> {
    let grants = Worker.grants(|condition| condition == Verifies);
    require(client, &grants, "record the results of verification").await
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn an_owner_may_read_every_table_of_the_schema() {
        let schema = crate::state::schema::files::creation_sql();
        let created = schema.lines().filter_map(|line| {
            let (_, name) = line.strip_prefix("CREATE TABLE ")?.split_once('.')?;
            name.strip_suffix(" (")
        });
        let readable = Owner
            .grants(|_| true)
            .into_iter()
            .filter(|grant| grant.columns.is_none() && grant.privileges.contains(&"SELECT"));
        assert_eq!(
            BTreeSet::from_iter(readable.flat_map(|grant| grant.tables).copied()),
            BTreeSet::from_iter(created)
        );
    }
}
