//! Topics that an event leads to for the first time.
//!
//! The event waits, and with it the stream, whose one position covers all: until the topic is there and its number of
//! partitions is committed, since that is what keys are placed by from then on.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::slot::unconfirmed_bytes;
use crate::catalog::tables::topic;
use crate::config::{Config, Kafka};
use crate::core::Diagnostic;
use crate::core::router::TopicName;
use crate::error::{Error, Kind, Refusal, Result};
use crate::kafka::{self, Inquiry, Preflight, TopicFacts, Watched};
use crate::output::{Throttle, bytes, seconds};
use crate::postgres::{self, Sql};
use crate::state::position;
use crate::stored::topics::topics_of_rows;
use crate::worker::task::AbortOnDrop;

/// How often a topic that is missing is looked for.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const OTHERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Most topics come one right after another: the connections stay for so long.
const STAYS_OPEN: Duration = Duration::from_secs(10);
/// A rejected topic is checked again after this, because the colliding topic can be deleted.
const REJECTION_LASTS: Duration = Duration::from_secs(10);

/// A topic, and how many partitions it has.
pub(crate) type NewTopic = (TopicName, i32);

/// What became of the topic that an event waits for.
pub(crate) enum Resolved {
    /// That topic first, and perhaps others.
    Topics(Vec<NewTopic>),
    /// Kafka will not create the topic, which is the event's fault.
    Rejected { topic: String, why: String },
}

pub(crate) struct Meeting {
    ask: Ask,
    /// How many topics there may still be besides those that the configuration names.
    left: usize,
    asking: Option<AbortOnDrop<(Resolved, Connections)>>,
    /// Of the last question, and when it was answered.
    open: Option<(Connections, Instant)>,
    /// Whether those were looked for that the stored rows lead to.
    has_looked: bool,
    /// When the oldest rejection that the relay remembers was made.
    rejected_at: Option<Instant>,
    watched: Watched,
    /// Why it takes long.
    why: watch::Sender<String>,
}

#[derive(Default)]
struct Connections {
    kafka: Option<Inquiry>,
    sql: Option<Sql>,
}

/// What the question needs to know.
#[derive(Clone)]
pub(crate) struct Ask {
    pub config: Config,
    pub epoch: i64,
    /// librdkafka's `message.max.bytes`.
    pub client_limit_bytes: usize,
}

impl Meeting {
    /// `met`: how many were met before.
    pub(crate) fn new(ask: Ask, met: usize, watched: Watched) -> Self {
        let left = ask.config.kafka.topics_max.saturating_sub(met);
        Meeting {
            ask,
            left,
            asking: None,
            open: None,
            has_looked: false,
            rejected_at: None,
            watched,
            why: watch::Sender::default(),
        }
    }

    /// # Errors
    /// A refusal when there are too many.
    pub(crate) fn ask(&mut self, name: String) -> Result<()> {
        self.left = self.left.checked_sub(1).ok_or_else(|| {
            let most = self.ask.config.kafka.topics_max;
            Error::refusal(
                Refusal::Kafka,
                Diagnostic::new(format!("topic {name} would exceed kafka.topics_max ({most})"))
                    .with_hint("check that `topic` in [[outbox]] uses the right column; if it does, raise kafka.topics_max"),
            )
        })?;
        let (ask, why) = (self.ask.clone(), self.why.clone());
        let others = if std::mem::replace(&mut self.has_looked, true) { 0 } else { self.left };
        why.send_replace(String::new());
        let mut open = self.open.take().map(|(open, _)| open).unwrap_or_default();
        self.asking = Some(AbortOnDrop(tokio::spawn(async move {
            let facts = match wait_for(&ask.config, &name, &mut open, &why).await? {
                Ok(facts) => facts,
                Err(why) => return Ok((Resolved::Rejected { topic: name, why }, open)),
            };
            let mut sql = match open.sql.take().filter(|sql| !sql.client.is_closed()) {
                Some(sql) => sql,
                None => postgres::connect(&ask.config.postgres).await?,
            };
            let mut met = vec![ask.place(&mut sql, &name, &facts).await?];
            tracing::info!(topic = name, partitions = met[0].0.partitions, "publishing the first event to this topic");
            for (name, facts) in ask.others(&sql, &name, others).await {
                met.push(ask.place(&mut sql, &name, &facts).await?);
            }
            open.sql = Some(sql);
            Ok((Resolved::Topics(met), open))
        })));
        Ok(())
    }

    pub(crate) fn is_asking(&self) -> bool {
        self.asking.is_some()
    }

    /// Closes what is not needed any more.
    pub(crate) fn tick(&mut self) {
        self.open.take_if(|(_, since)| since.elapsed() > STAYS_OPEN);
    }

    /// Returns `true` once when the relay should forget the rejected topics.
    pub(crate) fn rejections_expired(&mut self) -> bool {
        self.rejected_at.take_if(|at| at.elapsed() > REJECTION_LASTS).is_some()
    }

    /// Why the stream stands still.
    pub(crate) fn why(&self) -> Option<String> {
        let why = self.why.borrow();
        (self.is_asking() && !why.is_empty()).then(|| why.clone())
    }

    /// The topic that was asked for, and perhaps others; cancel-safe, and never there where none was.
    ///
    /// # Errors
    /// A refusal when the keys cannot be placed as they were.
    pub(crate) async fn met(&mut self) -> Result<Resolved> {
        let Some(asking) = &mut self.asking else { return std::future::pending().await };
        let met = asking.ended().await;
        self.asking = None;
        let met = met.map(|(met, open)| {
            self.open = Some((open, Instant::now()));
            met
        });
        match &met {
            Ok(Resolved::Topics(topics)) => {
                topics.iter().for_each(|(topic, _)| self.watched.add(topic.name.clone(), false));
                self.left = self.left.saturating_sub(topics.len() - 1);
            }
            Ok(Resolved::Rejected { .. }) => {
                self.left += 1;
                self.rejected_at.get_or_insert_with(Instant::now);
            }
            Err(_) => {}
        }
        met
    }
}

impl Connections {
    async fn ask(&mut self, kafka: &Kafka, name: &str) -> Result<Preflight> {
        let inquiry = match self.kafka.take() {
            Some(inquiry) => inquiry,
            None => Inquiry::new(kafka)?,
        };
        let found = inquiry.preflight(vec![name.to_owned()]).await?;
        self.kafka = Some(inquiry);
        Ok(found)
    }
}

impl Ask {
    /// Commits over how many partitions the topic's keys are placed.
    async fn place(&self, sql: &mut Sql, name: &str, facts: &TopicFacts) -> Result<NewTopic> {
        let (config, there) = (&self.config, facts.partitions);
        let slot = &config.postgres.slot;
        let partitions = position::place(&mut sql.client, slot, self.epoch, name, there).await?;
        if partitions > there {
            return Err(kafka::topics::fewer_partitions(name, there, partitions));
        }
        Ok((topic(config, name, partitions, facts.max_message_bytes, self.client_limit_bytes), there))
    }

    /// The topics that stored rows lead to: the first event of each would stop the stream for a moment. Where they
    /// cannot be read, or Kafka does not answer, each comes in its turn.
    async fn others(&self, sql: &Sql, known: &str, most: usize) -> BTreeMap<String, TopicFacts> {
        let found = async {
            let mut topics = topics_of_rows(&sql.client, &self.config).await.ok()?;
            topics.remove(known);
            let topics: Vec<String> = topics.into_iter().take(most).collect();
            if topics.is_empty() { None } else { kafka::found(&self.config.kafka, topics).await.ok() }
        };
        timeout(OTHERS_TIMEOUT, found).await.ok().flatten().map(|found| found.topics).unwrap_or_default()
    }
}

/// Waits until the topic exists, or creates it. The inner error says why its name rules that out.
async fn wait_for(
    config: &Config,
    name: &str,
    open: &mut Connections,
    why: &watch::Sender<String>,
) -> Result<Result<TopicFacts, String>> {
    let began = Instant::now();
    let mut log = Throttle::default();
    loop {
        let error = match open.ask(&config.kafka, name).await {
            Ok(mut found) => match found.topics.remove(name) {
                Some(facts) => {
                    if log.reset() {
                        tracing::info!(
                            ready = true,
                            topic = name,
                            "the topic that an event was waiting for is now available"
                        );
                    }
                    return Ok(Ok(facts));
                }
                None => Error::wait(format!("Kafka returned no metadata for topic {name}")),
            },
            Err(e) if e.kind != Kind::Wait => return Err(e),
            Err(e) => e,
        };
        let is_wanted = config.kafka.new_topics.is_some();
        let line = if is_wanted && !kafka::exists(&config.kafka, name).await.unwrap_or(true) {
            match kafka::make_topic(&config.kafka, name).await {
                Ok(()) => continue,
                // A session that ended here would be followed by one that comes no further, and calls itself ready.
                Err(e) => e.line(),
            }
        } else {
            error.line()
        };
        let waited = seconds(began.elapsed().as_secs_f64());
        let behind = waiting_bytes(config, &mut open.sql).await;
        let behind =
            behind.map_or(String::new(), |count| format!(", and the replication slot has {} of unconfirmed WAL", bytes(count)));
        let text = format!("{line}; an event has been waiting for this topic for {waited}{behind}");
        if log.allows(&line) {
            if let Some(why) = kafka::collision(&config.kafka, name).await {
                return Ok(Err(why));
            }
            tracing::warn!(ready = false, topic = name, "{text}");
        }
        why.send_replace(text);
        sleep(LOOK_INTERVAL).await;
    }
}

/// How much of the log waits; `None` where nobody says.
async fn waiting_bytes(config: &Config, sql: &mut Option<Sql>) -> Option<u64> {
    if sql.as_ref().is_none_or(|sql| sql.client.is_closed()) {
        *sql = postgres::connect(&config.postgres).await.ok();
    }
    unconfirmed_bytes(&sql.as_ref()?.client, &config.postgres.slot).await.ok()?
}
