//! Decides between columns that all give the sampled records one of their parts.

use super::changes::string;
use crate::core::outbox_event::ColumnName;
use crate::predecessor::columns::varies;
use crate::predecessor::sampling::sample::{PublishedTable, SampledRow};

/// The column that the rows favor.
pub(crate) struct Preferred {
    /// Its index among the candidates.
    pub index: usize,
    /// Says why, for a comment in the configuration.
    pub reason: String,
}

/// Returns the candidate that is least likely to be NULL, if exactly one is. No row may have
/// different values in two of them, because the choice would then change its record.
pub(crate) fn prefer<'a>(
    table: &PublishedTable,
    rows: impl Iterator<Item = &'a SampledRow>,
    candidates: &[&str],
) -> Option<Preferred> {
    let names = Vec::from_iter(candidates.iter().map(|name| ColumnName::new(name)));
    let mut rows = rows.peekable();
    if names.len() < 2 || rows.peek().is_none() {
        return None;
    }
    let mut is_always_set = vec![true; names.len()];
    for row in rows {
        let values = Vec::from_iter(names.iter().map(|name| table.value(row, name)));
        if varies(values.iter().flatten()) {
            return None;
        }
        for (is_set, value) in is_always_set.iter_mut().zip(&values) {
            *is_set &= value.is_some();
        }
    }
    let is_required = |name| (table.position(name)).is_some_and(|at| !table.columns[at].optional);
    let ranks = Vec::from_iter(is_always_set.into_iter().zip(names.iter().map(is_required)));
    let highest = ranks.iter().max()?;
    let best = (0..ranks.len()).filter(|&at| ranks[at] == *highest);
    let [index] = Vec::from_iter(best)[..] else {
        return None;
    };
    let why = match highest {
        (_, true) => "it is NOT NULL",
        _ => "it has a value in every sampled row",
    };
    let all = Vec::from_iter(candidates.iter().map(|name| string(name))).join(" and ");
    let chosen = string(candidates[index]);
    Some(Preferred {
        index,
        reason: format!("columns {all} agree in the sample; chose {chosen}, because {why}"),
    })
}
