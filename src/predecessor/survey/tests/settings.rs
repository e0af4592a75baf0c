//! Tests which settings are found, and which evidence leaves one open.

use postgres_types::Type;
use serde_json::{Value, json};

use super::{PARTITIONS, ROWS, SENT, Shop, event_type, payload};
use crate::predecessor::DifferenceKind;

/// The rows before this one are refunds, whose records are not in the sample.
const REFUNDS: usize = 10;

fn customer(n: usize) -> String {
    format!("c{}", n % 7)
}

/// Returns a time as PostgreSQL prints it, east of Greenwich.
fn created(n: usize) -> String {
    format!("2026-01-01 02:00:{n:02}.{:03}+02", n * 10)
}

impl Shop {
    /// Makes the column that was added last NOT NULL.
    fn required(mut self) -> Self {
        self.columns.last_mut().unwrap().optional = false;
        self
    }

    fn naming(mut self, topics: &[&str]) -> Self {
        self.topics = topics.iter().map(|topic| topic.to_string()).collect();
        self
    }

    fn with_old_refunds(column: &str, [refund, order]: [&str; 2], topic: &str) -> Self {
        let kind = |n| (if n < REFUNDS { refund } else { order }).to_owned();
        let shop = Shop::new().stamped().with(column, Type::TEXT, None, kind);
        shop.publish(|_, record| record.topic = topic.into())
            .without_records(|n| n < REFUNDS)
            .naming(&[topic])
    }

    #[track_caller]
    fn assert_leaves_open(self, key: &str, says: &str) {
        let survey = self.survey();
        let found = (&survey.choices, &survey.outbox);
        assert!(
            survey.outbox.contains(&format!(r#"{key} = "CHOOSE ONE""#)),
            "{found:#?}"
        );
        assert!(survey.choices.concat().contains(says), "{found:#?}");
    }
}

#[test]
fn a_named_topic_without_a_compared_record_leaves_the_topic_open() {
    (Shop::new().published().naming(&["orders", "refunds"]))
        .assert_leaves_open("topic", "no record in refunds was compared");
    let explained = Shop::with_old_refunds("kind", ["refund", "order"], "shop.order");
    let survey = explained.naming(&["shop.order", "shop.refund"]).survey();
    assert!(
        survey
            .outbox
            .contains(&r#"topic = "shop.{kind}""#.to_owned())
    );
    assert_eq!(survey.choices, [""; 0]);
}

#[test]
fn older_rows_of_another_kind_leave_the_topic_open() {
    let kinds = ["Refund", "Order"];
    for (column, topic) in [("kind", "shop.orders"), ("aggregate_type", "events")] {
        Shop::with_old_refunds(column, kinds, topic)
            .assert_leaves_open("topic", &format!("have Refund in column {column:?}"));
    }
    // Neither its name nor its value links this column to the topic.
    let unrelated = Shop::with_old_refunds("version", ["v1", "v2"], "orders");
    assert_eq!(unrelated.survey().choices, [""; 0]);
}

#[test]
fn a_map_that_lacks_the_value_of_a_row_is_open() {
    let kind = |n| {
        if n == 0 {
            "Refunded".into()
        } else {
            event_type(n)
        }
    };
    (Shop::new().with("type", Type::TEXT, None, kind))
        .publish(|n, record| record.topic = (if n % 5 == 4 { "billing" } else { "orders" }).into())
        .without_records(|n| n == 0)
        .assert_leaves_open(
            "topic",
            r#"Refunded in column "type", which the map must list"#,
        );
}

#[test]
fn a_topic_can_join_two_columns() {
    let (entity, action) = (
        |n: usize| ["order", "invoice"][n % 2],
        |n: usize| ["paid", "sent"][n / 2 % 2],
    );
    Shop::new()
        .with("action", Type::TEXT, None, |n| action(n).into())
        .with("entity", Type::TEXT, None, |n| entity(n).into())
        .publish(|n, record| record.topic = format!("shop.{}-{}.v1", entity(n), action(n)))
        .naming(&["shop.order-paid.v1"])
        .assert_finds(&[r#"topic = "shop.{entity}-{action}.v1""#]);
}

#[test]
fn the_rows_decide_between_equal_columns() {
    let with_twin =
        |twin: &dyn Fn(usize) -> String| Shop::new().with("twin", Type::TEXT, None, twin);
    with_twin(&customer)
        .required()
        .publish(|n, record| record.headers.push(("for".into(), Some(customer(n).into()))))
        .assert_finds(&[
            r#"# columns "customer" and "twin" agree in the sample; chose "twin", because it is NOT NULL"#,
            r#"key = "twin""#,
            r#"headers = [{ name = "for", column = "twin" }]"#,
        ]);
    let last_is = |value: &'static str| {
        move |n| {
            if n == ROWS - 1 {
                value.into()
            } else {
                customer(n)
            }
        }
    };
    (with_twin(&last_is("")).published()).assert_finds(&[r#"key = "customer""#]);
    (with_twin(&last_is("other")).required().published()).assert_leaves_open("key", "twin");
}

#[test]
fn a_row_without_a_key_leaves_null_key_open() {
    let mut shop = Shop::new().published();
    shop.rows[ROWS - 1].values[1] = None;
    shop.assert_leaves_open("null_key", "1 row without a compared record has a NULL key");
}

#[test]
fn a_key_is_found_inside_a_json_column() {
    let document = |n| json!({ "n": n, "order": { "id": 500 + n % 9 } }).to_string();
    let mut shop = Shop::new().publish(|n, record| {
        record.key = Some((500 + n % 9).to_string().into());
        record.value = Some(document(n).into());
    });
    for (n, row) in shop.rows.iter_mut().enumerate() {
        row.values[2] = Some(document(n).into());
    }
    shop.assert_finds(&[
        r#"key = "record_key""#,
        r#"members.record_key = { column = "body", path = ["order", "id"] }"#,
    ]);
}

#[test]
fn a_partition_column_is_chosen_unless_a_partitioner_explains_the_records() {
    let mut shop = (Shop::new().with("shard", Type::INT4, None, |n| {
        (n % 7 % PARTITIONS).to_string()
    }))
    .published();
    for (n, record) in shop.records.iter_mut().enumerate() {
        record.partition = (n % 7 % PARTITIONS) as i32;
    }
    shop.assert_finds(&[r#"partition = "shard""#]);

    let hashed = Shop::new().published();
    let partitions = Vec::from_iter(hashed.records.iter().map(|record| record.partition));
    let noted = hashed.with("partition", Type::INT4, None, |n| {
        partitions[n % SENT].to_string()
    });
    assert!(!noted.survey().outbox.concat().contains("partition ="));
}

/// Returns a shop whose poller adds the payload to the object that `members` returns.
fn wrapping(members: impl Fn(usize) -> Value) -> Shop {
    let trace = |n| {
        if n % 3 == 0 {
            String::new()
        } else {
            format!("t{n}")
        }
    };
    Shop::new()
        .with("event_type", Type::TEXT, None, event_type)
        .with("trace_id", Type::TEXT, None, trace)
        .with("created_at", Type::TIMESTAMPTZ, None, created)
        .with("region", Type::TEXT, None, |_| "eu".into())
        .publish(|n, record| {
            let mut value = members(n);
            value["data"] = payload(n).parse().unwrap();
            record.value = Some(value.to_string().into());
        })
}

#[test]
fn an_envelope_is_found_with_its_constants_times_and_omitted_nulls() {
    let cloud_event = wrapping(|n| {
        let time = format!("2026-01-01T00:00:{n:02}.{:03}000+00:00", n * 10);
        json!({ "id": n + 100, "specversion": "1.0", "time": time, "type": event_type(n), "v": 2 })
    });
    cloud_event.assert_finds(&[
        concat!(
            r#"envelope = [{ name = "id", column = "id" }, { name = "specversion", value = "1.0" }, "#,
            r#"{ name = "time", column = "created_at", rfc3339 = true, digits = 6, utc = "+00:00" }, "#,
            r#"{ name = "type", column = "event_type" }, { name = "v", value = "2", json = true }]"#
        ),
        r#"envelope_payload = { name = "data", json = true }"#,
    ]);
    let sparse = wrapping(|n| match n % 3 {
        0 => json!({}),
        _ => json!({ "trace": format!("t{n}") }),
    });
    sparse.assert_finds(&[r#"envelope_nulls = "omit""#]);
}

#[test]
fn an_uncertain_member_is_open_and_an_unexplained_one_is_a_difference() {
    wrapping(|_| json!({ "source": "eu" }))
        .assert_leaves_open("envelope", r#"member "source" never varies"#);
    let survey = wrapping(|n| json!({ "type": event_type(n), "nonce": n * n })).survey();
    let members = &survey.comparison.differences[&DifferenceKind::Value].members;
    assert_eq!(members.to_string(), "members removed: nonce");
}

#[test]
fn a_time_in_a_header_is_found_with_its_style() {
    let time = |n: usize| format!("2026-01-01T00:00:{n:02}.{:03}Z", n * 10);
    (Shop::new().with("created_at", Type::TIMESTAMPTZ, None, created))
        .publish(|n, record| record.headers.push(("at".into(), Some(time(n).into()))))
        .assert_finds(&[
            r#"headers = [{ name = "at", column = "created_at", rfc3339 = true, digits = 3 }]"#,
        ]);
}

#[test]
fn a_recipe_is_named_only_for_its_table() {
    let names_recipe = |payload: &'static str| {
        let mut shop = Shop::new().with("payload", Type::JSON, None, |_| payload.into());
        for name in ["offset", "uuid", "metadata", "transaction_id"] {
            shop = shop.with(name, Type::TEXT, None, |_| String::new());
        }
        shop.survey()
            .choices
            .concat()
            .contains("examples/frameworks/watermill.toml")
    };
    assert!(names_recipe(r#"{"destination_topic": "orders"}"#));
    assert!(!names_recipe(r#"{"n": 1}"#));
}
