//! The steps of a takeover from a poller, which `compare` prints.

use super::cutover::cautions;
use crate::check::{self, server::Server};
use crate::config::{TableConfig, qualified};
use crate::core::quote::{self, Command, identifier};
use crate::core::{Step, step::Role};
use crate::error::Result;
use crate::postgres::{Query, apply, errors::allow_replication, from_row};
use crate::predecessor::{FlagMark, PollerKind};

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
                   r.rolreplication OR r.rolsuper AS can_replicate,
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
        let mut steps = vec![Step::new(cautions::SECOND_PRODUCER)];
        match kind {
            PollerKind::Timestamp { column } => {
                let cutover = self
                    .command("cutover")
                    .option("--column", column)
                    .flag("--no-flag");
                steps.extend(self.with_trigger(column, column, cutover));
            }
            PollerKind::Flag(flag) => steps.extend(self.with_flag(flag)),
            PollerKind::OtherMark { .. } => {
                return vec![Step::new(
                    "cutover cannot use such a column; change the poller to select by a flag, or by a timestamp that is NULL in pending rows, and run this command again",
                )];
            }
            PollerKind::RemembersId {
                column,
                is_transaction_id,
            } => {
                steps.extend(self.after_id(column.as_deref(), *is_transaction_id));
            }
            PollerKind::Deletes {
                has_only_pending_rows: true,
            } => steps.extend(self.after_deletes()),
            PollerKind::Deletes {
                has_only_pending_rows: false,
            } => {
                return vec![Step::new(
                    "some stored rows have a record, or might have one, and a takeover would repeat them; let the poller catch up, stop it, and run this command again (docs/migration.md#pollers-that-delete-their-rows)",
                )];
            }
        }
        if self.keys_move {
            steps.push(Step::new("wait until consumers have read the poller's records, because keys move to other partitions"));
        }
        let run = Step::with("start the worker with", self.command("run"));
        steps.push(run.followed_by(", and alert on its metric outbox_tailer_slot_lag_seconds"));
        steps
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
                "cutover refuses while rows stay at {} in column {column}; the pending value publishes them, late or a second time, and the delivered value gives them up",
                listed(&flag.others)
            )).lossy());
        }
        if flag.pending.is_none() || flag.delivered.is_none() {
            steps.push(Step::new(format!(
                "read the values of column {column} from the poller's code, and put them in place of PENDING_VALUE or DELIVERED_VALUE; if a pending row has NULL, first change the application and the poller to use a value"
            )));
        }
        let cutover = (self.command("cutover").option("--column", &flag.timestamp))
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
    fn with_trigger(&self, timestamp: &str, selected: &str, cutover: Command) -> [Step; 3] {
        let selected = quote::quoted_identifier(selected);
        [
            Step::new(format!(
                "look for jobs that delete rows: {}",
                cautions::cleanup_jobs(timestamp)
            )),
            self.setup(
                "while the application and the poller keep running, run",
                cutover,
            ),
            Step::new(format!(
                "stop the poller; unless it selects rows by column {selected}, it has also published the newest events, and those arrive twice"
            )),
        ]
    }

    fn after_id(&self, column: Option<&str>, is_transaction_id: bool) -> [Step; 5] {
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
        let cutover = (self.command("cutover").flag("--after-id LAST_ID"))
            .option("--id-column", column.unwrap_or("ID_COLUMN"));
        [
            Step::new(cautions::OTHER_CLEANUP_JOBS),
            Step::new(
                "stop the poller, and do not start it again; the application can keep writing",
            ),
            Step::new(format!(
                "in the next commands, replace LAST_ID with {last}{name}"
            )),
            self.setup(
                "check that no row up to that id lacks its record, with",
                cutover.clone().flag("--dry-run"),
            ),
            self.setup("run", cutover),
        ]
    }

    fn after_deletes(&self) -> [Step; 3] {
        let init = self.command("init").flag("--publish-existing");
        let publish = match self.has_order {
            true => self.setup("publish the rows that it has left, with", init),
            false => self
                .setup(
                    "publish the rows that it has left, with",
                    init.flag("--any-order"),
                )
                .giving_up("can reorder those of one key, unless you set order in [[outbox]]"),
        };
        [
            Step::new("set prune.retention, because nothing else will delete the published rows"),
            Step::new(
                "stop the poller, and do not start it again; the application can keep writing, and only an event that the poller has sent without deleting its row arrives twice",
            ),
            publish,
        ]
    }

    /// Returns the step for a command that the table's owner must run.
    fn setup(&self, lead: &str, command: Command) -> Step {
        let step = Step::with(lead, command);
        match self.owner {
            Some(owner) => step.followed_by(&format!(
                ", with OUTBOX_TAILER_DATABASE_URL set to log in as role {}",
                quote::quoted_identifier(owner)
            )),
            None => step,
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
