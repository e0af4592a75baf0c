//! How `adopt` handles connector files, and settings that change what is published.

use crate::support::servers;
use crate::support::worker::{self, CommandOutput};

pub const PROPERTIES: &str = "name=shop
connector.class=io.debezium.connector.postgresql.PostgresConnector
plugin.name=pgoutput
database.hostname=127.0.0.1
database.port=1
topic.prefix=shop
table.include.list=public.outbox
key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
transforms=o
transforms.o.type=io.debezium.transforms.outbox.\\
  EventRouter
";

/// Runs `adopt` on a connector's file, with the Connect worker's file if there is one.
fn adopt(connector: impl AsRef<[u8]>, connect_worker: Option<&str>) -> CommandOutput {
    let folder = servers::folder("connector");
    let files = [folder.join("connector"), folder.join("worker")];
    std::fs::write(&files[0], connector).unwrap();
    let mut arguments = vec![
        "--brokers",
        "127.0.0.1:1",
        "adopt",
        files[0].to_str().unwrap(),
    ];
    if let Some(text) = connect_worker {
        std::fs::write(
            &files[1],
            format!("key.converter=a.StringConverter\r{text}\r"),
        )
        .unwrap();
        arguments.extend(["--worker", files[1].to_str().unwrap()]);
    }
    worker::run_in(&[], &arguments)
}

/// Returns the output for the connector with more settings, and the settings that it marks as differences.
fn with(more: &str, connect_worker: Option<&str>) -> (String, Vec<String>) {
    let output = adopt(format!("{PROPERTIES}{more}\n"), connect_worker);
    assert_eq!(output.code, Some(0), "{more}: {output:#?}");
    let marked = output
        .stdout
        .lines()
        .filter_map(|line| Some(line.strip_prefix("! ")?.split_once(':')?.0.to_owned()));
    let marked = marked.collect();
    (output.stdout, marked)
}

#[apply(test)]
fn a_topic_replacement_is_trimmed_as_by_debezium_and_marked_if_it_is_invalid() {
    let name = "transforms.o.route.topic.replacement";
    let router = "transforms=o,r\ntransforms.r.type=org.apache.kafka.connect.transforms.RegexRouter\n\
                  transforms.r.regex=outbox.(.*) \ntransforms.r.replacement=$1 ";
    for (more, written) in [
        (
            &*format!("{name}=events.${{routedByValue}} "),
            "topic = \"events.{aggregatetype}\"\n",
        ),
        (&format!("{name}=orders\t"), "topic = \"orders\"\n"),
        (
            router,
            "topic_regex = \"outbox.(.*)\"\ntopic_replacement = \"$1\"\n",
        ),
        ("slot.name=shop ", "slot = \"shop\"\n"),
    ] {
        let (output, marked) = with(more, None);
        assert!(output.contains(written) && marked.is_empty(), "{output}");
    }
    assert_eq!(
        with(&format!("{name}=events.${{routedByValue}}\u{a0}"), None).1,
        [name]
    );
    assert_eq!(with(&format!("{name}=\"orders\""), None).1, [name]);
}

#[apply(test)]
fn properties_are_read_in_latin_1_and_with_any_line_ends() {
    let text = format!("# für den Shop\n{PROPERTIES}database.dbname=bücher\n");
    let expected = adopt(&text, None).stdout;
    assert!(expected.contains("dbname=bücher"), "{expected}");
    for line_end in ["\n", "\r", "\r\n"] {
        let text = text.replace('\n', line_end);
        let latin1: Vec<u8> = text.chars().map(|c| u8::try_from(c).unwrap()).collect();
        for bytes in [latin1, text.into_bytes()] {
            let output = adopt(bytes, None);
            assert_eq!(output.stdout, expected, "{line_end:?}: {}", output.stderr);
        }
    }
}

#[apply(test)]
fn a_file_that_only_registers_a_connector_is_named() {
    let class = "io.debezium.connector.postgresql.PostgresConnector";
    for (text, expected) in [
        (
            format!("CREATE SOURCE CONNECTOR shop WITH (\n  'connector.class' = '{class}'\n);"),
            "a ksqlDB statement",
        ),
        (
            format!("-- ours\ncreate source\nconnector shop with (\"connector.class\"='{class}');"),
            "a ksqlDB statement",
        ),
        (
            format!("#!/bin/sh\ncurl -X PUT $URL -d '{{\n\"connector.class\": \"{class}\"\n}}'"),
            "a curl command",
        ),
        (
            "docker exec connect curl -d @connector.json $URL".to_owned(),
            "a curl command",
        ),
        (
            format!(
                "resource \"kafka_connector\" \"shop\" {{\n\"connector.class\" = \"{class}\"\n}}"
            ),
            "Terraform",
        ),
    ] {
        let output = adopt(&text, None);
        assert_eq!(output.code, Some(2), "{text}");
        assert!(
            output.line().contains(expected) && output.line().contains("GET /connectors/"),
            "{}",
            output.line()
        );
    }
    assert!(
        with("# curl -d @this $URL\nsnapshot.note=curl it", None)
            .0
            .contains("[[outbox]]")
    );
}

#[apply(test)]
fn exactly_once_delivery_is_kept() {
    let enabled = Some("exactly.once.source.support=enabled");
    for (more, connect_worker, is_kept, differences) in [
        ("exactly.once.support=required", None, true, 1),
        ("", enabled, true, 1),
        ("exactly.once.support=requested", enabled, true, 1),
        ("exactly.once.support=requested", None, false, 1),
        ("exactly.once.support=requested", Some(""), false, 0),
    ] {
        let (output, marked) = with(more, connect_worker);
        assert_eq!(
            (
                output.contains("\ndelivery = \"exactly_once\"\n"),
                marked.len()
            ),
            (is_kept, differences),
            "{output}"
        );
    }
}

#[apply(test)]
fn a_setting_is_a_difference_if_its_value_changes_what_is_published() {
    for (name, differs, harmless) in [
        ("message.prefix.include.list", "outbox", ""),
        ("message.prefix.exclude.list", "audit", ".*"),
        ("skipped.operations", "u, c", "u,d,t"),
        ("slot.stream.params", "origin=none", "origin=any"),
        ("snapshot.mode", "always", "initial"),
        ("snapshot.mode", "INITIAL_ONLY", "when_needed"),
        ("lsn.flush.mode", "manual", "connector"),
        ("flush.lsn.source", "false", "true"),
    ] {
        assert_eq!(with(&format!("{name}={differs}"), None).1, [name]);
        assert_eq!(
            with(&format!("{name}={harmless}"), None).1,
            [""; 0],
            "{name}"
        );
    }
    assert_eq!(
        with("schema.exclude.list=public", None).1,
        ["table.include.list"]
    );
}

#[apply(test)]
fn adopt_suggests_new_topics_if_the_connector_does_not_create_topics() {
    let (output, _) = with("", None);
    assert!(
        output.contains("auto.create.topics.enable), add [kafka.new_topics]"),
        "{output}"
    );
    assert!(output.contains("\n# [kafka.new_topics]\n"), "{output}");
    let (output, _) = with("topic.creation.default.partitions=3", None);
    assert!(
        output.contains("\n[kafka.new_topics]\n") && !output.contains("auto.create"),
        "{output}"
    );
}
