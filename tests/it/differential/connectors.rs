//! Generates connectors that use the outbox event router. Every run covers each value of each
//! option, and the seed determines how they are combined.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use fastrand::Rng;

use super::messages::Contents;
use super::values::{self, pick};

pub const COUNT: usize = 12;
pub const PARTITIONS: i32 = 3;

/// Returns additional properties for the Kafka Connect worker.
pub fn worker(random: &mut Rng) -> String {
    let schemas = random.bool();
    format!(
        "key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
value.converter.schemas.enable={schemas}
"
    )
}

pub struct Connector {
    /// The connector's name. It also names the database, the slot and the topic prefix, and is part
    /// of every topic name.
    pub name: String,
    pub settings: BTreeMap<String, String>,
    pub tables: Vec<Table>,
    /// The format of the connector's configuration file.
    kept: FileFormat,
}

#[derive(Debug, Clone, Copy)]
enum FileFormat {
    Json,
    Request,
    Properties,
}

/// An outbox table, or a prefix of logical decoding messages.
pub struct Table {
    pub name: String,
    columns: Vec<Column>,
    pub messages: Option<Contents>,
}

struct Column {
    name: String,
    kind: &'static str,
    /// The rest of the column definition, such as a DEFAULT.
    more: &'static str,
    role: Role,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Id,
    Topic,
    Key { may_be_null: bool },
    Payload,
    Time,
    Partition,
    Other,
}

/// An event and the statement that writes it.
pub struct Row {
    pub id: String,
    /// Whether the record timestamp comes from a column.
    pub has_time: bool,
    /// Whether the partition comes from a column.
    pub has_partition: bool,
    /// The text of the payload, which is empty for a NULL.
    pub payload: String,
    pub insert: String,
}

/// Returns a random option for each connector. Each option occurs at least once, unless there are
/// more options than connectors.
fn deal<T: Copy>(random: &mut Rng, options: &[T]) -> Vec<T> {
    let mut dealt: Vec<T> = options
        .iter()
        .copied()
        .cycle()
        .take(COUNT.max(options.len()))
        .collect();
    random.shuffle(&mut dealt);
    dealt
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Value {
    Text,
    Json,
    JsonSchema,
    Bytes(&'static str),
    /// The Connect worker's converter applies.
    Unset,
}

const STRING: &str = "org.apache.kafka.connect.storage.StringConverter";
const JSON: &str = "org.apache.kafka.connect.json.JsonConverter";
const BYTES: &str = "org.apache.kafka.connect.converters.ByteArrayConverter";
const INTEGER: &str = "org.apache.kafka.connect.converters.IntegerConverter";
const LONG: &str = "org.apache.kafka.connect.converters.LongConverter";
const ROUTER: &str = "transforms.outbox.";

/// Generates the connectors. `run` makes their names unique, and `port` is PostgreSQL's port.
pub fn connectors(random: &mut Rng, run: &str, port: u16) -> Vec<Connector> {
    // The flag says whether the payload is expanded.
    let values = deal(
        random,
        &[
            (Value::Text, false),
            (Value::Text, false),
            (Value::Text, true),
            (Value::Json, false),
            (Value::Json, true),
            (Value::Json, true),
            (Value::JsonSchema, false),
            (Value::JsonSchema, true),
            (Value::Bytes(BYTES), false),
            (
                Value::Bytes("io.debezium.converters.BinaryDataConverter"),
                false,
            ),
            (Value::Unset, false),
            (Value::Unset, true),
        ],
    );
    let keys = [
        None,
        None,
        Some(STRING),
        Some(STRING),
        Some(STRING),
        Some(JSON),
        Some(JSON),
        Some(JSON),
    ];
    let keys = deal(
        random,
        &[
            &keys[..],
            &[Some(BYTES), Some(BYTES), Some(INTEGER), Some(LONG)],
        ]
        .concat(),
    );
    let key_kinds = deal(random, &["text", "varchar(60)", "uuid", "int", "bigint"]);
    let headers = deal(
        random,
        &[None, None, None, Some(STRING), Some(JSON), Some(JSON)],
    );
    let topics = deal(random, &[0, 1, 2, 3, 4, 5]);
    let times = deal(
        random,
        &[None, None, Some("timestamp(3)"), Some("timestamp")],
    );
    let precisions = deal(
        random,
        &[
            None,
            None,
            Some("adaptive_time_microseconds"),
            Some("connect"),
            Some("isostring"),
            Some("microseconds"),
            Some("nanoseconds"),
        ],
    );
    let decimals = deal(
        random,
        &[None, None, Some("string"), Some("double"), Some("precise")],
    );
    let kept = deal(
        random,
        &[
            FileFormat::Json,
            FileFormat::Request,
            FileFormat::Properties,
        ],
    );
    let rare = |random: &mut Rng| deal(random, &[true, false, false, false]);
    let twice = deal(
        random,
        &[
            true, false, false, false, false, false, false, false, false, false, false, false,
        ],
    );
    let [
        envelopes,
        partitions,
        missing,
        tombstones,
        several,
        renamed,
        constants,
    ] = [(); 7].map(|()| rare(random));
    let mut others = ExtraColumnTypes::new(random);
    (0..COUNT)
        .map(|at| {
            let name = format!("{run}x{at:02}");
            let (value, expanded) = values[at];
            let mut new = ConnectorBuilder::new(random, &name, port);
            new.value(value, expanded, tombstones[at]);
            new.columns(renamed[at], value, keys[at], key_kinds[at]);
            new.converter("header.converter", headers[at]);
            new.topic(topics[at]);
            new.time(times[at], precisions[at]);
            if let Some(mode) = decimals[at] {
                new.set("decimal.handling.mode", mode);
            }
            let java = |converter| converter == Some(STRING);
            let envelope = envelopes[at] && !matches!(value, Value::Bytes(_));
            let mut placed: Vec<String> = (0..7)
                .map(|_| {
                    let place = if envelope && new.random.bool() {
                        "envelope"
                    } else {
                        "header"
                    };
                    // For some types, StringConverter writes only a memory address.
                    let in_java = if place == "header" {
                        java(headers[at])
                    } else {
                        value == Value::Text
                    };
                    new.other(others.next(in_java), place)
                })
                .collect();
            if partitions[at] {
                new.column("shard", "int", "", Role::Partition);
                placed.push("shard:partition".to_owned());
            }
            if missing[at] {
                new.set(&format!("{ROUTER}table.field.additional.missing"), "ignore");
                placed.push("ghost:header".to_owned());
            }
            if twice[at] {
                placed.push(format!("{}:header:id", new.columns[0].name));
            }
            new.random.shuffle(&mut placed);
            new.set(
                &format!("{ROUTER}table.fields.additional.placement"),
                &placed.join(","),
            );
            if constants[at] {
                new.constant();
            }
            new.tables(kept[at], several[at])
        })
        .collect()
}

/// Generates connectors that decode logical messages for the router. The first also has a table.
pub fn message_connectors(random: &mut Rng, run: &str, port: u16) -> Vec<Connector> {
    let mut keys = [STRING, JSON, JSON];
    let mut headers = [None, Some(STRING), Some(JSON)];
    let mut options = [(false, false), (true, false), (true, true)];
    random.shuffle(&mut keys);
    random.shuffle(&mut headers);
    random.shuffle(&mut options);
    let values = [Value::Json, Value::Text, Value::JsonSchema];
    let connector = |(at, value): (usize, Value)| {
        let name = format!("{run}x{}", COUNT + at);
        let (expands, keeps_nulls) = options[at];
        let mut new = ConnectorBuilder::new(random, &name, port);
        new.value(value, expands, false);
        new.columns(false, value, Some(keys[at]), "text");
        new.converter("header.converter", headers[at]);
        new.topic(0);
        let placement = new.other("text", "header");
        new.set(
            &format!("{ROUTER}table.fields.additional.placement"),
            &placement,
        );
        new.set("transforms", "decode,outbox");
        new.set(
            "transforms.decode.type",
            "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent",
        );
        new.set(
            "transforms.decode.fields.null.include",
            &keeps_nulls.to_string(),
        );
        new.set(
            &format!("{ROUTER}table.json.payload.null.behavior"),
            if keeps_nulls {
                "optional_bytes"
            } else {
                "ignore"
            },
        );
        new.set("message.prefix.include.list", r"orders,shop\.(returns)");
        let header = new.columns.last().unwrap().name.clone();
        let mut connector = new.tables(FileFormat::Json, false);
        if at > 0 {
            connector.tables.clear();
            connector.settings.remove("table.include.list");
        }
        connector
            .tables
            .extend(["orders", "shop.returns"].map(|prefix| Table {
                name: prefix.to_owned(),
                columns: Vec::new(),
                messages: Some(Contents {
                    header: header.clone(),
                    expands,
                }),
            }));
        connector
    };
    values.into_iter().enumerate().map(connector).collect()
}

/// Cycles through all types for the additional columns.
struct ExtraColumnTypes {
    kinds: Vec<&'static str>,
    at: usize,
}

const KINDS: &[&str] = &[
    "text",
    "varchar(200)",
    "char(5)",
    "uuid",
    "json",
    "jsonb",
    "bytea",
    "smallint",
    "int",
    "bigint",
    "numeric",
    "numeric(12,2)",
    "real",
    "double precision",
    "bool",
    "date",
    "time",
    "time(3)",
    "timetz",
    "timestamp",
    "timestamp(3)",
    "timestamptz",
    "timestamptz(3)",
    "interval",
    "inet",
    "text[]",
    "int[]",
    "note",
    "amount",
];

/// Creates domains with a DEFAULT, which Debezium ignores.
pub const DOMAINS: &str =
    "CREATE DOMAIN note AS text DEFAULT 'none'; CREATE DOMAIN amount AS numeric(12,2) DEFAULT 7";

impl ExtraColumnTypes {
    fn new(random: &mut Rng) -> Self {
        let mut kinds = KINDS.to_vec();
        random.shuffle(&mut kinds);
        ExtraColumnTypes { kinds, at: 0 }
    }

    fn next(&mut self, in_java: bool) -> &'static str {
        loop {
            self.at += 1;
            let kind = self.kinds[self.at % self.kinds.len()];
            if !in_java || kind != "numeric" {
                return kind;
            }
        }
    }
}

struct ConnectorBuilder<'a> {
    random: &'a mut Rng,
    name: &'a str,
    settings: BTreeMap<String, String>,
    columns: Vec<Column>,
}

impl<'a> ConnectorBuilder<'a> {
    fn new(random: &'a mut Rng, name: &'a str, port: u16) -> Self {
        let mut new = ConnectorBuilder {
            random,
            name,
            settings: BTreeMap::new(),
            columns: Vec::new(),
        };
        new.basics(port);
        new
    }

    fn set(&mut self, name: &str, value: &str) {
        self.settings.insert(name.to_owned(), value.to_owned());
    }

    fn column(&mut self, name: &str, kind: &'static str, more: &'static str, role: Role) {
        self.columns.push(Column {
            name: name.to_owned(),
            kind,
            more,
            role,
        });
    }

    fn basics(&mut self, port: u16) {
        let name = self.name;
        for (setting, value) in [
            (
                "connector.class",
                "io.debezium.connector.postgresql.PostgresConnector",
            ),
            ("tasks.max", "1"),
            ("database.hostname", "127.0.0.1"),
            ("database.port", &port.to_string()),
            ("database.user", "postgres"),
            ("database.dbname", name),
            ("topic.prefix", name),
            ("slot.name", name),
            ("plugin.name", "pgoutput"),
            ("publication.autocreate.mode", "disabled"),
            ("snapshot.mode", "no_data"),
            ("poll.interval.ms", "10"),
            // Debezium skips and logs the rows that it cannot convert.
            ("errors.tolerance", "all"),
            ("errors.log.enable", "true"),
            ("topic.creation.default.partitions", &PARTITIONS.to_string()),
            ("topic.creation.default.replication.factor", "1"),
            ("transforms", "outbox"),
            (
                "transforms.outbox.type",
                "io.debezium.transforms.outbox.EventRouter",
            ),
        ] {
            self.set(setting, value);
        }
        for (setting, value) in [
            ("heartbeat.interval.ms", "0"),
            ("tombstones.on.delete", "false"),
            ("extended.headers.enabled", "false"),
            ("transforms.outbox.table.field.event.type", "no_such_column"),
            ("transforms.outbox.table.op.invalid.behavior", "error"),
        ] {
            if self.random.bool() {
                self.set(setting, value);
            }
        }
    }

    fn converter(&mut self, name: &str, class: Option<&str>) {
        let Some(class) = class else { return };
        self.set(name, class);
        if class == JSON && self.random.bool() {
            self.set(&format!("{name}.schemas.enable"), "false");
        }
    }

    fn value(&mut self, value: Value, expanded: bool, tombstones: bool) {
        let class = match value {
            Value::Text => Some(STRING),
            Value::Json | Value::JsonSchema => Some(JSON),
            Value::Bytes(class) => Some(class),
            Value::Unset => None,
        };
        if let Some(class) = class {
            self.set("value.converter", class);
        }
        if value == Value::Json {
            self.set("value.converter.schemas.enable", "false");
        }
        if class == Some(JSON) && self.random.bool() {
            self.set("value.converter.replace.null.with.default", "false");
        }
        if expanded {
            self.set(&format!("{ROUTER}table.expand.json.payload"), "true");
            let nulls = pick(self.random, &["ignore", "optional_bytes"]);
            self.set(&format!("{ROUTER}table.json.payload.null.behavior"), nulls);
        }
        if tombstones {
            self.set(&format!("{ROUTER}route.tombstone.on.empty.payload"), "true");
        }
    }

    /// Adds the id, key and payload columns.
    fn columns(&mut self, renamed: bool, value: Value, key: Option<&str>, key_kind: &'static str) {
        let names = if renamed {
            ["event_id", "customer", "body"]
        } else {
            ["id", "aggregateid", "payload"]
        };
        if renamed {
            for (field, name) in ["id", "key", "payload"].into_iter().zip(names) {
                self.set(&format!("{ROUTER}table.field.event.{field}"), name);
            }
        }
        let id = pick(self.random, &["uuid", "uuid", "bigint", "text"]);
        self.column(names[0], id, "PRIMARY KEY", Role::Id);
        let kind = match key {
            Some(BYTES) => "bytea",
            Some(INTEGER) => "int",
            Some(LONG) => "bigint",
            _ => key_kind,
        };
        let may_be_null = self.random.bool();
        let more = match kind {
            _ if !may_be_null => "NOT NULL",
            "int" | "bigint" => pick(self.random, &["", "DEFAULT 7"]),
            "text" | "varchar(60)" => pick(self.random, &["", "DEFAULT 'none'"]),
            _ => "",
        };
        self.column(names[1], kind, more, Role::Key { may_be_null });
        self.converter("key.converter", key);
        let (kind, more) = match value {
            Value::Bytes(_) => ("bytea", ""),
            _ => pick(
                self.random,
                &[
                    ("json", ""),
                    ("jsonb", ""),
                    ("jsonb", "NOT NULL"),
                    ("jsonb", "DEFAULT '{}'"),
                    ("text", ""),
                    ("varchar(100000)", ""),
                ],
            ),
        };
        self.column(names[2], kind, more, Role::Payload);
    }

    fn topic(&mut self, rule: u8) {
        let column = if rule == 1 { "kind" } else { "aggregatetype" };
        let more = pick(self.random, &["", "NOT NULL"]);
        let kind = pick(self.random, &["text", "varchar(255)"]);
        self.column(column, kind, more, Role::Topic);
        let (regex, replacement) = match rule {
            0 => return,
            1 => {
                self.set(&format!("{ROUTER}route.by.field"), column);
                ("", "a.${routedByValue}.b")
            }
            2 => ("", &*format!("{}.all", self.name)),
            // This regex matches only some values; the others are not rewritten.
            3 => (r"(\w+)\.([A-Z]\w*)", "$2.$1"),
            4 => (r"(?<run>\w+?)x(?<rest>.*)", "v1-${run}x${rest}"),
            _ => ("(.*)", "$1.events"),
        };
        if !regex.is_empty() {
            self.set(&format!("{ROUTER}route.topic.regex"), regex);
        }
        self.set(&format!("{ROUTER}route.topic.replacement"), replacement);
    }

    fn time(&mut self, column: Option<&'static str>, precision: Option<&str>) {
        // The router accepts only Debezium's own temporal types as a timestamp.
        let precision =
            precision.filter(|mode| column.is_none() || !["connect", "isostring"].contains(mode));
        if let Some(precision) = precision {
            self.set("time.precision.mode", precision);
        }
        if let Some(kind) = column {
            self.column("created_at", kind, "", Role::Time);
            self.set(
                &format!("{ROUTER}table.field.event.timestamp"),
                "created_at",
            );
        }
    }

    /// Adds an additional column, and returns its entry for `table.fields.additional.placement`.
    fn other(&mut self, kind: &'static str, place: &str) -> String {
        let name = format!("c{}", self.columns.len());
        let more = match kind {
            // A default with an apostrophe or a line break keeps the bytes of Debezium 3.6.1.
            "text" | "varchar(200)" => pick(
                self.random,
                &["", "DEFAULT 'none'", "DEFAULT ''", "DEFAULT 'a \"b\"'"],
            ),
            "note" => pick(self.random, &["", "DEFAULT 'some'"]),
            "int" | "bigint" | "numeric" | "numeric(12,2)" | "amount" => {
                pick(self.random, &["", "DEFAULT 7"])
            }
            "bool" => pick(self.random, &["", "DEFAULT true", "NOT NULL"]),
            "timestamptz" => pick(self.random, &["", "DEFAULT now()"]),
            _ => "",
        };
        self.column(&name, kind, more, Role::Other);
        let alias = if self.random.bool() {
            format!(":{name}-Alias")
        } else {
            String::new()
        };
        format!("{name}:{place}{alias}")
    }

    fn constant(&mut self) {
        self.set("transforms", "outbox,source");
        self.set(
            "transforms.source.type",
            "org.apache.kafka.connect.transforms.InsertHeader",
        );
        self.set("transforms.source.header", "source");
        let literal = pick(self.random, &["shop", "42", "1.50", "true", "2024-01-01"]);
        self.set("transforms.source.value.literal", literal);
    }

    /// Adds a separate router for the second table, which differs only in its topic.
    fn second_router(&mut self) {
        let own = |(name, value): (&String, &String)| {
            Some((
                format!("transforms.returns.{}", name.strip_prefix(ROUTER)?),
                value.clone(),
            ))
        };
        let settings: Vec<(String, String)> = self.settings.iter().filter_map(own).collect();
        self.settings.extend(settings);
        let replacement = self
            .settings
            .get(&format!("{ROUTER}route.topic.replacement"));
        let replacement = replacement.map_or("outbox.event.${routedByValue}", String::as_str);
        self.set(
            "transforms.returns.route.topic.replacement",
            &format!("back.{replacement}"),
        );
        let transforms = self.settings["transforms"].replace("outbox", "outbox,returns");
        self.set("transforms", &transforms);
        self.set("predicates", "returned");
        self.set(
            "predicates.returned.type",
            "org.apache.kafka.connect.transforms.predicates.TopicNameMatches",
        );
        self.set(
            "predicates.returned.pattern",
            &format!(r"{}\.public\.returns", self.name),
        );
        for (option, value) in [
            ("outbox.predicate", "returned"),
            ("outbox.negate", "true"),
            ("returns.predicate", "returned"),
        ] {
            self.set(&format!("transforms.{option}"), value);
        }
    }

    fn tables(mut self, kept: FileFormat, several: bool) -> Connector {
        let names: &[&str] = if several {
            &["outbox", "returns"]
        } else {
            &["outbox"]
        };
        if several && self.random.bool() {
            self.second_router();
        }
        let list: Vec<String> = names.iter().map(|name| format!("public.{name}")).collect();
        self.set("table.include.list", &list.join(","));
        let ConnectorBuilder {
            name,
            settings,
            columns,
            ..
        } = self;
        let again = |column: &Column| Column {
            name: column.name.clone(),
            ..*column
        };
        let table = |name: &&str| Table {
            name: (*name).to_owned(),
            columns: columns.iter().map(again).collect(),
            messages: None,
        };
        Connector {
            name: name.to_owned(),
            settings,
            tables: names.iter().map(table).collect(),
            kept,
        }
    }
}

impl Connector {
    pub fn has_text_values(&self) -> bool {
        let converter = self.settings.get("value.converter");
        converter.is_some_and(|class| class == STRING)
    }

    /// Returns the content and the extension of the connector's configuration file.
    pub fn file(&self) -> (String, &'static str) {
        let mut settings = self.settings.clone();
        match self.kept {
            FileFormat::Request => (
                serde_json::json!({ "name": self.name, "config": settings }).to_string(),
                "json",
            ),
            FileFormat::Json => {
                settings.insert("name".to_owned(), self.name.clone());
                (serde_json::to_string_pretty(&settings).unwrap(), "json")
            }
            FileFormat::Properties => {
                let mut text = format!("# kept with the service\nname={}\n", self.name);
                for (name, value) in &settings {
                    writeln!(text, "{name}={}", value.replace('\\', "\\\\")).unwrap();
                }
                (text, "properties")
            }
        }
    }
}

impl Table {
    pub fn create(&self) -> String {
        if self.messages.is_some() {
            return String::new();
        }
        let columns = self.columns.iter().map(
            |Column {
                 name, kind, more, ..
             }| format!("{name} {kind} {more}"),
        );
        format!(
            "CREATE TABLE {} (\n  {}\n)",
            self.name,
            columns.collect::<Vec<_>>().join(",\n  ")
        )
    }

    /// Generates a row. If `last` is true, both Debezium and the worker can publish it.
    pub fn row(&self, random: &mut Rng, connector: &str, number: usize, last: bool) -> Row {
        if let Some(contents) = &self.messages {
            let (id, payload, content) = contents.generate(random, connector, number, last);
            return Row {
                id,
                has_time: false,
                has_partition: false,
                payload,
                insert: format!(
                    "SELECT pg_logical_emit_message(true, '{}', '{}')",
                    self.name,
                    content.replace('\'', "''")
                ),
            };
        }
        let mut id = String::new();
        let mut payload = String::new();
        let mut has_time = false;
        let mut has_partition = false;
        let values = self.columns.iter().map(|column| {
            let value = if last {
                column.plain(connector, number)
            } else {
                column.value(random, connector, number)
            };
            match column.role {
                Role::Id => id = value.clone().unwrap_or_default(),
                Role::Payload => payload = value.clone().unwrap_or_default(),
                _ => {}
            }
            has_time |= column.role == Role::Time && value.is_some();
            has_partition |= column.role == Role::Partition && value.is_some();
            value.map_or("NULL".to_owned(), |value| {
                format!("'{}'", value.replace('\'', "''"))
            })
        });
        let values: Vec<String> = values.collect();
        Row {
            id,
            has_time,
            has_partition,
            payload,
            insert: format!("INSERT INTO {} VALUES ({})", self.name, values.join(", ")),
        }
    }
}

impl Column {
    fn value(&self, random: &mut Rng, connector: &str, number: usize) -> Option<String> {
        let is_optional = !self.more.contains("NOT NULL");
        let is_null = |random: &mut Rng, percent| is_optional && random.u8(..100) < percent;
        match self.role {
            Role::Id => Some(self.id(number)),
            Role::Topic if is_null(random, 2) => None,
            Role::Topic => Some(format!(
                "{connector}.{}",
                pick(random, &["Order", "customer", "Line_item"])
            )),
            Role::Key { may_be_null: true } if random.u8(..100) < 15 => None,
            // Use few seeds, so that keys recur.
            Role::Key { .. } => Some(values::value(
                &mut Rng::with_seed(random.u64(..6)),
                self.kind,
            )),
            Role::Payload if is_null(random, 8) => None,
            Role::Payload if self.kind != "bytea" && random.u8(..4) > 0 => {
                Some(values::json(random))
            }
            Role::Time => {
                let times = [
                    "2025-03-01 08:00:00",
                    "2025-03-01 08:00:00.123999",
                    "1970-01-01 00:00:00.001",
                ];
                (random.u8(..8) > 0).then(|| pick(random, &times).to_owned())
            }
            Role::Partition => (random.u8(..8) > 0).then(|| random.i32(0..PARTITIONS).to_string()),
            Role::Other if is_null(random, 15) => None,
            Role::Payload | Role::Other => Some(values::value(random, self.kind)),
        }
    }

    fn plain(&self, connector: &str, number: usize) -> Option<String> {
        let of_kind = || match self.kind {
            "bytea" => "\\x2a",
            "uuid" => "00000000-0000-0000-0000-00000000002a",
            "bool" => "true",
            "json" | "jsonb" => "{\"last\": true}",
            _ => "42",
        };
        match self.role {
            Role::Id => Some(self.id(number)),
            Role::Topic => Some(format!("{connector}.Order")),
            Role::Other if !self.more.contains("NOT NULL") => None,
            Role::Time => None,
            Role::Partition => Some("0".to_owned()),
            _ => Some(of_kind().to_owned()),
        }
    }

    fn id(&self, number: usize) -> String {
        match self.kind {
            "uuid" => values::uuid(&mut Rng::with_seed(number as u64)),
            "text" => format!("E-{number}"),
            _ => number.to_string(),
        }
    }
}
