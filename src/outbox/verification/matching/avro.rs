//! Compares Avro values under the schema id of the record that was found.
//!
//! The current schema plays no part. A row's payload is kept in the file of names, and is encoded
//! for each record that has the row's identity.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::config::Config;
use crate::core::schemas::InputKind;
use crate::error::Result;
use crate::outbox::record_schemas::{RecordSchemas, value_encodings};
use crate::outbox::verification::fingerprint::RecordHasher;
use crate::outbox::verification::names::Payloads;
use crate::outbox::verification::record_entry::RecordEntry;
use crate::outbox::verification::rows::RowEntry;
use crate::output::note;

const NOTES_MAX: usize = 10;

pub(in crate::outbox::verification) struct ValueMatcher {
    schemas: RecordSchemas,
    hasher: Arc<RecordHasher>,
    payloads: Payloads,
    /// The unknown schema ids that have been reported.
    noted: BTreeSet<u32>,
}

impl ValueMatcher {
    pub(in crate::outbox::verification) fn new(
        config: &Config,
        hasher: &Arc<RecordHasher>,
        payloads: Payloads,
    ) -> Self {
        ValueMatcher {
            schemas: RecordSchemas::new(config),
            hasher: Arc::clone(hasher),
            payloads,
            noted: BTreeSet::new(),
        }
    }

    /// Gives a record the value hash of a row whose payload it encodes. All have the same identity.
    pub(super) fn reconcile(
        &mut self,
        rows: &[RowEntry],
        records: &mut [RecordEntry],
    ) -> Result<()> {
        for record in records.iter_mut().filter(|record| record.schema_id != 0) {
            let value = record.fingerprint.value;
            if rows.iter().any(|row| row.fingerprint.value == value) {
                continue;
            }
            for row in rows.iter().filter(|row| row.has(RowEntry::AVRO_VALUE)) {
                let schemas = self.schemas.get(record.schema_id)?;
                if schemas.is_empty() {
                    if self.noted.len() < NOTES_MAX && self.noted.insert(record.schema_id) {
                        note(&format!(
                            "a record's value has schema id {}, which the registry does not have",
                            record.schema_id
                        ));
                    }
                    record.schema_id = RecordEntry::UNKNOWN_SCHEMA;
                    break;
                }
                let (payload, name) = self.payloads.get(row.name)?;
                let kind = if row.has(RowEntry::JSON_VALUE) {
                    InputKind::Json
                } else if row.has(RowEntry::BYTES_VALUE) {
                    InputKind::Bytes
                } else {
                    InputKind::Text
                };
                if value_encodings(kind, &payload, &name, &schemas, record.schema_id)
                    .any(|encoded| self.hasher.hash_value(Some(&encoded[..])) == value)
                {
                    record.fingerprint.value = row.fingerprint.value;
                    break;
                }
            }
        }
        records.sort_unstable();
        Ok(())
    }
}
