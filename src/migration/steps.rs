//! The steps of a takeover from a poller, which `compare` prints.

use std::collections::BTreeSet;

use super::cutover::cautions;
use crate::check::{self, server::Server};
use crate::config::accept::Acceptable;
use crate::config::{TableConfig, qualified};
use crate::core::quote::{self, Command, identifier};
use crate::core::{Step, step::Role};
use crate::error::Result;
use crate::postgres::{Query, apply, errors::allow_replication, from_row};
use crate::predecessor::{FlagMark, PollerKind};
use crate::state::takeover::go_ahead_step;

/// The role that should run the takeover's commands.
#[apply(from_row)]
pub(crate) struct Operator {
    pub role: String,
    pub is_current: bool,
    /// Whether it has the privileges of the table's owner.
    pub is_owner: bool,
    can_replicate: bool,
    can_create: bool,
}

impl Operator {
    /// Chooses the current role if it has the owner's privileges, and otherwise the owner. A superuser
    /// would own the worker's tables, so it is chosen only if it `is_configured`, or the owner cannot log in.
    pub(crate) async fn choose(
        client: &impl Query,
        table: &TableConfig,
        is_configured: bool,
    ) -> Result<Self> {
        let sql = "
            SELECT r.rolname::text AS role, r.oid = me.oid AS is_current, pg_has_role(r.oid, owner.oid, 'USAGE') AS is_owner,
                   r.rolreplication OR r.rolsuper OR EXISTS (
                     SELECT FROM pg_roles g WHERE g.rolname = 'rds_replication' AND pg_has_role(r.oid, g.oid, 'MEMBER')) AS can_replicate,
                   has_database_privilege(r.oid, current_database(), 'CREATE')
                     AND has_database_privilege(r.oid, current_database(), 'TEMPORARY') AS can_create
            FROM pg_class c JOIN pg_roles owner ON owner.oid = c.relowner JOIN pg_roles me ON me.rolname = current_user
            JOIN pg_roles r ON r.oid = CASE
              WHEN NOT owner.rolcanlogin OR (pg_has_role(owner.oid, 'USAGE') AND ($2 OR NOT me.rolsuper)) THEN me.oid ELSE owner.oid END
            WHERE c.oid = $1::text::regclass";
        let what = "read the owner of the outbox table";
        client
            .one(what, sql, &[&qualified(table), &is_configured])
            .await
    }
}

/// Returns the steps after which the server and the role allow a logical replication slot.
pub(crate) async fn prepare_server(server: &Server, operator: &Operator) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for finding in check::settings_for_slot(server).await? {
        let found = &finding.found;
        steps.extend(finding.steps.iter().map(|step| match step.command() {
            Some(command) => Step::with(&format!("{found}, so run"), command.clone()),
            None => Step::new(format!("{found}; to change that: {}", step.text())),
        }));
    }
    let role = identifier(&operator.role);
    if !operator.can_replicate && operator.is_owner {
        steps.push(Step::run(Command::sql(&allow_replication(&role))));
    }
    if !operator.can_create && operator.is_owner {
        let database = identifier(&server.database);
        let grant = format!("GRANT CREATE, TEMPORARY ON DATABASE {database} TO {role};");
        steps.push(Step::run(Command::sql(&grant)).by(Role::Superuser));
    }
    Ok(steps)
}

/// The facts on which the steps for any kind of poller depend.
pub(crate) struct Takeover<'a> {
    pub tables: &'a [TableConfig],
    /// The configuration file that the commands must name, if any.
    pub file: Option<String>,
    /// The owner as which the user must log in for the setup, unless the configuration does.
    pub owner: Option<&'a str>,
    /// Whether a column orders the stored events of each key.
    pub has_order: bool,
    pub keys_move: bool,
    /// The findings that the takeover's command must accept.
    pub accepted: BTreeSet<Acceptable>,
    /// The condition for the rows that the poller will not deliver soon, if there are any.
    pub leave_unpublished: Option<String>,
    pub activity: Activity,
}

/// What PostgreSQL's statistics show of the tables, which decides whether a caution applies.
#[apply(from_row)]
pub(crate) struct Activity {
    /// Whether a job might remove rows. It might if there are no statistics, or partitions to drop.
    may_lose_rows: bool,
    inserts: i64,
    updates: i64,
}

impl Activity {
    pub(crate) async fn read(client: &impl Query, tables: &[TableConfig]) -> Result<Self> {
        let sql = "
            SELECT coalesce(bool_or(c.relkind = 'p' OR s.n_tup_del > 0 OR s.n_tup_ins = 0), true) AS may_lose_rows,
                   coalesce(sum(s.n_tup_ins), 0)::bigint AS inserts, coalesce(sum(s.n_tup_upd), 0)::bigint AS updates
            FROM unnest($1::text[]) name
            JOIN pg_class c ON c.oid = name::regclass OR c.oid IN (SELECT relid FROM pg_partition_tree(name::regclass))
            LEFT JOIN pg_stat_all_tables s ON s.relid = c.oid";
        let names = Vec::from_iter(tables.iter().map(qualified));
        let what = "read the statistics of the outbox table";
        client.one(what, sql, &[&names]).await
    }

    /// Returns whether rows are updated more often than a poller of this kind explains.
    pub(crate) fn has_other_updates(&self, kind: &PollerKind) -> bool {
        match kind {
            PollerKind::RemembersId { .. } | PollerKind::Deletes { .. } => self.updates > 0,
            _ => self.updates > self.inserts,
        }
    }
}

/// Describes a kind of poller, as the predicate of "the poller".
pub(crate) fn describe(kind: &PollerKind) -> String {
    let name = |column: &String| quote::quoted_identifier(column);
    match kind {
        PollerKind::Timestamp { column } => {
            format!("sets the timestamp {} of a delivered row", name(column))
        }
        PollerKind::Flag(flag) => {
            let value = |value: &Option<String>| {
                value
                    .as_deref()
                    .map_or("an unknown value".to_owned(), quote::value)
            };
            let (from, to) = (value(&flag.pending), value(&flag.delivered));
            format!(
                "changes column {} of a delivered row from {from} to {to}",
                name(&flag.column)
            )
        }
        PollerKind::RemembersId {
            column: Some(column),
            ..
        } => {
            format!("remembers how far it has got in column {}", name(column))
        }
        PollerKind::RemembersId { column: None, .. } => {
            "remembers how far it has got in some column".to_owned()
        }
        PollerKind::OtherMark { column } => {
            format!("marks a delivered row in column {}", name(column))
        }
        PollerKind::Deletes { .. } => "deletes a delivered row".to_owned(),
    }
}

impl Takeover<'_> {
    /// Returns the steps from a running poller of this kind to a running worker.
    pub(crate) fn steps(&self, kind: &PollerKind) -> Vec<Step> {
        match kind {
            PollerKind::Timestamp { column } => {
                let cutover = self
                    .takeover_command("cutover")
                    .option("--column", column)
                    .flag("--no-flag");
                self.with_trigger(column, column, cutover)
            }
            PollerKind::Flag(flag) => self.with_flag(flag),
            PollerKind::OtherMark { .. } => vec![Step::new(
                "cutover cannot use such a column; change the poller to select by a flag, or by a timestamp that is NULL in pending rows, and run this command again",
            )],
            PollerKind::RemembersId {
                column,
                is_transaction_id,
            } => self.after_id(column.as_deref(), *is_transaction_id),
            PollerKind::Deletes {
                has_only_pending_rows: true,
            } => self.after_deletes(),
            PollerKind::Deletes {
                has_only_pending_rows: false,
            } => vec![Step::new(
                "some stored rows have a record, or might have one, and a takeover would repeat them; let the poller catch up, stop it, and run this command again (docs/migration.md#pollers-that-delete-their-rows)",
            )],
        }
    }

    fn with_flag(&self, flag: &FlagMark) -> Vec<Step> {
        let mut steps = Vec::new();
        let column = quote::quoted_identifier(&flag.column);
        for table in self.tables.iter().filter(|_| !flag.has_timestamp) {
            let (schema, name) = (identifier(&table.schema), identifier(&table.table));
            let add = format!(
                "ALTER TABLE {schema}.{name} ADD COLUMN IF NOT EXISTS {} timestamptz;",
                identifier(&flag.timestamp)
            );
            steps.push(Step::with(
                "add the column that the cutover trigger needs, with",
                Command::sql(&add),
            ));
        }
        let listed = |values: &[String]| {
            Vec::from_iter(values.iter().map(|value| quote::value(value))).join(" or ")
        };
        if !flag.also_delivered.is_empty() {
            steps.push(Step::new(format!(
                "cutover refuses while rows stay at {} in column {column}; the sampled ones have a record, so give those that are published the delivered value",
                listed(&flag.also_delivered)
            )));
        }
        if !flag.others.is_empty() {
            steps.push(Step::new(format!(
                "cutover refuses while rows stay at {} in column {column}; the pending value publishes them, late or a second time, and --leave-unpublished with a condition that selects them keeps them unpublished",
                listed(&flag.others)
            )));
        }
        if flag.pending.is_none() || flag.delivered.is_none() {
            steps.push(Step::new(format!(
                "read the values of column {column} from the poller's code, and put them in place of PENDING_VALUE or DELIVERED_VALUE; if a pending row has NULL, first change the application and the poller to use a value"
            )));
        }
        let cutover = (self
            .takeover_command("cutover")
            .option("--column", &flag.timestamp))
        .option("--flag", &flag.column)
        .option(
            "--pending",
            flag.pending.as_deref().unwrap_or("PENDING_VALUE"),
        )
        .option(
            "--delivered",
            flag.delivered.as_deref().unwrap_or("DELIVERED_VALUE"),
        );
        steps.extend(self.with_trigger(&flag.timestamp, &flag.column, cutover));
        steps
    }

    /// `selected` is the column by which the poller selects its rows.
    fn with_trigger(&self, timestamp: &str, selected: &str, cutover: Command) -> Vec<Step> {
        let selected = quote::quoted_identifier(selected);
        let mut steps = Vec::new();
        if self.activity.may_lose_rows {
            let jobs = cautions::cleanup_jobs(timestamp);
            steps.push(Step::new(format!("look for jobs that delete rows: {jobs}")));
        }
        steps.push(self.start_worker());
        steps.push(self.setup(
            "while the application and the poller keep running, run",
            cutover,
        ));
        if self.keys_move {
            let go_ahead = go_ahead_step(self.command("cutover"));
            steps.push(
                self.as_owner(
                    go_ahead.followed_by(", because keys move; new events wait until then"),
                ),
            );
        }
        steps.extend([
            Step::new(format!(
                "stop the poller; unless it selects rows by column {selected}, events arrive twice until then"
            )),
            Step::new(cautions::SECOND_PRODUCER),
            Step::new(format!(
                "resetting column {selected} no longer sends an event again; use `{}` for that",
 self.command("backfill")
            )),
        ]);
        steps
    }

    fn after_id(&self, column: Option<&str>, is_transaction_id: bool) -> Vec<Step> {
        let last = match is_transaction_id {
            true => {
                "the last transaction id that it has stored, minus 1; that transaction's events can arrive twice"
            }
            false => "the last id that it has published",
        };
        let name = match column {
            Some(_) => "",
            None => ", and ID_COLUMN with the column of that id, whose values must increase",
        };
        let cutover = (self.takeover_command("cutover").flag("--after-id LAST_ID"))
            .option("--id-column", column.unwrap_or("ID_COLUMN"));
        let mut steps = Vec::new();
        if self.activity.may_lose_rows {
            steps.push(Step::new(cautions::OTHER_CLEANUP_JOBS));
        }
        steps.extend(self.replace_poller(""));
        steps.extend([
            Step::new(format!(
                "in the next commands, replace LAST_ID with {last}{name}"
            )),
            self.setup(
                "check that no row up to that id lacks its record, with",
                cutover.clone().flag("--dry-run"),
            ),
            self.setup("run", cutover),
        ]);
        steps
    }

    fn after_deletes(&self) -> Vec<Step> {
        let init = self.takeover_command("init").flag("--publish-existing");
        let publish = match self.has_order {
            true => self.setup("publish the rows that it has left, with", init),
            false => self
                .setup(
                    "publish the rows that it has left, with",
                    init.flag("--any-order"),
                )
                .giving_up("can reorder those of one key, unless you set order in [[outbox]]"),
        };
        let mut steps = vec![Step::new(
            "set prune.retention, because nothing else will delete the published rows",
        )];
        steps.extend(
            self.replace_poller(
                ", and one that it has sent without deleting its row arrives twice",
            ),
        );
        steps.push(publish);
        steps.push(Step::new(cautions::SECOND_PRODUCER));
        steps
    }

    /// Returns the steps before a command that itself publishes the rows of a stopped poller.
    fn replace_poller(&self, caution: &str) -> Vec<Step> {
        let stop = format!(
            "stop the poller for good; the application can keep writing, but events wait until the last command below{caution}"
        );
        let mut steps = vec![self.start_worker(), Step::new(stop)];
        if self.keys_move {
            steps.push(Step::new("wait until consumers have read the poller's records, because keys move to other partitions"));
        }
        steps
    }

    fn start_worker(&self) -> Step {
        Step::with(
            "alert on outbox_tailer_slot_lag_seconds, and start the worker, which stands by for now, with",
            self.command("run"),
        )
    }

    /// Returns the step for a command that the table's owner must run.
    fn setup(&self, lead: &str, command: Command) -> Step {
        self.as_owner(Step::with(lead, command))
    }

    fn as_owner(&self, step: Step) -> Step {
        match self.owner {
            Some(owner) => step.followed_by(&format!(
                ", with OUTBOX_TAILER_DATABASE_URL set to log in as role {}",
                quote::quoted_identifier(owner)
            )),
            None => step,
        }
    }

    fn takeover_command(&self, name: &'static str) -> Command {
        let mut command = self.command(name);
        for finding in &self.accepted {
            command = command.option("--accept", finding.name());
        }
        match &self.leave_unpublished {
            Some(condition) => command.option("--leave-unpublished", condition),
            None => command,
        }
    }

    fn command(&self, name: &'static str) -> Command {
        let command = Command::tailer(name);
        match &self.file {
            Some(file) => command.option("--config", file),
            None => command,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_order(kind: &PollerKind, keys_move: bool, expected: &[&str]) {
        let takeover = Takeover {
            tables: &[],
            file: None,
            owner: None,
            has_order: true,
            keys_move,
            accepted: BTreeSet::from_iter(keys_move.then_some(Acceptable::MovedKeys)),
            leave_unpublished: None,
            activity: Activity {
                may_lose_rows: false,
                inserts: 1,
                updates: 1,
            },
        };
        let steps = takeover.steps(kind);
        assert_eq!(steps.len(), expected.len(), "{steps:#?}");
        for (step, part) in steps.iter().zip(expected) {
            assert!(step.text().contains(part), "{part}: {steps:#?}");
        }
    }

    #[test]
    fn the_worker_starts_before_the_cutover_and_the_senders_stop_after_it() {
        let column = "sent_at".to_owned();
        let kind = PollerKind::Timestamp { column };
        let mut expected = vec![
            "tailer run",
            "tailer cutover",
            "stop the poller",
            "sends events itself",
            "backfill",
        ];
        assert_order(&kind, false, &expected);
        expected.splice(1..2, ["--accept moved-keys", "--consumers-caught-up"]);
        assert_order(&kind, true, &expected);
    }

    #[test]
    fn consumers_catch_up_before_a_command_publishes_moved_keys() {
        let kind = PollerKind::Deletes {
            has_only_pending_rows: true,
        };
        let expected = [
            "prune.retention",
            "tailer run",
            "events wait",
            "consumers",
            "--publish-existing",
            "sends events itself",
        ];
        assert_order(&kind, true, &expected);
    }
}
