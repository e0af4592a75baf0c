//! The Avro schemas of the load's payloads, and a check of the records' values.

use serde_json::{Value, json};

use crate::support::oracle::Message;
use crate::support::registry::Registry;

/// A schema registry with one subject, which gets a new version at each outage.
pub struct Schemas {
    pub registry: Registry,
    subject: String,
    /// The id of each version.
    ids: Vec<u32>,
}

impl Schemas {
    pub fn start(topic: &str) -> Self {
        let mut schemas = Schemas {
            registry: Registry::start(),
            subject: format!("{topic}-value"),
            ids: Vec::new(),
        };
        schemas.add_version();
        schemas
    }

    pub fn add_version(&mut self) {
        let schema = json!({ "type": "record", "name": "OrderPaid", "fields": [
            { "name": "order", "type": "long" },
            { "name": "revision", "type": "long" },
            { "name": "large", "type": "string", "default": "" },
            { "name": "version", "type": "int", "default": self.ids.len() },
        ]});
        let id = self.registry.register(&self.subject, &schema.to_string());
        self.ids.push(id);
    }

    /// Returns the order and the revision, or `None` if the value does not fit the schema that it names.
    fn decode(&self, value: &[u8]) -> Option<[u64; 2]> {
        let (id, mut rest) = value.strip_prefix(&[0])?.split_first_chunk()?;
        let fields = [long(&mut rest)?, long(&mut rest)?];
        let length = usize::try_from(long(&mut rest)?).ok()?;
        rest = rest.get(length..)?;
        let version = usize::try_from(long(&mut rest)?).ok()?;
        (rest.is_empty() && *self.ids.get(version)? == u32::from_be_bytes(*id)).then_some(fields)
    }
}

/// Reads an Avro `long` that is not negative: a zig-zag number in groups of seven bits.
fn long(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_at(bytes.iter().position(|byte| *byte < 0x80)? + 1);
    *bytes = rest;
    let groups = number.iter().rev().map(|byte| u64::from(byte & 0x7f));
    let zig_zag = groups.fold(0, |high, low| (high << 7) | low);
    (zig_zag % 2 == 0).then_some(zig_zag / 2)
}

/// Returns the ids of the records whose value does not name their own key and revision.
pub fn altered(records: &[Message], schemas: Option<&Schemas>) -> Vec<String> {
    let is_intact = |record: &Message| {
        let value = record.value.as_deref()?;
        let fields = match schemas {
            Some(schemas) => schemas.decode(value)?,
            None => {
                let json: Value = serde_json::from_slice(value).ok()?;
                [json["order"].as_u64()?, json["revision"].as_u64()?]
            }
        };
        Some(fields.map(|number| number.to_string()) == [record.key(), record.header("revision")?])
    };
    let altered = records
        .iter()
        .filter(|record| is_intact(record) != Some(true));
    altered.map(Message::id).collect()
}
