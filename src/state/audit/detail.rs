//! Ties the column `detail` of an audit record to the struct of its action.
//!
//! A field's name is its stored key, which other releases read, so no field may be renamed or
//! removed. A missing key gives the field's default, and an unknown key is ignored.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

use super::action::AuditAction;

/// The detail of the audit records of one action.
pub(crate) trait AuditDetail: Default + Serialize + DeserializeOwned {
    const ACTION: AuditAction;

    /// Parses a stored detail. A value of another type is logged and counts as missing. It spoils no
    /// other field.
    fn from_stored(stored: Value) -> Self {
        // The value is not logged, because it can be an event's key. A null loses nothing.
        let log_ignored = |field: &str, value: &Value| {
            if !value.is_null() {
                let action = Self::ACTION.name();
                tracing::warn!(action, field, "ignoring a stored value of the wrong type");
            }
        };
        let Value::Object(mut stored) = stored else {
            log_ignored("detail", &stored);
            return Self::default();
        };
        stored.retain(|key, value| {
            Self::deserialize(json!({ key: value }))
                .inspect_err(|_| log_ignored(key, value))
                .is_ok()
        });
        Self::deserialize::<Map<_, _>>(stored).unwrap_or_default()
    }
}

/// Declares the struct of an action. Use it as `#[apply(detail_of)]`, followed by `#[action(Name)]`.
macro_rules! detail_of {
    ($(#[doc = $doc:literal])* #[action($action:ident)] $(#[$outer:meta])* $vis:vis struct $name:ident $fields:tt) => {
        $(#[doc = $doc])*
        #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        $(#[$outer])*
        $vis struct $name $fields

        impl $crate::state::audit::detail::AuditDetail for $name {
            const ACTION: $crate::state::audit::action::AuditAction =
                $crate::state::audit::action::AuditAction::$action;
        }
    };
}
pub(super) use detail_of;

/// Works like `format!`, and gives the SQL the keys of the named fields. It does not compile if a
/// struct lacks one of them.
///
/// ```text
/// with_keys!(SkipDetail { event_id } => "SELECT detail->>'{event_id}' FROM {audit}", audit = name)
/// ```
macro_rules! with_keys {
    ($($detail:ident { $($key:ident),+ }),+ => $sql:literal $(, $name:ident = $value:expr)* $(,)?) => {{
        $($(let _ = std::mem::offset_of!($detail, $key);)+)+
        format!($sql $($(, $key = stringify!($key))+)+ $(, $name = $value)*)
    }};
}
pub(in crate::state) use with_keys;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use crate::state::audit::*;

    /// Returns the details of the records of an action that release 0e46f41c has written.
    fn recorded(action: impl Fn(&str) -> bool) -> Vec<Value> {
        let text = std::fs::read_to_string("tests/compat/0e46f41c/audit.jsonl").unwrap();
        let records = text.lines().map(|line| line.parse::<Value>().unwrap());
        let records = records.filter(|record| action(record["action"].as_str().unwrap()));
        records.map(|mut record| record["detail"].take()).collect()
    }

    /// Returns the keys that the upgrade to schema version 5 moves out of the details of an action.
    fn moved_to_columns(action: &str) -> &'static [&'static str] {
        match action {
            "backfill" => &[
                "table",
                "key",
                "keyless",
                "boundary",
                "destination",
                "published",
                "expired_events",
                "done",
            ],
            "destinations" | "seal" => &["xid", "table"],
            _ => &[],
        }
    }

    /// Asserts that `written` has every key and value of `stored`, at any depth.
    fn assert_keeps(written: &Value, stored: &Value, path: &str) {
        let Value::Object(stored) = stored else {
            return assert_eq!(written, stored, "{path}");
        };
        for (key, value) in stored {
            let path = format!("{path}.{key}");
            let written = written.get(key).unwrap_or_else(|| panic!("{path} is lost"));
            assert_keeps(written, value, &path);
        }
    }

    /// Tests the struct of an action against its records, and returns the action's name.
    fn check<D: AuditDetail>() -> &'static str {
        let name = D::ACTION.name();
        let details = recorded(|action| action == name);
        assert!(!details.is_empty(), "the fixture lacks {name}");
        for mut stored in details {
            for key in moved_to_columns(name) {
                stored.as_object_mut().unwrap().remove(*key);
            }
            let mut later = stored.clone();
            later["added_later"] = json!([1]);
            assert_keeps(&json!(D::deserialize(&later).unwrap()), &stored, name);
            assert_keeps(&json!(D::from_stored(later)), &stored, name);

            for key in stored.as_object().unwrap().keys() {
                let mut earlier = stored.clone();
                earlier.as_object_mut().unwrap().remove(key);
                assert!(D::deserialize(earlier).is_ok(), "{name} requires {key}");
            }
        }
        name
    }

    #[test]
    fn each_struct_keeps_what_the_release_has_stored() {
        let checked = BTreeSet::from([
            check::<AcceptGapDetail>(),
            check::<AcceptKafkaDetail>(),
            check::<AcceptLostTopicDetail>(),
            check::<AddPrefixDetail>(),
            check::<AddTableDetail>(),
            check::<AdoptDetail>(),
            check::<AdoptSlotDetail>(),
            check::<BackfillDetail>(),
            check::<CutoverDetail>(),
            check::<CutoverForGoodDetail>(),
            check::<Destinations>(),
            check::<DropDetail>(),
            check::<ForkDetail>(),
            check::<HandbackDetail>(),
            check::<HandoverDetail>(),
            check::<InitDetail>(),
            check::<InitDoneDetail>(),
            check::<PartitionerDetail>(),
            check::<PruneDetail>(),
            check::<PublishExistingDetail>(),
            check::<RecoverDetail>(),
            check::<RecoverStartDetail>(),
            check::<ReleaseNotStreamedDetail>(),
            check::<ReleaseUnverifiedDetail>(),
            check::<RemovePrefixDetail>(),
            check::<RemoveTableDetail>(),
            check::<SealDetail>(),
            check::<SkipDetail>(),
            check::<StartOverDetail>(),
            check::<UnsealDetail>(),
        ]);
        assert_eq!(checked.len(), 30);
        // The upgrade converts those of `offsets`. Nothing has ever read a record of `stop-verifying`.
        assert_eq!(
            recorded(|action| !checked.contains(action)
                && !["offsets", "stop-verifying"].contains(&action)),
            [Value::Null; 0]
        );
    }

    #[test]
    fn a_stored_sender_is_read_and_an_unknown_one_is_ignored() {
        let read = |choice| SenderDetail::from_stored(json!({ "choice": choice })).choice;
        let stored = json!({ "kind": "builtin", "reason": "exactly_once" });
        assert_eq!(json!(read(stored.clone())), stored);
        assert_eq!(read(json!({ "kind": "other", "reason": "other" })), None);
    }

    /// A skip keeps unknown keys, so a renamed field would pass the test above.
    #[test]
    fn a_skip_has_a_field_for_each_key_that_its_row_needs() {
        for stored in recorded(|action| action == "skip") {
            let other = SkipDetail::from_stored(stored).other;
            let is_known = |key: &String| key == "bytes" || key == "undone";
            assert!(other.keys().all(is_known), "{other:?}");
        }
    }

    #[test]
    fn a_backfill_can_resume_because_its_selection_is_stored_as_before() {
        for stored in recorded(|action| action == "backfill") {
            let selection = BackfillDetail::from_stored(stored.clone()).selection;
            assert_eq!(json!(selection), stored["selection"]);
        }
    }

    #[test]
    fn a_value_of_another_type_is_logged_and_spoils_no_other_field() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logger = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(logger.with_ansi(false).finish(), || {
            let cutover = CutoverDetail::from_stored(json!({ "flag": [1], "keys_move": true }));
            assert_eq!((cutover.flag, cutover.keys_move), (None, true));
            for stored in [json!("text"), json!(null), json!({ "keys_move": null })] {
                assert!(!CutoverDetail::from_stored(stored).keys_move);
            }
        });
        let log = std::fs::read_to_string(file).unwrap();
        let warnings = log
            .lines()
            .filter_map(|line| line.split_once("wrong type "));
        assert_eq!(
            Vec::from_iter(warnings.map(|(_, fields)| fields)),
            [
                r#"action="cutover" field="flag""#,
                r#"action="cutover" field="detail""#
            ]
        );
    }
}
