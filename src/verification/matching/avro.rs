//! Compares Avro values under the schema id of the record that was found.
//!
//! A row's fingerprint has its value as the current schema encodes it. The payload is also kept in
//! the file of names, and is encoded again for a record that has the row's identity and another value.

use std::sync::Arc;

use crate::config::Config;
use crate::core::schemas::{AvroInput, InputKind};
use crate::error::Result;
use crate::stored::record_schemas::RecordSchemas;
use crate::verification::fingerprint::RecordHasher;
use crate::verification::names::Payloads;
use crate::verification::records::RecordEntry;
use crate::verification::rows::RowEntry;

pub(in crate::verification) struct ValueMatcher {
    schemas: RecordSchemas,
    hasher: Arc<RecordHasher>,
    payloads: Payloads,
    encoded: Vec<u8>,
}

impl ValueMatcher {
    pub(in crate::verification) fn new(
        config: &Config,
        hasher: &Arc<RecordHasher>,
        payloads: Payloads,
    ) -> Self {
        ValueMatcher {
            schemas: RecordSchemas::new(config),
            hasher: Arc::clone(hasher),
            payloads,
            encoded: Vec::new(),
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
                let Some(schema) = self.schemas.get(record.schema_id)? else {
                    break;
                };
                let payload = self.payloads.get(row.name)?;
                let kind = if row.has(RowEntry::JSON_VALUE) {
                    InputKind::Json
                } else if row.has(RowEntry::BYTES_VALUE) {
                    InputKind::Bytes
                } else {
                    InputKind::Text
                };
                let input = AvroInput {
                    bytes: &payload,
                    kind,
                    is_key: false,
                };
                if input
                    .encode(&schema, record.schema_id, &mut self.encoded)
                    .is_ok()
                    && self.hasher.hash(Some(&self.encoded[..])) == value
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
