//! `init`: creates the publication, the replication slot and the position row.

use serde_json::json;

use crate::check;
use crate::check::worker_role::{self, WorkerGrants};
use crate::check::{Purpose, hazards};
use crate::config::{Config, TableConfig};
use crate::error::Result;
use crate::kafka;
use crate::outbox::existing_rows::faulty_table;
use crate::output::{divert_lines, note, outln, print, take_diverted_lines, visible};
use crate::postgres;
use crate::postgres::catalog::slot::database;
use crate::setup::existing_rows::{Policy, fail_with_all};
use crate::setup::init::{Init, InitOptions, SetupOutcome};
use crate::setup::unsuitable;
use crate::state::tables::{self, Scope};

/// Creates the missing objects, keeps suitable existing ones, and prints each step.
///
/// Returns a usage error, without changing anything, if an existing object is unsuitable, and a
/// transient error if waiting for locks or old transactions times out.
pub(crate) async fn init(config: &Config, args: &InitOptions) -> Result<()> {
    if args.json {
        divert_lines();
    }
    let run = async |config: &Config| run_steps(config, args).await;
    postgres::setting_up(tables::with_expanded(config, Scope::Matching, run)).await
}

async fn run_steps(config: &Config, args: &InitOptions) -> Result<()> {
    kafka::check_properties(&config.kafka)?;
    let sql = postgres::connect(&config.postgres).await?;
    let (config, mut left_out) = if args.start_over {
        (config.clone(), Vec::new())
    } else {
        unsuitable::leave_out(&sql.client, config).await?
    };
    let config = &config;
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
    check::postgres::require_replication(config).await?;
    worker_role::require(&init).await?;
    init.refuse_after_handback().await?;
    if args.sample {
        init.migrate_sample().await?;
    }
    if init.is_fresh().await? || (args.start_over && !args.dry_run) {
        check::postgres::require_privileges(config, Purpose::Init).await?;
    }
    init.validate_verification().await?;
    let found = init.prepare().await?;
    // An `init` that has nothing to do also works with the worker's role.
    if found.changes_sources() && !args.dry_run {
        check::postgres::require_privileges(config, Purpose::Init).await?;
    }
    let row = init.row().await?.filter(|_| !args.start_over);
    let is_due = |table: &TableConfig| {
        let is_new = row
            .as_ref()
            .is_none_or(|row| row.descriptor.table(&table.name()).is_none());
        (is_new && args.policy(table) == Policy::Publish).then(|| "true".to_owned())
    };
    hazards::warn(hazards::check(config, is_due).await);
    // A running worker needs its privileges on a table as soon as that is added.
    let grants = worker_role::grant(&init).await?;
    let mut outcome = init.complete(found).await?;
    outcome.left_out.append(&mut left_out);
    init.set_up_verification().await?;
    if args.accept_kafka {
        init.accept_kafka().await?;
    }
    // A pattern whose tables were left out does select some.
    for pattern in tables::unmatched(config)
        .into_iter()
        .filter(|_| outcome.left_out.is_empty())
    {
        outln!("note: {} yet", tables::describe_unmatched(&pattern));
    }
    init.report_missing_topics().await?;
    for warning in crate::postgres::catalog::delayed::warnings(&init.sql.client, config).await? {
        note(&visible(&format!("warning: {warning}")));
    }
    if args.json {
        print_json(&init, &outcome, grants).await?;
    }
    fail_with_all(outcome.left_out)
}

async fn print_json(
    init: &Init<'_>,
    outcome: &SetupOutcome,
    grants: Option<WorkerGrants>,
) -> Result<()> {
    let left_out = outcome.left_out.iter();
    let left_out =
        left_out.map(|error| json!({ "table": faulty_table(error), "reason": error.line() }));
    let report = json!({
        "dry_run": init.args.dry_run,
        "database": database(&init.sql.client).await?,
        "slot": init.slot_name(),
        "publication": init.publication(),
        "position": init.row().await?.map(|row| row.confirmed.to_string()),
        "created": outcome.created,
        "added_tables": outcome.added,
        "removed_tables": outcome.removed,
        "left_out_tables": Vec::from_iter(left_out),
        "existing_rows": {
            "published": outcome.published,
            "expired_events": outcome.expired,
            "quarantined": outcome.quarantined,
            "not_streamed": outcome.not_streamed,
        },
        "worker_role": grants,
        "messages": take_diverted_lines(),
    });
    print(&format!("{report}\n")).map(drop)
}
