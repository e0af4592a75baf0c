//! Schema `outbox_tailer` as a whole: its existence, its version, and the rows that a slot has in it.

use postgres_protocol::escape::escape_literal;

use crate::config::Config;
use crate::core::Step;
use crate::core::{Diagnostic, quote::Command};
use crate::error::{Error, Refusal, Result};
use crate::postgres::Query;

/// The schema version that every database needs.
pub(crate) const VERSION: i32 = 2;
/// The schema version that quarantining events needs.
pub(crate) const QUARANTINE_VERSION: i32 = 3;
/// The schema version that continuous verification needs.
pub(crate) const VERIFICATION_VERSION: i32 = 4;
const NEWEST_VERSION: i32 = VERIFICATION_VERSION;

/// The key of the advisory lock that serializes setup commands.
pub(super) const SETUP_KEY: &str = "hashtextextended('outbox-tailer init', 0)";

/// Returns the lowest schema version that has the tables which the configuration needs.
pub(crate) fn required_version(config: &Config) -> i32 {
    if config.verify.is_some() {
        VERIFICATION_VERSION
    } else if config.uses_quarantine() {
        QUARANTINE_VERSION
    } else {
        VERSION
    }
}

pub(crate) async fn exists(client: &impl Query) -> Result<bool> {
    is_in_catalogs(client, "schema_version").await
}

/// Returns whether the schema has a table. Any role may ask.
pub(super) async fn is_in_catalogs(client: &impl Query, table: &str) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
               WHERE nspname = 'outbox_tailer' AND relname = $1)";
    client.one("read the system catalogs", sql, &[&table]).await
}

/// Works like [`is_in_catalogs`], but fails if the role lacks USAGE on the schema.
pub(super) async fn has_table(client: &impl Query, table: &str) -> Result<bool> {
    let sql = format!("SELECT to_regclass('outbox_tailer.{table}') IS NOT NULL");
    client
        .one(&format!("read outbox_tailer.{table}"), &sql, &[])
        .await
}

/// Fails with a configuration error if a table that `setting` needs is missing.
pub(super) async fn require_table(client: &impl Query, table: &str, setting: &str) -> Result<()> {
    if has_table(client, table).await? {
        return Ok(());
    }
    Err(needs_init(format!(
        "{setting} requires table outbox_tailer.{table}, which does not exist"
    )))
}

pub(super) fn needs_init(problem: impl Into<Diagnostic>) -> Error {
    Error::usage(problem.into().run(Command::tailer("init")))
}

async fn version(client: &impl Query) -> Result<i32> {
    let sql = "SELECT coalesce(max(version), 0) FROM outbox_tailer.schema_version";
    client
        .one("read outbox_tailer.schema_version", sql, &[])
        .await
}

/// Returns whether the schema has at least version `needed`, even if a DBA applied the migrations
/// manually.
pub(crate) async fn is_current(client: &impl Query, needed: i32) -> Result<bool> {
    Ok(exists(client).await? && version(client).await? >= needed)
}

/// Fails with a usage error if the schema is missing or too old, and with a refusal if it is too
/// new.
pub(crate) async fn check(client: &impl Query) -> Result<()> {
    let found = version(client).await.map_err(|e| match e.sqlstate() {
        Some(code @ ("42P01" | "3F000")) => needs_init("schema outbox_tailer is not set up")
            .with_step(Step::with(
                "to migrate from a poller, instead run",
                Command::tailer("cutover"),
            ))
            .with_hint("if it was set up already, check that the connection string names the right database")
            .with_sqlstate(code),
        _ => e,
    })?;
    let has = format!("schema outbox_tailer has version {found}");
    match found {
        ..VERSION => Err(needs_init(format!(
            "{has}, but version {VERSION} is required"
        ))),
        VERSION..=NEWEST_VERSION => Ok(()),
        _ => {
            let what =
                format!("{has}, but this program supports only up to version {NEWEST_VERSION}");
            Err(Error::refusal(Refusal::Schema, what).with_hint("upgrade outbox-tailer"))
        }
    }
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
    NotStreamed,
    /// The existing rows that `init` has published.
    Published,
    Watermarks,
    Notes,
    /// The quarantined events, including staged ones.
    Quarantine,
    /// The state of explicit and of implicit verification.
    Verification,
    /// The cutover state.
    Ownership,
}

impl SlotRows {
    /// Returns the SQL that deletes these rows of a slot.
    pub(crate) fn delete_sql(self, slot: &str) -> String {
        let [slot, prefix, published, sending] = ["", "/", "/published", "/sending"]
            .map(|suffix| escape_literal(&format!("{slot}{suffix}")));
        let of_slot = format!("slot = {slot}");
        let with_suffixes = format!("split_part(slot, '/', 1) = {slot}");
        let delete =
            |table, condition: &str| format!("DELETE FROM outbox_tailer.{table} WHERE {condition}");
        match self {
            Self::NotStreamed => delete("not_streamed", &of_slot),
            Self::Published => delete("not_streamed", &format!("slot IN ({published}, {sending})")),
            Self::Watermarks => delete("watermark", &of_slot),
            Self::Notes => delete("watermark", &format!("starts_with(slot, {prefix})")),
            Self::Quarantine => delete("set_aside", &with_suffixes),
            Self::Verification => {
                delete("unverified", &with_suffixes)
                    + ";\n"
                    + &delete("verification", &with_suffixes)
            }
            Self::Ownership => delete("ownership", &of_slot),
        }
    }
}
