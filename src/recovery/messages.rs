//! Accounts for the logical decoding messages in a gap, which no table holds and no recovery can
//! publish.

use serde::Serialize;

use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::quote::Command;
use crate::error::{Error, Refusal};
use crate::recovery::context::RecoveryContext;

/// The messages that are lost when the slot is replaced.
#[derive(Debug, Serialize)]
pub(crate) struct LostMessages {
    prefixes: Vec<String>,
    /// The LSN up to which they were published, if one is known.
    after: Option<String>,
}

impl LostMessages {
    /// Returns `None` if the slot has no prefix, neither recorded nor configured.
    pub(super) fn of(config: &Config, context: &RecoveryContext) -> Option<Self> {
        let mut prefixes = config.prefix_ids();
        if let Some(row) = &context.row {
            prefixes.extend(row.descriptor.prefixes.clone());
        }
        (!prefixes.is_empty()).then(|| LostMessages {
            prefixes: prefixes.into_keys().collect(),
            after: context.position.map(|lsn| lsn.to_string()),
        })
    }

    /// Returns the error of a recovery that an operator has not allowed to lose the messages.
    pub(super) fn refusal(&self, context: &RecoveryContext) -> Error {
        let mut diagnostic = Diagnostic::new(format!("cannot recover {}", self.describe()))
            .with_detail("they exist only in the WAL, and nothing was changed");
        if context.is_slot_intact {
            let accept = Command::tailer("accept-gap --dry-run");
            let hint = format!(
                "the slot still holds them: run `{accept}` to see whether streaming can resume from it"
            );
            diagnostic = diagnostic.with_hint(hint).suggesting(accept);
        }
        let hint = "to replace the slot and lose them, add --abandon-messages";
        Error::refusal(Refusal::Gap, diagnostic.with_hint(hint))
    }

    /// Returns the error with which a recovery ends although it has replaced the slot.
    pub(super) fn incomplete(&self, is_dry_run: bool) -> Error {
        let (is, are) = if is_dry_run {
            ("would be", "would not be")
        } else {
            ("is", "were not")
        };
        let diagnostic = Diagnostic::new(format!("the recovery {is} incomplete"))
            .with_detail(format!("{} {are} recovered", self.describe()))
            .with_hint("have the application emit them again once the slot is replaced");
        Error::refusal(Refusal::Gap, diagnostic)
    }

    fn describe(&self) -> String {
        let prefixes = self.prefixes.iter().map(|prefix| format!("{prefix:?}"));
        let prefixes = Vec::from_iter(prefixes).join(" or ");
        match &self.after {
            Some(lsn) => format!("the messages with prefix {prefixes} that committed after {lsn}"),
            None => format!("the unpublished messages with prefix {prefixes}"),
        }
    }
}
