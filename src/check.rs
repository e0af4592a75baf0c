//! Read-only checks of the worker's preconditions. Each problem becomes a [`Finding`] that says
//! what was found, what is needed, and which statement or setting fixes it.
//!
//! [`kinds`] lists the findings, and `grants` the privileges of each command. This file
//! orders the checks, which the other files hold by subject.

pub(crate) mod brokers;
mod finding;
pub(crate) mod grants;
pub(crate) mod hazards;
pub(crate) mod kinds;
pub(crate) mod offline;
mod order;
mod owners;
pub(crate) mod pass_cost;
pub(crate) mod publication;
pub(crate) mod schema_only;
pub(crate) mod schemas;
mod security;
mod sender;
pub(crate) mod server;
pub(crate) mod slot;
pub(crate) mod tables;
mod topics;
mod traces;
mod undelivered;
pub(crate) mod worker;

pub(crate) use finding::{Finding, Severity};
pub(crate) use grants::Purpose;
pub(crate) use owners::with_real_owner;
pub(crate) use security::worker_as_owner;
pub(crate) use topics::lost_topic;

use std::{cmp::Reverse, time::Duration};

use clap::ValueEnum as _;
use tokio::time::timeout;

use crate::config::{Config, SenderChoice, WitnessConfig};
use crate::core::Step;
use crate::core::quote::Command;
use crate::core::start_check::Slot;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::admin::topics::is_other_cluster;
use crate::postgres::errors::{COMMAND, check_command, is_missing_privilege};
use crate::postgres::{catalog::slot::read_slot, replication::ReplicationSession};
use crate::setup::trigger::FlagArgs;
use crate::state::rows::ownership::{self, OwnershipPhase};
use crate::state::slot::diagnosis::{self, NOT_SET_UP, StartProblem};
use crate::state::slot::position::{self, PositionRow, destinations};
use crate::state::slot::snapshot::{SnapshotScope, StateSnapshot};
use crate::state::slot::twins;
use crate::state::tables::{Scope, expand_connecting, expand_for_check};
use crate::traces::settings::TraceSettings;
use brokers::KafkaCheck;
use finding::{Findings, error_text};
use grants::RolePrivileges;
use kinds::{Fault, Note, Warning};
use owners::Owners;
use server::{Server, connect_to_all, unreachable};

/// The default age above which an open transaction is reported. It leaves room for batch jobs.
const OLD_TRANSACTION_SECONDS: u64 = 300;

/// The timeout for all checks of one server together. Each request also has its own, shorter
/// timeout.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// What each outbox table adds to [`TIME_LIMIT`] for PostgreSQL, because it takes several queries.
const TIME_PER_TABLE: Duration = Duration::from_millis(250);

#[derive(Debug, Default, clap::Args)]
pub struct CheckArgs {
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
    /// Validate only the configuration, without any connection, and print the effective settings
    #[arg(long, conflicts_with_all = ["purpose", "column", "flag", "pending", "delivered", "old_transaction"])]
    pub offline: bool,
    /// Check only the tables and the publication, as after a migration in CI; needs no replication slot and no Kafka
    #[arg(long, conflicts_with_all = ["offline", "purpose", "column", "flag", "pending", "delivered", "old_transaction"])]
    pub schema_only: bool,
    /// Do not let warnings with this name affect the exit code; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub accept: Vec<String>,
    /// Also check that the role has the privileges for this command, and what init or cutover would refuse; cutover also covers
    /// handback, accept-gap, adopt and handover [default: init before setup, run afterwards]
    #[arg(long = "for", value_enum, value_name = "COMMAND")]
    pub purpose: Option<Purpose>,
    /// With `--for cutover`: timestamp column that pollers set when they publish a row [default:
    /// published_at]
    #[arg(long, value_name = "NAME")]
    pub column: Option<String>,
    #[command(flatten)]
    pub flag: FlagArgs,
    /// Report transactions that have been open for at least this many seconds
    #[arg(long, default_value_t = OLD_TRANSACTION_SECONDS, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(..=31_536_000))]
    pub old_transaction: u64,
}

/// Runs all checks, and returns their findings, the most severe first. It also returns the sender of a stream
/// that exists.
pub(crate) async fn run(config: &Config, args: &CheckArgs) -> (Vec<Finding>, Option<SenderChoice>) {
    // The PostgreSQL checks report why the patterns could not be expanded.
    let expanded = expand_connecting(config, Scope::Streamed).await;
    let config = expanded.as_ref().unwrap_or(config);
    let purpose = args.purpose;
    let kafka = &KafkaCheck {
        config: config.clone(),
        findings: Findings::default(),
        reads: matches!(purpose, Some(Purpose::Cutover | Purpose::Recover)),
    };
    let routed = topics::routed(config, &kafka.findings).await;
    let brokers = timeout(TIME_LIMIT, async {
        let brokers = kafka.brokers(&routed.all).await?;
        if config.kafka.brokers_report_limits {
            topics::settings(kafka, &brokers).await;
        }
        Some(brokers)
    });
    let brokers = brokers.await.unwrap_or_else(|_| {
        kafka.findings.add(
            Fault::KafkaUnreachable,
            format!("no answer from Kafka at {}: some requests timed out", config.kafka.brokers),
            "a reachable broker",
            "start the brokers, or correct kafka.brokers and the security settings; a running worker reconnects automatically",
        );
        None
    });
    let cluster = brokers.as_ref().map(|brokers| &brokers.current);
    let has_witness = match &config.witness {
        WitnessConfig::Kafka { topic } => {
            cluster.is_some_and(|cluster| cluster.topics.contains_key(topic))
        }
        other => *other != WitnessConfig::None,
    };

    let findings = Findings::default();
    let row = check_postgres(config, args, has_witness, &findings).await;
    let row = row.as_ref();
    let sender = row.map(|row| config.kafka.effective_sender(row.sender));
    let mut findings = findings.take();
    if brokers.is_some()
        && !findings
            .iter()
            .any(|finding| finding.is(Fault::PostgresUnreachable))
    {
        if config.kafka.exactly_once {
            findings.extend(kafka.transactions().await);
            findings.extend(brokers::commit_markers(config).await);
        }
        // Whether a setup publishes the stored rows depends on its options, so it judges them itself.
        findings.extend(match purpose {
            Some(Purpose::Init | Purpose::Cutover) => hazards::check(config, |_| None).await,
            _ => hazards::check_stream(config, row).await,
        });
        let cost = pass_cost::of_worker(config, TIME_LIMIT).await;
        if let Some(cost) = cost.and_then(|cost| cost.note()) {
            let needed = "nothing, if the server can afford these reads";
            findings.push(Finding::of(Note::VerificationCost, &cost, needed));
        }
    }
    findings.extend(kafka.findings.take());
    let applies_updates = config.postgres.updates != Some(false);
    if (applies_updates
        || config.verifies()
        || matches!(purpose, Some(Purpose::Verify | Purpose::Backfill)))
        && let Err(e) = tempfile::tempfile()
    {
        findings.push(Finding::new(
            Warning::TemporaryDirectory,
            format!(
                "could not create a file in {}: {e}",
                std::env::temp_dir().display()
            ),
            "temporary files, for a transaction beyond worker.update_buffer_bytes, and to compare more than about 50,000 events with Kafka",
            "mount a writable volume there, or set TMPDIR to one",
        ));
    }
    findings.extend(security::settings(config));
    findings.extend(traces::check(config, TraceSettings::check_tls));
    if config.uses_avro() {
        findings.extend(schemas::check(config, &routed, cluster).await);
    }
    if let Some(brokers) = &brokers {
        if let Some(sender) = sender.or(config.kafka.required_sender()) {
            findings.extend(sender::check(config, sender, &brokers.current).await);
        }
        topics::missing(kafka, &routed, brokers, row).await;
        brokers::partitioning(kafka, &brokers.current, row).await;
        // Recorded offsets cannot be compared with those of a different cluster.
        if let Some(row) = row
            && !is_other_cluster(
                row.kafka_cluster.as_deref().unwrap_or_default(),
                &brokers.current.cluster,
            )
        {
            topics::lost(kafka).await;
        }
        findings.extend(kafka.findings.take());
    }
    if !findings.iter().any(Finding::is_fault) {
        findings.extend(worker::blocked(config).await);
    }
    // List the advice to run `init` last, because `init` would fail on the other faults.
    findings.sort_by_key(|finding| (Reverse(finding.severity), finding.name == NOT_SET_UP));
    (findings, sender)
}

/// Runs the PostgreSQL checks. Returns the position row if it exists and can be read.
/// `has_witness` means that the witness is available to be read.
async fn check_postgres(
    config: &Config,
    args: &CheckArgs,
    has_witness: bool,
    findings: &Findings,
) -> Option<PositionRow> {
    let limit = TIME_LIMIT + TIME_PER_TABLE * config.tables.len() as u32;
    match timeout(limit, try_postgres(config, args, has_witness, findings)).await {
        Ok(Ok(row)) => return row,
        Ok(Err(e)) => findings.add(
            Fault::NotChecked,
            error_text(&e),
            "a server on which every check query succeeds",
            "resolve this error, then run the command again: the remaining PostgreSQL checks were skipped",
        ),
        Err(_) => unreachable(findings, true, "the PostgreSQL checks timed out"),
    }
    None
}

async fn try_postgres(
    config: &Config,
    args: &CheckArgs,
    has_witness: bool,
    findings: &Findings,
) -> Result<Option<PositionRow>> {
    let Some((sql, standbys)) = connect_to_all(&config.postgres, findings).await else {
        return Ok(None);
    };
    let config = &expand_for_check(&sql.client, config).await?;
    let server = &Server::new(config, sql, findings.clone()).await?;
    let (client, name) = (&server.sql.client, &config.postgres.slot);
    // The slot of another database is reported below, and says nothing about this one's setup.
    let is_here = |slot: &Slot| {
        slot.database
            .as_ref()
            .is_none_or(|name| *name == server.database)
    };
    let slot = read_slot(client, name).await?.filter(is_here);
    let has_slot = slot.is_some();
    let next = if has_slot {
        Purpose::Run
    } else if let Ok(Some(_)) = position::read(client, name).await {
        if config.recover.automatic {
            Purpose::Run
        } else {
            Purpose::Recover
        }
    } else if let Ok(Some(_)) = ownership::returned(client, name, &config.tables).await {
        Purpose::Run // `init` would refuse after a handback
    } else {
        Purpose::Init
    };
    let purpose = args.purpose.unwrap_or(next);
    security::check(
        server,
        purpose,
        slot.as_ref().and_then(|slot| slot.active_pid),
    )
    .await?;
    slot::settings(server).await?;
    slot::inactive_slots(server).await?;
    slot::check_failover(server, &standbys, has_slot).await?;
    slot::open_transactions(server, Duration::from_secs(args.old_transaction), purpose).await?;
    slot::free_slots(server, has_slot).await?;
    let is_streaming = slot.as_ref().is_some_and(|slot| slot.active_pid.is_some());
    let mut replication = None;
    if slot::free_senders(server, is_streaming).await? {
        replication = server
            .replicate(purpose == Purpose::Run || purpose.creates_slot())
            .await;
    }

    let now = &position::describe(client, config).await?;
    tables::patterns(server).await?;
    tables::prefixes(server).await?;
    tables::columns(server, now).await?;
    publication::updates(server).await?;
    tables::partitions(server, now).await;
    if let Some(name) = publication::subscription(client, now).await? {
        findings.add(
            Warning::Subscription,
            format!("subscription {name} replicates rows into the outbox table: the worker would publish those events a second time"),
            "an outbox table that only the application writes to",
            "when the subscriber has caught up, disable or drop the subscription, then run `outbox-tailer handover --accept`",
        );
    }
    tables::rows(server, now).await?;
    let unordered = order::check(server, now, purpose).await?;
    if matches!(purpose, Purpose::Init | Purpose::Cutover)
        && let Some(missing) =
            grants::missing_role(client, config.postgres.worker_role.as_deref()).await?
    {
        findings.explain(
            Fault::WorkerRole,
            &missing,
            "the role that postgres.worker_role names",
        );
    }
    let other_faults = findings.faults();
    RolePrivileges::new(server, purpose, None)
        .check(args.purpose.is_some())
        .await?;
    let has_privileges = findings.faults() == other_faults;
    if has_privileges {
        tables::cutover_trigger(server, now, has_slot, purpose, args).await?;
    }
    if let Some(slot) = &slot
        && diagnosis::unusable(name, slot, &server.database).is_none()
    {
        slot::check_usable(server, slot).await?;
    }

    let mut witness = replication.as_mut().filter(|_| has_witness);
    if let WitnessConfig::File(path) = &config.witness
        && path
            .parent()
            .is_some_and(|folder| !folder.as_os_str().is_empty() && !folder.is_dir())
        && witness.take().is_some()
    {
        let found = format!(
            "the directory of witness file {} does not exist",
            path.display()
        );
        unusable_witness(findings, found);
    }
    let facts = SnapshotScope {
        config: Some(config),
        witness,
        before_init: true,
    };
    let snapshot = match StateSnapshot::read(client, name, facts).await {
        Err(e) if matches!(e.kind, ErrorKind::Usage | ErrorKind::Refusal(_)) => {
            publication::check(server, now, has_slot, None);
            // Missing privileges are among the findings already.
            if has_privileges {
                let fix = match e.kind {
                    ErrorKind::Usage => "run `outbox-tailer init`",
                    _ => "install the version of outbox-tailer that created schema outbox_tailer",
                };
                findings.add(
                    Fault::SchemaVersion,
                    error_text(&e),
                    "a schema outbox_tailer that matches this version of the program",
                    fix,
                );
            }
            return Ok(None);
        }
        read => read?,
    };
    if let Some(e) = &snapshot.witness_error {
        unusable_witness(findings, error_text(e));
    }
    let has_slot = snapshot.slot.as_ref().is_some_and(is_here);
    let row = snapshot.row.as_ref();
    publication::check(server, now, has_slot, row);
    // After a handback, the pollers deliver and no slot is needed.
    if snapshot.slot.is_some() || snapshot.phase != Some(OwnershipPhase::Returned) {
        let refusal = row.and_then(|row| row.refusal.as_ref());
        let recovers = config.recover.automatic
            && config.prefixes.is_empty()
            && !refusal.is_some_and(|refusal| refusal.is_declined());
        let problems = snapshot.problems().into_iter();
        // `init` would do nothing.
        let awaits_takeover = config.worker.wait_for_takeover && row.is_none();
        let purpose = if awaits_takeover {
            Purpose::Cutover
        } else {
            purpose
        };
        // List what has stopped the stream before anything that is needed to repair it.
        findings.list().splice(
            0..0,
            problems.filter_map(|problem| start_finding(config, problem, purpose, recovers)),
        );
    }
    // The role might not be allowed to read the worker's tables, if they exist at all.
    if let Ok(Some(twin)) = twins::find(client, config, now).await {
        let kind = Warning::SecondSlot.note_if(row.is_some());
        let twin = Finding::of(kind, &twin, "one slot for each table and topic");
        let mut list = findings.list();
        if let Some(not_set_up) = list.iter_mut().find(|found| found.name == NOT_SET_UP) {
            let second = Step::with(
                "for a second slot, run",
                Command::tailer(if purpose == Purpose::Cutover {
                    "cutover"
                } else {
                    "init"
                })
                .option("--accept", "second-slot"),
            );
            *not_set_up = not_set_up
                .clone()
                .advising([&twin.steps[..], &[second]].concat());
        }
        list.insert(0, twin);
    }
    if row.is_none() {
        publication::before_init(server, now, has_slot, purpose).await?;
    } else if has_privileges {
        undelivered::check(server, purpose).await?;
        if now.filtered {
            publication::row_filter_gaps(server, now).await?;
        }
    }
    if let Some(row) = row
        && let Some(change) = destinations::unrecorded_change(client, config, row).await?
    {
        findings.explain(
            Note::TopicChanged,
            &change,
            "the topic that `init` has recorded",
        );
    }
    if config.recover.automatic && has_privileges && matches!(purpose, Purpose::Init | Purpose::Run)
    {
        undelivered::automatic_recovery(server, now, row, &unordered, has_witness).await?;
    }
    Ok(snapshot.row)
}

/// Returns the finding for a problem of the start check, unless another part of `check` examines its
/// subject. `recovers` means that a worker would replace a lost slot by itself.
fn start_finding(
    config: &Config,
    problem: StartProblem,
    purpose: Purpose,
    recovers: bool,
) -> Option<Finding> {
    let severity = match &problem {
        StartProblem::TableMissing(_) => return None,
        StartProblem::PublicationAltered(_) => Severity::Warning,
        StartProblem::Recorded(record)
            if record.lacks_updates() && config.postgres.updates != Some(false) =>
        {
            Severity::Fault
        }
        // Recorded refusals of other kinds may stem from an earlier configuration.
        StartProblem::Recorded(record)
            if !matches!(
                record.kind(),
                Some(Refusal::Poison | Refusal::Fence | Refusal::Gap)
            ) && !record.is_last_event_missing()
                && record.renamed_at().is_none() =>
        {
            return None;
        }
        _ => Severity::Fault,
    };
    let finding = Finding {
        severity,
        ..problem.into()
    };
    let cutover = Command::tailer("cutover");
    let steps = match finding.name {
        NOT_SET_UP if purpose == Purpose::Cutover => vec![Step::run(cutover).followed_by(
            " with the --column or --flag that your pollers use, and with --dry-run first",
        )],
        NOT_SET_UP => vec![
            Step::run(Command::tailer("init")),
            Step::with("or, to migrate from pollers, run", cutover).followed_by(" instead"),
            Step::with(
                "or, from Debezium,",
                Command::tailer("adopt CONNECTOR_FILE"),
            ),
        ],
        "slot_missing" | "slot_lost" | "gap" if recovers => {
            vec![
                "start a worker if none is running: it recovers by itself (recover.automatic)"
                    .into(),
            ]
        }
        _ => return Some(finding),
    };
    Some(finding.advising(steps))
}

fn unusable_witness(findings: &Findings, found: String) {
    findings.add(
        Fault::Witness,
        found,
        "a witness topic or file that the worker can read and write",
        "give the worker access to the witness (for a topic: the Read, Write and Describe ACLs), or correct [witness]",
    );
}

/// Fails unless the server's settings and the role allow a logical slot to be created and streamed.
pub(crate) async fn require_replication(config: &Config) -> Result<()> {
    let server = &Server::connect(config).await?;
    let slot = read_slot(&server.sql.client, &config.postgres.slot).await?;
    slot::wal_level(server);
    slot::free_slots(server, slot.is_some()).await?;
    // Walsenders that are merely busy are a reason to try again, which the connection below reports.
    if server.number("max_wal_senders") == Some(0) {
        slot::free_senders(server, false).await?;
    }
    slot::failover_slots(server);
    require_no_faults(server, None)?;
    ReplicationSession::connect(&config.postgres, &server.sql.endpoint)
        .await
        .map(drop)
}

/// Returns what to change in the server's settings before a slot is created.
pub(crate) async fn settings_for_slot(server: &Server) -> Result<Vec<Finding>> {
    slot::wal_level(server);
    slot::free_slots(server, false).await?;
    slot::wal_limit(server).await?;
    Ok(server.findings.take())
}

/// Fails if the role lacks a privilege for the command, so that the command does not fail halfway
/// through.
pub(crate) async fn require_privileges(config: &Config, purpose: Purpose) -> Result<()> {
    let server = &Server::connect(config).await?;
    let privileges = RolePrivileges::new(server, purpose, None);
    privileges.check(true).await?;
    if server.findings.faults() == 0 {
        return Ok(());
    }
    let owners = Owners::read(server).await?;
    if owners.is_table_owner() {
        return require_no_faults(server, None);
    }
    let log_in = owners.log_in_hint();
    let needs_ownership = server
        .findings
        .list()
        .iter()
        .any(|it| it.is(Fault::Ownership));
    require_no_faults(server, Some(&log_in)).map_err(|error| {
        // The configured login is usually the worker's, so a command never offers it the owner's role.
        let without_sql = Error::usage(error.cause()).with_hint(&log_in);
        if privileges.is_worker_in_place_of_owner(&owners) {
            without_sql
        } else if needs_ownership {
            let lead = "or, unless the worker uses this role, give it what it lacks; for the statements, run";
            without_sql.with_step(Step::with(lead, check_command()))
        } else {
            error
        }
    })
}

/// Replaces the server's error about one missing privilege with all that the running command lacks, and the
/// statements that grant them. The commands of the table's owner are sent to that role instead.
pub(crate) async fn with_missing_grants(config: &Config, error: Error) -> Error {
    let purpose = COMMAND
        .get()
        .and_then(|name| Purpose::from_str(name, false).ok());
    if let Some(purpose) = purpose.filter(|it| !it.creates_slot() && *it != Purpose::Run)
        && is_missing_privilege(&error)
        && let Err(lacked) = require_privileges(config, purpose).await
        && lacked.kind == ErrorKind::Usage
    {
        return lacked;
    }
    with_real_owner(config, error).await
}

/// `alternative` fixes all faults at once.
fn require_no_faults(server: &Server, alternative: Option<&str>) -> Result<()> {
    let mut faults = server.findings.take();
    faults.retain(Finding::is_fault);
    if faults.is_empty() {
        return Ok(());
    }
    let found = Vec::from_iter(faults.iter().map(|fault| fault.found.as_str()));
    let mut error = Error::usage(found.join("; "));
    error = alternative.into_iter().fold(error, Error::with_hint);
    let mut or = if alternative.is_some() { "or " } else { "" };
    for step in faults.iter().flat_map(|fault| &fault.steps) {
        error = match step.command() {
            Some(command) => error.with_step(Step::with(&format!("{or}run"), command.clone())),
            None => error.with_hint(format!("{or}{}", step.text())),
        };
        or = if alternative.is_some() { "and " } else { "" };
    }
    Err(error)
}

/// Returns the faults and then the warnings of the PostgreSQL checks, for the worker's status page.
pub(crate) async fn for_worker(config: &Config) -> Vec<Finding> {
    let findings = Findings::default();
    let args = CheckArgs {
        purpose: Some(Purpose::Run),
        old_transaction: OLD_TRANSACTION_SECONDS,
        ..CheckArgs::default()
    };
    check_postgres(config, &args, false, &findings).await;
    let mut findings = findings.take();
    findings.retain(|finding| finding.severity > Severity::Note);
    findings.sort_by_key(|finding| !finding.is_fault());
    findings
}
