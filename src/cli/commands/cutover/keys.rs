//! Checks whether the worker's partitioner sends each key to the same Kafka partition as the
//! pollers did.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rdkafka::message::BorrowedMessage;
use tokio_postgres::Client;

use crate::check::partitioner::KeySample;
use crate::config::{Config, KafkaConfig, qualified};
use crate::core::plural::counted;
use crate::core::router::Partitioner;
use crate::error::{Error, Result};
use crate::kafka;
use crate::outbox::topic::{ReadStart, TopicReader};
use crate::outbox::topics::topics_of_matching_rows;
use crate::output::note;
use crate::postgres::catalog::members::MemberSql;

/// The number of recent messages sampled from each partition.
const SAMPLE: i64 = 100;
/// The time limit for sampling, because routing by a column can produce very many topics.
const TIME_MAX: Duration = Duration::from_secs(30);

/// Warns about topics in which keys would move to another partition, and returns whether any would.
///
/// It samples the configured topics and those that existing rows are routed to; an unreadable topic
/// only causes a note. Fails if a configured topic is missing or Kafka is unreachable, because the
/// worker could not publish either.
pub(crate) async fn compare(config: &Config, client: &Client) -> Result<bool> {
    let mut topics: BTreeSet<String> = config.topics().into_iter().collect();
    kafka::preflight(&config.kafka, config.topics()).await?;
    for table in &config.tables {
        let members = MemberSql::read(client, table).await?;
        topics.extend(
            topics_of_matching_rows(
                client,
                config,
                &table.topic,
                &members.relation(&qualified(table), None),
                "true",
            )
            .await?,
        );
    }
    // Skip topics whose events specify their partition explicitly.
    let has_partitions = |topic: &String| {
        config
            .tables
            .iter()
            .any(|table| table.partition.is_some() && table.topic.may_route_to(topic))
    };
    topics.retain(|topic| !has_partitions(topic));
    let settings = config.kafka.clone();
    let comparing = tokio::task::spawn_blocking(move || compare_topics(&settings, &topics));
    comparing
        .await
        .map_err(|e| Error::bug("the task that samples the topics failed").with_source(e))?
}

fn compare_topics(settings: &KafkaConfig, topics: &BTreeSet<String>) -> Result<bool> {
    let reader = TopicReader::new(settings)?;
    let until = Instant::now() + TIME_MAX;
    let mut keys_move = false;
    for (done, topic) in topics.iter().enumerate() {
        if Instant::now() > until {
            note(&format!(
                "checked {done} of {} for keys that would move to another partition before the time limit was reached",
                counted(topics.len(), "topic")
            ));
            break;
        }
        let found = disagreement(&reader, topic, settings.partitioner);
        keys_move |= matches!(found, Ok(Some(_)));
        match found {
            Ok(None) => {}
            Ok(Some((found, fix))) => note(&format!(
                "warning: keys will move to other partitions: in topic {topic}, {found}, so an unconsumed event in the old partition might be consumed after a newer one (a running worker starts publishing automatically); {fix}"
            )),
            Err(e) => note(&format!(
                "could not check whether keys will move to other partitions: {}",
                e.line()
            )),
        }
    }
    Ok(keys_move)
}

/// Samples a topic, and returns [`KeySample::disagreement`].
fn disagreement(
    reader: &TopicReader,
    topic: &str,
    partitioner: Partitioner,
) -> Result<Option<(String, String)>> {
    let Some(partitions) = reader.partitions(topic)? else {
        note(&format!(
            "topic {topic} does not exist, although rows in the outbox are routed to it"
        ));
        return Ok(None);
    };
    let mut sample = KeySample::new(partitions, vec![partitioner]);
    reader.read(
        &[(topic.to_owned(), ReadStart::Last(SAMPLE))].into(),
        |record: &BorrowedMessage<'_>| sample.add(record),
        |_, e| Err(e),
    )?;
    Ok(sample.disagreement())
}
