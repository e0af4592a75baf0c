//! Checks the schema registry and the subjects, and tries stored rows against their Avro schemas.

use std::{collections::BTreeMap, time::Duration};

use rdkafka::message::{BorrowedMessage, Message as _};
use tokio::time::timeout;
use tokio_postgres::{Client, error::SqlState};

use super::finding::{Finding, Findings};
use super::kinds::{Fault, Note, Warning};
use super::{hazards::failure, topics::RoutedTopics};
use crate::config::{Config, TableConfig};
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Diagnostic, avro::schema_id, plural::counted, quote, row::EventOrigin};
use crate::error::{Error, Result};
use crate::kafka::ClusterMetadata;
use crate::kafka::registry::RegistryError;
use crate::kafka::registry::RegistryErrorKind::{Denied, NotFound, Unavailable, Unusable};
use crate::kafka::workarounds::watchdog::reading;
use crate::outbox::reading::{READ_TABLE, Scan};
use crate::outbox::records::{RecordBuilder, unlimited_topic};
use crate::outbox::rows::StoredTable;
use crate::outbox::schemas::{FetchError, SchemaFetcher, ambiguity, key_change, length_prefix};
use crate::outbox::topic::{ReadStart, TopicReader};
use crate::postgres::catalog::{columns::read_columns, row_filters::RowFilters};
use crate::postgres::xid::long_age;
use crate::postgres::{self, CouldNot, Query};
use crate::republish::backfill::omission;
use crate::state::schema;

/// The number of rows that are tried in each table.
const ROWS: u32 = 10_000;
/// Finding the newest rows takes a scan of the table. After this long, any rows will do.
const SORT_TIME_LIMIT: &str = "5s";
/// The time limit for trying the rows of all tables.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// The check gives up after this many subjects that cannot be used.
const FAULTS_MAX: usize = 20;

const SAME_KEY_SCHEMA: &str = "the same key schema for all unconsumed events";

/// `cluster` is `None` if Kafka cannot be reached.
pub(super) async fn check(
    config: &Config,
    routed: &RoutedTopics,
    cluster: Option<&ClusterMetadata>,
) -> Vec<Finding> {
    let mut check = SchemaCheck {
        config,
        fetcher: SchemaFetcher::new(config),
        fetched: BTreeMap::new(),
        has_given_up: false,
        findings: Findings::default(),
    };
    for table in config.entries() {
        let in_topic = |column: &str| table.topic.columns().any(|other| other == column);
        if let Some(key) = &table.key_schema
            && let Some(column) = key.subject.columns().find(|column| !in_topic(column))
        {
            check.findings.add(
                Warning::KeySubject,
                format!("key_subject of {} depends on column {column:?}: if the events of a key differ in that column, their schema ids differ, and they go to different partitions in no particular order", table.entry()),
                "one key schema for all events of a key",
                "use only <topic> in key_subject, unless all events of a key have the same value in that column",
            );
        }
    }
    for name in known_names(config, routed) {
        check.schema(name).await;
    }
    if let Some(why) = failure(TIME_LIMIT, check.tables()).await {
        check.findings.add(
            Note::RowsUntried,
            format!("the stored rows were not all tried against their schemas: {why}"),
            "the SELECT privilege on the outbox table",
            "run the check with the login of the table's owner, or run `outbox-tailer peek`",
        );
    }
    // If no subject is known yet, find out whether the registry answers.
    if check.fetched.is_empty()
        && let Ok(registry) = check.fetcher.registry()
        && let Err(error) = registry.by_id(1, "").await
        && matches!(error.kind, Unavailable | Denied)
    {
        check.report(&error);
    }
    if let Some(cluster) = cluster {
        check.keys_in_topics(cluster).await;
    }
    check.findings.take()
}

/// Returns the warnings about a schema that is in use. `deletion` comes from [`SchemaFetcher::deletion`].
pub(crate) fn warnings(
    name: &SchemaName,
    schema: &SchemaVersion,
    deletion: Option<Diagnostic>,
) -> Vec<Finding> {
    [
        (
            Warning::SchemaDeleted,
            deletion,
            "a schema that consumers can fetch",
        ),
        (
            Warning::KeyLengthPrefix,
            length_prefix(name, schema),
            "keys in Confluent's wire format",
        ),
        (
            Warning::UnionAmbiguous,
            ambiguity(name, schema),
            "objects that fit only one branch of a union",
        ),
    ]
    .into_iter()
    .filter_map(|(kind, found, needed)| Some(Finding::of(kind, &found?, needed)))
    .collect()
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
                if let Some(choice) = choice
                    && let Some(subject) = choice.subject.of_topic(topic)
                {
                    names.push(SchemaName {
                        subject,
                        version: choice.version,
                        is_key,
                        is_record_named: !is_key && table.payload_record.is_some(),
                    });
                }
            }
        }
    }
    names
}

struct SchemaCheck<'a> {
    config: &'a Config,
    fetcher: SchemaFetcher,
    /// The schemas that were requested. `None` is one whose problem has been reported.
    fetched: BTreeMap<SchemaName, Option<SchemaVersion>>,
    has_given_up: bool,
    findings: Findings,
}

impl SchemaCheck<'_> {
    /// Fetches a schema once, and reports its problems.
    async fn schema(&mut self, name: SchemaName) -> Option<SchemaVersion> {
        if !self.has_given_up && !self.fetched.contains_key(&name) {
            let schema = self.fetch(&name).await;
            self.fetched.insert(name.clone(), schema);
        }
        self.fetched.get(&name)?.clone()
    }

    async fn fetch(&mut self, name: &SchemaName) -> Option<SchemaVersion> {
        // Other checks report why the recorded version of a key cannot be read.
        let recorded = self.fetcher.recorded(name).await.unwrap_or(None);
        let fetched = self.fetcher.fetch_after(name, recorded).await;
        if let Err(FetchError::Registry(error)) = &fetched {
            self.report(error);
        }
        let schema = fetched.ok()?;
        let mut deletion = None;
        if !name.follows_latest() {
            deletion = self.fetcher.deletion(name, schema.id).await.unwrap_or(None);
        }
        self.findings
            .list()
            .extend(warnings(name, &schema, deletion));
        if let Err(error) = self.fetcher.check_encryption(name, &schema) {
            let needed = "data that is already encrypted; the stream waits at the first event that needs this schema";
            self.findings
                .explain(Fault::EncryptionRules, &error.diagnostic, needed);
        }
        if let Some(recorded) = recorded {
            if let Some(change) = key_change(&name.subject, recorded, &schema) {
                self.findings
                    .add(Warning::KeySchema, change.cause(), SAME_KEY_SCHEMA, "keep the earlier key_schema_version and key_length_prefix; or stop the worker, let the consumers catch up, and start it with the new setting");
            } else if let Ok(latest) = self.fetcher.fetch_version(&name.subject, None).await
                && name.version.is_none()
                && latest.id != schema.id
            {
                self.findings.add(
                    Note::KeySchema,
                    format!("{name} has version {}, but keys stay with version {}, so that they stay in their partitions", latest.version, schema.version),
                    SAME_KEY_SCHEMA,
                    "to change it, stop the worker, let the consumers catch up, and set key_schema_version",
                );
            }
        }
        Some(schema)
    }

    fn report(&mut self, error: &RegistryError) {
        let (kind, needed, fix) = match error.kind {
            Unavailable => (
                Fault::RegistryUnreachable,
                "a schema registry that answers",
                "check schema_registry.url, and that the registry is running",
            ),
            Denied => (
                Fault::RegistryDenied,
                "credentials that may read the subjects",
                "check the credentials in [schema_registry]",
            ),
            NotFound => (
                Fault::SubjectMissing,
                "a registered schema; the stream waits at the first event that needs it",
                "register the schema, or correct the subject and the version in [[outbox]]",
            ),
            Unusable => (
                Fault::SchemaUnusable,
                "an Avro schema; the stream waits at the first event that needs it",
                "register another version, or choose one in [[outbox]]",
            ),
        };
        self.findings.add(
            kind,
            error.diagnostic.cause(),
            needed,
            error.diagnostic.hint().as_deref().unwrap_or(fix),
        );
        self.has_given_up =
            self.findings.faults() >= FAULTS_MAX || matches!(error.kind, Unavailable | Denied);
    }

    /// Reports a topic whose last keys have another schema than the one that the slot is about to use
    /// for the first time. A topic that cannot be read is not reported: the worker need not read it.
    async fn keys_in_topics(&self, cluster: &ClusterMetadata) -> Option<()> {
        let (mut used, mut topics) = (Vec::new(), BTreeMap::new());
        for (name, schema) in &self.fetched {
            let (true, Some(schema), subject) = (name.is_key, schema, &name.subject) else {
                continue;
            };
            used.push(schema.id);
            if let Ok(None) = self.fetcher.recorded(name).await {
                for topic in cluster.topics.keys() {
                    let has_subject = |table: &TableConfig| {
                        let own = table
                            .key_schema
                            .as_ref()
                            .and_then(|key| key.subject.of_topic(topic));
                        table.topic.may_route_to(topic) && own.as_ref() == Some(subject)
                    };
                    if self.config.entries().any(has_subject) {
                        topics.insert(topic, (subject, schema));
                    }
                }
            }
        }
        if topics.is_empty() {
            return None;
        }
        // Transaction markers and aborted records also have offsets.
        let starts = topics
            .keys()
            .map(|topic| (topic.to_string(), ReadStart::Last(20)))
            .collect();
        let kafka = self.config.kafka.clone();
        let read = reading("reads the last keys", move || {
            let mut last_ids = BTreeMap::new();
            let take = |record: &BorrowedMessage<'_>| {
                let partition = (record.topic().to_owned(), record.partition());
                last_ids.extend(record.key().and_then(schema_id).map(|id| (partition, id)));
            };
            TopicReader::new(&kafka)
                .ok()?
                .read(&starts, take, |_, _| Ok(()))
                .ok()?;
            last_ids.into_iter().find(|(_, id)| !used.contains(id))
        });
        let ((topic, _), id) = timeout(TIME_LIMIT, read).await.ok()?.ok()??;
        let (subject, schema) = topics.get(&topic)?;
        self.findings.add(
            Warning::KeySchema,
            format!(
                "the last keys in topic {topic} have schema id {id}, but new keys will have schema id {} (version {} of subject {}), so they move to other partitions",
                schema.id, schema.version, quote::value(subject)
            ),
            SAME_KEY_SCHEMA,
            "set key_schema_version to the version that has the earlier id; or let the consumers catch up before you start the worker",
        );
        Some(())
    }

    async fn tables(&mut self) -> Result<()> {
        let mut result = Ok(());
        // Other checks report a server that cannot be reached.
        if let Ok(mut sql) = postgres::connect(&self.config.postgres).await {
            for table in &self.config.tables {
                if table.uses_avro() && !self.has_given_up {
                    result = result.and(self.table(&mut sql.client, table).await);
                }
            }
        }
        result
    }

    async fn table(&mut self, client: &mut Client, table: &TableConfig) -> Result<()> {
        let postgres = &self.config.postgres;
        let Some(mut stored) = StoredTable::find(&*client, table).await? else {
            return Ok(());
        };
        if schema::exists(client).await? {
            stored
                .standings
                .read_withheld(&*client, &[&postgres.slot], table)
                .await?;
            stored = stored
                .with_row_filters(&RowFilters::read(&*client, &[&postgres.publication]).await?);
        }
        let columns = read_columns(&*client, table).await?;
        let mut builder =
            RecordBuilder::for_table(table.outbox.clone(), columns, stored.relation())
                .map_err(|why| Error::usage(why.to_string()))?;
        match self.rows(client, &stored, &mut builder, true).await {
            Err(e) if e.sqlstate() == Some(SqlState::QUERY_CANCELED.code()) => {
                self.rows(client, &stored, &mut builder, false).await
            }
            tried => tried,
        }
    }

    async fn rows(
        &mut self,
        client: &mut Client,
        table: &StoredTable,
        builder: &mut RecordBuilder,
        newest: bool,
    ) -> Result<()> {
        let transaction = client.transaction().await.could_not(READ_TABLE)?;
        let mut order = String::new();
        if newest {
            let limit = format!("SET LOCAL statement_timeout = '{SORT_TIME_LIMIT}'");
            transaction.script(READ_TABLE, &limit).await?;
            order = format!("ORDER BY {}", long_age("r.xmin"));
        }
        let sql = format!(
            "SELECT {} FROM {} WHERE NOT {} AND {} {order} LIMIT {ROWS}",
            table.select_list(),
            table.from,
            table.is_delayed,
            (table.standings).any("true", |standing| omission(standing, false).is_none())
        );
        let mut rows = Scan::start(&transaction, &sql).await?;
        let (mut tried, mut unfit, mut first_unfit) = (0, 0, None);
        while let Some(row) = rows.next().await? {
            tried += 1;
            let topic = |name| Ok(unlimited_topic(name, i32::MAX));
            // A schema that cannot be used has been reported.
            let schema = async |name| self.schema(name).await.ok_or(());
            let origin = EventOrigin::stored(tried, 0);
            if let Ok(Err(event)) = builder
                .with_record(&table.values(&row), origin, topic, schema, |_| ())
                .await
            {
                unfit += 1;
                first_unfit.get_or_insert(event);
            }
        }
        // This is not a fault, because the rows might have been published with an earlier schema.
        if let Some(event) = first_unfit {
            self.findings.add(
                Warning::RowsUnfit,
                format!(
                    "{unfit} of {} tried in table {} could not be published with the current schemas, such as event {}: {}",
                    counted(tried, "row"), table.name, quote::value(&event.event_id), event.why
                ),
                "rows that fit their schemas; on_poison applies to any other that is still to be published",
                "register a schema that fits, or correct the application",
            );
        }
        Ok(())
    }
}
