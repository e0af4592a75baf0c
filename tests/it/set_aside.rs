//! One event that cannot be published, and all the others that can.

use serde_json::Value;

use crate::refusals::{insert_large, small_limit};
use crate::support::bed::{Bed, Rule};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::worker::Worker;

/// Its topic takes 100,000 bytes. `properties`: with compression only the broker can tell what is too large.
fn bed(on_poison: &str, properties: &str) -> (Bed, Worker) {
    let mut bed = small_limit(properties);
    sets_aside(&mut bed, on_poison);
    bed.init();
    bed.log_in_as_tailer();
    let worker = bed.delivering(2);
    (bed, worker)
}

/// Without `init`.
pub fn sets_aside(bed: &mut Bed, on_poison: &str) {
    let topic = &bed.topic.name;
    bed.settings.outbox =
        format!("[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\non_poison = '{on_poison}'\n");
    if on_poison == "dead_letter" {
        bed.settings.outbox += &format!("dead_letter_topic = '{topic}.dead'\n");
    }
    bed.write_config();
    bed.exempt(&[Rule::PositionBehindTopic], "the position passes what is set aside");
}

/// What `parked --json` lists.
fn listed(bed: &Bed) -> Vec<Value> {
    let listed = bed.run(&["parked", "--json"]);
    assert_eq!(listed.code, Some(0), "{}", listed.stderr);
    listed.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn keys(bed: &Bed) -> Vec<String> {
    bed.topic.read().iter().map(|message| message.key()).collect()
}

fn of_key(bed: &Bed, key: &str) -> usize {
    keys(bed).iter().filter(|found| *found == key).count()
}

fn parks_and_delivers(properties: &str) {
    let (mut bed, mut worker) = bed("park_key", properties);
    bed.insert(2, 1);
    let id = insert_large(&mut bed);
    bed.insert(2, 2);
    bed.insert(1, 3);
    eventually("the other key goes on", || (of_key(&bed, "1") == 5).then_some(()));
    eventually("the position passes them", || (listed(&bed).len() == 3).then_some(()));
    assert_eq!(listed(&bed)[0]["event_id"], id);
    assert!(listed(&bed)[0]["why"].as_str().unwrap().contains("100000"), "{:?}", listed(&bed));

    worker.kill();
    let mut worker = bed.streaming();
    bed.insert(2, 1);
    bed.insert(1, 1);
    eventually("the other key goes on", || (of_key(&bed, "1") == 6).then_some(()));
    eventually("its key still waits", || (listed(&bed).len() == 4).then_some(()));
    assert_eq!(of_key(&bed, "2"), 1, "what lies before the event has gone its way");

    let in_vain = bed.run(&["parked", "--retry"]);
    assert!(in_vain.code == Some(3) && in_vain.stdout.starts_with("4 parked\n"), "{in_vain:#?}");
    bed.topic.set("max.message.bytes", "1000000");
    // The broker may go by the new limit a moment after it was set.
    eventually("it is delivered", || {
        let tried = bed.run(&["parked", "--retry", "2"]);
        (tried.stdout.contains("nothing is set aside")).then_some(())
    });
    bed.insert(2, 2);
    bed.arrived();
    bed.confirmed();
    worker.stop();
}

#[apply(test)]
fn a_parked_key_waits_and_is_delivered_in_order_once_it_can_be() {
    parks_and_delivers("");
}

#[apply(test)]
fn what_only_the_broker_refuses_is_parked_likewise() {
    parks_and_delivers("\"compression.type\" = \"lz4\"");
}

/// More than is read at a time; a kill amid the delivery inverts nothing.
#[apply(test)]
fn a_long_queue_behind_a_parked_event_is_delivered_in_order() {
    let (mut bed, mut worker) = bed("park_key", "");
    insert_large(&mut bed);
    for _ in 0..6 {
        bed.insert(2, 500);
    }
    bed.insert(1, 3);
    eventually("the other key goes on", || (of_key(&bed, "1") == 5).then_some(()));
    eventually("they are parked", || (listed(&bed).len() == 3001).then_some(()));
    bed.topic.set("max.message.bytes", "1000000");
    eventually("a part of them is delivered", || {
        bed.run(&["parked", "--retry", "2", "--wait", "1"]);
        (of_key(&bed, "2") > 0).then_some(())
    });
    worker.kill();
    let mut worker = bed.streaming();
    bed.insert(2, 10);
    eventually("the next worker goes on with it", || listed(&bed).is_empty().then_some(()));
    bed.arrived();
    bed.confirmed();
    worker.stop();
}

#[apply(test)]
fn a_parked_event_that_is_given_up_lets_its_key_go_on() {
    let (mut bed, mut worker) = bed("park_key", "");
    let id = insert_large(&mut bed);
    bed.insert(2, 3);
    eventually("they are parked", || (listed(&bed).len() == 4).then_some(()));
    bed.mistakes(&["parked", "--give-up", "nothing"], &["event nothing is not parked"]);
    bed.mistakes(&["parked", "--retry", "nothing"], &["no event of key nothing is parked"]);
    bed.given_up.insert(id.clone());
    bed.log_in_as("postgres"); // who may write to the audit table
    let given_up = bed.run(&["parked", "--give-up", &id, "--reason", "a test"]);
    assert!(given_up.code == Some(0) && given_up.stdout == "nothing is set aside\n", "{given_up:#?}");
    let audit = "SELECT detail->>'event_id' FROM outbox_tailer.audit WHERE action = 'skip' AND detail->>'reason' = 'a test'";
    assert_eq!(bed.value::<String>(audit), id);
    bed.others_arrived();
    assert_eq!(of_key(&bed, "2"), 3);
    worker.stop();
}

fn becomes_a_dead_letter(properties: &str) {
    let (mut bed, mut worker) = bed("dead_letter", properties);
    let id = insert_large(&mut bed);
    bed.given_up.insert(id.clone());
    bed.insert(2, 3);
    bed.others_arrived();
    bed.confirmed();
    let letters = Topic::at(&bed.brokers, &format!("{}.dead", bed.topic.name), 1).wait_for_count(1);
    let letter = &letters[0];
    assert_eq!((letter.id(), letter.key()), (id.clone(), "2".to_owned()));
    assert!(letter.value().contains("\"large\""));
    assert_eq!(letter.header("eventType").as_deref(), Some("OrderPaid"));
    assert_eq!(letter.header("dead_letter_table").as_deref(), Some("public.outbox_event"));
    assert_eq!(letter.header("dead_letter_topic").as_deref(), Some(&*bed.topic.name));
    assert!(letter.header("dead_letter_reason").unwrap().contains("100000"), "{letter:?}");
    let known = listed(&bed);
    assert!(known.len() == 1 && known[0]["way"] == "dead_letter" && known[0]["event_id"] == id, "{known:?}");
    worker.stop();
}

#[apply(test)]
fn a_dead_letter_has_the_event_and_says_why_and_its_key_goes_on() {
    becomes_a_dead_letter("");
}

#[apply(test)]
fn what_only_the_broker_refuses_becomes_a_dead_letter_likewise() {
    becomes_a_dead_letter("\"compression.type\" = \"lz4\"");
}

#[apply(test)]
fn a_dead_letter_that_is_too_large_itself_says_where_its_value_is() {
    let mut bed = small_limit("\"compression.type\" = \"lz4\"");
    let letters = format!("{}.dead", bed.topic.name);
    let letters = Topic::create(&bed.brokers, &letters, 1, &[("max.message.bytes", "100000")]);
    sets_aside(&mut bed, "dead_letter");
    bed.init();
    let mut worker = bed.delivering(2);
    let id = insert_large(&mut bed);
    bed.given_up.insert(id.clone());
    bed.insert(2, 3);
    bed.others_arrived();
    let letter = letters.wait_for_count(1).remove(0);
    assert!(letter.id() == id && letter.value.is_none(), "{letter:?}");
    assert_eq!(letter.header("dead_letter_kept_in").as_deref(), Some("outbox_tailer.set_aside"));
    eventually("it is kept", || listed(&bed).iter().any(|event| event["kept"] == true).then_some(()));
    bed.log_in_as("postgres");
    let given_up = bed.run(&["parked", "--give-up", &id]);
    assert!(given_up.code == Some(0) && given_up.stdout == "nothing is set aside\n", "{given_up:#?}");
    worker.stop();
}

#[apply(test)]
fn more_than_the_limit_stops_the_stream() {
    let (mut bed, mut worker) = bed("park_key", "");
    worker.stop();
    bed.settings.worker = "set_aside_max_events = 1".to_owned();
    bed.write_config();
    let mut worker = bed.streaming();
    insert_large(&mut bed);
    bed.insert(2, 1);
    let said = worker.refuses("poison");
    let limit = "worker.set_aside_max_events is 1,";
    assert!(said.contains("an earlier event of its key waits") && said.contains(limit), "{said}");
    bed.topic.set("max.message.bytes", "1000000");
    eventually("there is room again", || (bed.run(&["parked", "--retry"]).code == Some(0)).then_some(()));
    bed.arrived();
    worker.stop();
}

/// Two events of key 2 are parked, and the worker is gone.
fn with_parked() -> Bed {
    let (mut bed, mut worker) = bed("park_key", "");
    insert_large(&mut bed);
    bed.insert(2, 1);
    eventually("they are parked", || (listed(&bed).len() == 2).then_some(()));
    worker.stop();
    bed.released();
    bed.log_in_as("postgres");
    bed
}

#[apply(test)]
fn recover_leaves_alone_what_is_parked_and_parks_what_comes_behind_it() {
    let mut bed = with_parked();
    bed.exempt(&[Rule::SlotBehindPosition], "the new slot is there before the new position");
    bed.sql(&format!("SELECT pg_drop_replication_slot('{}')", bed.slot));
    bed.insert(1, 2);
    bed.insert(2, 2);
    let said = bed.run(&["recover"]);
    assert!(said.code == Some(0) && said.stdout.contains("published 2 events"), "{said:#?}");
    assert!(said.stdout.contains("parked 2 events behind earlier ones of their keys"), "{said:#?}");
    assert_eq!((listed(&bed).len(), of_key(&bed, "2")), (4, 0));

    bed.topic.set("max.message.bytes", "1000000");
    let mut worker = bed.streaming();
    eventually("they are delivered", || {
        bed.run(&["parked", "--retry"]).stdout.contains("nothing is set aside").then_some(())
    });
    bed.insert(2, 1);
    let rows = "SELECT event_id::text FROM outbox_event ORDER BY order_id, revision";
    let rows: Vec<String> = bed.client.query(rows, &[]).unwrap().iter().map(|row| row.get(0)).collect();
    let messages = bed.topic.wait_for(&rows);
    let of_key = messages.iter().filter(|message| message.key() == "2").map(|message| message.id());
    assert_eq!(of_key.collect::<Vec<_>>(), rows[rows.len() - 5..], "in their order");
    worker.stop();
}

#[apply(test)]
fn recover_parks_a_new_event_that_cannot_be_published() {
    let (mut bed, mut worker) = bed("park_key", "");
    bed.exempt(&[Rule::SlotBehindPosition], "the new slot is there before the new position");
    worker.stop();
    bed.released();
    bed.log_in_as("postgres");
    bed.sql(&format!("SELECT pg_drop_replication_slot('{}')", bed.slot));
    let id = insert_large(&mut bed);
    bed.insert(1, 2);
    bed.insert(2, 2);
    let said = bed.run(&["recover"]);
    assert!(said.code == Some(0) && said.stdout.contains("published 2 events"), "{said:#?}");
    assert!(said.stdout.contains("parked 1 events that cannot be published"), "{said:#?}");
    assert!(said.stdout.contains("parked 2 events behind earlier ones of their keys"), "{said:#?}");
    let waiting = listed(&bed);
    assert!(waiting.len() == 3 && waiting[0]["event_id"] == id, "{waiting:?}");
    assert!(waiting[0]["why"].as_str().unwrap().contains("100000"), "{waiting:?}");
    bed.topic.set("max.message.bytes", "1000000");
    let mut worker = bed.streaming();
    eventually("they are delivered", || {
        bed.run(&["parked", "--retry"]).stdout.contains("nothing is set aside").then_some(())
    });
    assert_eq!(of_key(&bed, "2"), 3);
    worker.stop();
}

#[apply(test)]
fn who_would_take_the_outbox_away_is_told_what_is_parked() {
    let mut bed = with_parked();
    let told = bed.run(&["drop"]);
    assert!(told.code == Some(3) && told.stderr.contains("2 events are parked"), "{told:#?}");
    let checked = bed.run(&["check"]);
    assert!(checked.stdout.contains("2 events are parked"), "{checked:#?}");
    assert!(bed.run(&["status"]).stdout.contains("2 events are parked"));
    let peeked = bed.run(&["peek"]);
    assert_eq!(peeked.code, Some(0), "{peeked:#?}");
    let given_up = bed.run(&["drop", "--give-up-undelivered", &bed.slot]);
    assert_eq!(given_up.code, Some(0), "{given_up:#?}");
    assert_eq!(bed.value::<i64>("SELECT count(*) FROM outbox_tailer.set_aside"), 0);
    let all = bed.committed().events;
    bed.given_up.extend(all.into_iter().filter(|event| event.key == "2").map(|event| event.id));
}

#[apply(test)]
fn a_worker_that_is_to_set_aside_says_which_table_is_missing() {
    let mut bed = small_limit("");
    bed.init();
    let topic = &bed.topic.name;
    bed.settings.outbox =
        format!("[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\non_poison = 'park_key'\n");
    bed.write_config();
    bed.mistakes(&["run"], &["outbox_tailer.set_aside", "outbox-tailer init"]);
    bed.does(&["init"]);
    let mut worker = bed.delivering(1);
    worker.stop();
}
