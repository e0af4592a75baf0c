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

    /// Parses a stored detail. A value of another type counts as missing, and spoils no other field.
    fn from_stored(stored: Value) -> Self {
        let Value::Object(mut stored) = stored else {
            return Self::default();
        };
        stored.retain(|key, value| Self::deserialize(json!({ key: value })).is_ok());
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
