//! Reads and checks the state from which a recovery starts.

use tokio_postgres::Client;

use crate::config::Config;
use crate::core::fork::HistoryLoss;
use crate::core::quote::Command;
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::witness;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::replication::ReplicationSession;
use crate::postgres::sql_error;
use crate::recovery::options::RecoverOptions;
use crate::state::consistent_point;
use crate::state::context::Context;
use crate::state::diagnosis;
use crate::state::position::PositionRow;
use crate::state::problem::StartProblem;
use crate::state::refusal::LastRefusal;
use crate::state::snapshot::StateSnapshot;

/// The state of the slot, the position row and the witness record before a recovery.
pub(crate) struct RecoveryContext {
    pub row: Option<PositionRow>,
    pub witness: Option<witness::WitnessRecord>,
    /// The error that keeps the worker from streaming, or `None` if there is nothing to recover.
    pub cause: Option<Error>,
    /// The LSN up to which Kafka has certainly acknowledged all events, if one is known.
    pub position: Option<Lsn>,
    /// Whether the slot could still stream from the position.
    pub is_slot_intact: bool,
    /// Set if a worker recovers by itself.
    pub automatic: Option<AutomaticRun>,
}

/// The facts that the admission check passes to an automatic recovery.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AutomaticRun {
    pub loss: HistoryLoss,
    /// Whether `prune` could explain deleted rows.
    pub may_be_pruned: bool,
}

fn identity_error(what: &str) -> Error {
    let hint = "to publish from this server from now on, add --accept-identity";
    let diagnostic = Diagnostic::new(what).with_detail_after("; ", "nothing was published");
    Error::refusal(Refusal::Identity, diagnostic.with_hint(hint))
}

impl RecoveryContext {
    /// Reads the state and determines what has to be recovered. Fails if `recover` must not run
    /// with these options.
    pub(crate) async fn read(init: &Context<'_>, args: &RecoverOptions) -> Result<Self> {
        let config = init.config;
        let name = &config.postgres.slot;
        let mut replication =
            ReplicationSession::connect(&config.postgres, &init.sql.endpoint).await?;
        let mut snapshot =
            StateSnapshot::of(&init.sql.client, config, Some(&mut replication)).await?;
        drop(replication);
        if let Some(what) = snapshot
            .slot
            .as_ref()
            .and_then(|slot| slot.kind_mismatch(name, &snapshot.server.database))
        {
            let diagnostic =
                Diagnostic::new(what).with_detail_after("; ", "the slot was not changed");
            return Err(Error::usage(
                diagnostic.with_hint("choose another name for postgres.slot"),
            ));
        }
        let seal = snapshot
            .row
            .as_ref()
            .and_then(|row| diagnosis::seal(name, row));
        if let Some(sealed) = seal.clone().filter(|_| !args.accept_identity) {
            return Err(sealed.error());
        }
        // With `--accept-identity`, a witness record that cannot be parsed is overwritten.
        snapshot
            .witness_error
            .take_if(|e| args.accept_identity && matches!(e.kind, ErrorKind::Refusal(_)));
        let snapshot = snapshot.require_witness()?;
        let start = snapshot.holder().map_or_else(|| snapshot.start(), Err);
        let is_modified_externally = matches!(start, Err(StartProblem::ModifiedExternally(_)));
        let is_whole = start.is_ok();
        let refusal = snapshot.row.as_ref().and_then(|row| row.refusal.as_ref());
        let unmet = refusal.filter(|refusal| refusal.is_last_event_missing());
        let why = match start {
            Err(StartProblem::InUse(what)) => {
                return Err(Error::usage(format!(
                    "{what}: a worker is streaming, so there is nothing to recover"
                )));
            }
            Err(
                problem @ (StartProblem::NotSetUp(_)
                | StartProblem::Pollers(_)
                | StartProblem::NotReady(_)),
            ) => {
                return Err(problem.error());
            }
            Err(StartProblem::Identity(what)) if !args.accept_identity => {
                return Err(identity_error(&what));
            }
            // A seal takes precedence over any problem with the slot.
            _ if seal.is_some() => Some(Error::transient("the stream was sealed")),
            Err(problem) => Some(problem.error()),
            Ok(_) if unmet.is_some() && !args.accept_identity => {
                return Err(identity_error(
                    "the replication stream does not contain the last published event",
                ));
            }
            Ok(_) if unmet.is_some() => unmet.map(LastRefusal::error),
            Ok(start) => match Self::other_refusal(&snapshot, refusal) {
                // If no worker has started since a failover, the gap has not been detected yet.
                None => consistent_point::find_gap(config, start.from).await?,
                refusal => refusal,
            },
        };
        let StateSnapshot {
            row,
            witness,
            server,
            ..
        } = snapshot;
        let witness = witness.flatten();
        // An externally modified position row proves nothing, and its LSN is meaningless on another
        // server.
        let usable = row.as_ref().filter(|row| {
            let lasting = row.refusal.as_ref().is_some_and(LastRefusal::is_persistent);
            // The watermarks of a sealed slot stay valid on any server that has the same data
            // files.
            let is_known = row.system_identifier == server.system.identifier
                || row.seal.as_ref().is_some_and(|seal| seal.same_files);
            !is_modified_externally && !lasting && is_known
        });
        let position =
            usable.map(|row| witness.iter().fold(row.confirmed, |p, w| p.min(w.position)));
        Ok(RecoveryContext {
            row,
            witness,
            cause: why,
            position,
            is_slot_intact: is_whole,
            automatic: None,
        })
    }

    /// Returns the OIDs of the tables and partitions that might have rows which were never
    /// streamed, although they precede the position.
    pub(super) fn unproven_relations(&self, now: &Descriptor) -> Vec<u32> {
        let Some(row) = &self.row else {
            return Vec::new();
        };
        let mut doubtful = Vec::new();
        for (name, table) in &now.tables {
            let Some(table) = table else { continue };
            let is_carried = row.carries(table);
            if !is_carried {
                doubtful.push(table.oid);
            }
            let leaves = now
                .partitions_of(name)
                .filter(|(_, key, leaf)| !is_carried || row.was_detached(key, leaf));
            doubtful.extend(leaves.map(|(oid, _, _)| oid));
        }
        doubtful
    }

    /// Fails if a table of the slot still exists but is not configured, because replacing the slot
    /// would lose its events.
    pub(super) async fn check_configured(&self, client: &Client, now: &Descriptor) -> Result<()> {
        let Some(row) = self.row.as_ref().filter(|_| self.position.is_some()) else {
            return Ok(());
        };
        for (name, table) in &row.descriptor.tables {
            let Some(table) = table else { continue };
            let is_configured = now.tables.contains_key(name)
                || now.tables.values().flatten().any(|t| t.oid == table.oid);
            let there = "SELECT EXISTS (SELECT FROM pg_class WHERE oid = $1)";
            let failed = |e| sql_error("could not read the system catalogs", e);
            if !is_configured
                && client
                    .query_one(there, &[&table.oid])
                    .await
                    .map_err(failed)?
                    .get(0)
            {
                let init = Command::tailer("init");
                let message = format!(
                    "table {name} is published through this replication slot but is no longer configured"
                );
                let hint = format!(
                    "restore its [[outbox]] section and run this command again; afterwards, remove the section and run `{init}`"
                );
                return Err(Error::usage(
                    Diagnostic::new(message).with_hint(hint).suggesting(init),
                ));
            }
        }
        Ok(())
    }

    /// Fails if `postgres.publication` differs from the recorded publication and that still exists.
    ///
    /// Otherwise a mistyped name would create a second publication and switch to it. A renamed
    /// publication is accepted.
    pub(super) async fn check_publication(&self, client: &Client, config: &Config) -> Result<()> {
        let configured = &config.postgres.publication;
        let Some(row) = self
            .row
            .as_ref()
            .filter(|row| row.publication != *configured)
        else {
            return Ok(());
        };
        let there = "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname::text = $1)";
        let found = client.query_one(there, &[&row.publication]).await;
        if found
            .map_err(|e| sql_error("could not read the publications", e))?
            .get(0)
        {
            let message = format!(
                "postgres.publication is {configured}, but replication slot {} was set up with publication {}",
                config.postgres.slot, row.publication
            );
            return Err(Error::usage(
                Diagnostic::new(message).with_hint("correct postgres.publication"),
            ));
        }
        Ok(())
    }

    /// Returns the reason why the worker halts although the slot and the position are consistent.
    fn other_refusal(snapshot: &StateSnapshot<'_>, record: Option<&LastRefusal>) -> Option<Error> {
        match snapshot
            .problems()
            .into_iter()
            .find(|problem| !matches!(problem, StartProblem::Recorded(_)))
        {
            // The operator has chosen not to wait until the worker has checked the WAL.
            Some(StartProblem::PublicationAltered(what)) => {
                return Some(StartProblem::PublicationChanged(what).error());
            }
            Some(problem) => return Some(problem.error()),
            None => {}
        }
        // The worker detects these problems only while it streams, so its record is the only
        // evidence.
        let shows_in_stream = [
            Refusal::Gap,
            Refusal::Publication,
            Refusal::Columns,
            Refusal::Fence,
        ];
        record
            .filter(|record| shows_in_stream.iter().any(|kind| record.is(*kind)))
            .map(LastRefusal::error)
    }
}
