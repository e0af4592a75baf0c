//! `adopt`: takes the stream of an outbox over from Debezium, without a gap.
//!
//! 1. Our publication is made while Debezium streams on with its own.
//! 2. The fence is the end of the log when, after that, no older transaction was left: the server would
//!    decode such a one without our publication. Debezium delivers what lies before the fence. Only when
//!    its slot is confirmed past that, which a snapshot does not do, is it known to have delivered.
//! 3. Debezium is stopped. Its slot becomes ours at the position that it has confirmed; what it has
//!    published and not confirmed is repeated, with the same ids.
//!
//! Before the last step nothing has changed for Debezium, and every step can be run again.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize as _;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::catalog::columns::check_columns;
use crate::catalog::descriptor::{Descriptor, Difference, check_table_kinds};
use crate::catalog::slot::{database, read_slot};
use crate::cli::{AdoptArgs, Common};
use crate::config::{self, Config, TableConfig};
use crate::core::quote::Command;
use crate::core::start_check::{Slot, WORKER_NAME};
use crate::core::{Diagnostic, Lsn};
use crate::debezium::alike::Noticed;
use crate::debezium::compare::Compared;
use crate::debezium::plan::Plan;
use crate::debezium::{alike, compare, connector};
use crate::error::{Error, Kind, Result};
use crate::inspect::postgres::require_replication;
use crate::output::{print, print_verbatim, tell, visible};
use crate::postgres::{self, sql_error};
use crate::setup::fresh::open_transactions;
use crate::setup::init::{Init, InitOptions};
use crate::setup::publication;
use crate::signals::interruptible;
use crate::state::audit::{self, Action};
use crate::state::problem::Problem;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Says what a connector becomes; with a configuration file, takes its slot over.
///
/// # Errors
/// A mistake in the connector's or in our configuration, when nothing has changed; a wait when Debezium
/// does not come to the fence, or is not stopped, in time.
pub(crate) async fn adopt(common: &Common, args: &AdoptArgs) -> Result<()> {
    let config = common.config.as_deref().map(|path| {
        if args.write.is_some() {
            let problem = Diagnostic::new("--write cannot be combined with --config");
            let hint = "use --write to generate a configuration file, or --config to take over with an existing one";
            return Err(Error::mistake(problem.with_hint(hint)));
        }
        config::load(Some(path), config::environment(), &common.overrides())
    });
    let config = config.transpose()?;
    let ours = config.as_ref().map(|config| &config.postgres);
    let (plan, database) =
        connector::read(&args.connector, args.worker.as_deref(), common.brokers.as_deref(), ours).await?;
    let lines: String = plan.lines.iter().map(|line| format!("{line}\n")).collect();
    print(&lines)?;
    let Some(config) = config else {
        let noticed = match database {
            Ok(database) => database.differences(&plan).await,
            Err(e) => Err(e),
        };
        print(&match noticed {
            Ok(noticed) => marked(&noticed),
            Err(e) => format!(
                "  column types were not checked, because the connector's database could not be queried ({}); to check them, run this command again with the generated configuration and --dry-run\n",
                visible(&e.line())
            ),
        })?;
        print("\n")?;
        return give_configuration(&plan, args.write.as_deref());
    };
    print("\n")?;
    interruptible(async { take_over(&config, args, &plan).await.map_err(run_again) }).await
}

/// A line for each thing that consumers would notice.
fn marked(noticed: &[Noticed]) -> String {
    noticed.iter().map(|(place, what)| format!("! {}: {}\n", visible(place), visible(what))).collect()
}

/// No step is lost, whoever did not come or has gone away.
fn run_again(e: Error) -> Error {
    if e.kind == Kind::Wait { Error::wait(e.diagnostic().with_hint("run this command again to resume")) } else { e }
}

fn give_configuration(plan: &Plan, to: Option<&Path>) -> Result<()> {
    let Some(path) = to else {
        return print_verbatim(&plan.file).map(drop);
    };
    let cannot = |e| Error::mistake(format!("could not write {}", path.display())).because(e);
    let mut file = std::fs::File::create_new(path).map_err(cannot)?;
    file.write_all(plan.file.as_bytes()).map_err(cannot)?;
    if let Some(beside) = beside(plan) {
        return print(&format!("wrote {}; review it. Note that {beside}\n", visible(&path.to_string_lossy())))
            .map(drop);
    }
    print(&format!(
        "wrote {}; review it. To compare the records that it produces with those in Kafka, without changing anything, run: {}\n",
        visible(&path.to_string_lossy()),
        Command::new("outbox-tailer").option("--config", path.display()).flag("adopt CONNECTOR_FILE --dry-run")
    ))
    .map(drop)
}

/// The way to a slot of our own, where Debezium's cannot be taken over.
fn beside(plan: &Plan) -> Option<String> {
    let plugin = plan.other_plugin.as_ref()?;
    Some(format!(
        "replication slot {} uses output plugin {}, which only Debezium can read, so it cannot be taken over; run `outbox-tailer init --from-now` to create a second slot, wait until the confirmed_flush_lsn of Debezium's slot has passed the position that it prints, then stop the connector permanently and start the worker",
        visible(&plan.slot),
        visible(plugin)
    ))
}

async fn take_over(config: &Config, args: &AdoptArgs, plan: &Plan) -> Result<()> {
    refuse_mistakes(config, plan)?;
    let mut noticed = alike::configured(&config.tables, plan);
    if plan.exactly_once && !config.kafka.exactly_once {
        let why = "Debezium delivers exactly once; unless this is set to \"exactly_once\", consumers will see duplicates after a crash";
        noticed.push(("kafka.delivery".to_owned(), why.to_owned()));
    }
    let (unsure, sure): (Vec<String>, Vec<String>) =
        plan.differences.iter().cloned().partition(|name| plan.unsure.contains(name));
    // A dry run comes to the comparison all the same.
    let mut named = refuse_differences(args, &sure, &noticed);
    if !args.dry_run {
        std::mem::replace(&mut named, Ok(()))?;
    }
    let settings = InitOptions { wait: args.wait, dry_run: args.dry_run, ..InitOptions::default() };
    let sql = postgres::connect(&config.postgres).await?;
    let mut adoption = Adoption { plan, init: Init { config, args: &settings, sql, epoch: 0, shared: None } };
    if !args.dry_run {
        adoption.init.wait_for_others().await?;
    }
    let slot = adoption.slot().await?;
    if adoption.init.row().await?.is_some() {
        adoption.refuse_other_hands().await?;
        return print(&format!("replication slot {} is already adopted; start the worker with `outbox-tailer run`\n", plan.slot)).map(drop);
    }
    if slot.confirmed.is_none() {
        return Err(Error::wait(
            Diagnostic::new(format!("replication slot {} is still being created", plan.slot))
                .with_hint("wait for that, and for any snapshot that Debezium takes afterwards"),
        ));
    }
    adoption.preconditions().await?;
    let mut noticed = adoption.differences().await?;
    let compared = adoption.compare().await;
    noticed.extend(compared.differences.iter().cloned());
    print(&format!("{compared}\n"))?;
    // What the connector's file leaves open the records tell.
    refuse_differences(args, if compared.proves() { &[] } else { &unsure }, &noticed)?;
    named?;
    adoption.init.prepare_witness().await?;
    adoption.init.migrate().await?;
    adoption.init.make_publication().await?;
    if args.dry_run {
        tell!("-- wait until Debezium has confirmed all WAL written up to this point, then until it is stopped");
        adoption.init.adopt(&slot).await?;
        return print(&format!("{compared}\n")).map(drop);
    }
    let fence = adoption.fence().await?;
    adoption.wait_until_delivered(fence).await?;
    adoption.wait_until_stopped().await?;
    let slot = adoption.slot().await?;
    adoption.init.adopt(&slot).await?;
    adoption.refuse_other_hands().await?;
    let last = adoption.compare().await;
    // Under load the newest rows have come after Debezium has stopped.
    let compared = if last.records > 0 { last } else { compared };
    print(&format!("start the worker with `outbox-tailer run`\n{compared}\n")).map(drop)
}

fn refuse_mistakes(config: &Config, plan: &Plan) -> Result<()> {
    if let Some(beside) = beside(plan) {
        return Err(Error::mistake(beside));
    }
    let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
    if *slot != plan.slot {
        let fact = format!("postgres.slot is {slot}, but the connector uses replication slot {}", plan.slot);
        return Err(Error::mistake(Diagnostic::new(fact).with_hint("set postgres.slot to the connector's slot")));
    }
    if *publication == plan.publication {
        return Err(Error::mistake(
            Diagnostic::new(format!("postgres.publication is {publication}, which is Debezium's publication"))
                .with_detail("it must stay unchanged so that you can switch back to Debezium")
                .with_hint("choose another name"),
        ));
    }
    Ok(())
}

/// What consumers would notice has to be accepted; `told` was printed already.
fn refuse_differences(args: &AdoptArgs, told: &[String], noticed: &[Noticed]) -> Result<()> {
    print(&marked(noticed))?;
    let places: Vec<&str> =
        told.iter().chain(noticed.iter().map(|(place, _)| place)).map(String::as_str).collect();
    if places.is_empty() || args.accept_differences {
        return Ok(());
    }
    Err(Error::mistake(
        Diagnostic::new(format!("records might differ from Debezium's because of {}", visible(&places.join(", "))))
            .with_hint("review the lines marked with !, or add --accept-differences to take over anyway"),
    ))
}

/// Says what is waited for, and gives up when that takes too long.
struct Waiting {
    deadline: Instant,
    looks: u32,
}

impl Waiting {
    fn new(args: &InitOptions) -> Self {
        Waiting { deadline: Instant::now() + Duration::from_secs(args.wait), looks: 0 }
    }

    /// Until the next look.
    async fn for_what(&mut self, what: &str) -> Result<()> {
        if Instant::now() >= self.deadline {
            return Err(Error::wait(format!("timed out {what}; nothing has changed for Debezium")));
        }
        self.looks += 1;
        // Most things come in a moment.
        if self.looks == 2 {
            print(&format!("{what}\n"))?;
        }
        sleep(LOOK_INTERVAL).await;
        Ok(())
    }
}

struct Adoption<'a> {
    plan: &'a Plan,
    init: Init<'a>,
}

impl Adoption<'_> {
    /// Debezium's slot, if it can become ours.
    async fn slot(&self) -> Result<Slot> {
        let (client, name) = (&self.init.sql.client, &self.plan.slot);
        let Some(slot) = read_slot(client, name).await? else {
            return Err(Error::mistake(
                Diagnostic::new(format!("replication slot {name} does not exist on {}", self.init.sql.endpoint))
                    .with_hint("check that postgres.url names the server that the connector reads from"),
            ));
        };
        if let Some(what) = slot.wrong_kind(name, &database(client).await?) {
            return Err(Error::mistake(format!("{what}, so it cannot be taken over")));
        }
        slot.lost(name).map_or(Ok(slot), |lost| Err(Problem::from(lost).error()))
    }

    async fn preconditions(&self) -> Result<()> {
        let (client, tables) = (&self.init.sql.client, &self.init.config.tables);
        require_replication(self.init.config).await?;
        let database = database(client).await?;
        if let Some(theirs) = self.plan.database.as_ref().filter(|theirs| **theirs != database) {
            return Err(Error::mistake(format!(
                "postgres.url names database {database}, but the connector reads database {}",
                visible(theirs)
            )));
        }
        check_columns(client, tables).await?;
        let now = self.init.describe().await?;
        check_table_kinds(&now)?;
        // What it does not have, Debezium has not delivered: the connector's file may be another one's.
        if let Some((table, _)) = publication::missing(client, &self.plan.publication, &now).await? {
            let publication = visible(&self.plan.publication);
            return Err(Error::mistake(
                Diagnostic::new(format!("table {table} is not in the connector's publication {publication}"))
                    .with_hint("check that this is the connector that publishes the table's events"),
            ));
        }
        Ok(())
    }

    async fn differences(&self) -> Result<Vec<Noticed>> {
        let (now, client) = (self.init.describe().await?, &self.init.sql.client);
        let mut noticed = Vec::new();
        for table in &self.init.config.tables {
            let oid = now.table(&table.name()).map_or(0, |table| table.oid);
            noticed.extend(alike::stored(client, table, oid, self.plan).await?);
            // Ours may have a row filter, too, where one was made by hand.
            if !self.init.config.postgres.row_filter {
                noticed.extend(alike::published(client, table, oid, &self.plan.publication).await?);
            }
        }
        Ok(noticed)
    }

    /// Where topics or rows cannot be read, that is said instead.
    async fn compare(&mut self) -> Compared {
        let theirs = |table: &TableConfig| alike::theirs(self.plan, table).map(|theirs| theirs.outbox.topic);
        let compared = compare::compare(self.init.config, &mut self.init.sql.client, theirs).await;
        compared.unwrap_or_else(|e| Compared::failed(&e))
    }

    /// Every transaction that is older than our publication has ended before this. What an earlier run has found
    /// holds as long as the publications do: Debezium may be stopped by now.
    async fn fence(&self) -> Result<Lsn> {
        let (client, init) = (&self.init.sql.client, &self.init);
        let last = audit::newest(client, &self.plan.slot, Action::Adopt).await?;
        let now = init.describe().await?;
        let theirs = publication::record(client, &self.plan.publication).await?;
        if let Some(last) = last
            && let Some(fence) = last["fence"].as_str().and_then(|fence| fence.parse().ok())
            && let Ok(accepted) = Descriptor::deserialize(&last["accepted"])
            && !matches!(accepted.difference(&now, &init.config.postgres.publication), Difference::Changed(_))
            && last["publication"] == theirs
        {
            return Ok(fence);
        }
        let fence = self.older_transactions_end().await?;
        // Also brings the log up to there to disk.
        let detail = json!({ "fence": fence.to_string(), "accepted": now, "publication": theirs });
        Action::Adopt.record(client, &self.plan.slot, &detail).await?;
        Ok(fence)
    }

    /// Gives the end of the log after that.
    async fn older_transactions_end(&self) -> Result<Lsn> {
        let client = &self.init.sql.client;
        let failed = |e| sql_error("could not check for open transactions", e);
        let next = client.query_one("SELECT pg_snapshot_xmax(pg_current_snapshot())::text", &[]).await;
        let next: String = next.map_err(failed)?.get(0);
        let (began, mut waiting) = (Instant::now(), Waiting::new(self.init.args));
        loop {
            let look = "SELECT pg_snapshot_xmin(pg_current_snapshot()) >= $1::text::xid8, pg_current_wal_insert_lsn()";
            let row = client.query_one(look, &[&next]).await.map_err(failed)?;
            if row.get(0) {
                return Ok(row.get(1));
            }
            let open = open_transactions(client, began.elapsed()).await?;
            let open: Vec<String> = open.into_iter().map(|open| open.what).collect();
            waiting
                .for_what(&format!(
                    "waiting for transactions that are older than publication {}: {}",
                    self.init.config.postgres.publication,
                    open.join(", ")
                ))
                .await?;
        }
    }

    /// That nothing is left in the slot would not do: of the rows that a snapshot still has to deliver, the slot
    /// knows nothing.
    async fn wait_until_delivered(&self, fence: Lsn) -> Result<()> {
        let mut waiting = Waiting::new(self.init.args);
        loop {
            let slot = self.slot().await?;
            if slot.confirmed >= Some(fence) && self.has_streamed().await? {
                return Ok(());
            }
            let why = if slot.active_pid.is_some() {
                "Debezium confirms an event only when later events arrive; an idle outbox needs two more"
            } else {
                "the slot is inactive: Debezium is stopped or is still taking a snapshot"
            };
            waiting
                .for_what(&format!(
                    "waiting until Debezium has confirmed all WAL before {fence}; replication slot {} is confirmed up to {} ({why})",
                    self.plan.slot,
                    slot.confirmed.unwrap_or(Lsn::from(0))
                ))
                .await?;
        }
    }

    /// A slot that was made anew is confirmed up to its own beginning, and Debezium at a snapshot again.
    async fn has_streamed(&self) -> Result<bool> {
        let sql =
            "SELECT coalesce(sum(total_txns), 0) > 0 FROM pg_stat_replication_slots WHERE slot_name = $1";
        let row = self.init.sql.client.query_one(sql, &[&self.plan.slot]).await;
        row.map(|row| row.get(0)).map_err(|e| sql_error("could not read pg_stat_replication_slots", e))
    }

    async fn wait_until_stopped(&self) -> Result<()> {
        print(&format!("stop the Debezium connector {} now, and do not start it again\n", visible(&self.plan.connector)))?;
        let mut waiting = Waiting::new(self.init.args);
        while let Some(holder) = self.holder(&self.slot().await?).await? {
            waiting.for_what(&format!("waiting for replication slot {} to be released by {holder}", self.plan.slot)).await?;
        }
        Ok(())
    }

    /// Whoever still has the connector running has taken the slot from under us.
    async fn refuse_other_hands(&self) -> Result<()> {
        let slot = self.slot().await?;
        let position = self.init.row().await?.map(|row| row.confirmed);
        let holder = self.holder(&slot).await?.filter(|_| slot.holder.as_deref() != Some(WORKER_NAME));
        let what = match (holder, slot.confirmed) {
            (Some(holder), _) => format!("is in use again by {holder}"),
            (None, Some(confirmed)) if Some(confirmed) > position => {
                format!("was used by another client after the takeover, and is confirmed up to {confirmed}")
            }
            _ => return Ok(()),
        };
        let drop = Command::tailer("drop --keep-slot");
        Err(Error::wait(
            Diagnostic::new(format!("replication slot {} {what}", self.plan.slot))
                .with_hint(format!("stop the Debezium connector permanently, then run `{drop}`"))
                .suggesting(drop),
        ))
    }

    /// Who has the slot.
    async fn holder(&self, slot: &Slot) -> Result<Option<String>> {
        let Some(pid) = slot.active_pid else { return Ok(None) };
        let sql = "SELECT concat_ws(', ', 'PID ' || pid, nullif(application_name, ''), usename || coalesce(' from ' || host(client_addr), ''))
                   FROM pg_stat_activity WHERE pid = $1";
        let row = self.init.sql.client.query_opt(sql, &[&pid]).await;
        let row = row.map_err(|e| sql_error("could not read pg_stat_activity", e))?;
        Ok(Some(row.map_or(format!("PID {pid}"), |row| visible(row.get(0)).into_owned())))
    }
}
