//! Fetches the schemas that the router requests, and keeps the keys of a slot with one schema.

use std::sync::Arc;

use crate::config::{Config, PostgresConfig};
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Diagnostic, quote};
use crate::error::{Cause, Error, Result};
use crate::kafka::registry::RegistryErrorKind::{self, NotFound, Unusable};
use crate::kafka::registry::{RegistryClient, RegistryError};
use crate::postgres;
use crate::state::slot::key_schemas::{self, KeySchema};

/// The reason why a schema was not fetched.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) enum FetchError {
    Registry(#[from] RegistryError),
    Other(#[from] Error),
}

impl FetchError {
    pub(crate) fn is(&self, kind: RegistryErrorKind) -> bool {
        matches!(self, FetchError::Registry(error) if error.kind == kind)
    }

    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, FetchError::Registry(error) if error.is_gone())
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            FetchError::Registry(error) => Error::transient(*error.diagnostic),
            FetchError::Other(error) => error,
        }
    }

    /// Converts the error. If the registry has no usable schema for this event, the error names the
    /// event, also in [`Cause::NoSchema`].
    pub(crate) fn into_error_of(self, table: &str, event_id: &str) -> Error {
        match self {
            FetchError::Registry(error) if error.is_gone() => {
                let message = format!(
                    "event {} of table {} has no usable schema",
                    quote::value(event_id),
                    quote::text(table)
                );
                Error::transient(*error.within(message).diagnostic).with_cause(Cause::NoSchema {
                    table: table.to_owned(),
                    event_id: event_id.to_owned(),
                })
            }
            other => other.into_error(),
        }
    }
}

/// The purpose for which a schema is fetched.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Stream,
    /// A command's `key_schema_version` must not change the version that the stream continues with.
    StoredRows,
}

/// Fetches schemas by their subject. It has no cache, and does not retry.
#[derive(Clone)]
pub(crate) struct SchemaFetcher {
    registry: Option<RegistryClient>,
    postgres: PostgresConfig,
    key_length_prefix: Option<bool>,
    application_encrypts: bool,
}

impl SchemaFetcher {
    pub(crate) fn new(config: &Config) -> Self {
        SchemaFetcher {
            registry: config.schema_registry.as_ref().map(RegistryClient::new),
            postgres: config.postgres.clone(),
            key_length_prefix: (config.schema_registry.as_ref())
                .and_then(|registry| registry.key_length_prefix),
            application_encrypts: (config.schema_registry.as_ref())
                .is_some_and(|registry| registry.application_encrypts),
        }
    }

    pub(crate) fn registry(&self) -> Result<&RegistryClient> {
        let missing = || Error::bug("a schema is needed, but no registry is configured");
        self.registry.as_ref().ok_or_else(missing)
    }

    /// Returns the schema that the worker would use. This changes nothing.
    pub(crate) async fn fetch(&self, name: &SchemaName) -> Result<SchemaVersion, FetchError> {
        self.fetch_after(name, self.recorded(name).await?).await
    }

    /// Works like [`SchemaFetcher::fetch`], given the result of [`SchemaFetcher::recorded`]. Keys keep
    /// their bytes, unless the configuration asks for a change.
    pub(crate) async fn fetch_after(
        &self,
        name: &SchemaName,
        recorded: Option<KeySchema>,
    ) -> Result<SchemaVersion, FetchError> {
        let (registry, subject) = (self.registry()?, &name.subject);
        let version = name.version.or(recorded.map(|key| key.version));
        let mut schema = match (registry.by_subject(subject, version).await, recorded) {
            // The id of a permanently deleted version lasts while another subject has the same schema.
            (Err(error), Some(used)) if error.kind == NotFound && version == Some(used.version) => {
                let by_id = registry.by_id(used.id, subject).await;
                SchemaVersion {
                    id: used.id,
                    version: used.version,
                    avro: by_id.map_err(|e| if e.kind == NotFound { error } else { e })?,
                }
            }
            (fetched, _) => fetched?,
        };
        let had_prefix = recorded.is_some_and(|key| key.id == schema.id && !key.omits_length);
        if name.is_key && schema.avro.is_bytes() && self.key_length_prefix.unwrap_or(had_prefix) {
            schema.avro = Arc::new(schema.avro.with_length_prefix());
        }
        Ok(schema)
    }

    /// Describes the deletion of a schema that is in use, or of its whole subject, if that has happened.
    pub(crate) async fn deletion(
        &self,
        name: &SchemaName,
        id: u32,
    ) -> Result<Option<Diagnostic>, FetchError> {
        let is_missing = |error: Option<RegistryError>| match error {
            Some(error) if error.is_gone() => Ok(error.kind == NotFound),
            Some(error) => Err(error),
            None => Ok(false),
        };
        let (registry, subject) = (self.registry()?, &name.subject);
        let (what, effect) = if is_missing(registry.by_id(id, subject).await.err())? {
            ("that id", "consumers cannot read the records that have it")
        } else if is_missing(registry.by_subject(subject, None).await.err())? {
            (
                "that subject",
                "consumers cannot read the records once the id is deleted permanently",
            )
        } else {
            return Ok(None);
        };
        let message = format!(
            "records get schema id {id} from {name}, but the registry no longer has {what}"
        );
        let hint = match name.is_key {
            true => {
                "register the schema again; if it gets another id, set key_schema_version to its version and restart the worker"
            }
            false => "register the schema again, and update payload_schema_version if that is set",
        };
        Ok(Some(
            Diagnostic::new(message).with_detail(effect).with_hint(hint),
        ))
    }

    /// Fails if publishing with this schema would expose data that it wants encrypted.
    pub(crate) fn check_encryption(
        &self,
        name: &SchemaName,
        schema: &SchemaVersion,
    ) -> Result<(), RegistryError> {
        if !schema.avro.wants_encryption || self.application_encrypts {
            return Ok(());
        }
        let diagnostic = Diagnostic::new(format!(
            "version {} of subject {} has encryption rules, which outbox-tailer does not execute",
            schema.version,
            quote::value(&name.subject)
        ))
        .with_detail("the fields would be published as the outbox has them")
        .with_hint("encrypt them in the application, also in the pending events, set schema_registry.application_encrypts = true, and restart the worker")
        .with_hint("if they need no encryption, use a version without those rules");
        Err(RegistryError {
            kind: Unusable,
            diagnostic: Box::new(diagnostic),
        })
    }

    /// Works like [`SchemaFetcher::fetch`], but refuses a schema that wants encryption, and records the
    /// schema of a key before it is used.
    pub(crate) async fn fetch_to_publish(
        &self,
        name: &SchemaName,
        purpose: Purpose,
    ) -> Result<SchemaVersion, FetchError> {
        let schema = if name.is_key {
            self.fetch_and_record(name, purpose).await?
        } else {
            let schema = self.fetch(name).await?;
            self.check_encryption(name, &schema)?;
            schema
        };
        // The worker logs these together with its other findings.
        if purpose == Purpose::StoredRows {
            let warnings = [length_prefix(name, &schema), ambiguity(name, &schema)];
            for warning in warnings.into_iter().flatten() {
                tracing::warn!("{warning}");
            }
        }
        Ok(schema)
    }

    async fn fetch_and_record(
        &self,
        name: &SchemaName,
        purpose: Purpose,
    ) -> Result<SchemaVersion, FetchError> {
        let (slot, subject) = (&self.postgres.slot, &name.subject);
        let mut sql = postgres::connect(&self.postgres).await?;
        loop {
            let recorded = key_schemas::read(&sql.client, slot, subject).await?;
            let schema = self.fetch_after(name, recorded).await?;
            self.check_encryption(name, &schema)?;
            let used = KeySchema {
                version: schema.version,
                id: schema.id,
                omits_length: schema.avro.omits_length,
            };
            if recorded == Some(used) {
                return Ok(schema);
            }
            if (recorded.is_none() || purpose == Purpose::Stream)
                && !key_schemas::replace(&mut sql.client, slot, subject, recorded, used).await?
            {
                continue;
            }
            if let Some(change) = recorded.and_then(|old| key_change(subject, old, &schema)) {
                tracing::warn!("{change}");
            }
            if recorded.is_none() && name.version.is_none() && used.version > 1 {
                tracing::warn!("{}", first_use(subject, used));
            }
            return Ok(schema);
        }
    }

    /// Returns the schema with which the slot has published the keys of a subject. That of a payload
    /// is not recorded.
    pub(crate) async fn recorded(&self, name: &SchemaName) -> Result<Option<KeySchema>> {
        if !name.is_key {
            return Ok(None);
        }
        let sql = postgres::connect(&self.postgres).await?;
        key_schemas::read(&sql.client, &self.postgres.slot, &name.subject).await
    }

    /// Fetches a version of a subject, or the latest one.
    pub(crate) async fn fetch_version(
        &self,
        subject: &str,
        version: Option<u32>,
    ) -> Result<SchemaVersion, FetchError> {
        Ok(self.registry()?.by_subject(subject, version).await?)
    }
}

/// Describes the risk of starting with the latest of several versions. The slot has no record of
/// keys that another producer, or a slot that was dropped, has published.
fn first_use(subject: &str, used: KeySchema) -> Diagnostic {
    Diagnostic::new(format!(
        "the keys of subject {} use version {} (schema id {}) from now on",
        quote::value(subject),
        used.version,
        used.id
    ))
    .with_detail("if the topic has keys of an earlier version, they move to other partitions")
    .with_hint("in that case, set key_schema_version to that version")
}

/// Describes the effect of encoding keys with `new` after `old`, unless their bytes stay the same.
pub(crate) fn key_change(subject: &str, old: KeySchema, new: &SchemaVersion) -> Option<Diagnostic> {
    let change = match (old.omits_length, new.avro.omits_length) {
        _ if old.id != new.id => format!(
            "change from version {} (schema id {}) to version {} (schema id {})",
            old.version, old.id, new.version, new.id
        ),
        (false, true) => "lose their length prefix".to_owned(),
        (true, false) => "get a length prefix".to_owned(),
        _ => return None,
    };
    let message = format!("the keys of subject {} {change}", quote::value(subject));
    Some(Diagnostic::new(message).with_detail("keys move to other partitions, so a new event can be consumed before an older one with the same key, and compaction treats them as different keys"))
}

/// Describes the effect of a length prefix, if the keys have one.
pub(crate) fn length_prefix(name: &SchemaName, schema: &SchemaVersion) -> Option<Diagnostic> {
    schema.avro.has_length_prefix().then(|| {
        Diagnostic::new(format!("the keys of {name} keep their length prefix, so that they stay in their partitions"))
            .with_detail("Confluent's deserializers read that prefix as part of the key")
            .with_hint("to remove it, stop the worker, let the consumers catch up, and set schema_registry.key_length_prefix = false")
    })
}

/// Names the branches of the schema's unions that can be confused, if there are any.
pub(crate) fn ambiguity(name: &SchemaName, schema: &SchemaVersion) -> Option<Diagnostic> {
    let pairs = schema.avro.confusable_branches(name.is_record_named);
    (!pairs.is_empty()).then(|| {
        Diagnostic::new(format!("in {name}, one object can fit both {}", pairs.join(", or both ")))
            .with_detail("it becomes the record with fewer fields, which might be the wrong one, and is unpublishable if they have equally many")
            .with_hint("set payload_record if the union is the root of a payload's schema; otherwise wrap the object in the name of its record")
    })
}
