//! Reads the facts of the start check, and lists the problems that a starting worker would find.

use tokio_postgres::Client;

use super::diagnosis::{self, StartProblem};
use super::position::{self, PositionRow};
use super::refusal;
use super::renames;
use crate::config::{Config, PostgresConfig, WitnessConfig};
use crate::core::start_check::{Checkpoint, Server, Slot, Start, StartError, System};
use crate::error::{Error, Refusal, Result};
use crate::kafka::witness::{self, WitnessRecord};
use crate::postgres::catalog::descriptor::{Descriptor, Rename};
use crate::postgres::catalog::slot::{database, read_slot};
use crate::postgres::{Query, SqlSession, replication::ReplicationSession};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::{audit, schema};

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
    /// The renames of tables that the next worker will accept.
    renames: Vec<Rename>,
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
        let (mut witness, mut witness_error, mut identified) = (None, None, None);
        if let (Some(config), Some(session)) = (scope.config, scope.witness) {
            let server = identify(session, database(client).await?).await?;
            match witness::read(config, &server.system.identifier).await {
                Ok(record) => witness = Some(record),
                Err(error) => witness_error = Some(error),
            }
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
        let (mut phase, mut pollers) = (None, None);
        if has_tables
            && (scope.config.is_some() || row.is_none())
            // Not every command's role may read this table.
            && let Ok(Some(ownership)) = Ownership::read(client, slot_name).await
        {
            phase = Some(ownership.phase);
            if slot.is_none() && row.is_none() {
                pollers = ownership
                    .allows_stream(client)
                    .await
                    .err()
                    .map(|error| error.line());
            }
        }
        let (has_persistent_refusal, has_open_refusal) = match &row {
            Some(PositionRow {
                refusal: Some(record),
                ..
            }) => (
                refusal::unresolved_refusal(client, slot_name, record)
                    .await?
                    .is_some(),
                !record.is_decided(audit::last_decision(client, slot_name, i64::MAX).await?.0),
            ),
            _ => (false, false),
        };
        let catalog = match scope.config {
            Some(config) => Some((config, position::describe(client, config).await?)),
            None => None,
        };
        let mut renames = Vec::new();
        if let (Some(row), Some((config, now))) = (&row, &catalog) {
            renames = renames::find(client, config, &row.descriptor, now).await?;
        }
        Ok(Self {
            renames,
            slot_name,
            slot,
            row,
            server,
            witness,
            witness_error,
            catalog,
            phase,
            pollers,
            has_persistent_refusal,
            has_open_refusal,
        })
    }

    /// Fails if the witness record was requested but could not be read.
    pub(crate) fn require_witness(mut self) -> Result<Self> {
        self.witness_error.take().map_or(Ok(self), Err)
    }

    /// Returns the problems that would stop a worker once it has the slot, in the order in which it
    /// would detect them.
    pub(crate) fn problems(&self) -> Vec<StartProblem> {
        let sealed = self
            .row
            .as_ref()
            .and_then(|row| diagnosis::seal(self.slot_name, row));
        let history = self
            .start()
            .err()
            .filter(|problem| !self.witness_might_explain(problem));
        let mut problems = Vec::from_iter(sealed.or(history));
        let Some(row) = &self.row else {
            return problems;
        };
        // If the slot is active, its worker has already cleared the recorded refusal or is about
        // to.
        let is_free = self.slot.iter().all(|slot| slot.active_pid.is_none());
        let is_unresolved = self.has_persistent_refusal || self.has_open_refusal;
        let record = row
            .refusal
            .clone()
            .filter(|_| is_free && is_unresolved && problems.is_empty());
        let has_checked_wal = record.iter().any(|record| record.is(Refusal::Publication));
        let lacks_updates = record.iter().any(|record| record.lacks_updates());
        if let Some((config, now)) = &self.catalog {
            let mut row = row.clone();
            self.renames.iter().for_each(|it| row.descriptor.rename(it));
            for problem in diagnosis::publication(config, &row, now) {
                problems.push(match problem {
                    StartProblem::PublicationAltered(what) if lacks_updates => {
                        match config.postgres.updates {
                            Some(false) => continue, // the recorded refusal lasts until a restart
                            _ => StartProblem::UpdatesLost(what.cause()),
                        }
                    }
                    StartProblem::PublicationAltered(what) if has_checked_wal => {
                        StartProblem::PublicationChanged(what)
                    }
                    problem => problem,
                });
            }
        }
        // The publication's current problem is more accurate than the recorded one.
        if let Some(record) = record
            && (problems.is_empty() || !has_checked_wal)
        {
            problems.insert(0, StartProblem::Recorded(record.into()));
        }
        problems
    }

    /// Compares the slot, the position row, the witness record and the server, even if the slot is
    /// in use.
    pub(crate) fn start(&self) -> Result<Start, StartProblem> {
        let unused = self.slot.clone().map(|slot| Slot {
            active_pid: None,
            ..slot
        });
        self.check_start(unused.as_ref())
            .map_err(|why| match (why, &self.pollers) {
                (StartError::NotSetUp(_), Some(pollers)) => StartProblem::Pollers(pollers.clone()),
                (why, _) => diagnosis::classify(
                    why,
                    self.slot_name,
                    &self.server,
                    self.slot.as_ref(),
                    self.row.as_ref(),
                ),
            })
    }

    /// Returns the problem that the slot is in use or not ready, if that is what would stop a
    /// starting worker.
    pub(crate) fn holder(&self) -> Option<StartProblem> {
        let why = self.check_start(self.slot.as_ref()).err()?;
        matches!(why, StartError::InUse(_) | StartError::NotYet(_)).then(|| why.into())
    }

    fn check_start(&self, slot: Option<&Slot>) -> Result<Start, StartError> {
        let row = self.row.as_ref().map(PositionRow::persisted);
        let checkpoint = self.witness.clone().flatten().map(Checkpoint::from);
        self.server
            .check_start(self.slot_name, slot, row, checkpoint.as_slice())
    }

    /// Returns whether the unread witness record could justify a slot that is ahead of the position
    /// row, as after a failover or a Kafka transaction.
    fn witness_might_explain(&self, problem: &StartProblem) -> bool {
        let (StartProblem::SlotAhead(_), None, Some((config, _)), Some(row)) =
            (problem, &self.witness, &self.catalog, &self.row)
        else {
            return false;
        };
        config.witness != WitnessConfig::None
            && (row.timeline < self.server.system.timeline || config.kafka.exactly_once)
    }
}

/// Opens a replication session to the same server as `sql`, and identifies that server.
pub(crate) async fn connect(
    settings: &PostgresConfig,
    sql: &SqlSession,
) -> Result<(ReplicationSession, Server)> {
    let database = database(&sql.client).await?;
    let mut replication = ReplicationSession::connect(settings, &sql.endpoint).await?;
    let server = identify(&mut replication, database).await?;
    Ok((replication, server))
}

pub(crate) async fn identify(
    replication: &mut ReplicationSession,
    database: String,
) -> Result<Server> {
    let system = replication.identify_system().await?;
    let history = replication.timeline_history(system.timeline).await?;
    Ok(Server {
        database,
        system,
        history,
    })
}

/// Identifies the server without a replication session, and therefore without its timeline history.
pub(crate) async fn identify_by_sql(client: &Client) -> Result<Server> {
    // Some services lack `pg_walfile_name`. After a promotion, the control file has the new timeline in its minimum recovery
    // point until the first checkpoint has it (`CreateEndOfRecoveryRecord` in xlog.c), so that is read first.
    let sql = "SELECT system_identifier::text,
                      greatest((pg_control_recovery()).min_recovery_end_timeline, (pg_control_checkpoint()).timeline_id)::bigint,
                      pg_current_wal_insert_lsn(), current_database()::text FROM pg_control_system()";
    let what = "read the server's system identifier and timeline";
    let (identifier, timeline, wal_end, database): (_, i64, _, _) =
        client.one(what, sql, &[]).await?;
    let timeline = timeline
        .try_into()
        .map_err(|_| Error::bug("the timeline in the control file is out of range"))?;
    Ok(Server {
        database,
        system: System {
            identifier,
            timeline,
            wal_end,
        },
        history: Vec::new(),
    })
}

/// Returns a message if the server has no history file for its timeline.
pub(crate) fn missing_history(server: &Server) -> Option<String> {
    let timeline = server.system.timeline;
    (timeline > 1 && server.history.is_empty()).then(|| {
        format!(
            "the server has no history file for its timeline {timeline}, so it is unknown where it branched off earlier timelines; if the file is missing after a failover too, the worker halts"
        )
    })
}
