//! Delivers parked events again, where an operator has asked for it: before the stream goes on, so that nothing of their
//! keys overtakes them.

use tokio_postgres::Client;

use crate::config::{Config, Witness};
use crate::core::pgoutput::texts;
use crate::core::{Lsn, Sources};
use crate::error::{Error, Kind, Refusal, Result};
use crate::postgres::replication::Stream;
use crate::postgres::sql_error;
use crate::state::aside;
use crate::state::facts::identify_by_sql;
use crate::state::parked::{self, Key, Parked};
use crate::stored::publisher::{Publisher, producer};
use crate::worker::retried::Delivered;

/// So many are read at a time; then the server hears from us.
const EVENTS_AT_ONCE: i64 = 500;

/// # Errors
/// By SQLSTATE.
pub(crate) async fn is_asked(client: &Client, config: &Config) -> Result<bool> {
    let wanted = async || {
        let wanted = parked::is_wanted(client, &config.postgres.slot).await;
        wanted.map_err(|e| sql_error("cannot read what is parked", e))
    };
    Ok(aside::is_there(client).await? && wanted().await?)
}

/// Publishes key after key. One that cannot be published still stays parked, with the events after it.
///
/// # Errors
/// What keeps all of them from being published.
pub(crate) async fn deliver(
    client: &Client,
    config: &Config,
    sources: Sources,
    epoch: i64,
    stream: &mut Stream,
) -> Result<()> {
    let (slot, nothing) = (&config.postgres.slot, Lsn::from(0));
    parked::forget_given_up(client, slot, epoch).await?;
    let mut delivery =
        Delivery { client, config, sources, epoch, one_by_one: false, delivered: None, publisher: None };
    for key in parked::wanted(client, slot).await? {
        let mut has_more = true;
        while has_more {
            has_more = delivery.some_of(&key).await?;
            // Only that we are there: the witness does not know the position yet.
            stream.status(nothing, nothing, false).await?;
        }
    }
    Ok(())
}

struct Delivery<'a> {
    client: &'a Client,
    config: &'a Config,
    sources: Sources,
    epoch: i64,
    /// One of several was refused, and which one is not known.
    one_by_one: bool,
    /// What the last Kafka transaction has delivered, perhaps unknown to the database.
    delivered: Option<Delivered>,
    /// After a refused event it sends nothing any more.
    publisher: Option<Publisher>,
}

impl Delivery<'_> {
    /// Publishes the oldest events of a key; gives whether there are more.
    async fn some_of(&mut self, key: &Key) -> Result<bool> {
        let (client, slot) = (self.client, &self.config.postgres.slot);
        let events = key.events(client, slot, EVENTS_AT_ONCE).await?;
        if !self.sources.tables.iter().any(|table| table.oid == key.table) {
            let why = "its table is not configured any more: put its [[outbox]] back";
            tracing::warn!("still parked: {why}");
            key.stays(client, slot, key.first, why).await?;
            return Ok(false);
        }
        if self.config.kafka.exactly_once {
            let before = self.delivered_before().await?;
            let again = events.iter().filter(|event| before.has(event)).map(|event| event.id);
            let again: Vec<i64> = again.collect();
            if !again.is_empty() {
                parked::done(client, slot, self.epoch, &again).await?;
                return Ok(true);
            }
        }
        let (mut delivered, mut result, mut several) = (0, Ok(()), false);
        for events in self.portions(&events) {
            several = events.len() > 1;
            let (count, done) = self.publish(events).await;
            (delivered, result) = (delivered + count, done);
            if result.is_err() {
                break;
            }
        }
        let ids: Vec<i64> = events[..delivered].iter().map(|event| event.id).collect();
        parked::done(client, slot, self.epoch, &ids).await?;
        if several && result.is_err() {
            (self.one_by_one, self.publisher) = (true, None);
            return Ok(true);
        }
        let key_text = key.key.as_deref().map(texts::display);
        match (result, events.get(delivered)) {
            (Err(error), Some(event)) if error.kind == Kind::Refusal(Refusal::Poison) => {
                let why = error.detail["why"].as_str().map_or_else(|| error.line(), str::to_owned);
                tracing::warn!(key = key_text.as_deref(), delivered, "still parked: {why}");
                self.publisher = None;
                key.stays(client, slot, event.id, &why).await?;
                Ok(false)
            }
            (Err(error), _) => Err(error),
            (Ok(()), _) => {
                tracing::info!(key = key_text.as_deref(), delivered, "delivered what was parked");
                Ok(events.len() as i64 == EVENTS_AT_ONCE)
            }
        }
    }

    /// What goes together. The first one was refused before: outside of a transaction those behind it wait for it.
    fn portions<'e>(&self, events: &'e [Parked]) -> Vec<&'e [Parked]> {
        if self.one_by_one {
            return events.chunks(1).collect();
        }
        let first = if self.config.kafka.exactly_once { 0 } else { events.len().min(1) };
        let (first, others) = events.split_at(first);
        [first, others].into_iter().filter(|events| !events.is_empty()).collect()
    }

    /// Gives how many of them are delivered, also where one is not.
    async fn publish(&mut self, events: &[Parked]) -> (usize, Result<()>) {
        let witness = match (&self.config.witness, &self.delivered) {
            (Witness::Kafka { topic }, Some(before)) => before.followed_by(topic, events).map(Some),
            _ => Ok(None),
        };
        match (witness, self.publisher().await) {
            (Ok(witness), Ok(publisher)) => publisher.publish_parked(events, witness).await,
            (Err(e), _) | (_, Err(e)) => (0, Err(e)),
        }
    }

    async fn publisher(&mut self) -> Result<&mut Publisher> {
        Ok(match &mut self.publisher {
            Some(publisher) => publisher,
            none => {
                let (producer, _) = producer(self.config, self.client, "/parked").await?;
                none.insert(Publisher::new(self.config, self.sources.clone(), producer, None))
            }
        })
    }

    /// Read once nobody else can add to it.
    async fn delivered_before(&mut self) -> Result<&Delivered> {
        if self.delivered.is_none() {
            self.publisher().await?.fence().await?;
            let server = identify_by_sql(self.client).await?;
            self.delivered = Some(Delivered::read(self.config, &server.system.identifier).await?);
        }
        self.delivered.as_ref().ok_or_else(|| Error::bug("it was read just now"))
    }
}
