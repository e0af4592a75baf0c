//! Databases whose encoding is not UTF-8.

use serde_json::Value;

use crate::support::oracle::Topic;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, wait_for_parked};

const TABLE: &str =
    "CREATE TABLE outbox_event (event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id text NOT NULL,
    revision bigserial, event_type text NOT NULL DEFAULT 'E', payload text, note text)";

/// Returns a test environment whose outbox is in a database with this encoding.
fn env_with_encoding(encoding: &str) -> TestEnv {
    let mut env = TestEnv::new();
    let database = format!("{}_{}", env.database, encoding.to_lowercase());
    env.sql(&format!(
        "CREATE DATABASE {database} ENCODING '{encoding}' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'"
    ));
    env.database = database;
    env.settings.url = env.postgres.url(&env.database);
    env.primary_url.clone_from(&env.settings.url);
    env.client = env.connect();
    env.sql(TABLE);
    env.write_config();
    env.exempt(
        EVENTS,
        "the observer slot cannot decode the invalid text either",
    );
    env.run_ok(&["init", "--wait", "100"]);
    env
}

/// Inserts an event. `text` and `note` are hexadecimal bytes in the database's encoding.
fn insert(env: &mut TestEnv, id: u8, text: &str, note: &str) -> String {
    let id = format!("00000000-0000-4000-8000-0000000000{id:02x}");
    let stored = |hex: &str| format!("convert_from('\\x{hex}', getdatabaseencoding())");
    env.sql(&format!(
        "INSERT INTO outbox_event (event_id, order_id, payload, note) VALUES ('{id}', 'k', {}, {})",
        stored(text),
        stored(note)
    ));
    id
}

/// Each entry has an encoding, a string's bytes in that encoding, the string, and bytes that cannot
/// be converted to UTF-8.
const ENCODINGS: [(&str, &str, &str, &str); 3] = [
    ("WIN1252", "e92080", "é €", "6381"),
    ("SQL_ASCII", "c3a920e282ac", "é €", "63e9"),
    ("EUC_JP", "a4a220a4a4", "あ い", "a9a1"),
];

#[apply(test)]
#[before_release]
fn an_event_that_cannot_be_converted_to_utf8_halts_the_worker_and_can_be_skipped() {
    for (encoding, good, text, odd) in ENCODINGS {
        let mut env = env_with_encoding(encoding);
        let mut worker = env.start_streaming();
        let mut ids = vec![insert(&mut env, 1, good, "")];
        let refused = insert(&mut env, 2, odd, "");
        ids.push(insert(&mut env, 3, good, ""));
        let said = worker.wait_for_refusal("poison");
        for part in [
            &*refused,
            "\"payload\"",
            "UTF-8",
            &format!("outbox-tailer skip {refused}"),
        ] {
            assert!(said.contains(part), "{encoding}: {said}");
        }
        env.wait_refusal_recorded();
        let skipped = env.run(&["skip", &refused]);
        assert_eq!(skipped.code, Some(0), "{encoding}: {}", skipped.stderr);
        let messages = env.topic.wait_for_count(2);
        let came: Vec<_> = messages
            .iter()
            .map(|message| (message.id(), message.value()))
            .collect();
        assert_eq!(
            came,
            ids.into_iter()
                .map(|id| (id, text.to_owned()))
                .collect::<Vec<_>>(),
            "{encoding}"
        );
        worker.stop();
        let report = env.run(&["verify", "--json"]).json();
        assert_eq!(report["compared"], 3, "{encoding}: {report:#}");
        assert_eq!(report["reasons"]["accounted_for"]["skipped"], 1);
    }
}

#[apply(test)]
#[before_release]
fn unconvertible_bytes_in_an_unpublished_column_are_harmless() {
    for (encoding, good, text, odd) in ENCODINGS {
        let mut env = env_with_encoding(encoding);
        let mut worker = env.start_streaming();
        insert(&mut env, 1, good, odd);
        insert(&mut env, 2, good, good);
        let messages = env.topic.wait_for_count(2);
        assert!(
            messages.iter().all(|message| message.value() == text),
            "{encoding}: {messages:?}"
        );
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn peek_and_recover_name_the_event_that_cannot_be_converted_to_utf8() {
    for (encoding, good, text, odd) in ENCODINGS {
        let mut env = env_with_encoding(encoding);
        env.exempt(
            POSITIONS,
            "recover creates a slot, and then writes the position",
        );
        insert(&mut env, 1, good, odd);
        let refused = insert(&mut env, 2, odd, "");
        insert(&mut env, 3, good, "");
        let peeked = env.run(&["peek"]);
        assert!(
            peeked.stdout.contains(text) && peeked.line().contains(&refused),
            "{encoding}: {peeked:?}"
        );
        let drop = format!("SELECT pg_drop_replication_slot('{}')", env.slot);
        env.sql(&drop);
        let named = env.run(&["recover", "--wait", "100"]);
        let hint = format!("add --skip {refused}");
        assert!(
            named.code == Some(3) && named.line().contains(&hint),
            "{encoding}: {named:?}"
        );
        env.run_ok(&["recover", "--wait", "100", "--skip", &refused]);
        let values: Vec<_> = env
            .topic
            .wait_for_count(2)
            .iter()
            .map(|message| message.value())
            .collect();
        assert_eq!(values, [text, text], "{encoding}");
        let mut worker = env.start_streaming();
        env.run_ok(&["backfill", "--wait", "100"]);
        assert_eq!(env.topic.wait_for_count(4).len(), 4, "{encoding}");
        worker.stop();
    }
}

/// Returns a test environment with text ids and the given `on_poison` setting.
fn env_with_on_poison(encoding: &str, on_poison: &str) -> TestEnv {
    let mut env = env_with_encoding(encoding);
    env.sql("ALTER TABLE outbox_event ALTER event_id DROP DEFAULT, ALTER event_id TYPE text");
    configure_on_poison(&mut env, on_poison);
    env.run_ok(&["init", "--wait", "100"]);
    env
}

/// Inserts an event whose id, key, type and payload are given as hexadecimal bytes.
fn insert_bytes(env: &mut TestEnv, values: [&str; 4]) {
    let values = values
        .map(|hex| format!("convert_from('\\x{hex}', getdatabaseencoding())"))
        .join(", ");
    env.sql(&format!(
        "INSERT INTO outbox_event (event_id, order_id, event_type, payload) VALUES ({values})"
    ));
}

/// Returns the id and the key of each parked event, once there are `count` of them.
fn parked(env: &mut TestEnv, count: i64) -> Vec<String> {
    wait_for_parked(env, count);
    let name = |event: Value| {
        format!(
            "{} {}",
            event["event_id"].as_str().unwrap(),
            event["key"].as_str().unwrap()
        )
    };
    env.run_ok(&["parked", "--json"])
        .stdout
        .lines()
        .map(|line| name(serde_json::from_str(line).unwrap()))
        .collect()
}

#[apply(test)]
#[before_release]
fn parked_events_that_are_not_utf8_are_listed_stay_parked_and_can_be_given_up() {
    for encoding in ["SQL_ASCII", "WIN1252"] {
        let mut env = env_with_on_poison(encoding, "park_key");
        let mut worker = env.start_streaming();
        insert_bytes(&mut env, ["31", "61", "45", "6381"]);
        assert_eq!(parked(&mut env, 1), ["1 a"]);
        assert_eq!(
            env.run(&["parked", "--retry", "--wait", "100"]).code,
            Some(3),
            "{encoding}"
        );
        insert_bytes(&mut env, ["32", "6281", "45", "78"]);
        insert_bytes(&mut env, ["33", "63", "4581", "78"]);
        insert_bytes(&mut env, ["3481", "64", "45", "78"]);
        let all = ["1 a", r"2 b\x81", "3 c", r"4\x81 d"];
        assert_eq!(parked(&mut env, 4), all, "{encoding}");
        for key in [&[][..], &[r"b\x81"]] {
            let retried = env.run(&[&["parked", "--wait", "100", "--retry"], key].concat());
            assert_eq!(retried.code, Some(3), "{encoding}: {retried:#?}");
        }
        assert_eq!(parked(&mut env, 4), all, "{encoding}");
        for id in ["2", r"4\x81"] {
            env.run_ok(&["parked", "--give-up", id, "--wait", "100"]);
        }
        assert_eq!(parked(&mut env, 2), ["1 a", "3 c"], "{encoding}");
        assert_eq!(env.topic.count(), 0, "{encoding}");
        worker.stop();
    }
}

#[apply(test)]
fn a_dead_letter_has_exactly_the_bytes_of_its_row() {
    let mut env = env_with_on_poison("SQL_ASCII", "dead_letter");
    let mut worker = env.start_streaming();
    // The key's own first byte equals the internal marker.
    insert_bytes(&mut env, ["3181", "ff6181", "4581", "7881"]);
    let letter = Topic::at(&env.brokers, &format!("{}.dead", env.topic.name), 1)
        .wait_for_count(1)
        .remove(0);
    let header = |name: &str| {
        letter
            .headers
            .iter()
            .find(|(key, _)| key == name)
            .unwrap()
            .1
            .as_deref()
            .unwrap()
    };
    let key = &b"\xffa\x81"[..];
    assert_eq!(
        (letter.key.as_deref(), letter.value.as_deref()),
        (Some(key), Some(&b"x\x81"[..]))
    );
    assert_eq!(
        [header("id"), header("dead_letter_key"), header("eventType")],
        [b"1\x81", key, b"E\x81"]
    );
    worker.stop();
}

/// The refusal is stored in the database, whose encoding has no replacement character.
#[apply(test)]
#[before_release]
fn an_event_whose_key_is_not_utf8_can_be_skipped() {
    let mut env = env_with_on_poison("WIN1252", "stop");
    let mut worker = env.start_streaming();
    insert_bytes(&mut env, ["31", "6181", "45", "78"]);
    insert_bytes(&mut env, ["32", "62", "45", "78"]);
    assert!(worker.wait_for_refusal("poison").contains("x81"));
    env.wait_refusal_recorded();
    env.run_ok(&["skip", "1"]);
    assert_eq!(env.topic.wait_for_count(1)[0].id(), "2");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn recover_gets_past_keys_and_ids_that_are_not_utf8() {
    for encoding in ["SQL_ASCII", "WIN1252"] {
        let mut env = env_with_on_poison(encoding, "park_key");
        env.exempt(
            POSITIONS,
            "recover creates a slot, and then writes the position",
        );
        let mut worker = env.start_streaming();
        insert_bytes(&mut env, ["3181", "6181", "45", "78"]);
        assert_eq!(parked(&mut env, 1), [r"1\x81 a\x81"]);
        worker.stop();
        env.wait_slot_released();
        env.sql(&format!(
            "SELECT pg_drop_replication_slot('{}'); DELETE FROM outbox_tailer.watermark",
            env.slot
        ));
        insert_bytes(&mut env, ["3281", "6281", "45", "78"]);
        insert_bytes(&mut env, ["33", "63", "45", "78"]);
        insert_bytes(&mut env, ["3481", "64", "45", "78"]);
        insert_bytes(&mut env, ["35", "65", "45", "7881"]);
        insert_bytes(&mut env, ["36", "65", "45", "78"]);
        env.run_ok(&["recover", "--wait", "100", "--skip", r"2\x81"]);
        assert_eq!(
            parked(&mut env, 4),
            [r"1\x81 a\x81", r"4\x81 d", "5 e", "6 e"],
            "{encoding}"
        );
        assert_eq!(
            env.topic
                .read()
                .iter()
                .map(|message| message.id())
                .collect::<Vec<_>>(),
            ["3"]
        );
    }
}
