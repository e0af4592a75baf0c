//! Maps Kafka Connect's key, value and header converters to record formats, and the options of an Avro
//! converter to `[schema_registry]` and the subjects of `[[outbox]]`.
//!
//! The sources are Confluent's `AbstractKafkaSchemaSerDeConfig` and Apicurio's `SerdeConfig`. Any
//! option might hold a secret, so the report has no values except for a URL without its credentials.

use std::sync::LazyLock;

use regex::Regex;

use super::plan::OutboxSection;
use super::settings::Outcome::{self, Differs, Note};
use super::settings::{ConnectSettings, SettingTracker, unqualified};
use crate::config::{FormatName, is_listed};
use crate::output::visible;

/// The option that names the converter for the values that are not bytes. It is also the prefix of
/// that converter's options.
const DELEGATE: &str = "delegate.converter.type";

/// A converter and its options.
struct Converter {
    /// The part of the record that it writes, such as `key.converter`.
    name: &'static str,
    /// The setting that names its class, with which those of its options begin.
    setting: String,
    class: String,
    /// The options that are still untranslated.
    options: ConnectSettings,
    /// Says in whose configuration it is set, unless that is the connector's.
    place: &'static str,
}

/// Consumes the settings of the converter `name`, and returns its format. An Avro converter, whose
/// options are still untranslated, is added to `avro`. `worker` holds the Connect worker's settings,
/// or is empty if they are unknown. `gets_bytes` says whether the converter's input is a `bytea`, if
/// that is known and the same for all tables.
pub(super) fn read(
    tracker: &mut SettingTracker,
    worker: &ConnectSettings,
    (name, gets_bytes): (&'static str, Option<bool>),
    avro: &mut Vec<AvroConverter>,
) -> FormatName {
    let prefix = format!("{name}.");
    let mut options = tracker.take(&prefix);
    let (class, place) = match tracker.remove(name) {
        Some(class) => (class, ""),
        None => {
            // Connect reads a converter's options only from the configuration that sets the
            // converter (`Plugins.newConverter`).
            for option in options.keys() {
                tracker.note(
                    &format!("{prefix}{option}"),
                    format!("has no effect without {name}"),
                );
            }
            options = worker.under(&prefix);
            match worker.get(name) {
                Some(class) => (class.clone(), " of the Connect worker"),
                None => return not_set(tracker, name),
            }
        }
    };
    let mut converter = Converter {
        name,
        setting: name.to_owned(),
        class,
        options,
        place,
    };
    if let Some(delegate) = converter.take_delegate(tracker, gets_bytes) {
        converter.report_options(tracker);
        converter = delegate;
    }
    converter.translate(tracker, avro)
}

impl Converter {
    fn short_class(&self) -> &str {
        unqualified(self.class.trim())
    }

    /// Reports the class, and what becomes of it.
    fn explain(&self, tracker: &mut SettingTracker, outcome: &str) {
        let (setting, class, place) = (&self.setting, visible(&self.class), self.place);
        tracker
            .lines
            .push(format!("  {setting} = {class}{place}: {outcome}"));
    }

    /// Consumes the options of a delegate, and returns it if it writes the events.
    fn take_delegate(
        &mut self,
        tracker: &mut SettingTracker,
        gets_bytes: Option<bool>,
    ) -> Option<Self> {
        // As a header converter, this class ignores its options.
        if !matches!(
            self.short_class(),
            "BinaryDataConverter" | "ByteBufferConverter"
        ) || self.name == "header.converter"
        {
            return None;
        }
        let delegate = Converter {
            setting: format!("{}.{DELEGATE}", self.name),
            class: self.options.remove(DELEGATE)?,
            options: self.options.take(&format!("{DELEGATE}.")),
            ..*self
        };
        match gets_bytes {
            Some(false) => {
                self.explain(tracker, "leaves the events to its delegate, because they are not bytes");
                return Some(delegate);
            }
            Some(true) => delegate.explain(tracker, "not needed, because the column has type bytea"),
            None => tracker.differs(
                &delegate.setting,
                format!("not translated, because the column's type is unknown or differs among the tables; unless it is bytea, make the delegate the {} in a copy of the file, and translate that", self.name),
            ),
        }
        for option in delegate.options.keys() {
            let setting = format!("{}.{option}", delegate.setting);
            tracker.note(&setting, "applies only to the delegate");
        }
        None
    }

    fn translate(
        mut self,
        tracker: &mut SettingTracker,
        avro: &mut Vec<AvroConverter>,
    ) -> FormatName {
        let (format, what) = match self.short_class() {
            // Unlike the format "text", it replaces NULL with the column's DEFAULT.
            "StringConverter" => (FormatName::Java, "text"),
            // It prints some types differently from `StringConverter`.
            "SimpleHeaderConverter" => (FormatName::Connect, "text"),
            "JsonConverter" if self.options.is("schemas.enable", "false") => {
                (FormatName::Json, "JSON without schemas")
            }
            "JsonConverter" => (FormatName::JsonSchema, "JSON with schemas"),
            "ShortConverter" | "IntegerConverter" | "LongConverter" => {
                (FormatName::Integer, "a binary integer")
            }
            "ByteArrayConverter" | "ByteBufferConverter" | "BinaryDataConverter" => {
                (FormatName::Bytes, "raw bytes")
            }
            // Debezium Server names only the format.
            "AvroConverter" | "avro" if self.name != "header.converter" => {
                let options = std::mem::take(&mut self.options);
                avro.push(AvroConverter {
                    name: self.name,
                    prefix: self.setting.clone(),
                    is_apicurio: self.class.contains("apicurio")
                        || options.contains_key(APICURIO_URL),
                    options,
                });
                (FormatName::Avro, "Avro")
            }
            _ => {
                let class = visible(&self.class);
                tracker.differs(
                    self.name,
                    format!(
                        "{class} is not supported; outbox-tailer writes the value as text instead"
                    ),
                );
                for option in self.options.keys() {
                    let setting = format!("{}.{option}", self.setting);
                    tracker.note(&setting, "applies only to the unsupported converter");
                }
                return FormatName::Java;
            }
        };
        self.explain(tracker, &format!("written as {what}"));
        self.report_options(tracker);
        format
    }

    /// Reports each option of one of Kafka's or Debezium's own converters.
    fn report_options(&self, tracker: &mut SettingTracker) {
        for (option, value) in self.options.iter() {
            let value = value.trim().to_lowercase();
            let (outcome, why) = match (self.short_class(), &**option) {
                ("StringConverter", "converter.encoding") if value.replace('-', "") != "utf8" => {
                    (Differs, "outbox-tailer always encodes text as UTF-8")
                }
                ("JsonConverter", "schemas.enable") => (Note, "selects that format"),
                ("JsonConverter", "decimal.format") if value != "base64" => (
                    Differs,
                    r#"Debezium writes a numeric as a JSON number, but outbox-tailer writes base64; outbox.decimals = "double" writes a number"#,
                ),
                ("JsonConverter", "replace.null.with.default") => (
                    Note,
                    "not needed: the event router has already replaced NULL with the column's default",
                ),
                ("StringConverter", "converter.encoding")
                | ("JsonConverter", "decimal.format" | "schemas.cache.size")
                | (_, "converter.type" | "class") => (Note, "not needed"),
                _ => (Note, "has no effect on the records of this converter"),
            };
            tracker.report(&format!("{}.{option}", self.setting), outcome, why);
        }
    }
}

/// Returns the format to assume for a converter that is not set. Kafka's
/// `connect-distributed.properties` and Debezium's image use `JsonConverter` with schemas for keys
/// and values. Headers have a default in Connect (`WorkerConfig`).
fn not_set(tracker: &mut SettingTracker, name: &str) -> FormatName {
    let what = match name {
        "key.converter" => "the key's bytes and its partition",
        "value.converter" => "the value's bytes",
        _ => {
            tracker.note(
                name,
                "not set; assuming Kafka Connect's default, SimpleHeaderConverter",
            );
            return FormatName::Connect;
        }
    };
    tracker.differs(
        name,
        format!("not set in the connector, so the Kafka Connect worker's setting determines {what}; assuming JsonConverter with schemas, as in Kafka's connect-distributed.properties. If yours differs, pass the Connect worker's configuration file with --worker"),
    );
    FormatName::JsonSchema
}

const APICURIO_URL: &str = "apicurio.registry.url";

/// A URL whose groups are its scheme, its credentials and the rest.
static URL: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^(https?://)(.*@)?((?:[\w.-]+|\[[0-9A-Fa-f:.]+\])(?::[0-9]+)?(?:/[\w./~%-]*)?)$")
        .expect("the expression is valid")
});

// The keys of `[schema_registry]` that the user has to fill in.
const PASSWORD: &str = "# user = \"\"\n# password_file = \"/run/secrets/registry\"\n";
const TOKEN: &str = "# token_file = \"/run/secrets/registry-token\"\n";
const CA: &str = "# tls_ca_file = \"\"\n";
const CERTIFICATE: &str = "# tls_certificate_file = \"\"\n# tls_key_file = \"\"\n";

/// The options without a translation: their names without `schema.registry.` or `apicurio.registry.`, the
/// keys that replace them, the outcome and the explanation. The first row that matches applies.
const OPTIONS: &[(&str, &str, Outcome, &str)] = &[
    ("basic.auth.* auth.username* auth.password*", PASSWORD, Note, "not copied; set schema_registry.user and schema_registry.password_file"),
    ("bearer.auth.token", TOKEN, Note, "not copied; store the token in a file and set schema_registry.token_file"),
    ("bearer.auth.logical.cluster", "", Note, "not copied; set it as target-sr-cluster in schema_registry.headers"),
    ("bearer.auth.identity.pool.id", "", Note, "not copied; set it as Confluent-Identity-Pool-Id in schema_registry.headers"),
    ("request.header*", "", Note, "not copied; set it in schema_registry.headers"),
    ("bearer.auth.* auth.*", TOKEN, Note, "not copied: outbox-tailer sends only the token in schema_registry.token_file, which another program must obtain and renew"),
    ("ssl.truststore.* request.ssl.truststore.*", CA, Note, "not copied; export the CA as PEM and set schema_registry.tls_ca_file"),
    ("ssl.key* request.ssl.key*", CERTIFICATE, Note, "not copied; export the certificate and its key as PEM, and set schema_registry.tls_certificate_file and tls_key_file"),
    ("ssl.* proxy.*", "", Note, "not copied: there is no equivalent; `outbox-tailer check` shows whether the registry is reachable without it"),
    // These have no effect on the bytes of a record with a given schema.
    (
        "auto-register* auto.register.schemas* avro.remove.java.properties* check-period-ms*
         connect.meta.data* enhanced.avro.schema.support* find-latest* http.* id.compatibility.strict*
         latest.* max.* normalize.schemas* retries.* retry-* schemas.* use.latest.version*",
        "",
        Note,
        "not needed",
    ),
    ("use.schema.id use.latest.with.metadata artifact.version", "", Differs, "outbox-tailer uses the latest version; set outbox.key_schema_version or payload_schema_version to the version of this schema"),
    ("artifact.artifact-id artifact.group-id context.name.strategy", "", Differs, "outbox-tailer names the subject after the topic; set outbox.key_subject or payload_subject to the subject of this schema"),
    ("key.schema.id.serializer value.schema.id.serializer", "", Differs, "outbox-tailer writes the schema id before the data, never in a header"),
    ("avro.encoding", "", Differs, "outbox-tailer writes only Avro's binary encoding"),
    ("rule.*", "", Differs, "outbox-tailer executes no rules, so it neither encrypts, transforms nor validates fields"),
];

/// The Avro converter of the key or of the value.
pub(super) struct AvroConverter {
    /// The converter's setting: `key.converter` or `value.converter`.
    name: &'static str,
    /// The setting with which those of its options begin. It differs from `name` for a delegate.
    prefix: String,
    /// The options that are still untranslated.
    options: ConnectSettings,
    is_apicurio: bool,
}

/// Reports on the converters, sets the subjects in `outbox`, and writes `[schema_registry]` if there is
/// a converter. `is_object` is true if Debezium's payload is a structure rather than text.
pub(super) fn read_avro(
    tracker: &mut SettingTracker,
    converters: Vec<AvroConverter>,
    is_object: bool,
    outbox: &mut OutboxSection,
) {
    if converters.is_empty() {
        return;
    }
    let (mut url, mut needed_keys) = (None, Vec::new());
    for mut converter in converters {
        converter.schemas(tracker, is_object, outbox);
        if converter.is_apicurio {
            converter.apicurio_format(tracker);
        }
        converter.url(tracker, &mut url, &mut needed_keys);
        converter.other_options(tracker, &mut needed_keys);
    }
    tracker.file += "\n[schema_registry]\n";
    if url.is_none() {
        tracker.file += "# Set this to the URL of the registry's Confluent-compatible API\n";
    }
    tracker.write("url", &url.unwrap_or_default());
    let keys = [PASSWORD, TOKEN, CA, CERTIFICATE].into_iter();
    tracker
        .file
        .extend(keys.filter(|keys| needed_keys.contains(keys)));
}

impl AvroConverter {
    fn setting(&self, option: &str) -> String {
        format!("{}.{option}", self.prefix)
    }

    /// Reports how the choice of a schema differs, and translates the strategy that names subjects.
    fn schemas(
        &mut self,
        tracker: &mut SettingTracker,
        is_object: bool,
        outbox: &mut OutboxSection,
    ) {
        let is_key = self.name == "key.converter";
        let (theirs, ours, subject, effect) = if is_key {
            (
                "key",
                "key",
                &mut outbox.key_subject,
                "The schema id is part of the key, so keys move to other partitions unless it is the id in Debezium's records",
            )
        } else {
            (
                "value",
                "payload",
                &mut outbox.payload_subject,
                "An event that does not fit is unpublishable",
            )
        };
        let is = |option, value| self.options.is(option, value);
        let (uses_latest, option) = if self.is_apicurio {
            (
                is("apicurio.registry.find-latest", "true")
                    && !is("apicurio.registry.auto-register", "true"),
                "apicurio.registry.artifact-resolver-strategy",
            )
        } else {
            (
                is("use.latest.version", "true") && is("auto.register.schemas", "false"),
                &*format!("{theirs}.subject.name.strategy"),
            )
        };
        let choice = if uses_latest {
            "both use the latest version of the subject"
        } else if is_key {
            "Debezium derives the schema from the key's type, but outbox-tailer uses the latest version of the subject, and registers none"
        } else if is_object {
            "Debezium infers a schema from each event, so the schema id varies with the members that are present. outbox-tailer encodes every event with the latest version of the subject, and registers none: register one that fits all events"
        } else {
            "Debezium derives the schema from the columns' types, and writes a JSON payload as one Avro string. outbox-tailer uses the latest version of the subject, and registers none"
        };
        tracker.differs(
            self.name,
            format!(r#"becomes outbox.{ours}_format = "avro"; {choice}. {effect}. The stream waits at a topic whose subject does not exist"#),
        );

        let Some(strategy) = self.options.remove(option) else {
            return;
        };
        let setting = self.setting(option);
        match unqualified(strategy.trim()) {
            "TopicNameStrategy" | "TopicIdStrategy" => tracker.note(&setting, "not needed: this is the default subject"),
            "SimpleTopicIdStrategy" => {
                tracker.note(&setting, format!("becomes outbox.{ours}_subject"));
                *subject = Some("<topic>".into());
            }
            _ => tracker.differs(
                &setting,
                format!("outbox-tailer uses the subject <topic>-{theirs}; set outbox.{ours}_subject to the subject that this strategy chooses"),
            ),
        }
    }

    /// Reports where Apicurio's records differ from Confluent's wire format. The defaults changed in
    /// version 3, whose clients use `/apis/registry/v3`.
    fn apicurio_format(&mut self, tracker: &mut SettingTracker) {
        const HEADERS: &str = "apicurio.registry.headers.enabled";
        const AS_CONFLUENT: &str = "apicurio.registry.as-confluent";
        const HANDLER: &str = "apicurio.registry.id-handler";
        const USE_ID: &str = "apicurio.registry.use-id";
        let is = |option, value| self.options.is(option, value);
        let is_v3 = self
            .options
            .text(APICURIO_URL)
            .contains("/apis/registry/v3");
        let has_headers = is(HEADERS, "true") || !(is_v3 || is(HEADERS, "false"));
        let has_4_bytes = match self.options.value(HANDLER) {
            Some(class) => class.ends_with("4ByteIdHandler"),
            None => is_v3 || is(AS_CONFLUENT, "true"),
        };
        let is_global = is(USE_ID, "globalId") || !(is_v3 || is(USE_ID, "contentId"));
        for (options, differs, why) in [
            (
                &[HEADERS][..],
                has_headers,
                "Apicurio writes the schema id in a header, by default before version 3, but outbox-tailer writes a zero byte and a 4-byte id before the data; consumers must read that format",
            ),
            (
                &[HANDLER, AS_CONFLUENT],
                !has_4_bytes,
                "Apicurio's schema ids have 8 bytes, by default before version 3, but outbox-tailer writes 4; consumers need a 4-byte id handler",
            ),
            (
                &[USE_ID],
                is_global,
                "Apicurio writes the global id, by default before version 3, but outbox-tailer writes the content id, unless the registry has ccompat.legacy-id-mode.enabled",
            ),
        ] {
            if differs {
                tracker.differs(&self.setting(options[0]), why);
            }
            for option in options {
                if self.options.remove(*option).is_some() && !differs {
                    tracker.note(
                        &self.setting(option),
                        "not needed: outbox-tailer writes the same wire format",
                    );
                }
            }
        }
    }

    /// Translates the registry's URL. `chosen` is that of the first converter which has one.
    fn url(
        &mut self,
        tracker: &mut SettingTracker,
        chosen: &mut Option<String>,
        needed_keys: &mut Vec<&str>,
    ) {
        let option = if self.is_apicurio {
            APICURIO_URL
        } else {
            "schema.registry.url"
        };
        let setting = self.setting(option);
        let mut credentials = "";
        let translate = |url| {
            let parts = URL.captures(url)?;
            if parts.get(2).is_some() {
                credentials = "; its credentials are not copied";
            }
            let url = parts[1].to_owned() + parts[3].trim_end_matches('/');
            if self.is_apicurio {
                return Some(url.split_once("/apis/registry/")?.0.to_owned() + "/apis/ccompat/v7");
            }
            Some(url)
        };
        let urls: Option<Vec<_>> = self
            .options
            .list(option)
            .into_iter()
            .map(translate)
            .collect();
        let url = urls.unwrap_or_default().join(",");
        self.options.remove(option);
        if url.is_empty() {
            return tracker.note(&setting, "not copied, because it is missing or not recognized; set schema_registry.url to the registry's Confluent-compatible API");
        }
        if !credentials.is_empty() {
            needed_keys.push(PASSWORD);
        }
        if *chosen.get_or_insert(url.clone()) == url {
            tracker.note(
                &setting,
                format!("becomes schema_registry.url = {url}{credentials}"),
            );
        } else {
            tracker.differs(&setting, "keys and values have different registries, but outbox-tailer uses that of the keys for both");
        }
    }

    fn other_options(&self, tracker: &mut SettingTracker, needed_keys: &mut Vec<&str>) {
        for (option, value) in self.options.iter() {
            let setting = self.setting(option);
            let prefixes = ["schema.registry.", "apicurio.registry.", "apicurio."];
            let name = prefixes
                .iter()
                .find_map(|prefix| option.strip_prefix(prefix))
                .unwrap_or(option);
            match OPTIONS.iter().find(|(names, ..)| is_listed(names, name)) {
                _ if value.ends_with(".PrefixSchemaIdSerializer") => {
                    tracker.note(&setting, "not needed")
                }
                Some(&(_, keys, outcome, why)) => {
                    needed_keys.push(keys);
                    tracker.report(&setting, outcome, why);
                }
                None => tracker.differs(
                    &setting,
                    "unknown option; check whether it affects the records",
                ),
            }
        }
    }
}
