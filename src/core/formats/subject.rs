//! Names the registered schema with which a key or a payload is encoded as Avro.

use std::fmt;

use crate::core::mapping::record::Unpublishable;
use crate::core::mapping::template::Template;
use crate::core::text::quote;

/// The placeholder for the record's topic. It has no braces, because a column can be named `topic`.
const TOPIC: &str = "<topic>";
/// The maximum length of a subject, which comes from row data and becomes part of a URL.
const SUBJECT_BYTES_MAX: usize = 500;

/// The configured subject and version of a key's or a payload's schema.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaChoice {
    pub subject: SubjectTemplate,
    /// `None` stands for the latest version.
    pub version: Option<u32>,
}

/// A template for subjects or for the names of records, such as `<topic>-value` or `com.example.{type}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubjectTemplate(Template);

impl SubjectTemplate {
    /// Parses a template. The error describes the syntax problem.
    pub fn parse(source: &str) -> Result<Self, &'static str> {
        let is_valid = |text: &String| !text.replace(TOPIC, "").contains(['}', '<', '>']);
        let template = Template::parse(source)
            .ok()
            .filter(|template| template.texts.iter().all(is_valid));
        let template = template.ok_or("has a placeholder that is neither <topic> nor {column}")?;
        check_subject(source.as_bytes()).and(Ok(SubjectTemplate(template)))
    }

    /// Returns the columns that the template refers to, in order.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.0.columns.iter().map(String::as_str)
    }

    /// Returns the subject of all events in `topic`, or `None` if it depends on their columns.
    pub fn of_topic(&self, topic: &str) -> Option<String> {
        let mut subject = Vec::new();
        self.write(topic, &[], &mut subject).ok()?;
        String::from_utf8(subject).ok()
    }

    /// Replaces `out` with the name for an event whose `columns` have these names and values.
    pub(in crate::core) fn write(
        &self,
        topic: &str,
        columns: &[(&str, Option<&[u8]>)],
        out: &mut Vec<u8>,
    ) -> Result<(), Unpublishable> {
        // The only angle brackets are those of `<topic>`.
        let constant = |text: &str, out: &mut Vec<u8>| {
            for (at, part) in text.split(['<', '>']).enumerate() {
                out.extend(if at % 2 == 0 { part } else { topic }.as_bytes());
            }
        };
        let value_of = |name| columns.iter().find(|(known, _)| *known == name)?.1;
        self.0.write(self.columns().map(value_of), constant, out).map_err(|column| {
            Unpublishable::Refused(format!("column {column:?} is NULL, but the schema's subject or record is named after it"))
        })
    }
}

impl fmt::Display for SubjectTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.source)
    }
}

/// Validates the output of [`SubjectTemplate::write`]. Waiting for an invalid subject would never end.
pub(in crate::core) fn subject_name(written: &[u8]) -> Result<&str, Unpublishable> {
    check_subject(written).map_err(|why| {
        let subject = String::from_utf8_lossy(written);
        Unpublishable::Refused(format!("subject {} {why}", quote::value(&subject)))
    })
}

/// Returns the prefix that names the schema context of a subject, such as `:.team:`, or else nothing.
pub fn context_of(subject: &str) -> &str {
    let end = subject.strip_prefix(":.").and_then(|rest| rest.find(':'));
    end.map_or("", |end| &subject[..end + 3])
}

fn check_subject(subject: &[u8]) -> Result<&str, &'static str> {
    match std::str::from_utf8(subject) {
        Err(_) => Err("is not valid UTF-8"),
        Ok("") => Err("is empty"),
        Ok("." | "..") => Err("cannot be part of a URL"),
        Ok(text) if text.len() > SUBJECT_BYTES_MAX => Err("is longer than 500 bytes"),
        Ok(text) if text.contains(char::is_control) => Err("contains a control character"),
        Ok(text) => Ok(text),
    }
}
