//! `init`: creates the publication, the replication slot and the position row.

use serde_json::json;

use crate::check::{Purpose, hazards, require_privileges, require_replication};
use crate::config::accept::{Acceptable, Accepted};
use crate::config::{Config, TableConfig};
use crate::core::Diagnostic;
use crate::core::quote::{self, Command};
use crate::error::{Error, Result};
use crate::migration::differences;
use crate::output::{divert_lines, note, outln, print, take_diverted_lines, visible};
use crate::postgres::Query as _;
use crate::postgres::catalog::columns::{ambiguous_lists, check_columns, unsuitable_types};
use crate::postgres::catalog::{
    delayed,
    slot::{database, has_decoderbufs_slot},
};
use crate::predecessor::{self, PublishedTable};
use crate::republish::existing_rows::faulty_table;
use crate::setup::errors::fail_with_all;
use crate::setup::locks::lock_out_writers;
use crate::setup::options::{InitOptions, Policy, SetupOutcome};
use crate::setup::{existing_rows, init, kafka, lost_topic, migrations, new_tables, preconditions};
use crate::state::context::{Context, Lock};
use crate::state::rows::ownership::POLLERS_COLUMN;
use crate::state::schema::Shape;
use crate::state::tables::{self, Scope};
use crate::state::takeover::Unfinished;
use crate::worker_role::{WorkerGrants, grant_to_worker, require_worker_role};

/// Creates the missing objects, keeps suitable existing ones, and prints each step.
///
/// Returns a usage error, without changing anything, if an existing object is unsuitable, and a
/// transient error if waiting for locks or old transactions times out.
pub(crate) async fn init(config: &Config, args: &InitOptions) -> Result<()> {
    if args.json {
        divert_lines();
    }
    let run = async |config: &Config| run_steps(config, args).await;
    crate::postgres::setting_up(tables::with_expanded(config, Scope::Matching, run)).await
}

async fn run_steps(config: &Config, args: &InitOptions) -> Result<()> {
    crate::kafka::check_properties(&config.kafka)?;
    config.kafka.sasl_password()?;
    // A database administrator can review the statements without a login to Kafka.
    if !args.dry_run {
        config.kafka.check_login()?;
    }
    let mut suitable = config.clone();
    let mut ctx = Context::open_to_set_up(config, &[], args.dry_run, args.wait).await?;
    let mut left_out = Vec::new();
    if !args.start_over {
        left_out = new_tables::leave_out_unsuitable(ctx.client(), &mut suitable).await?;
    }
    let config = &suitable;
    ctx.config = config;
    ctx.lock(Lock::Setup).await?;
    if let Some(topic) = &args.accept_lost_topic {
        Shape::read(ctx.client()).await?.require_current()?;
        return lost_topic::accept(&mut ctx, topic).await;
    }
    require_replication(config).await?;
    require_worker_role(&ctx, args).await?;
    let check = async || check_before_upgrade(&ctx, args, &left_out).await;
    if Box::pin(migrations::upgrade(&ctx, &args.also_upgrade, check))
        .await?
        .is_break()
    {
        return print_json(&ctx, args, &SetupOutcome::default(), None).await;
    }
    if awaits_takeover(&ctx, args).await? {
        outln!(
            "nothing to do: worker.wait_for_takeover leaves the stream to a takeover; if no poller delivers this outbox, remove that setting"
        );
        return print_json(&ctx, args, &SetupOutcome::default(), None).await;
    }
    preconditions::refuse_after_handback(&ctx).await?;
    if args.sample {
        migrations::create_sample(&ctx).await?;
    }
    if ctx.is_fresh().await? || (args.start_over && !args.dry_run) {
        // In the wrong database, no privilege would help.
        check_columns(ctx.client(), &config.tables).await?;
        require_privileges(config, Purpose::Init).await?;
    }
    let plan = init::plan(&ctx, args).await?;
    // An `init` that has nothing to do also works with the worker's role.
    if !plan.changes.is_empty() && !args.dry_run {
        require_privileges(config, Purpose::Init).await?;
    }
    let takeover = review_takeover(&ctx, args).await?;
    if !args.dry_run {
        takeover.iter().for_each(|line| outln!("{line}"));
    }
    let epoch = init::prepare(&ctx, args, &plan).await?;
    let row = ctx.row().await?.filter(|_| !args.start_over);
    let is_due = |table: &TableConfig| {
        let is_new = row
            .as_ref()
            .is_none_or(|row| row.descriptor.table(&table.name()).is_none());
        (is_new && args.policy(table) == Policy::Publish).then(|| "true".to_owned())
    };
    hazards::warn(hazards::check(config, is_due).await);
    // A running worker needs its privileges on a table as soon as that is added.
    let grants = grant_to_worker(&ctx, args).await?;
    let mut outcome = init::complete(&mut ctx, args, plan, epoch).await?;
    outcome.left_out.append(&mut left_out);
    if args.accept_kafka {
        kafka::accept(&ctx).await?;
    }
    // A pattern whose tables were left out does select some.
    if outcome.left_out.is_empty() {
        for pattern in tables::unmatched(config) {
            outln!("note: {} yet", tables::describe_unmatched(&pattern));
        }
    }
    if !args.dry_run {
        kafka::report_missing_topics(&ctx).await?;
    }
    let signs = delayed::Signs::read(ctx.client(), config).await?;
    let (mut notes, mut warnings) = (Vec::from_iter(signs.notes()), signs.warnings);
    warnings.extend(unsuitable_types(ctx.client(), &config.tables).await?);
    for warning in warnings {
        note(&visible(&format!("warning: {warning}")));
    }
    notes.extend(ambiguous_lists(ctx.client(), &config.tables).await?);
    for line in notes {
        note(&visible(&format!("note: {line}")));
    }
    if args.dry_run {
        // Standard output is an SQL script, in which excerpts of records have no place.
        takeover.iter().for_each(|line| note(line));
    }
    print_json(&ctx, args, &outcome, grants).await?;
    fail_with_all(outcome.left_out)
}

/// Fails wherever the later steps would refuse an existing stream, so that its worker keeps running.
async fn check_before_upgrade(
    ctx: &Context<'_>,
    args: &InitOptions,
    left_out: &[Error],
) -> Result<()> {
    let changes = init::plan(ctx, args).await?.changes;
    if let Some(e) = left_out.iter().chain(changes.left_out()).next() {
        return Err(Error::usage(e.diagnostic()));
    }
    if args.dry_run {
        return Ok(());
    }
    if (changes.removes_any() || args.accept_kafka) && ctx.active_pid().await?.is_some() {
        let slot = ctx.slot_name();
        return Err(Error::usage(format!(
            "cannot remove a table or a prefix, or apply --accept-kafka, while replication slot {slot} is in use"
        ))
        .with_hint("upgrade without that change first, or let the worker catch up and stop it"));
    }
    if !changes.is_empty() {
        require_privileges(ctx.config, Purpose::Init).await?;
        // Adding a table waits for its open writers.
        lock_out_writers(ctx.client(), changes.added(), ctx.wait).await?;
        ctx.client()
            .script("unlock the outbox table", "ROLLBACK")
            .await?;
    }
    kafka::prepare_witness(ctx, args.start_over).await.map(drop)
}

/// Returns whether a poller still delivers, so that the `init` of a deployment must create no stream.
async fn awaits_takeover(ctx: &Context<'_>, args: &InitOptions) -> Result<bool> {
    // That option is the takeover from a poller that deletes its rows.
    if !ctx.config.worker.wait_for_takeover || args.publish_existing {
        return Ok(false);
    }
    let stage = Unfinished::read(ctx.client(), ctx.slot_name()).await?;
    Ok(matches!(
        stage,
        Some(Unfinished::NotBegun | Unfinished::Cutover)
    ))
}

/// Prints the result if `--json` asks for it.
async fn print_json(
    ctx: &Context<'_>,
    args: &InitOptions,
    outcome: &SetupOutcome,
    grants: Option<WorkerGrants>,
) -> Result<()> {
    if args.json {
        let left_out = outcome
            .left_out
            .iter()
            .map(|e| json!({ "table": faulty_table(e), "reason": e.line() }));
        let report = json!({
            "dry_run": args.dry_run,
            "database": database(ctx.client()).await?,
            "slot": ctx.slot_name(),
            "publication": ctx.publication(),
            "position": ctx.row().await?.map(|row| row.confirmed.to_string()),
            "created": outcome.created,
            "added_tables": outcome.added,
            "removed_tables": outcome.removed,
            "left_out_tables": Vec::from_iter(left_out),
            "existing_rows": outcome.existing_rows,
            "worker_role": grants,
            "messages": take_diverted_lines(),
        });
        print(&format!("{report}\n"))?;
    }
    Ok(())
}

/// Describes the signs that something else has been publishing the outbox, before a slot's first setup.
/// Fails if consumers would notice the takeover.
async fn review_takeover(ctx: &Context<'_>, args: &InitOptions) -> Result<Vec<String>> {
    let (has_row, has_slot) = (ctx.row().await?.is_some(), ctx.slot().await?.is_some());
    if args.start_over || (has_row && has_slot) {
        return Ok(Vec::new());
    }
    let is_first = !has_row && (!has_slot || args.adopt_slot.is_some());
    let accepted = &match is_first {
        true => args.accepted.clone(),
        false => Accepted::ALL,
    };
    let is_delivered = if args.from_now { "true" } else { "NULL" };
    // A connector whose slot cannot be adopted keeps publishing until after `init --from-now`.
    let has_debezium = has_decoderbufs_slot(ctx.client()).await?;
    let published = |table| {
        let mut published = PublishedTable::new(table, is_delivered);
        published.has_unknown_marks = true;
        published.has_slot = has_debezium || args.adopt_slot.is_some();
        published
    };
    let tables = ctx.config.tables.iter().map(published).collect();
    let leftovers = args.publish_existing.then(|| args.is_wanted());
    let review = predecessor::review(ctx, tables, leftovers.as_deref(), accepted).await?;
    let mut found = [review.report.differences.clone(), review.stuck_rows()].concat();
    let mut report = review.report;
    let polled = existing_rows::with_pollers_column(ctx, &ctx.config.tables).await?;
    let twice = (!polled.is_empty() && args.adopt_slot.is_none()).then(|| {
        format!(
            "if pollers mark rows in column {POLLERS_COLUMN} of {}, every event will be published twice",
            quote::text(&tables::list(&polled))
        )
    });
    let cutover = "run `outbox-tailer cutover` instead";
    if let Some(twice) = twice.as_ref().filter(|_| report.has_marked_rows) {
        let hint = format!("to take over from pollers, {cutover}");
        let twice = Diagnostic::new(twice.as_str()).with_hint(hint);
        found.insert(0, Acceptable::SecondPublisher.of(twice));
    }
    differences::refuse(&found, accepted)
        .inspect_err(|_| report.lines.iter().for_each(|line| note(line)))?;
    if let Some(twice) = twice {
        let drop = Command::tailer("drop").option("--give-up-undelivered", ctx.slot_name());
        let instead = match args.dry_run {
            true => cutover.to_owned(),
            false => format!(
                "start no worker, run `{drop}`, after which only the pollers publish the slot's events, and then `outbox-tailer cutover`"
            ),
        };
        let warning = format!("warning: {twice}; to take over from them, {instead}");
        report.lines.insert(0, warning);
    }
    Ok(report.lines)
}
