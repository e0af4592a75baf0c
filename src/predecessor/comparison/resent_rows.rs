//! Finds the rows that the application has changed and marked as pending again.
//!
//! The poller then sends a second record. The worker publishes only inserted rows, and the cutover
//! trigger keeps an updated row delivered, so that event would be lost.

use std::collections::HashMap;

use super::Comparison;
use super::pairing::{candidate_ids, content};
use super::unrecorded::id_locations;
use crate::core::{Diagnostic, quote};

/// Describes the first records that have the same topic, key and id, and different values.
pub(crate) fn find(comparison: &Comparison) -> Option<Diagnostic> {
    let sample = &comparison.sample;
    sample.tables.iter().enumerate().find_map(|(index, table)| {
        let locations = id_locations(table, comparison.pairs_of(index));
        // Another table can use the same ids for other events.
        let is_own = |topic: &str| {
            let mut tables = sample.tables.iter().enumerate();
            tables.all(|(at, it)| it.may_route_to(topic) == (at == index))
        };
        let mut values = HashMap::new();
        for record in sample.records.iter().filter(|it| is_own(&it.topic)) {
            let mut ids = candidate_ids(record).into_iter();
            let Some((_, id)) = ids.find(|(location, _)| locations.contains(location)) else {
                continue;
            };
            let value = content(record.value.as_deref());
            let earlier = values.insert((&record.topic, &record.key, id.clone()), value);
            if earlier.is_some_and(|earlier| earlier != value) {
                let fact = format!(
                    "topic {} has records of event {} with different values, so the application sends a row again by updating it",
                    record.topic,
                    quote::value(&id)
                );
                return Some(
                    Diagnostic::new(fact)
                        .with_detail("the worker publishes each row only once")
                        .with_hint("make the application insert a new row for each event"),
                );
            }
        }
        None
    })
}
