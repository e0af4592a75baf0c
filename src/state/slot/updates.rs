//! Decides whether the readers of a slot apply [updates](crate::core::updates) to its rows.

use crate::config::Config;
use crate::core::updates::HeldRows;
use crate::core::{Diagnostic, Step, quote::Command};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::updates::{obstacle, unsuitable_table};
use crate::state::audit::SlotOrigin;
use crate::state::schema;

/// Returns whether the user wants them. A Debezium connector's consumers are used to the inserted
/// values, so its slot keeps those by default.
pub(crate) async fn are_wanted(client: &impl Query, config: &Config) -> Result<bool> {
    if let Some(are_wanted) = config.postgres.updates {
        return Ok(are_wanted);
    }
    if !schema::exists(client).await? {
        return Ok(true);
    }
    let origin = SlotOrigin::of(client, &config.postgres.slot).await?;
    Ok(!matches!(origin, SlotOrigin::Debezium(_)))
}

/// Returns the holder of the rows of these tables, or `None` if updates are not applied.
///
/// That does not depend on today's publication, because the WAL is decoded with that of its time.
pub(crate) async fn held_rows(
    client: &impl Query,
    config: &Config,
    tables: impl IntoIterator<Item = u32>,
) -> Result<Option<HeldRows>> {
    let (limit, row_bytes_max) = (
        config.worker.update_buffer_bytes,
        config.worker.row_bytes_max,
    );
    let applies = !config.postgres.row_filter && are_wanted(client, config).await?;
    Ok(applies.then(|| HeldRows::new(tables, limit, row_bytes_max.unwrap_or(usize::MAX))))
}

/// Says why a row can be published without its transaction's updates, and how to change that.
/// Returns `None` if it cannot, or if `init` has yet to create a publication with updates.
pub(crate) async fn why_off(
    client: &impl Query,
    config: &Config,
    now: &Descriptor,
) -> Result<Option<Diagnostic>> {
    let init = |lead| Step::with(lead, Command::tailer("init"));
    if !are_wanted(client, config).await? {
        let why = match config.postgres.updates {
            Some(_) => "postgres.updates is false",
            None => "the replication slot was adopted from Debezium, which ignores updates too",
        };
        let fix = init("set postgres.updates = true, restart the workers, and run");
        return Ok(Some(Diagnostic::new(why).with_step(fix)));
    }
    let has_updates = now.publication.as_ref().map(|it| it.update);
    // Other tables keep `init` from turning updates on, but not the worker from applying them.
    let obstacle = match has_updates == Some(true) && !config.postgres.row_filter {
        true => unsuitable_table(client, config).await?,
        false => obstacle(client, config).await?,
    };
    if obstacle.is_some() {
        return Ok(obstacle);
    }
    let lacks_updates = has_updates == Some(false);
    Ok(lacks_updates.then(|| {
        let name = &config.postgres.publication;
        Diagnostic::new(format!("publication {name} does not include updates")).with_step(init(
            "if it publishes only inserts, and no other slot uses it, connect as its owner and run",
        ))
    }))
}
