//! Fetches the schemas that the router requests, and keeps the keys of a slot with one schema.

use serde_json::json;
use tokio_postgres::error::SqlState;

use crate::config::{Config, PostgresConfig};
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Diagnostic, quote};
use crate::error::{Error, Result};
use crate::postgres;
use crate::registry::{RegistryClient, RegistryError, RegistryErrorKind};
use crate::state::key_schemas::{self, KeySchema};

/// A key in an error's detail: the table and the id of an event for which the registry has no schema.
pub(crate) const WITHOUT_SCHEMA: &str = "without_schema";

/// The reason why a schema was not fetched.
#[derive(Debug)]
pub(crate) enum FetchError {
    Registry(RegistryError),
    Other(Error),
}

impl FetchError {
    pub(crate) fn is(&self, kind: RegistryErrorKind) -> bool {
        matches!(self, FetchError::Registry(error) if error.kind == kind)
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            FetchError::Registry(error) => Error::transient(*error.diagnostic),
            FetchError::Other(error) => error,
        }
    }

    /// Converts the error. If the registry has no usable schema for this event, the error names the
    /// event, also under [`WITHOUT_SCHEMA`] in its JSON detail.
    pub(crate) fn into_error_of(self, table: &str, event_id: &str) -> Error {
        let kinds = [RegistryErrorKind::NotFound, RegistryErrorKind::Unusable];
        let id = quote::value(event_id);
        match self {
            FetchError::Registry(error) if kinds.contains(&error.kind) => {
                let message = format!(
                    "event {id} of table {} has no usable schema",
                    quote::text(table)
                );
                Error::transient(*error.within(message).diagnostic)
                    .with_detail(json!({ WITHOUT_SCHEMA: [table, event_id] }))
            }
            other => other.into_error(),
        }
    }
}

impl From<Error> for FetchError {
    fn from(error: Error) -> Self {
        FetchError::Other(error)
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
}

impl SchemaFetcher {
    pub(crate) fn new(config: &Config) -> Self {
        SchemaFetcher {
            registry: config.schema_registry.as_ref().map(RegistryClient::new),
            postgres: config.postgres.clone(),
        }
    }

    pub(crate) fn registry(&self) -> Result<&RegistryClient> {
        let missing = || Error::bug("a schema is needed, but no registry is configured");
        self.registry.as_ref().ok_or_else(missing)
    }

    /// Returns the schema that the worker would use. This changes nothing.
    pub(crate) async fn fetch(&self, name: &SchemaName) -> Result<SchemaVersion, FetchError> {
        let mut version = name.version;
        if name.is_key && version.is_none() {
            version = self.recorded(&name.subject).await?.map(|key| key.version);
        }
        self.fetch_version(&name.subject, version).await
    }

    /// Works like [`SchemaFetcher::fetch`], and records the schema of a key before it is used.
    pub(crate) async fn fetch_to_publish(
        &self,
        name: &SchemaName,
        purpose: Purpose,
    ) -> Result<SchemaVersion, FetchError> {
        if !name.is_key {
            return self.fetch(name).await;
        }
        let (slot, subject) = (&self.postgres.slot, &name.subject);
        let mut sql = postgres::connect(&self.postgres).await?;
        loop {
            let recorded = key_schemas::read(&sql.client, slot, subject).await?;
            let version = name.version.or(recorded.map(|key| key.version));
            let schema = self.fetch_version(subject, version).await?;
            let used = KeySchema {
                version: schema.version,
                id: schema.id,
            };
            if recorded == Some(used) {
                return Ok(schema);
            }
            if let Some(old) = recorded.filter(|_| purpose == Purpose::StoredRows) {
                if let Some(change) = key_change(subject, old, &schema) {
                    tracing::warn!("{change}");
                }
                return Ok(schema);
            }
            match key_schemas::replace(&mut sql.client, slot, subject, recorded, used).await {
                Ok(true) => {}
                Ok(false) => continue,
                // The role of a command need not write notes. The worker records the schema at its first key.
                Err(e) if e.sqlstate() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code()) => {
                    tracing::warn!(subject, version = used.version, "{}", e.line());
                }
                Err(e) => return Err(e.into()),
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

    /// Returns the schema with which the slot has published the keys of a subject.
    pub(crate) async fn recorded(&self, subject: &str) -> Result<Option<KeySchema>> {
        let sql = postgres::connect(&self.postgres).await?;
        key_schemas::read(&sql.client, &self.postgres.slot, subject).await
    }

    /// Fetches a version of a subject, or the latest one.
    pub(super) async fn fetch_version(
        &self,
        subject: &str,
        version: Option<u32>,
    ) -> Result<SchemaVersion, FetchError> {
        let found = self.registry()?.by_subject(subject, version).await;
        let found = found.map_err(FetchError::Registry)?;
        Ok(SchemaVersion {
            id: found.id,
            version: found.version,
            avro: found.schema,
        })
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
    (old.id != new.id).then(|| {
        Diagnostic::new(format!(
            "the keys of subject {} change from version {} (schema id {}) to version {} (schema id {})",
            quote::value(subject),
            old.version,
            old.id,
            new.version,
            new.id
        ))
        .with_detail("keys move to other partitions, so a new event can be consumed before an older one with the same key, and compaction treats them as different keys")
    })
}
