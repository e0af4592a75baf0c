//! Queries the connector's database for facts that its file lacks: the tables that a pattern
//! matches, the case of their names, and their column types.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Row;

use super::differences::{self, RecordDifference};
use super::file::ConnectSettings;
use super::plan::AdoptionPlan;
use super::server::login;
use super::tables::{CapturableTable, ConnectorTables};
use crate::config::{self, Overrides, PostgresConfig};
use crate::error::{Error, Result};
use crate::postgres::{self, SqlSession, sql_error};

/// The connection timeout. It is short because the host might be reachable only from where the
/// connector runs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct ConnectorDatabase {
    sql: SqlSession,
    pub tables: Vec<CapturableTable>,
}

impl ConnectorDatabase {
    /// Connects with the connector's own credentials. Fails if they contain unresolved
    /// placeholders.
    pub(crate) async fn connect_as_connector(settings: &ConnectSettings) -> Result<Self> {
        let has_placeholder = |name: &&str| {
            settings
                .get(*name)
                .is_some_and(|value| value.contains("${"))
        };
        if let Some(name) = [
            "database.hostname",
            "database.port",
            "database.user",
            "database.dbname",
        ]
        .into_iter()
        .find(has_placeholder)
        {
            return Err(Error::usage(format!(
                "{name} contains a ${{...}} placeholder that only the connector can resolve"
            )));
        }
        let file = format!("{}\n[kafka]\nbrokers = 'localhost:9092'\n", login(settings));
        let place = "the connector's database".to_owned();
        let config = config::parse(
            Some(&file),
            place,
            config::environment(),
            &Overrides::default(),
        )?;
        let late = |_| {
            Error::transient(format!(
                "the server did not respond within {} s",
                CONNECT_TIMEOUT.as_secs()
            ))
        };
        timeout(CONNECT_TIMEOUT, Self::open(&config.postgres))
            .await
            .map_err(late)?
    }

    /// Connects with `settings` and lists the tables that a connector could capture.
    pub(crate) async fn open(settings: &PostgresConfig) -> Result<Self> {
        let sql = postgres::connect(settings).await?;
        let tables = "SELECT n.nspname::text, c.relname::text, coalesce(rn.nspname || '.' || r.relname, n.nspname || '.' || c.relname),
                             array(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped)
                      FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
                      LEFT JOIN pg_class r ON c.relispartition AND r.oid = pg_partition_root(c.oid)
                      LEFT JOIN pg_namespace rn ON rn.oid = r.relnamespace
                      WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
                      ORDER BY 1, 2";
        let rows = sql.client.query(tables, &[]).await;
        let captured = |row: &Row| CapturableTable {
            schema: row.get(0),
            table: row.get(1),
            root: row.get(2),
            columns: row.get(3),
        };
        let tables = rows
            .map_err(|e| sql_error("could not list the database's tables", e))?
            .iter()
            .map(captured)
            .collect();
        Ok(ConnectorDatabase { sql, tables })
    }

    /// Corrects the case of the table names. Debezium ignores case, but PostgreSQL does not.
    pub(crate) fn with_actual_case(&self, tables: ConnectorTables) -> ConnectorTables {
        let spelled = |name: String| {
            let known = || {
                self.tables
                    .iter()
                    .flat_map(|table| [table.name(), table.root.clone()])
            };
            let alike = |other: &String| other.to_lowercase() == name.to_lowercase();
            if known().any(|other| other == name) {
                name
            } else {
                known().find(alike).unwrap_or(name)
            }
        };
        let [names, captured] =
            [tables.names, tables.captured].map(|names| names.into_iter().map(spelled).collect());
        ConnectorTables { names, captured }
    }

    /// Returns how the worker's records would differ from Debezium's with the generated
    /// configuration.
    pub(crate) async fn differences(&self, plan: &AdoptionPlan) -> Result<Vec<RecordDifference>> {
        let mut noticed = Vec::new();
        for table in plan
            .routers
            .iter()
            .flat_map(differences::generated_table_configs)
        {
            let oid = "SELECT coalesce(to_regclass(format('%I.%I', $1::text, $2::text)), 0)::oid";
            let oid = self
                .sql
                .client
                .query_one(oid, &[&table.schema, &table.table])
                .await;
            let oid: u32 = oid
                .map_err(|e| sql_error("could not look up an outbox table", e))?
                .get(0);
            if oid == 0 {
                let place = "table.include.list".to_owned();
                noticed.push((
                    place,
                    format!(
                        "table {} does not exist in the connector's database",
                        table.name()
                    ),
                ));
                continue;
            }
            noticed
                .extend(differences::in_column_types(&self.sql.client, &table, oid, plan).await?);
            noticed.extend(
                differences::in_publication(&self.sql.client, &table, oid, &plan.publication)
                    .await?,
            );
        }
        Ok(noticed)
    }
}
