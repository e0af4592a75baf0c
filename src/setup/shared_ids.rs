//! Refuses tables that are sure to give different events on one topic the same id. A consumer that drops
//! duplicates by id would drop those events.

use tokio_postgres::Client;

use super::existing_rows::is_matched;
use crate::config::accept::Acceptable;
use crate::config::{Config, TableConfig};
use crate::core::{Step, outbox_config::Header, quote};
use crate::error::{Error, Result};
use crate::outbox::reused_ids::{NumberedTable, numbered_tables};
use crate::postgres::Query;

/// Fails if one of the `new` tables is such a table. One that joins through a pattern must not hold up
/// the others, so `check` only warns of it.
pub(super) async fn refuse(client: &Client, config: &Config, new: &[TableConfig]) -> Result<()> {
    let named = Vec::from_iter(new.iter().filter(|table| !is_matched(table)));
    if named.is_empty() || config.tables.len() < 2 {
        return Ok(());
    }
    let numbered = numbered_tables(client, config).await?;
    let is_new = |it: &&NumberedTable| named.iter().any(|table| table.name() == it.table.name());
    for one in numbered.iter().filter(is_new) {
        for other in &numbered {
            if let Some(topic) = common_topic(&one.table, &other.table)
                && count_alike(client, one, other).await?
            {
                return Err(refusal(topic, [one, other].map(|it| it.table.name())));
            }
        }
    }
    Ok(())
}

/// Returns the topic of all events of both tables, unless a header tells those events apart.
fn common_topic<'a>(one: &'a TableConfig, other: &TableConfig) -> Option<&'a str> {
    let constants = |table: &TableConfig| {
        let headers = table.headers.iter().cloned();
        Vec::from_iter(headers.filter(|it| matches!(it, Header::Constant(..))))
    };
    let is_alike = one.id_header == other.id_header && constants(one) == constants(other);
    (one.topic.fixed()).filter(|topic| is_alike && other.topic.fixed() == Some(topic))
}

/// Returns whether two tables have sequences of their own that issue the same numbers.
async fn count_alike(client: &Client, one: &NumberedTable, other: &NumberedTable) -> Result<bool> {
    let (Some(one), Some(other)) = (one.sequence(), other.sequence()) else {
        return Ok(false);
    };
    let sql = "SELECT count(*) = 2 AND count(DISTINCT (seqstart, seqincrement)) = 1
               FROM pg_sequence WHERE seqrelid IN ($1, $2)";
    let what = "read the sequences of the outbox tables";
    client.one(what, sql, &[&one, &other]).await
}

fn refusal(topic: &str, [one, other]: [String; 2]) -> Error {
    let accept = Acceptable::options([Acceptable::SharedIds]);
    Error::usage(format!(
        "tables {} and {} would give different events in topic {topic} the same id",
        quote::text(&one),
        quote::text(&other)
    ))
    .because("each has a sequence of its own, and a consumer that drops duplicates by id would drop those events")
    .with_hint("give the tables one sequence, UUIDs, or topics of their own")
    .with_hint("or give each a header with a constant value that names it, and let consumers compare that too")
    .with_step(Step::new(format!("or, if no consumer relies on the id, add {accept}")).lossy())
}
