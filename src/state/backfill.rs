//! How far a backfill has come. The audit record keeps it, so that the next run goes on from there.

use serde_json::{Value, json};
use tokio_postgres::Client;

use crate::error::{Error, Result};
use crate::postgres::sql_error;

/// Everything before it is acknowledged. The events of a table are published key by key, then those without one by their
/// ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    pub table: String,
    pub keyless: bool,
    /// The key, or the id; `None`: the first one.
    pub at: Option<String>,
}

/// One backfill, whatever number of processes it takes.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub id: i64,
    pub place: Option<Place>,
    /// By earlier processes.
    pub published: u64,
    /// The end of the log at the first snapshot.
    pub boundary: Option<String>,
    /// An earlier process has begun it.
    pub goes_on: bool,
}

fn failed(e: tokio_postgres::Error) -> Error {
    sql_error("could not read or save the backfill's progress in outbox_tailer.audit", e)
}

impl Run {
    /// Goes on with the last one of this selection, unless that was finished or `again` is wanted. Nobody else can do the same
    /// as long as the session lasts.
    ///
    /// # Errors
    /// A mistake when another process is at it.
    pub(crate) async fn begin(client: &Client, slot: &str, selection: &Value, again: bool) -> Result<Self> {
        let lock = "SELECT pg_try_advisory_lock(hashtextextended('outbox-tailer backfill ' || $1::text || $2::jsonb::text, 0))";
        if !client.query_one(lock, &[&slot, selection]).await.map_err(failed)?.get::<_, bool>(0) {
            return Err(Error::mistake("another process is already running the same backfill"));
        }
        let last = "SELECT id, detail FROM outbox_tailer.audit
                    WHERE slot = $1 AND action = 'backfill' AND detail->'selection' = $2 ORDER BY id DESC LIMIT 1";
        let last = client.query_opt(last, &[&slot, selection]).await.map_err(failed)?;
        let last = last.map(|row| (row.get::<_, i64>(0), row.get::<_, Value>(1)));
        if let Some((id, detail)) = last.filter(|(_, detail)| detail["done"] != true && !again) {
            return Ok(Run::read(id, &detail));
        }
        let insert =
            "INSERT INTO outbox_tailer.audit (slot, action, detail) VALUES ($1, 'backfill', $2) RETURNING id";
        let row =
            client.query_one(insert, &[&slot, &json!({ "selection": selection })]).await.map_err(failed)?;
        Ok(Run { id: row.get(0), ..Run::default() })
    }

    fn read(id: i64, detail: &Value) -> Self {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let (at, keyless) = (text(&detail["key"]), detail["keyless"] == true);
        let is_known = at.is_some() || keyless;
        Run {
            id,
            place: text(&detail["table"]).filter(|_| is_known).map(|table| Place { table, keyless, at }),
            published: detail["published"].as_u64().unwrap_or(0),
            boundary: text(&detail["boundary"]),
            goes_on: true,
        }
    }

    pub(crate) async fn save(&self, client: &Client, place: Option<&Place>, published: u64) -> Result<()> {
        let (table, at) = (place.map(|place| &place.table), place.and_then(|place| place.at.as_ref()));
        let keyless = place.is_some_and(|place| place.keyless);
        let detail = json!({
            "table": table, "key": at, "keyless": keyless, "published": published, "boundary": self.boundary
        });
        self.add(client, &detail).await
    }

    pub(crate) async fn finish(&self, client: &Client, published: u64) -> Result<()> {
        self.add(client, &json!({ "done": true, "published": published })).await
    }

    async fn add(&self, client: &Client, detail: &Value) -> Result<()> {
        let update = "UPDATE outbox_tailer.audit SET detail = detail || $2 WHERE id = $1";
        client.execute(update, &[&self.id, detail]).await.map(drop).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_goes_on_from_a_key_or_from_the_events_without_one() {
        let place = |detail: Value| Run::read(1, &detail).place;
        let there = |keyless, at: Option<&str>| {
            Some(Place { table: "public.o".to_owned(), keyless, at: at.map(str::to_owned) })
        };
        assert_eq!(place(json!({ "table": "public.o", "key": "k" })), there(false, Some("k")));
        assert_eq!(
            place(json!({ "table": "public.o", "key": "7", "keyless": true })),
            there(true, Some("7"))
        );
        assert_eq!(place(json!({ "table": "public.o", "key": null, "keyless": true })), there(true, None));
        assert_eq!(place(json!({ "table": "public.o", "key": null })), None);
        assert_eq!(place(json!({ "selection": {} })), None);
    }
}
