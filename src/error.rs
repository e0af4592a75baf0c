//! What can go wrong, by what the operator can do about it.

use std::fmt;

use crate::core::outbox::BindError;
use crate::core::quote::{self, Command};
use crate::core::router::Unpublishable;
use crate::core::start_check::NoStart;
use crate::core::{Place, Poison, RelayError, Why};

/// An error that ends a command or a session of the worker.
#[derive(Debug)]
pub struct Error {
    pub kind: Kind,
    why: Why,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
    /// What a command needs to clear it, for the position row.
    pub detail: serde_json::Value,
    sqlstate: Option<Box<str>>,
    suggested: Option<Box<Command>>,
}

/// What follows from an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The operator gave something wrong: a command ends with exit code 2 and has changed nothing.
    Mistake,
    /// Not there yet, or gone for the moment: the worker tries again by itself.
    Wait,
    /// Another worker has the slot, or pollers deliver: the same, and nothing is wrong.
    Standby,
    /// History may be lost or an event cannot be published: the worker publishes nothing until an
    /// operator's command clears it.
    Refusal(Refusal),
    /// A bug of ours.
    Bug,
}

/// The reasons for a refusal, as logs and the position row name them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The slot confirms more than was persisted, or is lost, or one of slot and position is gone.
    Gap,
    /// Another server, a copy, or a history that does not hold what was published.
    Identity,
    /// The publication or an outbox table is not what it was.
    Publication,
    /// A configured column is missing, or is of a type that cannot be published.
    Columns,
    /// One event can never be published as it is.
    Poison,
    /// Another Kafka cluster than the recorded one.
    Kafka,
    /// An event does not say who delivers it, although since the cutover every one must.
    Fence,
    /// The worker's tables were made by a newer version.
    Schema,
    /// `handover` has ended the stream on this server.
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

    pub fn name(self) -> &'static str {
        match self {
            Refusal::Gap => "gap",
            Refusal::Identity => "identity",
            Refusal::Publication => "publication",
            Refusal::Columns => "columns",
            Refusal::Poison => "poison",
            Refusal::Kafka => "kafka",
            Refusal::Fence => "fence",
            Refusal::Schema => "schema",
            Refusal::Sealed => "sealed",
        }
    }
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// What is to be done where this may be another server.
const RIGHT_SERVER: &str = "; point the worker at the right server, or, if this one is right from now on, run `outbox-tailer recover --accept-identity`";

/// The commands without data that a remedy may name.
const CONSTANT_REMEDIES: [&str; 8] = [
    "init",
    "init --accept-kafka",
    "recover",
    "recover --accept-identity",
    "cutover",
    "cutover --for-good",
    "handback",
    "handover --accept",
];

/// Precedes the `skip` command at the end of a refusal's message.
pub(crate) const TO_SKIP: &str = "; to go past it: ";

/// A longer id is impractical to paste, and Linux rejects an argument above 128 KiB (`MAX_ARG_STRLEN`, execve(2)).
const SKIP_ID_MAX_BYTES: usize = 1024;

/// Returns the command that skips an event. It names the event by `place` if the id is too long.
///
/// The id is escaped before it is quoted, because not every shell has a syntax for control characters. `skip` accepts that form.
pub(crate) fn skip_command(event_id: &str, place: Option<Place>) -> Command {
    match place.filter(|_| event_id.len() > SKIP_ID_MAX_BYTES) {
        Some(place) => Command::tailer("skip").operand(place),
        None => Command::tailer("skip").operand(quote::text(event_id)),
    }
}

impl Error {
    /// Of a text, or of a [`Why`] where callers tell the remedy from the cause.
    pub fn new(kind: Kind, why: impl Into<Why>) -> Self {
        Error {
            kind,
            why: why.into(),
            source: None,
            detail: serde_json::Value::Null,
            sqlstate: None,
            suggested: None,
        }
    }

    pub fn mistake(why: impl Into<Why>) -> Self {
        Self::new(Kind::Mistake, why)
    }

    pub fn wait(why: impl Into<Why>) -> Self {
        Self::new(Kind::Wait, why)
    }

    pub fn refusal(refusal: Refusal, why: impl Into<Why>) -> Self {
        Self::new(Kind::Refusal(refusal), why)
    }

    /// A refusal that no later look would find again: it outlives the process.
    pub fn lasting(refusal: Refusal, why: impl Into<Why>) -> Self {
        Self::refusal(refusal, why).lasts()
    }

    pub fn lasts(self) -> Self {
        self.with_detail(serde_json::json!({ "lasting": true }))
    }

    /// A refusal that was read back from the position row, which keeps its line, as the first release does: the
    /// remedy is the part that names a command to run, and what follows.
    pub fn recorded(refusal: Refusal, line: &str) -> Self {
        let command = line.find("run `outbox-tailer");
        let at = command.and_then(|at| line[..at].rfind([':', ';'])).unwrap_or(line.len());
        Self::refusal(refusal, Why::new(&line[..at], &line[at..]))
    }

    pub fn bug(why: impl Into<Why>) -> Self {
        Self::new(Kind::Bug, why)
    }

    pub fn no_start(why: NoStart) -> Self {
        match why {
            NoStart::NotSetUp(why) => Error::mistake(why),
            NoStart::NotYet(text) => Error::wait(text),
            NoStart::InUse(text) => Error::new(Kind::Standby, text),
            NoStart::Gap(why) | NoStart::Ahead(why) => Error::refusal(Refusal::Gap, why),
            NoStart::ByHand(why) => Error::lasting(Refusal::Gap, why),
            NoStart::Identity(text) => Error::refusal(Refusal::Identity, Why::new(text, RIGHT_SERVER)),
        }
    }

    pub fn because(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    pub fn with_detail(mut self, detail: serde_json::Value) -> Self {
        self.detail = detail;
        self
    }

    /// Attaches the command that the message suggests, so that the status page can offer it for copying.
    pub fn suggesting(mut self, command: Command) -> Self {
        self.suggested = Some(Box::new(command));
        self
    }

    /// Returns the commands that resolve the error. They are never parsed out of the message, which may contain data.
    pub fn commands(&self) -> Vec<Command> {
        let remedy = self.remedy().unwrap_or_default();
        let constant = CONSTANT_REMEDIES.into_iter().map(Command::tailer);
        let constant = constant.filter(|command| remedy.contains(&format!("`{command}`")));
        self.suggested.as_deref().cloned().into_iter().chain(constant).collect()
    }

    /// What PostgreSQL has called it (manual, appendix A).
    pub fn with_sqlstate(mut self, code: &str) -> Self {
        self.sqlstate = Some(code.into());
        self
    }

    pub fn sqlstate(&self) -> Option<&str> {
        self.sqlstate.as_deref()
    }

    /// The whole chain on one line, without line breaks and other controls from servers and files.
    pub fn line(&self) -> String {
        self.chain(self.why.to_string())
    }

    /// The same without what to do about it.
    pub fn cause(&self) -> String {
        self.chain(self.why.cause().to_owned())
    }

    /// What to do about it, where that is told apart.
    pub fn remedy(&self) -> Option<&str> {
        self.why.remedy()
    }

    fn chain(&self, mut line: String) -> String {
        let mut source = std::error::Error::source(self);
        while let Some(cause) = source {
            let text = cause.to_string().replace('`', "'"); // backticks delimit our own commands
            // tokio-postgres says "db error" and tells the rest in the source.
            if !line.replace('`', "'").ends_with(&text) {
                line.push_str(": ");
                line.push_str(&text);
            }
            source = cause.source();
        }
        let parts = line.split(['\n', '\r']).map(str::trim).filter(|part| !part.is_empty());
        quote::visible(&parts.collect::<Vec<_>>().join("; ").replace('\t', " ")).into_owned()
    }

    /// Process exit codes, as `docs/commands.md` has them.
    pub fn exit_code(&self) -> u8 {
        match self.kind {
            Kind::Bug => 1,
            Kind::Mistake => 2,
            Kind::Refusal(_) => 3,
            Kind::Wait | Kind::Standby => 4,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.why.fmt(f)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}

/// In the detail of a refusal: the commit of a transaction that has written under another name.
pub(crate) const RENAMED_AT: &str = "renamed_at";

/// The same: the stream has not shown what was published last.
pub(crate) const UNMET: &str = "unmet";

/// An error of the core, by what the operator can do about it.
pub(crate) fn stopped(error: RelayError) -> Error {
    let text = error.to_string();
    match error {
        RelayError::Decode { .. } | RelayError::Protocol(_) => Error::wait(text),
        RelayError::Columns { source: BindError::NoOwner(_), .. } => Error::refusal(
            Refusal::Columns,
            Why::new(text, ": stop the pollers for good and run `outbox-tailer cutover --for-good`"),
        ),
        RelayError::Columns { .. } => Error::refusal(
            Refusal::Columns,
            Why::new(
                text,
                ": name the column that has it now in [[outbox]], beside the old one, and restart; or change the table back and run `outbox-tailer recover`",
            ),
        ),
        RelayError::Renamed { at, .. } => Error::refusal(
            Refusal::Publication,
            Why::new(
                text + "; that is not published",
                ": if the table was renamed, put its new name into [[outbox]] and restart; if another one has its name now, put that one into the publication; then run `outbox-tailer recover`",
            ),
        )
        .with_detail(serde_json::json!({ RENAMED_AT: at.to_string() })),
        RelayError::Swapped { .. } => {
            Error::refusal(Refusal::Publication, Why::new(text, ": run `outbox-tailer recover`"))
        }
        RelayError::Unmet(_) => {
            let error = Error::refusal(Refusal::Identity, Why::new(text, RIGHT_SERVER));
            error.with_detail(serde_json::json!({ UNMET: true }))
        }
        RelayError::Unfenced { .. } => Error::refusal(
            Refusal::Fence,
            Why::new(
                text,
                "; run `outbox-tailer cutover` again: what is not ours is delivered first, then the stream goes on",
            ),
        ),
        RelayError::Poison(poison) => {
            let larger = match poison.why {
                Unpublishable::TooLarge { .. } => "; raise that limit and restart the worker",
                _ => "",
            };
            let skip = skip_command(&poison.event_id, Some(poison.place));
            let remedy = format!("{larger}{TO_SKIP}{skip}");
            let why = Why::new(text + "; nothing after it is published", &remedy);
            Error::refusal(Refusal::Poison, why).with_detail(poison_detail(&poison)).suggesting(skip)
        }
    }
}

fn poison_detail(poison: &Poison) -> serde_json::Value {
    serde_json::json!({
        "event_id": poison.event_id,
        "table": poison.table,
        "key": poison.key,
        "commit_lsn": poison.place.commit_lsn.to_string(),
        "ordinal": poison.place.ordinal,
        "why": poison.why.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_to_do_is_told_apart_also_of_a_refusal_that_was_read_back() {
        let why = || Why::new("the slot is lost: WAL was removed", ": run `outbox-tailer recover`");
        let told = Error::refusal(Refusal::Gap, why());
        for error in [Error::recorded(Refusal::Gap, &told.line()), told] {
            assert_eq!(error.line(), "the slot is lost: WAL was removed: run `outbox-tailer recover`");
            assert_eq!(error.cause(), "the slot is lost: WAL was removed");
            assert_eq!(error.remedy(), Some("run `outbox-tailer recover`"));
        }
        let plain =
            Error::recorded(Refusal::Poison, "event 7 is too large; to go past it: outbox-tailer skip 7");
        assert_eq!((plain.remedy(), plain.cause()), (None, plain.line()));
    }
}
