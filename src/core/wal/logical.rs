//! Turns a logical decoding message (`pg_logical_emit_message`) into a row, so that everything after
//! this module treats it like an insert.
//!
//! The row has a column for each member of the content that the configuration names, and a last
//! column with the whole content. Content that has no such row gives one that is unpublishable, so
//! `on_poison` applies to it.
//!
//! A string that is the `timestamp_column` is read as a time in RFC 3339 format. An integer beyond
//! 64 bits acts as `text`, and `true` and `false` as `boolean`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use postgres_types::Type;

use crate::core::formats::bytes::parse;
use crate::core::formats::convert::{Format, JsonObject};
use crate::core::mapping::hazards::{Hazard, Hazards, OWN_PREFIX};
use crate::core::mapping::outbox_config::{Outbox, Time};
use crate::core::mapping::record::murmur2;
use crate::core::mapping::routing::Router;
use crate::core::mapping::row::RowFormat;
use crate::core::wal::pgoutput::{Column, Message, Relation, Tuple, Value, decode, encode, texts};

/// The size of the largest content that is parsed.
pub const CONTENT_BYTES_MAX: usize = 16 << 20;
/// The number of row formats that are cached for one prefix.
const FORMATS_MAX: usize = 256;
/// The capacity that the row buffer keeps after a large message.
const BUFFER_BYTES: usize = 1 << 20;
/// The type OID that stands for a member which the content lacks.
const ABSENT: u32 = 0;

/// Returns the number that takes the place of a table's OID for a prefix. Witness records and parked
/// events store it, so it must not change.
pub fn prefix_id(prefix: &str) -> u32 {
    murmur2(prefix.as_bytes()).cast_unsigned() | 1 << 31
}

/// The configured prefixes of a [`Router`].
#[derive(Default)]
pub struct MessageSource {
    prefixes: Vec<Prefix>,
    types: Vec<u32>,
    /// The format and the Insert message of the last row.
    format: Option<Arc<RowFormat>>,
    insert: Vec<u8>,
}

/// Identifies a configured prefix within its [`MessageSource`].
#[derive(Debug, Clone, Copy)]
pub struct PrefixIndex(usize);

pub(in crate::core) struct Prefix {
    text: String,
    pub id: u32,
    /// The index of the entry in the router.
    pub table: u16,
    outbox: Outbox,
    /// The names of the members that the configuration reads.
    names: Vec<String>,
    /// The row format for each combination of those members' types.
    formats: BTreeMap<Vec<u32>, Arc<RowFormat>>,
}

impl MessageSource {
    pub fn new(router: &Router) -> Self {
        let prefixes = (0..).zip(&router.tables).filter_map(|(table, plan)| {
            let outbox = plan.outbox();
            let text = outbox.prefix.clone()?;
            let names = BTreeSet::from_iter(outbox.columns().flat_map(|(names, _)| names.0));
            Some(Prefix {
                text,
                id: plan.mapping.oid,
                table,
                outbox: outbox.clone(),
                names: Vec::from_iter(names),
                formats: BTreeMap::new(),
            })
        });
        MessageSource {
            prefixes: prefixes.collect(),
            ..MessageSource::default()
        }
    }

    pub fn find(&self, prefix: &[u8]) -> Option<PrefixIndex> {
        let mut all = self.prefixes.iter();
        all.position(|known| known.text.as_bytes() == prefix)
            .map(PrefixIndex)
    }

    /// Counts a message that is ignored, unless the stream publishes no messages at all.
    pub(in crate::core) fn count_ignored(&self, prefix: &[u8], hazards: &mut Hazards) {
        if !self.prefixes.is_empty() && prefix != OWN_PREFIX.as_bytes() {
            hazards.record(Hazard::IgnoredPrefix, prefix);
        }
    }

    pub fn find_by_id(&self, id: u32) -> Option<PrefixIndex> {
        self.ids().position(|known| known == id).map(PrefixIndex)
    }

    pub(in crate::core) fn get(&self, prefix: PrefixIndex) -> &Prefix {
        &self.prefixes[prefix.0]
    }

    pub(in crate::core) fn ids(&self) -> impl Iterator<Item = u32> {
        self.prefixes.iter().map(|prefix| prefix.id)
    }

    /// Returns the format and the Insert message of the row for a message's content.
    pub fn row(
        &mut self,
        router: &Router,
        prefix: PrefixIndex,
        content: &[u8],
    ) -> (&Arc<RowFormat>, &[u8]) {
        let prefix = &mut self.prefixes[prefix.0];
        let mut values = vec![None; prefix.names.len()];
        self.types.clear();
        self.types.resize(values.len(), ABSENT);
        let format = match prefix.extract(content, &mut self.types, &mut values) {
            Ok(()) => prefix.cached_format(router, &self.types),
            Err(defect) => Arc::new(prefix.format(router, &self.types, Some(defect))),
        };
        // A dead letter removes the marker of an unconvertible value, which this might resemble.
        let marked =
            (texts::unmarked(content).len() < content.len()).then(|| texts::marked(content));
        let content = marked.as_deref().unwrap_or(content);
        self.insert.clear();
        self.insert.shrink_to(BUFFER_BYTES.max(2 * content.len()));
        let values = values.iter().map(Option::as_deref).chain([Some(content)]);
        encode::insert(prefix.id, values, &mut self.insert);
        (self.format.insert(format), &self.insert)
    }

    /// Returns the row for the stored copy of a parked message, whose only column is the content.
    pub fn parked_row(
        &mut self,
        router: &Router,
        prefix: PrefixIndex,
        copy: Tuple<'_>,
    ) -> (Arc<RowFormat>, Tuple<'_>) {
        let content = copy.values().next().and_then(Value::text);
        let (format, insert) = self.row(router, prefix, content.unwrap_or_default());
        let Ok(Message::Insert { new, .. }) = decode(insert) else {
            unreachable!("the row was just encoded")
        };
        (Arc::clone(format), new)
    }
}

impl Prefix {
    /// Stores the type and the text of each configured member. Returns why the content is invalid,
    /// if it is.
    fn extract<'a>(
        &self,
        content: &'a [u8],
        types: &mut [u32],
        values: &mut [Option<Cow<'a, [u8]>>],
    ) -> Result<(), String> {
        if content.len() > CONTENT_BYTES_MAX {
            return Err(format!(
                "the message content has {} bytes, and the limit is {CONTENT_BYTES_MAX}",
                content.len()
            ));
        }
        if std::str::from_utf8(content).is_err() {
            return Err("the message content is not valid UTF-8; in a database with another encoding, emit convert_to(content, 'UTF8')".to_owned());
        }
        let object =
            JsonObject::parse(content, true).map_err(|why| format!("the message content {why}"))?;
        let mut defect = None;
        for (name, value) in object.members() {
            let mut names = self.names.iter();
            let Some(at) = names.position(|known| known.as_bytes() == &*name) else {
                continue;
            };
            let name = &self.names[at];
            types[at] = self.column_type(name, value.0).oid();
            values[at] = match value.0 {
                b"-0" => Some(Cow::Borrowed(b"0")), // as in an integer column
                _ => value.text(),
            };
            let Some(Cow::Owned(decoded)) = &values[at] else {
                continue;
            };
            // Ids, keys and topics are stored in PostgreSQL's text and jsonb, which cannot hold NUL.
            let invalid = if decoded.contains(&0) && !self.outbox.payload.0.contains(name) {
                "a NUL character"
            } else if value.has_lone_surrogate() {
                "half a surrogate pair"
            } else {
                continue;
            };
            values[at] = None;
            defect = Some(format!(
                "member {name:?} of the message content contains {invalid}"
            ));
        }
        defect.map_or(Ok(()), Err)
    }

    /// Returns the type of the column that a member stands for.
    fn column_type(&self, name: &String, json: &[u8]) -> Type {
        let outbox = &self.outbox;
        let is_time = matches!(&outbox.timestamp, Time::Column(time, _) if time.0.contains(name));
        let format = if outbox.key.0.contains(name) {
            outbox.key_form
        } else if outbox.payload.0.contains(name) {
            outbox.payload_form
        } else {
            outbox.header_form
        };
        match json[0] {
            b'"' if is_time => Type::TIMESTAMPTZ,
            b'"' | b'n' => Type::TEXT,
            b't' | b'f' => Type::BOOL,
            b'[' | b'{' => Type::JSON,
            // This is Debezium's choice, but the width of a binary integer must not vary.
            _ if format != Format::Integer && parse::<i32>(json).is_some() => Type::INT4,
            _ if parse::<i64>(json).is_some() => Type::INT8,
            _ if is_time => Type::NUMERIC,
            _ if json.iter().any(|byte| b".eE".contains(byte)) => Type::FLOAT8,
            _ => Type::TEXT, // no other type keeps all digits in every format
        }
    }

    fn cached_format(&mut self, router: &Router, types: &[u32]) -> Arc<RowFormat> {
        if let Some(format) = self.formats.get(types) {
            return Arc::clone(format);
        }
        if self.formats.len() == FORMATS_MAX {
            self.formats.clear();
        }
        let format = Arc::new(self.format(router, types, None));
        self.formats.insert(types.to_vec(), Arc::clone(&format));
        format
    }

    /// Binds the row whose members have these types. A column without a name is not read.
    fn format(&self, router: &Router, types: &[u32], mut defect: Option<String>) -> RowFormat {
        let column = |name: &str, type_oid| Column {
            name: name.to_owned(),
            type_oid,
        };
        let present = self
            .names
            .iter()
            .zip(types)
            .map(|(name, &oid)| column(if oid == ABSENT { "" } else { name }, oid));
        let columns = present.chain([column("", Type::TEXT.oid())]).collect();
        let mut relation = Relation {
            oid: self.id,
            schema: String::new(),
            name: self.text.clone(),
            columns,
        };
        let payload = self.outbox.container(&self.outbox.payload);
        let lacks_payload = payload.is_some_and(|names| names.find(&relation).is_err());
        for (names, is_optional) in self.outbox.columns() {
            if is_optional || names.find(&relation).is_ok() {
                continue;
            }
            if !self.outbox.leaves_out_missing {
                defect.get_or_insert(format!("the message content has no member {names}"));
            }
            if let Some(at) = self.names.iter().position(|name| names.0.contains(name)) {
                relation.columns[at] = column(&self.names[at], Type::TEXT.oid());
            }
        }
        let format = router.plan(self.table).bind(self.table, relation);
        RowFormat {
            defect,
            lacks_payload,
            ..format.expect("the row has every required column")
        }
    }
}
