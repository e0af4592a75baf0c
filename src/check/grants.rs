//! Finds the privileges that a command needs and a role lacks, with the statements that grant them.

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Client;

use super::finding::{Finding, Kind};
use super::kinds::{Fault, Note, Warning};
use super::owners::{Owners, TABLES};
use super::server::Server;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::Step;
use crate::core::quote::Command;
use crate::core::quote::{self, quoted_identifier};
use crate::error::Result;
use crate::outbox::order::order_sequence_of;
use crate::outbox::reused_ids::{NumberedTable, numbered_tables};
use crate::postgres::catalog::descriptor::{describe, table_parameters};
use crate::postgres::errors::allow_replication;
use crate::postgres::{Query, query::Params};
use crate::state::privileges::{self, Condition, Grant, PrivilegeSet};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::schema;
use Purpose::{Backfill, Cutover, Init, Prune, Recover, Run, Skip, Verify};

/// A command whose privileges can be checked. `status` and `peek` need those of `run`.
/// `handback`, `accept-gap`, `adopt` and `handover` need those of `cutover`. `drop` needs those
/// of `init`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, clap::ValueEnum)]
#[strum(serialize_all = "lowercase")]
pub enum Purpose {
    #[value(alias = "drop")]
    Init,
    #[value(aliases = ["status", "peek"])]
    Run,
    #[value(aliases = ["parked", "unverified"])]
    Skip,
    Prune,
    #[value(alias = "locate")]
    Verify,
    #[value(alias = "repair")]
    Backfill,
    Recover,
    #[value(aliases = ["handback", "accept-gap", "adopt", "handover"])]
    Cutover,
}

impl Purpose {
    /// Returns whether the command creates the slot, and the publication and schema if they are missing.
    pub(super) fn creates_slot(self) -> bool {
        matches!(self, Init | Recover | Cutover)
    }

    /// Returns the privileges that the command needs on schema `outbox_tailer`.
    fn grants(self, config: &Config) -> Vec<&'static Grant> {
        let set = match self {
            Verify => PrivilegeSet::Reader,
            Run | Skip | Prune | Backfill => PrivilegeSet::Worker,
            Init | Recover | Cutover => PrivilegeSet::Owner,
        };
        let is_owner = set == PrivilegeSet::Owner;
        set.grants(|condition| match condition {
            Condition::Always => true,
            Condition::SeesKeys => self == Skip || !self.on_outbox(config).is_empty(),
            Condition::Verifies => is_owner || (matches!(self, Run | Skip) && config.verifies()),
            Condition::Streams => is_owner || self == Run,
        })
    }

    /// Returns the privileges that the command needs on the outbox tables.
    fn on_outbox(self, config: &Config) -> &'static [&'static str] {
        match self {
            Prune => &["SELECT", "DELETE"],
            Run if config.prune.retention.is_some() => &["SELECT", "DELETE"],
            Run if config.verifies() || config.recover.automatic => &["SELECT"],
            Run | Skip => &[],
            Verify | Backfill | Init | Recover | Cutover => &["SELECT"],
        }
    }
}

/// Lists the missing privileges on the outbox tables. `$1` and `$2` are their schemas and names,
/// `$3` the privileges, `$4` whether to include partitions, and `$5` whether UPDATE is needed on
/// tables with a cutover trigger.
///
/// On such a table `recover` updates the ownership column, and a worker that may read that column
/// counts the pending rows.
const OUTBOX: &str = "
WITH tree AS (
  SELECT t.oid, t.relnamespace, stamped.stamped
  FROM $TABLES
  CROSS JOIN LATERAL (SELECT EXISTS (SELECT FROM pg_trigger g WHERE g.tgrelid = c.oid AND g.tgname = '~outbox_tailer')) stamped(stamped)
  JOIN pg_class t ON t.oid = c.oid OR ($4 AND t.oid IN (SELECT relid::oid FROM pg_partition_tree(c.oid)))),
wanted AS (
  SELECT tree.*, p.privilege FROM tree CROSS JOIN unnest($3::text[]) AS p(privilege)
  UNION ALL
  SELECT tree.*, 'UPDATE' FROM tree WHERE tree.stamped AND $5)
SELECT DISTINCT 'USAGE ON SCHEMA ' || tree.relnamespace::regnamespace FROM tree
WHERE NOT has_schema_privilege($ROLE, tree.relnamespace, 'USAGE')
  AND (cardinality($3::text[]) > 0 OR (tree.stamped AND has_any_column_privilege($ROLE, tree.oid, 'SELECT')))
UNION ALL
SELECT string_agg(wanted.privilege, ', ') || ' ON ' || wanted.oid::regclass FROM wanted
WHERE NOT has_table_privilege($ROLE, wanted.oid, wanted.privilege) GROUP BY wanted.oid";

/// Lists the missing privileges on the database and on schema `outbox_tailer`. `$1` is whether the
/// command creates the publication and schema, `$2` triggers, and `$3` temporary tables; `$4` is
/// the publication's name.
const DATABASE: &str = "
SELECT string_agg(w.privilege, ', ') || ' ON DATABASE ' || quote_ident(current_database())
FROM (VALUES ('CONNECT', $ROLE <> current_user),
             ('CREATE', $1 AND NOT (EXISTS (SELECT FROM pg_publication WHERE pubname = $4)
                                    AND to_regnamespace('outbox_tailer') IS NOT NULL)),
             ('TEMPORARY', $3)) w(privilege, is_needed)
WHERE w.is_needed AND NOT has_database_privilege($ROLE, current_database(), w.privilege)
HAVING count(*) > 0
UNION ALL
SELECT 'CREATE ON SCHEMA outbox_tailer' FROM pg_namespace n
WHERE $2 AND n.nspname = 'outbox_tailer' AND NOT has_schema_privilege($ROLE, n.oid, 'CREATE')
UNION ALL
-- `handover --accept` continues the old server's audit ids.
SELECT 'SELECT, UPDATE ON SEQUENCE outbox_tailer.' || c.relname FROM pg_class c
WHERE $2 AND c.relnamespace = to_regnamespace('outbox_tailer') AND c.relname = 'audit_id_seq'
  AND CASE c.relkind WHEN 'S' THEN NOT (has_sequence_privilege($ROLE, c.oid, 'SELECT') AND has_sequence_privilege($ROLE, c.oid, 'UPDATE')) END";

/// Lists the missing privileges on the sequences with OIDs `$1`. After a failover, automatic
/// recovery compares their values with the ids in Kafka.
const SEQUENCES: &str = "
SELECT DISTINCT 'SELECT ON SEQUENCE ' || s::regclass FROM unnest($1::oid[]) s
WHERE NOT has_sequence_privilege($ROLE, s, 'SELECT, USAGE')";

/// Lists the missing privileges for comparing order columns with the sequences with OIDs `$1`.
const ORDER_SEQUENCES: &str = "
SELECT 'USAGE ON SCHEMA ' || relnamespace::regnamespace FROM pg_class
WHERE oid = ANY ($1::oid[]) AND NOT has_schema_privilege($ROLE, relnamespace, 'USAGE')
UNION
SELECT 'SELECT ON SEQUENCE ' || s::regclass FROM unnest($1::oid[]) s WHERE NOT has_sequence_privilege($ROLE, s, 'SELECT')
ORDER BY 1";

/// Lists the objects that the role must own, to add a table to the publication or create a trigger,
/// but does not. `$1` and `$2` are the outbox tables' schemas and names, `$3` the publication, and
/// `$4` whether triggers are created. Each row has the object, the owner, and
/// whether the owner is a superuser.
const OWNED: &str = "
WITH wanted AS (
  SELECT c.oid, c.relowner AS owner, EXISTS (SELECT FROM pg_publication p LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = c.oid
                        WHERE p.pubname = $3 AND (p.puballtables OR r.oid IS NOT NULL)
                          AND to_jsonb(r)->>'prexcept' IS DISTINCT FROM 'true') AS is_published
  FROM $TABLES)
SELECT owned.object, r.rolname::text, r.rolsuper FROM (
  SELECT 'TABLE ' || wanted.oid::regclass AS object, wanted.owner FROM wanted WHERE $4 OR NOT wanted.is_published
  UNION
  SELECT 'PUBLICATION ' || quote_ident(p.pubname), p.pubowner FROM pg_publication p
  WHERE p.pubname = $3 AND EXISTS (SELECT FROM wanted WHERE NOT wanted.is_published)
  UNION
  SELECT 'FUNCTION ' || g.tgfoid::regprocedure, f.proowner FROM wanted
  JOIN pg_trigger g ON g.tgrelid = wanted.oid AND g.tgname = '~outbox_tailer' JOIN pg_proc f ON f.oid = g.tgfoid
  WHERE $4) owned
JOIN pg_roles r ON r.oid = owned.owner
WHERE NOT pg_has_role(owned.owner, 'USAGE') ORDER BY 1 DESC";

/// Lists the missing privileges on ownership columns, given their tables (`$1`) and names (`$2`).
const OWNERSHIP_COLUMNS: &str = "
WITH wanted AS (SELECT c.oid, c.relnamespace, w.name FROM unnest($1::oid[], $2::text[]) AS w(oid, name) JOIN pg_class c ON c.oid = w.oid)
SELECT 'USAGE ON SCHEMA ' || relnamespace::regnamespace FROM wanted WHERE NOT has_schema_privilege($ROLE, relnamespace, 'USAGE')
UNION
SELECT format('SELECT (%I) ON %s', name, oid::regclass) FROM wanted WHERE NOT has_column_privilege($ROLE, oid, name, 'SELECT')";

/// Compares the privileges of a role with those that a command needs.
pub(crate) struct RolePrivileges<'a> {
    server: &'a Server,
    purpose: Purpose,
    /// Whether to include the privileges that are useful, but not required.
    is_granting: bool,
    /// The role's name, or `None` for the current role.
    name: Option<String>,
    /// The role as a quoted identifier.
    role: String,
    /// The role as the SQL expression that replaces `$ROLE`.
    role_sql: String,
    /// The schemas and the names of the outbox tables.
    schemas: Vec<String>,
    tables: Vec<String>,
}

impl<'a> RolePrivileges<'a> {
    /// `role` is `None` for the current role.
    pub(super) fn new(server: &'a Server, purpose: Purpose, role: Option<&str>) -> Self {
        let (schemas, tables) = table_parameters(&server.config.tables);
        RolePrivileges {
            server,
            purpose,
            is_granting: false,
            name: role.map(str::to_owned),
            role: role.map_or(server.role.clone(), quoted_identifier),
            role_sql: role.map_or("current_user".to_owned(), |role| {
                escape_literal(role) + "::name"
            }),
            schemas,
            tables,
        }
    }

    /// Covers the privileges that the worker's role should be granted, including the optional ones.
    pub(crate) fn to_grant(server: &'a Server, role: &str) -> Self {
        RolePrivileges {
            is_granting: true,
            ..RolePrivileges::new(server, Run, Some(role))
        }
    }

    /// Returns the missing privileges in GRANT syntax: on the database, on schema `outbox_tailer` with
    /// its tables, and on the outbox tables with their schemas and sequences.
    async fn lacking(&self) -> Result<[Vec<String>; 3]> {
        let Server { config, sql, .. } = self.server;
        let grants = self.purpose.grants(config);
        let own = privileges::lacked(&sql.client, self.name.as_deref(), &grants).await?;
        let on_outbox = self.purpose.on_outbox(config);

        // Pruning is faster if it accesses each partition directly.
        let on_partitions = self.is_granting && on_outbox.contains(&"DELETE");
        let updates_ownership = self.purpose == Recover;
        let params: Params = &[
            &self.schemas,
            &self.tables,
            &on_outbox,
            &on_partitions,
            &updates_ownership,
        ];
        let mut outbox = self.fragments(OUTBOX, params).await?;

        let creates = self.purpose.creates_slot();
        let recovers = self.purpose == Run && config.recover.automatic;
        // These commands store decoded changes in a temporary table.
        let temporary = creates || recovers;
        let params: Params = &[
            &creates,
            &(self.purpose == Cutover),
            &temporary,
            &config.postgres.publication,
        ];
        let database = self.fragments(DATABASE, params).await?;
        if recovers {
            let numbered = numbered_tables(&sql.client, config).await?;
            let sequences = Vec::from_iter(numbered.iter().filter_map(NumberedTable::sequence));
            outbox.extend(self.fragments(SEQUENCES, &[&sequences]).await?);
        }
        Ok([database, own, outbox])
    }

    /// Returns the privileges that a worker lacks, in GRANT syntax. If it reads the outbox tables, they
    /// include those on the sequences of their order columns, without which it runs too.
    pub(crate) async fn lacked_by_worker(&self) -> Result<Vec<String>> {
        let Server { config, sql, .. } = self.server;
        let mut lacks = self.lacked_to_run().await?;
        if self.reads_outbox() {
            let mut sequences = Vec::new();
            for (table, oid) in self.server.tables(&describe(&sql.client, config).await?) {
                let sequence = order_sequence_of(&sql.client, table, oid).await?;
                sequences.extend(sequence.map(|sequence| sequence.oid));
            }
            let mut more = self.lacked_on_sequences(&sequences).await?;
            more.retain(|privileges| !lacks.contains(privileges));
            lacks.extend(more);
        }
        Ok(lacks)
    }

    fn reads_outbox(&self) -> bool {
        !self.purpose.on_outbox(&self.server.config).is_empty()
    }

    /// Returns the privileges that the role lacks for reading these sequences.
    pub(super) async fn lacked_on_sequences(&self, sequences: &[u32]) -> Result<Vec<String>> {
        self.fragments(ORDER_SEQUENCES, &[&sequences]).await
    }

    /// Returns the missing privileges that a worker needs. During a cutover they include those with which
    /// it detects that the pollers have finished.
    async fn lacked_to_run(&self) -> Result<Vec<String>> {
        let Server { config, sql, .. } = self.server;
        let mut lacks = self.lacking().await?.concat();
        if schema::exists(&sql.client).await?
            && let Some(cutover) = Ownership::read(&sql.client, &config.postgres.slot).await?
            && cutover.phase == OwnershipPhase::Draining
        {
            let (tables, names): (Vec<u32>, Vec<&str>) = (cutover.columns.iter())
                .map(|(oid, column)| (*oid, column.name()))
                .unzip();
            let mut more = self.lacked_on_columns(&tables, &names).await?;
            more.retain(|privileges| !lacks.contains(privileges));
            lacks.extend(more);
        }
        Ok(lacks)
    }

    /// Returns the privileges that the role lacks for reading these ownership columns.
    pub(crate) async fn lacked_on_columns(
        &self,
        tables: &[u32],
        names: &[&str],
    ) -> Result<Vec<String>> {
        self.fragments(OWNERSHIP_COLUMNS, &[&tables, &names]).await
    }

    /// Reports what the current role lacks. `is_named` means that the command was named explicitly, so
    /// it may not be the next one to run.
    pub(super) async fn check(&self, is_named: bool) -> Result<()> {
        let RolePrivileges {
            server,
            purpose,
            role,
            ..
        } = self;
        let [database, mut own, outbox] = self.lacking().await?;
        let has_schema = server.is_true(HAS_SCHEMA).await?;
        // A role that creates the schema owns it, and needs no grants.
        let can_create_schema = "has_database_privilege(current_database(), 'CREATE')";
        if !has_schema
            && is_named
            && !purpose.creates_slot()
            && !own.is_empty()
            && !server.is_true(can_create_schema).await?
        {
            server.report(
                Warning::PrivilegesAfterInit,
                format!("schema outbox_tailer does not exist yet; once it does, `outbox-tailer {purpose}` as role {role} will need these privileges: {}", own.join("; ")),
                "a role that can run `outbox-tailer init` (verify it with --for init), and these grants afterwards",
                self.grants(&own) + " -- after `outbox-tailer init`",
            );
        }
        if !has_schema {
            own.clear();
        }
        let lacks = [database, own, outbox].concat();

        let mut of_others: Vec<(String, String, bool)> = Vec::new();
        if purpose.creates_slot() {
            let what = "read the owners of the outbox tables and the publication";
            let publication = &server.config.postgres.publication;
            let params: Params = &[
                &self.schemas,
                &self.tables,
                publication,
                &(*purpose == Cutover),
            ];
            let sql = OWNED.replace("$TABLES", TABLES);
            of_others = server.sql.client.rows(what, &sql, params).await?;
        }
        if !lacks.is_empty() || !of_others.is_empty() {
            let owners = Owners::read(server).await?;
            // Otherwise this is probably the wrong database, and the missing table is the fault to report.
            if has_schema || owners.has_tables() || self.tables.is_empty() {
                self.report(lacks, of_others, &owners);
            }
        }
        self.check_row_security("row_security_active(c.oid)").await
    }

    /// Reports the privileges that the current role `lacks`, and the rows of [`OWNED`].
    fn report(
        &self,
        mut lacks: Vec<String>,
        mut of_others: Vec<(String, String, bool)>,
        owners: &Owners,
    ) {
        let RolePrivileges {
            server,
            purpose,
            role,
            ..
        } = self;
        let mut real_owner = String::new();
        if lacks.iter().any(|it| is_on_own_schema(it)) || !of_others.is_empty() {
            if let Some(fault) = owners.transfer_fault() {
                server.findings.list().push(fault);
                lacks.retain(|it| !is_on_own_schema(it));
                of_others.clear();
            } else if let Some(mismatch) = owners.mismatch() {
                real_owner = format!(" ({mismatch})");
            }
        }
        let fix = |statements: String| {
            if self.is_worker_in_place_of_owner(owners) {
                Step::new(owners.log_in_hint())
            } else {
                Step::sql(&statements)
            }
        };
        if !lacks.is_empty() {
            // This might be the worker's role, although the configuration does not say so.
            let rather = if of_others.is_empty() || owners.is_table_owner() {
                ""
            } else {
                "/* log in as the table's owner, or */ "
            };
            server.report(
                Fault::Privileges,
                format!("role {role} lacks these privileges: {}{real_owner}", lacks.join(" and ")),
                &format!("the privileges that `outbox-tailer {purpose}` uses, or another role in OUTBOX_TAILER_DATABASE_URL"),
                fix(format!("{rather}{}", self.grants(&lacks))),
            );
        }
        for (object, owner, is_superuser) in of_others {
            let object = quote::sql(&object);
            // Membership in the owning role is sufficient.
            let statement = if is_superuser {
                format!("ALTER {object} OWNER")
            } else {
                format!("GRANT {}", quoted_identifier(&owner))
            };
            let owner = quote::comment(&owner);
            server.report(
                Fault::Ownership,
                format!("{object} is owned by {owner}, not by {role}"),
                &format!("ownership, which `outbox-tailer {purpose}` requires and no privilege can replace"),
                fix(format!("/* log in as {owner}, or, unless the worker uses this role, */ {statement} TO {role};")),
            );
        }
    }

    /// Returns whether `postgres.worker_role` is running a command of the table's owner, whose privileges
    /// it should not get.
    pub(super) fn is_worker_in_place_of_owner(&self, owners: &Owners) -> bool {
        let worker = self.server.config.postgres.worker_role.as_deref();
        self.purpose.creates_slot()
            && owners.has_tables()
            && !owners.is_table_owner()
            && worker.is_some_and(|worker| quoted_identifier(worker) == self.role)
    }

    /// Returns what still keeps the worker's role `name` from running. `denied` could not be granted.
    pub(crate) async fn findings_after_granting(
        &self,
        name: &str,
        denied: &[String],
    ) -> Result<Vec<Finding>> {
        let RolePrivileges { server, role, .. } = self;
        let needed = "a login role with REPLICATION";
        match attributes(&server.sql.client, name).await? {
        Some((false, _)) => server.report(
            Note::RoleLogin,
            format!("role {role} cannot log in, and its members do not inherit the REPLICATION attribute"),
            needed,
            format!("create each role that the worker logs in as with LOGIN REPLICATION IN ROLE {role}"),
        ),
        Some((_, false)) => server.report(
            Fault::RoleReplication,
            format!("role {role} lacks the REPLICATION attribute, which GRANT cannot give"),
            needed,
            Step::sql(&allow_replication(role)),
        ),
        _ => {}
    }
        if !denied.is_empty() {
            let to_run = self.lacked_to_run().await?;
            let (required, optional): (Vec<_>, Vec<_>) =
                denied.iter().cloned().partition(|it| to_run.contains(it));
            let needed = "the privileges that `outbox-tailer run` uses";
            self.report_denied(Fault::Privileges, &required, needed);
            self.report_denied(Note::OrderUnchecked, &optional, TO_CHECK_ORDER);
        }
        if denied.iter().any(|it| is_on_own_schema(it)) {
            let fault = Owners::read(server).await?.transfer_fault();
            server.findings.list().extend(fault);
        }
        self.check_row_security(HAS_ROW_SECURITY).await?;
        Ok(server.findings.take())
    }

    fn report_denied(&self, kind: impl Into<Kind>, denied: &[String], needed: &str) {
        let RolePrivileges { server, role, .. } = self;
        if !denied.is_empty() {
            let found = format!(
                "role {} cannot grant these privileges to role {role}: {}",
                server.role,
                denied.join("; ")
            );
            let fix = self.grants(denied) + " -- as the owner of each object";
            server.report(kind, found, needed, fix);
        }
    }

    /// Reports a fault if the command reads an outbox table `c` to which row-level security `applies`.
    /// Hidden rows would count as delivered, so this program's sessions make such queries fail.
    async fn check_row_security(&self, applies: &str) -> Result<()> {
        let RolePrivileges {
            server,
            purpose,
            role,
            schemas,
            tables,
            ..
        } = self;
        if !self.reads_outbox() {
            return Ok(());
        }
        let sql = format!("SELECT c.oid::regclass::text FROM $TABLES WHERE {applies} ORDER BY 1");
        let hidden = self.fragments(&sql, &[schemas, tables]).await?.join(", ");
        if !hidden.is_empty() {
            server.report(
                Fault::RowSecurity,
                format!("row-level security may hide rows of {hidden} from role {role}"),
                &format!("access to every row, which `outbox-tailer {purpose}` requires and GRANT cannot give"),
                Step::sql(&format!("ALTER ROLE {role} BYPASSRLS; -- requires a superuser; the table's owner needs it only with FORCE ROW LEVEL SECURITY")),
            );
        }
        Ok(())
    }

    /// Returns the statement that grants `privileges` to the role.
    pub(crate) fn grant(&self, privileges: &str) -> String {
        format!("GRANT {privileges} TO {};", self.role)
    }

    pub(crate) fn grants(&self, lacks: &[String]) -> String {
        Vec::from_iter(lacks.iter().map(|what| self.grant(what))).join(" ")
    }

    /// Returns one column of SQL fragments, which the server has quoted.
    async fn fragments(&self, sql: &str, params: Params<'_>) -> Result<Vec<String>> {
        let sql = sql
            .replace("$TABLES", TABLES)
            .replace("$ROLE", &self.role_sql);
        let client = &self.server.sql.client;
        let rows: Vec<String> = client
            .rows("read the role's privileges", &sql, params)
            .await?;
        Ok(rows.iter().map(|row| quote::sql(row)).collect())
    }
}

/// Returns whether privileges, in GRANT syntax, are on schema `outbox_tailer` or on an object in it.
fn is_on_own_schema(privileges: &str) -> bool {
    privileges.split_once(" ON ").is_some_and(|(_, object)| {
        let name = object.trim_start_matches("SEQUENCE ");
        object == "SCHEMA outbox_tailer" || name.starts_with("outbox_tailer.")
    })
}

/// What [`Note::OrderUnchecked`] says is needed.
pub(super) const TO_CHECK_ORDER: &str =
    "nothing, if the application leaves the order column to its default";

const HAS_SCHEMA: &str = "to_regnamespace('outbox_tailer') IS NOT NULL";

/// Whether row-level security applies to `$ROLE` on table `c` (PostgreSQL manual, "Row Security Policies").
const HAS_ROW_SECURITY: &str = "
c.relrowsecurity AND (c.relforcerowsecurity OR NOT pg_has_role($ROLE, c.relowner, 'USAGE'))
AND NOT (SELECT rolbypassrls OR rolsuper FROM pg_roles WHERE rolname = $ROLE)";

/// Returns whether the role can log in and whether it can replicate, or `None` if it does not exist.
async fn attributes(client: &Client, role: &str) -> Result<Option<(bool, bool)>> {
    let sql = "SELECT r.rolcanlogin, r.rolreplication OR r.rolsuper OR EXISTS (
                 SELECT FROM pg_roles g WHERE g.rolname = 'rds_replication' AND pg_has_role(r.oid, g.oid, 'MEMBER'))
               FROM pg_roles r WHERE r.rolname::text = $1";
    client
        .optional("read the attributes of the worker's role", sql, &[&role])
        .await
}

/// Describes the problem if the worker's role is named and does not exist.
pub(crate) async fn missing_role(
    client: &Client,
    role: Option<&str>,
) -> Result<Option<Diagnostic>> {
    let role = match role {
        Some(role) if attributes(client, role).await?.is_none() => quoted_identifier(role),
        _ => return Ok(None),
    };
    let create = Command::sql(&format!("CREATE ROLE {role} LOGIN REPLICATION;"));
    let missing = Diagnostic::new(format!("the worker's role {role} does not exist"))
        .with_hint("correct --worker-role or postgres.worker_role")
        .with_step(Step::with("or run", create));
    Ok(Some(missing))
}
