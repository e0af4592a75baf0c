//! Databases that do not store UTF-8.
//!
//! The server turns all that it sends into UTF-8, and ends the stream at a text that has no such form: a byte
//! of WIN1252 without a character, or anything that is no UTF-8 where the database has no encoding
//! (SQL_ASCII). The same text would end the next stream, too. With `client_encoding = SQL_ASCII` the server sends what it
//! has (PostgreSQL manual, "Character Set Support"); then each text is turned here, by the server's own conversion, and
//! the event that has none is the only one that is in the way.

use bytes::Bytes;

use crate::config::Postgres;
use crate::core::pgoutput::texts::{Text, marked, replace, texts};
use crate::error::{Error, Result};
use crate::postgres::replication::Session;
use crate::postgres::{self, Sql, sql_error};

/// `character_not_in_repertoire`, `untranslatable_character`.
const NO_SUCH_CHARACTER: [&str; 2] = ["22021", "22P05"];

/// The same for what a transaction reads.
pub(crate) const AS_STORED_SQL: &str = "SELECT set_config('client_encoding', 'SQL_ASCII', true)
                                 WHERE current_setting('server_encoding') <> 'UTF8'";

/// Whether the server could not turn a text into UTF-8.
pub(crate) fn is_untranslatable(error: &Error) -> bool {
    error.sqlstate().is_some_and(|code| NO_SUCH_CHARACTER.contains(&code))
}

/// Turns what the server sends as it is stored into UTF-8.
pub(crate) struct Encoding {
    name: String,
    /// Asked for each text that is not plain ASCII.
    sql: Sql,
}

impl Encoding {
    /// `None` where the database stores UTF-8.
    pub(crate) async fn of(settings: &Postgres) -> Result<Option<Self>> {
        let sql = postgres::connect(settings).await?;
        let row = sql.client.query_one("SELECT current_setting('server_encoding')", &[]).await;
        let name: String = row.map_err(|e| sql_error("could not read the database encoding", e))?.get(0);
        Ok((name != "UTF8").then_some(Encoding { name, sql }))
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Lets a session send what is stored, from its next command on.
    pub(crate) async fn as_stored(session: &mut Session) -> Result<()> {
        session
            .query("could not set client_encoding to SQL_ASCII", "SET client_encoding = 'SQL_ASCII'")
            .await
            .map(drop)
    }

    /// A pgoutput message with its texts in UTF-8; one that has no such form is none afterwards, either.
    ///
    /// # Errors
    /// When the server does not answer.
    pub(crate) async fn utf8(&self, message: Bytes) -> Result<Bytes> {
        // What is wrong with it is told when it is decoded.
        let found = texts(&message).unwrap_or_default();
        if found.is_empty() {
            return Ok(message);
        }
        let mut turned = Vec::with_capacity(found.len());
        for text in found {
            let stored = &message[text.range()];
            let new = match self.text(stored).await? {
                Some(new) => new.into_bytes(),
                // The columns of a table are known by their names, which must be text.
                None if matches!(text, Text::Name(_)) => {
                    String::from_utf8_lossy(stored).into_owned().into_bytes()
                }
                None => marked(stored),
            };
            turned.push((text, new));
        }
        Ok(replace(&message, &turned).into())
    }

    /// `None` where it has no form in UTF-8.
    ///
    /// # Errors
    /// When the server does not answer.
    pub(crate) async fn text(&self, stored: &[u8]) -> Result<Option<String>> {
        if self.name == "SQL_ASCII" {
            // Bytes without an encoding: the server, too, takes them for what the client wants.
            return Ok(std::str::from_utf8(stored).ok().map(str::to_owned));
        }
        let convert = "SELECT convert_from($1, $2)";
        match self.sql.client.query_one(convert, &[&stored, &self.name]).await {
            Ok(row) => Ok(Some(row.get(0))),
            Err(e) if e.code().is_some_and(|code| NO_SUCH_CHARACTER.contains(&code.code())) => Ok(None),
            Err(e) => Err(sql_error("could not convert a value to UTF-8", e)),
        }
    }
}
