//! Builds the records of stored rows without sending them, to find an event that can never be published.

use std::pin::pin;
use std::time::SystemTime;

use tokio_postgres::Transaction;

use crate::core::event::OnPoison;
use crate::core::pgoutput::{Begin, Commit};
use crate::core::router::TopicName;
use crate::core::{Checks, Input, Lsn, Output, Relay, RelayError, Sources, Wait, quote};
use crate::error::{Error, Refusal, Result, stopped};
use crate::postgres::time::postgres_micros;
use crate::stored::reading;
use crate::stored::rows::Stored;

/// Refuses the first row that meets `condition` and cannot be published. `new_topic` describes a topic that is not in
/// `sources`.
pub(crate) async fn check(
    transaction: &Transaction<'_>,
    table: &Stored,
    condition: &str,
    mut sources: Sources,
    new_topic: impl Fn(&str) -> TopicName,
) -> Result<()> {
    // Like the publisher of stored rows, which leaves the decision to the operator.
    sources.tables.iter_mut().for_each(|table| table.outbox.on_poison = OnPoison::Stop);
    let mut relay = Relay::of(sources, [].into(), Checks::default());
    handle(&mut relay, &table.relation().encode())?;
    let commit_time_micros = postgres_micros(SystemTime::now());
    let mut rows = pin!(reading::rows(transaction, &table.select(condition)).await?);
    let (mut insert, mut count) = (Vec::new(), 0);
    while let Some(row) = reading::next(&mut rows).await? {
        count += 1;
        let lsn = Lsn::from(count);
        insert.clear();
        table.insert(&row, &mut insert);
        handle(&mut relay, &Begin { commit_lsn: lsn, commit_time_micros, xid: 0 }.encode())?;
        handle(&mut relay, &insert)?;
        if let Some(Wait::Topic(name)) = relay.waits().cloned() {
            relay.meet(new_topic(&name));
            handle(&mut relay, &insert)?;
        }
        handle(&mut relay, &Commit { commit_lsn: lsn, end_lsn: lsn, commit_time_micros }.encode())?;
    }
    Ok(())
}

/// Passes a message to the relay, and acknowledges its record at once so that nothing accumulates.
fn handle(relay: &mut Relay, message: &[u8]) -> Result<()> {
    if let Some(Output::Publish { seq, .. }) = relay.handle(Input::Wal(message)).map_err(unpublishable)? {
        relay.handle(Input::Acked(seq)).map_err(stopped)?;
    }
    Ok(())
}

fn unpublishable(error: RelayError) -> Error {
    let RelayError::Poison(poison) = error else { return stopped(error) };
    let (id, table) = (quote::value(&poison.event_id), quote::text(&poison.table));
    let why = &poison.why;
    Error::refusal(
        Refusal::Poison,
        format!(
            "event {id} of {table} cannot be published: {why}; correct or delete its row, or let a poller publish it"
        ),
    )
}
