//! The topics that the configuration does not name: those that rows lead to.

use std::collections::BTreeSet;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::config::{Config, qualified};
use crate::core::plural::counted;
use crate::core::quote;
use crate::error::Result;
use crate::inspect::finding::{Finding, Severity};
use crate::postgres;
use crate::state::position;
use crate::stored::topics::{too_many, topic_columns, topics_of_rows};

const TIME_LIMIT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Led {
    /// Of rows that are stored.
    pub stored: BTreeSet<String>,
    /// Of events that were published.
    pub before: BTreeSet<String>,
}

/// What keeps PostgreSQL from answering is found by others.
pub(crate) async fn led(config: &Config, findings: &mut Vec<Finding>) -> Led {
    if !config.kafka.meets_topics {
        return Led::default();
    }
    let mut led =
        timeout(TIME_LIMIT, ask(config, findings)).await.ok().and_then(Result::ok).unwrap_or_default();
    let (found, most) = (led.stored.union(&led.before).count(), config.kafka.topics_max);
    if found > most {
        let needed = format!("at most {}", counted(most, "topic"));
        let fix = "correct `topic` in [[outbox]], or raise kafka.topics_max";
        findings.push(Finding::fault("topics_max", too_many(config, found), needed, fix));
        led = Led::default();
    }
    led
}

async fn ask(config: &Config, findings: &mut Vec<Finding>) -> Result<Led> {
    let sql = postgres::connect(&config.postgres).await?;
    let stored = topics_of_rows(&sql.client, config).await;
    if stored.as_ref().is_err_and(|e| e.sqlstate() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code())) {
        findings.extend(unread(&sql.client, config).await);
    }
    let row = position::read(&sql.client, &config.postgres.slot).await.ok().flatten();
    let before = row.map_or(BTreeSet::new(), |row| row.met(config).into_iter().collect());
    Ok(Led { stored: stored.unwrap_or_default(), before })
}

/// The worker needs no right to the outbox, so this is no fault.
async fn unread(client: &Client, config: &Config) -> Option<Finding> {
    let role: String = client.query_one("SELECT quote_ident(current_user)", &[]).await.ok()?.get(0);
    let grants = config.tables.iter().filter(|table| table.topic.fixed().is_none()).map(|table| {
        let (schema, columns, name) =
            (escape_identifier(&table.schema), topic_columns(table), qualified(table));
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
