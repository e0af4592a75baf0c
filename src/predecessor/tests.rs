//! Tests the comparison on the shapes of records that pollers write.

use postgres_types::Type;

use super::DifferenceKind::{self, *};
use super::comparison::other_rows;
use super::report::{ReportOptions, report};
use super::sampling::sample::{ComparedRecord, Sample, SampledRow};
use super::settings::suggestion::suggest;
use super::{Comparison, Predecessor, PublishedTable};
use crate::config::accept::Acceptable;
use crate::config::{self, Config, Overrides};
use crate::core::{convert::Column, outbox_event::ColumnName, record::Partitioner};

const COLUMNS: [&str; 9] = [
    "event_id",
    "order_id",
    "revision",
    "event_type",
    "payload",
    "customer",
    "meta",
    "spare",
    "published_at",
];
const ROWS: usize = 24;
const PARTITIONS: i32 = 6;
const DRY_RUN: ReportOptions = ReportOptions {
    is_dry_run: true,
    is_too_late: false,
};

/// A configuration, the rows of its table, and the records in its topics.
struct Takeover {
    kafka: toml::Table,
    outbox: toml::Table,
    rows: Vec<TestRow>,
    records: Vec<ComparedRecord>,
}

/// The values of [`COLUMNS`]. An empty one is NULL.
struct TestRow([String; 9]);

impl TestRow {
    fn get(&self, column: &str) -> &str {
        &self.0[position(column)]
    }

    /// Returns a record with this row's payload. The key and each header come from the named column.
    fn record(&self, key: &str, headers: &[(&str, &str)]) -> ComparedRecord {
        let header =
            |(name, column): &(&str, &str)| (name.to_string(), Some(self.get(column).into()));
        ComparedRecord {
            topic: "orders".into(),
            key: Some(self.get(key).into()),
            value: Some(self.get("payload").into()),
            headers: headers.iter().map(header).collect(),
            ..ComparedRecord::default()
        }
    }
}

fn position(column: &str) -> usize {
    COLUMNS.iter().position(|name| *name == column).unwrap()
}

fn with_value(record: ComparedRecord, value: &str) -> ComparedRecord {
    ComparedRecord {
        value: Some(value.into()),
        ..record
    }
}

impl Takeover {
    fn new(outbox: &str) -> Self {
        let row = |n| {
            TestRow([
                format!("abcdef00-0000-4000-8000-{n:012}"),
                format!("{}", n % 8),
                format!("{}", n / 8 + 1),
                format!("Type{}", n % 2),
                format!(r#"{{"a": true, "total": 10{n}}}"#),
                format!("c{}", n % 5),
                format!(r#"{{"tenant": "t{}"}}"#, n % 3),
                String::new(),
                format!("2026-01-01 00:00:{n}"),
            ])
        };
        Takeover {
            kafka: "brokers = 'localhost'".parse().unwrap(),
            outbox: format!("table = 'outbox'\ntopic = 'orders'\n{outbox}")
                .parse()
                .unwrap(),
            rows: (0..ROWS).map(row).collect(),
            records: Vec::new(),
        }
    }

    fn set(mut self, column: &str, value: impl Fn(usize) -> String) -> Self {
        for (n, row) in self.rows.iter_mut().enumerate() {
            row.0[position(column)] = value(n);
        }
        self
    }

    fn with_serial_ids(self) -> Self {
        self.set("event_id", |n| n.to_string())
    }

    fn publish(self, record: impl Fn(&TestRow) -> ComparedRecord) -> Self {
        self.publish_with(Partitioner::Murmur2, record)
    }

    fn publish_with(
        mut self,
        by: Partitioner,
        record: impl Fn(&TestRow) -> ComparedRecord,
    ) -> Self {
        for mut record in self.rows.iter().map(record) {
            record.partition = by.partition(record.key.as_deref().unwrap_or_default(), PARTITIONS);
            self.records.push(record);
        }
        self
    }

    fn config(&self) -> Config {
        let [kafka, outbox] =
            [&self.kafka, &self.outbox].map(|keys| toml::Value::from(keys.clone()));
        let file =
            format!("postgres.url = 'host=localhost user=u'\nkafka = {kafka}\noutbox = [{outbox}]");
        config::parse(
            Some(&file),
            String::new(),
            std::iter::empty(),
            &Overrides::default(),
        )
        .unwrap()
    }

    fn compare_with(&self, predecessor: Predecessor) -> Comparison {
        let mut table = PublishedTable::new(&self.config().tables[0], "true");
        let column = |name: &str| Column {
            name: name.into(),
            type_oid: match name == "spare" && self.rows.iter().any(|row| row.get(name).len() == 13)
            {
                true => Type::INT8.oid(), // milliseconds since 1970
                false => Type::TEXT.oid(),
            },
            ..Column::default()
        };
        table.columns = COLUMNS.map(column).into();
        let row = |row: &TestRow| SampledRow {
            table: 0,
            values: row
                .0
                .clone()
                .map(|text| (!text.is_empty()).then(|| text.into()))
                .into(),
            is_delivered: Some(true),
            ..SampledRow::default()
        };
        let sample = Sample {
            partitions: self
                .records
                .iter()
                .map(|record| (record.topic.clone(), PARTITIONS))
                .collect(),
            records: self.records.clone(),
            tables: vec![table],
            rows: self.rows.iter().map(row).collect(),
            ..Sample::default()
        };
        Comparison::new(sample, predecessor)
    }

    fn compare(&self) -> Comparison {
        self.compare_with(Predecessor::Poller)
    }

    /// Returns the number of compared records, and the differences that are not minor.
    fn result(&self) -> (usize, Vec<DifferenceKind>) {
        let comparison = self.compare();
        let kinds = comparison
            .differences
            .keys()
            .filter(|kind| !kind.is_minor());
        (comparison.compared(), kinds.cloned().collect())
    }

    fn report(&self, options: ReportOptions) -> String {
        report(&self.compare(), &self.config(), options)
            .lines
            .join("\n")
    }

    /// Applies the suggested TOML, and returns the keys that it sets.
    fn paste(&mut self) -> Vec<String> {
        let lines = suggest(&self.compare(), &self.config(), true).toml();
        let mut settings: toml::Table = lines.join("\n").parse().unwrap();
        let keys = settings.keys().cloned().collect();
        self.kafka.extend(settings.remove_entry("partitioner"));
        self.outbox.extend(settings);
        keys
    }

    #[track_caller]
    fn assert_says(&self, expected: &str) {
        let report = self.report(DRY_RUN);
        assert!(report.contains(expected), "{report}");
    }
}

#[test]
fn the_suggested_settings_leave_only_minor_differences() {
    let mut takeover = Takeover::new("").publish_with(Partitioner::Crc32, |row| {
        let record = row.record(
            "customer",
            &[("type", "event_type"), ("message-id", "event_id")],
        );
        with_value(record, &row.get("payload").replace(' ', ""))
    });
    let [id, kind] = ["message-id", "type"].map(|name| RemovedHeader(name.into()));
    assert_eq!(takeover.result(), (ROWS, vec![Key, Partition, id, kind]));
    takeover.assert_says("! the key differs (24 records)\n      before: c0\n      after:  0\n");
    assert_eq!(
        takeover.paste(),
        ["headers", "id_header", "key", "order", "partitioner"]
    );
    assert_eq!(takeover.result(), (ROWS, vec![]));
    assert!(!takeover.report(DRY_RUN).contains("eventType"));
    takeover.assert_says("minor: the value differs only in JSON spacing");
    assert!(!report(&takeover.compare(), &takeover.config(), DRY_RUN).keys_move);
    assert!(takeover.paste().is_empty());
}

#[test]
fn an_id_is_found_in_a_header_the_key_or_a_member() {
    let alike = || Takeover::new("").set("payload", |_| "{}".into());
    let in_header = |row: &TestRow| row.record("order_id", &[("n", "event_id")]);
    let in_key = |row: &TestRow| row.record("event_id", &[]);
    let in_member = |row: &TestRow| {
        let envelope = format!(
            r#"{{"id": "{}", "data": {{}}}}"#,
            row.get("event_id").to_uppercase()
        );
        with_value(row.record("order_id", &[]), &envelope)
    };
    let removed = vec![RemovedHeader("n".into())];
    assert_eq!(
        alike().with_serial_ids().publish(in_header).result(),
        (ROWS, removed)
    );
    assert_eq!(
        alike().publish(in_key).result(),
        (ROWS, vec![Key, Partition])
    );
    assert_eq!(alike().publish(in_member).result(), (ROWS, vec![Value]));
    alike()
        .publish(in_member)
        .assert_says("certain to reproduce: the value");
}

#[test]
fn without_an_id_only_a_unique_payload_pairs_a_record() {
    // Each key and each revision is also the id of a row.
    let record = |row: &TestRow| {
        row.record(
            "order_id",
            &[("revision", "revision"), ("order", "order_id")],
        )
    };
    let serial = || Takeover::new("").with_serial_ids();
    assert_eq!(
        serial().publish(record).result(),
        (ROWS, vec![RemovedHeader("order".into())])
    );
    let alike = serial().set("payload", |_| "{}".into()).publish(record);
    assert_eq!(alike.result(), (0, vec![]));
    alike.assert_says("compared no records: could not pair the newest 24 records");
}

#[test]
fn other_producers_give_no_difference() {
    for (own, foreign) in [
        (&[("id", "event_id")][..], "id"),
        (&[("id", "event_id")], "cause"),
        (&[], "cause"),
    ] {
        for takeover in [Takeover::new(""), Takeover::new("").with_serial_ids()] {
            let mut takeover = takeover
                .publish(|row| row.record("order_id", own))
                .publish(|row| with_value(row.record("order_id", &[(foreign, "event_id")]), "[]"));
            assert_eq!(takeover.result(), (ROWS, vec![]), "{own:?}, {foreign}");
            takeover.assert_says("24 could not be paired");
            assert!(takeover.paste().is_empty());
        }
    }
}

#[test]
fn another_producers_partitioner_is_no_certain_move() {
    let mut takeover = Takeover::new("")
        .publish_with(Partitioner::Crc32, |row| row.record("order_id", &[]))
        .publish(|row| with_value(row.record("customer", &[]), "[]"));
    assert_eq!(takeover.paste(), ["partitioner"]);
    takeover.assert_says("unless those are another producer's");
    assert!(!takeover.report(DRY_RUN).contains("keys will move"));
}

#[test]
fn a_poller_that_deletes_its_rows_shows_its_partitioner_and_header_names() {
    let mut takeover = Takeover::new("").publish_with(Partitioner::Crc32, |row| {
        row.record(
            "order_id",
            &[("message-id", "event_id"), ("revision", "revision")],
        )
    });
    takeover.rows.clear();
    takeover.assert_says("keys will move");
    takeover.assert_says(r#"does not name: "message-id"; "#);
    assert_eq!(takeover.paste(), ["partitioner"]);
}

#[test]
fn a_partitioner_must_fit_every_topic() {
    let mut takeover = Takeover::new("")
        .publish_with(Partitioner::Crc32, |row| row.record("order_id", &[]))
        .publish(|row| ComparedRecord {
            topic: "other".into(),
            ..row.record("order_id", &[])
        });
    assert!(takeover.paste().is_empty());
    assert!(!takeover.report(DRY_RUN).contains("crc32"));
    takeover.assert_says("certain to reproduce: the partition");
}

#[test]
fn other_key_bytes_are_never_minor() {
    let mut takeover = Takeover::new("key = 'meta'").publish(|row| ComparedRecord {
        key: Some(row.get("meta").replace(' ', "").into()),
        ..row.record("meta", &[])
    });
    assert!(takeover.result().1.contains(&Key));
    assert!(report(&takeover.compare(), &takeover.config(), DRY_RUN).keys_move);
    assert!(takeover.paste().is_empty());
}

#[test]
fn what_the_sample_cannot_decide_is_a_comment() {
    let header = |row: &TestRow| row.record("order_id", &[("h", "spare")]);
    let key = |row: &TestRow| row.record("spare", &[]);
    let constant = || Takeover::new("").set("spare", |_| "shop".into());
    let twin = || Takeover::new("").set("spare", |n| format!("c{}", n % 5));
    for (mut takeover, comment) in [
        (
            constant().publish(header),
            r#"column = "spare" } or { name = "h", value = "shop" }"#,
        ),
        (constant().publish(key), "# the key never varies"),
        (
            twin().publish(header),
            r#"# header "h" fits several columns"#,
        ),
        (twin().publish(key), r#"key = "customer" or key = "spare""#),
    ] {
        takeover.assert_says(comment);
        assert!(takeover.paste().is_empty(), "{comment}");
    }
}

#[test]
fn a_constant_is_never_suggested_for_the_id() {
    let mut takeover = Takeover::new("")
        .set("spare", |_| "1".into())
        .publish(|row| row.record("order_id", &[("id", "spare")]));
    takeover.records.truncate(1);
    takeover.assert_says(r#"header "id" differs"#);
    assert!(!takeover.report(DRY_RUN).contains("value = "));
}

#[test]
fn the_pollers_timestamp_is_never_suggested() {
    let takeover =
        Takeover::new("").publish(|row| row.record("order_id", &[("sent", "published_at")]));
    takeover.assert_says(r#"certain to reproduce: header "sent""#);
    assert!(!takeover.report(DRY_RUN).contains("published_at"));
}

#[test]
fn a_key_that_makes_another_row_unpublishable_is_not_suggested() {
    let mut takeover = Takeover::new("").publish(|row| row.record("customer", &[]));
    takeover.records.remove(0);
    takeover.rows[0].0[position("customer")].clear();
    assert!(takeover.paste().is_empty());
}

#[test]
fn suggestions_keep_the_effective_order() {
    for (outbox, column, order) in [
        ("", "customer", Some("revision")),
        ("", "event_id", Some("revision")),
        ("order = 'spare'", "customer", Some("spare")),
        ("headers = []", "customer", None),
    ] {
        let mut takeover =
            Takeover::new(outbox).publish(|row| row.record("order_id", &[("revision", column)]));
        takeover.paste();
        assert_eq!(
            takeover.config().tables[0].order,
            order.map(ColumnName::new)
        );
        assert_eq!(takeover.result().1.is_empty(), order.is_some());
    }
}

#[test]
fn the_name_of_the_id_header_can_go_to_another_column() {
    let mut takeover = Takeover::new("")
        .publish(|row| row.record("order_id", &[("id", "customer"), ("uuid", "event_id")]));
    assert_eq!(takeover.paste(), ["headers", "id_header", "order"]);
    assert_eq!(takeover.result(), (ROWS, vec![]));
}

#[test]
fn a_column_of_headers_is_spread() {
    let mut takeover = Takeover::new("")
        .set("spare", |n| format!("t{}", n % 3))
        .publish(|row| row.record("order_id", &[("tenant", "spare")]))
        .set("spare", |_| String::new());
    takeover.assert_says(r#"{ column = "meta", spread = true }]"#);
    takeover.paste();
    assert_eq!(takeover.result(), (ROWS, vec![]));
}

#[test]
fn trace_values_are_ignored() {
    let record = |row: &TestRow| {
        row.record(
            "order_id",
            &[("traceparent", "published_at"), ("id", "event_id")],
        )
    };
    let traced = "headers = [{ name = 'traceparent', column = 'customer' }]";
    Takeover::new(traced)
        .publish(record)
        .assert_says("all are equal");
    let untraced = Takeover::new("").publish(record);
    assert_eq!(untraced.result().1, [RemovedHeader("traceparent".into())]);
}

#[test]
fn a_null_header_is_a_difference_only_from_a_pollers_record() {
    let nullable = "headers = [{ name = 'null', column = 'spare' }]";
    let record = |row: &TestRow| row.record("order_id", &[("id", "event_id")]);
    let mut takeover = Takeover::new(nullable).publish(record);
    assert_eq!(takeover.result().1, [NullHeader("null".into())]);
    assert_eq!(takeover.compare_with(Predecessor::Debezium).differing, 0);
    assert_eq!(takeover.paste(), ["null_headers"]);
    takeover.assert_says("all are equal");
    for record in &mut takeover.records {
        record.headers.push(("null".into(), None));
    }
    assert_eq!(takeover.result().1, [RemovedHeader("null".into())]);
    takeover.paste();
    takeover.assert_says("all are equal");
}

#[test]
fn a_timestamp_is_reported_only_if_it_comes_from_a_column() {
    let stamped = |outbox, offset: i64| {
        let takeover = Takeover::new(outbox).set("spare", |n| format!("17672256{n:02}000"));
        takeover.publish(|row| ComparedRecord {
            timestamp_ms: row.get("spare").parse().ok().map(|ms: i64| ms + offset),
            ..row.record("order_id", &[("id", "event_id")])
        })
    };
    assert_eq!(stamped("headers = []", 7).result().1, []);
    assert_eq!(
        stamped("timestamp_column = 'spare'", 7).result().1,
        [Timestamp]
    );
    let mut takeover = stamped("headers = []", 0);
    assert_eq!(takeover.result().1, [Timestamp]);
    assert_eq!(takeover.paste(), ["timestamp_column"]);
    takeover.assert_says("all are equal");
}

#[test]
fn the_report_names_members_springs_header_and_what_it_cannot_see() {
    let takeover = Takeover::new("").publish(|row| {
        let value = row.get("payload").replace("true", "false");
        with_value(row.record("order_id", &[("uuid", "event_id")]), &value)
    });
    for expected in [
        "members changed: a\n        a: false becomes true\n",
        "Spring reserves",
        "a record at the commit",
    ] {
        takeover.assert_says(expected);
    }
}

#[test]
fn a_real_run_shows_no_data_and_an_existing_slot_gets_no_settings() {
    let takeover = Takeover::new("")
        .set("spare", |_| "secret".into())
        .publish_with(Partitioner::Crc32, |row| {
            with_value(
                row.record("order_id", &[("h", "spare"), ("n", "event_id")]),
                "secret",
            )
        });
    takeover.assert_says("secret");
    let real = takeover.report(ReportOptions {
        is_dry_run: false,
        ..DRY_RUN
    });
    assert!(
        real.contains("id_header = ") && !real.contains("secret"),
        "{real}"
    );
    let late = takeover.report(ReportOptions {
        is_too_late: true,
        ..DRY_RUN
    });
    assert!(
        late.contains("disappears") && !late.contains(" = "),
        "{late}"
    );
}

#[test]
fn data_stays_text_in_the_terminal_and_in_the_toml() {
    let hostile = "\"\nkey = 'x'\x1b[2J\u{202e}`a`\\\x7f";
    let mut takeover = Takeover::new("")
        .set("spare", |_| hostile.into())
        .publish(|row| row.record("order_id", &[(hostile, "customer"), ("h", "spare")]));
    for line in report(&takeover.compare(), &takeover.config(), DRY_RUN).lines {
        assert_eq!(crate::core::quote::text(&line), line);
    }
    assert_eq!(takeover.paste(), ["headers", "order"]);
    assert_eq!(takeover.result().1, [RemovedHeader("h".into())]);
}

#[test]
fn a_row_that_the_worker_cannot_publish_differs_from_debeziums_record() {
    let mut takeover = Takeover::new("headers = []")
        .with_serial_ids()
        .publish(|row| row.record("order_id", &[("id", "event_id")]));
    takeover.rows[3].0[position("order_id")].clear();
    let comparison = takeover.compare_with(Predecessor::Debezium);
    assert_eq!((comparison.compared(), comparison.differing), (ROWS, 1));
    assert_eq!(
        comparison.differences[&Unpublishable].event,
        "event 3 in orders"
    );
}

#[test]
fn debeziums_id_header_pairs_records_that_have_nothing_else_in_common() {
    let takeover = Takeover::new("")
        .with_serial_ids()
        .publish(|row| with_value(row.record("customer", &[("id", "event_id")]), "avro"));
    assert_eq!(takeover.compare_with(Predecessor::Debezium).differing, ROWS);
    assert_eq!(takeover.compare().compared(), 0);
}

fn names(takeover: &Takeover) -> Vec<Acceptable> {
    let found = report(&takeover.compare(), &takeover.config(), DRY_RUN).differences;
    found.iter().map(|it| it.name).collect()
}

fn as_the_worker(row: &TestRow) -> ComparedRecord {
    row.record("order_id", &[("id", "event_id")])
}

#[test]
fn records_with_one_id_and_different_values_show_that_a_row_is_sent_again() {
    let mut takeover = Takeover::new("headers = []").publish(as_the_worker);
    takeover.records.push(takeover.records[3].clone());
    assert_eq!(names(&takeover), []);
    takeover.records[3].value = Some("{}".into());
    assert!(names(&takeover).contains(&Acceptable::ResentRows));
}

#[test]
fn a_value_that_only_old_rows_have_might_mark_a_job() {
    let mut takeover = Takeover::new("headers = []")
        .set("spare", |_| "event".into())
        .publish(as_the_worker);
    assert_eq!(names(&takeover), []);
    takeover.assert_says("omit column \"spare\"");

    let mut job = TestRow(takeover.rows[0].0.clone());
    job.0[position("event_id")] = "abcdef00-0000-4000-8000-999999999999".into();
    job.0[position("payload")] = "{}".into();
    job.0[position("spare")] = "job".into();
    takeover.rows.push(job);
    let found = other_rows::find(&takeover.compare());
    let finding = found.iter().find_map(|it| it.finding(true)).unwrap();
    assert!(finding.message().contains("job"), "{finding}");
}
