//! The errors with which an automatic recovery declines.

use serde_json::json;

use crate::core::Diagnostic;
use crate::core::recovery::Decline;
use crate::error::{DECLINED, Error, Refusal};

/// Returns the refusal for a decline. `evidence` describes the cause.
pub(super) fn declined(reason: Decline, evidence: Option<Diagnostic>) -> Error {
    let mut diagnostic = Diagnostic::new(match reason {
        Decline::OtherDatabase => "this is not the database that events were published from",
        Decline::Position => "the position row is missing or was modified externally",
        Decline::ForeignSlot => "the slot was not created by outbox-tailer for this database",
        Decline::Setup => "the setup has changed or is incomplete",
        Decline::Messages => "the logical decoding messages in the gap cannot be recovered",
        Decline::Limit => "the slot is lost too often",
        Decline::DeletedRows => "something other than prune deletes outbox rows",
        Decline::ReusedIds => {
            "the database might have lost published events, and their ids can be issued again"
        }
        Decline::UnknownOrder => "the order of the missing events is unknown",
        Decline::UnknownDelivery => "it is unknown which events were published",
    });
    if let Some(evidence) = evidence {
        diagnostic = diagnostic.with_detail(evidence.cause());
        diagnostic = evidence
            .hint()
            .into_iter()
            .fold(diagnostic, Diagnostic::with_hint);
    }
    Error::refusal(Refusal::Gap, diagnostic).with_detail(json!({ DECLINED: reason.name() }))
}
