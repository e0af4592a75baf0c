//! The keys of `[[outbox]]` that adapt a framework's table: `members`, `delayed`, `key = false` and
//! the envelope's `json` fields.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::config::messages::usage_error;
use crate::config::validation::check_identifier;
use crate::core::convert::Format;
use crate::core::event::{OnPoison, Outbox, Time};
use crate::core::member::{Delayed, Member, MemberType};
use crate::core::outbox::ColumnName;
use crate::error::{Error, Result};

/// The maximum number of names in a path.
const PATH_MAX: usize = 32;

#[derive(Debug, Deserialize, Clone)]
#[serde(untagged, expecting = "expected a name or a list of names")]
enum RawNames {
    One(String),
    Several(Vec<String>),
}

#[derive(Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { column = \"headers\", path = \"ID\" }"
)]
pub(super) struct RawMember {
    column: RawNames,
    path: RawNames,
    fallback: Option<RawNames>,
    #[serde(default, rename = "type")]
    kind: RawMemberType,
}

#[derive(Debug, Deserialize, Default, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum RawMemberType {
    #[default]
    Text,
    Bigint,
    Json,
    Base64,
}

#[derive(Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { column = \"status\", values = [\"Delayed\"] }"
)]
pub(super) struct RawDelayed {
    column: RawNames,
    values: Option<Vec<RawValue>>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a string, an integer or a boolean")]
enum RawValue {
    Text(String),
    Integer(i64),
    Boolean(bool),
}

impl RawValue {
    fn into_text(self) -> String {
        match self {
            RawValue::Text(text) => text,
            RawValue::Integer(number) => number.to_string(),
            RawValue::Boolean(value) => value.to_string(),
        }
    }
}

impl RawNames {
    fn into_vec(self) -> Vec<String> {
        match self {
            RawNames::One(name) => vec![name],
            RawNames::Several(names) => names,
        }
    }

    fn column(self, context: &str) -> Result<ColumnName> {
        let names = self.into_vec();
        if names.is_empty() {
            return Err(Error::usage(format!(
                "{context}: the list of column names is empty"
            )));
        }
        for name in &names {
            check_identifier(name, &format!("{context}: column"))?;
        }
        Ok(ColumnName(names))
    }

    fn path(self, context: &str) -> Result<Vec<String>> {
        let path = self.into_vec();
        if path.is_empty() || path.len() > PATH_MAX || path.iter().any(|name| name.contains('\0')) {
            return Err(Error::usage(format!(
                "{context}: a path must have 1 to {PATH_MAX} names, and no NUL character"
            )));
        }
        Ok(path)
    }
}

pub(super) fn members(raw: BTreeMap<String, RawMember>, context: &str) -> Result<Vec<Member>> {
    let member = |(name, raw): (String, RawMember)| {
        check_identifier(&name, &format!("{context}: members"))?;
        let context = format!("{context}: member {name:?}");
        if name == Member::no_key().name {
            return Err(Error::usage(format!("{context}: the name is reserved")));
        }
        let paths = [raw.path].into_iter().chain(raw.fallback);
        Ok(Member {
            name,
            column: Some(raw.column.column(&context)?),
            paths: paths
                .map(|path| path.path(&context))
                .collect::<Result<_>>()?,
            kind: match raw.kind {
                RawMemberType::Text => MemberType::Text,
                RawMemberType::Bigint => MemberType::Bigint,
                RawMemberType::Json => MemberType::Json,
                RawMemberType::Base64 => MemberType::Base64,
            },
        })
    };
    raw.into_iter().map(member).collect()
}

impl RawDelayed {
    pub(super) fn validate(self, context: &str) -> Result<Delayed> {
        let context = format!("{context}: delayed");
        if self.values.as_ref().is_some_and(Vec::is_empty) {
            return Err(usage_error(
                format!("{context}: the list of values is empty"),
                "remove values if every value but NULL marks a delayed row",
            ));
        }
        Ok(Delayed {
            column: self.column.column(&context)?,
            values: Vec::from_iter(self.values.into_iter().flatten().map(RawValue::into_text)),
        })
    }
}

/// Checks that each member has a type that suits its use, and that the payload's format can embed
/// the envelope's `json` fields.
pub(super) fn check_uses(outbox: &Outbox, order: Option<&ColumnName>, context: &str) -> Result<()> {
    let is_member = |name: &String| outbox.members.iter().any(|member| member.name == *name);
    let delayed = outbox.delayed.iter().map(|delayed| delayed.column.clone());
    let used = outbox.named_columns().map(|(column, _)| column);
    for column in used.chain(delayed).chain(order.cloned()) {
        if column.0.len() > 1 && column.0.iter().any(is_member) {
            return Err(usage_error(
                format!("{context}: a member cannot be one of several names ({column})"),
                "list the alternative column names in the member's own column",
            ));
        }
    }
    let has_dead_letters = matches!(outbox.on_poison, OnPoison::DeadLetter(_));
    if outbox.delayed.is_some() && outbox.prefix.is_none() && has_dead_letters {
        return Err(usage_error(
            format!(
                "{context}: delayed cannot be combined with on_poison = \"dead_letter\", because prune would delete the rows before they are due"
            ),
            "use another on_poison, or leave the delayed rows out with a row filter",
        ));
    }
    let time = match &outbox.timestamp {
        Time::Column(column, _) => Some(column),
        Time::Produce | Time::Commit => None,
    };
    let integer_key = Some(&outbox.key).filter(|_| outbox.key_form == Format::Integer);
    for (key, column) in [
        ("order", order),
        ("timestamp_column", time),
        ("key with key_format = \"integer\"", integer_key),
    ] {
        let member = column.and_then(|column| outbox.member(column));
        if let Some(member) = member.filter(|member| member.kind != MemberType::Bigint) {
            return Err(usage_error(
                format!("{context}: member {:?} cannot be the {key}", member.name),
                "give the member type = \"bigint\"",
            ));
        }
    }
    let own = [("id", &outbox.id), ("key", &outbox.key)].map(|(key, c)| (key, c.clone()));
    let topic = outbox.topic.columns().map(ColumnName::new);
    let selecting = own
        .into_iter()
        .chain(topic.map(|column| ("topic", column)))
        .chain(outbox.partition.clone().map(|column| ("partition", column)))
        .chain(
            outbox
                .delayed
                .clone()
                .map(|delayed| ("delay", delayed.column)),
        );
    for (key, column) in selecting {
        let member = outbox.member(&column);
        if member.is_some_and(|member| member.kind == MemberType::Base64) {
            return Err(Error::usage(format!(
                "{context}: member {column} has type \"base64\", so it cannot be used for the {key}"
            )));
        }
    }
    let embeds = matches!(
        outbox.payload_form,
        Format::Text | Format::Json { schema: false, .. } | Format::Expanded { schema: false, .. }
    );
    match outbox.embedded_json.first() {
        Some(name) if !embeds => Err(usage_error(
            format!(
                "{context}: envelope field {name:?} cannot be embedded as JSON in this payload_format"
            ),
            "use payload_format \"text\", \"json\" or \"expanded\"",
        )),
        _ => Ok(()),
    }
}
