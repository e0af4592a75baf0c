//! Queries the connector's database for facts that its file lacks: the tables that a pattern
//! matches, the case of their names, and their column types.

use std::time::Duration;

use tokio::time::timeout;

use super::differences::{self, RecordDifference};
use super::plan::AdoptionPlan;
use super::servers;
use super::settings::{ConnectSettings, SettingTracker};
use super::tables::{CapturableTable, INCLUDE_LIST};
use crate::config::{self, Overrides, PostgresConfig, reject_if};
use crate::error::{Error, Result};
use crate::postgres::{self, Query, SqlSession};

/// The connection timeout. It is short because the host might be reachable only from where the
/// connector runs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct ConnectorDatabase {
    sql: SqlSession,
    pub(super) tables: Vec<CapturableTable>,
}

impl ConnectorDatabase {
    /// Connects with the connector's own credentials. Fails if they contain unresolved
    /// placeholders.
    pub(super) async fn connect_as_connector(settings: &ConnectSettings) -> Result<Self> {
        for part in ["hostname", "port", "user", "dbname"] {
            let name = format!("database.{part}");
            reject_if(
                settings.text(&name).contains("${"),
                format!(
                    "{name} contains a ${{...}} placeholder that only the connector can resolve"
                ),
            )?;
        }
        let mut login = SettingTracker::new(settings.clone());
        login.file += "[postgres]\n";
        if let Some(password) = settings
            .get("database.password")
            .filter(|password| !password.contains("${"))
        {
            login.write("password", password);
        }
        servers::connection(&mut login);
        login.file += "\n[kafka]\nbrokers = 'localhost:9092'\n";
        let place = "the connector's database".into();
        let config = config::parse(
            Some(&login.file),
            place,
            config::environment(),
            &Overrides::default(),
        )?;
        let late = Error::transient(format!(
            "the server did not respond within {} s",
            CONNECT_TIMEOUT.as_secs()
        ));
        timeout(CONNECT_TIMEOUT, Self::open(&config.postgres))
            .await
            .or(Err(late))?
    }

    /// Connects with `settings` and lists the tables that a connector could capture.
    pub(super) async fn open(settings: &PostgresConfig) -> Result<Self> {
        let sql = postgres::connect(settings).await?;
        let tables = "SELECT n.nspname::text AS schema, n.nspname || '.' || c.relname AS name,
                             coalesce(rn.nspname || '.' || r.relname, n.nspname || '.' || c.relname) AS root,
                             array(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) AS columns
                      FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                      LEFT JOIN pg_class r ON c.relispartition AND r.oid = pg_partition_root(c.oid)
                      LEFT JOIN pg_namespace rn ON rn.oid = r.relnamespace
                      WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
                      ORDER BY n.nspname, c.relname";
        let tables = sql
            .client
            .rows("list the database's tables", tables, &[])
            .await?;
        Ok(ConnectorDatabase { sql, tables })
    }

    /// Returns how the worker's records would differ from Debezium's with the generated
    /// configuration.
    pub(crate) async fn differences(&self, plan: &AdoptionPlan) -> Result<Vec<RecordDifference>> {
        let client = &self.sql.client;
        let mut noticed = Vec::new();
        for router in plan
            .routers
            .iter()
            .filter(|router| !router.tables.is_empty())
        {
            for table in differences::load(&router.outbox.sections(&router.tables)) {
                let sql = "SELECT to_regclass(format('%I.%I', $1::text, $2::text))::oid";
                let oid = client
                    .one(
                        "look up an outbox table",
                        sql,
                        &[&table.schema, &table.table],
                    )
                    .await?;
                let Some(oid) = oid else {
                    let why = format!(
                        "table {} does not exist in the connector's database",
                        table.name()
                    );
                    noticed.push((INCLUDE_LIST.into(), why));
                    continue;
                };
                noticed.extend(differences::in_database(client, &table, oid, plan, false).await?);
            }
        }
        Ok(noticed)
    }
}
