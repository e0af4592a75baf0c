//! Tracks the tables that the stream's Relation messages have described.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::error::RelayError;
use crate::core::mapping::outbox_event::BindError;
use crate::core::mapping::routing::Router;
use crate::core::mapping::row::RowFormat;
use crate::core::wal::event_position::Lsn;
use crate::core::wal::pgoutput::Relation;

#[derive(Default)]
pub(super) struct Relations {
    by_oid: BTreeMap<u32, RelationState>,
}

/// The result of matching a Relation message against the configuration.
pub(super) enum RelationState {
    Outbox(Arc<RowFormat>),
    Other,
    /// A mismatch only becomes an error once a row is inserted into the table, so it has no LSN yet.
    Mismatch(RelayError),
    /// The table lacks its ownership column. That is an error from the cutover LSN on.
    Unmarked(RelayError, Lsn),
}

impl Relations {
    pub(super) fn describe(&mut self, relation: Relation, router: &Router) {
        let (oid, at) = (relation.oid, Lsn::from(0));
        let checked_at = router.options.catalogs_checked_at;
        let name = format!("{}.{}", relation.schema, relation.name);
        let has_former_name = router.options.former_names.contains(&(oid, name.clone()));
        let by_oid = (0..)
            .zip(&router.tables)
            .find(|(_, plan)| plan.mapping.oid == oid);
        let described = match (
            by_oid,
            router
                .tables
                .iter()
                .find(|plan| plan.is_named_as(&relation)),
        ) {
            (Some((_, plan)), _) if !plan.is_named_as(&relation) && !has_former_name => {
                Err(RelayError::Renamed {
                    table: plan.name(),
                    now: name,
                    at,
                })
            }
            (Some((table, plan)), _) => match plan.bind(table, relation) {
                Ok(format) => Ok(RelationState::Outbox(format.into())),
                Err(source) => {
                    let lacks_owner = matches!(source, BindError::NoOwner(_));
                    let table = plan.name();
                    let error = RelayError::Columns {
                        table,
                        at,
                        checked_at,
                        source,
                    };
                    match &plan.mapping.shared {
                        Some(shared) if lacks_owner => {
                            Ok(RelationState::Unmarked(error, shared.fence))
                        }
                        _ => Err(error),
                    }
                }
            },
            (None, Some(plan)) => Err(RelayError::Swapped {
                table: plan.name(),
                oid,
                expected: plan.mapping.oid,
            }),
            (None, None) => Ok(RelationState::Other),
        };
        self.by_oid
            .insert(oid, described.unwrap_or_else(RelationState::Mismatch));
    }

    #[inline]
    pub(super) fn get(&self, oid: u32) -> Option<&RelationState> {
        self.by_oid.get(&oid)
    }
}

impl RelationState {
    /// Returns whether an insert into the table takes an ordinal.
    #[inline]
    pub(super) fn is_outbox(&self) -> bool {
        matches!(
            self,
            Self::Outbox(_) | Self::Unmarked(..) | Self::Mismatch(RelayError::Columns { .. })
        )
    }

    /// Returns whether a later cutover has left the rows of this transaction to the pollers, although
    /// they lack the ownership column.
    #[inline]
    pub(super) fn is_left_to_pollers(&self, commit_lsn: Lsn) -> bool {
        matches!(self, Self::Unmarked(_, cutover_lsn) if commit_lsn < *cutover_lsn)
    }

    /// Returns the row format of an outbox table, `None` for any other table, or the stored
    /// mismatch as an error for the transaction with this commit LSN.
    #[inline(always)]
    pub(super) fn format(&self, commit_lsn: Lsn) -> Result<Option<&Arc<RowFormat>>, RelayError> {
        match self {
            RelationState::Outbox(format) => Ok(Some(format)),
            RelationState::Other => Ok(None),
            RelationState::Mismatch(error) | RelationState::Unmarked(error, _) => {
                let mut error = error.clone();
                if let RelayError::Columns { at, .. } | RelayError::Renamed { at, .. } = &mut error
                {
                    *at = commit_lsn;
                }
                Err(error)
            }
        }
    }
}
