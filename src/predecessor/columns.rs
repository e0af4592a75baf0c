//! Says what a column's name, type and default suggest about its use in an outbox table.

use std::sync::LazyLock;

use postgres_types::Type;
use regex::Regex;

use crate::core::convert::Column;

/// A set of usual names or values. It ignores case, and reads `sentAt` as `sent_at`.
pub(super) struct Words(LazyLock<Regex>);

macro_rules! words {
    ($pattern:expr) => {
        Words(LazyLock::new(|| {
            Regex::new($pattern).expect("the expression is valid")
        }))
    };
}

/// The names and values that say that a row is delivered.
pub(super) static DELIVERED: Words = words!(
    "(^|_|^is)(publish(ed)?|process(ed)?|sent|send|delivered|dispatch(ed)?|complet(ed?|ion)|relayed|forwarded|handled|done|acked|acknowledged|emitted|produced|success(ful)?|succeeded)(_?(at|on|time|date|flag))?(_|$)"
);
/// The values that say that a row waits for the poller.
pub(super) static PENDING: Words = words!(
    "^(new|pending|created|ready|init(ial)?|waiting|queued|open|started|(un|not_?)(sent|processed|published)|to_.*|0|false)$"
);
pub(super) static STATUS: Words = words!(
    "^((outbox|message|msg|event|publish|publication|send|dispatch|delivery|process(ing)?|relay)_?)?(status|state)(_?(name|code|id))?$"
);
/// The names of other columns that pollers update.
pub(super) static UPDATED: Words = words!(
    "(^|_)(updated|modified|attempts?|attempted|retry|retries|tries|locked|claimed|leased|lease_(until|expires)|error)(at)?(_|$)"
);
/// The names of a count of a poller's attempts. A limit such as `max_attempts` is none.
pub(super) static ATTEMPTS: Words = words!(
    "^((num|failed|delivery|publish|send)_?)?(attempts?|retry|retries|tries|failures?)(_?count)?$"
);
/// The names of the time at which the application has written a row.
pub(super) static CREATED: Words =
    words!("creat|occur|insert|added|timestamp|^(event_?)?(time|date)$");
/// The names of a time in the future.
pub(super) static DEADLINE: Words = words!("expir|schedul|available|due|until");
/// The names of a time that says nothing about when a row is due, such as the end of a lease.
pub(super) static LIMIT: Words = words!("expir|deadline|lock|lease|claim|updated|modified");
pub(super) static ID: Words = words!("^((event|message|msg|outbox)_?)?(id|uuid|guid)$");
pub(super) static PAYLOAD: Words =
    words!("(^|_)(payload|body|data|content|message|value|serialized_event)(_json)?$");
pub(super) static KEY: Words =
    words!("^((message|msg|partition(ing)?|kafka|record|event|ordering)_?)?key$|^aggregate_?id$");
pub(super) static TOPIC: Words = words!("(^|_)(topic|destination)(_?name)?$");
/// The names of other columns by which pollers choose the topic.
pub(super) static CATEGORY: Words = words!("^((aggregate|entity)(_?(type|name))?|channel|queue)$");
pub(super) static PARTITION: Words = words!("(^|_)partition(_?(id|no|number))?$");

impl Words {
    pub(super) fn include(&self, text: &str) -> bool {
        let (mut words, mut follows_lowercase) = (String::new(), false);
        for c in text.chars() {
            if c.is_uppercase() && follows_lowercase {
                words.push('_');
            }
            words.extend(c.to_lowercase());
            follows_lowercase = c.is_lowercase();
        }
        self.0.is_match(&words)
    }
}

pub(super) fn has_type(column: &Column, types: &[Type]) -> bool {
    types.iter().any(|kind| kind.oid() == column.type_oid)
}

pub(super) fn is_time(column: &Column) -> bool {
    has_type(column, &[Type::TIMESTAMPTZ, Type::TIMESTAMP, Type::DATE])
}

pub(super) fn is_integer(column: &Column) -> bool {
    has_type(column, &[Type::INT2, Type::INT4, Type::INT8])
}

pub(super) fn is_boolean(column: &Column) -> bool {
    has_type(column, &[Type::BOOL])
}

/// Returns whether a column has a character type or an enum type.
pub(super) fn is_text(column: &Column) -> bool {
    has_type(column, &[Type::TEXT, Type::VARCHAR, Type::BPCHAR]) || !column.labels.is_empty()
}

/// Returns whether a column is NULL in a new row, unless the INSERT sets it.
pub(super) fn starts_null(column: &Column) -> bool {
    // PostgreSQL stores DEFAULT NULL for a type with a precision.
    column.optional && (column.default.as_ref()).is_none_or(|sql| sql.starts_with("NULL"))
}

/// Returns the value of a column's default, if that is a constant.
pub(super) fn constant_default(column: &Column) -> Option<String> {
    let sql = column.default.as_deref()?;
    match sql.strip_prefix('\'') {
        Some(rest) => Some(rest.rsplit_once("'::")?.0.replace("''", "'")),
        None => (sql.parse::<i64>().is_ok() || sql.parse::<bool>().is_ok()).then(|| sql.to_owned()),
    }
}

/// Returns a stored value as a user would write it: a boolean in full, and `char(n)` without padding.
pub(super) fn as_written<'a>(column: &Column, text: &'a str) -> &'a str {
    match text {
        "t" if is_boolean(column) => "true",
        "f" if is_boolean(column) => "false",
        _ if has_type(column, &[Type::BPCHAR]) => text.trim_end(),
        _ => text,
    }
}

pub(super) fn varies<T: PartialEq>(mut values: impl Iterator<Item = T>) -> bool {
    values
        .next()
        .is_some_and(|first| values.any(|value| value != first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_as_whole_words_in_every_spelling() {
        for name in [
            "ProcessedOnUtc",
            "publishedat",
            "is_sent",
            "completion_date",
        ] {
            assert!(DELIVERED.include(name), "{name}");
        }
        for name in ["consent", "publisher", "publication_date", "UNSENT"] {
            assert!(!DELIVERED.include(name), "{name}");
        }
        assert!(UPDATED.include("LastError") && !UPDATED.include("claim_id"));
        assert!(STATUS.include("StatusName") && !STATUS.include("order_status"));
    }
}
