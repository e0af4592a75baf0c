//! Databases in other encodings than UTF-8.

use crate::support::bed::{Bed, EVENTS, POSITIONS};

const TABLE: &str =
    "CREATE TABLE outbox_event (event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id text NOT NULL,
    revision bigserial, event_type text NOT NULL DEFAULT 'E', payload text, note text)";

/// A bed whose outbox is in a database of this encoding.
fn bed(encoding: &str) -> Bed {
    let mut bed = Bed::new();
    let database = format!("{}_{}", bed.database, encoding.to_lowercase());
    bed.sql(&format!(
        "CREATE DATABASE {database} ENCODING '{encoding}' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'"
    ));
    bed.database = database;
    bed.settings.url = bed.postgres.url(&bed.database);
    bed.sessions.clone_from(&bed.settings.url);
    bed.client = bed.connect();
    bed.sql(TABLE);
    bed.write_config();
    bed.exempt(EVENTS, "the test's own look at the slot meets the same text");
    let ended = bed.run(&["init", "--wait", "100"]);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    bed
}

/// Inserts an event; text and note as the bytes of the database's encoding.
fn insert(bed: &mut Bed, id: u8, text: &str, note: &str) -> String {
    let id = format!("00000000-0000-4000-8000-0000000000{id:02x}");
    let stored = |hex: &str| format!("convert_from('\\x{hex}', getdatabaseencoding())");
    bed.sql(&format!(
        "INSERT INTO outbox_event (event_id, order_id, payload, note) VALUES ('{id}', 'k', {}, {})",
        stored(text),
        stored(note)
    ));
    id
}

/// Encoding, bytes of a text in it, that text, and bytes that have no form in UTF-8.
const ENCODINGS: [(&str, &str, &str, &str); 3] = [
    ("WIN1252", "e92080", "é €", "6381"),
    ("SQL_ASCII", "c3a920e282ac", "é €", "63e9"),
    ("EUC_JP", "a4a220a4a4", "あ い", "a9a1"),
];

#[apply(test)]
fn an_event_without_a_form_in_utf8_is_refused_by_name_and_skipped_alone() {
    for (encoding, good, text, odd) in ENCODINGS {
        let mut bed = bed(encoding);
        let mut worker = bed.streaming();
        let mut ids = vec![insert(&mut bed, 1, good, "")];
        let refused = insert(&mut bed, 2, odd, "");
        ids.push(insert(&mut bed, 3, good, ""));
        let said = worker.refuses("poison");
        for part in [&*refused, "\"payload\"", "UTF-8", &format!("outbox-tailer skip {refused}")] {
            assert!(said.contains(part), "{encoding}: {said}");
        }
        bed.refusal_is_recorded();
        let skipped = bed.run(&["skip", &refused]);
        assert_eq!(skipped.code, Some(0), "{encoding}: {}", skipped.stderr);
        let messages = bed.topic.wait_for_count(2);
        let came: Vec<_> = messages.iter().map(|message| (message.id(), message.value())).collect();
        assert_eq!(came, ids.into_iter().map(|id| (id, text.to_owned())).collect::<Vec<_>>(), "{encoding}");
        worker.stop();
    }
}

#[apply(test)]
fn a_byte_without_a_form_in_utf8_disturbs_nobody_where_it_is_not_published() {
    for (encoding, good, text, odd) in ENCODINGS {
        let mut bed = bed(encoding);
        let mut worker = bed.streaming();
        insert(&mut bed, 1, good, odd);
        insert(&mut bed, 2, good, good);
        let messages = bed.topic.wait_for_count(2);
        assert!(messages.iter().all(|message| message.value() == text), "{encoding}: {messages:?}");
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn what_reads_stored_events_names_the_one_without_a_form_in_utf8() {
    for (encoding, good, text, odd) in ENCODINGS {
        let mut bed = bed(encoding);
        bed.exempt(POSITIONS, "recover makes a slot, and then writes the position");
        insert(&mut bed, 1, good, odd);
        let refused = insert(&mut bed, 2, odd, "");
        insert(&mut bed, 3, good, "");
        let peeked = bed.run(&["peek"]);
        assert!(peeked.stdout.contains(text) && peeked.line().contains(&refused), "{encoding}: {peeked:?}");
        let drop = format!("SELECT pg_drop_replication_slot('{}')", bed.slot);
        bed.sql(&drop);
        let named = bed.run(&["recover", "--wait", "100"]);
        let way = format!("add --skip {refused}");
        assert!(named.code == Some(3) && named.line().contains(&way), "{encoding}: {named:?}");
        bed.does(&["recover", "--wait", "100", "--skip", &refused]);
        let values: Vec<_> = bed.topic.wait_for_count(2).iter().map(|message| message.value()).collect();
        assert_eq!(values, [text, text], "{encoding}");
        let mut worker = bed.streaming();
        bed.does(&["backfill", "--wait", "100"]);
        assert_eq!(bed.topic.wait_for_count(4).len(), 4, "{encoding}");
        worker.stop();
    }
}
