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
fn properties_are_read_with_a_byte_order_mark_and_any_line_ends() {
    let text = format!("{PROPERTIES}# für den Shop\ndatabase.dbname=bücher\n");
    let expected = adopt(&text, None).stdout;
    assert!(expected.contains("dbname=bücher"), "{expected}");
    for line_end in ["\n", "\r", "\r\n"] {
        let text = text.replace('\n', line_end);
        let marked = format!("\u{feff}{text}");
        let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [text.into_bytes(), marked.into_bytes(), utf16] {
            let output = adopt(bytes, None);
            assert_eq!(output.stdout, expected, "{line_end:?}: {}", output.stderr);
        }
    }
}

#[apply(test)]
fn invalid_text_is_reported_with_its_line_and_without_its_value() {
    for (password, expected) in [
        (&b"S3cr3t\xfc"[..], "invalid UTF-8; save the file as UTF-8"),
        (b"S3cr3t\0", "a text file cannot contain a NUL byte"),
        (br"\uS3cr3t", r"\u is not followed by four hexadecimal"),
    ] {
        let text = [PROPERTIES.as_bytes(), b"database.password=", password];
        let output = adopt(text.concat(), None);
        assert_eq!(output.code, Some(2), "{output:#?}");
        assert!(
            output.line().contains(&format!("line 13: {expected}")),
            "{output:#?}"
        );
        assert!(!format!("{output:?}").contains("S3cr"), "{output:#?}");
    }
}

#[apply(test)]
fn a_file_in_another_format_gets_the_list_of_formats() {
    let class = "io.debezium.connector.postgresql.PostgresConnector";
    for text in [
        format!("CREATE SOURCE CONNECTOR shop WITH (\n  'connector.class' = '{class}'\n);"),
        format!("#!/bin/sh\ncurl -X PUT $URL -d '{{\n\"connector.class\": \"{class}\"\n}}'"),
        format!("resource \"kafka_connector\" \"shop\" {{\n\"connector.class\" = \"{class}\"\n}}"),
    ] {
        let output = adopt(&text, None);
        assert_eq!(output.code, Some(2), "{text}");
        for format in ["GET /connectors/", "Strimzi", "Debezium Server"] {
            assert!(output.line().contains(format), "{output:#?}");
        }
    }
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

const DECODER: &str = "transforms=d,o
transforms.d.type=io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent
transforms.o.table.expand.json.payload=true";

/// Returns the values of a key in the generated configuration.
fn written<'a>(output: &'a str, key: &str) -> Vec<&'a str> {
    let value = |line: &'a str| line.strip_prefix(key)?.strip_prefix(" = ");
    let values = output.lines().filter_map(value);
    values.map(|value| value.trim_matches('"')).collect()
}

#[apply(test)]
fn decoded_logical_messages_become_prefixes() {
    const LIST: &str = "message.prefix.include.list";
    let only_messages = "predicates=m\npredicates.m.type=a.TopicNameMatches\npredicates.m.pattern=shop.message\n\
                         transforms.o.predicate=m";
    let heartbeats = "heartbeat.action.query=UPDATE outbox SET at = now()";
    for (list, more, prefixes, tables, differences) in [
        (
            r"orders, a\\.(b|c)",
            "",
            &["a.b", "a.c", "orders"][..],
            1,
            &[][..],
        ),
        ("a|b", heartbeats, &["a", "b"], 0, &["transforms"]),
        ("orders", only_messages, &["orders"], 0, &["transforms"]),
        ("orders,pay.*", "", &["orders", ""], 1, &[LIST]),
        ("", "", &[""], 1, &[LIST]),
        ("", "message.prefix.exclude.list=.*", &[], 1, &[]),
        ("orders", "transforms=o,d", &[], 1, &[LIST]),
        (
            "orders",
            "transforms.d.fields.null.include=true",
            &["orders"],
            1,
            &["transforms.d"],
        ),
    ] {
        let (output, marked) = with(&format!("{DECODER}\n{LIST}={list}\n{more}"), None);
        assert_eq!(written(&output, "prefix"), prefixes, "{output}");
        assert_eq!(written(&output, "table").len(), tables, "{output}");
        assert_eq!(marked, differences, "{output}");
    }
}

#[apply(test)]
fn an_avro_converter_is_translated_without_its_secrets() {
    let converter = |class: &str, options: &str| {
        let options = options
            .split(' ')
            .map(|one| format!("value.converter.{one}\n"));
        let more = format!("value.converter={class}\n{}", options.collect::<String>());
        let (output, marked) = with(&more, None);
        assert!(!output.contains("S3cr3t"), "{output}");
        assert_eq!(written(&output, "payload_format"), ["avro"], "{output}");
        assert_eq!(marked[0], "value.converter", "{output}");
        let options = marked[1..]
            .iter()
            .map(|name| &name["value.converter.".len()..]);
        let url = written(&output, "url")[1].to_owned();
        (url, options.collect::<Vec<_>>().join(" "))
    };
    for (options, url, differences) in [
        (
            "schema.registry.url=https://me:S3cr3t@a:8081/,https://b basic.auth.user.info=me:S3cr3t \
             bearer.auth.token=S3cr3t schema.registry.ssl.truststore.password=S3cr3t \
             request.header.Authorization=S3cr3t value.subject.name.strategy=a.TopicNameStrategy",
            "https://a:8081,https://b",
            "",
        ),
        ("schema.registry.url=http://me:1,S3cr3t@a", "", ""),
        ("schema.registry.url=http://a?token=S3cr3t", "", ""),
        (
            "value.subject.name.strategy=a.RecordNameStrategy use.schema.id=7 rule.executors=S3cr3t",
            "",
            "value.subject.name.strategy rule.executors use.schema.id",
        ),
    ] {
        let found = converter("io.confluent.connect.avro.AvroConverter", options);
        assert_eq!(found, (url.to_owned(), differences.to_owned()), "{options}");
    }
    for (version, options, differences) in [
        (3, "auth.password=S3cr3t", ""),
        (3, "use-id=globalId", "use-id"),
        (2, "auto-register=true", "headers.enabled id-handler use-id"),
        (
            2,
            "headers.enabled=false as-confluent=true use-id=contentId",
            "",
        ),
    ] {
        let options = format!("url=http://a/apis/registry/v{version} {options}");
        let options = options
            .split(' ')
            .map(|one| format!("apicurio.registry.{one}"));
        let (url, marked) = converter(
            "io.apicurio.registry.utils.converter.AvroConverter",
            &options.collect::<Vec<_>>().join(" "),
        );
        assert_eq!(url, "http://a/apis/ccompat/v7");
        assert_eq!(marked.replace("apicurio.registry.", ""), differences);
    }
    let of_worker = "value.converter=a.AvroConverter\rvalue.converter.schema.registry.url=http://b";
    let text = PROPERTIES.replace("value.converter=", "#")
        + "key.converter=a.AvroConverter\nkey.converter.schema.registry.url=http://a";
    let output = adopt(text, Some(of_worker)).stdout;
    assert_eq!(written(&output, "key_format"), ["avro"], "{output}");
    assert!(
        output.contains("! value.converter.schema.registry.url: keys and values have different"),
        "{output}"
    );
}
