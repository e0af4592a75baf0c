//! The keys of `[[outbox]]` that choose the Avro schemas of the key and the payload.

use serde::Deserialize;

use crate::config::messages::usage_error;
use crate::config::validation::check_identifier;
use crate::core::subject::{SchemaChoice, SubjectTemplate};
use crate::error::{Error, Result};

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a version number or \"latest\"")]
pub(super) enum RawVersion {
    Number(i64),
    Text(String),
}

/// The keys for one part of the record.
pub(super) struct RawSchema {
    /// The prefix of the keys: `key` or `payload`.
    pub part: &'static str,
    pub is_avro: bool,
    pub subject: Option<String>,
    pub version: Option<RawVersion>,
}

impl RawSchema {
    /// Returns `None` if the part is not encoded as Avro.
    pub(super) fn validate(self, context: &str) -> Result<Option<SchemaChoice>> {
        let part = self.part;
        if !self.is_avro {
            let key = match (self.subject, self.version) {
                (None, None) => return Ok(None),
                (Some(_), _) => "subject",
                (None, Some(_)) => "schema_version",
            };
            return Err(Error::usage(format!(
                "{context}: {part}_{key} requires {part}_format = \"avro\""
            )));
        }
        let default = if part == "key" {
            "<topic>-key"
        } else {
            "<topic>-value"
        };
        let text = self.subject.as_deref().unwrap_or(default);
        let subject = SubjectTemplate::parse(text).map_err(|why| {
            usage_error(
                format!("{context}: {part}_subject: {text:?} {why}"),
                format!("write {part}_subject = \"{default}\", or \"com.example.{{column}}\""),
            )
        })?;
        for column in subject.columns() {
            check_identifier(column, &format!("{context}: {part}_subject"))?;
        }
        let number = match self.version {
            None => None,
            Some(RawVersion::Text(text)) if text == "latest" => None,
            Some(RawVersion::Text(text)) => Some(text.parse().unwrap_or(0)),
            Some(RawVersion::Number(number)) => Some(i32::try_from(number).unwrap_or(0)),
        };
        if number.is_some_and(|number: i32| number < 1) {
            return Err(usage_error(
                format!("{context}: {part}_schema_version is not a version"),
                "write a number from 1 to 2147483647, or \"latest\"",
            ));
        }
        Ok(Some(SchemaChoice {
            subject,
            version: number.map(i32::unsigned_abs),
        }))
    }
}
