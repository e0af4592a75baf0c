//! Supports databases whose encoding is not UTF-8.
//!
//! The server normally converts its output to UTF-8, and ends the stream at a value that it cannot
//! convert: an unassigned byte in WIN1252, or invalid UTF-8 in an SQL_ASCII database. The same
//! value would end every later stream too. With `client_encoding = SQL_ASCII` the server sends the
//! stored bytes (PostgreSQL manual, "Character Set Support"). This module then converts each value
//! separately, with the server's own conversion, so that only the event with the bad value is
//! unpublishable.

use bytes::Bytes;
use serde_json::Value;

use super::{Query, SqlSession, connect, replication::ReplicationSession};
use crate::config::PostgresConfig;
use crate::core::pgoutput::texts::{Text, marked, replace, texts};
use crate::core::quote;
use crate::error::{Error, Result};

/// A statement that turns off encoding conversion for the current transaction, unless the database
/// uses UTF-8.
pub(crate) const AS_STORED_SQL: &str = "SELECT set_config('client_encoding', 'SQL_ASCII', true)
                                 WHERE current_setting('server_encoding') <> 'UTF8'";

/// Returns whether the server failed to convert a value to UTF-8, or a parameter to its own encoding.
pub(crate) fn is_untranslatable(error: &Error) -> bool {
    // character_not_in_repertoire, untranslatable_character
    matches!(error.sqlstate(), Some("22021" | "22P05"))
}

/// Returns `text`, with escapes if the database's encoding lacks one of its characters. That can
/// only be text from elsewhere, such as the content of a logical decoding message.
///
/// In that case the query fails, which aborts an open transaction.
pub(crate) async fn storable(client: &impl Query, text: &str) -> Result<String> {
    if !text.is_ascii() {
        match client
            .run(
                "convert a text to the database encoding",
                "SELECT $1::text",
                &[&text],
            )
            .await
        {
            Err(e) if is_untranslatable(&e) => return Ok(quote::ascii(text)),
            probed => probed?,
        };
    }
    Ok(text.to_owned())
}

/// Applies [`storable`] to each string of a JSON value.
pub(crate) async fn storable_json(client: &impl Query, mut json: Value) -> Result<Value> {
    let mut open = vec![&mut json];
    while let Some(value) = open.pop() {
        match value {
            Value::String(text) => *text = storable(client, text).await?,
            Value::Array(elements) => open.extend(elements),
            Value::Object(members) => open.extend(members.values_mut()),
            _ => {}
        }
    }
    Ok(json)
}

/// Converts values from the database encoding to UTF-8.
pub(crate) struct Utf8Converter {
    name: String,
    /// The session that converts each value that is not plain ASCII.
    sql: SqlSession,
}

impl Utf8Converter {
    /// Connects and returns a converter, or `None` if the database uses UTF-8.
    pub(crate) async fn of(settings: &PostgresConfig) -> Result<Option<Self>> {
        let sql = connect(settings).await?;
        let name: String = sql
            .client
            .one(
                "read the database encoding",
                "SELECT getdatabaseencoding()",
                &[],
            )
            .await?;
        Ok((name != "UTF8").then_some(Utf8Converter { name, sql }))
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Turns off encoding conversion for a replication session, from its next command on.
    pub(crate) async fn disable_conversion(session: &mut ReplicationSession) -> Result<()> {
        session
            .query(
                "could not set client_encoding to SQL_ASCII",
                "SET client_encoding = 'SQL_ASCII'",
            )
            .await
            .map(drop)
    }

    /// Converts the text values of a pgoutput message to UTF-8. A value that cannot be converted
    /// remains invalid UTF-8.
    pub(crate) async fn utf8(&self, message: Bytes) -> Result<Bytes> {
        // The decoder reports a malformed message later.
        let found = texts(&message).unwrap_or_default();
        if found.is_empty() {
            return Ok(message);
        }
        let mut converted = Vec::with_capacity(found.len());
        for text in found {
            let stored = &message[text.range()];
            let new = match self.text(stored).await? {
                Some(new) => new.into_bytes(),
                // Columns are matched by name, so names must be valid UTF-8.
                None if matches!(text, Text::Name(_)) => {
                    String::from_utf8_lossy(stored).into_owned().into_bytes()
                }
                None => marked(stored),
            };
            converted.push((text, new));
        }
        Ok(replace(&message, &converted).into())
    }

    /// Converts one value to UTF-8, or returns `None` if it has no UTF-8 equivalent.
    pub(crate) async fn text(&self, stored: &[u8]) -> Result<Option<String>> {
        if self.name == "SQL_ASCII" {
            // SQL_ASCII declares no encoding. Like the server, assume that the bytes are in the
            // client's encoding.
            return Ok(std::str::from_utf8(stored).ok().map(str::to_owned));
        }
        let sql = "SELECT convert_from($1, $2)";
        match self
            .sql
            .client
            .one("convert a value to UTF-8", sql, &[&stored, &self.name])
            .await
        {
            Err(e) if is_untranslatable(&e) => Ok(None),
            converted => converted,
        }
    }
}
