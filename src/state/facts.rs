//! Identifies the server for the start check ([`crate::core::start_check`]).

use tokio_postgres::Client;

use crate::config::PostgresConfig;
use crate::core::start_check::{Server, System};
use crate::error::{Error, Result};
use crate::postgres::replication::ReplicationSession;
use crate::postgres::{SqlSession, sql_error};

/// Opens a replication session to the same server as `sql`, and identifies that server.
pub(crate) async fn connect(
    settings: &PostgresConfig,
    sql: &SqlSession,
    database: String,
) -> Result<(ReplicationSession, Server)> {
    let mut replication = ReplicationSession::connect(settings, &sql.endpoint).await?;
    let server = identify(&mut replication, database).await?;
    Ok((replication, server))
}

pub(crate) async fn identify(
    replication: &mut ReplicationSession,
    database: String,
) -> Result<Server> {
    let system = replication.identify_system().await?;
    let history = replication.timeline_history(system.timeline).await?;
    Ok(Server {
        database,
        system,
        history,
    })
}

/// Identifies the server without a replication session, and therefore without its timeline history.
pub(crate) async fn identify_by_sql(client: &Client) -> Result<Server> {
    // Some services lack `pg_walfile_name`. After a promotion, the control file has the new timeline in its minimum recovery
    // point until the first checkpoint has it (`CreateEndOfRecoveryRecord` in xlog.c), so that is read first.
    let sql = "SELECT system_identifier::text,
                      greatest((pg_control_recovery()).min_recovery_end_timeline, (pg_control_checkpoint()).timeline_id)::bigint,
                      pg_current_wal_insert_lsn(), current_database()::text FROM pg_control_system()";
    let row = client.query_one(sql, &[]).await;
    let row = row.map_err(|e| {
        sql_error(
            "could not read the server's system identifier and timeline",
            e,
        )
    })?;
    let timeline = u32::try_from(row.get::<_, i64>(1))
        .map_err(|_| Error::bug("the timeline in the control file is out of range"))?;
    let system = System {
        identifier: row.get(0),
        timeline,
        wal_end: row.get(2),
    };
    Ok(Server {
        database: row.get(3),
        system,
        history: Vec::new(),
    })
}

/// Returns a message if the server has no history file for its timeline.
pub(crate) fn missing_history(server: &Server) -> Option<String> {
    let timeline = server.system.timeline;
    (timeline > 1 && server.history.is_empty()).then(|| {
        format!(
            "the server has no history file for its timeline {timeline}, so it is unknown where it branched off earlier timelines; if the file is missing after a failover too, the worker halts"
        )
    })
}
