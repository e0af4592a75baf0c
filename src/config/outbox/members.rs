//! The keys of `[[outbox]]` that adapt a framework's table: `members`, `delayed` and the envelope's
//! `json` fields.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::config::validation::{check_identifier, reject_if, reject_with_hint, within};
use crate::core::convert::Format;
use crate::core::member::{Delayed, Member, MemberType};
use crate::core::outbox_config::{OnPoison, Outbox, Time};
use crate::core::outbox_event::ColumnName;
use crate::error::Result;

/// The maximum number of names in a path.
const PATH_MAX: usize = 32;

/// The alternative names of a column, or the path to a member.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a name or a list of names")]
pub(super) enum Names {
    One(String),
    Several(Vec<String>),
}

impl Names {
    pub(super) fn to_vec(&self) -> Vec<String> {
        match self {
            Names::One(name) => vec![name.clone()],
            Names::Several(names) => names.clone(),
        }
    }

    pub(super) fn column(&self, key: &str) -> Result<ColumnName> {
        let names = self.to_vec();
        reject_if(
            names.is_empty(),
            format!("{key}: the list of column names is empty"),
        )?;
        for name in &names {
            check_identifier(name, key)?;
        }
        Ok(ColumnName(names))
    }
}

#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = r#"a table such as { column = "headers", path = "ID" }"#
)]
pub(super) struct MemberKeys {
    column: Names,
    path: Names,
    fallback: Option<Names>,
    #[serde(default, rename = "type")]
    kind: MemberType,
}

impl MemberKeys {
    fn validate(&self, name: &str) -> Result<Member> {
        reject_if(name == Member::no_key().name, "the name is reserved")?;
        let column = Some(self.column.column("column")?);
        let paths = Vec::from_iter(
            [&self.path]
                .into_iter()
                .chain(&self.fallback)
                .map(Names::to_vec),
        );
        for path in &paths {
            reject_if(
                !(1..=PATH_MAX).contains(&path.len()) || path.concat().contains('\0'),
                format!("a path must have 1 to {PATH_MAX} names, and no NUL character"),
            )?;
        }
        Ok(Member {
            name: name.to_owned(),
            column,
            paths,
            kind: self.kind,
        })
    }
}

pub(super) fn members(given: &BTreeMap<String, MemberKeys>) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    for (name, keys) in given {
        check_identifier(name, "members")?;
        members.push(within(&format!("member {name:?}"), keys.validate(name))?);
    }
    Ok(members)
}

#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = r#"a table such as { column = "status", values = ["Delayed"] }"#
)]
pub(super) struct DelayedKeys {
    column: Names,
    values: Option<Vec<Scalar>>,
}

#[derive(Deserialize, strum::Display)]
#[serde(untagged, expecting = "a string, an integer or a boolean")]
enum Scalar {
    #[strum(to_string = "{0}")]
    Text(String),
    #[strum(to_string = "{0}")]
    Integer(i64),
    #[strum(to_string = "{0}")]
    Boolean(bool),
}

impl DelayedKeys {
    pub(super) fn validate(self) -> Result<Delayed> {
        reject_with_hint(
            self.values.as_ref().is_some_and(Vec::is_empty),
            "the list of values is empty",
            "remove values if every value but NULL marks a delayed row",
        )?;
        Ok(Delayed {
            column: self.column.column("column")?,
            values: self
                .values
                .iter()
                .flatten()
                .map(Scalar::to_string)
                .collect(),
        })
    }
}

/// Checks that each member has a type that suits its use, and that the payload's format can embed
/// the envelope's `json` fields.
pub(super) fn check_uses(outbox: &Outbox, order: Option<&ColumnName>) -> Result<()> {
    let types = BTreeMap::from_iter(outbox.members.iter().map(|it| (&it.name, it.kind)));
    let member_type = |column: &ColumnName| types.get(column.0.first()?).copied();
    let delayed = outbox.delayed.as_ref().map(|delayed| &delayed.column);
    let used = outbox.named_columns().map(|(column, _)| column);
    for column in used.chain(delayed.cloned()).chain(order.cloned()) {
        reject_with_hint(
            column.0.len() > 1 && column.0.iter().any(|name| types.contains_key(name)),
            format!("a member cannot be one of several names ({column})"),
            "list the alternative column names in the member's own column",
        )?;
    }
    reject_with_hint(
        delayed.is_some()
            && outbox.prefix.is_none()
            && matches!(outbox.on_poison, OnPoison::DeadLetter(_)),
        r#"delayed cannot be combined with on_poison = "dead_letter", because prune would delete the rows before they are due"#,
        "use another on_poison, or leave the delayed rows out with a row filter",
    )?;
    let time = match &outbox.timestamp {
        Time::Column(column, _) => Some(column),
        _ => None,
    };
    let integer_key = (outbox.key_form == Format::Integer).then_some(&outbox.key);
    for (key, column) in [
        ("order", order),
        ("timestamp_column", time),
        (r#"key with key_format = "integer""#, integer_key),
    ] {
        let Some(column) = column else { continue };
        reject_with_hint(
            !matches!(member_type(column), None | Some(MemberType::Bigint)),
            format!("member {column} cannot be the {key}"),
            r#"give the member type = "bigint""#,
        )?;
    }
    let topic = Vec::from_iter(outbox.topic.columns().map(ColumnName::new));
    let key = outbox.key_parts();
    let selecting = [
        ("id", vec![&outbox.id]),
        ("key", Vec::from_iter(&key)),
        ("topic", Vec::from_iter(&topic)),
        ("partition", Vec::from_iter(&outbox.partition)),
        ("delay", Vec::from_iter(delayed)),
    ];
    for (key, columns) in selecting {
        for column in columns {
            reject_if(
                member_type(column) == Some(MemberType::Base64),
                format!(r#"member {column} has type "base64", so it cannot be used for the {key}"#),
            )?;
        }
    }
    let Some(name) = outbox.embedded_json.first() else {
        return Ok(());
    };
    reject_with_hint(
        !matches!(
            outbox.payload_form,
            Format::Text
                | Format::Json { schema: false, .. }
                | Format::Expanded { schema: false, .. }
        ),
        format!("envelope field {name:?} cannot be embedded as JSON in this payload_format"),
        r#"use payload_format "text", "json" or "expanded""#,
    )
}
