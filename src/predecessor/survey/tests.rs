//! Tests what `compare` finds in the tables and records of different pollers.

mod account;
mod settings;

use postgres_types::Type;

use super::{Subject, Survey};
use crate::config::draft::Draft;
use crate::core::{convert::Column, record::Partitioner};
use crate::predecessor::comparison::marking::{FlagMark, PollerKind};
use crate::predecessor::sampling::sample::{ComparedRecord, Extent, SampledRow};

const ROWS: usize = 60;
/// The poller has published the rows before this one.
const SENT: usize = 50;
const PARTITIONS: usize = 3;
const EPOCH_MS: i64 = 1_767_225_600_000;

/// A table whose row `n` has the id `n + 100`, and the records of its poller.
struct Shop {
    columns: Vec<Column>,
    rows: Vec<SampledRow>,
    records: Vec<ComparedRecord>,
    topics: Vec<String>,
    extent: Extent,
}

fn time(n: usize) -> String {
    format!("2026-01-01 00:00:{n:02}+00")
}

fn payload(n: usize) -> String {
    format!(r#"{{"n": {n}}}"#)
}

/// Returns `delivered` for a published row, and `pending` for another.
fn marked(pending: &'static str, delivered: &'static str) -> impl Fn(usize) -> String {
    move |n| (if n < SENT { delivered } else { pending }).to_owned()
}

fn event_type(n: usize) -> String {
    (if n % 5 == 4 {
        "InvoiceSent"
    } else {
        "OrderPaid"
    })
    .to_owned()
}

impl Shop {
    fn new() -> Self {
        let row = |n| SampledRow {
            age: (ROWS - n) as i64,
            ..SampledRow::default()
        };
        let shop = Shop {
            columns: Vec::new(),
            rows: (0..ROWS).map(row).collect(),
            records: Vec::new(),
            topics: vec!["orders".to_owned()],
            extent: Extent::All,
        };
        shop.with("id", Type::INT8, None, |n| (n + 100).to_string())
            .with("customer", Type::TEXT, None, |n| format!("c{}", n % 7))
            .with("body", Type::TEXT, None, payload)
    }

    /// Adds a nullable column. An empty value is NULL.
    fn with(
        mut self,
        name: &str,
        kind: Type,
        default: Option<&str>,
        value: impl Fn(usize) -> String,
    ) -> Self {
        self.columns.push(Column {
            name: name.into(),
            type_oid: kind.oid(),
            type_modifier: -1,
            optional: true,
            default: default.map(String::from),
            ..Column::default()
        });
        for (n, row) in self.rows.iter_mut().enumerate() {
            row.values
                .push(Some(value(n).into_bytes()).filter(|value| !value.is_empty()));
        }
        self
    }

    fn stamped(self) -> Self {
        self.with(
            "sent_at",
            Type::TIMESTAMPTZ,
            None,
            marked("", "2026-02-01 00:00:00+00"),
        )
    }

    /// Publishes the rows up to [`SENT`], after `change` to each record.
    fn publish(mut self, change: impl Fn(usize, &mut ComparedRecord)) -> Self {
        for n in 0..SENT {
            let mut record = ComparedRecord {
                topic: "orders".into(),
                key: Some(format!("c{}", n % 7).into()),
                value: Some(payload(n).into()),
                headers: vec![("id".into(), Some((n + 100).to_string().into()))],
                timestamp_ms: Some(EPOCH_MS + 99_000),
                ..ComparedRecord::default()
            };
            change(n, &mut record);
            let key = record.key.as_deref().unwrap_or_default();
            record.partition = Partitioner::Murmur2.partition(key, PARTITIONS as i32);
            self.records.push(record);
        }
        self
    }

    fn published(self) -> Self {
        self.publish(|_, _| {})
    }

    /// Removes the records of these rows.
    fn without_records(mut self, is_removed: impl Fn(usize) -> bool) -> Self {
        let mut numbers = 0..;
        self.records
            .retain(|_| !numbers.next().is_some_and(&is_removed));
        self
    }

    fn survey(self) -> Survey {
        let draft = &Draft::parse("postgres.url = 'host=localhost user=u'\nkafka.brokers = 'k'");
        let (table, topics) = ("outbox", &self.topics);
        let subject = Subject::New {
            draft,
            table,
            topics,
        };
        let mut sample = subject.empty_sample(&subject.config().unwrap());
        sample.tables[0].columns = self.columns;
        sample.tables[0].constraints.unique.push("id".to_owned());
        for topic in self
            .records
            .iter()
            .map(|record| &record.topic)
            .chain(topics)
        {
            sample.partitions.insert(topic.clone(), PARTITIONS as i32);
            sample
                .extents
                .insert(topic.clone(), vec![self.extent; PARTITIONS]);
        }
        (sample.rows, sample.records) = (self.rows, self.records);
        Survey::of(sample, subject).unwrap()
    }

    fn kinds(self) -> Vec<PollerKind> {
        self.survey().comparison.kinds
    }

    /// Returns the number of delivered rows without a record.
    fn unrecorded(self) -> usize {
        let all = self.survey().comparison.unrecorded;
        all.iter().map(|found| found.rows).sum()
    }

    /// Asserts that the configuration has these lines, and leaves only minor differences.
    #[track_caller]
    fn assert_finds(self, lines: &[&str]) {
        let survey = self.survey();
        let found = (&survey.outbox, &survey.report.lines);
        for line in lines {
            assert!(
                survey.outbox.contains(&(*line).to_owned()),
                "{line}: {found:#?}"
            );
        }
        assert_eq!(survey.comparison.compared(), SENT, "{found:#?}");
        assert!(
            !survey.comparison.is_noticeable() && survey.choices.is_empty(),
            "{found:#?}"
        );
    }
}

fn flag(column: &str, pending: Option<&str>, delivered: &str) -> FlagMark {
    FlagMark {
        column: column.into(),
        pending: pending.map(String::from),
        delivered: Some(delivered.into()),
        others: Vec::new(),
        also_delivered: Vec::new(),
        timestamp: "published_at".into(),
        has_timestamp: false,
    }
}

fn remembers_id() -> PollerKind {
    PollerKind::RemembersId {
        column: Some("id".into()),
        is_transaction_id: false,
    }
}

fn deletes(has_only_pending_rows: bool) -> PollerKind {
    PollerKind::Deletes {
        has_only_pending_rows,
    }
}

#[test]
fn the_columns_of_a_record_are_found_without_a_configuration() {
    let with_type = || Shop::new().with("type", Type::TEXT, None, event_type);
    let plain = [
        r#"id = "id""#,
        r#"key = "customer""#,
        r#"payload = "body""#,
        "headers = []",
    ];
    with_type().published().assert_finds(&plain);
    let uuid = |n| format!("abcdef00-0000-4000-8000-{n:012}");
    (with_type().with("uuid", Type::UUID, None, uuid))
        .publish(|n, record| record.headers = vec![("message".into(), Some(uuid(n).into()))])
        .assert_finds(&[r#"id = "uuid""#, r#"id_header = "message""#]);
    (with_type().with("tenant", Type::INT4, None, |n| (n % 2).to_string()))
        .publish(|n, record| record.key = Some(format!("{}:c{}", n % 2, n % 7).into()))
        .assert_finds(&[r#"key = "{tenant}:{customer}""#]);
    (with_type().with("shop", Type::INT8, None, |n| (n % 4).to_string()))
        .publish(|n, record| record.key = Some((n as i64 % 4).to_be_bytes().into()))
        .assert_finds(&[r#"key = "shop""#, r#"key_format = "integer""#]);
    (with_type().publish(|_, record| record.key = None)).assert_finds(&["key = false"]);
}

#[test]
fn a_topic_comes_from_a_column_or_a_map() {
    let name = |n| (if n % 5 == 4 { "billing" } else { "orders" }).to_owned();
    let routed = |shop: Shop| shop.publish(|n, record| record.topic = name(n));
    routed(Shop::new().with("target", Type::TEXT, None, name))
        .assert_finds(&[r#"topic = "{target}""#]);
    routed(Shop::new().with("type", Type::TEXT, None, event_type)).assert_finds(&[
        r#"topic = { column = "type", map = { "InvoiceSent" = "billing", "OrderPaid" = "orders" } }"#,
    ]);
    assert!(routed(Shop::new()).survey().choices[0].starts_with("found no column that fits topic"));
    let constant = |column| {
        Shop::new()
            .with(column, Type::TEXT, None, |_| "orders".into())
            .published()
    };
    constant("topic").assert_finds(&[r#"topic = "{topic}""#]);
    constant("aggregate_type").assert_finds(&[r#"topic = "orders""#]);
}

#[test]
fn null_headers_and_timestamps_are_found() {
    let reason = |n| (if n % 3 == 0 { "" } else { ["a", "b"][n % 2] }).to_owned();
    Shop::new()
        .with("reason", Type::TEXT, None, reason)
        .with("created_at", Type::TIMESTAMPTZ, None, time)
        .with("updated_at", Type::TIMESTAMPTZ, None, time)
        .publish(|n, record| {
            record.timestamp_ms = Some(EPOCH_MS + 1000 * n as i64);
            let header = (n % 3 > 0).then(|| ("why".into(), Some(reason(n).into())));
            record.headers.extend(header);
        })
        .assert_finds(&[
            r#"null_headers = "omit""#,
            r#"timestamp_column = "created_at""#,
        ]);
}

#[test]
fn a_column_that_the_poller_updates_is_not_suggested() {
    let worker = |n| {
        if n < SENT {
            format!("w{}", n % 2)
        } else {
            String::new()
        }
    };
    let shop = Shop::new().stamped().with("host", Type::TEXT, None, worker);
    let survey = shop
        .publish(|n, record| record.headers.push(("by".into(), Some(worker(n).into()))))
        .survey();
    assert!(survey.comparison.is_noticeable() && !survey.outbox.concat().contains("host"));
}

#[test]
fn two_columns_that_fit_are_a_choice_that_no_command_accepts() {
    let survey = Shop::new()
        .with("twin", Type::TEXT, None, |n| format!("c{}", n % 7))
        .published()
        .survey();
    assert_eq!(
        survey.choices,
        [r#"the sample cannot decide key; it might be key = "customer" or key = "twin""#]
    );
    assert!(survey.outbox.contains(&r#"key = "CHOOSE ONE""#.to_owned()));
}

#[test]
fn a_flag_takes_precedence_over_a_timestamp() {
    let status = |shop: Shop| {
        shop.with("status", Type::TEXT, None, marked("NEW", "SENT"))
            .published()
            .kinds()
    };
    let by_status = flag("status", Some("NEW"), "SENT");
    assert_eq!(status(Shop::new()), [PollerKind::Flag(by_status.clone())]);
    let with_both = FlagMark {
        timestamp: "sent_at".into(),
        has_timestamp: true,
        ..by_status.clone()
    };
    assert_eq!(status(Shop::new().stamped()), [PollerKind::Flag(with_both)]);
    // The poller also writes this one at a failed attempt.
    let attempted = Shop::new().with("processed_at", Type::TIMESTAMPTZ, None, time);
    assert_eq!(status(attempted), [PollerKind::Flag(by_status)]);
    let unused = Shop::new()
        .stamped()
        .with("status", Type::TEXT, Some("'NEW'::text"), |_| "NEW".into());
    let column = "sent_at".into();
    assert_eq!(
        unused.published().kinds(),
        [PollerKind::Timestamp { column }]
    );
}

#[test]
fn an_idle_table_has_its_pending_value_in_the_catalog_or_nowhere() {
    let idle = |name, kind, default, value: &'static str| {
        let mut shop = Shop::new()
            .with(name, kind, default, |_| value.into())
            .published();
        shop.rows.truncate(SENT);
        shop
    };
    for (shop, expected) in [
        (
            idle("state", Type::BPCHAR, Some("'P'::bpchar"), "S "),
            flag("state", Some("P"), "S"),
        ),
        (
            idle("published", Type::BOOL, None, "t"),
            flag("published", Some("false"), "true"),
        ),
        (
            idle("status", Type::INT2, Some("0"), "2"),
            flag("status", Some("0"), "2"),
        ),
        (
            idle("status", Type::TEXT, None, "DONE"),
            flag("status", None, "DONE"),
        ),
    ] {
        assert_eq!(shop.kinds(), [PollerKind::Flag(expected)]);
    }
    let mut failed = idle("status", Type::TEXT, None, "DONE");
    failed.records.remove(0);
    failed.rows[0].values[3] = Some("FAILED".into());
    let others = vec!["FAILED".to_owned()];
    let unknown = FlagMark {
        others,
        ..flag("status", None, "DONE")
    };
    assert_eq!(failed.kinds(), [PollerKind::Flag(unknown)]);
}

#[test]
fn a_column_of_the_application_is_no_certain_mark() {
    let created = Shop::new().with("created_at", Type::TIMESTAMPTZ, None, time);
    assert_eq!(
        created
            .with("type", Type::TEXT, None, event_type)
            .published()
            .kinds(),
        [remembers_id()]
    );
    let business = Shop::new().with("status", Type::TEXT, None, |n| {
        ["NEW", "PAID"][n % 2].into()
    });
    assert!(business.published().kinds().contains(&remembers_id()));
    let column = "versendet".to_owned();
    let unknown = Shop::new().with(&column, Type::TIMESTAMPTZ, None, time);
    assert_eq!(
        unknown.published().kinds(),
        [PollerKind::Timestamp { column }, remembers_id()]
    );
}

#[test]
fn existing_rows_are_published_only_if_none_can_have_a_record() {
    let left = |mut shop: Shop, from| {
        shop.rows.drain(..from);
        shop.kinds()
    };
    assert_eq!(left(Shop::new().published(), ROWS), [deletes(true)]);
    assert_eq!(left(Shop::new().published(), SENT), [deletes(true)]);
    assert_eq!(
        left(Shop::new().published(), SENT - 1),
        [remembers_id(), deletes(false)]
    );
    let encrypted = Shop::new()
        .publish(|_, record| (record.value, record.headers) = (Some("x".into()), Vec::new()));
    assert_eq!(left(encrypted, 30), [remembers_id(), deletes(false)]);
    let mut watched = Shop::new().published();
    watched.rows[..SENT]
        .iter_mut()
        .for_each(|row| row.is_deleted = true);
    assert_eq!(watched.kinds(), [deletes(true)]);
}

#[test]
fn delivered_rows_without_a_record_are_counted_and_explained() {
    let shop = Shop::new()
        .stamped()
        .with("type", Type::TEXT, None, event_type);
    let survey = shop.published().without_records(|n| n % 5 == 4).survey();
    let report = survey.report.lines.join("\n");
    assert!(survey.comparison.is_noticeable());
    assert!(
        report.contains("! 10 delivered rows have no record"),
        "{report}"
    );
    assert!(
        report.contains(r#"column "type" sets such rows apart: InvoiceSent"#),
        "{report}"
    );
    // Without marks, a later record shows that the poller has passed a row.
    assert_eq!(
        Shop::new()
            .published()
            .without_records(|n| n == 30)
            .unrecorded(),
        1
    );
    assert_eq!(Shop::new().published().unrecorded(), 0);
}

#[test]
fn an_absence_that_has_another_explanation_is_not_counted() {
    let shop = |extent| Shop {
        extent,
        ..Shop::new().stamped().published()
    };
    let in_partition =
        |n: usize| Partitioner::Murmur2.partition(format!("c{}", n % 7).as_bytes(), 3) == 0;
    // Retention, or the edge of the sample: for all partitions, for one, and with a row that was overtaken.
    assert_eq!(
        shop(Extent::Newest)
            .without_records(|n| n < 20)
            .unrecorded(),
        0
    );
    assert_eq!(
        shop(Extent::Newest)
            .without_records(|n| n < 30 && in_partition(n))
            .unrecorded(),
        0
    );
    assert_eq!(
        shop(Extent::Newest)
            .without_records(in_partition)
            .unrecorded(),
        0
    );
    assert_eq!(
        shop(Extent::Newest)
            .without_records(|n| n < 20 || n == 27)
            .unrecorded(),
        0
    );
    assert_eq!(
        shop(Extent::Newest)
            .without_records(|n| n < 20 || n == 48)
            .unrecorded(),
        1
    );
    // Compaction, and a topic that is younger than the table.
    assert_eq!(
        shop(Extent::Sparse)
            .without_records(|n| n == 48)
            .unrecorded(),
        0
    );
    assert_eq!(
        shop(Extent::All).without_records(|n| n < 20).unrecorded(),
        0
    );
    // A row that was delivered meanwhile, and an old one that was updated.
    let mut meanwhile = shop(Extent::All).without_records(|n| n == 49);
    meanwhile.rows[49].is_new = true;
    assert_eq!(meanwhile.unrecorded(), 0);
    let mut updated = shop(Extent::Newest).without_records(|n| n < 20);
    updated.rows[3].age = 0;
    assert_eq!(updated.unrecorded(), 0);
    // A record that has neither its row's id nor its payload.
    let unpaired = Shop::new().stamped().publish(|n, record| {
        if n == 40 {
            (record.value, record.headers) = (Some("x".into()), Vec::new());
        }
    });
    assert_eq!(unpaired.unrecorded(), 0);
}

#[test]
fn a_kind_of_event_whose_records_cannot_be_paired_is_named() {
    let shop = Shop::new()
        .stamped()
        .with("type", Type::TEXT, None, event_type);
    let wrapped = shop.publish(|n, record| {
        record.headers.clear();
        if n % 5 == 4 {
            record.value = Some(format!(r#"{{"data": {}}}"#, payload(n)).into());
        }
    });
    let survey = wrapped.survey();
    let report = survey.report.lines.join("\n");
    assert!(survey.comparison.unrecorded.is_empty());
    assert!(
        report.contains("10 delivered rows were not compared")
            && report.contains("apart: InvoiceSent"),
        "{report}"
    );
}

#[test]
fn a_mark_that_cutover_cannot_use_is_no_certain_answer() {
    let zero = "0001-01-01 00:00:00";
    let default = format!("'{zero}'::timestamp");
    for (column, kind, default, mark) in [
        (
            "sent_at",
            Type::TIMESTAMP,
            Some(&*default),
            marked(zero, "2026-01-01 00:00:00"),
        ),
        ("kafka_offset", Type::INT8, None, marked("", "7")),
    ] {
        let kinds = Shop::new()
            .with(column, kind, default, mark)
            .published()
            .kinds();
        let column = column.to_owned();
        assert_eq!(kinds, [PollerKind::OtherMark { column }, remembers_id()]);
    }
    let nullable = Shop::new().with("published", Type::BOOL, None, marked("", "t"));
    assert!(!nullable.published().kinds()[0].is_complete());
}

#[test]
fn a_later_status_is_not_taken_for_a_failure() {
    let status = |n: usize| ["ARCHIVED", "SENT", "SENT", "SENT", "SENT", "NEW"][n / 10].to_owned();
    let shop = Shop::new().with("status", Type::TEXT, None, status);
    let expected = FlagMark {
        also_delivered: vec!["ARCHIVED".to_owned()],
        ..flag("status", Some("NEW"), "SENT")
    };
    assert_eq!(shop.published().kinds(), [PollerKind::Flag(expected)]);
}

#[test]
fn a_column_that_has_none_of_many_keys_is_not_offered() {
    let shop = Shop::new().publish(|n, record| {
        (record.key, record.value) = (Some(format!("o{n}").into()), Some("{}".into()));
        record.headers.clear();
    });
    assert!(shop.survey().choices[0].starts_with("found no column that fits key"));
}
