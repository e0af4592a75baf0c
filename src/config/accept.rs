//! The findings that stop a takeover, and the options with which a user accepts them.

use std::collections::BTreeSet;

use crate::core::Diagnostic;

/// The name of a finding, which `--accept` takes.
///
/// The variants' comments are part of `docs/reference.md`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, strum::IntoStaticStr,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Acceptable {
    /// The worker's records differ in a way that consumers would notice. Apply the settings that the command
    /// suggests.
    Records,
    /// Keys will or might move to other partitions, so new events could overtake old ones. Apply the settings that
    /// the command suggests.
    MovedKeys,
    /// Delivered rows have no record in the topic. Correct the topic, or add a row filter. If you accept this,
    /// pruning keeps the rows that the comparison has counted, but deletes older ones that the poller has skipped.
    RowsWithoutRecord,
    /// A column and its values suggest rows that are meant for later. Set `delayed`, or add a row filter.
    DelayedRows,
    /// A column such as `available_at NOT NULL` was later than a row's creation, without a retry. Insert each event
    /// only once it is due.
    ScheduledRows,
    /// The poller will not deliver some pending rows soon. Let it deliver them, or add `--leave-unpublished`.
    /// Accepting this does not make `cutover` wait for them.
    PassedOverRows,
    /// Old rows have a value that no compared row has, in a text column that the record omits. They might be jobs,
    /// which the worker would publish. Move jobs to another table.
    OtherRows,
    /// Records share an id and a key, and differ in their value. So the application updates a row to send it again,
    /// which the worker would not do. Insert a new row for each event.
    ResentRows,
    /// `init` would add a table whose sequence issues the same ids as that of another table on its topic. Share one
    /// sequence, or add a constant header that names the table.
    SharedIds,
    /// `init` finds rows that a poller has published and marked in `published_at`. Run `cutover` instead.
    SecondPublisher,
    /// Another slot streams the table to the same topic. Configure that slot.
    SecondSlot,
    /// `compare` cannot decide a setting from its sample. Decide it in the configuration.
    OpenChoices,
}

/// Something that consumers would notice, with its remedies.
#[derive(Debug, Clone)]
pub(crate) struct Difference {
    pub name: Acceptable,
    pub diagnostic: Diagnostic,
}

#[derive(Debug, Clone, Default, clap::Args)]
pub struct Accepted {
    /// Continue despite the finding with this name, which a refusal prints; can be repeated
    #[arg(long, value_name = "NAME", hide_possible_values = true)]
    pub accept: Vec<Acceptable>,
    /// Continue despite every finding that --accept can name
    #[arg(long, hide_short_help = true)]
    pub accept_differences: bool,
}

impl Acceptable {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn of(self, diagnostic: Diagnostic) -> Difference {
        Difference {
            name: self,
            diagnostic,
        }
    }

    /// Returns the options that accept these findings and no others.
    pub(crate) fn options(names: impl IntoIterator<Item = Self>) -> String {
        let names = BTreeSet::from_iter(names).into_iter();
        Vec::from_iter(names.map(|it| format!("--accept {}", it.name()))).join(" ")
    }
}

impl Accepted {
    pub(crate) const ALL: Accepted = Accepted {
        accept: Vec::new(),
        accept_differences: true,
    };

    pub(crate) fn includes(&self, name: Acceptable) -> bool {
        self.accept_differences || self.accept.contains(&name)
    }
}
