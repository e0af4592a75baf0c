//! Searches the dead-letter topics for the events that `outbox_tailer.set_aside` has sent there.
//!
//! Only the row has such an event if Kafka loses its dead letter.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rdkafka::message::{BorrowedMessage, Message as _};

use super::judgement::{Absence, Answer, CLOCK_MARGIN_MS, Proof};
use super::names::NameRef;
use super::verdict::Verdict;
use crate::config::KafkaConfig;
use crate::core::dead_letter;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::admin::cluster::retention;
use crate::kafka::admin::topics::Retention;
use crate::kafka::workarounds::headers::headers_of;
use crate::outbox::topic::{ReadStart, TopicReader, header};
use crate::output::note;
use crate::postgres::time::now_ms;

/// The answer for a dead letter that was not searched for, or might have left its topic.
pub(super) const UNKNOWN: Answer = Answer::CannotTell(Verdict::UnseenDeadLetter);

/// A row whose event has a dead letter.
pub(super) struct WantedLetter {
    pub name: NameRef,
    pub topic: String,
    pub table: String,
    pub id: Vec<u8>,
    /// `None` if any key matches.
    pub key: Option<Vec<u8>>,
    pub earliest_publication_ms: i64,
    /// Whether the dead letter can be in a topic that an earlier configuration named, or precedes a loss that
    /// an operator has accepted.
    pub is_excused: bool,
}

/// Returns the answer for each row.
pub(super) async fn search(
    kafka: &KafkaConfig,
    wanted: Vec<WantedLetter>,
) -> Result<HashMap<NameRef, Answer>> {
    if wanted.is_empty() {
        return Ok(HashMap::new());
    }
    let topics = BTreeSet::from_iter(wanted.iter().map(|letter| letter.topic.clone()));
    let policies = retention(kafka, &Vec::from_iter(topics.clone())).await?;
    TopicReader::run(kafka, move |reader| {
        let mut by_id = HashMap::<&[u8], Vec<&WantedLetter>>::new();
        for letter in &wanted {
            by_id.entry(&letter.id).or_default().push(letter);
        }
        let mut answers = HashMap::new();
        let take = |record: &BorrowedMessage<'_>| {
            // The id is the first header, whichever name that had at the time.
            let id = headers_of(record).next().and_then(|(_, id)| id);
            let with_id = id.and_then(|id| by_id.get(id)).into_iter().flatten();
            for letter in with_id.filter(|letter| letter.is(record)) {
                answers.insert(letter.name, Answer::There(Proof::DeadLetter));
            }
        };
        let mut unreadable = BTreeSet::new();
        // The worker can run without the Read ACL on these topics.
        let on_error = |topic: &str, e: Error| match e.kind {
            ErrorKind::Usage => {
                note(&format!(
                    "{}; prune keeps the rows of its dead letters",
                    e.cause()
                ));
                unreadable.insert(topic.to_owned());
                Ok(())
            }
            _ => Err(e),
        };
        let starts = BTreeMap::from_iter(topics.into_iter().map(|it| (it, ReadStart::Beginning)));
        let read = reader.read(&starts, take, on_error)?;
        for letter in &wanted {
            let age_ms = now_ms().saturating_sub(letter.earliest_publication_ms);
            let is_explained = read.get(&letter.topic).is_some_and(|coverage| {
                let is_trimmed = !coverage.is_complete(true);
                can_have_left(policies.get(&letter.topic), is_trimmed, age_ms)
            });
            let if_absent =
                match is_explained || letter.is_excused || unreadable.contains(&letter.topic) {
                    true => UNKNOWN,
                    false => Answer::Absent(Absence::MissingDeadLetter),
                };
            answers.entry(letter.name).or_insert(if_absent);
        }
        Ok(answers)
    })
    .await
}

impl WantedLetter {
    /// Returns whether a record with the event's id is its complete dead letter.
    fn is(&self, record: &BorrowedMessage<'_>) -> bool {
        record.topic() == self.topic
            && header(record, dead_letter::TABLE) == Some(self.table.as_bytes())
            && header(record, dead_letter::KEPT).is_none()
            && (self.key.as_deref()).is_none_or(|key| header(record, dead_letter::KEY) == Some(key))
    }
}

/// Returns whether a topic's policy, which is `None` if it is unknown, can have removed a record of this age.
fn can_have_left(policy: Option<&Retention>, is_trimmed: bool, age_ms: i64) -> bool {
    policy.is_none_or(|policy| {
        let is_old = |limit: i64| age_ms > limit - CLOCK_MARGIN_MS;
        let can_have_expired = policy.max_bytes.is_some() || policy.max_age_ms.is_some_and(is_old);
        policy.is_compacted || is_trimmed && can_have_expired
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dead_letter_that_is_old_enough_can_have_expired() {
        const HOUR: i64 = 3_600_000;
        let hourly = Retention {
            max_age_ms: Some(HOUR),
            ..Retention::default()
        };
        assert!(can_have_left(Some(&hourly), true, HOUR));
        assert!(!can_have_left(Some(&hourly), true, HOUR / 2));
        assert!(!can_have_left(Some(&hourly), false, HOUR));
        assert!(can_have_left(None, false, 0));
    }
}
