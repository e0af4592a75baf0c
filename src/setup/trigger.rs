//! The cutover trigger, which writes the ownership column of each outbox row, and the checks that a
//! table can have it.

pub(crate) mod dependents;
mod function;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_postgres::error::SqlState;

use self::dependents::{Dependency, Dependent, dependents};
pub(crate) use self::function::TriggerMode;
use self::function::{ATTEMPT_COMMENT, Equality, HANDLER};
use crate::config::{TableConfig, qualified};
use crate::core::outbox_event::{HELD_FOR_POLLERS, STREAM_OWNED};
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Step, step::Role};
use crate::error::{Error, Result, after_rename};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::{CouldNot, Query, apply, from_row};
use crate::state::rows::ownership::{OwnerColumn, midnight};

/// Selects the OIDs of table `$1` and of its partitions, as `relid`.
const TREE: &str =
    "(SELECT $1::oid AS relid UNION SELECT relid::oid FROM pg_partition_tree($1::oid))";

const READ_TRIGGERS: &str = "read the triggers of the outbox table";
const READ_CONSTRAINTS: &str = "read the constraints of the outbox table";

/// The trigger's name. PostgreSQL fires triggers in name order, so the `~` makes this one fire
/// last.
const TRIGGER: &str = "~outbox_tailer";

/// Follows any advice to use `--flag`, whose default values suit only a boolean.
pub(crate) const FLAG_VALUES: &str =
    "unless the --flag column is a boolean, also give its values with --pending and --delivered";

/// The advice once a value has proven wrong.
pub(crate) const SPECIFY_VALUES: &str =
    "specify the pollers' values with --pending and --delivered";

/// A flag or status column by which pollers distinguish pending from delivered rows. The cutover
/// trigger keeps it consistent with the ownership column. It is stored as JSON in the comment on
/// the trigger function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlagColumn {
    pub column: String,
    pub pending: String,
    pub delivered: String,
}

#[derive(Debug, Clone, Default, clap::Args)]
pub struct FlagArgs {
    /// Flag or status column by which pollers select rows; the cutover trigger also sets it
    #[arg(long, value_name = "NAME")]
    pub flag: Option<String>,
    /// Value of the --flag column in an unpublished row
    #[arg(long, default_value = "false", value_name = "VALUE", requires = "flag")]
    pub pending: String,
    /// Value that pollers write to the --flag column after publishing a row
    #[arg(long, default_value = "true", value_name = "VALUE", requires = "flag")]
    pub delivered: String,
}

impl FlagArgs {
    pub(crate) fn to_flag(&self) -> Option<FlagColumn> {
        Some(FlagColumn {
            column: self.flag.clone()?,
            pending: self.pending.clone(),
            delivered: self.delivered.clone(),
        })
    }
}

impl FlagColumn {
    /// Returns the `--flag`, `--pending` and `--delivered` options that specify this flag.
    pub(crate) fn options(&self) -> String {
        [
            ("--flag", &self.column),
            ("--pending", &self.pending),
            ("--delivered", &self.delivered),
        ]
        .map(|(name, value)| quote::option(name, value))
        .join(" ")
    }

    /// Returns the column's name, its pending value and its delivered value, quoted for SQL.
    pub(crate) fn quoted(&self) -> [String; 3] {
        [
            escape_identifier(&self.column),
            escape_literal(&self.pending),
            escape_literal(&self.delivered),
        ]
    }

    /// Returns the values of this column that the table's `delayed` setting names.
    pub(crate) fn delayed_values(&self, table: &TableConfig) -> Vec<String> {
        let delayed = table.delayed.iter();
        let of_flag = delayed.filter(|delayed| delayed.column.0.contains(&self.column));
        of_flag.flat_map(|delayed| delayed.values.clone()).collect()
    }

    /// Returns why the trigger cannot maintain this flag column, for example because the existing
    /// trigger uses another one, which is `known`.
    async fn obstacle(
        &self,
        client: &impl Query,
        table: u32,
        known: Option<&Self>,
    ) -> Result<Option<Diagnostic>> {
        let problem = |fact: String| Some(Diagnostic::new(format!("--flag: {fact}")));
        match known {
            Some(known) if known == self => return Ok(None),
            Some(other) => return Ok(problem(format!("this cutover was started with {}", other.options()))),
            None if has_cutover_trigger(client, table).await? => return Ok(Some(
                Diagnostic::new("--flag: this cutover was started without that option, so pollers that select rows by the flag also publish every event")
                    .with_step(Step::with("to undo it, run", Command::tailer("handback")))
                    .with_hint("then repeat the cutover with --flag")
                    .with_hint(FLAG_VALUES),
            )),
            None => {}
        }
        let name = &self.column;
        let kind = match ColumnFacts::read(client, table, name).await? {
            None => return Ok(problem(format!("the table has no column {name:?}"))),
            Some(found) if found.is_generated => {
                return Ok(problem(format!("column {name:?} is generated")));
            }
            Some(found) => found.type_name,
        };
        // A cast would truncate a value that is too long for the column, but the trigger's assignment fails.
        let differ = format!(
            "SELECT pending <> delivered FROM jsonb_to_record($1) AS r(pending {kind}, delivered {kind})"
        );
        Ok(match client.query_one(&differ, &[&json!(self)]).await {
            Ok(row) if row.get(0) => None,
            Ok(_) => problem(format!(
                "--pending and --delivered are the same value in column {name:?}"
            )),
            Err(e) => {
                let why = e
                    .as_db_error()
                    .map_or_else(|| e.to_string(), |e| e.message().to_owned());
                problem(format!(
                    "--pending and --delivered must be valid values of column {name:?}: {why}"
                ))
            }
        })
    }
}

/// An outbox table that has passed the checks for the cutover trigger.
#[derive(Debug, Clone)]
pub(crate) struct CutoverTable {
    pub config: TableConfig,
    pub oid: u32,
    /// The table's qualified name, quoted for SQL.
    pub table: String,
    pub column: OwnerColumn,
    /// The name of the trigger function, quoted for SQL.
    pub function: String,
    pub flag: Option<FlagColumn>,
    flag_equality: Equality,
    /// The values of the flag with which a new row is left to the pollers. If the configuration
    /// names none, the existing trigger keeps its values, as it keeps its flag.
    pub delayed: Vec<String>,
    /// The values with which the existing trigger, if any, leaves a new row to the pollers.
    pub installed_delayed: Vec<String>,
    /// Whether a CHECK constraint involves the ownership column. It might then reject a marker in
    /// a row that is not flagged as delivered, so no row is left to the pollers.
    pub is_constrained: bool,
    /// The SQL condition for the undelivered rows that the cutover leaves unpublished.
    pub leave_unpublished: Option<String>,
}

impl CutoverTable {
    /// Checks and describes all outbox tables. `given` is the flag column from the command line, if
    /// any. Returns a usage error if a table cannot have the cutover trigger.
    pub(crate) async fn all(
        client: &impl Query,
        tables: &[TableConfig],
        now: &Descriptor,
        column: &str,
        given: Option<&FlagColumn>,
    ) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        for table in tables {
            let name = table.name();
            let oid = now.require_oid(&name)?;
            check_ownership_column(client, table, oid, column, given)
                .await?
                .map_err(|obstacle| refusal(table, &obstacle))?;
            let function = function_name(client, oid).await?;
            let (flag, installed_delayed) = match read_comment(client, table).await? {
                Some(comment) => (Some(comment.flag), comment.delayed),
                None => (given.cloned(), Vec::new()),
            };
            let delayed = flag
                .as_ref()
                .map(|flag| flag.delayed_values(table))
                .filter(|values| !values.is_empty())
                .unwrap_or_else(|| installed_delayed.clone());
            let flag_equality = match &flag {
                Some(flag) => Equality::of(client, oid, &flag.column).await?,
                None => Equality::default(),
            };
            let is_constrained = !delayed.is_empty()
                && !CheckConstraint::on(client, oid, &[column])
                    .await?
                    .is_empty();
            all.push(CutoverTable {
                config: table.clone(),
                oid,
                table: qualified(table),
                column: OwnerColumn(column.to_owned()),
                function,
                flag,
                flag_equality,
                delayed,
                installed_delayed,
                is_constrained,
                leave_unpublished: None,
            });
        }
        Ok(all)
    }

    #[cfg(test)]
    pub(crate) fn for_test(config: TableConfig, oid: u32, flag: Option<FlagColumn>) -> Self {
        CutoverTable {
            table: qualified(&config),
            config,
            oid,
            column: OwnerColumn("published_at".to_owned()),
            function: "outbox_tailer.stamp".to_owned(),
            flag,
            flag_equality: Equality::default(),
            delayed: Vec::new(),
            installed_delayed: Vec::new(),
            is_constrained: false,
            leave_unpublished: None,
        }
    }

    /// Returns the SQL condition for rows that are flagged as delivered but have no delivery
    /// timestamp yet, or `None` without a flag column.
    pub(crate) fn only_flagged(&self) -> Option<String> {
        let [flag, _, delivered] = self.flag.as_ref()?.quoted();
        Some(format!(
            "({} AND r.{flag} = {delivered})",
            self.column.is_pending()
        ))
    }

    /// Returns the SQL condition for rows that have a delivery timestamp but are not flagged as
    /// delivered, or `None` without a flag column.
    pub(crate) fn only_stamped(&self) -> Option<String> {
        let [flag, _, delivered] = self.flag.as_ref()?.quoted();
        Some(format!(
            "NOT {} AND NOT {} AND (r.{flag} = {delivered}) IS NOT TRUE",
            self.column.is_pending(),
            self.column.is_marked()
        ))
    }

    /// Returns the SET list that marks a pending row as delivered.
    pub(crate) fn set_delivered(&self) -> String {
        let time = self.column.quoted();
        match self.flag.as_ref().map(FlagColumn::quoted) {
            Some([flag, _, delivered]) => format!("{flag} = {delivered}, {time} = now()"),
            None => format!("{time} = now()"),
        }
    }

    /// Returns the SQL condition for the rows of `--leave-unpublished` whose flag has a third value, such as
    /// FAILED, and the SET list that ends the wait for them. No poller selects them, so they keep that value.
    pub(crate) fn leave_with_status(&self) -> Option<(String, String)> {
        let [flag, pending, _] = self.flag.as_ref()?.quoted();
        let (is_undelivered, is_left) = (self.is_undelivered(), self.leave_unpublished.as_ref()?);
        let marker = escape_literal(&midnight(STREAM_OWNED));
        Some((
            format!("{is_undelivered} AND ({is_left}) AND (r.{flag} = {pending}) IS NOT TRUE"),
            format!("{} = {marker}", self.column.quoted()),
        ))
    }

    /// Counts the rows that match `which`, an SQL condition on the alias `r`.
    pub(crate) async fn count(&self, client: &impl Query, which: &str) -> Result<i64> {
        let sql = format!("SELECT count(*) FROM {} r WHERE {which}", self.table);
        client
            .one("count the events in the outbox", &sql, &[])
            .await
    }

    /// Returns the SQL condition for rows that the ownership column or the flag marks as delivered.
    pub(crate) fn is_delivered(&self) -> String {
        let is_flagged = self.only_flagged().unwrap_or("false".to_owned());
        format!("(NOT {} OR {is_flagged} IS TRUE)", self.column.is_pending())
    }

    /// Returns the SQL condition for the undelivered rows that the cutover waits for.
    pub(crate) fn is_pending(&self) -> String {
        match &self.leave_unpublished {
            Some(condition) => format!("{} AND ({condition}) IS NOT TRUE", self.is_undelivered()),
            None => self.is_undelivered(),
        }
    }

    /// Returns the SQL condition for rows that the pollers have not delivered, according to both
    /// the ownership column and the flag. It leaves out delayed rows.
    pub(crate) fn is_undelivered(&self) -> String {
        let excluded = self.only_flagged().into_iter().chain(self.is_delayed("r"));
        excluded.fold(self.column.is_pending(), |sql, which| {
            format!("{sql} AND {which} IS NOT TRUE")
        })
    }

    /// Returns the SQL condition that the flag of `row` has a value with which it is left to the
    /// pollers, or `None` if there is no such value.
    pub(crate) fn is_delayed(&self, row: &str) -> Option<String> {
        let flag = escape_identifier(&self.flag.as_ref()?.column);
        let values = self.values_left_to_pollers().iter();
        let values = Vec::from_iter(values.map(|value| escape_literal(value.trim_end())));
        (!values.is_empty()).then(|| {
            let values = values.join(", ");
            format!("({row}.{flag}::pg_catalog.text OPERATOR(pg_catalog.=) ANY (ARRAY[{values}]))")
        })
    }

    /// Returns the UPDATE that leaves the existing delayed rows to the pollers, so that the cutover
    /// does not wait for them. The cutover trigger must exist.
    pub(crate) fn hold_delayed_sql(&self) -> Option<String> {
        Some(format!(
            "UPDATE {} r SET {} = {} WHERE {} AND {}",
            self.table,
            self.column.quoted(),
            escape_literal(&midnight(HELD_FOR_POLLERS)),
            self.column.is_pending(),
            self.is_delayed("r")?
        ))
    }

    /// Returns the SQL condition for the rows that a handback holds. A delayed row has the same
    /// marker, but not the delivered flag.
    pub(crate) fn is_held_back(&self) -> String {
        let is_held = self.column.is_held();
        match self.flag.as_ref().map(FlagColumn::quoted) {
            Some([flag, _, delivered]) => format!("({is_held} AND r.{flag} = {delivered})"),
            None => is_held,
        }
    }

    /// Returns the statements that hold the rows which match `which`, as a handback does. They suspend
    /// the trigger, which lets no UPDATE write a marker, so they must run in one transaction.
    pub(crate) fn hold_back_sql(&self, which: &str) -> String {
        let (table, trigger) = (&self.table, escape_identifier(TRIGGER));
        let marker = escape_literal(&midnight(HELD_FOR_POLLERS));
        let mut set = format!("{} = {marker}", self.column.quoted());
        if let Some([flag, _, delivered]) = self.flag.as_ref().map(FlagColumn::quoted) {
            set += &format!(", {flag} = {delivered}");
        }
        format!(
            "ALTER TABLE {table} DISABLE TRIGGER {trigger};
UPDATE {table} r SET {set} WHERE {which};
SET CONSTRAINTS ALL IMMEDIATE;
ALTER TABLE {table} ENABLE ALWAYS TRIGGER {trigger}"
        )
    }

    /// Returns the values of the flag with which the trigger that this creates leaves a new row to
    /// the pollers.
    fn values_left_to_pollers(&self) -> &[String] {
        if self.is_constrained {
            &[]
        } else {
            &self.delayed
        }
    }

    fn function_parts(&self) -> function::Parts<'_> {
        function::Parts {
            column: self.column.quoted(),
            flag: self.flag.as_ref().map(FlagColumn::quoted),
            flag_equality: &self.flag_equality,
            is_delayed: self.is_delayed("NEW"),
        }
    }

    /// Returns the SQL that creates or replaces the cutover trigger in the given mode. The trigger
    /// also fires in sessions that apply logical replication. The caller must lock the table
    /// against writers.
    pub(crate) fn create_trigger_sql(&self, mode: TriggerMode) -> String {
        let column = self.column.quoted();
        let (function, table, trigger) = (&self.function, &self.table, escape_identifier(TRIGGER));
        let (mut used, mut comment) = (String::new(), String::new());
        if let Some(flag) = &self.flag {
            let name = escape_identifier(&flag.column);
            used = format!(" OR NEW.{name} IS NULL");
            let mut stored = json!(flag);
            if !self.values_left_to_pollers().is_empty() {
                stored["delayed"] = json!(self.delayed);
            }
            comment = format!(
                ";\nCOMMENT ON FUNCTION {function}() IS {}",
                escape_literal(&stored.to_string())
            );
        }
        let body = escape_literal(&function::body(self.function_parts(), mode));
        // The WHEN condition is always true. It creates a dependency on the columns, so that they
        // cannot be dropped without the trigger.
        format!(
            "CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS {body};
CREATE OR REPLACE TRIGGER {trigger} BEFORE INSERT OR UPDATE ON {table} FOR EACH ROW
  WHEN (NEW.{column} IS NULL OR NEW.{column} IS NOT NULL{used}) EXECUTE FUNCTION {function}();
ALTER TABLE {table} ENABLE ALWAYS TRIGGER {trigger}{comment}"
        )
    }
}

/// Returns the error for a table that cannot have the cutover trigger.
pub(crate) fn refusal(table: &TableConfig, obstacle: &Diagnostic) -> Error {
    Error::usage(format!(
        "cannot use the cutover trigger on table {}",
        table.name()
    ))
    .because(obstacle.cause())
    .with_steps(obstacle.steps())
}

/// The comment on the function of a cutover trigger that maintains a flag.
#[derive(Deserialize)]
struct TriggerComment {
    #[serde(flatten)]
    flag: FlagColumn,
    #[serde(default)]
    delayed: Vec<String>,
}

async fn read_comment(client: &impl Query, table: &TableConfig) -> Result<Option<TriggerComment>> {
    let sql = "SELECT obj_description(tgfoid, 'pg_proc') FROM pg_trigger
               JOIN pg_class c ON c.oid = tgrelid JOIN pg_namespace n ON n.oid = relnamespace
               WHERE nspname = $1 AND relname = $2 AND tgname = $3";
    let comment: Option<Option<String>> = client
        .optional(READ_TRIGGERS, sql, &[&table.schema, &table.table, &TRIGGER])
        .await?;
    Ok(comment.and_then(|comment| serde_json::from_str(&comment?).ok()))
}

/// Returns a value with which the table's trigger leaves rows to the pollers, although `delayed` does
/// not name it.
pub(crate) async fn unnamed_delayed_value(
    client: &impl Query,
    table: &TableConfig,
) -> Result<Option<String>> {
    let comment = read_comment(client, table).await?;
    Ok(comment.and_then(|TriggerComment { flag, delayed }| {
        let named = flag.delayed_values(table);
        delayed.into_iter().find(|value| !named.contains(value))
    }))
}

/// Returns a warning for each table whose cutover trigger overwrites a value that `delayed` names,
/// so that the worker never sees it.
pub(crate) async fn overwritten_delayed_values(
    client: &impl Query,
    tables: &[TableConfig],
) -> Result<Vec<Diagnostic>> {
    let mut warnings = Vec::new();
    for table in tables.iter().filter(|table| table.delayed.is_some()) {
        if let Some(TriggerComment { flag, delayed }) = read_comment(client, table).await?
            && let Some(value) = flag
                .delayed_values(table)
                .iter()
                .find(|value| !delayed.contains(value))
        {
            let fact = format!(
                "rows of table {} with the status {value:?} are published immediately",
                table.name()
            );
            warnings.push(
                Diagnostic::new(fact)
                    .with_detail("the cutover trigger was created before delayed named that value, and overwrites it")
                    .with_step(Step::run(Command::tailer("cutover")).followed_by(" again")),
            );
        }
    }
    Ok(warnings)
}

/// Returns the SQL that drops the cutover trigger and its function. It works even if the ownership
/// column was dropped.
pub(crate) fn drop_trigger_sql(table: &str, function: &str) -> String {
    let trigger = escape_identifier(TRIGGER);
    format!("DROP TRIGGER IF EXISTS {trigger} ON {table}; DROP FUNCTION IF EXISTS {function}()")
}

/// Returns the name of a table's cutover trigger function, or a new random name if it has none. The
/// name is not derived from an OID, because a dump and restore keeps names but changes OIDs.
pub(crate) async fn function_name(client: &impl Query, table: u32) -> Result<String> {
    let sql = "SELECT tgfoid::regproc::text FROM pg_trigger WHERE tgrelid = $1 AND tgname = $2::text::name";
    let found = client
        .optional(READ_TRIGGERS, sql, &[&table, &TRIGGER])
        .await?;
    Ok(found.unwrap_or_else(|| format!("outbox_tailer.stamp_{:016x}", fastrand::u64(..))))
}

/// Returns whether the cutover trigger exists and is enabled ALWAYS on a table and all its
/// partitions.
pub(crate) async fn has_cutover_trigger(client: &impl Query, table: u32) -> Result<bool> {
    let sql = format!(
        "SELECT bool_and(EXISTS (SELECT FROM pg_trigger g WHERE g.tgrelid = tree.relid
                                 AND g.tgname = $2::text::name AND g.tgenabled = 'A')) FROM {TREE} tree"
    );
    client.one(READ_TRIGGERS, &sql, &[&table, &TRIGGER]).await
}

/// Returns whether an earlier release has created a table's cutover trigger. Such a trigger takes the
/// timestamp of a failed attempt for a delivery, or fails once one of its columns is renamed.
pub(crate) async fn is_outdated(client: &impl Query, table: u32) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_trigger JOIN pg_proc f ON f.oid = tgfoid
                              WHERE tgrelid = $1 AND tgname = $2::text::name
                                AND (strpos(f.prosrc, $3) = 0
                                     OR strpos(obj_description(f.oid, 'pg_proc'), '\"delivered\":') > 0 AND strpos(f.prosrc, $4) = 0))";
    client
        .one(
            READ_TRIGGERS,
            sql,
            &[&table, &TRIGGER, &HANDLER, &ATTEMPT_COMMENT],
        )
        .await
}

#[apply(from_row)]
struct ColumnFacts {
    type_name: String,
    attnotnull: bool,
    is_generated: bool,
    is_time: bool,
    /// The first trigger that fires after the cutover trigger and can change the row.
    later_trigger: Option<String>,
    row_security_active: bool,
}

impl ColumnFacts {
    /// Returns `None` if the table has no such column.
    async fn read(client: &impl Query, table: u32, column: &str) -> Result<Option<Self>> {
        let sql = format!(
            "SELECT format_type(atttypid, atttypmod) AS type_name, attnotnull, attgenerated <> '' AS is_generated,
                    atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype) AS is_time,
                    (SELECT min(tgname::text) FROM pg_trigger WHERE tgrelid IN {TREE}
                       AND NOT tgisinternal AND tgtype & 3 = 3 AND tgtype & 20 <> 0 AND tgname > $3::text::name) AS later_trigger,
                    row_security_active($1::oid)
             FROM pg_attribute WHERE attrelid = $1 AND attname = $2::text::name AND attnum > 0 AND NOT attisdropped"
        );
        let what = "read the columns of the outbox table";
        client
            .optional(what, &sql, &[&table, &column, &TRIGGER])
            .await
    }
}

/// The inner error is the reason why the cutover trigger could not mark every row of the table.
pub(crate) async fn check_ownership_column(
    client: &impl Query,
    table: &TableConfig,
    oid: u32,
    column: &str,
    given: Option<&FlagColumn>,
) -> Result<Result<(), Diagnostic>> {
    let Some(found) = ColumnFacts::read(client, oid, column).await? else {
        if has_cutover_trigger(client, oid).await? {
            let problem = format!("the table has a cutover trigger, but no column {column:?}");
            return Ok(Err(
                Diagnostic::new(problem).with_steps(after_rename("if it was renamed, "))
            ));
        }
        return Ok(Err(
            Diagnostic::new(format!("the table has no column {column:?} in which pollers mark delivered rows"))
                .with_hint("use --column to name another column, or --after-id if the pollers track the highest published id")
                .with_hint("if they set a flag or a status, add the column with type timestamptz and name their column with --flag")
                .with_hint(FLAG_VALUES)
                .with_hint("if they delete the rows that they publish, stop them, and run `outbox-tailer init --publish-existing` instead of a cutover"),
        ));
    };
    let comment = read_comment(client, table).await?;
    let known = comment.as_ref().map(|comment| &comment.flag);
    let type_name = found.type_name;
    let obstacle = if found.is_generated {
        Diagnostic::new(format!(
            "column {column:?} is generated, so a trigger cannot write it"
        ))
        .with_hint(
            "use --column to name an ordinary column in which the pollers mark delivered rows",
        )
    } else if !found.is_time {
        Diagnostic::new(format!(
            "column {column:?} has type {type_name}, but the ownership column, which holds the time of delivery, must be timestamptz, timestamp or date"
        ))
        .with_hint("if it is a flag or a status, name it with --flag, add a separate timestamptz column, and name that with --column")
        .with_hint(FLAG_VALUES)
    } else if found.attnotnull {
        Diagnostic::new(format!(
            "column {column:?} is NOT NULL, but pending rows are identified by NULL"
        ))
        .with_hint(
            "use --column to name a column that is NULL until a poller has delivered the row",
        )
    } else if let Some(later) = found.later_trigger {
        Diagnostic::new(format!("trigger {later:?} fires after the cutover trigger and could overwrite the ownership column"))
            .with_hint("use ALTER TRIGGER ... RENAME TO to give it a name that does not begin with '~'")
    } else if found.row_security_active {
        Diagnostic::new("row-level security hides some of the table's rows from this role")
            .with_step(Step::new("run ALTER ROLE ... BYPASSRLS").by(Role::Superuser))
    } else if let Some(FlagColumn { column: flag, .. }) = known
        && ColumnFacts::read(client, oid, flag).await?.is_none()
    {
        Diagnostic::new(format!(
            "the cutover trigger sets column {flag:?}, which has been renamed"
        ))
        .with_steps(after_rename(""))
    } else if let Some(flag) = given
        && let Some(obstacle) = flag.obstacle(client, oid, known).await?
    {
        obstacle
    } else if let Some(obstacle) = conflict(client, oid, column, known, given).await? {
        obstacle
    } else {
        return Ok(Ok(()));
    };
    Ok(Err(obstacle))
}

/// Returns why an object or a constraint of the table rules out the trigger. Any role can find that out.
/// `known` is the flag column of the existing trigger. The ownership column need not exist yet.
pub(crate) async fn conflict(
    client: &impl Query,
    table: u32,
    column: &str,
    known: Option<&FlagColumn>,
    given: Option<&FlagColumn>,
) -> Result<Option<Diagnostic>> {
    let dependent = conflicting_dependent(client, table, column, given).await?;
    if dependent.is_some() || ColumnFacts::read(client, table, column).await?.is_none() {
        return Ok(dependent);
    }
    conflicting_constraint(client, table, column, known, given).await
}

fn written_columns<'a>(column: &'a str, flag: Option<&'a FlagColumn>) -> Vec<&'a str> {
    flag.map_or(vec![column], |flag| vec![column, &flag.column])
}

/// Returns why an object that depends on the trigger's columns rules out the trigger.
async fn conflicting_dependent(
    client: &impl Query,
    table: u32,
    column: &str,
    given: Option<&FlagColumn>,
) -> Result<Option<Diagnostic>> {
    let mut found = dependents(client, table, &written_columns(column, given)).await?;
    if has_cutover_trigger(client, table).await? {
        // The application's INSERTs already test the other kinds, which must not prevent a handback.
        found.retain(|found| {
            found.column == column
                && matches!(
                    found.dependency,
                    Dependency::PartitionKey | Dependency::UniqueIndex
                )
        });
    }
    Ok(found.iter().find_map(Dependent::obstacle))
}

/// The number of pending rows, and of arbitrary rows, with which a CHECK constraint is tested.
const SAMPLE: u32 = 1000;

#[apply(from_row)]
struct CheckConstraint {
    name: String,
    expression: String,
    /// One of the constraint's columns.
    attname: String,
    /// The table or partition that has the constraint.
    holder: String,
    root: String,
    has_table_privilege: bool,
    has_several_columns: bool,
}

impl CheckConstraint {
    /// Lists the constraints of a table and of its partitions that involve one of `columns`.
    async fn on(client: &impl Query, table: u32, columns: &[&str]) -> Result<Vec<Self>> {
        let sql = format!(
            "SELECT conname::text AS name, pg_get_expr(conbin, conrelid) AS expression, attname::text, conrelid::regclass::text AS holder,
                    $1::oid::regclass::text AS root, has_table_privilege($1::oid, 'SELECT'), cardinality(conkey) > 1 AS has_several_columns
             FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
             WHERE contype = 'c' AND attname::text = ANY ($2) AND conrelid IN {TREE}"
        );
        client
            .rows(READ_CONSTRAINTS, &sql, &[&table, &columns])
            .await
    }
}

/// Returns why a CHECK constraint might reject a row that the cutover trigger has marked. A
/// constraint that also involves other columns is tested with existing rows that could be pending.
/// `known` is the flag column of the existing trigger.
async fn conflicting_constraint(
    client: &impl Query,
    table: u32,
    column: &str,
    known: Option<&FlagColumn>,
    given: Option<&FlagColumn>,
) -> Result<Option<Diagnostic>> {
    let flag = known.or(given);
    let marker = midnight(STREAM_OWNED);
    let (mut stamp, mut pending) = (json!({ column: marker }), json!({ column: null }));
    if let Some(flag) = flag {
        stamp[&flag.column] = json!(flag.delivered);
        pending[&flag.column] = json!(flag.pending);
    }
    let [stamp, pending] = [stamp, pending].map(|row| escape_literal(&row.to_string()) + "::jsonb");
    for found in CheckConstraint::on(client, table, &written_columns(column, flag)).await? {
        let CheckConstraint {
            name,
            expression: check,
            holder,
            root,
            ..
        } = &found;
        let alone = format!("SELECT {check} FROM jsonb_populate_record(NULL::{holder}, {stamp})");
        let mut holds: Option<bool> = match client.query_one(&alone, &[]).await {
            // The worker's role is not required to have privileges on the table's schema.
            Err(e) if known.is_some() && e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                continue;
            }
            row => row.could_not(READ_CONSTRAINTS)?.get(0),
        };
        if holds.is_none() {
            // Skip the test if this role cannot read the table, or if the trigger exists and new
            // rows already satisfy the constraint.
            if !found.has_table_privilege || has_cutover_trigger(client, table).await? {
                continue;
            }
            let quoted = escape_identifier(column);
            let stored = format!(
                "SELECT bool_and(({check}) IS NOT FALSE) FROM (
                   SELECT \"~stored\" AS \"~pending\" FROM (
                     SELECT to_jsonb(r) AS \"~stored\" FROM (
                       (SELECT * FROM {root} WHERE {quoted} IS NULL LIMIT {SAMPLE}) UNION ALL (SELECT * FROM {root} LIMIT {SAMPLE})) r) s,
                     LATERAL jsonb_populate_record(NULL::{holder}, \"~stored\" || {pending})
                   WHERE ({check}) IS NOT FALSE) p,
                 LATERAL jsonb_populate_record(NULL::{holder}, \"~pending\" || {stamp})"
            );
            holds = client.one(READ_CONSTRAINTS, &stored, &[]).await?;
        }
        let written = flag.map_or(String::new(), |flag| {
            format!(" with {} = {}", flag.column, flag.delivered)
        });
        let value = format!("the value that the cutover trigger writes, {marker}{written}");
        let new_flag = given.filter(|_| known.is_none());
        let with_flag = match flag {
            _ if !found.has_several_columns => Vec::new(),
            None => vec![
                Step::new(
                    "if the constraint requires a status column to change too, name that with --flag",
                ),
                Step::new(FLAG_VALUES),
            ],
            Some(_) => vec![Step::new(
                "check that --pending and --delivered are the values that the pollers use",
            )],
        };
        return Ok(Some(match (holds, new_flag) {
            (Some(true), _) => continue,
            // The pollers' own updates satisfy this constraint, so the value is not theirs.
            (Some(false), Some(flag))
                if !found.has_several_columns && found.attname == flag.column =>
            {
                Diagnostic::new(format!(
                    "constraint {name:?} rejects --delivered {:?}",
                    flag.delivered
                ))
                .with_detail(format!("it requires {}", quote::text(check)))
                .with_hint(SPECIFY_VALUES)
            }
            (Some(false), _) => Diagnostic::new(format!("constraint {name:?} rejects {value}"))
                .with_steps(with_flag)
                .with_hint(
                    "if the pollers mark delivered rows in another column, name that with --column",
                )
                .with_hint("otherwise change the constraint to allow that value"),
            (None, _) => Diagnostic::new(format!(
                "no existing row can be used to test whether constraint {name:?} allows {value}"
            ))
            .with_hint("try again while an event is pending")
            .with_steps(with_flag),
        }));
    }
    Ok(None)
}
