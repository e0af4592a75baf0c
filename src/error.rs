//! The crate's error type, classified by what the operator can do about it.

use std::fmt;

use serde_json::{Value, json};

use crate::core::outbox_event::BindError;
use crate::core::quote::{self, Command};
use crate::core::record::Unpublishable;
use crate::core::updates::{Mismatch, UpdateError};
use crate::core::{Diagnostic, RelayError, Step, UnpublishableEvent};

/// An error that ends a command or a session of the worker.
#[derive(Debug, thiserror::Error)]
#[error("{diagnostic}")]
pub struct Error {
    pub kind: ErrorKind,
    diagnostic: Box<Diagnostic>,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
    /// Data that is stored with a refusal in the position row, for the command that clears it.
    pub detail: Value,
    typed_cause: Option<Box<Cause>>,
    sqlstate: Option<Box<str>>,
}

/// A cause that some caller handles. Unlike [`Error::detail`], it is neither stored nor logged.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The credentials could not be read, so the server was not contacted.
    CredentialsUnavailable,
    /// The Kafka user is not authorized to use the `transactional.id`.
    TransactionalIdDenied,
    /// A migration has interfered with reading a table. A new snapshot can succeed.
    ConcurrentMigration,
    /// Schema `outbox_tailer` needs an upgrade, for which a worker waits.
    EarlierSchema,
    /// The session's outbox tables are no longer the current ones.
    TablesChanged,
    /// The session cannot publish the transaction that it is reading, but a later one might.
    TransactionPostponed,
    /// Only the table with this name cannot be added.
    FaultyTable(String),
    /// A table lacks a configured column.
    MissingColumn,
    /// The topic with this name does not exist.
    MissingTopic(String),
    /// A scan has stopped at its limit of rows.
    TooManyRows,
    /// The registry has no schema for an event.
    NoSchema { table: String, event_id: String },
    /// A stored row or a parked event cannot be published.
    UnpublishableRow {
        table: String,
        event_id: String,
        why: String,
    },
}

/// The class of an error, which determines the exit code and whether the worker retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// A usage or configuration error. A command exits with code 2 and has changed nothing.
    Usage,
    /// A condition that might pass, such as an unreachable server. The worker retries.
    Transient,
    /// Another worker has the slot, or the pollers own the outbox. The worker retries quietly.
    Standby,
    /// Events might be lost, or one cannot be published. The worker halts until an operator's
    /// command clears the refusal.
    Refusal(Refusal),
    /// An internal error.
    Bug,
}

impl ErrorKind {
    /// Returns where the runbook explains a halt of this kind.
    pub(crate) fn runbook(self) -> Option<&'static str> {
        match self {
            ErrorKind::Refusal(Refusal::Poison) => {
                Some("docs/operations.md#an-unpublishable-event")
            }
            ErrorKind::Refusal(Refusal::Gap) => Some("docs/operations.md#a-lost-slot"),
            ErrorKind::Refusal(_) => Some("docs/operations.md#outboxtailerrefused"),
            _ => None,
        }
    }
}

pub(crate) const OUTAGE_RUNBOOK: &str = "docs/operations.md#an-outage";
pub(crate) const COLUMN_RUNBOOK: &str = "docs/orms.md#renaming-a-column";

pub(crate) const LIST_BOTH_NAMES: &str = "if the column was renamed, list both its old and its new name in [[outbox]] and restart the worker";

/// The reasons for a refusal, as logs and the position row name them.
///
/// The variants' comments are part of `docs/reference.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Refusal {
    /// The slot is lost or was advanced, or the position row is missing or was changed. Run `recover`.
    Gap,
    /// The server is another one, or a restored copy that lacks published events. Correct `postgres.url` and
    /// restart, or run `recover --accept-identity`. On a refreshed staging database that has its own topics and
    /// witness, run `init --start-over --from-now`.
    Identity,
    /// The publication or an outbox table was changed, even if only briefly, or a row might lack an update of its
    /// transaction. Run the SQL in the message, and then `recover`.
    Publication,
    /// A configured column is missing, or has a type that cannot be published. If it was renamed, list its old and
    /// its new name in the configuration, and restart.
    Columns,
    /// An event is unpublishable. Remove the cause, set `on_poison`, or run `skip`.
    Poison,
    /// A topic has fewer partitions than before: restore them with the command in the message. Or the cluster or
    /// the partitioner is another one: if you intend that, run `verify` under the old configuration, let consumers
    /// catch up so that no new event overtakes an old one, and run `init --accept-kafka` under the new one.
    Kafka,
    /// A row has bypassed the cutover trigger. Run `cutover` again, with `--drain` if no poller runs.
    Fence,
    /// A newer release has converted the worker's tables. Install that release.
    Schema,
    /// `handover --seal` has ended the stream on this server. Run `handover --accept` on the new server.
    Sealed,
}

impl Refusal {
    pub const ALL: [Refusal; 9] = [
        Refusal::Gap,
        Refusal::Identity,
        Refusal::Publication,
        Refusal::Columns,
        Refusal::Poison,
        Refusal::Kafka,
        Refusal::Fence,
        Refusal::Schema,
        Refusal::Sealed,
    ];

    pub fn from_name(name: &str) -> Option<Self> {
        name.parse().ok()
    }

    pub fn name(self) -> &'static str {
        self.into()
    }
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Runs `work` on a thread that may block. `what` says what it does, such as `"reads the topic"`.
pub(crate) async fn blocking<T: Send + 'static>(
    what: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let failed = |e| Error::bug(format!("the task that {what} failed")).with_source(e);
    tokio::task::spawn_blocking(work).await.map_err(failed)
}

/// Adds the hint for a server that might not be the recorded one.
pub(crate) fn with_wrong_server_hint(diagnostic: impl Into<Diagnostic>) -> Diagnostic {
    let diagnostic = diagnostic.into().with_hint(
        "connect to the original server; a worker needs a restart if that changes postgres.url",
    );
    Destructive::AcceptIdentity.suggest(diagnostic, "or, if this server replaces it")
}

/// Adds the hint for a copy that is meant to stay one, such as a staging database.
pub(crate) fn with_refreshed_copy_hint(diagnostic: Diagnostic) -> Diagnostic {
    let condition =
        "or, if it is a copy with its own topics and witness, and its stored events are not wanted";
    Destructive::StartOver.suggest(diagnostic, condition)
}

/// A longer id is impractical to paste, and Linux rejects an argument above 128 KiB (`MAX_ARG_STRLEN`, execve(2)).
const SKIP_ID_MAX_BYTES: usize = 1024;

/// A command, or an option of the running one, that gives up events without asking again.
///
/// An operator will paste it. Suggest one only where the evidence points at those events, and only
/// after the remedies that lose nothing.
pub(crate) enum Destructive<'a> {
    Skip(&'a UnpublishableEvent),
    AcceptGap,
    AcceptIdentity,
    AcceptLostTopic(&'a str),
    GiveUpParked,
    StartOver,
    /// `drop` for this slot, suggested by another command.
    DropSlot(&'a str),
    /// The option of `drop` and `handback`, for this slot.
    GiveUpUndelivered(&'a str),
    AbandonMessages,
    /// The options of `recover` that skip these events.
    SkipRows(Vec<&'a str>),
}

impl Destructive<'_> {
    /// Appends its [step](Self::step) to `remedies`.
    pub(crate) fn suggest(self, remedies: Diagnostic, condition: &str) -> Diagnostic {
        remedies.with_step(self.step(condition))
    }

    /// Returns the step: `condition`, the command, and what it gives up.
    pub(crate) fn step(self, condition: &str) -> Step {
        const UNDELIVERED: &str = "abandons the undelivered events";
        let run = |command, loss| Step::with(&format!("{condition}, run"), command).giving_up(loss);
        // Options end the line, where they are easy to copy.
        let add = |options: &str, loss: &str| {
            Step::new(format!(
                "{condition}, if you accept that this {loss}, add {options}"
            ))
            .lossy()
        };
        match self {
            Self::Skip(event) => run(
                // The id is escaped before it is quoted, because not every shell has a syntax for control characters.
                Command::tailer("skip").operand(match event.event_id.len() {
                    ..=SKIP_ID_MAX_BYTES => quote::text(&event.event_id).into_owned(),
                    _ => event.place.to_string(),
                }),
                "leaves the event unpublished",
            ),
            Self::AcceptGap => run(
                Command::tailer("accept-gap"),
                "leaves the events that the slot has missed unpublished",
            ),
            Self::AcceptIdentity => run(
                Command::tailer("recover --accept-identity"),
                "gives up the unpublished events that only the previous server has",
            ),
            Self::AcceptLostTopic(topic) => run(
                Command::tailer("init").option("--accept-lost-topic", topic),
                "lets prune delete the last copy of the lost events",
            ),
            Self::GiveUpParked => run(
                Command::tailer("parked --give-up EVENT_ID"),
                "leaves that event unpublished",
            ),
            Self::StartOver => run(
                Command::tailer("init --start-over --from-now"),
                "leaves them unpublished",
            ),
            Self::DropSlot(slot) => run(
                Command::tailer("drop").option("--give-up-undelivered", slot),
                UNDELIVERED,
            ),
            Self::GiveUpUndelivered(slot) => {
                add(&quote::option("--give-up-undelivered", slot), UNDELIVERED)
            }
            Self::AbandonMessages => add("--abandon-messages", "loses the unpublished messages"),
            Self::SkipRows(events) => {
                let options = events.iter().map(|event| quote::option("--skip", event));
                add(
                    &Vec::from_iter(options).join(" "),
                    "leaves the named events unpublished",
                )
            }
        }
    }
}

impl Error {
    pub fn new(kind: ErrorKind, why: impl Into<Diagnostic>) -> Self {
        Error {
            kind,
            diagnostic: Box::new(why.into()),
            source: None,
            detail: Value::Null,
            typed_cause: None,
            sqlstate: None,
        }
    }

    pub fn usage(why: impl Into<Diagnostic>) -> Self {
        Self::new(ErrorKind::Usage, why)
    }

    pub fn transient(why: impl Into<Diagnostic>) -> Self {
        Self::new(ErrorKind::Transient, why)
    }

    pub fn refusal(refusal: Refusal, why: impl Into<Diagnostic>) -> Self {
        Self::new(ErrorKind::Refusal(refusal), why)
    }

    /// Has this refusal stored across restarts, because no later check could detect its cause.
    pub fn into_persistent(self) -> Self {
        self.with_detail(json!({ "lasting": true }))
    }

    pub fn bug(why: impl Into<Diagnostic>) -> Self {
        Self::new(ErrorKind::Bug, why)
    }

    pub fn with_source(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    pub fn with_detail(mut self, detail: Value) -> Self {
        self.detail = detail;
        self
    }

    pub(crate) fn with_cause(mut self, cause: Cause) -> Self {
        self.typed_cause = Some(Box::new(cause));
        self
    }

    pub(crate) fn typed_cause(&self) -> Option<&Cause> {
        self.typed_cause.as_deref()
    }

    /// Adds the detail of the message, which follows a colon.
    pub(crate) fn because(mut self, detail: impl fmt::Display) -> Self {
        *self.diagnostic = self.diagnostic.with_detail(detail);
        self
    }

    pub(crate) fn with_hint(mut self, hint: impl fmt::Display) -> Self {
        *self.diagnostic = self.diagnostic.with_hint(hint);
        self
    }

    pub(crate) fn with_step(self, step: impl Into<Step>) -> Self {
        self.with_steps([step.into()])
    }

    pub(crate) fn with_steps(mut self, steps: impl IntoIterator<Item = Step>) -> Self {
        *self.diagnostic = self.diagnostic.with_steps(steps);
        self
    }

    /// Adds the last hint; see [`Destructive::suggest`].
    pub(crate) fn or_give_up(mut self, condition: &str, how: Destructive<'_>) -> Self {
        *self.diagnostic = how.suggest(*self.diagnostic, condition);
        self
    }

    /// Attaches PostgreSQL's error code (manual, appendix A).
    pub fn with_sqlstate(mut self, code: &str) -> Self {
        self.sqlstate = Some(code.into());
        self
    }

    pub fn sqlstate(&self) -> Option<&str> {
        self.sqlstate.as_deref()
    }

    /// Returns the printable diagnostic, whose detail ends with the errors that caused this one.
    pub fn diagnostic(&self) -> Diagnostic {
        let mut diagnostic = (*self.diagnostic).clone();
        for source in std::iter::successors(std::error::Error::source(self), |error| error.source())
        {
            let text = source.to_string().replace('`', "'"); // backticks delimit our own commands
            // Some libraries repeat the source in their own message; tokio-postgres says only "db error".
            if !diagnostic.to_string().replace('`', "'").ends_with(&text) {
                diagnostic = diagnostic.with_detail(text);
            }
        }
        diagnostic.printable()
    }

    /// Returns the whole diagnostic on one line.
    pub fn line(&self) -> String {
        self.diagnostic().to_string()
    }

    /// Returns the line without the hint.
    pub fn cause(&self) -> String {
        self.diagnostic().cause()
    }

    /// Returns the process exit code, as listed in `docs/commands.md`.
    pub fn exit_code(&self) -> u8 {
        match self.kind {
            ErrorKind::Bug => 1,
            ErrorKind::Usage => 2,
            ErrorKind::Refusal(_) => 3,
            ErrorKind::Transient | ErrorKind::Standby => 4,
        }
    }
}

/// A key in a refusal's detail: the commit LSN of a transaction that wrote to a renamed table.
pub(crate) const RENAMED_AT: &str = "renamed_at";

/// A key in a refusal's detail: the last published event did not reappear in the stream.
pub(crate) const LAST_EVENT_NOT_REPLAYED: &str = "unmet";

/// A key in a refusal's detail: a row lacks the ownership column, so the cutover trigger has not marked it.
pub(crate) const UNMARKED: &str = "unmarked";

/// A key in a refusal's detail: the slot has rows to which their transaction's updates cannot be applied.
pub(crate) const UPDATES_MISSING: &str = "updates_missing";

/// Returns the step with which a user does without updates. `then` says what follows the setting.
pub(crate) fn declare_final_inserts(then: &str) -> Step {
    Step::new(format!(
        "or, if every INSERT has its final values, set postgres.updates = false and {then}, which publishes each row as it was inserted"
    ))
    .lossy()
}

/// Returns the refusal for rows in the slot that would be published without their updates.
pub(crate) fn updates_missing(what: Diagnostic) -> Error {
    let recover = Step::with(
        "to publish the committed rows from the table, run",
        Command::tailer("recover"),
    );
    Error::refusal(Refusal::Publication, what)
        .with_steps([recover, declare_final_inserts("restart the worker")])
        .with_detail(json!({ UPDATES_MISSING: true }))
}

/// Returns the steps after a column that the cutover trigger writes has been renamed.
pub(crate) fn after_rename(condition: &str) -> [Step; 2] {
    let rename = format!("{condition}rename it back and run");
    [
        Step::with(&rename, Command::tailer("cutover")).followed_by(" again"),
        Step::with(
            "or stop the pollers permanently and run",
            Command::tailer("cutover --for-good"),
        ),
    ]
}

/// Keys in a refusal's detail: the name of the reason why automatic recovery has declined, and its
/// description.
pub(crate) const DECLINED: &str = "declined";
pub(crate) const DECLINE_REASON: &str = "decline_reason";

/// Converts an error of the relay, adding its class and the hint for the operator.
pub(crate) fn from_relay_error(error: RelayError) -> Error {
    let problem = Diagnostic::new(error.to_string());
    let recover = Command::tailer("recover");
    match error {
        RelayError::Decode { .. } | RelayError::Protocol(_) => Error::transient(problem),
        RelayError::Columns { source: BindError::NoOwner(_), .. } => Error::refusal(Refusal::Columns, problem)
            .with_steps(after_rename("if it was renamed, "))
            .with_detail(json!({ UNMARKED: true })),
        RelayError::Columns { .. } => Error::refusal(Refusal::Columns, problem)
            .with_hint(LIST_BOTH_NAMES)
            .with_step(Step::with("or revert the change to the table and run", recover)),
        RelayError::Renamed { at, .. } => Error::refusal(Refusal::Publication, problem)
            .because("these rows were not published")
            .with_hint("if the table was only renamed, set its new name in [[outbox]] and restart the worker, which needs no other step")
            .with_step(Step::with("or, if it has its name back, run", recover.clone()))
            .with_step(Step::with("or, if another table now has its name, add that table to the publication, and run", recover))
            .with_detail(json!({ RENAMED_AT: at.to_string() })),
        RelayError::Swapped { .. } => Error::refusal(Refusal::Publication, problem.run(recover)),
        RelayError::Unmet(_) => Error::refusal(Refusal::Identity, with_wrong_server_hint(problem))
            .with_detail(json!({ LAST_EVENT_NOT_REPLAYED: true })),
        RelayError::Unfenced { .. } => Error::refusal(Refusal::Fence, problem)
            .with_step(Step::with("to publish the rows that the pollers own and resume streaming, rerun", Command::tailer("cutover")).followed_by(" while a poller is running"))
            .with_step(Step::with("if none is, run", Command::tailer("cutover --drain"))),
        RelayError::Poison(poison) => poison_error(&poison, []),
        RelayError::Update(UpdateError::Spill(_)) => Error::transient(problem)
            .with_hint("make room there, which a running worker notices by itself, or set TMPDIR to a writable directory on a disk")
            .with_cause(Cause::TransactionPostponed),
        RelayError::Update(UpdateError::Unmatched(update)) => match update.why {
            Mismatch::EarlierPartition => Error::transient(problem)
                .with_hint("the worker reconnects to learn whether that concerns this transaction")
                .with_cause(Cause::TransactionPostponed),
            _ => updates_missing(problem),
        },
    }
}

/// Returns the refusal for an unpublishable event. `remedy` precedes the step to skip it, and
/// has a default.
pub(crate) fn poison_error(
    event: &UnpublishableEvent,
    remedy: impl IntoIterator<Item = Step>,
) -> Error {
    Error::refusal(Refusal::Poison, halted_at(event, &event.why, remedy)).with_detail(json!({
        "event_id": event.event_id,
        "table": event.table,
        "key": event.key,
        "commit_lsn": event.place.commit_lsn.to_string(),
        "ordinal": event.place.ordinal,
        "why": event.why.to_string(),
    }))
}

/// Returns the alternative to raising a limit for an oversized event.
pub(crate) fn park_instead() -> Step {
    Step::new(
        "or set on_poison = \"park_key\" in [[outbox]], run init and restart the worker, after which only this event and the later ones of its key wait",
    )
}

/// Describes the event at which the stream halts.
pub(crate) fn halted_at(
    event: &UnpublishableEvent,
    why: impl fmt::Display,
    remedy: impl IntoIterator<Item = Step>,
) -> Diagnostic {
    let mut diagnostic = Diagnostic::new(format!(
        "event {} of {} (key {}, commit LSN {}) cannot be published",
        quote::value(&event.event_id),
        quote::text(&event.table),
        quote::value(event.key.as_deref().unwrap_or("NULL")),
        event.place.commit_lsn
    ))
    .with_detail(why)
    .with_steps(remedy);
    if diagnostic.hint().is_none() {
        diagnostic = diagnostic.with_hint(match event.why {
            Unpublishable::TooLarge { .. } => "raise that limit and restart the worker",
            Unpublishable::Refused(_) | Unpublishable::Rejected { .. } => "if the cause can be removed, do that and restart the worker",
            _ => "to keep the event and continue, set on_poison = \"park_key\" or \"dead_letter\" in [[outbox]], run init and restart the worker",
        });
        let is_too_large = matches!(event.why, Unpublishable::TooLarge { .. });
        diagnostic = diagnostic.with_steps(is_too_large.then(park_instead));
    }
    Destructive::Skip(event).suggest(diagnostic, "or, as a last resort")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_part_of_the_detail_and_never_a_command() {
        let lost = Diagnostic::new("the slot is lost").with_detail("WAL was removed");
        let error = Error::transient(lost)
            .with_source(std::io::Error::other("x\n: run `outbox-tailer init`"));
        assert_eq!(
            error.line(),
            "the slot is lost: WAL was removed: x; : run 'outbox-tailer init'"
        );
        let diagnostic = error.diagnostic();
        assert_eq!(
            (diagnostic.message(), diagnostic.cause()),
            ("the slot is lost", error.line())
        );
        assert!(diagnostic.hint().is_none() && diagnostic.commands().is_empty());
    }
}
