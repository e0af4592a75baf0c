//! `recover`: publishes exactly the events that were missed because a slot was invalidated, dropped
//! or advanced (see [`crate::recovery`]).

use crate::check::Purpose;
use crate::check::hazards;
use crate::check::postgres::{require_privileges, require_replication};
use crate::config::Config;
use crate::error::Result;
use crate::output::{note, print};
use crate::postgres;
use crate::postgres::catalog::columns::check_columns;
use crate::recovery::{RecoverOptions, RecoveryContext, run_recovery};
use crate::setup::init::{Init, InitOptions};
use crate::state::ownership::{Ownership, OwnershipPhase};
use crate::state::recovery;

/// `--whole-topic` sounds like a full comparison, but rows that a watermark covers are never searched for.
const DELETED_RECORDS: &str = "--whole-topic does not find records that were deleted from a topic after Kafka acknowledged them; run `outbox-tailer verify` to find those";

/// Publishes the missing events from the outbox tables, and lets streaming resume after them.
///
/// Returns a usage error if an operator must decide something first, and a refusal for an
/// unpublishable event. The command can safely be rerun after any error.
pub(crate) async fn recover(config: &Config, args: &RecoverOptions) -> Result<()> {
    let plan = InitOptions {
        wait: args.wait,
        dry_run: args.dry_run,
        ..InitOptions::default()
    };
    let sql = postgres::connect(&config.postgres).await?;
    let mut init = Init {
        config,
        args: &plan,
        sql,
        epoch: 0,
        ownership_column: None,
    };
    if !args.dry_run {
        init.acquire_command_lock().await?;
        recovery::lock(&init.sql.client, config).await?;
    }
    require_replication(config).await?;
    init.refuse_after_handback().await?;
    check_columns(&init.sql.client, &config.tables).await?;
    if args.whole_topic {
        note(DELETED_RECORDS);
    }
    let context = RecoveryContext::read(&init, args).await?;
    let ownership = Ownership::read(&init.sql.client, &config.postgres.slot).await?;
    if let Some(ownership) = &ownership {
        // Pending poller-owned rows must be published before any stream-owned row.
        ownership.allows_stream(&init.sql.client).await?;
    }
    if context.cause.is_none() {
        print(&format!(
            "nothing to recover: replication slot {} can resume streaming from the stored position\n",
            config.postgres.slot
        ))?;
        return Ok(());
    }
    if args.dry_run {
        hazards::warn(hazards::check_stream(config, context.row.as_ref()).await);
    } else {
        require_privileges(config, Purpose::Recover).await?;
    }
    let is_stream_owned =
        ownership.is_some_and(|ownership| ownership.phase == OwnershipPhase::Streaming);
    run_recovery(&mut init, args, &context, None, is_stream_owned).await
}
