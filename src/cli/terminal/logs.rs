//! Escapes data in the log, whichever module or library has written the line.

use std::io::{self, Write};

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

use crate::core::quote;
use crate::output::suggestions::{with_options, with_options_in_json};

/// Formats the message and the fields of a text log line, with hidden characters escaped.
pub(crate) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut line = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut line), fields)?;
        writer.write_str(&with_options(&quote::visible(&line)))
    }
}

/// Writes JSON log lines to stderr. JSON itself requires escapes only for the characters below U+0020.
pub(crate) struct EscapedJson;

impl Write for EscapedJson {
    /// `line` is a whole log line: tracing-subscriber formats an event into a buffer and writes that once.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        io::stderr().write_all(with_options_in_json(&quote::lines(&text)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
