//! The findings that stop a takeover, and the options with which a user accepts them.

use std::collections::BTreeSet;

use crate::core::Diagnostic;

/// The name of a finding, which `--accept` takes.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, strum::IntoStaticStr,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Acceptable {
    Records,
    MovedKeys,
    RowsWithoutRecord,
    DelayedRows,
    ScheduledRows,
    PassedOverRows,
    OtherRows,
    ResentRows,
    SharedIds,
    SecondPublisher,
    SecondSlot,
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
