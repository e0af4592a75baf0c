//! Finds the topics that are selected by column values rather than named in the configuration.

use std::collections::BTreeSet;
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::check::finding::{Finding, Severity};
use crate::config::{Config, qualified};
use crate::core::plural::counted;
use crate::core::quote;
use crate::error::Result;
use crate::outbox::topics::{
    too_many_topics, topic_columns, topics_of_matching_rows, topics_of_rows,
};
use crate::postgres;
use crate::postgres::catalog::columns::read_columns;
use crate::postgres::catalog::members::MemberSql;
use crate::state::{audit, position};

const TIME_LIMIT: Duration = Duration::from_secs(10);
/// The number of rows sampled from each table, as in `outbox::topics`.
const ROWS: u32 = 100_000;

#[derive(Debug, Default)]
pub(crate) struct RoutedTopics {
    /// The topics of the rows that are stored in the outbox.
    pub stored: BTreeSet<String>,
    /// The topics that events have already been published to.
    pub published: BTreeSet<String>,
}

/// Returns the topics that column values select. Connection errors are ignored, because other
/// checks report them.
pub(crate) async fn routed_topics(config: &Config, findings: &mut Vec<Finding>) -> RoutedTopics {
    if !config.kafka.has_dynamic_topics {
        return RoutedTopics::default();
    }
    let mut routed = timeout(TIME_LIMIT, query(config, findings))
        .await
        .ok()
        .and_then(Result::ok)
        .unwrap_or_default();
    let found = routed.stored.union(&routed.published).count();
    let most = config.kafka.topics_max;
    if found > most {
        let needed = format!("at most {}", counted(most, "topic"));
        let fix = "correct `topic` in [[outbox]], or raise kafka.topics_max";
        findings.push(Finding::fault(
            "topics_max",
            too_many_topics(config, found),
            needed,
            fix,
        ));
        routed = RoutedTopics::default();
    }
    routed
}

async fn query(config: &Config, findings: &mut Vec<Finding>) -> Result<RoutedTopics> {
    let sql = postgres::connect(&config.postgres).await?;
    let stored = topics_of_rows(&sql.client, config).await;
    if stored
        .as_ref()
        .is_err_and(|e| e.sqlstate() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code()))
    {
        findings.extend(unreadable_columns(&sql.client, config).await);
    }
    let row = position::read(&sql.client, &config.postgres.slot)
        .await
        .ok()
        .flatten();
    let before = row.map_or(BTreeSet::new(), |row| {
        row.discovered_topics(config).into_iter().collect()
    });
    let mut stored = stored.unwrap_or_default();
    // A role that cannot read the ids gets the topics of all rows.
    if let Ok(Some(needed)) = topics_of_unskipped_rows(&sql.client, config).await {
        stored.retain(|topic| needed.contains(topic));
    }
    Ok(RoutedTopics {
        stored,
        published: before,
    })
}

/// Returns the topics of the stored rows that no operator has skipped, or `None` if no event was ever skipped.
async fn topics_of_unskipped_rows(
    client: &Client,
    config: &Config,
) -> Result<Option<BTreeSet<String>>> {
    let slot = &config.postgres.slot;
    if audit::skips(client, slot).await?.is_empty() {
        return Ok(None);
    }
    let unskipped = format!(
        "NOT {}",
        audit::is_skipped(&escape_literal(slot), "r.outbox_tailer_id")
    );
    let mut topics = BTreeSet::new();
    for table in config
        .tables
        .iter()
        .filter(|table| table.topic.fixed().is_none())
    {
        let columns = read_columns(client, table).await?;
        let is_member = table.member(&table.id).is_some();
        let exists = |id: &&String| is_member || columns.iter().any(|column| column.name == **id);
        let Some(id) = table.id.0.iter().find(exists) else {
            return Ok(None);
        };
        let members = MemberSql::read(client, table).await?;
        let id = format!(", {} AS outbox_tailer_id", members.value(id));
        let from = members.topic_sample(table, &id, ROWS);
        topics.extend(
            topics_of_matching_rows(client, config, &table.topic, &from, &unskipped).await?,
        );
    }
    Ok(Some(topics))
}

/// Returns a note that the role cannot read the topic columns. It is not a fault, because the
/// worker does not read the table.
async fn unreadable_columns(client: &Client, config: &Config) -> Option<Finding> {
    let role: String = client
        .query_one("SELECT quote_ident(current_user)", &[])
        .await
        .ok()?
        .get(0);
    let grants = config.tables.iter().filter(|table| table.topic.fixed().is_none()).map(|table| {
        let schema = escape_identifier(&table.schema);
        let columns = topic_columns(table);
        let name = qualified(table);
        quote::sql(&format!(
            "GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT SELECT ({columns}) ON {name} TO {role};"
        ))
    });
    Some(Finding::new(
        Severity::Note,
        "topics_unchecked",
        format!(
            "role {role} cannot read the columns that determine the topic: topics that have not received an event yet are not checked"
        ),
        "the SELECT privilege on these columns, or the login of the table's owner",
        Vec::from_iter(grants).join(" "),
    ))
}
