//! `init`: creates the publication, the replication slot and the position row.

use crate::config::Config;
use crate::error::Result;
use crate::inspect;
use crate::inspect::Purpose;
use crate::setup::init::{Init, InitOptions};
use crate::{kafka, postgres};

/// Creates the missing objects, keeps suitable existing ones, and prints each step.
///
/// Returns a usage error, without changing anything, if an existing object is unsuitable, and a
/// transient error if waiting for locks or old transactions times out.
pub(crate) async fn init(config: &Config, args: &InitOptions) -> Result<()> {
    postgres::setting_up(Box::pin(run_steps(config, args))).await
}

async fn run_steps(config: &Config, args: &InitOptions) -> Result<()> {
    kafka::check_properties(&config.kafka)?;
    let sql = postgres::connect(&config.postgres).await?;
    let mut init = Init {
        config,
        args,
        sql,
        epoch: 0,
        ownership_column: None,
    };
    if !args.dry_run {
        init.acquire_command_lock().await?;
    }
    if let Some(topic) = &args.accept_lost_topic {
        return init.accept_lost_topic(topic).await;
    }
    inspect::postgres::require_replication(config).await?;
    init.refuse_after_handback().await?;
    if args.sample {
        init.migrate_sample().await?;
    }
    if init.is_fresh().await? {
        inspect::postgres::require_privileges(config, Purpose::Init).await?;
    }
    init.validate_verification().await?;
    init.set_up().await?;
    init.set_up_verification().await?;
    if args.accept_kafka {
        init.accept_kafka().await?;
    }
    init.report_missing_topics().await
}
