//! Builds the statements that delete a slot's state and drop its publication.

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Client;

use crate::config::Config;
use crate::error::Result;
use crate::output::outln;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::{Descriptor, table_parameters};
use crate::state::not_streamed::{self, published_rows};
use crate::state::{notes, position, quarantine, verification, watermark};

pub(crate) async fn teardown_sql(
    client: &Client,
    slot: &str,
    publication: Option<&str>,
) -> Result<String> {
    let mut statements = vec![
        not_streamed::delete_sql(slot),
        published_rows::delete_sql(slot),
        watermark::delete_sql(slot),
        notes::delete_sql(slot),
        position::delete_sql(slot),
    ];
    statements.extend(
        quarantine::table_exists(client)
            .await?
            .then(|| quarantine::delete_sql(slot)),
    );
    if let Some(row) = verification::read(client, slot).await? {
        // Known losses outlast the slot, so that a later `prune` still keeps their rows.
        match row.status.problem() {
            Some(problem) => outln!("keeping the result of continuous verification: {problem}"),
            None => statements.push(verification::delete_sql(slot)),
        }
    }
    statements
        .extend(publication.map(|name| format!("DROP PUBLICATION {}", escape_identifier(name))));
    Ok(statements.join(";\n"))
}

/// Returns the publication's name if it can be dropped along with the slot. Otherwise prints why it
/// is kept.
pub(crate) async fn unneeded_publication(
    client: &Client,
    config: &Config,
    now: &Descriptor,
) -> Result<Option<String>> {
    let name = &config.postgres.publication;
    if now.publication.is_none() {
        return Ok(None);
    }
    let sql = "SELECT CASE
                 WHEN NOT pg_has_role(p.pubowner, 'USAGE') THEN 'it is owned by ' || pg_get_userbyid(p.pubowner)
                 WHEN $2 THEN 'another replication slot uses it'
                 WHEN EXISTS (SELECT FROM pg_publication_tables t WHERE t.pubname = p.pubname
                     AND (t.schemaname::text, t.tablename::text) NOT IN (SELECT * FROM unnest($3::text[], $4::text[])))
                   THEN 'it contains other tables' END
               FROM pg_publication p WHERE p.pubname = $1::text";
    let (schemas, tables) = table_parameters(&config.tables);
    let is_shared = position::is_shared(client, &config.postgres.slot, name).await?;
    let why: Option<String> = client
        .one(
            "read the publication",
            sql,
            &[name, &is_shared, &schemas, &tables],
        )
        .await?;
    if let Some(why) = &why {
        outln!("kept publication {name}: {why}");
    }
    Ok(why.is_none().then(|| name.clone()))
}
