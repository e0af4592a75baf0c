//! The file of `parked --give-up-from`, which names one event on each line.

use std::collections::HashMap;
use std::path::Path;

use crate::config::read_text;
use crate::core::plural::counted_as;
use crate::core::{Step, quote, quote::Command};
use crate::error::{Error, Result};
use crate::state::undelivered::parked::QuarantineEntry;

/// An error describes at most this many lines, and shows this many characters of each.
const SHOWN_LINES: usize = 5;
const SHOWN_CHARACTERS: usize = 200;

/// The events that each text denotes.
type Index<'a> = HashMap<String, Vec<&'a QuarantineEntry>>;

pub(super) struct IdFile {
    name: String,
    /// The lines that are not blank, with their numbers.
    lines: Vec<(usize, String)>,
}

impl IdFile {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let text = read_text(path, "--give-up-from file")?.replace("\r\n", "\n");
        let lines = (1..).zip(text.split(['\n', '\r']).map(str::to_owned));
        let lines = Vec::from_iter(lines.filter(|(_, line)| !line.trim().is_empty()));
        let name = quote::value(&path.to_string_lossy());
        if lines.is_empty() {
            return Err(Error::usage(format!("file {name} has no event ids"))
                .with_hint("write one id on each line"));
        }
        Ok(IdFile { name, lines })
    }

    /// Returns the event of each line. Fails unless each names another parked event, and only one.
    pub(super) fn resolve<'a>(
        &self,
        events: &'a [QuarantineEntry],
    ) -> Result<Vec<&'a QuarantineEntry>> {
        let literal = self.index(events, |name| vec![name.to_owned()]);
        let printed = self.index(events, printed_forms);
        let mut first_lines = HashMap::new();
        let (mut resolved, mut problems, mut invalid) = (Vec::new(), Vec::new(), 0);
        for (number, line) in &self.lines {
            // Spaces and quotes can be part of an id, so the exact text takes precedence.
            let matches = [&literal[line], &literal[line.trim()], &printed[line.trim()]];
            let matches = matches.into_iter().find(|events| !events.is_empty());
            let problem = match matches.map_or(&[][..], Vec::as_slice) {
                [] => "is not parked".to_owned(),
                [event] if !event.is_parked() => "is a dead letter".to_owned(),
                [event] => match *first_lines.entry(event.row_id).or_insert(number) {
                    first if first != number => format!("repeats line {first}"),
                    _ => {
                        resolved.push(*event);
                        continue;
                    }
                },
                [first, second, ..] => ambiguity(first, second),
            };
            invalid += 1;
            if problems.len() < SHOWN_LINES {
                let shown = String::from_iter(line.chars().take(SHOWN_CHARACTERS));
                problems.push(format!("line {number}: {} {problem}", quote::value(&shown)));
            }
        }
        if invalid == 0 {
            return Ok(resolved);
        }
        let invalid = counted_as(invalid, "line is", "lines are");
        Err(Error::usage(format!(
            "nothing was discarded, because {invalid} invalid in {}",
            self.name
        ))
        .because(problems.join("; "))
        .with_hint(
            "write the id of one parked event on each line, without a header or other columns",
        )
        .with_step(Step::with(
            "to list the parked events, run",
            Command::tailer("parked --json"),
        )))
    }

    /// Finds the events for each line, trimmed and not, by these `forms` of their names.
    fn index<'a>(
        &self,
        events: &'a [QuarantineEntry],
        forms: fn(&str) -> Vec<String>,
    ) -> Index<'a> {
        let texts = self
            .lines
            .iter()
            .flat_map(|(_, line)| [line.as_str(), line.trim()]);
        let mut index = Index::from_iter(texts.map(|text| (text.to_owned(), Vec::new())));
        for event in events {
            for form in event.names().iter().flat_map(|name| forms(name)) {
                if let Some(found) = index.get_mut(&form)
                    && found.last().is_none_or(|last| last.row_id != event.row_id)
                {
                    found.push(event);
                }
            }
        }
        index
    }
}

/// Returns a name as `parked` lists it, and as JSON and CSV quote it.
fn printed_forms(name: &str) -> Vec<String> {
    vec![
        quote::text(name).into_owned(),
        quote::value(name),
        quote::shell(name).into_owned(),
        serde_json::Value::from(name).to_string(),
        format!("\"{}\"", name.replace('"', "\"\"")),
    ]
}

/// Says how to choose between two events that a line denotes.
fn ambiguity(first: &QuarantineEntry, second: &QuarantineEntry) -> String {
    let ([.., first], [.., second]) = (first.names(), second.names());
    if first == second {
        return "is ambiguous even within its key (--give-up discards the oldest event)".to_owned();
    }
    let [first, second] = [first, second].map(|name| quote::value(&name));
    format!("is ambiguous (write table/id/key, such as {first} or {second})")
}
