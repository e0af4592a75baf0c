//! Reads the facts of the start check. [`crate::state::diagnosis`] interprets them.

use tokio_postgres::Client;

use crate::config::Config;
use crate::core::start_check::{Server, Slot};
use crate::error::{Error, Result};
use crate::kafka::witness::{self, WitnessRecord};
use crate::postgres::catalog::descriptor::{Descriptor, describe};
use crate::postgres::catalog::slot::{database, read_slot};
use crate::postgres::replication::ReplicationSession;
use crate::state::facts::{identify, identify_by_sql};
use crate::state::ownership::{Ownership, OwnershipPhase};
use crate::state::position::{self, PositionRow};
use crate::state::{audit, refusal, schema};

/// Selects the state to read in addition to the slot and its position row.
#[derive(Default)]
pub(crate) struct SnapshotScope<'a, 's> {
    /// The configuration of the slot's worker. Without it the publication is not compared.
    pub config: Option<&'a Config>,
    /// If set, the witness record is read too. Comparing it needs the timeline history, which only
    /// a replication session provides.
    pub witness: Option<&'s mut ReplicationSession>,
    /// Treats a database without the worker's tables as one without a position row.
    pub before_init: bool,
}

/// The slot, the position row and the server's state, read together for the start check.
pub(crate) struct StateSnapshot<'a> {
    pub slot_name: &'a str,
    pub slot: Option<Slot>,
    pub row: Option<PositionRow>,
    /// The server's identity. Its timeline history is read only together with the witness record.
    pub server: Server,
    /// `None` if the witness topic was not read or could not be read; `Some(None)` if it has no
    /// record.
    pub witness: Option<Option<WitnessRecord>>,
    pub witness_error: Option<Error>,
    /// The configuration, and the publication and tables that it names.
    pub catalog: Option<(&'a Config, Descriptor)>,
    /// The cutover phase. It is read only with a configuration, or if there is no position row.
    pub phase: Option<OwnershipPhase>,
    /// The message that pollers deliver the outbox, if they do and neither the slot nor the
    /// position row exists.
    pub pollers: Option<String>,
    /// Whether the row has a persistent refusal, and no command has reset the position since.
    pub has_persistent_refusal: bool,
    /// Whether the row has a refusal, and no operator has run a command since.
    pub has_open_refusal: bool,
}

impl<'a> StateSnapshot<'a> {
    /// Reads the state of the configured slot, and the witness record if a replication session is
    /// given.
    pub(crate) async fn of(
        client: &Client,
        config: &'a Config,
        witness: Option<&mut ReplicationSession>,
    ) -> Result<Self> {
        Self::read(
            client,
            &config.postgres.slot,
            SnapshotScope {
                config: Some(config),
                witness,
                before_init: false,
            },
        )
        .await
    }

    /// Reads the slot, the witness record, the position row and the end of the WAL, in that order.
    ///
    /// A running worker updates them in the opposite order, so its progress never looks like a gap.
    pub(crate) async fn read(
        client: &Client,
        slot_name: &'a str,
        scope: SnapshotScope<'a, '_>,
    ) -> Result<Self> {
        let slot = read_slot(client, slot_name).await?;
        let mut witness = None;
        let mut identified = None;
        if let (Some(config), Some(session)) = (scope.config, scope.witness) {
            let server = identify(session, database(client).await?).await?;
            witness = Some(witness::read(config, &server.system.identifier).await);
            identified = Some((session, server));
        }
        let has_tables = !scope.before_init || schema::exists(client).await?;
        let row = if has_tables {
            position::read(client, slot_name).await?
        } else {
            None
        };
        let server = match identified {
            Some((session, server)) => Server {
                system: session.identify_system().await?,
                ..server
            },
            None => identify_by_sql(client).await?,
        };
        let (witness, witness_error) = match witness.transpose() {
            Ok(witness) => (witness, None),
            Err(error) => (None, Some(error)),
        };
        // Not every command's role may read this table.
        let needs_owner = has_tables && (scope.config.is_some() || row.is_none());
        let ownership = if needs_owner {
            Ownership::read(client, slot_name).await.ok().flatten()
        } else {
            None
        };
        let pollers = match &ownership {
            Some(ownership) if slot.is_none() && row.is_none() => {
                ownership.allows_stream(client).await.err()
            }
            _ => None,
        };
        let (has_lasting_refusal, has_open_refusal) =
            match row.as_ref().and_then(|row| row.refusal.as_ref()) {
                Some(record) => (
                    refusal::unresolved_refusal(client, slot_name, record)
                        .await?
                        .is_some(),
                    !record.is_decided(audit::last_decision(client, slot_name, i64::MAX).await?.0),
                ),
                None => (false, false),
            };
        let catalog = match scope.config {
            Some(config) => Some((config, describe(client, config).await?)),
            None => None,
        };
        Ok(StateSnapshot {
            slot_name,
            slot,
            row,
            server,
            witness,
            witness_error,
            catalog,
            phase: ownership.map(|ownership| ownership.phase),
            pollers: pollers.map(|error| error.line()),
            has_persistent_refusal: has_lasting_refusal,
            has_open_refusal,
        })
    }

    /// Fails if the witness record was requested but could not be read.
    pub(crate) fn require_witness(mut self) -> Result<Self> {
        self.witness_error.take().map_or(Ok(self), Err)
    }
}
