//! Faults of single Kafka requests, injected by a proxy between the worker and the brokers.

use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use crate::support::eventually;
use crate::support::kafka_proxy::{
    Action, DUPLICATE_SEQUENCE_NUMBER, END_TXN, KafkaProxy, Outcome, PRODUCE, RETRIABLE,
    UNKNOWN_PRODUCER_ID,
};

/// Returns properties with which brokers forget a producer between two of its batches.
///
/// The same expiry applies to the verification of a transactional batch, which must survive until the batch is appended
/// (`ProducerStateManager.removeExpiredProducers`).
pub fn short_expiry(exactly_once: bool) -> [&'static str; 2] {
    let expiry = if exactly_once {
        "producer.id.expiration.ms=300"
    } else {
        "producer.id.expiration.ms=1"
    };
    [expiry, "producer.id.expiration.check.interval.ms=20"]
}

const REQUEST_TIMED_OUT: i16 = 7;
const NOT_ENOUGH_REPLICAS_AFTER_APPEND: i16 = 20;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Delay,
    DropResponse,
    /// The connection breaks, and the request arrives later.
    Orphan,
    Reject(i16),
    FailAfterAppend(i16),
}

/// Injects each fault once, in an order and at requests that follow from `random`. Returns when all have happened.
pub fn inject_each(proxy: &KafkaProxy, exactly_once: bool, mut random: fastrand::Rng) {
    let in_transit = [Fault::Delay, Fault::DropResponse, Fault::Orphan];
    let codes = RETRIABLE
        .into_iter()
        .chain([DUPLICATE_SEQUENCE_NUMBER, UNKNOWN_PRODUCER_ID]);
    let after_append =
        [REQUEST_TIMED_OUT, NOT_ENOUGH_REPLICAS_AFTER_APPEND].map(Fault::FailAfterAppend);
    let of_produce = in_transit
        .into_iter()
        .chain(codes.map(Fault::Reject))
        .chain(after_append);
    let mut faults: Vec<_> = of_produce.map(|fault| (PRODUCE, fault)).collect();
    if exactly_once {
        faults.extend(in_transit.map(|fault| (END_TXN, fault)));
    }
    random.shuffle(&mut faults);
    let state = Arc::new(Mutex::new((faults, random)));
    let shared = Arc::clone(&state);
    proxy.set_rule(move |request| {
        let (fault, delay, batch) = {
            let (faults, random) = &mut *shared.lock().unwrap();
            let due =
                faults.pop_if(|(api_key, _)| *api_key == request.api_key && random.u8(..8) == 0);
            let Some((_, fault)) = due else {
                return Action::Forward;
            };
            let batch = random.usize(..request.batches.len().max(1));
            (fault, Duration::from_millis(random.u64(20..400)), batch)
        };
        match fault {
            Fault::Delay => {
                sleep(delay); // the delay is the fault
                Action::Forward
            }
            Fault::DropResponse => Action::DropResponse,
            Fault::Orphan => Action::Orphan {
                until: Box::new(move || sleep(delay)),
                then: Box::new(|| {}),
            },
            Fault::Reject(code) => {
                sleep(delay / 4); // gives a second batch time to follow
                request.fail_one(batch, Outcome::Rejected(code))
            }
            Fault::FailAfterAppend(code) => {
                request.fail_one(batch, Outcome::FailedAfterAppend(code))
            }
        }
    });
    eventually("every fault has hit a request", || {
        state.lock().unwrap().0.is_empty().then_some(())
    });
}
