//! Schema `outbox_tailer` as a whole: its shape, its version, and the rows that a slot has in it.

pub(crate) mod files;

use postgres_protocol::escape::escape_literal;

use crate::core::Step;
use crate::core::{Diagnostic, quote::Command};
use crate::error::{Cause, Error, Refusal, Result};
use crate::postgres::Query;

/// The version that this program needs.
pub(crate) const VERSION: i32 = files::NEWEST;

/// The key of the advisory lock that serializes setup commands.
pub(super) const SETUP_KEY: &str = "hashtextextended('outbox-tailer init', 0)";

const READ_CATALOGS: &str = "read the system catalogs";

/// Which version the schema has. All other code assumes [`Shape::Current`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    Missing,
    Earlier,
    Current,
}

impl Shape {
    /// Fails with a refusal if the schema is newer than this program.
    pub(crate) async fn read(client: &impl Query) -> Result<Self> {
        if !exists(client).await? {
            return Ok(Self::Missing);
        }
        match version(client).await? {
            VERSION => Ok(Self::Current),
            ..VERSION => Ok(Self::Earlier),
            found => {
                let what = format!(
                    "schema outbox_tailer has version {found}, but this program supports only up to version {VERSION}"
                );
                Err(Error::refusal(Refusal::Schema, what).with_hint("upgrade outbox-tailer"))
            }
        }
    }

    /// Fails with a usage error unless the shape is the current one.
    pub(crate) fn require_current(self) -> Result<()> {
        match self {
            Self::Current => Ok(()),
            Self::Earlier => Err(Error::usage(
                Diagnostic::new("schema outbox_tailer is that of an earlier release")
                    .with_detail("a worker of this release waits until it is upgraded, and then starts by itself")
                    .run(Command::tailer("init")),
            )
            .with_cause(Cause::EarlierSchema)),
            Self::Missing => Err(needs_init("schema outbox_tailer is not set up")
                .with_step(Step::with(
                    "to migrate from a poller, instead run",
                    Command::tailer("cutover"),
                ))
                .with_hint("if it was set up already, check that the connection string names the right database")),
        }
    }
}

/// Returns whether the schema exists. Any role may ask.
pub(crate) async fn exists(client: &impl Query) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
               WHERE nspname = 'outbox_tailer' AND relname = 'schema_version')";
    client.one(READ_CATALOGS, sql, &[]).await
}

/// Returns the version of the schema, which must exist.
pub(crate) async fn version(client: &impl Query) -> Result<i32> {
    let sql = "SELECT coalesce(max(version), 0) FROM outbox_tailer.schema_version";
    let what = "read outbox_tailer.schema_version";
    client.one(what, sql, &[]).await
}

/// Returns the quoted name of the role that owns the position table.
pub(crate) async fn owner(client: &impl Query) -> Result<String> {
    let sql = "SELECT relowner::regrole::text FROM pg_class WHERE oid = 'outbox_tailer.position'::regclass";
    client.one(READ_CATALOGS, sql, &[]).await
}

pub(super) fn needs_init(problem: impl Into<Diagnostic>) -> Error {
    Error::usage(problem.into().run(Command::tailer("init")))
}

/// Flushes the WAL by committing a row lock, so that all committed transactions can be decoded.
///
/// A logical decoding message would also work, but if the slot returns to a Debezium connector,
/// that would publish the message to a topic of its own.
pub(crate) async fn flush_wal(client: &impl Query) -> Result<()> {
    client
        .script(
            "flush the WAL",
            "SELECT FROM outbox_tailer.schema_version FOR KEY SHARE",
        )
        .await
}

/// The kinds of rows that a slot has besides its position row.
#[derive(Clone, Copy)]
pub(crate) enum SlotRows {
    /// The entries of never streamed rows, including the released ones.
    NotStreamed,
    /// The existing rows that `init` has published.
    Published,
    Watermarks,
    /// What workers and commands have learned about the stream, its topics and its tables.
    Observations,
    /// The quarantined events, including staged ones.
    Quarantine,
    /// The state of verification.
    Verification,
    /// The cutover state.
    Ownership,
}

/// The tables of [`SlotRows::Observations`], apart from `expired_events`.
const OBSERVATION_TABLES: [&str; 11] = [
    "blocked_event",
    "catalog_writer",
    "delete_count",
    "destination_start",
    "key_schema",
    "lost_topic",
    "mapping",
    "pruned_rows",
    "pruning",
    "row_ages",
    "topic_offset",
];

impl SlotRows {
    /// Returns the SQL that deletes these rows of a slot.
    pub(crate) fn delete_sql(self, slot: &str) -> String {
        let slot = escape_literal(slot);
        let delete = |table| format!("DELETE FROM outbox_tailer.{table} WHERE slot = {slot}");
        match self {
            Self::NotStreamed => ["not_streamed", "released_row"].map(delete).join(";\n"),
            Self::Published => ["published_row", "sending_row"].map(delete).join(";\n"),
            Self::Watermarks => delete("watermark"),
            // The counts of commands outlast the slot, as their audit records do.
            Self::Observations => format!(
                "{};\n{} AND publisher = 'worker'",
                OBSERVATION_TABLES.map(delete).join(";\n"),
                delete("expired_events")
            ),
            Self::Quarantine => format!("{} OR staged_for = {slot}", delete("set_aside")),
            Self::Verification => ["unverified", "verification"].map(delete).join(";\n"),
            Self::Ownership => delete("ownership"),
        }
    }
}
