//! Tracks the tables that the stream's Relation messages have described.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::error::RelayError;
use crate::core::event_position::Lsn;
use crate::core::outbox::BindError;
use crate::core::pgoutput::Relation;
use crate::core::routing::Router;
use crate::core::row::RowFormat;

#[derive(Default)]
pub(super) struct Relations {
    /// Whether to reject a row that was written while its table had a different name.
    pub check_names: bool,
    by_oid: BTreeMap<u32, RelationState>,
}

/// The result of matching a Relation message against the configuration. A mismatch is stored here,
/// because it only becomes an error once a row is inserted into that table.
pub(super) enum RelationState {
    Outbox(Arc<RowFormat>),
    Other,
    Unbound {
        table: String,
        source: BindError,
    },
    Swapped {
        table: String,
        oid: u32,
        expected: u32,
    },
    Renamed {
        table: String,
        now: String,
    },
}

impl Relations {
    pub(super) fn describe(&mut self, relation: Relation, router: &Router) {
        let oid = relation.oid;
        let find_by_name = || {
            router
                .tables
                .iter()
                .find(|table| table.is_named_as(&relation))
        };
        let described = match router.tables.iter().find(|table| table.mapping.oid == oid) {
            Some(table) if self.check_names && !table.is_named_as(&relation) => {
                RelationState::Renamed {
                    table: table.name(),
                    now: format!("{}.{}", relation.schema, relation.name),
                }
            }
            Some(table) => match router.bind(relation).expect("the table was just found") {
                Ok(format) => RelationState::Outbox(Arc::new(format)),
                Err(source) => RelationState::Unbound {
                    table: table.name(),
                    source,
                },
            },
            None => find_by_name().map_or(RelationState::Other, |table| RelationState::Swapped {
                table: table.name(),
                oid,
                expected: table.mapping.oid,
            }),
        };
        self.by_oid.insert(oid, described);
    }

    #[inline]
    pub(super) fn get(&self, oid: u32) -> Option<&RelationState> {
        self.by_oid.get(&oid)
    }
}

impl RelationState {
    /// Returns the row format of an outbox table, `None` for any other table, or the stored
    /// mismatch as an error for the transaction with commit LSN `at`.
    #[inline(always)]
    pub(super) fn format(&self, at: Lsn) -> Result<Option<&Arc<RowFormat>>, RelayError> {
        match self {
            RelationState::Outbox(format) => Ok(Some(format)),
            RelationState::Other => Ok(None),
            RelationState::Unbound { table, source } => Err(RelayError::Columns {
                table: table.clone(),
                at,
                source: source.clone(),
            }),
            RelationState::Swapped {
                table,
                oid,
                expected,
            } => Err(RelayError::Swapped {
                table: table.clone(),
                oid: *oid,
                expected: *expected,
            }),
            RelationState::Renamed { table, now } => Err(RelayError::Renamed {
                table: table.clone(),
                now: now.clone(),
                at,
            }),
        }
    }
}
