//! Checks the schema registry and the subjects, and tries stored rows against their Avro schemas.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use rdkafka::message::{BorrowedMessage, Message as _};
use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::check::finding::{Finding, Severity, error_text};
use crate::check::topics::RoutedTopics;
use crate::config::{Config, TableConfig, qualified};
use crate::core::avro::schema_id;
use crate::core::plural::counted;
use crate::core::row::EventOrigin;
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Diagnostic, Source, Sources, UnpublishableEvent, quote};
use crate::error::{Error, Result};
use crate::kafka::ClusterMetadata;
use crate::kafka::registry::{RegistryError, RegistryErrorKind};
use crate::outbox::omitted::omission;
use crate::outbox::reading::{self, text, unreadable};
use crate::outbox::records::{NoRecord, RecordBuilder, unlimited_topic};
use crate::outbox::rows::StoredTable;
use crate::outbox::schemas::{FetchError, SchemaFetcher, ambiguity, key_change, length_prefix};
use crate::outbox::topic::{ReadStart, TopicReader};
use crate::postgres;
use crate::postgres::catalog::columns::read_columns;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::state::schema;

pub(crate) const UNREACHABLE: &str = "registry_unreachable";

/// The number of rows that are tried in each table.
const ROWS: u32 = 10_000;
/// Finding the newest rows takes a scan of the table. After this long, any rows will do.
const SORT_TIME_LIMIT: &str = "5s";
/// The time limit for trying the rows of all tables.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// The check gives up after this many subjects that cannot be used.
const FAULTS_MAX: usize = 20;

/// `cluster` is `None` if Kafka cannot be reached.
pub(crate) async fn check(
    config: &Config,
    routed: &RoutedTopics,
    cluster: Option<&ClusterMetadata>,
) -> Vec<Finding> {
    if !config.uses_avro() {
        return Vec::new();
    }
    let mut check = SchemaCheck {
        config,
        fetcher: SchemaFetcher::new(config),
        fetched: Vec::new(),
        has_given_up: false,
        findings: Vec::from_iter(config.entries().filter_map(key_subject)),
    };
    for name in known_names(config, routed) {
        check.schema(&name).await;
    }
    let tried = timeout(TIME_LIMIT, check.tables()).await;
    let tried = tried.unwrap_or_else(|_| Err(Error::transient("the time limit was reached")));
    if let Err(error) = tried {
        check.findings.push(Finding::new(
            Severity::Note,
            "rows_untried",
            format!(
                "the stored rows were not all tried against their schemas: {}",
                error_text(&error)
            ),
            "the SELECT privilege on the outbox table",
            "run the check with the login of the table's owner, or run `outbox-tailer peek`",
        ));
    }
    if check.fetched.is_empty() {
        check.probe().await;
    }
    if let Some(cluster) = cluster {
        let finding = check.keys_in_topics(cluster).await;
        check.findings.extend(finding);
    }
    check.findings
}

/// Returns the warnings about a schema that is in use. `deletion` comes from [`SchemaFetcher::deletion`].
pub(crate) fn warnings(
    name: &SchemaName,
    schema: &SchemaVersion,
    deletion: Option<Diagnostic>,
) -> Vec<Finding> {
    let warning = |name, diagnostic: Option<Diagnostic>, needed| {
        Some(Finding::of(Severity::Warning, name, &diagnostic?, needed))
    };
    let warnings = [
        warning(
            "schema_deleted",
            deletion,
            "a schema that consumers can fetch",
        ),
        warning(
            "key_length_prefix",
            length_prefix(name, schema),
            "keys in Confluent's wire format",
        ),
        warning(
            "union_ambiguous",
            ambiguity(name, schema),
            "objects that fit only one branch of a union",
        ),
    ];
    warnings.into_iter().flatten().collect()
}

/// Returns the schemas whose subjects depend on nothing but a topic that an entry is known to use.
fn known_names(config: &Config, routed: &RoutedTopics) -> Vec<SchemaName> {
    let mut names = Vec::new();
    for table in config.entries().filter(|table| table.uses_avro()) {
        let is_only_source = |topic: &&str| {
            let entries = config.entries();
            let sources = entries.filter(|entry| entry.topic.may_route_to(topic));
            table.topic.may_route_to(topic) && sources.count() == 1
        };
        let stored = routed.stored.iter().map(String::as_str);
        let named = table.topic.fixed().into_iter().chain(table.topic.allowed());
        for topic in named.chain(stored.filter(is_only_source)) {
            for (choice, is_key) in [(&table.key_schema, true), (&table.payload_schema, false)] {
                names.extend(choice.as_ref().and_then(|choice| {
                    Some(SchemaName {
                        subject: choice.subject.of_topic(topic)?,
                        version: choice.version,
                        is_key,
                        is_record_named: !is_key && table.payload_record.is_some(),
                    })
                }));
            }
        }
    }
    names
}

/// Returns a warning if the events of one key in one topic can have different key schemas.
fn key_subject(table: &TableConfig) -> Option<Finding> {
    let subject = &table.key_schema.as_ref()?.subject;
    let in_topic = |column: &str| table.topic.columns().any(|other| other == column);
    let column = subject.columns().find(|column| !in_topic(column))?;
    Some(Finding::warning(
        "key_subject",
        format!(
            "key_subject of {} depends on column {column:?}: if the events of a key differ in that column, their schema ids differ, and they go to different partitions in no particular order",
            table.entry()
        ),
        "one key schema for all events of a key",
        "use only <topic> in key_subject, unless all events of a key have the same value in that column",
    ))
}

/// Returns the schema id of the last Avro key in each partition, or `None` if none can be read.
async fn last_key_schemas(
    config: &Config,
    topics: impl Iterator<Item = &String>,
) -> Option<BTreeMap<(String, i32), u32>> {
    // Transaction markers and aborted records also have offsets.
    let starts = BTreeMap::from_iter(topics.map(|topic| (topic.clone(), ReadStart::Last(20))));
    if starts.is_empty() {
        return None;
    }
    let kafka = config.kafka.clone();
    let read = tokio::task::spawn_blocking(move || {
        let mut ids = BTreeMap::new();
        let take = |record: &BorrowedMessage<'_>| {
            let partition = (record.topic().to_owned(), record.partition());
            ids.extend(record.key().and_then(schema_id).map(|id| (partition, id)));
        };
        let reader = TopicReader::new(&kafka).ok()?;
        reader.read(&starts, take, |_, _| Ok(())).ok()?;
        Some(ids)
    });
    timeout(TIME_LIMIT, read).await.ok()?.ok()?
}

struct SchemaCheck<'a> {
    config: &'a Config,
    fetcher: SchemaFetcher,
    /// The schemas that were requested. `None` is one whose problem has been reported.
    fetched: Vec<(SchemaName, Option<SchemaVersion>)>,
    has_given_up: bool,
    findings: Vec<Finding>,
}

impl SchemaCheck<'_> {
    /// Fetches a schema once, and reports its problems.
    async fn schema(&mut self, name: &SchemaName) -> Option<SchemaVersion> {
        if let Some((_, known)) = self.fetched.iter().find(|(known, _)| known == name) {
            return known.clone();
        }
        if self.has_given_up {
            return None;
        }
        let mut fetched = self.fetcher.fetch(name).await;
        if matches!(fetched, Err(FetchError::Other(_))) {
            // Other checks report why the recorded version of a key cannot be read.
            fetched = self.fetcher.fetch_key(name, None).await;
        }
        match &fetched {
            Ok(schema) => {
                let mut deletion = None;
                if !name.follows_latest() {
                    deletion = self.fetcher.deletion(name, schema.id).await.ok().flatten();
                }
                self.findings.extend(warnings(name, schema, deletion));
                if name.is_key {
                    let finding = self.key_version(name, schema).await;
                    self.findings.extend(finding);
                }
            }
            Err(FetchError::Registry(error)) => self.report(error),
            Err(FetchError::Other(_)) => {}
        }
        let schema = fetched.ok();
        self.fetched.push((name.clone(), schema.clone()));
        schema
    }

    /// Finds out whether the registry answers, if no subject is known yet.
    async fn probe(&mut self) {
        let Ok(registry) = self.fetcher.registry() else {
            return;
        };
        let answer = registry.by_id(1, "").await;
        if let Err(error) = answer
            && matches!(
                error.kind,
                RegistryErrorKind::Unavailable | RegistryErrorKind::Denied
            )
        {
            self.report(&error);
        }
    }

    fn report(&mut self, error: &RegistryError) {
        let (name, needed, fix) = match error.kind {
            RegistryErrorKind::Unavailable => (
                UNREACHABLE,
                "a schema registry that answers",
                "check schema_registry.url, and that the registry is running",
            ),
            RegistryErrorKind::Denied => (
                "registry_denied",
                "credentials that may read the subjects",
                "check the credentials in [schema_registry]",
            ),
            RegistryErrorKind::NotFound => (
                "subject_missing",
                "a registered schema; the stream waits at the first event that needs it",
                "register the schema, or correct the subject and the version in [[outbox]]",
            ),
            RegistryErrorKind::Unusable => (
                "schema_unusable",
                "an Avro schema; the stream waits at the first event that needs it",
                "register another version, or choose one in [[outbox]]",
            ),
        };
        let fix = error.diagnostic.hint().unwrap_or(fix);
        let found = error.diagnostic.cause();
        self.findings.push(Finding::fault(name, found, needed, fix));
        let faults = self
            .findings
            .iter()
            .filter(|f| f.severity == Severity::Fault);
        self.has_given_up = faults.count() >= FAULTS_MAX
            || matches!(
                error.kind,
                RegistryErrorKind::Unavailable | RegistryErrorKind::Denied
            );
    }

    /// Reports a key schema that is about to change, or a newer version that is not used.
    async fn key_version(&self, name: &SchemaName, schema: &SchemaVersion) -> Option<Finding> {
        let recorded = self.fetcher.recorded(&name.subject).await.ok()??;
        if let Some(change) = key_change(&name.subject, recorded, schema) {
            return Some(Finding::warning(
                "key_schema",
                change.cause(),
                "the same key schema for all unconsumed events",
                "keep the earlier key_schema_version and key_length_prefix; or stop the worker, let the consumers catch up, and start it with the new setting",
            ));
        }
        let registry = self.fetcher.registry().ok()?;
        let latest = registry.by_subject(&name.subject, None).await.ok()?;
        (name.version.is_none() && latest.id != schema.id).then(|| {
            Finding::new(
                Severity::Note,
                "key_schema",
                format!(
                    "{name} has version {}, but keys stay with version {}, so that they stay in their partitions",
                    latest.version, schema.version
                ),
                "the same key schema for all unconsumed events",
                "to change it, stop the worker, let the consumers catch up, and set key_schema_version",
            )
        })
    }

    /// Reports a topic whose last keys have another schema than the one that the slot is about to use
    /// for the first time. A topic that cannot be read is not reported: the worker need not read it.
    async fn keys_in_topics(&self, cluster: &ClusterMetadata) -> Option<Finding> {
        let keys = self.fetched.iter().filter(|(name, _)| name.is_key);
        let keys = Vec::from_iter(keys.filter_map(|(name, schema)| Some((name, schema.as_ref()?))));
        let mut topics = BTreeMap::new();
        for &(name, schema) in &keys {
            if !matches!(self.fetcher.recorded(&name.subject).await, Ok(None)) {
                continue;
            }
            let has_subject = |table: &TableConfig, topic: &str| {
                let subject = table
                    .key_schema
                    .as_ref()
                    .and_then(|key| key.subject.of_topic(topic));
                table.topic.may_route_to(topic) && subject.as_ref() == Some(&name.subject)
            };
            for topic in cluster.topics.keys() {
                if self.config.entries().any(|table| has_subject(table, topic)) {
                    topics.insert(topic.clone(), (name, schema));
                }
            }
        }
        let last = last_key_schemas(self.config, topics.keys()).await?;
        let is_used = |id: u32| keys.iter().any(|(_, schema)| schema.id == id);
        let ((topic, _), id) = last.into_iter().find(|(_, id)| !is_used(*id))?;
        let (name, schema) = topics.get(&topic)?;
        Some(Finding::warning(
            "key_schema",
            format!(
                "the last keys in topic {topic} have schema id {id}, but new keys will have schema id {} (version {} of subject {}), so they move to other partitions",
                schema.id,
                schema.version,
                quote::value(&name.subject)
            ),
            "the same key schema for all unconsumed events",
            "set key_schema_version to the version that has the earlier id; or let the consumers catch up before you start the worker",
        ))
    }

    async fn tables(&mut self) -> Result<()> {
        let config = self.config;
        // Other checks report a server that cannot be reached.
        let Ok(mut sql) = postgres::connect(&config.postgres).await else {
            return Ok(());
        };
        let mut result = Ok(());
        for table in config.tables.iter().filter(|table| table.uses_avro()) {
            if !self.has_given_up {
                result = result.and(self.table(&mut sql.client, table).await);
            }
        }
        result
    }

    async fn table(&mut self, client: &mut Client, table: &TableConfig) -> Result<()> {
        let postgres = &self.config.postgres;
        let oid = client
            .query_one("SELECT to_regclass($1)::oid", &[&qualified(table)])
            .await;
        let Some(oid) = oid.map_err(unreadable)?.get(0) else {
            return Ok(());
        };
        let mut stored = StoredTable::describe(&*client, table, oid).await?;
        if schema::exists(client).await? {
            let standings = &mut stored.standings;
            standings
                .read_withheld(&*client, &[&postgres.slot], table)
                .await?;
            let filters = RowFilters::read(&*client, &[&postgres.publication]).await?;
            stored = stored.with_row_filters(&filters);
        }
        let source = Source {
            columns: read_columns(&*client, table).await?,
            ..Source::new(table.outbox.clone(), oid)
        };
        let sources = Sources::new(vec![source], Vec::new());
        let mut builder = RecordBuilder::new(sources, stored.relation())
            .map_err(|why| Error::usage(why.to_string()))?;
        let mut tried = self.rows(client, &stored, &mut builder, true).await;
        if tried
            .as_ref()
            .is_err_and(|e| e.sqlstate() == Some(SqlState::QUERY_CANCELED.code()))
        {
            tried = self.rows(client, &stored, &mut builder, false).await;
        }
        self.findings.extend(tried?.finding(&stored.name));
        Ok(())
    }

    async fn rows(
        &mut self,
        client: &mut Client,
        table: &StoredTable,
        builder: &mut RecordBuilder,
        newest: bool,
    ) -> Result<TriedRows> {
        let transaction = client.transaction().await.map_err(unreadable)?;
        let mut order = "";
        if newest {
            let limit = format!("SET LOCAL statement_timeout = '{SORT_TIME_LIMIT}'");
            let limited = transaction.batch_execute(&limit).await;
            limited.map_err(unreadable)?;
            order = "ORDER BY age(r.xmin)";
        }
        let columns = table.columns.iter();
        let columns = columns.map(|column| text(&format!("r.{}", escape_identifier(&column.name))));
        let sql = format!(
            "SELECT {} FROM {} WHERE NOT {} AND {} {order} LIMIT {ROWS}",
            Vec::from_iter(columns).join(", "),
            table.from,
            table.is_delayed,
            (table.standings).any("true", |standing| omission(standing, false).is_none())
        );
        let mut rows = pin!(reading::rows(&transaction, &sql).await?);
        let mut tried = TriedRows::default();
        while let Some(row) = reading::next(&mut rows).await? {
            tried.rows += 1;
            let values = table.values(&row);
            loop {
                match builder.build(&values, EventOrigin::stored(tried.rows, 0)) {
                    Ok(_) => break,
                    Err(NoRecord::NeedsTopic(name)) => {
                        builder.add_topic(unlimited_topic(name, i32::MAX))
                    }
                    Err(NoRecord::NeedsSchema(name)) => match self.schema(&name).await {
                        Some(schema) => builder.add_schema(name, schema),
                        None => break,
                    },
                    Err(NoRecord::Unpublishable(event)) => {
                        tried.unfit += 1;
                        tried.first_unfit.get_or_insert(event);
                        break;
                    }
                }
            }
        }
        Ok(tried)
    }
}

#[derive(Default)]
struct TriedRows {
    rows: u64,
    unfit: u64,
    first_unfit: Option<Box<UnpublishableEvent>>,
}

impl TriedRows {
    /// Returns a warning and not a fault, because the rows might have been published with an earlier schema.
    fn finding(self, table: &str) -> Option<Finding> {
        let event = self.first_unfit?;
        Some(Finding::warning(
            "rows_unfit",
            format!(
                "{} of {} tried in table {table} could not be published with the current schemas, such as event {}: {}",
                self.unfit,
                counted(self.rows, "row"),
                quote::value(&event.event_id),
                event.why
            ),
            "rows that fit their schemas; on_poison applies to any other that is still to be published",
            "register a schema that fits, or correct the application",
        ))
    }
}
