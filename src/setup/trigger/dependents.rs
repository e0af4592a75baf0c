//! Database objects that depend on a column that the cutover trigger writes, and that could make an INSERT fail.

use crate::core::Diagnostic;
use crate::error::Result;
use crate::postgres::Query;

/// How an object depends on a column that the trigger writes. [`DEPENDENTS`] numbers the variants
/// in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::FromRepr)]
#[repr(i32)]
pub(crate) enum Dependency {
    /// A BEFORE trigger cannot move a row to another partition (PostgreSQL manual, "Table Partitioning", limitations).
    #[strum(to_string = "the partition key of")]
    PartitionKey,
    #[strum(to_string = "unique index")]
    UniqueIndex,
    #[strum(to_string = "exclusion constraint")]
    ExclusionConstraint,
    /// A row security policy. Its `WITH CHECK` is enforced after BEFORE triggers (PostgreSQL
    /// manual, "CREATE POLICY"), and applies to the application's roles.
    #[strum(to_string = "row security policy")]
    Policy,
    #[strum(to_string = "the CHECK OPTION of view")]
    CheckedView,
    #[strum(to_string = "foreign key")]
    ForeignKey,
    #[strum(to_string = "generated column")]
    GeneratedColumn,
    #[strum(to_string = "index")]
    IndexExpression,
}

/// An object that depends on a column that the trigger writes.
pub(crate) struct Dependent {
    pub dependency: Dependency,
    name: String,
    pub column: String,
}

/// `$1`: the table, `$2`: the columns. Each partition has its own column numbers. A `pg_node_tree` has `:varattno N` for
/// a reference to column N, and 0 for the whole row.
const DEPENDENTS: &str = "
WITH direct AS (
  SELECT a.attrelid AS relid, a.attnum, a.attname::text AS name
  FROM pg_attribute a WHERE a.attname::text = ANY ($2) AND NOT a.attisdropped
    AND a.attrelid IN (SELECT $1::oid UNION SELECT relid::oid FROM pg_partition_tree($1::oid))),
generated AS (
  SELECT w.relid, g.attnum, w.name, g.attname::text AS own_name
  FROM direct w JOIN pg_attribute g ON g.attrelid = w.relid AND g.attgenerated <> ''
  JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (g.attrelid, g.attnum)
  WHERE d.adbin::text ~ (':varattno ' || w.attnum || ' ')),
written AS (
  SELECT *, ':varattno (0|' || attnum || ') ' AS reference
  FROM (SELECT relid, attnum, name FROM direct UNION SELECT relid, attnum, name FROM generated) w)
SELECT 0, w.relid::regclass::text, w.name FROM written w JOIN pg_partitioned_table p ON p.partrelid = w.relid
WHERE w.attnum = ANY (p.partattrs::int2[]) OR p.partexprs::text ~ w.reference
UNION
SELECT CASE WHEN i.indisunique THEN 1 ELSE 2 END, i.indexrelid::regclass::text, w.name
FROM written w JOIN pg_index i ON i.indrelid = w.relid
WHERE (i.indisunique OR i.indisexclusion)
  AND (w.attnum = ANY (i.indkey::int2[]) OR concat(i.indexprs::text, i.indpred::text) ~ w.reference)
  -- The index is harmless if its other columns are unique by themselves.
  AND NOT (i.indisunique AND EXISTS (
    SELECT FROM pg_index u WHERE u.indrelid = i.indrelid AND u.indisunique AND u.indpred IS NULL AND u.indexprs IS NULL
      AND NOT EXISTS (SELECT FROM written o WHERE o.relid = u.indrelid AND o.attnum = ANY ((u.indkey::int2[])[0:u.indnkeyatts - 1]))
      AND (u.indkey::int2[])[0:u.indnkeyatts - 1] <@ (i.indkey::int2[])[0:i.indnkeyatts - 1]))
UNION
SELECT 3, quote_ident(p.polname), w.name
FROM written w JOIN pg_class c ON c.oid = w.relid AND c.relrowsecurity JOIN pg_policy p ON p.polrelid = w.relid
JOIN pg_depend d ON (d.classid, d.objid, d.refobjid, d.refobjsubid) = ('pg_policy'::regclass, p.oid, w.relid, w.attnum)
WHERE p.polcmd IN ('a', '*') AND coalesce(p.polwithcheck, p.polqual)::text ~ w.reference
UNION
SELECT 4, v.oid::regclass::text, w.name
FROM direct w JOIN pg_depend d ON (d.classid, d.refobjid, d.refobjsubid) = ('pg_rewrite'::regclass, w.relid, w.attnum)
JOIN pg_rewrite r ON r.oid = d.objid JOIN pg_class v ON v.oid = r.ev_class
WHERE CASE WHEN v.reloptions::text ~ 'check_option='
           THEN strpos(substring(pg_get_viewdef(v.oid) FROM 'WHERE.*'), quote_ident(w.name)) > 0 END
UNION
SELECT 5, quote_ident(c.conname), w.name FROM written w
JOIN pg_constraint c ON c.conrelid = w.relid AND c.contype = 'f' AND w.attnum = ANY (c.conkey)
UNION
SELECT 6, quote_ident(own_name), name FROM generated
UNION
SELECT 7, i.indexrelid::regclass::text, w.name FROM written w JOIN pg_index i ON i.indrelid = w.relid
WHERE i.indexprs::text ~ w.reference
ORDER BY 1, 2, 3";

/// Lists the objects that depend on these columns of a table or of its partitions at any level. CHECK constraints are
/// not listed, because they can be evaluated.
pub(crate) async fn dependents(
    client: &impl Query,
    table: u32,
    columns: &[&str],
) -> Result<Vec<Dependent>> {
    let what = "read the objects that depend on the outbox table";
    let rows = client.rows(what, DEPENDENTS, &[&table, &columns]).await?;
    let dependent = |(kind, name, column)| {
        Some(Dependent {
            dependency: Dependency::from_repr(kind)?,
            name,
            column,
        })
    };
    Ok(rows.into_iter().filter_map(dependent).collect())
}

impl Dependent {
    /// Returns why the object rules out the trigger, or `None` if a trial INSERT can decide that.
    pub(crate) fn obstacle(&self) -> Option<Diagnostic> {
        let Dependent { name, column, .. } = self;
        let consequence = match self.dependency {
            Dependency::PartitionKey => {
                return Some(Diagnostic::new(format!("column {column:?} is part of the partition key of {name}"))
                    .with_detail("the trigger would move new rows to another partition, and every INSERT would fail")
                    .with_hint("to take over without a trigger, stop the pollers, and give cutover --after-id the id up to which they have delivered every row"));
            }
            Dependency::UniqueIndex | Dependency::ExclusionConstraint => {
                "the trigger writes the same value into every new row"
            }
            Dependency::Policy | Dependency::CheckedView => {
                "it is checked after the trigger has marked a new row as delivered, and could reject the application's INSERTs"
            }
            Dependency::ForeignKey | Dependency::GeneratedColumn | Dependency::IndexExpression => {
                return None;
            }
        };
        Some(
            Diagnostic::new(self.to_string())
                .with_detail(consequence)
                .with_hint("if the application can do without it, drop it"),
        )
    }
}

impl std::fmt::Display for Dependent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} {} depends on column {:?}",
            self.dependency, self.name, self.column
        )
    }
}
