//! The worker publishes random values of random schemas through Apicurio, and Apache Avro for Java
//! and Confluent's Python client read them back.
//!
//! Both readers print each record as the JSON array `[key, value]`. A value that JSON cannot hold
//! exactly is a string such as `"date 20513"`, and a record in a root union is `[name, record]`.

use std::collections::BTreeMap;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use serde_json::{Map, Value, json};

use super::{BOTH, KEY_V1, configure, environment, insert, register};
use crate::support::env_number;
use crate::support::registry::Registry;
use crate::support::servers::{self, ROOT, no_apicurio};
use crate::support::test_env::RESTRICT_MESSAGES;
use crate::support::verification::verify;

/// A value as the application writes it, and as a reader must print it.
type Sample = (String, Value);

/// A schema, and a function that creates its values.
#[derive(Clone)]
struct Shape {
    schema: Value,
    sample: Rc<dyn Fn(&mut Rng) -> Sample>,
    /// A default in the syntax of schemas, and what a reader must print for it.
    default: Option<(Value, Value)>,
}

fn shape(schema: Value, sample: impl Fn(&mut Rng) -> Sample + 'static) -> Shape {
    Shape {
        schema,
        sample: Rc::new(sample),
        default: None,
    }
}

impl Shape {
    fn with_default(self, written: Value, read: Value) -> Self {
        let default = Some((written, read));
        Shape { default, ..self }
    }
}

/// Returns a value that is read as it is written.
fn same(value: Value) -> Sample {
    (value.to_string(), value)
}

fn hex(bytes: &[u8]) -> String {
    String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")))
}

fn text(rng: &mut Rng) -> String {
    let length = if rng.u8(..20) == 0 {
        100
    } else {
        rng.usize(..8)
    };
    let character = |_| match rng.u8(..8) {
        0 => rng.char('\u{1}'..), // `jsonb` cannot hold U+0000
        1 => rng.char('\u{1}'..'\u{80}'),
        _ => rng.alphanumeric(),
    };
    (0..length).map(character).collect()
}

fn bytes(rng: &mut Rng, length: usize) -> Sample {
    let bytes = Vec::from_iter((0..length).map(|_| rng.u8(..)));
    let written = match rng.bool() {
        true => openssl::base64::encode_block(&bytes),
        false => format!("\\x{}", hex(&bytes)),
    };
    (
        json!(written).to_string(),
        json!(format!("bytes {}", hex(&bytes))),
    )
}

fn float(value: f64) -> Value {
    json!(format!("float {}", value.to_bits() as i64))
}

fn unscaled(rng: &mut Rng, precision: u32) -> i128 {
    let limit = 10_i128.pow(rng.u32(1..=precision));
    rng.i128(1 - limit..limit)
}

/// Returns a time type. Its values are written as text or as numbers.
fn time(rng: &mut Rng) -> Shape {
    const DAY: u64 = 86_400_000_000;
    let types = [
        ("date", "", "int", DAY, 0..10),
        ("time", "-millis", "int", 1000, 11..26),
        ("time", "-micros", "long", 1, 11..26),
        ("timestamp", "-millis", "long", 1000, 0..27),
        ("timestamp", "-micros", "long", 1, 0..27),
        ("local-timestamp", "-millis", "long", 1000, 0..26),
        ("local-timestamp", "-micros", "long", 1, 0..26),
    ];
    let (kind, suffix, base, unit, part) = rng.choice(types).unwrap();
    let read = move |count: u64| {
        let number = if unit == DAY { count } else { count * unit };
        json!(format!("{kind} {number}"))
    };
    let schema = json!({ "type": base, "logicalType": format!("{kind}{suffix}") });
    let sample = move |rng: &mut Rng| {
        let micros = rng.u64(..if kind == "time" { DAY } else { 2_000_000 * DAY });
        let time = time::UtcDateTime::UNIX_EPOCH + Duration::from_micros(micros);
        let (date, (hour, minute, second, fraction)) = (time.date(), time.as_hms_micro());
        let text = format!("{date}T{hour:02}:{minute:02}:{second:02}.{fraction:06}Z");
        let written = match rng.u8(..4) {
            0 => json!(micros / unit),
            _ => json!(text[part.clone()]),
        };
        (written.to_string(), read(micros / unit))
    };
    shape(schema, sample).with_default(json!(7), read(7))
}

/// Creates one schema, and registers the schemas that it refers to.
struct Generator<'a> {
    rng: Rng,
    registry: &'a Registry,
    /// The start of each subject.
    prefix: String,
    names: usize,
    /// The registered records, whose schemas are their full names.
    registered: Vec<Shape>,
    /// The full names that the current schema refers to.
    references: Vec<String>,
}

impl Generator<'_> {
    /// Returns a new name. Its length varies, so that `jsonb` reorders members.
    fn name(&mut self) -> String {
        self.names += 1;
        let letters = (0..self.rng.usize(1..6)).map(|_| self.rng.lowercase());
        format!("{}_{}", String::from_iter(letters), self.names)
    }

    fn register(&mut self, name: &str, schema: &Value) {
        let subject = |name: &str| format!("{}.{name}", self.prefix);
        let references = Vec::from_iter(self.references.iter().map(|name| (name, subject(name))));
        let references = references
            .iter()
            .map(|(name, subject)| (name.as_str(), subject.as_str(), 1));
        let (schema, references) = (schema.to_string(), Vec::from_iter(references));
        (self.registry).register_with(&subject(name), &schema, "AVRO", &references);
    }

    fn number(&mut self) -> Shape {
        let integer = |rng: &mut Rng| rng.i64(..) >> rng.u8(..64);
        match self.rng.u8(..6) {
            0 => shape(json!("int"), move |rng| same(json!(integer(rng) as i32)))
                .with_default(json!(-1), json!(-1)),
            1 => shape(json!("long"), move |rng| same(json!(integer(rng))))
                .with_default(json!(1_u64 << 60), json!(1_u64 << 60)),
            2 => shape(json!("float"), |rng| {
                let value = f32::from_bits(rng.u32(..) & !(1 << 23));
                (format!("{value:e}"), float(value.into()))
            })
            .with_default(json!(0.1), float(0.1_f32.into())),
            3 => shape(json!("double"), |rng| match rng.u8(..10) {
                0 => (r#""-Infinity""#.to_owned(), float(f64::NEG_INFINITY)),
                _ => {
                    let value = f64::from_bits(rng.u64(..) & !(1 << 52));
                    (format!("{value:e}"), float(value))
                }
            })
            .with_default(json!(2), float(2.0)),
            kind => {
                let precision = self.rng.u32(3..=38);
                let scale = self.rng.u32(..=precision);
                let mut schema = json!({ "type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale });
                let mut default = "\u{ff}".to_owned();
                if kind == 4 {
                    let size = precision as usize / 2 + 1;
                    (schema["type"], schema["name"]) = (json!("fixed"), json!(self.name()));
                    (schema["size"], default) = (json!(size), default.repeat(size));
                }
                let sample = move |rng: &mut Rng| {
                    let number = format!("{}e-{scale}", unscaled(rng, precision));
                    let read = json!(format!("decimal {number}"));
                    (
                        if rng.bool() {
                            number
                        } else {
                            json!(number).to_string()
                        },
                        read,
                    )
                };
                shape(schema, sample)
                    .with_default(json!(default), json!(format!("decimal -1e-{scale}")))
            }
        }
    }

    /// Returns a type whose values are JSON strings.
    fn string(&mut self) -> Shape {
        match self.rng.u8(..6) {
            0 => shape(json!("bytes"), |rng| {
                let length = rng.usize(1..100);
                bytes(rng, length)
            })
            .with_default(json!("a\u{e9}"), json!("bytes 61e9")),
            1 => {
                let size = self.rng.usize(1..20);
                let schema = json!({ "type": "fixed", "name": self.name(), "size": size });
                shape(schema, move |rng| bytes(rng, size))
            }
            2 => {
                let symbols =
                    Vec::from_iter((0..self.rng.usize(1..80)).map(|_| json!(self.name())));
                let schema =
                    json!({ "type": "enum", "name": self.name(), "symbols": symbols, "doc": null });
                let last = symbols[symbols.len() - 1].clone();
                shape(schema, move |rng| {
                    same(rng.choice(&symbols).unwrap().clone())
                })
                .with_default(last.clone(), last)
            }
            3 => shape(json!({ "type": "string", "logicalType": "uuid" }), |rng| {
                let uuid = uuid::Uuid::from_u128(rng.u128(..));
                (format!("\"{uuid}\""), json!(format!("uuid {uuid}")))
            }),
            _ => {
                let default = json!(text(&mut self.rng));
                shape(json!("string"), |rng| same(json!(text(rng))))
                    .with_default(default.clone(), default)
            }
        }
    }

    fn array(&mut self, depth: usize) -> Shape {
        let items = self.any(depth);
        let schema = json!({ "type": "array", "items": items.schema });
        let sample = move |rng: &mut Rng| {
            let length = if depth == 0 && rng.u8(..10) == 0 {
                70
            } else {
                rng.usize(..4)
            };
            let (written, read): (Vec<_>, Vec<_>) =
                (0..length).map(|_| (items.sample)(rng)).unzip();
            (format!("[{}]", written.join(",")), json!(read))
        };
        shape(schema, sample).with_default(json!([]), json!([]))
    }

    fn map(&mut self, depth: usize) -> Shape {
        let values = self.any(depth);
        let schema = json!({ "type": "map", "values": values.schema });
        let sample = move |rng: &mut Rng| {
            object((0..rng.usize(..4)).map(|_| (text(rng), (values.sample)(rng))))
        };
        shape(schema, sample).with_default(json!({}), json!({}))
    }

    /// Returns a record whose first field is required. Objects omit some of the fields that have a default.
    fn record(&mut self, first: Option<(String, Shape)>, depth: usize) -> Shape {
        let is_open = first.is_none();
        let mut fields = vec![first.unwrap_or_else(|| (self.name(), self.any(depth)))];
        for _ in 0..self.rng.usize(..5) {
            let of = self.any(depth);
            if is_open || of.default.is_some() {
                fields.push((self.name(), of));
            }
        }
        fields[0].1.default = None;
        let definitions = fields.iter().map(|(name, of)| match &of.default {
            Some((default, _)) => json!({ "name": name, "type": of.schema, "default": default }),
            None => json!({ "name": name, "type": of.schema, "doc": null }),
        });
        let namespace = self.rng.choice(["shop", "my_server.public", "events.v2"]);
        let schema = json!({ "type": "record", "name": self.name(), "namespace": namespace, "fields": Vec::from_iter(definitions) });
        shape(schema, move |rng| {
            let (omitted, present): (Vec<_>, Vec<_>) =
                (fields.iter()).partition(|(_, of)| of.default.is_some() && rng.bool());
            let (written, mut read) = object(
                present
                    .iter()
                    .map(|(name, of)| (name.clone(), (of.sample)(rng))),
            );
            for (name, of) in omitted {
                read[name] = of.default.clone().unwrap().1;
            }
            (written, read)
        })
    }

    /// Registers a record under a subject of its own, and returns a reference to it.
    fn referenced(&mut self, first: Option<(String, Shape)>, depth: usize) -> Shape {
        let outer = std::mem::take(&mut self.references);
        let record = self.record(first, depth);
        let name = ["namespace", "name"]
            .map(|key| record.schema[key].as_str().unwrap())
            .join(".");
        self.register(&name, &record.schema);
        self.references = outer;
        self.references.push(name.clone());
        let schema = json!(name);
        Shape { schema, ..record }
    }

    /// Returns a reference to a new record, or to one that another part of the schema uses.
    fn reference(&mut self, depth: usize) -> Shape {
        let known = self.rng.choice(&self.registered).cloned();
        let Some(known) = known.filter(|_| self.rng.bool()) else {
            let new = self.referenced(None, depth);
            self.registered.push(new.clone());
            return new;
        };
        let name = known.schema.as_str().unwrap().to_owned();
        if !self.references.contains(&name) {
            self.references.push(name);
        }
        known
    }

    /// Returns a union in which each value fits only one branch.
    fn union(&mut self, depth: usize) -> Shape {
        let mut kinds = [0, 1, 2, 3, 4];
        self.rng.shuffle(&mut kinds);
        let count = self.rng.usize(2..=4);
        let branches = Vec::from_iter(kinds[..count].iter().map(|kind| match kind {
            0 => shape(json!("null"), |_| same(Value::Null)).with_default(Value::Null, Value::Null),
            1 => self.any(0),
            2 => self.array(depth),
            3 => self.record(None, depth),
            _ => self.reference(depth),
        }));
        Shape {
            default: branches[0].default.clone(),
            ..shape(
                branches.iter().map(|of| of.schema.clone()).collect(),
                move |rng| (rng.choice(&branches).unwrap().sample)(rng),
            )
        }
    }

    fn any(&mut self, depth: usize) -> Shape {
        match self.rng.u8(..if depth == 0 { 7 } else { 14 }) {
            0 => shape(json!("boolean"), |rng| same(json!(rng.bool())))
                .with_default(json!(true), json!(true)),
            1 | 2 => self.number(),
            3 | 4 => self.string(),
            5 | 6 => time(&mut self.rng),
            7 => self.array(depth - 1),
            8 => self.map(depth - 1),
            9 | 10 => self.union(depth - 1),
            11 => self.reference(depth - 1),
            _ => self.record(None, depth - 1),
        }
    }

    /// Returns a union of event types that have the same required member, so that only their names distinguish them.
    fn events(&mut self) -> Shape {
        let id = (
            self.name(),
            shape(json!("long"), |rng| same(json!(rng.i64(..)))),
        );
        let records = Vec::from_iter((0..3).map(|_| self.referenced(Some(id.clone()), 0)));
        shape(
            records.iter().map(|of| of.schema.clone()).collect(),
            move |rng| {
                let record = rng.choice(&records).unwrap();
                let (written, read) = (record.sample)(rng);
                (written, json!([record.schema, read]))
            },
        )
    }

    /// Returns a decimal as the root of a schema, for which both readers return the bytes.
    fn root_decimal() -> Shape {
        let schema =
            json!({ "type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2 });
        shape(schema, |rng| {
            let number = unscaled(rng, 30);
            let bits = 129 - (number ^ (number >> 127)).leading_zeros() as usize;
            let bytes = hex(&number.to_be_bytes()[16 - bits.div_ceil(8)..]);
            (format!("{number}e-2"), json!(format!("bytes {bytes}")))
        })
    }
}

fn object(members: impl Iterator<Item = (String, Sample)>) -> Sample {
    let (mut written, mut read) = (Vec::new(), Map::new());
    for (name, (json, value)) in BTreeMap::from_iter(members) {
        written.push(format!("{}: {json}", json!(name)));
        read.insert(name, value);
    }
    (format!("{{{}}}", written.join(", ")), read.into())
}

fn no_readers() -> Option<String> {
    no_apicurio().or_else(|| servers::unavailable("install/avro-readers.sh", &["fetch"]))
}

/// Publishes several values of `count` schemas: as rows, or as logical messages if a member must name the record.
fn read_back(first_seed: u64, count: u64) {
    let (mut env, registry) = environment("");
    let topic = env.topic.name.clone();
    env.sql(RESTRICT_MESSAGES);
    let common = format!("{BOTH}\npayload_subject = '<topic>.{{event_type}}.root'");
    let messages = format!(
        "[[outbox]]\nprefix = 'events'\ntopic = '{topic}'\nkey = 'key'\n{common}\npayload_record = '{{record}}'"
    );
    configure(&mut env, &registry, "", &format!("{common}\n{messages}"));
    register(&env, &registry, "key", KEY_V1);
    env.init();
    let mut worker = env.start_streaming();
    // What the readers must print for each key, and the case for a failure's message.
    let mut expected = Vec::new();
    let mut rows = 0;
    for seed in first_seed..first_seed + count {
        let mut generator = Generator {
            rng: Rng::with_seed(seed),
            registry: &registry,
            prefix: format!("{topic}.{seed}"),
            names: 0,
            registered: Vec::new(),
            references: Vec::new(),
        };
        let root = match seed % 8 {
            0 => generator.events(),
            1 if seed % 16 == 1 => Generator::root_decimal(),
            1 => shape(json!("bytes"), |rng| bytes(rng, 70)),
            2 => generator.array(2),
            _ => generator.record(None, 3),
        };
        generator.register("root", &root.schema);
        for _ in 0..5 {
            let (key, (payload, read)) = (expected.len(), (root.sample)(&mut generator.rng));
            if root.schema.is_array() {
                let content = format!(
                    r#"{{"id": "m{key}", "key": {key}, "event_type": "{seed}", "record": {}, "payload": {payload}}}"#,
                    read[0]
                );
                let emit = "SELECT pg_logical_emit_message(true, 'events', $1::text)";
                env.client.execute(emit, &[&content]).unwrap();
            } else {
                insert(&mut env, key as i64, &seed.to_string(), &payload);
                rows += 1;
            }
            expected.push((read, format!("seed {seed}\n{}\n{payload}", root.schema)));
        }
    }
    let records = env.topic.wait_for_count(expected.len());
    env.wait_confirmed();
    // The result is incomplete, because messages have no rows to compare.
    assert_eq!(verify(&env, &[], 6)["verdicts"]["present"], rows);
    worker.stop();

    let file = tempfile::NamedTempFile::new().unwrap();
    let lines = records.into_iter().map(|record| {
        format!(
            "{} {}\n",
            hex(&record.key.unwrap()),
            hex(&record.value.unwrap())
        )
    });
    std::fs::write(&file, String::from_iter(lines)).unwrap();
    let (url, count) = (registry.url(), expected.len().to_string());
    for arguments in [
        &["java", &url, file.path().to_str().unwrap()][..],
        &["python", &env.brokers, &url, &topic, &count],
    ] {
        let mut script = Command::new(format!("{ROOT}/scripts/install/avro-readers.sh"));
        let output = servers::run(script.args(arguments));
        let lines = output
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        let read: BTreeMap<usize, Value> = lines.collect::<Vec<(_, _)>>().into_iter().collect();
        for (key, (value, case)) in expected.iter().enumerate() {
            assert_eq!(read.get(&key), Some(value), "{}, {case}", arguments[0]);
        }
    }
}

#[apply(test)]
#[before_release]
#[unless(no_readers)]
fn java_and_python_read_what_was_written() {
    read_back(env_number("OUTBOX_SEED", 0), 12);
}

#[apply(test)]
#[before_release]
#[unless(no_readers)]
fn java_and_python_read_hundreds_of_schemas() {
    read_back(env_number("OUTBOX_SEED", 1000), 300);
}
