//! The refusal that a halted worker stores in the position row until an operator resolves it.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_postgres::Client;

use crate::core::quote::{self, Command};
use crate::core::record::Unpublishable;
use crate::core::recovery::Decline;
use crate::core::{Diagnostic, EventPosition, Lsn, UnpublishableEvent};
use crate::error::{
    DECLINE_REASON, DECLINED, Error, LAST_EVENT_NOT_REPLAYED, RENAMED_AT, Refusal, Result,
    UNMARKED, UPDATES_MISSING, halted_at,
};
use crate::state::audit::{self, AuditDetail, SkipDetail};

/// The last refusal of a worker. Later releases read this JSON too, so its keys must not change.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LastRefusal {
    kind: String,
    /// The whole line, which is all that a row without `diagnostic` says about the cause.
    #[serde(skip_serializing)]
    message: String,
    /// `None` if an earlier release has written the row.
    diagnostic: Option<Diagnostic>,
    /// The data that a command needs to resolve the refusal.
    detail: Value,
    /// The id of the newest audit record at the time of the refusal.
    decision: Option<i64>,
}

/// The unpublishable event in the detail of a `poison` refusal.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct HaltedEvent {
    #[serde(rename = "event_id")]
    pub id: Option<String>,
    pub table: Option<String>,
    pub key: Option<String>,
    commit_lsn: Option<String>,
    ordinal: Option<u64>,
}

impl HaltedEvent {
    fn place(&self) -> Option<EventPosition> {
        Some(EventPosition {
            commit_lsn: self.commit_lsn.as_ref()?.parse().ok()?,
            ordinal: self.ordinal?,
        })
    }

    /// Returns whether the argument of `skip` identifies this event: by its id, its escaped id, or
    /// its position in the WAL.
    pub(crate) fn is_named(&self, argument: &str) -> bool {
        self.id
            .as_ref()
            .is_some_and(|id| quote::denotes(argument, id) || quote::is_stored_as(argument, id))
            || self
                .place()
                .is_some_and(|place| place.to_string() == argument)
    }
}

impl LastRefusal {
    /// Parses a stored refusal. One that cannot be parsed still counts as a refusal, with empty
    /// fields.
    pub(crate) fn read(stored: Value) -> Self {
        Self::deserialize(stored).unwrap_or_default()
    }

    pub(crate) fn kind(&self) -> Option<Refusal> {
        Refusal::from_name(&self.kind)
    }

    pub(crate) fn is(&self, kind: Refusal) -> bool {
        self.kind() == Some(kind)
    }

    /// Returns the whole diagnostic on one line.
    pub(crate) fn message(&self) -> &str {
        self.diagnostic
            .as_ref()
            .map_or(&self.message, Diagnostic::line)
    }

    pub(crate) fn error(&self) -> Error {
        let kind = self.kind().unwrap_or(Refusal::Gap);
        Error::refusal(
            kind,
            self.diagnostic
                .clone()
                .unwrap_or_else(|| self.legacy_diagnostic(kind)),
        )
    }

    fn legacy_diagnostic(&self, kind: Refusal) -> Diagnostic {
        let event = self.event();
        // The stored line has the id unquoted and the key unescaped, so it is rebuilt.
        if let (Some(place), Some(event_id), Some(table), Some(reason)) = (
            event.place(),
            event.id,
            event.table,
            self.detail["why"].as_str(),
        ) {
            let why = Unpublishable::Refused(String::new());
            return halted_at(
                &UnpublishableEvent {
                    table,
                    event_id,
                    key: event.key,
                    place,
                    why,
                },
                reason,
                [],
            );
        }
        // A final clause that advises running `recover` becomes the hint, which `recover` does not print.
        let line = &self.message;
        let advice = line.rfind("run `outbox-tailer recover");
        let split = match advice.and_then(|at| line[..at].rfind(": ").max(line[..at].rfind("; "))) {
            Some(at) => {
                Diagnostic::new(&line[..at]).with_hint_after(&line[at..at + 2], &line[at + 2..])
            }
            None => line.into(),
        };
        match kind {
            Refusal::Gap | Refusal::Publication => split.suggesting(Command::tailer("recover")),
            _ => split,
        }
    }

    /// Returns whether the refusal must survive a restart, because no later check could detect its
    /// cause again.
    pub(crate) fn is_persistent(&self) -> bool {
        self.detail["lasting"] == true
    }

    /// Returns whether the worker has halted at a row that the cutover trigger has not marked.
    pub(crate) fn is_unmarked_row(&self) -> bool {
        self.is(Refusal::Fence) || self.detail[UNMARKED] == true
    }

    /// Returns whether the slot has rows whose values are not the committed ones.
    pub(crate) fn lacks_updates(&self) -> bool {
        self.detail[UPDATES_MISSING] == true
    }

    /// Returns whether the stream lacked the last published event. Checking the slot and the
    /// position row cannot detect that again.
    pub(crate) fn is_last_event_missing(&self) -> bool {
        self.detail[LAST_EVENT_NOT_REPLAYED] == true
    }

    /// Returns the commit LSN of the transaction that wrote to the outbox table under another table
    /// name.
    pub(crate) fn renamed_at(&self) -> Option<Lsn> {
        self.detail[RENAMED_AT].as_str()?.parse().ok()
    }

    /// Returns whether automatic recovery has declined to repair this gap.
    pub(crate) fn is_declined(&self) -> bool {
        self.detail[DECLINED].is_string()
    }

    /// Returns why automatic recovery has declined, if the reason is one that lasts.
    pub(crate) fn decline(&self) -> Option<Decline> {
        let mut lasting = Decline::LASTING.into_iter();
        lasting.find(|reason| self.detail[DECLINED] == reason.name())
    }

    /// Returns the error with which automatic recovery has declined.
    pub(crate) fn decline_error(&self) -> Error {
        let reason = self.detail[DECLINE_REASON].as_str().unwrap_or_default();
        Error::refusal(Refusal::Gap, reason).with_detail(self.detail.clone())
    }

    pub(crate) fn event(&self) -> HaltedEvent {
        HaltedEvent::deserialize(&self.detail).unwrap_or_default()
    }

    /// Returns the audit detail for skipping the unpublishable event.
    pub(crate) fn skip_record(&self, reason: &str) -> SkipDetail {
        SkipDetail {
            reason: reason.to_owned(),
            ..SkipDetail::from_stored(self.detail.clone())
        }
    }

    /// Returns whether an operator has run a command since the refusal. `last` is the id of the
    /// newest audit record.
    pub(crate) fn is_decided(&self, last: i64) -> bool {
        self.decision.is_some_and(|seen| seen != last)
    }
}

/// Converts an error to the refusal that the position row stores. `decision` is the id of the
/// newest audit record.
pub(crate) fn refusal_record(
    refusal: Refusal,
    error: &Error,
    decision: Option<i64>,
) -> LastRefusal {
    LastRefusal {
        kind: refusal.name().to_owned(),
        message: String::new(),
        diagnostic: Some(error.diagnostic()),
        detail: error.detail.clone(),
        decision,
    }
}

/// Returns the error of a persistent refusal that an earlier process stored, unless a command has
/// reset the position since.
pub(crate) async fn unresolved_refusal(
    client: &Client,
    slot: &str,
    record: &LastRefusal,
) -> Result<Option<Error>> {
    let Some(decision) = record.decision.filter(|_| record.is_persistent()) else {
        return Ok(None);
    };
    // The refusal might have been stored while a command was resetting the position.
    let (_, started_over) = audit::last_decision(client, slot, decision).await?;
    Ok((!started_over).then(|| record.error().into_persistent()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LINE: &str = "changed: run `outbox-tailer recover`";

    fn changed() -> Diagnostic {
        Diagnostic::new("changed")
            .with_hint_after(": ", "run `outbox-tailer recover`")
            .suggesting(Command::tailer("recover"))
    }

    fn steps() -> Value {
        json!([{ "text": "run `outbox-tailer recover`", "command": "outbox-tailer recover", "role": "table_owner", "gives_up": false }])
    }

    #[test]
    fn a_refusal_is_stored_with_its_diagnostic() {
        let error = Error::refusal(Refusal::Gap, changed()).into_persistent();
        let stored = json!(refusal_record(Refusal::Gap, &error, Some(7)));
        let diagnostic =
            json!({ "reason": LINE, "message": "changed", "detail": null, "steps": steps() });
        assert_eq!(
            stored,
            json!({ "kind": "gap", "diagnostic": diagnostic, "detail": { "lasting": true }, "decision": 7 })
        );
        let read = LastRefusal::read(stored);
        assert_eq!(read.error().diagnostic(), changed());
        assert_eq!(read.message(), LINE);
    }

    #[test]
    fn a_refusal_that_was_stored_as_one_line_is_read_whole() {
        let stored =
            json!({ "kind": "gap", "message": LINE, "detail": { "lasting": true }, "decision": 7 });
        let read = LastRefusal::read(stored);
        assert!(
            read.is(Refusal::Gap)
                && read.is_persistent()
                && read.is_decided(8)
                && !read.is_decided(7)
        );
        assert_eq!(read.error().diagnostic(), changed());
        assert_eq!(read.message(), LINE);
    }

    #[test]
    fn the_advice_of_each_earlier_format_of_a_diagnostic_becomes_steps() {
        let read = |hint: Option<&str>, steps: Option<Value>| {
            let mut diagnostic = json!({ "reason": LINE, "message": "changed", "detail": "by hand", "hint": hint, "commands": ["outbox-tailer recover"] });
            if let Some(steps) = steps {
                diagnostic["steps"] = steps;
            }
            let stored = json!({ "kind": "gap", "message": LINE, "diagnostic": diagnostic });
            let read = LastRefusal::read(stored);
            assert_eq!(read.message(), LINE);
            assert_eq!(read.error().cause(), "changed: by hand");
            read.error().diagnostic().steps()
        };
        let hint = "fix it; or run `outbox-tailer recover`";
        assert_eq!(read(Some(hint), None), [hint.into()]);
        assert_eq!(read(None, None), changed().steps());
        assert_eq!(read(Some(hint), Some(steps())), changed().steps());
    }

    #[test]
    fn the_skip_command_that_an_older_worker_stored_is_quoted() {
        let detail = json!({ "event_id": "x; id", "table": "t", "key": "k", "commit_lsn": "0/1", "ordinal": 0, "why": "too large" });
        let stored = json!({ "kind": "poison", "message": "to go past it: outbox-tailer skip x; id", "detail": detail });
        let line = LastRefusal::read(stored).error().line();
        assert!(
            line.starts_with("event 'x; id' ") && line.contains("too large"),
            "{line}"
        );
        assert!(
            line.contains("outbox-tailer skip 'x; id'") && !line.contains("skip x"),
            "{line}"
        );
    }

    #[test]
    fn a_refusal_with_missing_or_unknown_fields_is_parsed() {
        for stored in [
            json!({ "kind": "poison", "message": "event 1" }),
            json!({ "kind": "poison", "detail": null }),
        ] {
            let read = LastRefusal::read(stored);
            assert!(read.is(Refusal::Poison) && read.event().id.is_none() && !read.is_decided(1));
        }
        let unknown =
            LastRefusal::read(json!({ "kind": "of a later release", "message": "m", "more": 1 }));
        assert_eq!((unknown.kind(), unknown.message()), (None, "m"));
    }
}
