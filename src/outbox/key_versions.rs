//! Chooses the key schema with which a stored row is searched for in its topic.
//!
//! That is the current version, or else the newest earlier one that the key fits: the event might
//! have been published before the schema changed.

use std::collections::HashMap;

use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::kafka::registry::RegistryErrorKind;
use crate::outbox::records::RecordBuilder;
use crate::outbox::schemas::{FetchError, SchemaFetcher};

/// Supplies the key schemas of a [`RecordBuilder`] that has no payload schema.
///
/// Call `start_row` for each row, `supply` when the builder needs a schema, and `try_earlier` when
/// the row is unpublishable.
#[derive(Default)]
pub(crate) struct KeyVersions {
    current: HashMap<String, SchemaVersion>,
    /// `None` is a version that has been deleted.
    earlier: HashMap<(String, u32), Option<SchemaVersion>>,
    /// How many versions before the current one the builder is given.
    steps: u32,
    /// Whether the builder has been given no schema since the last step.
    is_unsupplied: bool,
    has_several: bool,
}

impl KeyVersions {
    /// Returns whether one of the subjects that were supplied might have had several versions or encodings.
    pub(crate) fn has_several(&self) -> bool {
        self.has_several
    }

    pub(crate) fn start_row(&mut self, builder: &mut RecordBuilder) {
        self.is_unsupplied = false;
        if std::mem::take(&mut self.steps) > 0 {
            builder.clear_schemas();
        }
    }

    /// Returns whether to build the row again, which then requests its schema.
    pub(crate) fn try_earlier(&mut self, builder: &mut RecordBuilder) -> bool {
        if self.current.is_empty() || std::mem::replace(&mut self.is_unsupplied, true) {
            return false;
        }
        self.steps += 1;
        builder.clear_schemas();
        true
    }

    /// Returns `false` if no version is left to try.
    pub(crate) async fn supply(
        &mut self,
        builder: &mut RecordBuilder,
        name: SchemaName,
        fetcher: &SchemaFetcher,
    ) -> Result<bool, FetchError> {
        if !self.current.contains_key(&name.subject) {
            let schema = fetcher.fetch(&name).await?;
            self.has_several = self.has_several
                || schema.version > 1
                || schema.avro.is_bytes()
                || has_later_version(&name, &schema, fetcher).await?;
            self.current.insert(name.subject.clone(), schema);
        }
        let current = &self.current[&name.subject];
        let mut schema = Some(current.clone()).filter(|_| self.steps == 0);
        while schema.is_none() && self.steps < current.version {
            let version = current.version - self.steps;
            let key = (name.subject.clone(), version);
            if !self.earlier.contains_key(&key) {
                let fetched = match fetcher.fetch_version(&name.subject, Some(version)).await {
                    Err(e) if is_gone(&e) => None,
                    fetched => Some(fetched?),
                };
                self.earlier.insert(key.clone(), fetched);
            }
            schema = self.earlier[&key].clone();
            self.steps += u32::from(schema.is_none());
        }
        let Some(schema) = schema else {
            return Ok(false);
        };
        builder.add_schema(name, schema);
        self.is_unsupplied = false;
        Ok(true)
    }
}

/// Returns whether the registry has answered that it has no such Avro schema.
pub(crate) fn is_gone(error: &FetchError) -> bool {
    error.is(RegistryErrorKind::NotFound) || error.is(RegistryErrorKind::Unusable)
}

/// Returns whether the subject has, or might have had, a version after `schema`.
async fn has_later_version(
    name: &SchemaName,
    schema: &SchemaVersion,
    fetcher: &SchemaFetcher,
) -> Result<bool, FetchError> {
    match fetcher.fetch_version(&name.subject, None).await {
        Err(e) if is_gone(&e) => Ok(true),
        latest => Ok(latest?.id != schema.id),
    }
}
