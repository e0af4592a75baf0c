//! Applies the numbered SQL migration files, each in its own transaction and under an advisory
//! lock.
//!
//! Applied migrations are recorded in the format of the refinery crate, which the first release
//! used, so that each release can use a database that the other has migrated. refinery rejects a
//! file whose checksum differs from the recorded one.

use tokio_postgres::Client;

use crate::error::{Error, Result};
use crate::output::{outln, print_lines};
use crate::postgres::{CouldNot, Query};
use crate::state::context::Context;
use crate::state::rows::verification;
use crate::state::schema::{self, QUARANTINE_VERSION, VERIFICATION_VERSION};
use crate::state::undelivered::not_streamed;

/// An ordered set of migration files that share one history table.
struct Migrations {
    /// The table that records the applied migrations.
    table: &'static str,
    files: &'static [MigrationFile],
}

struct MigrationFile {
    version: i32,
    name: &'static str,
    /// SipHash-1-3 of name, version and text.
    checksum: u64,
    sql: &'static str,
}

/// The migrations of the worker's schema, `outbox_tailer`.
const WORKER: Migrations = Migrations {
    table: "outbox_tailer.migration",
    files: &[
        MigrationFile {
            version: 1,
            name: "position",
            checksum: 7_078_271_873_877_255_490,
            sql: include_str!("../../migrations/worker/V1__position.sql"),
        },
        MigrationFile {
            version: 2,
            name: "ownership",
            checksum: 2_641_287_899_542_375_474,
            sql: include_str!("../../migrations/worker/V2__ownership.sql"),
        },
        MigrationFile {
            version: QUARANTINE_VERSION,
            name: "set_aside",
            checksum: 2_917_060_376_158_684_187,
            sql: include_str!("../../migrations/worker/V3__set_aside.sql"),
        },
        MigrationFile {
            version: VERIFICATION_VERSION,
            name: "verification",
            checksum: 6_396_698_457_338_886_086,
            sql: VERIFICATION,
        },
    ],
};

const VERIFICATION: &str = include_str!("../../migrations/worker/V4__verification.sql");

// Migrations without a version, which no release requires or rejects.
const IMPLICIT_VERIFICATION: &str =
    include_str!("../../migrations/worker/R__implicit_verification.sql");
const NOT_STREAMED_KEYS: &str = include_str!("../../migrations/worker/R__not_streamed_keys.sql");

/// The migration that creates the sample tables.
const SAMPLE: Migrations = Migrations {
    table: "sample_migration",
    files: &[MigrationFile {
        version: 1,
        name: "orders",
        checksum: 8_390_490_853_052_462_738,
        sql: include_str!("../../migrations/sample/V1__orders.sql"),
    }],
};

/// Creates or upgrades the worker's schema. The dry run of a cutover prints a summary, not the SQL.
pub(crate) async fn migrate(ctx: &mut Context<'_>, is_cutover: bool) -> Result<()> {
    let version = schema::required_version(ctx.config);
    if !schema::is_current(ctx.client(), version).await? {
        if ctx.dry_run {
            if is_cutover {
                outln!("-- create schema outbox_tailer, version {version}");
            } else {
                WORKER
                    .files_to(version)
                    .for_each(|file| print_lines(file.sql));
                print_lines(NOT_STREAMED_KEYS);
                print_lines(&implicit_verification_sql(version >= VERIFICATION_VERSION));
            }
            return Ok(());
        }
        let what = "create schema outbox_tailer";
        ctx.execute(what, "CREATE SCHEMA IF NOT EXISTS outbox_tailer")
            .await?;
        WORKER.apply(&mut ctx.sql.client, version, what).await?;
        outln!("created schema outbox_tailer, version {version}");
    }
    if not_streamed::needs_keys(ctx.client()).await? {
        ctx.execute(
            "add columns to outbox_tailer.not_streamed",
            NOT_STREAMED_KEYS,
        )
        .await?;
    }
    if let Some(owner) = verification::owner_to_prepare_as(ctx.client()).await? {
        // The tables belong to the owner of the others, even if a superuser adds them.
        let has_tables = schema::is_current(ctx.client(), VERIFICATION_VERSION).await?;
        let sql = implicit_verification_sql(has_tables);
        let what = "create the tables for implicit verification";
        ctx.execute(what, &format!("SET ROLE {owner};\n{sql}RESET ROLE"))
            .await?;
    }
    Ok(())
}

/// Returns the statements that prepare implicit verification. They create the tables of version 4
/// without recording that version, which releases before it would refuse.
fn implicit_verification_sql(has_tables: bool) -> String {
    let is_wanted =
        |line: &&str| !has_tables && !line.starts_with("--") && !line.contains("schema_version");
    let tables = VERIFICATION.split_inclusive('\n').filter(is_wanted);
    tables.chain([IMPLICIT_VERIFICATION]).collect()
}

pub(crate) async fn create_sample(ctx: &mut Context<'_>) -> Result<()> {
    if ctx.dry_run {
        print_lines(SAMPLE.files[0].sql);
        return Ok(());
    }
    let what = "create the sample tables";
    ctx.execute(what, "SET search_path = public").await?;
    SAMPLE.apply(&mut ctx.sql.client, 1, what).await?;
    ctx.execute(what, "SET search_path = pg_catalog").await?;
    outln!("created the sample tables sales_order and outbox_event");
    Ok(())
}

impl Migrations {
    fn files_to(&self, to: i32) -> impl Iterator<Item = &MigrationFile> {
        self.files.iter().filter(move |file| file.version <= to)
    }

    /// Applies the missing migrations up to version `to`. `what` is as for [`Query`]. Returns a
    /// usage error if an applied migration has a different checksum.
    async fn apply(&self, client: &mut Client, to: i32, what: &str) -> Result<()> {
        let table = self.table;
        let lock = format!(
            "SELECT pg_advisory_xact_lock(hashtextextended('outbox-tailer migrations', 0));
             CREATE TABLE IF NOT EXISTS {table} (
                 version int4 PRIMARY KEY, name varchar(255), applied_on varchar(255), checksum varchar(255))"
        );
        let read = format!("SELECT checksum FROM {table} WHERE version = $1");
        // refinery panics on a timestamp in any other format.
        let record = format!(
            "INSERT INTO {table} (version, name, applied_on, checksum)
             VALUES ($1, $2, to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'), $3)"
        );
        for MigrationFile {
            version,
            name,
            checksum,
            sql,
        } in self.files_to(to)
        {
            let checksum = Some(checksum.to_string());
            let transaction = client.transaction().await.could_not(what)?;
            transaction.script(what, &lock).await?;
            match transaction
                .optional::<Option<String>>(what, &read, &[version])
                .await?
            {
                None => {
                    transaction.script(what, sql).await?;
                    transaction
                        .run(what, &record, &[version, name, &checksum])
                        .await?;
                }
                Some(recorded) if recorded == checksum => {}
                Some(_) => {
                    return Err(Error::usage(format!(
                        "could not {what}: {table} records a different checksum for migration {version}"
                    )));
                }
            }
            transaction.commit().await.could_not(what)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_worker_migration_records_its_version() {
        for file in WORKER.files {
            let records = format!(
                "INSERT INTO outbox_tailer.schema_version (version) VALUES ({})",
                file.version
            );
            assert!(file.sql.contains(&records), "{}", file.name);
        }
    }
}
