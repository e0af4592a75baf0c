//! The problems that keep a worker from streaming, with the message that all commands print for
//! each.

use crate::core::quote::{self, Command};
use crate::core::start_check::StartError;
use crate::core::start_check::consistent_point::ConsistencyGap;
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, ErrorKind, Refusal, with_wrong_server_hint};
use crate::kafka::topics::fewer_partitions;
use crate::state::refusal::LastRefusal;

/// A reason why a worker cannot stream. An unnamed `String` is the message, including the relevant
/// names and LSNs.
#[derive(Debug, Clone)]
pub(crate) enum StartProblem {
    NotSetUp(String),
    /// Nothing is set up because pollers deliver the outbox.
    Pollers(String),
    NotReady(String),
    /// Another worker has the slot.
    InUse(String),
    SlotKind {
        what: String,
        hint: String,
    },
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
    /// The slot's consistent point might be after position `from`.
    ConsistentPoint {
        gap: ConsistencyGap,
        slot: String,
        from: Lsn,
    },
    Identity(String),
    Sealed {
        slot: String,
        is_complete: bool,
    },
    PublicationName {
        slot: String,
        configured: String,
        recorded: String,
    },
    /// The slot exists, but its publication does not.
    PublicationMissing {
        slot: String,
        publication: String,
        has_row: bool,
    },
    TableMissing(String),
    /// The table is configured but not set up for the slot, or the reverse.
    TableMismatch {
        table: String,
        is_configured: bool,
    },
    /// A prefix is configured but not set up for the slot, or the reverse.
    PrefixMismatch(String),
    /// The publication was altered but publishes the same rows as before. The worker checks the WAL
    /// for rows that were excluded in between.
    PublicationAltered(Box<Diagnostic>),
    PublicationChanged(Box<Diagnostic>),
    /// The brokers belong to another cluster than the recorded one.
    OtherCluster(Box<Diagnostic>),
    FewerPartitions {
        topic: String,
        found: i32,
        recorded: i32,
    },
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

impl StartProblem {
    pub(crate) fn publication_changed(what: impl Into<Diagnostic>) -> Self {
        StartProblem::PublicationChanged(Box::new(what.into()))
    }

    pub(crate) fn error(self) -> Error {
        self.explain().error
    }

    pub(crate) fn explain(self) -> ProblemDescription {
        const UNMOVED: &str =
            "a replication slot and a position row that only the worker has advanced";
        const RECORDED: &str = "the publication definition that `init` recorded; rows written since the change might be missing from the stream";
        let recover = |what| {
            Error::refusal(
                Refusal::Gap,
                Diagnostic::new(what).run(Command::tailer("recover")),
            )
        };
        let (name, needed, error) = match self {
            StartProblem::NotSetUp(what) => (
                NOT_SET_UP,
                "a publication, a replication slot and a position row",
                Error::usage(Diagnostic::new(what).run(Command::tailer("init"))),
            ),
            StartProblem::Pollers(what) => (
                NOT_SET_UP,
                "a publication, a replication slot and a position row",
                Error::usage(what),
            ),
            StartProblem::NotReady(what) => (
                "slot_not_ready",
                "a replication slot that is ready for streaming",
                Error::transient(what),
            ),
            StartProblem::InUse(what) => (
                "slot_not_ready",
                "a replication slot that is ready for streaming",
                Error::new(ErrorKind::Standby, what),
            ),
            StartProblem::SlotKind { what, hint } => (
                "slot_kind",
                "a permanent logical replication slot in this database that uses pgoutput",
                Error::refusal(Refusal::Gap, Diagnostic::new(what).with_hint(hint)),
            ),
            StartProblem::SlotLost(what) => (
                "slot_lost",
                "a replication slot that retains all WAL that has not been streamed",
                recover(what),
            ),
            StartProblem::SlotMissing(what) => (
                "slot_missing",
                "the replication slot that the position row belongs to",
                recover(what),
            ),
            StartProblem::PositionMissing { what, slot } => {
                let adopt = Command::tailer("init").option("--adopt-slot", slot);
                let hint = format!(
                    "to take over the slot at its confirmed_flush_lsn, run `{adopt}`; if it belongs to a Debezium connector, run `outbox-tailer adopt CONNECTOR_FILE` instead"
                );
                let diagnostic = Diagnostic::new(what).with_hint(hint).suggesting(adopt);
                (
                    "position_missing",
                    "a position row for the replication slot",
                    Error::refusal(Refusal::Gap, diagnostic),
                )
            }
            StartProblem::Gap(what) | StartProblem::SlotAhead(what) => {
                ("gap", UNMOVED, recover(what))
            }
            StartProblem::ModifiedExternally(what) => {
                ("gap", UNMOVED, recover(what).into_persistent())
            }
            StartProblem::ConsistentPoint { gap, slot, from } => (
                "gap",
                UNMOVED,
                recover(gap.explain(&slot, from).cause().to_owned()),
            ),
            StartProblem::Identity(what) => (
                "identity",
                "the PostgreSQL server from which events were published so far",
                Error::refusal(Refusal::Identity, with_wrong_server_hint(what)),
            ),
            StartProblem::Sealed { slot, is_complete } => {
                let accept = Command::tailer("handover --accept");
                let (is, hint) = if is_complete {
                    (
                        "is",
                        format!(
                            "run `{accept}` on the server that the worker will use from now on"
                        ),
                    )
                } else {
                    (
                        "is being",
                        format!(
                            "if `outbox-tailer handover --seal` was interrupted, run it again; to resume on this server, run `{accept}`"
                        ),
                    )
                };
                let what = Diagnostic::new(format!(
                    "replication slot {slot} {is} sealed for a move to another server"
                ));
                let error =
                    Error::refusal(Refusal::Sealed, what.with_hint(hint).suggesting(accept));
                (
                    "sealed",
                    "a replication slot that `handover` has not sealed",
                    error,
                )
            }
            StartProblem::PublicationName {
                slot,
                configured,
                recorded,
            } => {
                let what = format!(
                    "postgres.publication is {configured}, but replication slot {slot} was set up with publication {recorded}"
                );
                let value =
                    quote::lines(&serde_json::json!(recorded).to_string()).replace('`', r"\u0060");
                let diagnostic = Diagnostic::new(what)
                    .with_hint_after("; set ", format!("postgres.publication = {value}"));
                (
                    "publication_name",
                    "the publication that the replication slot was set up with",
                    Error::usage(diagnostic),
                )
            }
            StartProblem::PublicationMissing {
                slot,
                publication,
                has_row,
            } => {
                let error = if has_row {
                    let what = Diagnostic::new(format!(
                        "publication {publication} does not exist, although replication slot {slot} does"
                    ));
                    Error::refusal(Refusal::Publication, what.run(Command::tailer("recover")))
                } else {
                    Error::usage(
                        Diagnostic::new(format!("replication slot {slot} exists but publication {publication} does not"))
                            .with_detail("the slot could not decode WAL that was written before the publication is created")
                            .with_hint("choose another name for postgres.slot"),
                    )
                };
                (
                    "publication_missing",
                    "the publication that the slot is streamed with",
                    error,
                )
            }
            StartProblem::TableMissing(table) => {
                let what = Diagnostic::new(format!(
                    "table {table} is configured in [[outbox]] but does not exist"
                ));
                (
                    "table_missing",
                    "an existing table for each [[outbox]] section",
                    Error::usage(what.with_hint("correct the table name")),
                )
            }
            StartProblem::TableMismatch {
                table,
                is_configured,
            } => {
                let what = Diagnostic::new(if is_configured {
                    format!(
                        "table {table} is configured in [[outbox]] but has not been set up for this replication slot"
                    )
                } else {
                    format!(
                        "table {table} is set up for this replication slot but is not configured in [[outbox]]"
                    )
                });
                let init = Command::tailer("init");
                let hint = format!(
                    "run `{init}` to add or remove tables, or correct [[outbox]] and restart the worker"
                );
                let error =
                    Error::refusal(Refusal::Publication, what.with_hint(hint).suggesting(init));
                (
                    "outbox_tables",
                    "the same tables in [[outbox]] as were set up for the replication slot",
                    error,
                )
            }
            StartProblem::PrefixMismatch(what) => {
                let init = Command::tailer("init");
                let hint = format!(
                    "run `{init}` to add or remove prefixes, or correct [[outbox]] and restart the worker"
                );
                let what = Diagnostic::new(what).with_hint(hint).suggesting(init);
                (
                    "outbox_tables",
                    "the same prefixes in [[outbox]] as were set up for the replication slot",
                    Error::refusal(Refusal::Publication, what),
                )
            }
            StartProblem::PublicationAltered(what) => {
                let hint = "let the worker run: it checks the WAL for rows that the change excluded from the stream, and resumes if there are none";
                let error = Error::refusal(Refusal::Publication, what.with_hint(hint));
                ("publication_changed", RECORDED, error)
            }
            StartProblem::PublicationChanged(what) => {
                let detail = "rows written since the change might be missing from the stream, and reverting the change does not restore them";
                let what = what.with_detail(detail).run(Command::tailer("recover"));
                (
                    "publication_changed",
                    RECORDED,
                    Error::refusal(Refusal::Publication, what),
                )
            }
            StartProblem::OtherCluster(what) => (
                "another_kafka_cluster",
                "the cluster that is recorded in the position row",
                Error::refusal(Refusal::Kafka, *what),
            ),
            StartProblem::FewerPartitions {
                topic,
                found,
                recorded,
            } => (
                "partitions_gone",
                "at least as many partitions as recorded",
                fewer_partitions(&topic, found, recorded),
            ),
            StartProblem::Recorded(record) => {
                let (name, needed) = match record.kind() {
                    Some(Refusal::Poison) => ("poison", "events that can be published"),
                    Some(Refusal::Fence) => (
                        "fence",
                        "an ownership column value in every row written since the cutover",
                    ),
                    Some(Refusal::Publication) => ("publication_changed", RECORDED),
                    Some(Refusal::Identity) => (
                        "identity",
                        "the PostgreSQL server from which events were published so far",
                    ),
                    Some(
                        Refusal::Gap
                        | Refusal::Columns
                        | Refusal::Kafka
                        | Refusal::Schema
                        | Refusal::Sealed,
                    )
                    | None => ("gap", UNMOVED),
                };
                (name, needed, record.error())
            }
        };
        ProblemDescription {
            name,
            needed,
            error,
        }
    }
}

impl From<StartError> for StartProblem {
    fn from(why: StartError) -> Self {
        match why {
            StartError::NotSetUp(why) => StartProblem::NotSetUp(why.cause().to_owned()),
            StartError::NotYet(what) => StartProblem::NotReady(what),
            StartError::InUse(what) => StartProblem::InUse(what),
            StartError::Gap(why) => StartProblem::Gap(why.cause().to_owned()),
            StartError::Ahead(why) => StartProblem::SlotAhead(why.cause().to_owned()),
            StartError::ByHand(why) => StartProblem::ModifiedExternally(why.cause().to_owned()),
            StartError::Identity(what) => StartProblem::Identity(what),
        }
    }
}
