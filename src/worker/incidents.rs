//! Notices the incidents at which a loss is most likely, so that verification follows sooner: a new
//! session, a Kafka outage, a change of leaders, and DDL on an outbox table.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_postgres::Client;

use super::observe::status::SharedStatus;
use crate::error::Result;
use crate::kafka::Leaders;
use crate::postgres::Query;

/// The `xmin` of each relation's row in `pg_class`, by OID.
type CatalogRows = BTreeMap<u32, String>;

/// Counts incidents in the shared status. It outlasts a session, because leaders can change between two.
pub(super) struct IncidentWatch {
    status: SharedStatus,
    leaders: Leaders,
    catalog_rows: Arc<Mutex<Option<CatalogRows>>>,
}

impl IncidentWatch {
    pub(super) fn new(status: SharedStatus) -> Self {
        IncidentWatch {
            status,
            leaders: Leaders::new(),
            catalog_rows: Arc::default(),
        }
    }

    pub(super) fn count(&self) {
        self.status.lock().incidents += 1;
    }

    /// Counts an incident if a partition has another leader than when it was last seen.
    pub(super) fn observe_leaders(&mut self, topics: &Leaders) {
        for (topic, now) in topics {
            if self.leaders.get(topic) != Some(now)
                && let Some(before) = self.leaders.insert(topic.clone(), now.clone())
                && before.iter().zip(now).any(|(before, now)| before != now)
            {
                self.count();
            }
        }
    }

    /// Returns the watch for a session's outbox tables, which continues where the previous session's has ended.
    pub(super) fn watch_catalog(&self, tables: Vec<u32>) -> CatalogWatch {
        CatalogWatch {
            status: self.status.clone(),
            tables,
            known: Arc::clone(&self.catalog_rows),
        }
    }
}

/// Notices the DDL through which the stream can miss rows without a halt, such as making a partition
/// unlogged for a moment. Its only trace is the `xmin` of the catalog row.
///
/// Harmless statements such as GRANT change that too. So the values stay out of the stored descriptor, in
/// which a difference halts the worker.
pub(super) struct CatalogWatch {
    status: SharedStatus,
    tables: Vec<u32>,
    /// `None` before the process's first read.
    known: Arc<Mutex<Option<CatalogRows>>>,
}

impl CatalogWatch {
    /// Counts an incident if a table or partition was altered since the last call, or is new and has rows.
    pub(super) async fn observe(&self, client: &Client) -> Result<()> {
        let what = "check the outbox tables for changes";
        let sql = "WITH RECURSIVE tree (oid) AS (
                     SELECT unnest($1::oid[])
                     UNION ALL SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
                   SELECT oid, c.xmin::text FROM tree JOIN pg_class c USING (oid)";
        let now = CatalogRows::from_iter(client.rows(what, sql, &[&self.tables]).await?);
        let (is_altered, new) = compare(self.known.lock().as_ref().unwrap_or(&now), &now);
        // This locks the relations, so it is limited to the new ones.
        let has_rows =
            "SELECT EXISTS (SELECT FROM unnest($1::oid[]) new WHERE pg_relation_size(new) > 0)";
        if is_altered || (!new.is_empty() && client.one(what, has_rows, &[&new]).await?) {
            tracing::info!(
                "an outbox table or partition was altered or has arrived with rows, which brings the next verification pass forward"
            );
            self.status.lock().incidents += 1;
        }
        *self.known.lock() = Some(now);
        Ok(())
    }
}

/// Returns whether a known relation has another catalog row now, and the relations that are new.
fn compare(known: &CatalogRows, now: &CatalogRows) -> (bool, Vec<u32>) {
    let is_altered = |(oid, xmin)| known.get(oid).is_some_and(|before| before != xmin);
    let new = now.keys().filter(|oid| !known.contains_key(oid));
    (now.iter().any(is_altered), new.copied().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_leader_is_an_incident_but_a_new_topic_or_partition_is_not() {
        let mut watch = IncidentWatch::new(SharedStatus::default());
        let mut observe = |topic: &str, leaders: &[i32]| {
            watch.observe_leaders(&Leaders::from([(topic.to_owned(), leaders.to_vec())]));
            watch.status.lock().incidents
        };
        assert_eq!(observe("a", &[1]), 0);
        assert_eq!(observe("a", &[1, 2]), 0);
        assert_eq!(observe("b", &[3]), 0);
        assert_eq!(observe("a", &[1, 3]), 1);
        assert_eq!(observe("a", &[1, 3]), 1);
        assert_eq!(observe("b", &[-1]), 2);
    }

    #[test]
    fn another_catalog_row_is_a_change_but_a_new_or_dropped_partition_is_not() {
        let rows = |rows: &[(u32, &str)]| {
            CatalogRows::from_iter(rows.iter().map(|&(oid, xmin)| (oid, xmin.to_owned())))
        };
        let since_known = |now| compare(&rows(&[(1, "700"), (2, "701")]), &rows(now));
        assert_eq!(since_known(&[(1, "700"), (2, "701")]), (false, vec![]));
        assert_eq!(since_known(&[(1, "700"), (3, "702")]), (false, vec![3]));
        assert_eq!(since_known(&[(1, "700"), (2, "702")]), (true, vec![]));
    }
}
