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

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize as _;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::check::postgres::require_replication;
use crate::check::worker_role;
use crate::cli::args::{AdoptArgs, GlobalArgs};
use crate::config::{self, Config, TableConfig};
use crate::core::quote::Command;
use crate::core::start_check::{Slot, WORKER_NAME};
use crate::core::{Diagnostic, Lsn};
use crate::debezium::compare::RecordComparison;
use crate::debezium::differences::RecordDifference;
use crate::debezium::plan::AdoptionPlan;
use crate::debezium::{compare, connector, differences};
use crate::error::{Error, ErrorKind, Result};
use crate::output::{note, outln, print, print_verbatim, visible};
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff, check_table_kinds};
use crate::postgres::catalog::slot::{database, read_slot};
use crate::postgres::sql_error;
use crate::setup::fresh::open_transactions;
use crate::setup::init::{Init, InitOptions};
use crate::setup::publication;
use crate::signals::interruptible;
use crate::state::audit::{self, AuditAction};
use crate::state::diagnosis::StartProblem;
use crate::state::tables::{self, Scope};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints how a connector's settings translate. With a configuration file, it also takes over the
/// connector's slot.
///
/// A configuration error is returned before anything changes. A transient error means that Debezium
/// did not reach the barrier LSN, or was not stopped, in time.
pub(crate) async fn adopt(common: &GlobalArgs, args: &AdoptArgs) -> Result<()> {
    let config = common.config.as_deref().map(|path| {
        if args.write.is_some() {
            let problem = Diagnostic::new("--write cannot be combined with --config");
            let hint = "use --write to generate a configuration file, or --config to take over with an existing one";
            return Err(Error::usage(problem.with_hint(hint)));
        }
        config::load(Some(path), config::environment(), &common.overrides())
    });
    let config = config.transpose()?;
    if config.is_none() && args.worker_role.is_some() {
        let problem = Diagnostic::new("--worker-role requires --config");
        let hint = "add it when you take over with the generated configuration";
        return Err(Error::usage(problem.with_hint(hint)));
    }
    let ours = config.as_ref().map(|config| &config.postgres);
    let (plan, database) = connector::read(
        &args.connector,
        args.worker.as_deref(),
        common.brokers.as_deref(),
        ours,
    )
    .await?;
    let lines: String = plan.lines.iter().map(|line| format!("{line}\n")).collect();
    print(&lines)?;
    let Some(config) = config else {
        let noticed = match database {
            Ok(database) => database.differences(&plan).await,
            Err(e) => Err(e),
        };
        print(&match noticed {
            Ok(noticed) => format_differences(&noticed),
            Err(e) => format!(
                "  column types were not checked, because the connector's database could not be queried ({}); to check them, run this command again with the generated configuration and --dry-run\n",
                visible(&e.line())
            ),
        })?;
        print("\n")?;
        return output_configuration(&plan, args.write.as_deref());
    };
    print("\n")?;
    interruptible(async {
        take_over(&config, args, &plan)
            .await
            .map_err(with_rerun_hint)
    })
    .await
}

/// Formats one line, marked with `!`, for each difference that consumers would notice.
fn format_differences(noticed: &[RecordDifference]) -> String {
    noticed
        .iter()
        .map(|(place, what)| format!("! {}: {}\n", visible(place), visible(what)))
        .collect()
}

/// Adds the hint to rerun the command to a transient error. Completed steps are kept.
fn with_rerun_hint(e: Error) -> Error {
    if e.kind == ErrorKind::Transient {
        Error::transient(e.diagnostic().with_hint("run this command again to resume"))
    } else {
        e
    }
}

fn output_configuration(plan: &AdoptionPlan, to: Option<&Path>) -> Result<()> {
    let name = "the generated configuration".to_owned();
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
    let cannot = |e| Error::usage(format!("could not write {}", path.display())).with_source(e);
    let mut file = std::fs::File::create_new(path).map_err(cannot)?;
    file.write_all(plan.file.as_bytes()).map_err(cannot)?;
    if let Some(advice) = second_slot_advice(plan) {
        return print(&format!(
            "wrote {}; review it. Note that {advice}\n",
            visible(&path.to_string_lossy())
        ))
        .map(drop);
    }
    print(&format!(
        "wrote {}; review it. To compare the records that it produces with those in Kafka, without changing anything, run: {}\n",
        visible(&path.to_string_lossy()),
        Command::new("outbox-tailer").option("--config", path.display()).flag("adopt CONNECTOR_FILE --dry-run")
    ))
    .map(drop)
}

/// Returns instructions for creating a second slot if Debezium's slot uses an output plugin other
/// than pgoutput.
fn second_slot_advice(plan: &AdoptionPlan) -> Option<String> {
    let plugin = plan.other_plugin.as_ref()?;
    Some(format!(
        "replication slot {} uses output plugin {}, which only Debezium can read, so it cannot be taken over; run `outbox-tailer init --from-now` to create a second slot, wait until the confirmed_flush_lsn of Debezium's slot has passed the position that it prints, then stop the connector permanently and start the worker",
        visible(&plan.slot),
        visible(plugin)
    ))
}

async fn take_over(config: &Config, args: &AdoptArgs, plan: &AdoptionPlan) -> Result<()> {
    check_configuration(config, plan)?;
    let config = &tables::expand_connecting(config, Scope::Streamed).await?;
    let mut noticed = differences::in_configuration(config, plan);
    if plan.exactly_once && !config.kafka.exactly_once {
        let why = "Debezium delivers exactly once; unless this is set to \"exactly_once\", consumers will see duplicates after a crash";
        noticed.push(("kafka.delivery".to_owned(), why.to_owned()));
    }
    let (unsure, sure): (Vec<String>, Vec<String>) = plan
        .differences
        .iter()
        .cloned()
        .partition(|name| plan.unconfirmed.contains(name));
    // A dry run defers this error, so that it still compares records.
    let mut settings_verdict = check_differences(args, &sure, &noticed);
    if !args.dry_run {
        std::mem::replace(&mut settings_verdict, Ok(()))?;
    }
    let settings = InitOptions {
        wait: args.wait,
        dry_run: args.dry_run,
        worker_role: args.worker_role.clone(),
        ..InitOptions::default()
    };
    let init = Init::connect(config, &settings).await?;
    let mut adoption = Adoption { plan, init };
    worker_role::require(&adoption.init, adoption.init.args).await?;
    adoption.init.refuse_other_stream().await?;
    let slot = adoption.slot().await?;
    if adoption.init.row().await?.is_some() {
        adoption.check_no_other_client().await?;
        worker_role::grant(&adoption.init, adoption.init.args).await?;
        return print(&format!(
            "replication slot {} is already adopted; start the worker with `outbox-tailer run`\n",
            plan.slot
        ))
        .map(drop);
    }
    if slot.confirmed.is_none() {
        return Err(Error::transient(
            Diagnostic::new(format!(
                "replication slot {} is still being created",
                plan.slot
            ))
            .with_hint("wait for that, and for any snapshot that Debezium takes afterwards"),
        ));
    }
    adoption.preconditions().await?;
    let mut noticed = adoption.differences().await?;
    let compared = adoption.compare().await;
    noticed.extend(compared.differences.iter().cloned());
    print(&format!("{compared}\n"))?;
    // Records that match settle the differences that the connector's file could not rule out.
    check_differences(
        args,
        if compared.all_equal() { &[] } else { &unsure },
        &noticed,
    )?;
    settings_verdict?;
    adoption.init.validate_new_topics().await?;
    adoption.init.create_topics_and_schema().await?;
    worker_role::grant(&adoption.init, adoption.init.args).await?;
    adoption.init.create_publication().await?;
    if args.dry_run {
        outln!(
            "-- wait until Debezium has confirmed all WAL written up to this point, then until it is stopped"
        );
        adoption.init.adopt(&slot).await?;
        return print(&format!("{compared}\n")).map(drop);
    }
    let barrier = adoption.barrier_lsn().await?;
    adoption.wait_until_delivered(barrier).await?;
    adoption.wait_until_stopped().await?;
    let slot = adoption.slot().await?;
    adoption.init.adopt(&slot).await?;
    adoption.check_no_other_client().await?;
    let last = adoption.compare().await;
    // Under load, the newest rows were inserted after Debezium stopped, so the last comparison
    // might find no records.
    let compared = if last.records > 0 { last } else { compared };
    print(&format!(
        "start the worker with `outbox-tailer run`\n{compared}\n"
    ))
    .map(drop)
}

fn check_configuration(config: &Config, plan: &AdoptionPlan) -> Result<()> {
    if let Some(advice) = second_slot_advice(plan) {
        return Err(Error::usage(advice));
    }
    let slot = &config.postgres.slot;
    let publication = &config.postgres.publication;
    if *slot != plan.slot {
        let fact = format!(
            "postgres.slot is {slot}, but the connector uses replication slot {}",
            plan.slot
        );
        return Err(Error::usage(
            Diagnostic::new(fact).with_hint("set postgres.slot to the connector's slot"),
        ));
    }
    if *publication == plan.publication {
        return Err(Error::usage(
            Diagnostic::new(format!(
                "postgres.publication is {publication}, which is Debezium's publication"
            ))
            .with_detail("it must stay unchanged so that you can switch back to Debezium")
            .with_hint("choose another name"),
        ));
    }
    Ok(())
}

/// Prints `noticed`, and fails if there are differences and `--accept-differences` is not given.
/// The differences in `already_printed` count too.
fn check_differences(
    args: &AdoptArgs,
    already_printed: &[String],
    noticed: &[RecordDifference],
) -> Result<()> {
    print(&format_differences(noticed))?;
    let places: Vec<&str> = already_printed
        .iter()
        .chain(noticed.iter().map(|(place, _)| place))
        .map(String::as_str)
        .collect();
    if places.is_empty() || args.accept_differences {
        return Ok(());
    }
    Err(Error::usage(
        Diagnostic::new(format!(
            "records might differ from Debezium's because of {}",
            visible(&places.join(", "))
        ))
        .with_hint(
            "review the lines marked with !, or add --accept-differences to take over anyway",
        ),
    ))
}

/// Paces a polling loop: it prints the reason for waiting once, and fails at the deadline.
struct PollTimer {
    deadline: Instant,
    polls: u32,
}

impl PollTimer {
    fn new(args: &InitOptions) -> Self {
        PollTimer {
            deadline: Instant::now() + Duration::from_secs(args.wait),
            polls: 0,
        }
    }

    /// Sleeps until the next poll, or fails if the deadline has passed. `what` describes the wait.
    async fn sleep_or_time_out(&mut self, what: &str) -> Result<()> {
        if Instant::now() >= self.deadline {
            return Err(Error::transient(format!(
                "timed out {what}; nothing has changed for Debezium"
            )));
        }
        self.polls += 1;
        // Most waits are short, so the first poll prints nothing.
        if self.polls == 2 {
            print(&format!("{what}\n"))?;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

struct Adoption<'a> {
    plan: &'a AdoptionPlan,
    init: Init<'a>,
}

impl Adoption<'_> {
    /// Reads Debezium's replication slot, and fails if it cannot be taken over.
    async fn slot(&self) -> Result<Slot> {
        let client = &self.init.sql.client;
        let name = &self.plan.slot;
        let Some(slot) = read_slot(client, name).await? else {
            return Err(Error::usage(
                Diagnostic::new(format!(
                    "replication slot {name} does not exist on {}",
                    self.init.sql.endpoint
                ))
                .with_hint(
                    "check that postgres.url names the server that the connector reads from",
                ),
            ));
        };
        if let Some(what) = slot.kind_mismatch(name, &database(client).await?) {
            return Err(Error::usage(format!("{what}, so it cannot be taken over")));
        }
        slot.lost(name)
            .map_or(Ok(slot), |lost| Err(StartProblem::from(lost).error()))
    }

    async fn preconditions(&self) -> Result<()> {
        let client = &self.init.sql.client;
        let tables = &self.init.config.tables;
        require_replication(self.init.config).await?;
        let database = database(client).await?;
        if let Some(theirs) = self
            .plan
            .database
            .as_ref()
            .filter(|theirs| **theirs != database)
        {
            return Err(Error::usage(format!(
                "postgres.url names database {database}, but the connector reads database {}",
                visible(theirs)
            )));
        }
        check_columns(client, tables).await?;
        let now = self.init.describe().await?;
        check_table_kinds(&now)?;
        // Debezium has not published a table that its publication lacks, so the file might describe
        // a different connector.
        if let Some((table, _)) = publication::missing(client, &self.plan.publication, &now).await?
        {
            let publication = visible(&self.plan.publication);
            return Err(Error::usage(
                Diagnostic::new(format!(
                    "table {table} is not in the connector's publication {publication}"
                ))
                .with_hint("check that this is the connector that publishes the table's events"),
            ));
        }
        Ok(())
    }

    async fn differences(&self) -> Result<Vec<RecordDifference>> {
        let now = self.init.describe().await?;
        let client = &self.init.sql.client;
        let mut noticed = Vec::new();
        for table in &self.init.config.tables {
            let oid = now.table(&table.name()).map_or(0, |table| table.oid);
            noticed.extend(differences::in_column_types(client, table, oid, self.plan).await?);
            // With `postgres.row_filter`, the worker's user-created publication is filtered too.
            if !self.init.config.postgres.row_filter {
                noticed.extend(
                    differences::in_publication(client, table, oid, &self.plan.publication).await?,
                );
            }
        }
        Ok(noticed)
    }

    /// Compares Debezium's records with the worker's. A failure to read topics or rows is reported
    /// in the result.
    async fn compare(&mut self) -> RecordComparison {
        let theirs = |table: &TableConfig| {
            differences::connector_table_config(self.plan, table).map(|theirs| theirs.outbox.topic)
        };
        let compared = compare::compare(self.init.config, &mut self.init.sql.client, theirs).await;
        compared.unwrap_or_else(|e| RecordComparison::failed(&e))
    }

    /// Returns the barrier LSN, before which every transaction older than the worker's publication
    /// has ended.
    ///
    /// The barrier of an earlier run is reused if neither publication has changed, because Debezium
    /// might be stopped by now.
    async fn barrier_lsn(&self) -> Result<Lsn> {
        let client = &self.init.sql.client;
        let init = &self.init;
        let last = audit::newest(client, &self.plan.slot, AuditAction::Adopt).await?;
        let now = init.describe().await?;
        let theirs = publication::record(client, &self.plan.publication).await?;
        if let Some(last) = last
            && let Some(fence) = last["fence"].as_str().and_then(|fence| fence.parse().ok())
            && let Ok(accepted) = Descriptor::deserialize(&last["accepted"])
            && !matches!(
                accepted.difference(&now, &init.config.postgres.publication),
                DescriptorDiff::Changed(_)
            )
            && last["publication"] == theirs
        {
            return Ok(fence);
        }
        let fence = self.wait_for_older_transactions().await?;
        // Committing the audit row also flushes the WAL up to the barrier.
        let detail = json!({ "fence": fence.to_string(), "accepted": now, "publication": theirs });
        AuditAction::Adopt
            .record(client, &self.plan.slot, &detail)
            .await?;
        Ok(fence)
    }

    /// Waits until all transactions that are open now have ended, and returns the end of the WAL.
    async fn wait_for_older_transactions(&self) -> Result<Lsn> {
        let client = &self.init.sql.client;
        let failed = |e| sql_error("could not check for open transactions", e);
        let next = client
            .query_one("SELECT pg_snapshot_xmax(pg_current_snapshot())::text", &[])
            .await;
        let next: String = next.map_err(failed)?.get(0);
        let began = Instant::now();
        let mut waiting = PollTimer::new(self.init.args);
        loop {
            let sql = "SELECT pg_snapshot_xmin(pg_current_snapshot()) >= $1::text::xid8, pg_current_wal_insert_lsn()";
            let row = client.query_one(sql, &[&next]).await.map_err(failed)?;
            if row.get(0) {
                return Ok(row.get(1));
            }
            let open = open_transactions(client, began.elapsed()).await?;
            let open: Vec<String> = open.into_iter().map(|open| open.description).collect();
            waiting
                .sleep_or_time_out(&format!(
                    "waiting for transactions that are older than publication {}: {}",
                    self.init.config.postgres.publication,
                    open.join(", ")
                ))
                .await?;
        }
    }

    /// Waits until Debezium has confirmed the slot past `barrier`. A slot without pending changes
    /// would prove nothing, because the slot does not cover rows that a snapshot has yet to
    /// publish.
    async fn wait_until_delivered(&self, barrier: Lsn) -> Result<()> {
        let mut waiting = PollTimer::new(self.init.args);
        loop {
            let slot = self.slot().await?;
            if slot.confirmed >= Some(barrier) && self.has_streamed().await? {
                return Ok(());
            }
            let why = if slot.active_pid.is_some() {
                "Debezium confirms an event only when later events arrive; an idle outbox needs two more"
            } else {
                "the slot is inactive: Debezium is stopped or is still taking a snapshot"
            };
            waiting
                .sleep_or_time_out(&format!(
                    "waiting until Debezium has confirmed all WAL before {barrier}; replication slot {} is confirmed up to {} ({why})",
                    self.plan.slot,
                    slot.confirmed.unwrap_or(Lsn::from(0))
                ))
                .await?;
        }
    }

    /// Returns whether the slot has decoded any transaction. A recreated slot is confirmed up to
    /// its creation LSN while Debezium is still taking a new snapshot.
    async fn has_streamed(&self) -> Result<bool> {
        let sql = "SELECT coalesce(sum(total_txns), 0) > 0 FROM pg_stat_replication_slots WHERE slot_name = $1";
        let row = self
            .init
            .sql
            .client
            .query_one(sql, &[&self.plan.slot])
            .await;
        row.map(|row| row.get(0))
            .map_err(|e| sql_error("could not read pg_stat_replication_slots", e))
    }

    async fn wait_until_stopped(&self) -> Result<()> {
        print(&format!(
            "stop the Debezium connector {} now, and do not start it again\n",
            visible(&self.plan.connector)
        ))?;
        let mut waiting = PollTimer::new(self.init.args);
        while let Some(holder) = self.holder(&self.slot().await?).await? {
            waiting
                .sleep_or_time_out(&format!(
                    "waiting for replication slot {} to be released by {holder}",
                    self.plan.slot
                ))
                .await?;
        }
        Ok(())
    }

    /// Fails if another client, probably a restarted connector, uses or has advanced the slot since
    /// the takeover.
    async fn check_no_other_client(&self) -> Result<()> {
        let slot = self.slot().await?;
        let position = self.init.row().await?.map(|row| row.confirmed);
        let holder = self
            .holder(&slot)
            .await?
            .filter(|_| slot.holder.as_deref() != Some(WORKER_NAME));
        let what = match (holder, slot.confirmed) {
            (Some(holder), _) => format!("is in use again by {holder}"),
            (None, Some(confirmed)) if Some(confirmed) > position => {
                format!(
                    "was used by another client after the takeover, and is confirmed up to {confirmed}"
                )
            }
            _ => return Ok(()),
        };
        let drop = Command::tailer("drop --keep-slot");
        Err(Error::transient(
            Diagnostic::new(format!("replication slot {} {what}", self.plan.slot))
                .with_hint(format!(
                    "stop the Debezium connector permanently, then run `{drop}`"
                ))
                .suggesting(drop),
        ))
    }

    /// Describes the session that is using the slot, if any.
    async fn holder(&self, slot: &Slot) -> Result<Option<String>> {
        let Some(pid) = slot.active_pid else {
            return Ok(None);
        };
        let sql = "SELECT concat_ws(', ', 'PID ' || pid, nullif(application_name, ''), usename || coalesce(' from ' || host(client_addr), ''))
                   FROM pg_stat_activity WHERE pid = $1";
        let row = self.init.sql.client.query_opt(sql, &[&pid]).await;
        let row = row.map_err(|e| sql_error("could not read pg_stat_activity", e))?;
        Ok(Some(row.map_or(format!("PID {pid}"), |row| {
            visible(row.get(0)).into_owned()
        })))
    }
}
