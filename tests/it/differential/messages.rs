//! Generates the contents of logical decoding messages, whose members vary in type from one to the next.

use fastrand::Rng;
use serde_json::Value;

use super::values::{self, pick};

/// The shape of the contents that one connector receives.
pub struct Contents {
    /// The member that becomes a header.
    pub header: String,
    /// Whether the router expands a payload that is a string with JSON in it. If it does not, `adopt`
    /// reports such payloads as a difference, and none is generated.
    pub expands: bool,
}

impl Contents {
    /// Returns an event id, a payload and a content. If `last` is true, both Debezium and the worker can publish it.
    pub fn generate(
        &self,
        random: &mut Rng,
        connector: &str,
        number: usize,
        last: bool,
    ) -> (String, String, String) {
        let id = if random.bool() {
            Value::from(number)
        } else {
            Value::from(format!("M-{number}"))
        };
        let [key, header, payload] = if last {
            ["42", "\"last\"", "{\"last\": true}"].map(str::to_owned)
        } else {
            [
                // Use few seeds, so that keys recur.
                scalar(&mut Rng::with_seed(random.u64(..12))),
                scalar(random),
                self.payload(random),
            ]
        };
        let topic = pick(random, &["Order", "customer"]);
        let mut members = [
            format!("\"id\": {id}"),
            format!("\"aggregatetype\": \"{connector}.{topic}\""),
            format!("\"aggregateid\":{key}"),
            format!("\"{}\": {header}", self.header),
            format!("\"payload\": {payload}"),
            "\"unused\": [{\"id\": 0}]".to_owned(),
        ];
        random.shuffle(&mut members);
        let id = id.as_str().map_or_else(|| id.to_string(), str::to_owned);
        let payload = serde_json::from_str::<String>(&payload).unwrap_or(payload);
        (id, payload, format!("{{{}}}", members.join(", ")))
    }

    fn payload(&self, random: &mut Rng) -> String {
        match random.u8(..8) {
            0 | 1 if self.expands => Value::from(values::json(random)).to_string(),
            2 => pick(random, &["42", "19.90", "true", "\"paid\"", "\"\""]).to_owned(),
            _ => values::object(random, 2),
        }
    }
}

fn scalar(random: &mut Rng) -> String {
    let mut scalars = std::iter::repeat_with(|| values::scalar(random));
    scalars.find(|text| text != "null").unwrap()
}
