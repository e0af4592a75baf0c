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
    // The first 8 hexadecimal digits of a WAL file name are the timeline.
    let sql = "SELECT system_identifier::text, ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::bigint,
                      pg_current_wal_insert_lsn(), current_database()::text FROM pg_control_system()";
    let row = client.query_one(sql, &[]).await;
    let row = row.map_err(|e| {
        sql_error(
            "could not read the server's system identifier and timeline",
            e,
        )
    })?;
    let timeline = u32::try_from(row.get::<_, i64>(1))
        .map_err(|_| Error::bug("the timeline in the current WAL file name is out of range"))?;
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
