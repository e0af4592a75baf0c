//! Records why a value does not fit its type, and explains it.
//!
//! Trying the branches of a union fails often, so a failure is only a few numbers. The message and
//! the path are derived from them once the whole value has failed.

use super::limits::{MAX_BYTES, MAX_DEPTH};
use super::node::TypeNode;
use super::types::AvroType;
use crate::core::formats::json::{JsonKind, JsonScanner, unescaped};
use crate::core::text::quote;

#[derive(Clone, Copy)]
pub(super) enum Misfit {
    /// The value is of another type, or a string has another format.
    Type,
    Range,
    /// The number would have to be rounded.
    Inexact,
    UnknownMember,
    DuplicateMember,
    /// The field at this position has neither a member nor a default.
    MissingMember(usize),
    /// The object fits both of these record types.
    Ambiguous(usize, usize),
    Syntax,
    TooDeep,
    TooLarge,
    TooManySteps,
}

impl Misfit {
    /// Returns whether the other branches of an enclosing union must not be tried.
    pub(super) fn is_final(self) -> bool {
        matches!(
            self,
            Self::Ambiguous(..)
                | Self::Syntax
                | Self::TooDeep
                | Self::TooLarge
                | Self::TooManySteps
        )
    }
}

#[derive(Clone, Copy)]
pub(super) struct EncodeFailure {
    pub misfit: Misfit,
    /// The index of the type that the value does not fit.
    pub of_type: usize,
    /// The offset of the value in the text.
    pub at: usize,
    /// The offset up to which the text was read.
    pub reached: usize,
}

impl EncodeFailure {
    /// Explains a failure to encode `text`, which is JSON unless `is_plain` is set. The message starts
    /// with the path of the value, such as `$.items[2].price`.
    #[cold]
    pub(super) fn explain(self, nodes: &[TypeNode], text: &[u8], is_plain: bool) -> String {
        let mut path = path_at(text, self.at);
        let expected = describe(self.of_type, nodes);
        // The message reaches logs and HTTP responses, so it never contains the value.
        let found = match JsonScanner::new(text, self.at).token() {
            _ if is_plain => "a text",
            Some((JsonKind::String, _)) => "a string",
            Some((JsonKind::Array, _)) => "an array",
            Some((JsonKind::Object, _)) => "an object",
            Some((_, b"true" | b"false")) => "a boolean",
            Some((_, b"null")) | None => "null",
            Some(_) => "a number",
        };
        let problem = match self.misfit {
            Misfit::Type => format!("expected {expected}, found {found}"),
            Misfit::Range => format!("the value is out of range for {expected}"),
            Misfit::Inexact => format!("the value would have to be rounded to fit {expected}"),
            Misfit::UnknownMember => format!("{expected} has no such field"),
            Misfit::DuplicateMember => "the member appears more than once".to_owned(),
            Misfit::MissingMember(at) => {
                let AvroType::Record { fields, .. } = &nodes[self.of_type].definition else {
                    unreachable!("only a record has fields")
                };
                path += &member(fields[at].name.as_bytes());
                let default = if fields[at].default.is_some() {
                    "an invalid"
                } else {
                    "no"
                };
                format!("the member is missing, and the field of {expected} has {default} default")
            }
            Misfit::Ambiguous(one, other) => format!(
                "the object fits both {} and {}; wrap it in an object whose only member has the full name of its record, or set payload_record",
                describe(one, nodes),
                describe(other, nodes)
            ),
            Misfit::Syntax if self.at == text.len() => "the JSON ends unexpectedly".to_owned(),
            Misfit::Syntax => format!("invalid JSON at byte {}", self.at + 1),
            Misfit::TooDeep => format!("the nesting exceeds {MAX_DEPTH} levels"),
            Misfit::TooLarge => format!("the size exceeds {} MiB", MAX_BYTES >> 20),
            Misfit::TooManySteps => {
                "choosing union branches and adding defaults exceeds the work limit".to_owned()
            }
        };
        format!("{path}: {problem}")
    }
}

/// Describes the values of a type, as the object of "expected".
pub(super) fn describe(of_type: usize, nodes: &[TypeNode]) -> String {
    let text = match &nodes[of_type].definition {
        AvroType::Null => "null",
        AvroType::Boolean => "a boolean",
        AvroType::Int => "an int",
        AvroType::Long => "a long",
        AvroType::Float => "a float",
        AvroType::Double => "a double",
        AvroType::String => "a string",
        AvroType::Bytes(None) => "bytes in base64",
        AvroType::Bytes(Some(size)) => &format!("a fixed of size {size} in base64"),
        AvroType::Enum { name, .. } => &format!("a symbol of enum {}", shortened(name)),
        AvroType::Decimal {
            precision, scale, ..
        } => &format!("a decimal({precision}, {scale})"),
        AvroType::BigDecimal => "a decimal",
        AvroType::Uuid | AvroType::BinaryUuid(_) => "a UUID",
        AvroType::Date => "a date",
        AvroType::Time(_) => "a time of day without an offset",
        AvroType::Timestamp(_) => "a timestamp",
        AvroType::LocalTimestamp(_) => "a timestamp without an offset",
        AvroType::Array(_) => "an array",
        AvroType::Map(_) => "a map",
        AvroType::Record { name, .. } => &format!("record {}", shortened(name)),
        AvroType::Union(branches) if !(1..=6).contains(&branches.len()) => {
            &format!("one of the {} types of a union", branches.len())
        }
        AvroType::Union(branches) => {
            &Vec::from_iter(branches.iter().map(|at| describe(*at, nodes))).join(" or ")
        }
    };
    text.to_owned()
}

/// Returns the start of `text`, escaped for a message.
pub(super) fn shortened(text: impl AsRef<[u8]>) -> String {
    const MAX_CHARS: usize = 80;
    let text = String::from_utf8_lossy(text.as_ref());
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", quote::text(&text[..end])),
        None => quote::text(&text).into_owned(),
    }
}

fn quoted(text: &[u8]) -> String {
    format!("\"{}\"", shortened(text).replace('"', "\\\""))
}

/// Returns the step of a path that selects a member.
fn member(name: &[u8]) -> String {
    if !name.is_empty()
        && name
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
    {
        format!(".{}", shortened(name))
    } else {
        format!("[{}]", quoted(name))
    }
}

/// Returns the path of the value at offset `at`. The text before it must be valid JSON so far.
fn path_at(text: &[u8], at: usize) -> String {
    enum Step<'a> {
        Element(usize),
        /// The name is `None` until it has been read.
        Member(Option<&'a [u8]>),
    }
    let mut steps = Vec::new();
    let mut json = JsonScanner::new(text, 0);
    while let Some(byte) = json.peek().filter(|_| json.at < at) {
        match (byte, steps.last_mut()) {
            (b'"', last) => {
                let Some(string) = json.string() else { break };
                if let Some(Step::Member(name @ None)) = last {
                    *name = Some(string);
                }
                continue;
            }
            (b'[', _) => steps.push(Step::Element(0)),
            (b'{', _) => steps.push(Step::Member(None)),
            (b']' | b'}', _) => drop(steps.pop()),
            (b',', Some(Step::Element(index))) => *index += 1,
            (b',', Some(Step::Member(name))) => *name = None,
            _ => {}
        }
        json.at += 1;
    }
    let steps = steps.iter().map(|step| match step {
        Step::Element(index) => format!("[{index}]"),
        Step::Member(name) => name.map(|raw| member(&unescaped(raw))).unwrap_or_default(),
    });
    format!("${}", steps.collect::<String>())
}
