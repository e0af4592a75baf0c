//! Turns the sender's outcomes into the reports and errors that librdkafka's producer would cause.

use rdkafka::error::RDKafkaErrorCode;
use rdkafka::types::RDKafkaRespErr;
use tokio::sync::oneshot;

use super::records::Records;
use super::settings::{SAFE_REQUEST_BYTES, Settings};
use crate::config::KafkaConfig;
use crate::core::Diagnostic;
use crate::core::sender::codes::{Code, DUPLICATE_SEQUENCE_NUMBER, TOPIC_AUTHORIZATION_FAILED};
use crate::core::sender::queues::Batch;
use crate::core::sender::transaction::{Completion, WITNESS};
use crate::core::sender::{Failure, Outcome};
use crate::core::session_state::{DeliveryError, Report};
use crate::error::{Error, Result};
use crate::kafka::producer::commits::{CommitOutcome, rejected};
use crate::kafka::producer::delivery_errors::{without_offset, witness_denied};
use crate::kafka::producer::rejections::{Rejection, TimestampAge};
use crate::kafka::producer::reports::ReportQueue;

/// Who waits for a transaction call, and how its error message begins.
pub(super) type Caller = (&'static str, oneshot::Sender<Result<CommitOutcome>>);

/// Returns librdkafka's name for an error code, so that both senders use the same words.
pub(super) fn named(code: Code) -> RDKafkaErrorCode {
    // librdkafka has its own meanings for the numbers below -1.
    let known = RDKafkaRespErr::try_from(i32::from(code).max(-1));
    known.map_or(RDKafkaErrorCode::Unknown, Into::into)
}

/// Describes an error of FindCoordinator or InitProducerId for which no caller and no event waits.
pub(super) fn not_started(code: Code, settings: &Settings) -> Diagnostic {
    let message = match settings.transactional_id {
        Some(_) => "could not find the Kafka transaction coordinator",
        None => "could not get a producer id from Kafka",
    };
    let why = rejected(message, named(code)).diagnostic();
    match named(code) {
        RDKafkaErrorCode::ClusterAuthorizationFailed => why.with_hint(
            "grant this Kafka user the Write ACL on its topics, and before Kafka 2.8 also IdempotentWrite on the cluster",
        ),
        _ => why,
    }
}

pub(super) fn report(
    outcome: Outcome<Records>,
    queue: &ReportQueue,
    caller: &mut Option<Caller>,
    kafka: &KafkaConfig,
) {
    let mut complete = |result: &dyn Fn(&str) -> Result<CommitOutcome>| {
        if let Some((failure, caller)) = caller.take() {
            let _ = caller.send(result(failure));
        }
    };
    match outcome {
        Outcome::Acknowledged(batch, _) if batch.seqs[0] == WITNESS => {}
        Outcome::Acknowledged(batch, offset) => {
            let offsets = offset..offset.saturating_add(batch.seqs.len() as i64);
            (queue.offsets).acknowledged_batch(&batch.topic, batch.partition, offsets);
            queue.extend(batch.seqs.iter().map(|seq| Report::Acked(*seq)));
        }
        Outcome::Failed(batch, why) if batch.seqs[0] == WITNESS => complete(&|failure| {
            Err(match why {
                Failure::Broker(TOPIC_AUTHORIZATION_FAILED) => {
                    Error::transient(witness_denied(kafka, &batch.topic))
                }
                Failure::Broker(code)
                | Failure::SharedRequest(code)
                | Failure::LargeRequest(code)
                | Failure::Coordinator(code) => rejected(failure, named(code)),
                Failure::TooLarge => rejected(failure, RDKafkaErrorCode::MessageSizeTooLarge),
                Failure::NoOffset => Error::transient(without_offset(&batch.topic, 0)),
            })
        }),
        // The session ends at the first failed event, so the others need no report.
        Outcome::Failed(batch, why) => {
            let seq = batch.seqs[0];
            if let Failure::SharedRequest(_) | Failure::LargeRequest(_) = why {
                queue.accompanied.lock().push(seq);
            }
            let why = Box::new(describe(&batch, why, queue, kafka));
            queue.push(Report::Failed { seq, why });
        }
        Outcome::Completed(result) => complete(&|failure| match result {
            Ok(Completion::Continued) => Ok(CommitOutcome::Continued),
            Ok(Completion::Closed) => Ok(CommitOutcome::NeedsNewEpoch),
            Err(code) => Err(rejected(failure, named(code))),
        }),
    }
}

fn describe(
    batch: &Batch<Records>,
    why: Failure,
    queue: &ReportQueue,
    kafka: &KafkaConfig,
) -> DeliveryError {
    let (first, rejections) = (batch.records.first(&batch.topic), queue.rejections());
    let age = batch.records.first_age(kafka.has_column_timestamps);
    match why {
        Failure::Coordinator(code) if kafka.exactly_once => {
            let error = rejected("could not add to the Kafka transaction", named(code));
            DeliveryError::Other(rejections.remember(error.diagnostic()))
        }
        Failure::Coordinator(code) => {
            rejections.describe(named(code), &first, TimestampAge::Current)
        }
        Failure::NoOffset
        | Failure::Broker(DUPLICATE_SEQUENCE_NUMBER)
        | Failure::SharedRequest(DUPLICATE_SEQUENCE_NUMBER) => {
            DeliveryError::Other(without_offset(&batch.topic, batch.partition))
        }
        Failure::Broker(code) | Failure::SharedRequest(code) => {
            rejections.describe(named(code), &first, age)
        }
        Failure::LargeRequest(code) if Rejection::of(named(code), age).blames_content() => {
            rejections.describe(named(code), &first, age)
        }
        Failure::LargeRequest(code) => DeliveryError::Other(format!(
            "Kafka rejected a request of more than {SAFE_REQUEST_BYTES} bytes: {}",
            named(code)
        )),
        Failure::TooLarge => first.too_large(),
    }
}
