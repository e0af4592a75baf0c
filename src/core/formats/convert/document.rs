//! Parses JSON as Jackson's `ObjectMapper.readTree` does. The result is a flat list of 8-byte entries
//! that refer to the source, so parsing needs neither recursion nor copies.

use std::borrow::Cow;

use strum::VariantArray;

use super::unexpanded::UnexpandedReason::{self, InvalidJson, TooDeep, TooLong};
use crate::core::formats::json::{JsonKind, JsonScanner, unescaped};

/// The maximum nesting depth, for reading and writing. This and the next two limits are those of
/// `StreamReadConstraints` in Jackson 2.21, which treats input beyond them as invalid.
pub(super) const MAX_DEPTH: usize = 1000;
const MAX_NUMBER_DIGITS: usize = 1000;
const MAX_NAME_CHARS: usize = 50_000;

/// A tag of 4 bits and two numbers of 30 bits.
///
/// A node is an entry with its [`JsonKind`] and the range of its text. That of an array or object is
/// followed by an entry that ends with the index after its descendants. That of a member follows
/// its name's.
#[derive(Clone, Copy)]
struct Entry(u64);

impl Entry {
    const MAX: usize = (1 << 30) - 1;
    /// The tag of a name that duplicates an earlier one.
    const DUPLICATE: usize = 14;
    /// The tag of a value that a duplicate name replaces. It has the index of the new value, and the index after the old one.
    const REPLACED: usize = 15;

    fn new(tag: usize, start: usize, end: usize) -> Self {
        Entry((tag as u64) << 60 | (start as u64) << 30 | end as u64)
    }

    fn tag(self) -> usize {
        (self.0 >> 60) as usize
    }

    fn start(self) -> usize {
        (self.0 >> 30) as usize & Entry::MAX
    }

    fn end(self) -> usize {
        self.0 as usize & Entry::MAX
    }
}

/// A parsed JSON value. Its nodes are identified by their index, and the root has index 0.
pub(super) struct JsonDocument<'a> {
    source: &'a [u8],
    entries: Vec<Entry>,
    /// Whether only whitespace follows the value.
    pub is_complete: bool,
}

impl<'a> JsonDocument<'a> {
    /// Parses the first JSON value in `source`, and ignores any text after it. With
    /// `keeps_duplicates`, which is faster, an object can have several members of one name.
    pub(super) fn parse(
        source: &'a [u8],
        keeps_duplicates: bool,
    ) -> Result<Self, UnexpandedReason> {
        // There is at most one entry for each byte, and one more for each open bracket.
        if source.len() + MAX_DEPTH > Entry::MAX {
            return Err(TooLong);
        }
        let entries = Vec::with_capacity(source.len() / 6 + 8);
        let mut document = JsonDocument {
            source,
            entries,
            is_complete: false,
        };
        let mut json = JsonScanner::like_jackson(source);
        // The arrays and objects that enclose the current position.
        let mut open = Vec::new();
        document.push_value(&mut json, &mut open)?;
        while let Some(&parent) = open.last() {
            let (entry, count) = (document.entries[parent], document.entries.len());
            let is_object = entry.tag() == JsonKind::Object as usize;
            let close = if is_object { b'}' } else { b']' };
            if json
                .has_item(close, count == parent + 2)
                .ok_or(InvalidJson)?
            {
                if is_object {
                    document.push_name(&mut json)?;
                }
                document.push_value(&mut json, &mut open)?;
                continue;
            }
            open.pop();
            document.entries[parent] = Entry::new(entry.tag(), entry.start(), json.at);
            document.entries[parent + 1] = Entry::new(0, 0, count);
            if is_object && !keeps_duplicates {
                document.merge_duplicates(parent);
            }
        }
        document.is_complete = json.peek().is_none();
        Ok(document)
    }

    fn push_name(&mut self, json: &mut JsonScanner<'_>) -> Result<(), UnexpandedReason> {
        let raw = json.string().ok_or(InvalidJson)?;
        // Jackson counts UTF-16 code units.
        if raw.len() > MAX_NAME_CHARS
            && String::from_utf8_lossy(&unescaped(raw))
                .encode_utf16()
                .count()
                > MAX_NAME_CHARS
        {
            return Err(TooLong);
        }
        self.entries
            .push(Entry::new(0, json.at - 1 - raw.len(), json.at - 1));
        json.accept(b':').then_some(()).ok_or(InvalidJson)
    }

    /// Adds a scalar, or opens an array or object.
    fn push_value(
        &mut self,
        json: &mut JsonScanner<'_>,
        open: &mut Vec<usize>,
    ) -> Result<(), UnexpandedReason> {
        json.peek();
        let start = json.at;
        let (kind, text) = json.token().ok_or(InvalidJson)?;
        self.entries.push(Entry::new(kind as usize, start, json.at));
        match kind {
            JsonKind::Array | JsonKind::Object if open.len() == MAX_DEPTH => return Err(TooDeep),
            JsonKind::Array | JsonKind::Object => {
                open.push(self.entries.len() - 1);
                self.entries.push(Entry(0)); // completed at the closing bracket
            }
            JsonKind::Integer | JsonKind::Real
                if text.iter().filter(|byte| byte.is_ascii_digit()).count() > MAX_NUMBER_DIGITS =>
            {
                return Err(TooLong);
            }
            _ => {}
        }
        Ok(())
    }

    /// Resolves duplicate names: the first member with a name gets the value of the last one.
    fn merge_duplicates(&mut self, object: usize) {
        for same in self
            .sorted_members(object)
            .chunk_by(|one, other| one.0 == other.0)
        {
            let first = same[0].1;
            for &(_, later) in &same[1..] {
                self.entries[later - 1] = Entry::new(Entry::DUPLICATE, 0, 0);
                self.entries[first] = Entry::new(Entry::REPLACED, later, self.after(first));
            }
        }
    }

    /// Returns the index of the value that has replaced node `at`, or else `at`.
    fn current(&self, at: usize) -> usize {
        let entry = self.entries[at];
        if entry.tag() == Entry::REPLACED {
            entry.start()
        } else {
            at
        }
    }

    /// Returns the index after node `at` and its descendants.
    fn after(&self, at: usize) -> usize {
        match self.entries[at].tag() {
            Entry::REPLACED => self.entries[at].end(),
            tag if tag >= JsonKind::Array as usize => self.entries[at + 1].end(),
            _ => at + 1,
        }
    }

    fn span(&self, at: usize) -> &'a [u8] {
        let entry = self.entries[at];
        &self.source[entry.start()..entry.end()]
    }

    pub(super) fn kind(&self, at: usize) -> JsonKind {
        JsonKind::VARIANTS[self.entries[self.current(at)].tag()]
    }

    /// Returns the source text of a node, with the quotes of a string.
    pub(super) fn text(&self, at: usize) -> &'a [u8] {
        self.span(self.current(at))
    }

    /// Returns the name of a member as it is written, without quotes.
    pub(super) fn raw_name(&self, member: usize) -> &'a [u8] {
        self.span(member - 1)
    }

    pub(super) fn name(&self, member: usize) -> Cow<'a, [u8]> {
        unescaped(self.raw_name(member))
    }

    pub(super) fn same_name(&self, one: usize, other: usize) -> bool {
        one == other || self.name(one) == self.name(other)
    }

    /// Returns the elements of an array or the members of an object. A duplicate name appears once,
    /// at its first position and with its last value.
    pub(super) fn children(&self, at: usize) -> impl Iterator<Item = usize> {
        let names = usize::from(self.kind(at) == JsonKind::Object);
        let at = self.current(at);
        let end = self.after(at);
        let child = move |next: usize| (next < end).then_some(next + names);
        std::iter::successors(child(at + 2), move |at| child(self.after(*at)))
            .filter(move |at| self.entries[at - names].tag() != Entry::DUPLICATE)
    }

    /// Returns the last member with this name, if node `at` is an object that has one.
    pub(super) fn member(&self, at: usize, name: &str) -> Option<usize> {
        let members = (self.kind(at) == JsonKind::Object).then(|| self.children(at))?;
        members
            .filter(|member| self.name(*member) == name.as_bytes())
            .last()
    }

    /// Returns the members of an object in the order of their names.
    pub(super) fn sorted_members(&self, object: usize) -> Vec<(Cow<'a, [u8]>, usize)> {
        let mut members = Vec::from_iter(self.children(object).map(|at| (self.name(at), at)));
        members.sort_unstable();
        members
    }
}
