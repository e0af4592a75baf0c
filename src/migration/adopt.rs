//! The `adopt` command takes over an outbox from a Debezium connector without losing events.
//!
//! 1. It creates the worker's publication while Debezium keeps streaming with its own.
//! 2. It waits until all older transactions have ended, because the server would decode them
//!    without the new publication. The end of the WAL at that moment is the barrier LSN. It then
//!    waits until Debezium's slot is confirmed past the barrier, which proves that Debezium has
//!    published everything before it. A snapshot does not advance the slot.
//! 3. The operator stops Debezium, and the worker takes over the slot at its `confirmed_flush_lsn`.
//!    Events that Debezium published but did not confirm are published again with the same ids.
//!
//! Nothing changes for Debezium before the last step, and every step can be rerun.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::check::{require_replication, with_real_owner};
use crate::config::accept::{Acceptable, Accepted};
use crate::config::{self, Config, Overrides, reject_if, reject_with_hint};
use crate::core::quote::{Command, literal};
use crate::core::start_check::{Slot, WORKER_NAME};
use crate::core::{Diagnostic, Lsn, Step};
use crate::debezium::differences::{self, RecordDifference};
use crate::debezium::plan::AdoptionPlan;
use crate::debezium::{compare::compare, connector};
use crate::error::{Error, ErrorKind, Result};
use crate::output::{note, outln, print, print_verbatim, visible};
use crate::postgres::Query;
use crate::postgres::catalog::columns::{check_columns, unsuitable_types};
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff, check_table_kinds};
use crate::postgres::catalog::slot::database;
use crate::setup::open_transactions::{open_transactions, xid_after_open_transactions};
use crate::setup::{emitters, kafka, position, preconditions, publication, updates};
use crate::setup::{init, migrations, options::InitOptions};
use crate::signals::interruptible;
use crate::state::audit::{self, AdoptDetail};
use crate::state::context::{Context, Lock};
use crate::state::slot::diagnosis::StartProblem;
use crate::state::slot::updates::Intent;
use crate::state::tables::{self, Scope};
use crate::worker_role::{grant_to_worker, require_worker_role};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args, Default)]
pub struct AdoptArgs {
    /// Debezium connector configuration: Kafka Connect JSON or properties, a Strimzi
    /// KafkaConnector, or Debezium Server's application.properties
    #[arg(value_name = "CONNECTOR_FILE")]
    pub connector: PathBuf,
    /// Kafka Connect worker configuration, whose converters apply if the connector sets none
    #[arg(long, value_name = "FILE")]
    pub worker: Option<PathBuf>,
    /// Write the translated configuration to this file, even with --dry-run; the file must not exist
    #[arg(long, value_name = "FILE")]
    pub write: Option<PathBuf>,
    #[command(flatten)]
    pub accepted: Accepted,
    /// Grant this role the privileges that the worker needs [default: postgres.worker_role]
    #[arg(long, value_name = "ROLE")]
    pub worker_role: Option<String>,
    /// Print the planned steps without changing PostgreSQL or Kafka
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for Debezium to confirm its position to the slot, and again for the
    /// connector to be stopped
    #[arg(long, default_value_t = 600, value_name = "SECONDS")]
    pub wait: u64,
}

/// Prints how a connector's settings translate. With a configuration file, it also takes over the
/// connector's slot.
///
/// A configuration error is returned before anything changes. A transient error means that Debezium
/// did not reach the barrier LSN, or was not stopped, in time.
pub(crate) async fn adopt(path: Option<&Path>, flags: &Overrides, args: &AdoptArgs) -> Result<()> {
    reject_with_hint(
        path.is_some() && args.write.is_some(),
        "--write cannot be combined with --config",
        "use --write to generate a configuration file, or --config to take over with an existing one",
    )?;
    reject_with_hint(
        path.is_none() && args.worker_role.is_some(),
        "--worker-role requires --config",
        "add it when you take over with the generated configuration",
    )?;
    let config = path
        .map(|_| config::load(path, config::environment(), flags))
        .transpose()?;
    let ours = config.as_ref().map(|config| &config.postgres);
    let (plan, database) = connector::read(
        &args.connector,
        args.worker.as_deref(),
        flags.brokers.as_deref(),
        ours,
    )
    .await?;
    say(&plan.lines.join("\n"))?;
    let Some(config) = config else {
        match async { database?.differences(&plan).await }.await {
            Ok(noticed) => print_differences(&noticed),
            Err(e) => say(&format!(
                "  column types were not checked, because the connector's database could not be queried ({}); to check them, run this command again with the generated configuration and --dry-run",
                visible(&e.line())
            )),
        }?;
        if args.dry_run {
            note("warning: compared no records, because that requires --config");
        }
        say("")?;
        return output_configuration(&plan, args.write.as_deref());
    };
    say("")?;
    let with_rerun_hint = |e: Error| match e.kind {
        // Completed steps are kept.
        ErrorKind::Transient => {
            Error::transient(e.diagnostic()).with_hint("run this command again to resume")
        }
        _ => e,
    };
    interruptible(async {
        match take_over(&config, args, &plan).await {
            Err(e) => Err(with_rerun_hint(with_real_owner(&config, e).await)),
            done => done,
        }
    })
    .await
}

/// Prints text and a line break. Unlike `outln!`, this fails if the output cannot be written.
fn say(text: &str) -> Result<()> {
    print(&format!("{text}\n")).map(drop)
}

/// Prints one line, marked with `!`, for each difference that consumers would notice.
fn print_differences(noticed: &[RecordDifference]) -> Result<()> {
    noticed
        .iter()
        .try_for_each(|(place, what)| say(&visible(&format!("! {place}: {what}"))))
}

fn output_configuration(plan: &AdoptionPlan, to: Option<&Path>) -> Result<()> {
    let name = "the generated configuration".into();
    if let Err(e) = config::parse(
        Some(&plan.file),
        name,
        std::iter::empty(),
        &Default::default(),
    ) {
        note(&format!(
            "warning: edit the generated configuration, which does not load yet: {}",
            e.line()
        ));
    }
    let Some(path) = to else {
        return print_verbatim(&plan.file).map(drop);
    };
    let name = path.to_string_lossy();
    config::draft::write_new(path, &plan.file)?;
    let next = match second_slot_advice(plan) {
        Some(advice) => format!("Note that {advice}"),
        None => format!(
            "To compare the records that it produces with those in Kafka, without changing anything, run: {}",
            Command::new("outbox-tailer")
                .option("--config", &name)
                .flag("adopt CONNECTOR_FILE --dry-run")
        ),
    };
    say(&format!("wrote {}; review it. {next}", visible(&name)))
}

/// Returns instructions for creating a second slot if Debezium's slot uses an output plugin other
/// than pgoutput.
fn second_slot_advice(plan: &AdoptionPlan) -> Option<Diagnostic> {
    let plugin = plan.other_plugin.as_ref()?;
    let problem = format!(
        "replication slot {} uses output plugin {}, which only Debezium can read, so it cannot be taken over",
        visible(&plan.slot),
        visible(plugin)
    );
    let drop_slot = format!("SELECT pg_drop_replication_slot({});", literal(&plan.slot));
    let drop_slot = Step::with(
        "once the worker delivers and you will not return to Debezium, run",
        Command::sql(&drop_slot),
    );
    Some(Diagnostic::new(problem)
        .with_step(Step::run(Command::tailer("init --from-now")).followed_by(" to create a second slot"))
        .with_hint("wait until the confirmed_flush_lsn of Debezium's slot has passed the position that it prints")
        .with_hint("then stop the connector permanently and start the worker")
        .with_step(drop_slot.followed_by(", because the unused slot retains WAL and can fill the disk")))
}

async fn take_over(config: &Config, args: &AdoptArgs, plan: &AdoptionPlan) -> Result<()> {
    check_configuration(config, plan)?;
    let config = &tables::expand_connecting(config, Scope::Streamed).await?;
    let (unsure, sure) = plan
        .differences
        .iter()
        .partition(|name| plan.unconfirmed.contains(name));
    // A dry run defers this error, so that it still compares records.
    let settings_verdict =
        check_differences(args, sure, &differences::in_configuration(config, plan));
    if settings_verdict.is_err() && !args.dry_run {
        return settings_verdict;
    }
    let options = InitOptions {
        worker_role: args.worker_role.clone(),
        ..InitOptions::default()
    };
    let ctx = &mut Context::open_to_set_up(config, &[Lock::Setup], args.dry_run, args.wait).await?;
    let name = ctx.slot_name();
    require_worker_role(ctx, &options).await?;
    preconditions::refuse_other_stream(ctx).await?;
    preconditions::refuse_unsafe_server(ctx).await?;
    let slot = connector_slot(ctx).await?;
    if migrations::upgrade_for_takeover(ctx).await?.is_break() {
        return Ok(());
    }
    if ctx.row().await?.is_some() {
        check_no_other_client(ctx).await?;
        grant_to_worker(ctx, &options).await?;
        return say(&format!(
            "replication slot {name} is already adopted; start the worker with `outbox-tailer run`"
        ));
    }
    if slot.confirmed.is_none() {
        return Err(
            Error::transient(format!("replication slot {name} is still being created"))
                .with_hint("wait for that, and for any snapshot that Debezium takes afterwards"),
        );
    }
    let now = check_preconditions(ctx, plan).await?;
    let mut noticed = Vec::new();
    for table in &config.tables {
        let oid = now.table(&table.name()).map_or(0, |table| table.oid);
        noticed.extend(
            differences::in_database(ctx.client(), table, oid, plan, config.postgres.row_filter)
                .await?,
        );
    }
    let compared = compare(config, ctx.client(), plan).await;
    noticed.extend(compared.differences.clone());
    say(&compared.to_string())?;
    // Records that match settle the differences that the connector's file could not rule out.
    let all_equal = compared.records > 0 && compared.differ == 0;
    check_differences(args, if all_equal { Vec::new() } else { unsure }, &noticed)?;
    settings_verdict?;

    updates::require(ctx, Intent::AdoptConnector).await?;
    kafka::validate_new_topics(ctx).await?;
    let epoch = init::create_topics_and_schema(ctx, &options).await?;
    grant_to_worker(ctx, &options).await?;
    publication::create(ctx, Intent::AdoptConnector).await?;
    if args.dry_run {
        outln!(
            "-- wait until Debezium has confirmed all WAL written up to this point, then until it is stopped"
        );
        position::adopt(ctx, &slot, epoch).await?;
        // The statements have scrolled the comparison away.
        print_differences(&compared.differences)?;
        return say(&compared.to_string());
    }
    wait_until_delivered(ctx, barrier_lsn(ctx, plan).await?).await?;
    say(&format!(
        "stop the Debezium connector {} now, and do not start it again",
        visible(&plan.connector)
    ))?;
    let mut pause = pacer(ctx);
    while let Some(holder) = holder(ctx, &connector_slot(ctx).await?).await? {
        pause(format!(
            "waiting for replication slot {name} to be released by {holder}"
        ))
        .await?;
    }
    let slot = connector_slot(ctx).await?;
    position::adopt(ctx, &slot, epoch).await?;
    check_no_other_client(ctx).await?;
    // On a quiet outbox, the first records might have arrived only during the wait.
    let last = compare(config, ctx.client(), plan).await;
    let compared = if last.records > 0 { last } else { compared };
    print_differences(&compared.differences)?;
    say(&format!(
        "start the worker with `outbox-tailer run`\n{compared}"
    ))
}

fn check_configuration(config: &Config, plan: &AdoptionPlan) -> Result<()> {
    if let Some(advice) = second_slot_advice(plan) {
        return Err(Error::usage(advice));
    }
    let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
    reject_with_hint(
        *slot != plan.slot,
        format!(
            "postgres.slot is {slot}, but the connector uses replication slot {}",
            plan.slot
        ),
        "set postgres.slot to the connector's slot",
    )?;
    if *publication == plan.publication {
        return Err(Error::usage(format!(
            "postgres.publication is {publication}, which is Debezium's publication"
        ))
        .because("it must stay unchanged so that you can switch back to Debezium")
        .with_hint("choose another name"));
    }
    Ok(())
}

/// Prints `noticed`, and fails if there are differences that the user has not accepted.
/// The differences in `already_printed` count too.
fn check_differences(
    args: &AdoptArgs,
    already_printed: Vec<&String>,
    noticed: &[RecordDifference],
) -> Result<()> {
    print_differences(noticed)?;
    let places = already_printed
        .into_iter()
        .chain(noticed.iter().map(|(place, _)| place));
    let places = Vec::from_iter(places.cloned());
    reject_with_hint(
        !places.is_empty() && !args.accepted.includes(Acceptable::Records),
        format!(
            "records might differ from Debezium's because of {}",
            visible(&places.join(", "))
        ),
        "review the lines marked with !, or add --accept records to take over anyway",
    )
}

/// Reads Debezium's replication slot, and fails if it cannot be taken over.
async fn connector_slot(ctx: &Context<'_>) -> Result<Slot> {
    let name = ctx.slot_name();
    let slot = ctx.slot().await?.ok_or_else(|| {
        Error::usage(format!(
            "replication slot {name} does not exist on {}",
            ctx.sql.endpoint
        ))
        .with_hint("check that postgres.url names the server that the connector reads from")
    })?;
    if let Some(what) = slot.kind_mismatch(name, &database(ctx.client()).await?) {
        return Err(Error::usage(format!("{what}, so it cannot be taken over")));
    }
    slot.lost(name)
        .map_or(Ok(slot), |lost| Err(StartProblem::from(lost).error()))
}

/// Checks that the connector publishes the configured tables, and returns their definition.
async fn check_preconditions(ctx: &Context<'_>, plan: &AdoptionPlan) -> Result<Descriptor> {
    let client = ctx.client();
    require_replication(ctx.config).await?;
    let ours = database(client).await?;
    let theirs = plan.database.as_ref().unwrap_or(&ours);
    reject_if(
        *theirs != ours,
        format!(
            "postgres.url names database {ours}, but the connector reads database {}",
            visible(theirs)
        ),
    )?;
    check_columns(client, &ctx.config.tables).await?;
    for warning in unsuitable_types(client, &ctx.config.tables).await? {
        note(&format!("warning: {warning}"));
    }
    let now = ctx.describe().await?;
    check_table_kinds(&now)?;
    emitters::refuse_new_prefix(client, ctx.config, None).await?;
    // Debezium has not published a table that its publication lacks, so the file might describe
    // a different connector.
    if let Some((table, _)) = publication::missing(client, &plan.publication, &now).await? {
        let publication = visible(&plan.publication);
        return Err(Error::usage(format!(
            "table {table} is not in the connector's publication {publication}"
        ))
        .with_hint("check that this is the connector that publishes the table's events"));
    }
    Ok(now)
}

/// Returns a function that paces a polling loop. It prints the reason for waiting once, sleeps until the
/// next poll, and fails after `--wait`.
fn pacer(ctx: &Context<'_>) -> impl AsyncFnMut(String) -> Result<()> + use<> {
    let (waiter, mut polls) = (ctx.waiter(), 0_u64);
    async move |what| {
        if waiter.has_timed_out() {
            return Err(Error::transient(format!(
                "timed out {what}; nothing has changed for Debezium"
            )));
        }
        polls += 1;
        // Most waits are short, so the first poll prints nothing.
        if polls == 2 {
            say(&what)?;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Returns the barrier LSN, before which every transaction older than the worker's publication
/// has ended.
///
/// The barrier of an earlier run is reused if neither publication has changed, because Debezium
/// might be stopped by now.
async fn barrier_lsn(ctx: &Context<'_>, plan: &AdoptionPlan) -> Result<Lsn> {
    let client = ctx.client();
    let last = audit::newest::<AdoptDetail>(client, &plan.slot).await?;
    let now = ctx.describe().await?;
    let theirs = publication::record(client, &plan.publication).await?;
    if let Some(last) = last
        && let Ok(barrier) = last.fence.parse()
        && let Some(accepted) = last.accepted
        && !matches!(
            accepted.difference(&now, ctx.publication()),
            DescriptorDiff::Changed(_)
        )
        && last.publication.as_ref() == Some(&theirs)
    {
        return Ok(barrier);
    }
    let barrier = wait_for_older_transactions(ctx).await?;
    // Committing the audit row also flushes the WAL up to the barrier.
    let detail = AdoptDetail {
        fence: barrier.to_string(),
        accepted: Some(now),
        publication: Some(theirs),
    };
    audit::record(client, &plan.slot, &detail).await?;
    Ok(barrier)
}

/// Waits until all transactions that are open now have ended, and returns the end of the WAL.
async fn wait_for_older_transactions(ctx: &Context<'_>) -> Result<Lsn> {
    let (client, what) = (ctx.client(), "check for open transactions");
    let next = xid_after_open_transactions(client).await?;
    let began = Instant::now();
    let mut pause = pacer(ctx);
    loop {
        let sql = "SELECT pg_snapshot_xmin(pg_current_snapshot()) >= $1::text::xid8, pg_current_wal_insert_lsn()";
        if let (true, end) = client.one(what, sql, &[&next]).await? {
            return Ok(end);
        }
        let open = open_transactions(client, began.elapsed()).await?;
        let open = Vec::from_iter(open.into_iter().map(|open| open.description)).join(", ");
        pause(format!(
            "waiting for transactions that are older than publication {}: {open}",
            ctx.publication()
        ))
        .await?;
    }
}

/// Waits until Debezium has confirmed the slot past `barrier`. A slot without pending changes
/// would prove nothing, because the slot does not cover rows that a snapshot has yet to
/// publish.
async fn wait_until_delivered(ctx: &Context<'_>, barrier: Lsn) -> Result<()> {
    // A recreated slot is confirmed up to its creation LSN while Debezium is still taking a new
    // snapshot, so it must also have decoded a transaction.
    let has_streamed = "SELECT coalesce(sum(total_txns), 0) > 0 FROM pg_stat_replication_slots WHERE slot_name = $1";
    let name = ctx.slot_name();
    let mut pause = pacer(ctx);
    loop {
        let slot = connector_slot(ctx).await?;
        if slot.confirmed >= Some(barrier)
            && ctx
                .client()
                .one("read pg_stat_replication_slots", has_streamed, &[&name])
                .await?
        {
            return Ok(());
        }
        let why = if slot.active_pid.is_some() {
            "Debezium confirms an event only when later events arrive; an idle outbox needs two more"
        } else {
            "the slot is inactive: Debezium is stopped or is still taking a snapshot"
        };
        let confirmed = slot.confirmed.unwrap_or(0.into());
        pause(format!("waiting until Debezium has confirmed all WAL before {barrier}; replication slot {name} is confirmed up to {confirmed} ({why})"))
            .await?;
    }
}

/// Fails if another client, probably a restarted connector, uses or has advanced the slot since
/// the takeover.
async fn check_no_other_client(ctx: &Context<'_>) -> Result<()> {
    let slot = connector_slot(ctx).await?;
    let position = ctx.row().await?.map(|row| row.confirmed);
    let what = match (holder(ctx, &slot).await?, slot.confirmed) {
        (Some(holder), _) if slot.holder.as_deref() != Some(WORKER_NAME) => {
            format!("is in use again by {holder}")
        }
        (_, Some(confirmed)) if slot.confirmed > position => {
            format!(
                "was used by another client after the takeover, and is confirmed up to {confirmed}"
            )
        }
        _ => return Ok(()),
    };
    let drop = Command::tailer("drop --keep-slot");
    Err(
        Error::transient(format!("replication slot {} {what}", ctx.slot_name())).with_step(
            Step::with("stop the Debezium connector permanently, then run", drop),
        ),
    )
}

/// Describes the session that is using the slot, if any.
async fn holder(ctx: &Context<'_>, slot: &Slot) -> Result<Option<String>> {
    let Some(pid) = slot.active_pid else {
        return Ok(None);
    };
    let sql = "SELECT concat_ws(', ', 'PID ' || pid, nullif(application_name, ''), usename || coalesce(' from ' || host(client_addr), ''))
                   FROM pg_stat_activity WHERE pid = $1";
    let session = ctx
        .client()
        .optional("read pg_stat_activity", sql, &[&pid])
        .await?;
    Ok(Some(
        visible(&session.unwrap_or(format!("PID {pid}"))).into(),
    ))
}
