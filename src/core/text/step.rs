//! One step of a [`Diagnostic`](crate::core::Diagnostic)'s advice.

use super::quote::Command;

/// Something that an operator can do about a problem.
///
/// ```
/// use outbox_tailer::core::{Step, quote::Command, step::Role};
///
/// let step = Step::with("to resume, run", Command::tailer("accept-gap")).giving_up("leaves events unpublished");
/// assert_eq!(step.text(), "to resume, run `outbox-tailer accept-gap`, which leaves events unpublished");
/// assert!(step.gives_up() && step.role() == Some(Role::TableOwner));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "worker",
    derive(serde::Serialize, serde::Deserialize),
    serde(default)
)]
#[must_use]
pub struct Step {
    pub(in crate::core) text: String,
    command: Option<Command>,
    role: Option<Role>,
    gives_up: bool,
}

impl Step {
    /// Creates a step without a command.
    pub fn new(text: impl Into<String>) -> Self {
        Step {
            text: text.into(),
            ..Step::default()
        }
    }

    /// Creates the step to run `command`.
    pub fn run(command: Command) -> Self {
        Step::with("run", command)
    }

    /// Creates a step whose text is `lead`, such as "to list them, run", and then `command`.
    pub fn with(lead: &str, command: Command) -> Self {
        Step::new(format!("{lead} `{command}`")).running(command)
    }

    /// Creates a step whose whole text is SQL, for a reader who pastes it into psql.
    pub fn sql(statement: &str) -> Self {
        Step::new(statement).running(Command::sql(statement))
    }

    /// Sets the command, and the role that it usually needs.
    pub(in crate::core) fn running(self, command: Command) -> Self {
        Step {
            role: Role::needed_for(&command),
            command: Some(command),
            ..self
        }
    }

    /// Appends `tail`, which begins with its own space or comma.
    pub fn followed_by(mut self, tail: &str) -> Self {
        self.text += tail;
        self
    }

    pub fn by(mut self, role: Role) -> Self {
        self.role = Some(role);
        self
    }

    /// Appends what the step gives up, such as "leaves the event unpublished".
    pub fn giving_up(self, loss: &str) -> Self {
        self.followed_by(&format!(", which {loss}")).lossy()
    }

    /// Marks a step whose text already says what it gives up.
    pub fn lossy(mut self) -> Self {
        self.gives_up = true;
        self
    }

    /// Returns the whole sentence, which has the command between backticks.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the text before and after the command. All of it comes before, if it does not have the command.
    pub fn around_command(&self) -> (&str, &str) {
        let mention = self.command.as_ref().map(|command| format!("`{command}`"));
        let parts = mention.and_then(|mention| self.text.split_once(&mention));
        parts.unwrap_or((&self.text, ""))
    }

    pub fn command(&self) -> Option<&Command> {
        self.command.as_ref()
    }

    /// Returns who carries the step out, or `None` if the worker's role is enough.
    pub fn role(&self) -> Option<Role> {
        self.role
    }

    /// Returns whether the step can replace the previous ones, instead of following them. The sentence of
    /// such a step begins with "or" or "otherwise", so that it also reads right on one line.
    pub fn is_alternative(&self) -> bool {
        matches!(self.text.split([' ', ',']).next(), Some("or" | "otherwise"))
    }

    /// Returns whether the step gives up events, or a guarantee about them.
    pub fn gives_up(&self) -> bool {
        self.gives_up
    }
}

/// Returns the texts of `steps` on one line.
pub fn join(steps: &[Step]) -> String {
    Vec::from_iter(steps.iter().map(Step::text)).join("; ")
}

impl<T: Into<String>> From<T> for Step {
    fn from(text: T) -> Self {
        Step::new(text)
    }
}

/// The step's whole text is the command.
impl From<Command> for Step {
    fn from(command: Command) -> Self {
        Step::new(command.to_string()).running(command)
    }
}

/// Who has the privileges or ACLs for a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[cfg_attr(
    feature = "worker",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub enum Role {
    #[strum(serialize = "the table owner")]
    TableOwner,
    #[strum(serialize = "the object's owner")]
    ObjectOwner,
    #[strum(serialize = "a superuser")]
    Superuser,
    #[strum(serialize = "a Kafka administrator")]
    KafkaAdministrator,
}

impl Role {
    fn needed_for(command: &Command) -> Option<Self> {
        let line = command.to_string();
        let words = Vec::from_iter(line.split([' ', '=']));
        match words[..] {
            ["outbox-tailer", "parked", "--give-up", ..]
            | ["outbox-tailer", "unverified", "--release", ..] => Some(Role::TableOwner),
            [
                "outbox-tailer",
                "status" | "check" | "compare" | "verify" | "locate" | "peek" | "parked"
                | "unverified" | "run",
                ..,
            ] => None,
            ["outbox-tailer", ..] | ["ALTER", "PUBLICATION" | "TABLE", ..] => {
                Some(Role::TableOwner)
            }
            ["ALTER" | "CREATE", "SYSTEM" | "ROLE", ..] => Some(Role::Superuser),
            ["GRANT", ..] => Some(Role::ObjectOwner),
            [program, ..] if program.starts_with("kafka-") => Some(Role::KafkaAdministrator),
            _ => None,
        }
    }
}
