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

mod plan;
mod waits;

use std::path::{Path, PathBuf};

use self::plan::{Action, Facts, second_slot_advice};
use self::waits::{check_no_other_client, connector_slot, say};
use crate::check::{require_replication, with_real_owner};
use crate::config::accept::Accepted;
use crate::config::{self, Config, Overrides, reject_with_hint};
use crate::core::quote::Command;
use crate::debezium::compare::{RecordComparison, compare};
use crate::debezium::differences::{self, RecordDifference};
use crate::debezium::{connector, plan::AdoptionPlan};
use crate::error::{Error, ErrorKind, Result};
use crate::output::{note, outln, print_verbatim, visible};
use crate::postgres::catalog::columns::{check_columns, unsuitable_types};
use crate::postgres::catalog::{descriptor::check_table_kinds, slot::database};
use crate::setup::{emitters, kafka, position, preconditions, publication, updates};
use crate::setup::{init, migrations, options::InitOptions};
use crate::signals::interruptible;
use crate::state::context::{Context, Lock};
use crate::state::slot::updates::Intent;
use crate::state::tables::{self, Scope};
use crate::worker_role::{grant_to_worker, require_worker_role};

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

async fn take_over(config: &Config, args: &AdoptArgs, connector: &AdoptionPlan) -> Result<()> {
    plan::refuse_configuration(config, connector)?;
    let config = &tables::expand_connecting(config, Scope::Streamed).await?;
    let mut facts = facts_of_files(config, connector)?;
    // A dry run goes on, so that it compares the records too.
    if !args.dry_run {
        plan::refuse_differences(&facts.differences, &args.accepted)?;
    }
    let options = &InitOptions {
        worker_role: args.worker_role.clone(),
        ..InitOptions::default()
    };
    let ctx = &mut Context::open_to_set_up(config, &[Lock::Setup], args.dry_run, args.wait).await?;
    require_worker_role(ctx, options).await?;
    preconditions::refuse_other_stream(ctx).await?;
    preconditions::refuse_unsafe_server(ctx).await?;
    let slot = connector_slot(ctx).await?;
    if migrations::upgrade_for_takeover(ctx).await?.is_break() {
        return Ok(());
    }
    facts.is_being_created = slot.confirmed.is_none();
    facts.is_adopted = ctx.row().await?.is_some();
    let mut compared = RecordComparison::default();
    if !facts.is_adopted {
        compared = gather(ctx, connector, &mut facts).await?;
    }

    let mut epoch = 0;
    for action in plan::plan(&facts, &args.accepted)? {
        match action {
            Action::Prepare => {
                updates::require(ctx, Intent::AdoptConnector).await?;
                kafka::validate_new_topics(ctx).await?;
                epoch = init::create_topics_and_schema(ctx, options).await?;
            }
            Action::GrantToWorker => drop(grant_to_worker(ctx, options).await?),
            Action::CreatePublication => {
                _ = publication::create(ctx, Intent::AdoptConnector).await?
            }
            Action::TakeSlot if args.dry_run => {
                outln!(
                    "-- wait until Debezium has confirmed all WAL written up to this point, then until it is stopped"
                );
                position::print_adoption(ctx, &slot).await?;
                // The statements have scrolled the comparison away.
                print_differences(&compared.differences)?;
                say(&compared.to_string())?;
            }
            Action::TakeSlot => take_slot(ctx, connector, epoch, &compared).await?,
            Action::CheckSlot => check_no_other_client(ctx).await?,
            Action::ReportAdopted => say(&format!(
                "replication slot {} is already adopted; start the worker with `outbox-tailer run`",
                ctx.slot_name()
            ))?,
        }
    }
    Ok(())
}

/// Returns the facts that need no server, and prints how the configuration differs from the connector.
fn facts_of_files(config: &Config, connector: &AdoptionPlan) -> Result<Facts> {
    let (suspected, mut places): (_, Vec<_>) = (connector.differences.iter().cloned())
        .partition(|name| connector.unconfirmed.contains(name));
    let noticed = differences::in_configuration(config, connector);
    print_differences(&noticed)?;
    places.extend(noticed.into_iter().map(|(place, _)| place));
    Ok(Facts {
        slot_name: config.postgres.slot.clone(),
        connector_database: connector.database.clone(),
        connector_publication: connector.publication.clone(),
        differences: places,
        suspected,
        ..Facts::default()
    })
}

/// Adds what the database and Debezium's records show, and prints the differences.
async fn gather(
    ctx: &Context<'_>,
    connector: &AdoptionPlan,
    facts: &mut Facts,
) -> Result<RecordComparison> {
    let (config, client) = (ctx.config, ctx.client());
    require_replication(config).await?;
    let now = ctx.describe().await?;
    facts.database = database(client).await?;
    let unpublished = publication::missing(client, &connector.publication, &now).await?;
    facts.unpublished_table = unpublished.map(|(table, _)| table);
    // The columns and records of another connector's database would only mislead.
    plan::refuse_connector(facts)?;
    check_columns(client, &config.tables).await?;
    for warning in unsuitable_types(client, &config.tables).await? {
        note(&format!("warning: {warning}"));
    }
    check_table_kinds(&now)?;
    emitters::refuse_new_prefix(client, config, None).await?;

    let mut noticed = Vec::new();
    for table in &config.tables {
        let (oid, has_filter) = (now.require_oid(&table.name())?, config.postgres.row_filter);
        noticed.extend(differences::in_database(client, table, oid, connector, has_filter).await?);
    }
    let compared = compare(config, client, connector).await;
    noticed.extend(compared.differences.clone());
    say(&compared.to_string())?;
    print_differences(&noticed)?;
    facts
        .differences
        .extend(noticed.into_iter().map(|(place, _)| place));
    facts.are_records_equal = compared.records > 0 && compared.differ == 0;
    Ok(compared)
}

async fn take_slot(
    ctx: &mut Context<'_>,
    connector: &AdoptionPlan,
    epoch: i64,
    earlier: &RecordComparison,
) -> Result<()> {
    let slot = waits::wait_for_handover(ctx, connector).await?;
    position::adopt(ctx, &slot, epoch).await?;
    check_no_other_client(ctx).await?;
    // On a quiet outbox, the first records might have arrived only during the wait.
    let last = compare(ctx.config, ctx.client(), connector).await;
    let compared = if last.records > 0 { &last } else { earlier };
    print_differences(&compared.differences)?;
    say(&format!(
        "start the worker with `outbox-tailer run`\n{compared}"
    ))
}
