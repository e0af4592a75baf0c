//! Checks that the role can open a replication connection, and that it reaches the same server as
//! an SQL connection.

use crate::check::finding::error_text;
use crate::check::login::{is_pooler, pooler};
use crate::check::purpose::Purpose;
use crate::check::server::InspectedServer;
use crate::check::{Finding, grants};
use crate::core::start_check::Slot;
use crate::error::{Error, Result};
use crate::postgres::replication;
use crate::state::facts;

const ROLE_REPLICATION: &str = "role_replication";

impl InspectedServer<'_> {
    /// Opens a replication connection. On failure returns `None`, and adds a finding if the failure
    /// matters for `purpose`.
    pub(crate) async fn replication(
        &self,
        slot: Option<&Slot>,
        purpose: Purpose,
        findings: &mut Vec<Finding>,
    ) -> Result<Option<replication::ReplicationSession>> {
        if let Some(no_sender) = self.free_senders(slot).await? {
            findings.push(no_sender);
            return Ok(None);
        }
        match self.replicate().await {
            Ok(mut session) => {
                findings.extend(timeline_history(&mut session).await);
                return Ok(Some(session));
            }
            Err(finding) if finding.name == ROLE_REPLICATION && !grants::replicates(purpose) => {}
            Err(finding) => findings.push(finding),
        }
        Ok(None)
    }

    /// Opens and verifies a replication connection, which is the only reliable test of whether the
    /// role may have one.
    async fn replicate(&self) -> Result<replication::ReplicationSession, Finding> {
        let unusable = |e: Error| {
            let fix = "allow the role in the server's pg_hba.conf, and connect without a connection pooler";
            Finding::fault(
                "replication_connection",
                error_text(&e),
                "a replication connection",
                fix,
            )
        };
        let connected =
            replication::ReplicationSession::connect(&self.config.postgres, &self.sql.endpoint)
                .await;
        let mut session = match connected {
            Ok(session) => session,
            Err(e) if is_pooler(&e) => return Err(pooler(e.line())),
            Err(e) if self.may_replicate().await.map_err(unusable)? => return Err(unusable(e)),
            Err(e) => {
                // REPLICATION and SUPERUSER are role attributes, so GRANT cannot give them.
                let fix = format!(
                    "ALTER ROLE {} REPLICATION; -- requires a superuser or the managed service's admin role; on RDS and Aurora, GRANT rds_replication to the role instead",
                    self.role
                );
                return Err(Finding::fault(
                    ROLE_REPLICATION,
                    error_text(&e),
                    "a role with REPLICATION",
                    fix,
                ));
            }
        };
        let who = "SELECT pg_backend_pid(), pg_postmaster_start_time()";
        let rows = session
            .query(
                "could not identify the backend of the replication connection",
                who,
            )
            .await
            .map_err(unusable)?;
        let field = |i: usize| rows.first()?.get(i)?.as_deref();
        if field(0) != Some(session.backend_pid.to_string().as_str()) {
            return Err(pooler(
                "two queries on one connection were answered by different backends, which indicates a connection pooler",
            ));
        }
        if field(1) != Some(&self.started) {
            return Err(Finding::fault(
                "different_servers",
                format!(
                    "two connections to {} reached different servers",
                    self.sql.endpoint
                ),
                "an address that always connects to the primary",
                "list the individual hosts in postgres.url; the primary is selected automatically",
            ));
        }
        Ok(session)
    }

    async fn may_replicate(&self) -> Result<bool> {
        let sql = "SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = current_user";
        self.value("the role's attributes", sql, &[]).await
    }
}

/// Warns if the server lacks its timeline history file. Later checks report a server that cannot be identified.
async fn timeline_history(session: &mut replication::ReplicationSession) -> Option<Finding> {
    let server = facts::identify(session, String::new()).await.ok()?;
    Some(Finding::warning(
        "timeline_history",
        facts::missing_history(&server)?,
        "the history file, which shows whether a failover lost published events",
        format!(
            "copy {:08X}.history from the WAL archive or a standby server into pg_wal; a managed service might not allow that",
            server.system.timeline
        ),
    ))
}
