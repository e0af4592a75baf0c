//! Finds the privileges that a command needs and the role lacks, with the statements that grant
//! them.

use postgres_protocol::escape::escape_literal;
use tokio_postgres::types::ToSql;

use crate::check::finding::Finding;
use crate::check::purpose::Purpose;
use crate::check::server::InspectedServer;
use crate::core::quote;
use crate::error::Result;
use crate::outbox::reused_ids::{NumberedTable, numbered_tables};
use crate::postgres::catalog::descriptor::table_parameters;
use crate::postgres::sql_error;
use crate::state::ownership::{self, Ownership, OwnershipPhase};
use crate::state::schema;

/// The privileges that a command needs in addition to reading the system catalogs.
struct RequiredPrivileges {
    command: &'static str,
    /// The tables in schema `outbox_tailer`, each with its privileges in GRANT syntax.
    worker_tables: &'static [(&'static str, &'static str)],
    outbox: &'static [&'static str],
    /// Whether the command accesses each partition directly, and so needs the `outbox` privileges
    /// on each.
    partitions: bool,
    /// Whether the command creates the publication and the schema if they are missing.
    creates_objects: bool,
    /// Whether the command creates the cutover trigger.
    creates_trigger: bool,
    /// Whether the command stores decoded changes in a temporary table.
    temporary: bool,
}

/// `SELECT ... FOR KEY SHARE` on this table also requires UPDATE (PostgreSQL manual, "SELECT").
const SCHEMA_VERSION_LOCK: (&str, &str) = ("schema_version", "SELECT, UPDATE");

/// The table of quarantined events, which exists only if `on_poison` has required it.
const SET_ASIDE: (&str, &str) = ("set_aside", "SELECT, INSERT, UPDATE, DELETE");

const RUN: RequiredPrivileges = RequiredPrivileges {
    command: "run",
    worker_tables: &[
        ("audit", "SELECT"),
        ("position", "SELECT, UPDATE"),
        ("schema_version", "SELECT"),
        ("ownership", "SELECT, UPDATE"),
        SET_ASIDE,
        ("watermark", "SELECT, INSERT, DELETE"),
    ],
    outbox: &[],
    partitions: false,
    creates_objects: false,
    creates_trigger: false,
    temporary: false,
};

/// The privileges of `run` when `prune.retention` is set.
const RUN_AND_PRUNE: RequiredPrivileges = RequiredPrivileges {
    worker_tables: &[
        ("audit", "SELECT"),
        ("not_streamed", "SELECT"),
        ("position", "SELECT, UPDATE"),
        ("schema_version", "SELECT"),
        ("ownership", "SELECT, UPDATE"),
        SET_ASIDE,
        ("watermark", "SELECT, INSERT, DELETE"),
    ],
    outbox: &["SELECT", "DELETE"],
    partitions: true,
    ..RUN
};

const SKIP: RequiredPrivileges = RequiredPrivileges {
    command: "skip",
    worker_tables: &[
        ("audit", "SELECT, INSERT"),
        ("position", "SELECT"),
        ("schema_version", "SELECT"),
        ("set_aside", "SELECT, UPDATE"),
    ],
    ..RUN
};

const PRUNE: RequiredPrivileges = RequiredPrivileges {
    command: "prune",
    worker_tables: &[
        ("audit", "SELECT, INSERT"),
        ("not_streamed", "SELECT"),
        ("position", "SELECT"),
        ("schema_version", "SELECT"),
        ("ownership", "SELECT"),
        ("set_aside", "SELECT"),
        ("watermark", "SELECT"),
    ],
    ..RUN_AND_PRUNE
};

const VERIFY: RequiredPrivileges = RequiredPrivileges {
    command: "verify",
    worker_tables: &[
        ("audit", "SELECT"),
        ("not_streamed", "SELECT"),
        ("position", "SELECT"),
        ("schema_version", "SELECT"),
        ("ownership", "SELECT"),
        ("set_aside", "SELECT"),
        ("watermark", "SELECT"),
    ],
    outbox: &["SELECT"],
    ..RUN
};

/// The privileges of `run` when `verify.interval` is set, besides those of [`verification_tables`].
const RUN_AND_VERIFY: RequiredPrivileges = RequiredPrivileges {
    outbox: &["SELECT"],
    partitions: false,
    ..RUN_AND_PRUNE
};

/// The privileges that `run` also needs when `recover.automatic` is set, besides SELECT on the
/// sequences that generate event ids.
const AUTOMATIC_RECOVERY: RequiredPrivileges = RequiredPrivileges {
    worker_tables: &[("audit", "INSERT"), ("not_streamed", "SELECT")],
    outbox: &["SELECT"],
    temporary: true,
    ..RUN
};

/// Returns the privileges that a command needs on the tables of continuous verification.
fn verification_tables(purpose: Purpose) -> &'static [(&'static str, &'static str)] {
    match purpose {
        Purpose::Run => &[
            ("verification", "INSERT, UPDATE"),
            ("unverified", "SELECT, INSERT, UPDATE, DELETE"),
        ],
        Purpose::Init | Purpose::Cutover => &[
            ("verification", "INSERT, DELETE"),
            ("unverified", "SELECT, DELETE"),
        ],
        Purpose::Skip => &[("verification", "UPDATE"), ("unverified", "SELECT, DELETE")],
        Purpose::Prune => &[("unverified", "SELECT")],
        Purpose::Verify | Purpose::Backfill | Purpose::Recover => &[],
    }
}

const BACKFILL: RequiredPrivileges = RequiredPrivileges {
    command: "backfill",
    worker_tables: &[
        ("audit", "SELECT, INSERT, UPDATE"),
        ("not_streamed", "SELECT, DELETE"),
        ("position", "SELECT"),
        ("schema_version", "SELECT"),
        ("ownership", "SELECT"),
        ("set_aside", "SELECT"),
    ],
    outbox: &["SELECT"],
    ..RUN
};

const INIT: RequiredPrivileges = RequiredPrivileges {
    command: "init",
    worker_tables: &[
        ("audit", "SELECT, INSERT"),
        ("not_streamed", "SELECT, INSERT, DELETE"),
        ("position", "SELECT, INSERT, UPDATE, DELETE"),
        ("ownership", "SELECT, INSERT, UPDATE, DELETE"),
        SET_ASIDE,
        SCHEMA_VERSION_LOCK,
        ("watermark", "SELECT, DELETE"),
    ],
    outbox: &["SELECT"],
    creates_objects: true,
    temporary: true,
    ..RUN
};

const RECOVER: RequiredPrivileges = RequiredPrivileges {
    command: "recover",
    worker_tables: &[
        ("audit", "SELECT, INSERT"),
        ("not_streamed", "SELECT"),
        ("position", "SELECT, INSERT, UPDATE, DELETE"),
        ("ownership", "SELECT, UPDATE"),
        SET_ASIDE,
        SCHEMA_VERSION_LOCK,
        ("watermark", "SELECT, DELETE"),
    ],
    ..INIT
};

/// Includes INSERT on `watermark`, because `handover --seal` records one.
const CUTOVER: RequiredPrivileges = RequiredPrivileges {
    command: "cutover",
    worker_tables: &[
        ("audit", "SELECT, INSERT"),
        ("not_streamed", "SELECT, INSERT, DELETE"),
        ("position", "SELECT, INSERT, UPDATE, DELETE"),
        ("ownership", "SELECT, INSERT, UPDATE, DELETE"),
        SET_ASIDE,
        SCHEMA_VERSION_LOCK,
        ("watermark", "SELECT, INSERT, DELETE"),
    ],
    creates_trigger: true,
    ..INIT
};

impl RequiredPrivileges {
    fn of(server: &InspectedServer<'_>, purpose: Purpose) -> &'static Self {
        match purpose {
            Purpose::Run if server.config.prune.retention.is_some() => &RUN_AND_PRUNE,
            Purpose::Run if server.config.verify.is_some() => &RUN_AND_VERIFY,
            Purpose::Run => &RUN,
            Purpose::Verify => &VERIFY,
            Purpose::Skip => &SKIP,
            Purpose::Prune => &PRUNE,
            Purpose::Backfill => &BACKFILL,
            Purpose::Init => &INIT,
            Purpose::Recover => &RECOVER,
            Purpose::Cutover => &CUTOVER,
        }
    }
}

/// Returns whether the command opens a replication connection or reads a slot.
pub(crate) fn replicates(purpose: Purpose) -> bool {
    !matches!(
        purpose,
        Purpose::Skip | Purpose::Prune | Purpose::Verify | Purpose::Backfill
    )
}

/// Lists the missing privileges on the worker's tables, given their names (`$1`) and privileges
/// (`$2`). If the schema does not exist yet, all are missing.
const OWN: &str = "
SELECT 'USAGE ON SCHEMA outbox_tailer' FROM (VALUES (to_regnamespace('outbox_tailer'))) s(oid)
WHERE s.oid IS NULL OR NOT has_schema_privilege($ROLE, s.oid, 'USAGE')
UNION ALL
SELECT string_agg(p.privilege, ', ') || ' ON outbox_tailer.' || w.name
FROM (SELECT name, string_agg(DISTINCT privileges, ', ') FROM unnest($1::text[], $2::text[]) AS listed(name, privileges)
      GROUP BY name) AS w(name, privileges)
CROSS JOIN unnest(string_to_array(w.privileges, ', ')) AS p(privilege)
LEFT JOIN pg_class c ON c.relnamespace = to_regnamespace('outbox_tailer') AND c.relname = w.name
WHERE CASE WHEN c.oid IS NULL THEN to_regnamespace('outbox_tailer') IS NULL
           ELSE NOT has_table_privilege($ROLE, c.oid, p.privilege) END
GROUP BY w.name";

/// Lists the missing privileges on the outbox tables. `$1` and `$2` are their schemas and names,
/// `$3` the privileges, `$4` whether to include partitions, and `$5` whether UPDATE is needed on
/// tables with a cutover trigger.
///
/// On such a table `recover` updates the ownership column, and a worker that may read that column
/// counts the pending rows.
const OUTBOX: &str = "
WITH tree AS (
  SELECT t.oid, t.relnamespace, stamped.stamped
  FROM unnest($1::text[], $2::text[]) AS w(schema, name)
  JOIN pg_namespace n ON n.nspname = w.schema
  JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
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

/// Lists the objects that the role must own, to add a table to the publication or create a trigger,
/// but does not. `$1` and `$2` are the outbox tables' schemas and names, `$3` the publication, and
/// `$4` whether triggers are created. Each row has the object, a fragment for ALTER, the owner, and
/// whether the owner is a superuser.
const OWNED: &str = "
WITH wanted AS (
  SELECT c.oid, c.relowner AS owner, EXISTS (SELECT FROM pg_publication p LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = c.oid
                        WHERE p.pubname = $3 AND (p.puballtables OR r.oid IS NOT NULL)
                          AND to_jsonb(r)->>'prexcept' IS DISTINCT FROM 'true') AS is_published
  FROM unnest($1::text[], $2::text[]) AS w(schema, name)
  JOIN pg_namespace n ON n.nspname = w.schema
  JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name)
SELECT owned.object, owned.object || ' OWNER TO', r.rolname::text, r.rolsuper FROM (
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

/// The role whose privileges a query is about, as the SQL expression that replaces `$ROLE`.
struct Grantee(String);

impl Grantee {
    fn current() -> Self {
        Grantee("current_user".to_owned())
    }

    fn named(role: &str) -> Self {
        Grantee(format!("{}::name", escape_literal(role)))
    }
}

/// The privileges that a role lacks for a command, in GRANT syntax.
struct Lacking {
    needs: RequiredPrivileges,
    on_database: Vec<String>,
    /// On schema `outbox_tailer` and its tables.
    own: Vec<String>,
    /// On the outbox tables, and on their schemas and sequences.
    outbox: Vec<String>,
}

async fn lacking(
    server: &InspectedServer<'_>,
    purpose: Purpose,
    role: &Grantee,
) -> Result<Lacking> {
    let needs = RequiredPrivileges::of(server, purpose);
    let (schemas, tables) = table_parameters(&server.config.tables);
    let publication = &server.config.postgres.publication;
    // Check `set_aside` if the schema exists. Otherwise the table will be created only if
    // the configuration requires it.
    let is_created = server.has_schema().await?
        || schema::required_version(server.config) >= schema::QUARANTINE_VERSION;
    let for_verification = server
        .config
        .verify
        .iter()
        .flat_map(|_| verification_tables(purpose));
    let recovers = purpose == Purpose::Run && server.config.recover.automatic;
    let for_recovery = recovers.then_some(&AUTOMATIC_RECOVERY);
    let needs = RequiredPrivileges {
        outbox: for_recovery
            .filter(|_| needs.outbox.is_empty())
            .unwrap_or(needs)
            .outbox,
        temporary: for_recovery.unwrap_or(needs).temporary,
        ..*needs
    };
    let own = needs
        .worker_tables
        .iter()
        .chain(for_recovery.iter().flat_map(|more| more.worker_tables))
        .chain(for_verification)
        .copied()
        .filter(|(name, _)| is_created || *name != SET_ASIDE.0);
    let (names, wanted): (Vec<&str>, Vec<&str>) = own.unzip();
    let updates_ownership = purpose == Purpose::Recover;

    let own = query_fragments(server, role, OWN, &[&names, &wanted]).await?;
    let mut outbox = query_fragments(
        server,
        role,
        OUTBOX,
        &[
            &schemas,
            &tables,
            &needs.outbox,
            &needs.partitions,
            &updates_ownership,
        ],
    )
    .await?;
    let database = [
        &needs.creates_objects as &(dyn ToSql + Sync),
        &needs.creates_trigger,
        &needs.temporary,
        publication,
    ];
    let on_database = query_fragments(server, role, DATABASE, &database).await?;
    if recovers {
        let numbered = numbered_tables(&server.sql.client, server.config).await?;
        let sequences = Vec::from_iter(numbered.iter().filter_map(NumberedTable::sequence_oid));
        outbox.extend(query_fragments(server, role, SEQUENCES, &[&sequences]).await?);
    }
    Ok(Lacking {
        needs,
        on_database,
        own,
        outbox,
    })
}

/// Returns the privileges that a worker with this configuration needs and `role` lacks, in GRANT
/// syntax. During a cutover they include those with which it detects that the pollers have finished.
pub(super) async fn lacked_by_worker(
    server: &InspectedServer<'_>,
    role: &str,
) -> Result<Vec<String>> {
    let role = Grantee::named(role);
    let found = lacking(server, Purpose::Run, &role).await?;
    let mut lacks = [found.on_database, found.own, found.outbox].concat();
    let client = &server.sql.client;
    if ownership::table_exists(client).await?
        && let Some(cutover) = Ownership::read(client, &server.config.postgres.slot).await?
        && cutover.phase == OwnershipPhase::Draining
    {
        let columns = cutover.columns.iter();
        let (tables, names): (Vec<u32>, Vec<&str>) =
            columns.map(|(oid, column)| (*oid, column.name())).unzip();
        let mut more =
            query_fragments(server, &role, OWNERSHIP_COLUMNS, &[&tables, &names]).await?;
        more.retain(|privileges| !lacks.contains(privileges));
        lacks.extend(more);
    }
    Ok(lacks)
}

/// Returns a fault if a worker with this configuration reads outbox tables, and row-level security
/// applies to `role` there (PostgreSQL manual, "Row Security Policies").
pub(super) async fn hidden_from_worker(
    server: &InspectedServer<'_>,
    role: &str,
) -> Result<Option<Finding>> {
    let grantee = Grantee::named(role);
    let needs = lacking(server, Purpose::Run, &grantee).await?.needs;
    let applies = "c.relrowsecurity AND (c.relforcerowsecurity OR NOT pg_has_role($ROLE, c.relowner, 'USAGE'))
                   AND NOT (SELECT rolbypassrls OR rolsuper FROM pg_roles WHERE rolname = $ROLE)";
    let role = quote::quoted_identifier(role);
    hidden_rows(server, &needs, (&grantee, &role), applies).await
}

/// Returns findings for the privileges that the role lacks for a command. `asked` means that the
/// command was named explicitly, so it may not be the next one to run.
pub(crate) async fn missing(
    server: &InspectedServer<'_>,
    purpose: Purpose,
    asked: bool,
) -> Result<Vec<Finding>> {
    let role = Grantee::current();
    let Lacking {
        needs,
        on_database: mut lacks,
        own,
        outbox,
    } = lacking(server, purpose, &role).await?;
    let needs = &needs;
    let mut findings = Vec::new();
    if server.has_schema().await? {
        lacks.extend(own);
    } else if asked
        && !needs.creates_objects
        && !own.is_empty()
        && !server.can_create_schema().await?
    {
        findings.push(grants_after_init(server, needs, &own));
    }
    lacks.extend(outbox);
    let of_others = if needs.creates_objects {
        missing_ownership(server, needs).await?
    } else {
        Vec::new()
    };
    if !lacks.is_empty() {
        // This is probably the worker's role, which should not be given the owner's privileges.
        let rather = if of_others.is_empty() {
            ""
        } else {
            "/* log in as the table's owner, or */ "
        };
        findings.push(Finding::fault(
            "privileges",
            format!("role {} lacks these privileges: {}", server.role, lacks.join("; ")),
            format!("the privileges that `outbox-tailer {}` uses, or another role in OUTBOX_TAILER_DATABASE_URL", needs.command),
            format!("{rather}{}", grants(server, &lacks)),
        ));
    }
    findings.extend(of_others);
    let applies = "row_security_active(c.oid)";
    findings.extend(hidden_rows(server, needs, (&role, &server.role), applies).await?);
    Ok(findings)
}

/// Returns one column of SQL fragments, which the server has quoted.
async fn query_fragments(
    server: &InspectedServer<'_>,
    role: &Grantee,
    sql: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<Vec<String>> {
    let sql = sql.replace("$ROLE", &role.0);
    let rows = server.sql.client.query(&sql, parameters).await;
    let rows = rows.map_err(|e| sql_error("could not read the role's privileges", e))?;
    Ok(rows.iter().map(|row| quote::sql(row.get(0))).collect())
}

fn grants(server: &InspectedServer<'_>, lacks: &[String]) -> String {
    let grants: Vec<String> = lacks
        .iter()
        .map(|what| format!("GRANT {what} TO {};", server.role))
        .collect();
    grants.join(" ")
}

/// Returns a warning with the grants to run after `init`, since privileges cannot be granted before
/// the schema exists.
fn grants_after_init(
    server: &InspectedServer<'_>,
    needs: &RequiredPrivileges,
    own: &[String],
) -> Finding {
    Finding::warning(
        "privileges_after_init",
        format!(
            "schema outbox_tailer does not exist yet; once it does, `outbox-tailer {}` as role {} will need these privileges: {}",
            needs.command,
            server.role,
            own.join("; ")
        ),
        "a role that can run `outbox-tailer init` (verify it with --for init), and these grants afterwards",
        format!("{} -- after `outbox-tailer init`", grants(server, own)),
    )
}

/// Returns a fault for each object that the role must own but does not. Membership in the owning
/// role is sufficient.
async fn missing_ownership(
    server: &InspectedServer<'_>,
    needs: &RequiredPrivileges,
) -> Result<Vec<Finding>> {
    let (schemas, tables) = table_parameters(&server.config.tables);
    let publication = &server.config.postgres.publication;
    let rows = server
        .sql
        .client
        .query(
            OWNED,
            &[&schemas, &tables, publication, &needs.creates_trigger],
        )
        .await;
    let rows = rows.map_err(|e| {
        sql_error(
            "could not read the owners of the outbox tables and the publication",
            e,
        )
    })?;
    let finding = |row: &tokio_postgres::Row| {
        let (object, alter, owner, is_super): (String, String, String, bool) = (
            quote::sql(row.get(0)),
            quote::sql(row.get(1)),
            row.get(2),
            row.get(3),
        );
        let quoted = quote::quoted_identifier(&owner);
        let owner = quote::comment(&owner);
        let fix = if is_super {
            format!("/* log in as {owner}, or */ ALTER {alter} {};", server.role)
        } else {
            format!(
                "/* log in as {owner}, or */ GRANT {quoted} TO {};",
                server.role
            )
        };
        Finding::fault(
            "ownership",
            format!("{object} is owned by {owner}, not by {}", server.role),
            format!(
                "ownership, which `outbox-tailer {}` requires and no privilege can replace",
                needs.command
            ),
            fix,
        )
    };
    Ok(rows.iter().map(finding).collect())
}

/// Returns a fault if the command reads an outbox table `c` to which row-level security `applies`.
/// Hidden rows would count as delivered, so this program's sessions make such queries fail.
async fn hidden_rows(
    server: &InspectedServer<'_>,
    needs: &RequiredPrivileges,
    (grantee, role): (&Grantee, &str),
    applies: &str,
) -> Result<Option<Finding>> {
    if needs.outbox.is_empty() {
        return Ok(None);
    }
    let sql = format!(
        "SELECT c.oid::regclass::text FROM unnest($1::text[], $2::text[]) AS w(schema, name)
         JOIN pg_namespace n ON n.nspname = w.schema
         JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
         WHERE {applies} ORDER BY 1"
    );
    let (schemas, tables) = table_parameters(&server.config.tables);
    let hidden = query_fragments(server, grantee, &sql, &[&schemas, &tables]).await?;
    Ok((!hidden.is_empty()).then(|| {
        Finding::fault(
            "row_security",
            format!("row-level security may hide rows of {} from role {role}", hidden.join(", ")),
            format!("access to every row, which `outbox-tailer {}` requires and GRANT cannot give", needs.command),
            format!("ALTER ROLE {role} BYPASSRLS; -- requires a superuser; alternatively, log in as the table's owner"),
        )
    }))
}
