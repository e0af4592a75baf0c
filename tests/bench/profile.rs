//! Shows where an event's time goes with `exactly_once`, from the built-in sender's log of its requests.

use serde::Deserialize;

use crate::lane::{EventTimes, Round};
use crate::steady::Schedule;

pub const LOG_FILTER: &str = "info,outbox_tailer::kafka::sender::link=trace";
/// The load, and then the phases in their order.
pub const HEADINGS: &str = "load | INSERT | collecting | retries | AddPartitionsToTxn | Produce | witness record | EndTxn | markers";

const DAY_MICROS: i64 = 86_400_000_000;

#[derive(Deserialize)]
struct LogLine<'a> {
    timestamp: &'a str,
    request: &'a str,
    micros: i64,
}

/// A request, with its times on the round's clock.
struct Request<'a> {
    name: &'a str,
    sent: i64,
    answered: i64,
}

impl<'a> Request<'a> {
    fn parse(line: &'a str, schedule: &Schedule) -> Option<Self> {
        let line: LogLine<'_> = serde_json::from_str(line).ok()?;
        let time_of_day = line.timestamp.split_once('T')?.1.strip_suffix('Z')?;
        let add = |sum: f64, part: &str| Some(sum * 60.0 + part.parse::<f64>().ok()?);
        let seconds = time_of_day.split(':').try_fold(0.0, add)?;
        // The request was within half a day of the round, so its date does not matter.
        let days_apart = schedule.micros_of_unix((seconds * 1e6) as i64);
        let answered = (days_apart + DAY_MICROS / 2).rem_euclid(DAY_MICROS) - DAY_MICROS / 2;
        Some(Request {
            name: line.request,
            sent: answered - line.micros,
            answered,
        })
    }
}

/// Returns the mean time of the round's events in each phase, or nothing if the log has no transaction.
pub fn phases_ms(round: &Round, log: &str) -> Vec<f64> {
    let newest_first = (log.lines().rev()).filter_map(|line| Request::parse(line, &round.schedule));
    let mut requests = Vec::from_iter(newest_first.take_while(|request| request.answered >= 0));
    requests.reverse();
    let transactions = requests.split_inclusive(|request| request.name == "EndTxnRequest");
    let transactions = Vec::from_iter(transactions.filter_map(milestones));
    let events = round.events.iter().filter_map(|event| {
        let own = transactions.partition_point(|[.., ended]| *ended < event.appended);
        Some(phases_of(event, transactions.get(own)?))
    });
    let events = Vec::from_iter(events);
    let total = |at: usize| events.iter().map(|phases| phases[at]).sum::<i64>() as f64;
    let phases = 0..events.first().map_or(0, Vec::len);
    phases
        .map(|at| total(at) / 1e3 / events.len() as f64)
        .collect()
}

/// Returns when each phase of a transaction ended, from collecting to EndTxn.
fn milestones(requests: &[Request<'_>]) -> Option<[i64; 6]> {
    let named = |name: &'static str| requests.iter().filter(move |request| request.name == name);
    let first_produce = named("ProduceRequest").map(|request| request.sent).min()?;
    let attempts = || named("AddPartitionsToTxnRequest");
    let accepted = attempts().rfind(|request| request.answered <= first_produce)?;
    let witness = named("ProduceRequest").next_back()?;
    let end = named("EndTxnRequest").next()?;
    Some([
        attempts().next()?.sent,
        accepted.sent,
        first_produce,
        witness.sent,
        end.sent,
        end.answered,
    ])
}

/// Divides an event's latency. A phase that ended before its commit takes no time.
fn phases_of(event: &EventTimes, milestones: &[i64; 6]) -> Vec<i64> {
    let committed = event.committed.min(event.consumed);
    let milestones = milestones.map(|time| time.clamp(committed, event.consumed));
    let times = [&[event.sent, committed], &milestones[..], &[event.consumed]].concat();
    times.windows(2).map(|pair| pair[1] - pair[0]).collect()
}
