//! The dead letter of an event: its bytes as the row has them, and headers that say what it was and why it is there.

use crate::core::aside::Aside;
use crate::core::convert::{Form, Written, write};
use crate::core::outbox::OutboxEvent;
use crate::core::pgoutput::texts::unmarked;
use crate::core::plan::{Bound, Plan};
use crate::core::router::{Placement, Record, TopicName, partition, record};

/// Headers of a dead letter, after the event's id.
pub const REASON: &str = "dead_letter_reason";
pub const TABLE: &str = "dead_letter_table";
pub const LSN: &str = "dead_letter_lsn";
pub const TOPIC: &str = "dead_letter_topic";
pub const KEY: &str = "dead_letter_key";
/// Where the payload is, if the record is too small for it.
pub const KEPT: &str = "dead_letter_kept_in";

pub(super) struct Letter<'a> {
    pub record: Record<'a>,
    /// What the window counts.
    pub bytes: usize,
    /// Whether it has the payload.
    pub is_whole: bool,
}

/// What it says of its event.
pub(super) struct Contents<'a> {
    pub aside: &'a Aside,
    /// Where the event would have gone, if that is known.
    pub topic: Option<&'a str>,
    /// Whether the record may have the payload.
    pub payload: bool,
}

/// `None`: it would be too large even without the payload.
pub(super) fn letter<'a>(
    plan: &'a Plan,
    bound: &Bound,
    topic: &'a TopicName,
    event: &OutboxEvent<'a>,
    Contents { aside, topic: meant, payload: may_be_whole }: &Contents<'_>,
    made: &'a mut Vec<u8>,
) -> Option<Letter<'a>> {
    made.clear();
    let mut append = |bytes: &[u8]| {
        let from = made.len();
        made.extend_from_slice(bytes);
        from..made.len()
    };
    let (key, payload) = (event.key.map(unmarked), event.payload.map(unmarked));
    let id = append(event.id.map_or(aside.event_id.as_bytes(), unmarked));
    let told = [
        (REASON, aside.why.as_ref().map(|why| append(why.as_bytes()))),
        (TABLE, Some(append(aside.table_name.as_bytes()))),
        (LSN, Some(append(aside.place.to_string().as_bytes()))),
        (TOPIC, meant.map(|topic| append(topic.as_bytes()))),
        (KEY, key.map(&mut append)),
    ];
    let kept = append(b"outbox_tailer.set_aside");
    let from = made.len();
    let is_made = bound
        .payload()
        .is_some_and(|column| matches!(write(Form::Text, column, payload, made), Ok(Written::Appended)));
    let made: &'a [u8] = made;
    let payload = if is_made { Some(&made[from..]) } else { payload };
    let of_size = |is_whole: bool| {
        let mut headers = vec![(plan.id_header(), Some(&made[id.clone()]))];
        headers.extend(told.iter().filter_map(|(name, at)| Some((*name, Some(&made[at.clone()?])))));
        if is_whole {
            headers.extend(plan.own_headers(event).map(|(name, value)| (name, value.map(unmarked))));
        } else {
            headers.push((KEPT, Some(&made[kept.clone()])));
        }
        let partition = partition(key.unwrap_or(&made[id.clone()]), topic.partitions);
        let placement = Placement { topic, partition, timestamp_ms: None };
        let (record, bytes) = record(placement, key, payload.filter(|_| is_whole), headers).ok()?;
        Some(Letter { record, bytes, is_whole })
    };
    may_be_whole.then(|| of_size(true)).flatten().or_else(|| of_size(false))
}
