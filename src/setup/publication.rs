//! Creates and checks the publication. A Debezium connector's publication is left unchanged after
//! `adopt`, because switching back to the connector needs it.

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::{
    Step,
    quote::{self, Command},
};
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::xid::long_age;
use crate::postgres::{
    Query,
    catalog::descriptor::{Descriptor, publish_option, table_parameters},
};
use crate::setup::locks::{lock_command, lock_out_writers, names};
use crate::setup::updates;
use crate::state::audit::{PublicationVersion, SlotOrigin};
use crate::state::context::Context;
use crate::state::slot::position;
use crate::state::slot::updates::{Decision, Intent};

const READ: &str = "read the Debezium connector's publication";

/// Fails unless the publication streams the inserts of all configured tables.
pub(crate) fn require_suitable(now: &Descriptor, config: &Config) -> Result<()> {
    let problem = now.problem_message(&config.postgres.publication);
    problem.map_or(Ok(()), |problem| Err(Error::usage(problem)))
}

/// Reads the publication's definition, and applies [`require_suitable`].
pub(crate) async fn describe_suitable(client: &impl Query, config: &Config) -> Result<Descriptor> {
    let now = position::describe(client, config).await?;
    require_suitable(&now, config).map(|()| now)
}

/// Creates the publication unless a suitable one exists. Returns whether it was created.
pub(crate) async fn create(ctx: &Context<'_>, intent: Intent) -> Result<bool> {
    let (name, tables) = (ctx.publication(), &ctx.config.tables);
    let now = ctx.describe().await?;
    let decision = updates::require(ctx, intent).await?;
    if now.publication.is_some() || now.filtered {
        require_suitable(&now, ctx.config)?;
        outln!("kept publication {name}");
        updates::adjust_for_new_slot(ctx, decision).await?;
        if let Some(excess) = now.excess() {
            outln!(
                "note: {excess}; the worker ignores and counts the changes that it does not need"
            );
        }
        if let Some(risk) = now.exclusion_risk() {
            outln!("warning: {risk}");
        }
        return Ok(false);
    }
    let (clause, members) = match names(tables).join(", ") {
        list if list.is_empty() => (list, "no table yet".to_owned()),
        list => (format!(" FOR TABLE {list}"), list),
    };
    let create = format!(
        "CREATE PUBLICATION {}{clause} WITH ({}, publish_via_partition_root = true)",
        escape_identifier(name),
        publish_option(decision == Decision::TurnOn)
    );
    if ctx.dry_run {
        out_sql!("BEGIN;\n{};\n{create};\nCOMMIT;", lock_command(tables));
        return Ok(false);
    }
    lock_out_writers(ctx.client(), tables, ctx.wait).await?;
    ctx.execute(
        &format!("create publication {name}"),
        &format!("{create}; COMMIT"),
    )
    .await?;
    outln!("created publication {name} for {members}");
    Ok(true)
}

/// Returns the publication's name if it can be dropped along with the slot. Otherwise prints why it
/// is kept.
pub(crate) async fn unneeded_publication(
    client: &Client,
    config: &Config,
    now: &Descriptor,
) -> Result<Option<String>> {
    let name = &config.postgres.publication;
    if now.publication.is_none() {
        return Ok(None);
    }
    let sql = "SELECT CASE
                 WHEN NOT pg_has_role(p.pubowner, 'USAGE') THEN 'it is owned by ' || pg_get_userbyid(p.pubowner)
                 WHEN $2 THEN 'another replication slot uses it'
                 WHEN EXISTS (SELECT FROM pg_publication_tables t WHERE t.pubname = p.pubname
                     AND (t.schemaname::text, t.tablename::text) NOT IN (SELECT * FROM unnest($3::text[], $4::text[])))
                   THEN 'it contains other tables' END
               FROM pg_publication p WHERE p.pubname = $1::text";
    let (schemas, tables) = table_parameters(&config.tables);
    let is_shared = position::is_shared(client, &config.postgres.slot, name).await?;
    let why: Option<String> = client
        .one(
            "read the publication",
            sql,
            &[name, &is_shared, &schemas, &tables],
        )
        .await?;
    if let Some(why) = &why {
        outln!("kept publication {name}: {why}");
    }
    Ok(why.is_none().then(|| name.clone()))
}

/// Returns an outbox table that is missing from the publication, and the statement that adds it.
pub(crate) async fn missing(
    client: &Client,
    name: &str,
    now: &Descriptor,
) -> Result<Option<(String, String)>> {
    let sql = "SELECT root::regclass::text,
                      format(CASE WHEN EXISTS (SELECT FROM pg_publication WHERE pubname::text = $1)
                             THEN 'ALTER PUBLICATION %I ADD TABLE %s' ELSE 'CREATE PUBLICATION %I FOR TABLE %s' END,
                             $1::text, root::regclass)
               FROM unnest($2::oid[]) root
               WHERE NOT EXISTS (
                 SELECT FROM pg_publication_tables t JOIN pg_namespace n ON n.nspname = t.schemaname
                 JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
                 WHERE t.pubname::text = $1 AND (c.oid = root OR root IN (SELECT relid FROM pg_partition_ancestors(c.oid))))
               LIMIT 1";
    client
        .optional(READ, sql, &[&name, &now.table_oids()])
        .await
}

/// Returns the publication's name and version, which `adopt` stores in its audit record.
pub(crate) async fn record(client: &Client, name: &str) -> Result<PublicationVersion> {
    Ok(PublicationVersion {
        name: name.to_owned(),
        version: version(client, name).await?,
    })
}

/// Checks that a slot can be returned to its previous consumer, and returns whether that is a
/// Debezium connector.
///
/// Fails if the slot was not adopted, or the connector would lose events. The error is transient if
/// running the worker a little longer resolves it.
pub(crate) async fn check_slot_return(
    client: &Client,
    slot: &str,
    now: &Descriptor,
) -> Result<bool> {
    let publication = match SlotOrigin::of(client, slot).await? {
        SlotOrigin::Init => {
            return Err(Error::usage("--keep-slot applies only to an adopted replication slot")
                    .because(format!("slot {slot} was created by outbox-tailer, so no other client would resume from it"))
                    .with_hint("run this command without --keep-slot"));
        }
        SlotOrigin::Debezium(Some(publication)) => publication,
        SlotOrigin::Debezium(None) => return Ok(true),
        SlotOrigin::Other => return Ok(false),
    };
    let name = &publication.name;
    if let Some((table, statement)) = missing(client, name, now).await? {
        let table = quote::sql(&table);
        let name = quote::text(name);
        return Err(Error::usage("the Debezium connector would lose events")
            .because(format!("{table} is not in its publication {name}"))
            .with_step(Step::run(Command::sql(&statement)).followed_by(
                ", let the worker run for a minute, stop it, and run this command again",
            )));
    }
    if version(client, name).await? != publication.version
        && publication_may_be_newer(client, name, slot).await?
    {
        return Err(Error::transient("the Debezium connector would lose events")
                .because(format!("its publication {name} was created or altered after the position of replication slot {slot}"))
                .with_hint("let the worker run for a minute, stop it, and run this command again"));
    }
    Ok(true)
}

/// Returns a fingerprint of the publication's catalog rows, which differs after every change, even
/// a reverted one.
async fn version(client: &Client, name: &str) -> Result<Option<String>> {
    let sql = "SELECT concat_ws(' ', p.oid, p.xmin,
                        (SELECT string_agg(r.oid || '/' || r.xmin, ' ' ORDER BY r.oid) FROM pg_publication_rel r WHERE r.prpubid = p.oid))
               FROM pg_publication p WHERE p.pubname::text = $1";
    client.optional(READ, sql, &[&name]).await
}

/// Returns whether the publication might have been created or altered after the slot's position.
/// Rows written before such a change are not streamed.
pub(crate) async fn publication_may_be_newer(
    client: &Client,
    publication: &str,
    slot: &str,
) -> Result<bool> {
    let [publication_age, member_age] = ["p.xmin", "r.xmin"].map(long_age);
    let sql = format!("SELECT EXISTS (SELECT FROM pg_publication p LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid, pg_replication_slots s
               WHERE p.pubname = $1 AND s.slot_name = $2
                 AND least({publication_age}, {member_age}) <= age(s.catalog_xmin))");
    let what = "check whether the publication is newer than the replication slot";
    client.one(what, &sql, &[&publication, &slot]).await
}
