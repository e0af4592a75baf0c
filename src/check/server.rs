//! The SQL connection that the PostgreSQL checks share.

use std::collections::BTreeMap;

use tokio_postgres::types::{FromSqlOwned, ToSql};

use crate::check::platform::Platform;
use crate::config::Config;
use crate::core::quote;
use crate::error::Result;
use crate::postgres::{SqlSession, sql_error};

/// A connection to the primary, together with its role, database and settings.
pub(crate) struct InspectedServer<'a> {
    pub config: &'a Config,
    pub sql: SqlSession,
    /// The current role, quoted for use in an SQL statement.
    pub role: String,
    pub database: String,
    pub started: String,
    pub platform: Platform,
    /// The values from `pg_settings`, in their base units. Which settings exist depends on the
    /// PostgreSQL version.
    pub settings: BTreeMap<String, String>,
}

impl<'a> InspectedServer<'a> {
    pub(crate) async fn new(config: &'a Config, sql: SqlSession) -> Result<Self> {
        let who = sql
            .client
            .query_one("SELECT current_user::text, current_database()::text", &[])
            .await;
        let who = who.map_err(|e| sql_error("could not read the current role and database", e))?;
        let settings = sql
            .client
            .query("SELECT name, coalesce(setting, '') FROM pg_settings", &[])
            .await;
        let settings =
            settings.map_err(|e| sql_error("could not read the server's settings", e))?;
        Ok(InspectedServer {
            config,
            role: quote::quoted_identifier(who.get(0)),
            database: who.get(1),
            started: start_time(&sql).await?,
            platform: Platform::of(&sql).await,
            settings: settings
                .iter()
                .map(|row| (row.get(0), row.get(1)))
                .collect(),
            sql,
        })
    }

    pub(crate) async fn has_schema(&self) -> Result<bool> {
        self.is_true("to_regnamespace('outbox_tailer') IS NOT NULL")
            .await
    }

    /// Returns whether the role can create schema `outbox_tailer`. It would then own the schema and
    /// need no grants.
    pub(crate) async fn can_create_schema(&self) -> Result<bool> {
        self.is_true("has_database_privilege(current_database(), 'CREATE')")
            .await
    }

    pub(crate) async fn is_true(&self, condition: &str) -> Result<bool> {
        self.value("the system catalogs", &format!("SELECT {condition}"), &[])
            .await
    }

    /// Runs a query that returns one value. An error says that it could not read `what`.
    pub(crate) async fn value<T: FromSqlOwned>(
        &self,
        what: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<T> {
        let row = self.sql.client.query_one(sql, parameters).await;
        Ok(row
            .map_err(|e| sql_error(&format!("could not read {what}"), e))?
            .get(0))
    }

    pub(crate) fn text(&self, setting: &str) -> &str {
        self.settings.get(setting).map_or("", String::as_str)
    }

    pub(crate) fn number(&self, setting: &str) -> Option<i64> {
        self.text(setting).parse().ok()
    }
}

/// Returns the server's start time, which is precise enough to tell two servers apart.
pub(crate) async fn start_time(sql: &SqlSession) -> Result<String> {
    let row = sql
        .client
        .query_one("SELECT pg_postmaster_start_time()::text", &[])
        .await;
    Ok(row
        .map_err(|e| sql_error("could not read the server's start time", e))?
        .get(0))
}
