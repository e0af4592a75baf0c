//! The checks that need only the application's schema, so that a team can run them after its migrations.
//! They use no replication slot, no Kafka and no setting of the server.

use std::cmp::Reverse;

use super::finding::{Finding, Findings, error_text};
use super::kinds::Fault;
use super::server::{Server, connect_to_all};
use super::{publication, tables};
use crate::config::Config;
use crate::error::{ErrorKind, Result};
use crate::postgres::catalog::row_filters;
use crate::state::slot::position;
use crate::state::tables::expand_for_check;

/// Returns the findings, the most severe first.
pub(crate) async fn run(config: &Config) -> Vec<Finding> {
    let findings = Findings::default();
    if let Err(e) = examine(config, &findings).await {
        let fix =
            "resolve this error, then run the command again: the remaining checks were skipped";
        findings.add(
            Fault::NotChecked,
            error_text(&e),
            "a server on which every check query succeeds",
            fix,
        );
    }
    let mut findings = findings.take();
    findings.sort_by_key(|finding| Reverse(finding.severity));
    findings
}

async fn examine(config: &Config, findings: &Findings) -> Result<()> {
    let Some((sql, _)) = connect_to_all(&config.postgres, findings).await else {
        return Ok(());
    };
    let config = &expand_for_check(&sql.client, config).await?;
    let server = &Server::new(config, sql, findings.clone()).await?;
    let client = &server.sql.client;
    let now = &position::describe(client, config).await?;
    publication::check(server, now, false, None);
    tables::patterns(server).await?;
    tables::columns(server, now).await?;
    publication::updates(server).await?;
    // This test needs the key's columns.
    if findings.faults() == 0 {
        match row_filters::check_keys(client, config).await {
            Err(e) if e.kind == ErrorKind::Usage => {
                findings.explain(
                    Fault::PublicationFilter,
                    &e.diagnostic(),
                    "a row filter that keeps each key in one slot",
                );
            }
            checked => checked?,
        }
    }
    Ok(())
}
