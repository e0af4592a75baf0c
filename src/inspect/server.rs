//! The session that everything is asked on.

use std::collections::BTreeMap;

use crate::config::Config;
use crate::core::quote;
use crate::error::Result;
use crate::postgres::{Sql, sql_error};

/// The session that everything is asked on.
pub(crate) struct Server<'a> {
    pub config: &'a Config,
    pub sql: Sql,
    /// For a statement.
    pub role: String,
    pub database: String,
    pub started: String,
    /// In their base units (`pg_settings`); a version has not all of them.
    pub settings: BTreeMap<String, String>,
}

impl<'a> Server<'a> {
    pub(crate) async fn new(config: &'a Config, sql: Sql) -> Result<Self> {
        let who = sql.client.query_one("SELECT current_user::text, current_database()::text", &[]).await;
        let who = who.map_err(|e| sql_error("could not read the current role and database", e))?;
        let settings = sql.client.query("SELECT name, coalesce(setting, '') FROM pg_settings", &[]).await;
        let settings = settings.map_err(|e| sql_error("could not read the server's settings", e))?;
        Ok(Server {
            config,
            role: quote::quoted_identifier(who.get(0)),
            database: who.get(1),
            started: started(&sql).await?,
            settings: settings.iter().map(|row| (row.get(0), row.get(1))).collect(),
            sql,
        })
    }

    pub(crate) async fn has_schema(&self) -> Result<bool> {
        self.holds("to_regnamespace('outbox_tailer') IS NOT NULL").await
    }

    /// Then it is its owner, and needs no grant.
    pub(crate) async fn may_make_schema(&self) -> Result<bool> {
        self.holds("has_database_privilege(current_database(), 'CREATE')").await
    }

    pub(crate) async fn holds(&self, condition: &str) -> Result<bool> {
        let row = self.sql.client.query_one(&format!("SELECT {condition}"), &[]).await;
        Ok(row.map_err(|e| sql_error("could not read the system catalogs", e))?.get(0))
    }

    pub(crate) fn text(&self, setting: &str) -> &str {
        self.settings.get(setting).map_or("", String::as_str)
    }

    pub(crate) fn number(&self, setting: &str) -> Option<i64> {
        self.text(setting).parse().ok()
    }
}

/// When the server was started, to the microsecond: no two have that in common.
pub(crate) async fn started(sql: &Sql) -> Result<String> {
    let row = sql.client.query_one("SELECT pg_postmaster_start_time()::text", &[]).await;
    Ok(row.map_err(|e| sql_error("could not read the server's start time", e))?.get(0))
}
