//! Finds the partitions that were detached or dropped during the gap, and can have taken events with them.

use std::time::UNIX_EPOCH;

use tokio_postgres::Transaction;

use crate::core::{Diagnostic, Step, plural::counted, plural::counted_as, quote, step::Role};
use crate::error::Result;
use crate::outbox::unproven::PassedWatermark;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::{Descriptor, PartitionDefinition};

const READ: &str = "read a detached partition of the outbox table";
/// The maximum number of partitions that the finding names.
const NAMES_SHOWN: usize = 20;

struct DepartedPartition {
    description: String,
    exists: bool,
}

/// Describes the departed partitions, except those whose rows or whose time range precede the watermark.
/// The result has a step only if one of them still exists.
pub(crate) async fn find_departed(
    transaction: &Transaction<'_>,
    recorded: &Descriptor,
    now: &Descriptor,
    passed: Option<&PassedWatermark>,
) -> Result<Option<Diagnostic>> {
    let mut found = Vec::new();
    for (oid, _, leaf) in recorded.departed_partitions(now) {
        if leaf.kind == "r" {
            found.extend(examine(transaction, oid, leaf, passed).await?);
        }
    }
    if found.is_empty() {
        return Ok(None);
    }
    let is_any_detached = found.iter().any(|partition| partition.exists);
    let mut found = Vec::from_iter(found.into_iter().map(|partition| partition.description));
    let count = counted_as(found.len(), "partition was", "partitions were");
    if found.len() > NAMES_SHOWN {
        found.truncate(NAMES_SHOWN);
        found.push("...".to_owned());
    }
    let finding = Diagnostic::new(format!(
        "{count} detached or dropped with events that might not have been published"
    ));
    let attach =
        "to publish the events of a detached partition, attach it again before the recovery";
    let steps = is_any_detached.then(|| Step::new(attach).by(Role::TableOwner));
    Ok(Some(
        finding.with_detail(found.join(", ")).with_steps(steps),
    ))
}

/// Describes one partition, unless all of its events were published.
async fn examine(
    transaction: &Transaction<'_>,
    oid: u32,
    leaf: &PartitionDefinition,
    passed: Option<&PassedWatermark>,
) -> Result<Option<DepartedPartition>> {
    let since = passed.and_then(|passed| passed.since?.duration_since(UNIX_EPOCH).ok());
    let has_ended = (leaf.ends_at.zip(since))
        .is_some_and(|(ends_at, since)| ends_at <= since.as_secs().cast_signed());
    // Privileges on the outbox table do not extend to a detached partition.
    let sql = "SELECT oid::regclass::text, relfilenode,
                      (has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT') AND NOT relrowsecurity) IS TRUE
               FROM pg_class WHERE oid = $1";
    let Some((name, file, is_readable)): Option<(String, u32, bool)> =
        transaction.optional(READ, sql, &[&oid]).await?
    else {
        let name = (leaf.name.as_deref()).map_or(format!("OID {oid}").into(), quote::text);
        return Ok((!has_ended).then(|| DepartedPartition {
            description: format!("{name} (dropped)"),
            exists: false,
        }));
    };
    let mut unproven: Option<i64> = None;
    if is_readable {
        // After a rewrite, the snapshot would see no rows.
        let sql = format!(
            "SELECT CASE WHEN pg_relation_filenode({oid}) = {file} THEN count(*) END FROM ONLY {name} r WHERE NOT ({})",
            passed.map_or("false".into(), PassedWatermark::covers)
        );
        unproven = transaction.one(READ, &sql, &[]).await?;
    }
    let name = quote::text(&name);
    let description = match unproven {
        Some(0) => None,
        Some(rows) => Some(format!(
            "{name} (detached, {})",
            counted(rows.unsigned_abs(), "such event")
        )),
        None => (!has_ended).then(|| format!("{name} (detached, and not readable by this role)")),
    };
    Ok(description.map(|description| DepartedPartition {
        description,
        exists: true,
    }))
}
