//! `compare`: prints the configuration, the steps and the differences of a takeover from a poller.
//! It only reads the table and the topics.

mod report;

use std::collections::BTreeSet;
use std::path::Path;

use tokio_postgres::Client;

use self::report::{Alternative, CompareReport};
use crate::check::server::Server;
use crate::cli::args::CompareArgs;
use crate::config::accept::Acceptable;
use crate::config::draft::{self, Draft, DraftFile, WAIT_FOR_TAKEOVER};
use crate::config::{self, Config, Overrides, TableConfig, qualified, reject_with_hint};
use crate::core::{Diagnostic, Step, quote};
use crate::error::{Error, Result};
use crate::migration::cutover::preview;
use crate::migration::steps::{self, Activity, Operator, Takeover};
use crate::outbox::order::{EventOrder, order_of};
use crate::outbox::reading::READ_TABLE;
use crate::output::Report as _;
use crate::postgres::Query;
use crate::postgres::catalog::columns::{check_columns, read_columns, unsuitable_types};
use crate::postgres::catalog::descriptor::table_parameters;
use crate::predecessor::{self, BUILT_AT_COMMIT, FlagMark, PollerKind, Subject, Survey};
use crate::setup::trigger::FlagArgs;
use crate::state::slot::updates::UpdateFacts;
use crate::state::tables::{self, Scope};

/// The file to which the steps tell the user to save a new configuration.
const DEFAULT_FILE: &str = "outbox-tailer.toml";

/// The present use of the configured replication slot.
#[derive(PartialEq)]
enum SlotUse {
    None,
    ThisOutbox,
    Other,
}

/// Prints the report, and returns its exit code.
pub(crate) async fn compare(
    file: Option<&Path>,
    flags: &Overrides,
    args: &CompareArgs,
) -> Result<u8> {
    if let Some(path) = &args.write {
        reject_with_hint(
            path.symlink_metadata().is_ok(),
            format!("could not write {}, because it exists", path.display()),
            "name another file with --write",
        )?;
    }
    let report = match &args.table {
        Some(table) => for_new_table(&Draft::read(file, flags)?, table, args).await?,
        None => {
            let config = config::load(file, config::environment(), flags)?;
            for_configuration(config, file, args).await?
        }
    };
    report.emit(args.json)
}

async fn for_configuration(
    config: Config,
    file: Option<&Path>,
    args: &CompareArgs,
) -> Result<CompareReport> {
    config.require_table("compare")?;
    let config = &tables::expand_connecting(&config, Scope::Matching).await?;
    reject_with_hint(
        config.tables.iter().all(|table| table.is_default),
        "the configuration has no outbox table",
        "name the poller's table with --table, and its topic with --topic",
    )?;
    let server = &Server::connect(config).await?;
    let client = &server.sql.client;
    check_columns(client, &config.tables).await?;
    let slot = slot_use(client, config).await?;
    let has_begun = slot == SlotUse::ThisOutbox;
    let mut survey = Survey::take(Subject::Configured { config, has_begun }, client).await?;
    let operator = Operator::choose(client, &config.tables[0], true).await?;
    let mut first = Vec::new();
    if !survey.report.settings.is_empty() {
        first.push(Step::new(
            "apply the suggested settings, and run this command again",
        ));
    }
    if !config.worker.wait_for_takeover {
        first.push(Step::new(format!(
            "set {WAIT_FOR_TAKEOVER} in [worker], so that the worker can start first"
        )));
    }
    let mut takeover = Takeover {
        tables: &config.tables,
        file: file.map(|file| file.to_string_lossy().into_owned()),
        owner: (!operator.is_current).then_some(&operator.role),
        has_order: ensure_order(client, &mut survey).await?,
        keys_move: survey.report.keys_move,
        accepted: BTreeSet::new(),
        leave_unpublished: args.leave_unpublished.clone(),
        activity: Activity::read(client, &config.tables).await?,
    };
    plan(
        server,
        &operator,
        &mut survey,
        &mut takeover,
        &slot,
        first,
        args,
    )
    .await
}

async fn for_new_table(draft: &Draft, table: &str, args: &CompareArgs) -> Result<CompareReport> {
    let topics = &args.topic;
    let subject = Subject::New {
        draft,
        table,
        topics,
    };
    let config = &subject.config()?;
    reject_with_hint(
        config.tables.is_empty(),
        "--table cannot be a pattern",
        "name one of its tables, or compare a configuration file that has the pattern",
    )?;
    let server = &Server::connect(config).await?;
    let (client, outbox) = (&server.sql.client, &config.tables[0]);
    reject_with_hint(
        read_columns(client, outbox).await?.is_empty(),
        format!(
            "table {} does not exist in database {}",
            outbox.name(),
            quote::identifier(&server.database)
        ),
        "correct --table, which is case-sensitive and can begin with the schema, or the connection string",
    )?;
    let mut survey = Survey::take(subject, client).await?;
    let operator = Operator::choose(client, outbox, false).await?;
    let has_order = ensure_order(client, &mut survey).await?;
    let file = draft.file(
        &config.postgres,
        &operator.role,
        &survey.kafka,
        &survey.outbox,
    )?;
    let path = args.write.as_deref().unwrap_or(Path::new(DEFAULT_FILE));
    let mut takeover = Takeover {
        tables: &config.tables,
        file: Some(path.to_string_lossy().into_owned()),
        owner: None,
        has_order,
        keys_move: survey.report.keys_move,
        accepted: BTreeSet::new(),
        leave_unpublished: args.leave_unpublished.clone(),
        activity: Activity::read(client, &config.tables).await?,
    };
    let first = complete_file(&file, args);
    let slot = slot_use(client, config).await?;
    let mut report = plan(
        server,
        &operator,
        &mut survey,
        &mut takeover,
        &slot,
        first,
        args,
    )
    .await?;
    if let Some(path) = &args.write {
        draft::write_new(path, &file.with_hints)?;
        report.written_to = takeover.file;
    }
    report.configuration = Some(file.text);
    Ok(report)
}

/// Returns the steps after which a new configuration is ready.
fn complete_file(file: &DraftFile, args: &CompareArgs) -> Vec<Step> {
    let mut steps = Vec::new();
    if args.write.is_none() {
        steps.push(format!(
            "save the configuration as {DEFAULT_FILE}, or run this command again with --write"
        ));
    }
    let variable = file.url_variable.iter();
    steps.extend(variable.map(|name| format!("unset {name}, which would override postgres.url")));
    if !file.withheld.is_empty() {
        let keys = quote::text(&file.withheld.join(", ")).into_owned();
        steps.push(format!("add {keys} to the file, unless variables set them"));
    }
    steps.into_iter().map(Step::new).collect()
}

/// Completes the report with the steps that follow `steps`.
async fn plan(
    server: &Server,
    operator: &Operator,
    survey: &mut Survey,
    takeover: &mut Takeover<'_>,
    slot: &SlotUse,
    mut steps: Vec<Step>,
    args: &CompareArgs,
) -> Result<CompareReport> {
    let given = args.leave_unpublished.as_deref();
    let (account, choices) = predecessor::account(survey, given).await?;
    if let Some(found) = predecessor::leave_unpublished(survey) {
        let both = given.map(|given| format!("({given}) OR {found}"));
        takeover.leave_unpublished = both.or(Some(found));
    }
    let (mut report, config) = (CompareReport::new(survey), &survey.config);
    report.account = account;
    report.choices.extend(choices);
    let name = &config.postgres.slot;
    if *slot == SlotUse::ThisOutbox {
        report.steps = vec![Step::new(format!(
            "replication slot {name} already streams this table, so keep its configuration, and finish or undo that takeover"
        ))];
        return Ok(report);
    }
    if *slot == SlotUse::Other {
        report.choices.push(format!(
            "replication slot {name} is in use; choose other names with --slot and --publication, or in [postgres]"
        ));
    }
    if !operator.is_owner {
        report.choices.push(
            "the table's owner cannot log in; put a role that is a member of it into postgres.url"
                .to_owned(),
        );
    }
    let unsuitable = unsuitable_types(&server.sql.client, &config.tables).await?;
    report
        .choices
        .extend(unsuitable.iter().map(Diagnostic::to_string));
    let refusals = refusals_of_cutover(&server.sql.client, survey).await?;
    if !refusals.is_empty() {
        report.choices.extend(refusals.iter().map(Error::line));
        report.steps = refusals
            .iter()
            .flat_map(|it| it.diagnostic().steps())
            .collect();
        return Ok(report);
    }
    let updates = UpdateFacts::before_setup(&server.sql.client, config).await?;
    if let Err(refusal) = updates.require() {
        report.choices.push(refusal.line());
        steps.insert(
            0,
            Step::new("settle the open choice about updates, because no option accepts it"),
        );
    }
    // After the takeover, no poller waits for a due time any more.
    let (delayed, unproven) = predecessor::delayed_rows(&server.sql.client, config).await?;
    let warnings = (delayed.iter()).map(|it| format!("warning: {}", it.diagnostic));
    let notes = unproven.iter().map(|due| format!("note: {}", due.note()));
    report.messages.splice(..0, warnings.chain(notes));
    let kinds = &survey.comparison.kinds;
    let is_updated = |kind| takeover.activity.has_other_updates(kind);
    if kinds.iter().any(is_updated) {
        report.messages.push(BUILT_AT_COMMIT.to_owned());
    }
    if !delayed.is_empty() {
        report.add_difference();
    }
    let differences = survey.report.differences.iter().chain(&delayed);
    takeover.accepted = differences.map(|it| it.name).collect();
    let mut open = takeover.accepted.clone();
    open.extend(report.has_open_choices().then_some(Acceptable::OpenChoices));
    open.retain(|name| !args.accepted.includes(*name));
    // The steps themselves answer the next choice.
    if !matches!(&**kinds, [kind] if kind.is_complete()) {
        report.choices.push("the sample does not show for certain how the poller finds its pending rows; look at its code".to_owned());
    }
    if let [kind] = &**kinds {
        report.poller = Some(kind.clone());
    }
    if !open.is_empty() {
        report.withhold_steps(&Acceptable::options(open));
        return Ok(report);
    }
    steps.extend(steps::prepare_server(server, operator).await?);
    if config.kafka.properties.contains_key("security.protocol") {
        steps.push(Step::new(
            "if Kafka has an authorizer, grant the worker's ACLs (docs/setup.md#2-kafka)",
        ));
    }
    if let [kind] = &**kinds {
        steps.extend(takeover.steps(kind));
    } else {
        report.alternatives = Vec::from_iter(kinds.iter().map(|kind| Alternative {
            poller: kind.clone(),
            steps: takeover.steps(kind),
        }));
    }
    report.steps = steps;
    Ok(report)
}

/// Returns what `cutover` would refuse for this kind of poller, and no option accepts.
async fn refusals_of_cutover(client: &Client, survey: &Survey) -> Result<Vec<Error>> {
    let (column, flag) = match &survey.comparison.kinds[..] {
        [PollerKind::Timestamp { column }] => (column, FlagArgs::default()),
        // Without its values, a constraint that ties the flag to the timestamp would seem to fail.
        [
            PollerKind::Flag(FlagMark {
                column,
                timestamp,
                pending: Some(pending),
                delivered: Some(delivered),
                ..
            }),
        ] => {
            let flag = FlagArgs {
                flag: Some(column.clone()),
                pending: pending.clone(),
                delivered: delivered.clone(),
            };
            (timestamp, flag)
        }
        _ => return Ok(Vec::new()),
    };
    Box::pin(preview::refusals_as_reader(
        client,
        &survey.config,
        column,
        flag,
    ))
    .await
}

async fn oid_of(client: &impl Query, table: &TableConfig) -> Result<u32> {
    let sql = "SELECT $1::text::regclass::oid";
    client.one(READ_TABLE, sql, &[&qualified(table)]).await
}

/// Returns whether a column orders the events of each key. If the takeover will publish stored rows,
/// this sets `order` in a new configuration where it can.
async fn ensure_order(client: &impl Query, survey: &mut Survey) -> Result<bool> {
    let mut has_order = true;
    for table in survey.config.tables.iter().filter(|table| table.has_key()) {
        let order = order_of(client, table, oid_of(client, table).await?).await?;
        has_order &= !matches!(order, EventOrder::Unknown | EventOrder::CommitTimes);
    }
    Ok(has_order
        || match survey.comparison.kinds.clone().as_slice() {
            [PollerKind::RemembersId { column, .. }] => survey.set_order(column.as_deref()),
            [PollerKind::Deletes { .. }] => survey.set_order(None),
            _ => false,
        })
}

/// Reads only the system catalogs, because the role might have no privilege on the worker's tables.
async fn slot_use(client: &impl Query, config: &Config) -> Result<SlotUse> {
    let sql = "SELECT database IS NOT DISTINCT FROM current_database() AND EXISTS (
                 SELECT FROM pg_publication_tables, unnest($3::text[], $4::text[]) AS w(schema, name)
                 WHERE pubname::text = $2 AND schemaname = w.schema AND tablename = w.name)
               FROM pg_replication_slots WHERE slot_name::text = $1";
    let (postgres, (schemas, names)) = (&config.postgres, table_parameters(&config.tables));
    let what = "read the replication slots";
    let found = client
        .optional(
            what,
            sql,
            &[&postgres.slot, &postgres.publication, &schemas, &names],
        )
        .await?;
    Ok(match found {
        None => SlotUse::None,
        Some(true) => SlotUse::ThisOutbox,
        Some(false) => SlotUse::Other,
    })
}
