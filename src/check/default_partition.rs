//! Detects events in the DEFAULT partition of an outbox table. Partition managers later move such
//! rows to their proper partition, which inserts them again and so publishes duplicates.

use tokio_postgres::GenericClient;

use crate::check::finding::{Finding, Severity};
use crate::core::quote;
use crate::error::Result;
use crate::postgres::sql_error;

/// Returns a warning if a DEFAULT partition of the table with OID `table` contains rows.
pub async fn default_partition(client: &impl GenericClient, table: u32) -> Result<Option<Finding>> {
    let failed = |e| sql_error("could not read the partitions of the outbox table", e);
    let sql = "SELECT p.partdefid::regclass::text, p.partrelid::regclass::text, has_table_privilege(p.partdefid, 'SELECT')
               FROM pg_partition_tree($1::oid) tree JOIN pg_partitioned_table p ON p.partrelid = tree.relid
               WHERE p.partdefid <> 0 AND EXISTS (SELECT FROM pg_partition_tree(p.partdefid) WHERE pg_relation_size(relid) > 0)
               ORDER BY 1";
    for row in client.query(sql, &[&table]).await.map_err(failed)? {
        let (name, parent): (String, String) = (row.get(0), row.get(1));
        let holds = format!("SELECT EXISTS (SELECT FROM {name})");
        // Without the SELECT privilege, rely on the partition's size, although it may consist of
        // dead rows only.
        if !row.get::<_, bool>(2) || client.query_one(&holds, &[]).await.map_err(failed)?.get(0) {
            let name = quote::sql(&name);
            let parent = quote::sql(&parent);
            return Ok(Some(Finding {
                severity: Severity::Warning,
                name: "events_in_default_partition",
                commands: Vec::new(),
                found: format!(
                    "{name}, the DEFAULT partition of {parent}, contains events: moving them to another partition inserts them again, so they would all be published again with the same ids"
                ),
                needed: "partitions that are created before their range begins".to_owned(),
                fix: format!(
                    "BEGIN; LOCK TABLE {parent} IN SHARE ROW EXCLUSIVE MODE; CREATE TABLE new (LIKE {parent} INCLUDING ALL); INSERT INTO new SELECT * FROM {name} WHERE ...; DELETE FROM {name} WHERE ...; ALTER TABLE {parent} ATTACH PARTITION new FOR VALUES ...; COMMIT; -- rows inserted into a table before it is attached are not published"
                ),
            }));
        }
    }
    Ok(None)
}
