//! The problems that keep a worker from streaming: how they are detected, without I/O, and the
//! message that all commands print for each.

use super::position::PositionRow;
use super::refusal::LastRefusal;
use crate::config::{Config, PostgresConfig};
use crate::core::Diagnostic;
use crate::core::Step;
use crate::core::quote::{self, Command};
use crate::core::start_check::{Server, Slot, StartError, held_by_previous_connection};
use crate::error::{
    Error, ErrorKind, Refusal, updates_missing, with_refreshed_copy_hint, with_wrong_server_hint,
};
use crate::kafka::admin::topics::{ClusterMetadata, check_cluster, fewer_partitions};
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff};
use crate::state::{schema, tables};

/// A reason why a worker cannot stream. A `String` is the message, including the relevant names and
/// LSNs.
#[derive(Debug, Clone)]
pub(crate) enum StartProblem {
    NotSetUp(String),
    /// Nothing is set up because pollers deliver the outbox.
    Pollers(String),
    NotReady(String),
    /// Another worker has the slot.
    InUse(String),
    SlotKind(Box<Diagnostic>),
    SlotLost(String),
    SlotMissing(String),
    PositionMissing {
        what: String,
        slot: String,
    },
    Gap(String),
    /// The slot's `confirmed_flush_lsn` is ahead of the position.
    SlotAhead(String),
    /// The position row was modified externally.
    ModifiedExternally(String),
    Identity(String),
    Sealed(Box<Diagnostic>),
    PublicationName(Box<Diagnostic>),
    /// The slot exists, but its publication does not.
    PublicationMissing(ErrorKind, Box<Diagnostic>),
    TableMissing(String),
    /// A table is configured but not set up for the slot, or the reverse.
    TableMismatch(String),
    /// A prefix is configured but not set up for the slot, or the reverse.
    PrefixMismatch(String),
    /// The publication was altered but publishes the same rows as before. The worker checks the WAL
    /// for rows that were excluded in between.
    PublicationAltered(Box<Diagnostic>),
    PublicationChanged(Box<Diagnostic>),
    /// The publication has lost its updates, at least for a time, and the user has not chosen that.
    UpdatesLost(String),
    /// The brokers belong to another cluster than the recorded one.
    OtherCluster(Box<Diagnostic>),
    FewerPartitions(Box<Diagnostic>),
    /// A refusal that a worker has stored in the position row.
    Recorded(Box<LastRefusal>),
}

pub(crate) const NOT_SET_UP: &str = "not_set_up";

pub(crate) struct ProblemDescription {
    /// The name of `check`'s finding, which does not change between versions.
    pub name: &'static str,
    /// The required state, which `check` prints as "needed".
    pub needed: &'static str,
    pub error: Error,
}

/// The findings that several problems share, each as its name and the required state.
const SET_UP: (&str, &str) = (
    NOT_SET_UP,
    "a publication, a replication slot and a position row",
);
const READY: (&str, &str) = (
    "slot_not_ready",
    "a replication slot that is ready for streaming",
);
const GAP: (&str, &str) = (
    "gap",
    "a replication slot and a position row that only the worker has advanced",
);
const IDENTITY: (&str, &str) = (
    "identity",
    "the PostgreSQL server from which events were published so far",
);
const PUBLICATION: (&str, &str) = (
    "publication_changed",
    "the publication definition that `init` recorded; rows written since the change might be missing from the stream",
);

impl StartProblem {
    pub(crate) fn publication_changed(what: impl Into<Diagnostic>) -> Self {
        Self::PublicationChanged(Box::new(what.into()))
    }

    pub(crate) fn error(self) -> Error {
        self.explain().error
    }

    pub(crate) fn explain(self) -> ProblemDescription {
        let recover = |what| needs_recover(Refusal::Gap, Diagnostic::new(what));
        let mismatch = |what, sources| {
            let init = Step::with("otherwise run", Command::tailer("init"));
            Error::refusal(Refusal::Publication, what)
                .with_hint("if the worker was started with outdated [[outbox]] entries, update them and restart the worker")
                .with_step(init.followed_by(&format!(" to add or remove {sources}")))
        };
        let ((name, needed), error) = match self {
            Self::NotSetUp(what) => (SET_UP, schema::needs_init(what)),
            Self::Pollers(what) => (
                SET_UP,
                Error::usage(what)
                    .with_hint("if the pollers should keep delivering, nothing needs doing")
                    .with_step(Step::with(
                        "to stream instead, run",
                        Command::tailer("cutover"),
                    )),
            ),
            Self::NotReady(what) => (READY, Error::transient(what)),
            Self::InUse(what) => (READY, Error::new(ErrorKind::Standby, what)),
            Self::SlotKind(what) => (
                (
                    "slot_kind",
                    "a permanent logical replication slot in this database that uses pgoutput",
                ),
                Error::refusal(Refusal::Gap, *what),
            ),
            Self::SlotLost(what) => (
                (
                    "slot_lost",
                    "a replication slot that retains all WAL that has not been streamed",
                ),
                recover(what),
            ),
            Self::SlotMissing(what) => (
                (
                    "slot_missing",
                    "the replication slot that the position row belongs to",
                ),
                recover(what),
            ),
            Self::PositionMissing { what, slot } => {
                let adopt = Command::tailer("init").option("--adopt-slot", slot);
                let debezium = Command::tailer("adopt CONNECTOR_FILE");
                let error = Error::refusal(Refusal::Gap, what)
                    .with_step(Step::with(
                        "to take over the slot at its confirmed_flush_lsn, run",
                        adopt,
                    ))
                    .with_step(Step::with(
                        "if it belongs to a Debezium connector, instead run",
                        debezium,
                    ));
                (
                    (
                        "position_missing",
                        "a position row for the replication slot",
                    ),
                    error,
                )
            }
            Self::Gap(what) | Self::SlotAhead(what) => (GAP, recover(what)),
            Self::ModifiedExternally(what) => (GAP, recover(what).into_persistent()),
            Self::Identity(what) => (
                IDENTITY,
                Error::refusal(
                    Refusal::Identity,
                    with_refreshed_copy_hint(with_wrong_server_hint(what)),
                ),
            ),
            Self::Sealed(what) => (
                (
                    "sealed",
                    "a replication slot that `handover` has not sealed",
                ),
                Error::refusal(Refusal::Sealed, *what),
            ),
            Self::PublicationName(what) => (
                (
                    "publication_name",
                    "the publication that the replication slot was set up with",
                ),
                Error::usage(*what),
            ),
            Self::PublicationMissing(kind, what) => (
                (
                    "publication_missing",
                    "the publication that the slot is streamed with",
                ),
                Error::new(kind, *what),
            ),
            Self::TableMissing(what) => (
                (
                    "table_missing",
                    "an existing table for each [[outbox]] section",
                ),
                Error::usage(what).with_hint("correct the table name"),
            ),
            Self::TableMismatch(what) => (
                (
                    "outbox_tables",
                    "the same tables in [[outbox]] as were set up for the replication slot",
                ),
                mismatch(
                    what,
                    "tables, which stops publishing a table that was renamed out of its pattern (see docs/tenants.md#renaming-a-table)",
                ),
            ),
            Self::PrefixMismatch(what) => (
                (
                    "outbox_tables",
                    "the same prefixes in [[outbox]] as were set up for the replication slot",
                ),
                mismatch(what, "prefixes"),
            ),
            Self::PublicationAltered(what) => {
                let hint = "let the worker run: it checks the WAL for rows that the change excluded from the stream, and resumes if there are none";
                (
                    PUBLICATION,
                    Error::refusal(Refusal::Publication, what.with_hint(hint)),
                )
            }
            Self::PublicationChanged(what) => {
                let detail = "rows written since the change might be missing from the stream, and reverting the change does not restore them";
                (
                    PUBLICATION,
                    needs_recover(Refusal::Publication, what.with_detail(detail)),
                )
            }
            Self::UpdatesLost(what) => {
                let restart = "or, once the publication has its updates back, restart the worker, which continues if no new row has missed one";
                let what = Diagnostic::new(what).with_detail(
                    "rows might be published without the updates of their transactions",
                );
                (PUBLICATION, updates_missing(what).with_hint(restart))
            }
            Self::OtherCluster(what) => (
                (
                    "another_kafka_cluster",
                    "the cluster that is recorded in the position row",
                ),
                Error::refusal(Refusal::Kafka, *what),
            ),
            Self::FewerPartitions(what) => (
                ("partitions_gone", "at least as many partitions as recorded"),
                Error::refusal(Refusal::Kafka, *what),
            ),
            Self::Recorded(record) => {
                let finding = match record.kind() {
                    Some(Refusal::Poison) => ("poison", "events that can be published"),
                    Some(Refusal::Fence) => (
                        "fence",
                        "an ownership column value in every row written since the cutover",
                    ),
                    Some(Refusal::Publication) => PUBLICATION,
                    Some(Refusal::Identity) => IDENTITY,
                    _ => GAP,
                };
                (finding, record.error())
            }
        };
        ProblemDescription {
            name,
            needed,
            error,
        }
    }
}

fn needs_recover(refusal: Refusal, what: Diagnostic) -> Error {
    Error::refusal(refusal, what.run(Command::tailer("recover")))
}

impl From<StartError> for StartProblem {
    fn from(why: StartError) -> Self {
        match why {
            StartError::NotSetUp(why) => Self::NotSetUp(why.cause().to_owned()),
            StartError::NotYet(what) => Self::NotReady(what),
            StartError::InUse(what) => Self::InUse(what),
            StartError::Gap(why) => Self::Gap(why.cause().to_owned()),
            StartError::Ahead(why) => Self::SlotAhead(why.cause().to_owned()),
            StartError::ByHand(why) => Self::ModifiedExternally(why.cause().to_owned()),
            StartError::Identity(what) => Self::Identity(what),
        }
    }
}

/// Distinguishes the causes that the start check reports as one kind of gap.
pub(crate) fn classify(
    why: StartError,
    name: &str,
    server: &Server,
    slot: Option<&Slot>,
    row: Option<&PositionRow>,
) -> StartProblem {
    let problem = match (why.into(), slot) {
        (StartProblem::Gap(what), None) => StartProblem::SlotMissing(what),
        (StartProblem::Gap(what), Some(slot)) => {
            unusable(name, slot, &server.database).unwrap_or(match row {
                Some(_) => StartProblem::Gap(what),
                None => StartProblem::PositionMissing {
                    what,
                    slot: name.to_owned(),
                },
            })
        }
        (problem, _) => problem,
    };
    let Some(row) = row.filter(|row| !row.descriptor.prefixes.is_empty()) else {
        return problem;
    };
    let lost = format!(
        "unpublished logical decoding messages after position {} cannot be recovered",
        row.confirmed
    );
    let rows = if row.descriptor.tables.is_empty() {
        ""
    } else {
        ", and rows only from the outbox table"
    };
    match problem {
        StartProblem::SlotMissing(_) => StartProblem::SlotMissing(format!(
            "replication slot {name} does not exist: {lost}{rows}"
        )),
        StartProblem::SlotLost(what) => StartProblem::SlotLost(format!("{what}; {lost}")),
        other => other,
    }
}

/// Returns the error of a worker whose own former walsender, `pid`, still has the slot.
pub(crate) fn previous_connection(slot: &str, pid: i32) -> Error {
    // Both conditions keep the statement harmless if it is run late.
    let end = Command::sql(&format!(
        "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = {} AND active_pid = {pid};",
        quote::literal(slot)
    ));
    Error::transient(held_by_previous_connection(slot, pid)).with_step(Step::with(
        "if this lasts, end that connection as the worker's role or a superuser with",
        end,
    ))
}

/// Returns why no worker can stream from this slot.
pub(crate) fn unusable(name: &str, slot: &Slot, database: &str) -> Option<StartProblem> {
    if let Some(what) = slot.kind_mismatch(name, database) {
        let what = Diagnostic::new(what).with_hint(slot.kind_mismatch_hint(database));
        return Some(StartProblem::SlotKind(what.into()));
    }
    Some(match slot.lost(name)?.into() {
        StartProblem::Gap(what) => StartProblem::SlotLost(what),
        other => other,
    })
}

/// Returns the problem that a setup finds with an existing slot or position row.
pub(crate) fn existing(
    name: &str,
    slot: Option<&Slot>,
    has_row: bool,
    database: &str,
) -> Option<StartProblem> {
    let Some(slot) = slot else {
        return has_row.then(|| {
            StartProblem::SlotMissing(format!(
                "replication slot {name} does not exist, but its position row does"
            ))
        });
    };
    unusable(name, slot, database).or_else(|| {
        (!has_row).then(|| StartProblem::PositionMissing {
            what: format!(
                "replication slot {name} already exists and was not created by outbox-tailer"
            ),
            slot: name.to_owned(),
        })
    })
}

/// Returns the problem of an existing slot whose publication does not exist.
pub(crate) fn missing_publication(
    config: &Config,
    has_row: bool,
    now: &Descriptor,
) -> Option<StartProblem> {
    let PostgresConfig {
        slot, publication, ..
    } = &config.postgres;
    let error = if has_row {
        let what = format!(
            "publication {publication} does not exist, although replication slot {slot} does"
        );
        needs_recover(Refusal::Publication, what.into())
    } else {
        Error::usage(format!(
            "replication slot {slot} exists but publication {publication} does not"
        ))
        .because("the slot could not decode WAL that was written before the publication is created")
        .with_hint("to take over the slot, set postgres.publication to the publication that its previous reader has used")
        .with_step(Step::with("to list the publications, run", Command::sql("SELECT pubname, schemaname, tablename FROM pg_publication_tables;")))
        .with_step(Step::with("if the slot belongs to a Debezium connector, instead run", Command::tailer("adopt CONNECTOR_FILE")))
        .with_step(Step::new("if it has another purpose, choose another name for postgres.slot").giving_up("leaves the events in this slot unpublished"))
    };
    now.publication
        .is_none()
        .then_some(StartProblem::PublicationMissing(
            error.kind,
            error.diagnostic().into(),
        ))
}

/// Compares the current Kafka cluster and partition counts with those that the position row
/// records.
pub(crate) fn kafka(
    config: &Config,
    row: &PositionRow,
    now: &ClusterMetadata,
) -> Vec<StartProblem> {
    let mut problems = Vec::new();
    if let Err(error) = check_cluster(row.kafka_cluster.as_deref(), now) {
        problems.push(StartProblem::OtherCluster(error.diagnostic().into()));
    }
    for (topic, found) in &now.topics {
        if let Some(&recorded) = row.partitions.get(topic)
            && found.partitions < recorded
        {
            let error = fewer_partitions(&config.kafka, topic, found.partitions, recorded);
            problems.push(StartProblem::FewerPartitions(error.diagnostic().into()));
        }
    }
    problems
}

pub(crate) fn seal(slot: &str, row: &PositionRow) -> Option<StartProblem> {
    let accept = Command::tailer("handover --accept");
    let sealed = |is| {
        Diagnostic::new(format!(
            "replication slot {slot} {is} sealed for a move to another server"
        ))
    };
    let what = match row.seal.as_ref()?.held {
        Some(_) => sealed("is").with_step(
            Step::run(accept).followed_by(" on the server that the worker will use from now on"),
        ),
        None => sealed("is being")
            .with_step(Step::with(
                "if it was interrupted, rerun",
                Command::tailer("handover --seal"),
            ))
            .with_step(Step::with("to resume on this server, run", accept)),
    };
    Some(StartProblem::Sealed(what.into()))
}

/// Compares the current publication and tables (`now`) with those that the position row records.
pub(crate) fn publication(
    config: &Config,
    row: &PositionRow,
    now: &Descriptor,
) -> Vec<StartProblem> {
    let PostgresConfig {
        slot,
        publication,
        row_filter,
        ..
    } = &config.postgres;
    let recorded = &row.publication;
    if recorded != publication {
        let what = format!(
            "postgres.publication is {publication}, but replication slot {slot} was set up with publication {recorded}"
        );
        let value = quote::lines(&serde_json::json!(recorded).to_string()).replace('`', r"\u0060");
        let what = Diagnostic::new(what).with_hint(format!("set postgres.publication = {value}"));
        return vec![StartProblem::PublicationName(what.into())];
    }
    let (accepted, now) = &tables::comparable(config, &row.descriptor, now);
    let mut problems = Vec::new();
    if let Some(table) = now
        .tables_not_in(accepted)
        .find(|name| now.table(name).is_none())
    {
        problems.push(StartProblem::TableMissing(format!(
            "table {table} is configured in [[outbox]] but does not exist"
        )));
    }
    match accepted.renames(now).first() {
        Some(rename) => problems.push(StartProblem::publication_changed(rename.to_string())),
        None => problems.extend(
            accepted
                .table_mismatch(now)
                .map(StartProblem::TableMismatch),
        ),
    }
    problems.extend(
        accepted
            .prefix_change(now)
            .map(StartProblem::PrefixMismatch),
    );
    let common = |descriptor: &Descriptor| {
        let mut common = descriptor.clone();
        common.prefixes.clear();
        common
            .tables
            .retain(|name, _| accepted.tables.contains_key(name) && now.tables.contains_key(name));
        common
    };
    if let DescriptorDiff::Changed(what) = common(accepted).difference(&common(now), publication) {
        let essential = unversioned(accepted).difference(&unversioned(now), publication);
        // With a row filter, the WAL also has the rows of other slots, so counting inserts would
        // prove nothing.
        problems.push(
            if *row_filter || matches!(essential, DescriptorDiff::Changed(_)) {
                StartProblem::PublicationChanged(what.into())
            } else if has_lost_updates(config, accepted, now) {
                StartProblem::UpdatesLost(format!(
                    "publication {publication} no longer includes updates"
                ))
            } else {
                StartProblem::PublicationAltered(what.into())
            },
        );
    }
    problems
}

fn has_lost_updates(config: &Config, accepted: &Descriptor, now: &Descriptor) -> bool {
    config.postgres.updates != Some(false)
        && !now.tables.is_empty()
        && accepted.has_updates()
        && now.publication.as_ref().is_some_and(|it| !it.update)
}

/// Returns whether the slot can have rows whose values are not the committed ones, so that only a
/// recovery may publish them.
pub(crate) fn slot_lacks_updates(config: &Config, row: &PositionRow, now: &Descriptor) -> bool {
    let has_halted = row.refusal.as_ref().is_some_and(LastRefusal::lacks_updates);
    has_lost_updates(config, &row.descriptor, now)
        || has_halted && config.postgres.updates != Some(false)
}

/// Returns the definition without prefixes, catalog row versions and operations other than INSERT.
fn unversioned(descriptor: &Descriptor) -> Descriptor {
    let mut descriptor = descriptor.clone();
    descriptor.prefixes.clear();
    if let Some(publication) = &mut descriptor.publication {
        publication.xmin.clear();
        (publication.update, publication.delete, publication.truncate) = (false, false, false);
    }
    for table in descriptor.tables.values_mut().flatten() {
        if let Some(member) = &mut table.member {
            member.oid = 0;
            member.xmin.clear();
        }
    }
    descriptor
}
