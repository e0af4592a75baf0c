//! Computes the members of JSON columns, and a key that has a template, in SQL. The results are those
//! of `core::member`.
//!
//! No value may make these expressions fail, because one bad row would make its whole table
//! unreadable. A member that cannot be read is NULL.
//!
//! Finding an id or a key that is a member scans the table, unless the column is `jsonb` and has a
//! matching expression index. Before PostgreSQL 16, a `text` column is much slower than `json`,
//! because regular expressions must validate it first.

use std::collections::BTreeMap;

use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::attributes;
use crate::config::{TableConfig, qualified};
use crate::core::convert::Format;
use crate::core::key_template::KeyTemplate;
use crate::core::member::{Member, MemberType};
use crate::error::{Error, Result};
use crate::postgres::Query;

/// The SQL expressions for a table's members, on the alias `r`.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberSql {
    /// The expression of each member and of the key's template, by name. Members in base64
    /// are omitted, because they cannot identify or route an event.
    members: BTreeMap<String, String>,
}

impl MemberSql {
    /// Reads the types of the members' columns. Returns a configuration error if a column is missing
    /// or cannot hold JSON, or if a member has the name of a column.
    pub(crate) async fn read(client: &impl Query, table: &TableConfig) -> Result<Self> {
        let template = table.key_template();
        if table.members.is_empty() && template.is_none() {
            return Ok(Self::default());
        }
        let columns = attributes::read(client, std::slice::from_ref(table), false)
            .await?
            .remove(0);
        if columns.is_empty() {
            return match table.pattern {
                Some(_) => Ok(Self::default()), // it was dropped a moment ago, which the next expansion shows
                None => Err(Error::usage(table.not_found())),
            };
        }
        let find = |name: &String| columns.iter().find(|column| column.name == *name);
        let sql = "SELECT getdatabaseencoding(), current_setting('server_version_num')::integer >= 160000";
        let (encoding, has_is_json): (String, _) =
            client.one("read the database encoding", sql, &[]).await?;
        let mut members = BTreeMap::new();
        for member in &table.members {
            let unusable = |detail: &str, hint| {
                let fact = format!(
                    "member {:?} of table {} cannot be used",
                    member.name,
                    table.name()
                );
                Err(Error::usage(fact).because(detail).with_hint(hint))
            };
            if find(&member.name).is_some() {
                return unusable(
                    "the table has a column with the same name",
                    "rename the member in [[outbox]]",
                );
            }
            let Some(column) = &member.column else {
                members.insert(member.name.clone(), "NULL::text".to_owned());
                continue;
            };
            // PostgreSQL raises an error for an escape that the encoding cannot represent (manual, "JSON Types").
            if encoding != "UTF8" {
                return unusable(
                    &format!("members require the database encoding UTF8, and it is {encoding}"),
                    "let the application or a trigger write the value into a column of its own",
                );
            }
            let Some(found) = column.0.iter().find_map(find) else {
                return unusable(
                    &format!("the table has no column {column}"),
                    &format!("correct the column name in {}", table.section),
                );
            };
            let name = escape_identifier(&found.name);
            let text = format!("(r.{name}::text COLLATE \"C\")");
            let value = match &*found.type_name {
                "jsonb" => first_value(member, &format!("r.{name}")),
                "json" => value_in_text(member, &text, "true"),
                "text" | "character varying" | "character" => {
                    value_in_text(member, &text, &is_json(&text, has_is_json))
                }
                other => {
                    return unusable(
                        &format!("column {column} has type {other}"),
                        "use a column of type json, jsonb, text or varchar",
                    );
                }
            };
            let value = match member.kind {
                MemberType::Text | MemberType::Json => value,
                MemberType::Bigint => bigint(&value),
                MemberType::Base64 => continue,
            };
            members.insert(member.name.clone(), format!("({value})"));
        }
        let mut sql = MemberSql { members };
        // A missing column of the template is reported with the other missing columns.
        let exists = |name: &String| find(name).is_some() || sql.computes(name);
        if let Some(template) = template
            && !table.key.0.iter().any(exists)
            && template.columns().iter().all(exists)
        {
            check_key_template(table, &template, &encoding)?;
            sql.members
                .insert(template.name().to_owned(), sql.key(&template));
        }
        Ok(sql)
    }

    /// Returns whether `name` is a member or the key's template, and not a column of the table.
    pub(crate) fn computes(&self, name: &str) -> bool {
        self.members.contains_key(name)
    }

    /// Returns the key that a template gives. `concat` uses each type's output function, as pgoutput
    /// does. A cast to `text` would spell a `boolean` differently, and remove the padding of a `char(n)`.
    fn key(&self, template: &KeyTemplate) -> String {
        let values = Vec::from_iter(template.columns().iter().map(|name| self.value(name)));
        let mut pieces = vec![escape_literal(&template.texts()[0])];
        for (value, text) in values.iter().zip(&template.texts()[1..]) {
            pieces.extend([value.clone(), escape_literal(text)]);
        }
        format!(
            "(CASE WHEN num_nulls({}) = 0 THEN concat({}) END COLLATE \"default\")",
            values.join(", "),
            pieces.join(", ")
        )
    }

    /// Returns the value of a column or member in a row of the table itself.
    pub(crate) fn value(&self, name: &str) -> String {
        match self.members.get(name) {
            Some(sql) => sql.clone(),
            None => format!("r.{}", escape_identifier(name)),
        }
    }

    /// Returns a FROM item with the alias `r`, in which each member is a column. `condition`
    /// restricts the rows, and cannot refer to members.
    pub(crate) fn relation(&self, table: &str, condition: Option<&str>) -> String {
        if self.members.is_empty() && condition.is_none() {
            return format!("{table} r");
        }
        let members = self
            .members
            .iter()
            .map(|(name, sql)| format!(", {sql} AS {}", escape_identifier(name)));
        format!(
            "(SELECT r.xmin, r.cmin, r.tableoid, r.ctid, r.*{} FROM {table} r WHERE {}) r",
            String::from_iter(members),
            condition.unwrap_or("true")
        )
    }

    /// Returns a FROM item with the alias `r` for the first `limit` rows of `table`, which reads
    /// only the columns that the topic is built from. `more` is appended to its select list.
    pub(crate) fn topic_sample(&self, table: &TableConfig, more: &str, limit: u32) -> String {
        let names = std::collections::BTreeSet::from_iter(table.topic.columns());
        let value = |name: &str| format!("{} AS {}", self.value(name), escape_identifier(name));
        format!(
            "(SELECT {}{more} FROM {} r LIMIT {limit}) r",
            Vec::from_iter(names.into_iter().map(value)).join(", "),
            qualified(table)
        )
    }
}

/// Checks the limits of a template, which do not apply to a column whose name has braces.
fn check_key_template(table: &TableConfig, template: &KeyTemplate, encoding: &str) -> Result<()> {
    let unusable = |detail: &str, hint| {
        let fact = format!("key {} of table {} cannot be used", table.key, table.name());
        Err(Error::usage(fact).because(detail).with_hint(hint))
    };
    if table.key_form == Format::Integer {
        return unusable(
            r#"a template gives text, and key_format is "integer""#,
            "choose another key_format",
        );
    }
    // Some commands compare keys in the database's encoding.
    if encoding != "UTF8" && !template.texts().concat().is_ascii() {
        return unusable(
            &format!("its constant text is not ASCII, and the database encoding is {encoding}"),
            "use only ASCII characters outside the braces",
        );
    }
    Ok(())
}

/// Returns the text at the first of the member's paths that has a value in `document`.
fn first_value(member: &Member, document: &str) -> String {
    let value = |path: &Vec<String>| {
        let mut value = document.to_owned();
        for (at, name) in path.iter().enumerate() {
            let is_text = member.kind != MemberType::Json && at + 1 == path.len();
            value += &format!(
                " {} {}::text",
                if is_text { "->>" } else { "->" },
                escape_literal(name)
            );
        }
        match member.kind {
            MemberType::Json => format!("nullif(({value})::text, 'null')"),
            _ => value,
        }
    };
    let values = Vec::from_iter(member.paths.iter().map(value));
    match &*values {
        [one] => one.clone(), // in this form, it can use an index on the expression
        _ => format!("coalesce({})", values.join(", ")),
    }
}

/// Works like [`first_value`] for `text`, which is JSON if the condition `is_valid` holds.
///
/// The operators of type `json` fail if any string in the document has `\u0000` or an unpaired
/// surrogate (manual, "JSON Types"), so those become question marks. Meanwhile, a character that
/// cannot occur in JSON stands for each escaped backslash.
fn value_in_text(member: &Member, text: &str, is_valid: &str) -> String {
    let [suspect, undecodable, backslash] = [
        r"\\u(0000|d[89a-f])",
        r"\\u0000|\\ud[89ab]..(?!\\ud[c-f])|(?<!\\ud[89ab]..)\\ud[c-f]..",
        r"\\",
    ]
    .map(escape_literal);
    format!(
        "(SELECT {} FROM (SELECT CASE WHEN ({is_valid}) IS NOT TRUE THEN NULL WHEN {text} !~* {suspect} THEN {text}
           ELSE replace(regexp_replace(replace({text}, {backslash}, chr(1)), {undecodable}, '?', 'gi'), chr(1), {backslash})
           END::json OFFSET 0) parsed (document))",
        first_value(member, "document")
    )
}

/// Returns the condition that `text` is valid JSON which the server can parse.
///
/// `IS JSON` exists since PostgreSQL 16, and fails if the nesting exhausts the stack. Otherwise,
/// each string and each other scalar is replaced with a control character, and then each innermost
/// array and object, once for each of the 1000 permitted levels. Valid JSON leaves one character.
fn is_json(text: &str, has_is_json: bool) -> String {
    let [string, scalar, space, innermost, control] = [
        r#""(?:[^"\\\u0001-\u001f]|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*""#,
        r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?|true|false|null",
        r"[ \t\r\n]+",
        r"\[(?:[\u0001\u0002](?:,[\u0001\u0002])*)?\]|\{(?:\u0001:[\u0001\u0002](?:,\u0001:[\u0001\u0002])*)?\}",
        r"[\u0001\u0002]",
    ]
    .map(escape_literal);
    let reduced = format!(
        "{text} !~ {control} AND EXISTS (WITH RECURSIVE reduced (rest, depth, previous) AS (
           SELECT regexp_replace(regexp_replace(regexp_replace({text}, {string}, chr(1), 'g'), {scalar}, chr(2), 'g'), {space}, '', 'g'), 0, -1
           UNION ALL
           SELECT regexp_replace(rest, {innermost}, chr(2), 'g'), depth + 1, octet_length(rest) FROM reduced
           WHERE depth < 1000 AND octet_length(rest) <> previous)
         SELECT FROM reduced WHERE rest = chr(2))"
    );
    if !has_is_json {
        return reduced;
    }
    format!(
        "CASE WHEN octet_length({text}) <= 1000 OR octet_length({text}) - octet_length(replace(replace({text}, '[', ''), '{{', '')) <= 1000
           THEN {text} IS JSON ELSE {reduced} END"
    )
}

/// Returns `text` as a bigint, or NULL if it is not one.
fn bigint(text: &str) -> String {
    format!(
        "SELECT CASE WHEN number BETWEEN {} AND {} THEN number::bigint END
         FROM (SELECT substring({text}, '^-?[0-9]{{1,19}}$')::numeric OFFSET 0) digits (number)",
        i64::MIN,
        i64::MAX
    )
}
