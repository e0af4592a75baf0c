//! Reports the events that are recorded in `outbox_tailer.not_streamed`.

use crate::check::finding::{Finding, Severity};
use crate::check::server::InspectedServer;
use crate::error::Result;
use crate::postgres::sql_error;
use crate::state::not_streamed;

/// Returns a note, not a warning: an operator has chosen to leave these events out, or Debezium has published them.
pub(crate) async fn note(server: &InspectedServer<'_>) -> Result<Option<Finding>> {
    let count = not_streamed::count(&server.sql.client, &server.config.postgres.slot).await;
    let count = count.map_err(|e| {
        sql_error(
            "could not count the events in outbox_tailer.not_streamed",
            e,
        )
    })?;
    let mut hint = not_streamed::HINT.to_owned();
    if !count.is_readable {
        hint += &format!(
            ". For an exact count: GRANT SELECT ON outbox_tailer.not_streamed TO {};",
            server.role
        );
    }
    let needed = "nothing, if these events were delivered in another way or are not wanted";
    Ok((count.events > 0).then(|| {
        Finding::new(
            Severity::Note,
            "not_streamed",
            count.to_string(),
            needed,
            hint,
        )
    }))
}
