#[cfg(feature = "worker")]
mod completeness;

use super::*;
use proptest::prelude::*;

fn unescaped(text: &str) -> Option<String> {
    if text == "\\N" {
        return None;
    }
    let mut characters = text.chars();
    let mut out = String::new();
    while let Some(character) = characters.next() {
        out.push(match character {
            '\\' => match characters.next().unwrap() {
                't' => '\t',
                'n' => '\n',
                other => other,
            },
            other => other,
        });
    }
    Some(out)
}

/// Writes a value and returns the output as text, or `None` if the output is null.
fn written(
    format: Format,
    column: &Column,
    value: Option<&str>,
) -> Result<Option<String>, ConvertError> {
    let mut out = b"before".to_vec();
    let value = value.map(str::as_bytes);
    let result = write(format, column, value, &mut out);
    assert_eq!(&out[..6], b"before");
    let added = String::from_utf8(out.split_off(6)).unwrap();
    match result {
        Ok(Written::Appended) => Ok(Some(added)),
        other => {
            assert_eq!(added, "");
            other.map(|written| {
                let as_is = || String::from_utf8(value.unwrap().to_vec()).unwrap();
                (written == Written::AsIs).then(as_is)
            })
        }
    }
}

#[test]
fn every_type_is_written_as_debezium_published_it() {
    let golden = include_str!("../../../../tests/golden/connect-columns.txt");
    let mut differ = Vec::new();
    let mut count = 0;
    for line in golden.lines().filter(|line| !line.starts_with('#')) {
        let fields: Vec<&str> = line.split('\t').collect();
        let [
            precision,
            converter,
            oid,
            modifier,
            null,
            default,
            labels,
            value,
            published,
        ] = fields[..]
        else {
            panic!("{line}");
        };
        let precision = match precision {
            "adaptive" => Precision::Adaptive,
            "adaptive_time_microseconds" => Precision::AdaptiveTimeMicroseconds,
            "connect" => Precision::Connect,
            "isostring" => Precision::Isostring,
            "microseconds" => Precision::Microseconds,
            "nanoseconds" => Precision::Nanoseconds,
            _ => panic!("{line}"),
        };
        let format = match converter {
            "connect" => Format::Connect(precision),
            "java" => Format::Java(precision),
            "json" => Format::Json {
                schema: false,
                precision,
            },
            "json-schema" => Format::Json {
                schema: true,
                precision,
            },
            _ => panic!("{line}"),
        };
        let column = Column {
            name: "c".to_owned(),
            type_oid: oid.parse().unwrap(),
            type_modifier: modifier.parse().unwrap(),
            optional: null == "null",
            default: unescaped(default),
            labels: unescaped(labels).map_or(Vec::new(), |labels| {
                labels.split('|').map(str::to_owned).collect()
            }),
            ..Column::default()
        };
        let ours = written(format, &column, unescaped(value).as_deref());
        if ours != Ok(unescaped(published)) {
            differ.push(format!("{line}\n  ours: {ours:?}"));
        }
        count += 1;
    }
    assert!(
        differ.is_empty(),
        "{} of {count} differ:\n{}",
        differ.len(),
        differ.join("\n")
    );
    assert!(count > 500);
}

fn payload_column() -> Column {
    Column {
        name: "payload".to_owned(),
        type_oid: 3802,
        type_modifier: -1,
        optional: true,
        ..Column::default()
    }
}

fn form(name: &str) -> Format {
    let (name, nulls) = name
        .strip_suffix("+nulls")
        .map_or((name, Nulls::Ignore), |name| (name, Nulls::OptionalBytes));
    let precision = Precision::Adaptive;
    let (name, empty_arrays) = match name.strip_suffix("+arrays") {
        Some(name) => (name, EmptyArrays::OptionalString),
        None => (name, EmptyArrays::Ignore),
    };
    match name {
        "json" => Format::Expanded {
            schema: false,
            precision,
            nulls,
            empty_arrays,
        },
        "schema" => Format::Expanded {
            schema: true,
            precision,
            nulls,
            empty_arrays,
        },
        "java" => Format::ExpandedJava {
            precision,
            nulls,
            empty_arrays,
        },
        _ => panic!("{name}"),
    }
}

#[test]
fn payloads_are_expanded_as_debezium_expands_them() {
    let golden = include_str!("../../../../tests/golden/connect-expanded.txt");
    let kind = Column {
        name: "type".to_owned(),
        type_oid: 25,
        type_modifier: -1,
        ..Column::default()
    };
    let mut text = None;
    let mut differ = Vec::new();
    for line in golden.lines().filter(|line| !line.starts_with('#')) {
        if let Some(payload) = line.strip_prefix("= ") {
            text = unescaped(payload);
            continue;
        }
        // The last field is Debezium's value, unless the worker keeps the bytes of earlier releases.
        let (name, values) = line.split_once('\t').unwrap();
        let published = values.rsplit('\t').next().unwrap();
        let text = text.as_deref().unwrap();
        // Only jsonb guarantees unique keys, so use a text column.
        let column = Column {
            type_oid: 25,
            ..payload_column()
        };
        let of_json = published.replace(r#","name":"io.debezium.data.Json","version":1"#, "");
        let published = unescaped(&of_json);
        let ours = if let Some(name) = name.strip_prefix("envelope") {
            let name = if name.contains('-') {
                name.trim_start_matches('-')
            } else {
                &format!("json{name}")
            };
            let mut out = Vec::new();
            let given = (&column, Some(text.as_bytes()));
            let other = ("eventType", &kind, Some(&b"T"[..]));
            write_envelope(
                form(name),
                "p.public.outbox.t.Value",
                given,
                &[other],
                &mut out,
            )
            .map(|_| String::from_utf8(out).unwrap())
        } else {
            written(form(name.trim_start_matches("json-")), &column, Some(text)).map(Option::unwrap)
        };
        if ours.clone().ok() != published {
            differ.push(format!(
                "{text} {name}\n  Debezium: {published:?}\n  ours:     {ours:?}"
            ));
        }
    }
    assert!(
        differ.is_empty(),
        "{} differ:\n{}",
        differ.len(),
        differ.join("\n")
    );
}

#[test]
fn a_payload_that_does_not_fit_its_schema_is_counted_as_unexpanded() {
    let column = payload_column();
    let no_schema = Some(unexpanded::UnexpandedReason::NoSchema);
    for (payload, reason) in [
        (r#"{"a":[{"price":10.0},{"price":10.5}]}"#, None),
        (r#"{"a":[{"price":10},{"price":10.5}]}"#, no_schema),
        (r#"{"a":12345678901234567890}"#, no_schema),
        ("[1]", no_schema),
        ("[]", no_schema),
    ] {
        for name in ["json", "schema", "java"] {
            let (value, mut out) = (Some(payload.as_bytes()), Vec::new());
            let mut bare = Converter::new(form(name), &mut out);
            bare.write(&column, value).unwrap();
            assert_eq!(bare.unexpanded, reason, "{name} {payload}");
            let mut wrapped = Converter::new(form(name), &mut out);
            wrapped
                .write_envelope("n", ("payload", &column, value), &[], &[])
                .unwrap();
            assert_eq!(wrapped.unexpanded, reason, "{name} {payload}");
        }
    }
}

#[test]
fn a_default_with_an_apostrophe_or_a_line_break_keeps_its_released_bytes() {
    for (default, expected) in [("'it''s'::text", "it"), ("'l1\nl2''q'::text", "")] {
        let column = Column {
            type_oid: 25,
            default: Some(default.to_owned()),
            ..payload_column()
        };
        let ours = written(Format::Java(Precision::Adaptive), &column, None);
        assert_eq!(ours, Ok(Some(expected.to_owned())));
    }
}

#[test]
fn text_is_what_postgresql_prints_and_bytea_its_bytes() {
    let mut out = Vec::new();
    let column = |type_oid| Column {
        type_oid,
        optional: true,
        ..Column::default()
    };
    for (value, bytes) in [
        ("\\x00ff", &[0, 255][..]),
        ("\\x", b""),
        ("a\\\\b\\000\\377'", b"a\\b\0\xff'"),
    ] {
        out.clear();
        assert_eq!(
            write(Format::Text, &column(17), Some(value.as_bytes()), &mut out),
            Ok(Written::Appended)
        );
        assert_eq!(out, bytes, "{value}");
    }
    out.clear();
    assert_eq!(
        write(Format::Text, &column(16), Some(b"t"), &mut out),
        Ok(Written::AsIs)
    );
    assert_eq!(
        write(Format::Text, &column(17), None, &mut out),
        Ok(Written::Null)
    );
    assert!(out.is_empty());
}

#[test]
fn a_time_beyond_64_bits_of_nanoseconds_is_null() {
    let column = |default: Option<&str>| Column {
        type_oid: 1114,
        type_modifier: -1,
        default: default.map(str::to_owned),
        ..payload_column()
    };
    let of = |precision, default| {
        written(
            Format::Connect(precision),
            &column(default),
            Some("9999-12-31 23:59:59.5"),
        )
        .unwrap()
    };
    assert_eq!(of(Precision::Nanoseconds, None), None);
    assert_eq!(
        of(Precision::Nanoseconds, Some("now()")).as_deref(),
        Some("0")
    );
    assert_eq!(
        of(Precision::Microseconds, None).as_deref(),
        Some("253402300799500000")
    );
}

#[test]
fn a_numeric_follows_the_decimal_handling_mode() {
    let of = |decimals, scale: i32, form, value| {
        let type_modifier = if scale < 0 {
            -1
        } else {
            (12 << 16) + scale + 4
        };
        let default = Some("7".to_owned());
        written(
            form,
            &Column {
                type_oid: 1700,
                type_modifier,
                decimals,
                default,
                ..payload_column()
            },
            value,
        )
        .unwrap()
    };
    let java = Format::Java(Precision::Adaptive);
    let json = Format::Json {
        schema: false,
        precision: Precision::Adaptive,
    };
    let schema = Format::Json {
        schema: true,
        precision: Precision::Adaptive,
    };
    for (decimals, scale, format, value, expected) in [
        (Decimals::String, -1, java, Some("0.00000012"), "0.00000012"),
        (Decimals::String, -1, java, Some("NaN"), "NAN"),
        (Decimals::String, 2, json, Some("1.50"), "\"1.50\""),
        (Decimals::String, 2, java, None, "7.00"),
        (Decimals::Double, 2, json, Some("1.50"), "1.5"),
        (Decimals::Double, -1, json, None, "7.0"),
        (Decimals::Precise, 2, java, Some("1.50"), "1.50"),
        (
            Decimals::Double,
            2,
            schema,
            Some("1.50"),
            r#"{"schema":{"type":"double","optional":true,"default":7.0},"payload":1.5}"#,
        ),
    ] {
        assert_eq!(
            of(decimals, scale, format, value).as_deref(),
            Some(expected),
            "{decimals:?} {value:?}"
        );
    }
}

#[test]
fn a_multi_line_default_yields_the_text_between_later_quotes() {
    for (default, expected) in [
        ("'a b'::text", Some("a b")),
        ("'a\nb'::text", None),
        ("'a\u{2028}b'::text", None),
        ("'a\nb''c'::text", Some("")),
    ] {
        let column = Column {
            type_oid: 25,
            default: Some(default.to_owned()),
            ..Column::default()
        };
        let format = Format::Java(Precision::Adaptive);
        assert_eq!(
            written(format, &column, None).unwrap().as_deref(),
            expected,
            "{default}"
        );
    }
}

#[test]
fn only_a_string_column_can_be_blank() {
    let of = |type_oid, form, value: &str| {
        is_blank(
            form,
            &Column {
                type_oid,
                ..Column::default()
            },
            Some(value.as_bytes()),
        )
    };
    for format in [Format::Text, Format::Java(Precision::Adaptive)] {
        assert!(
            of(25, format, "") && of(25, format, " \t\u{1}\u{1f}\n") && !of(25, format, "\u{a0}")
        );
        assert!(!of(17, format, "") && !of(114, format, "{}") && !of(23, format, "0"));
    }
    let column = Column {
        default: Some("'{}'::jsonb".to_owned()),
        ..payload_column()
    };
    assert!(is_blank(Format::Text, &column, None));
    assert!(
        !is_blank(Format::Java(Precision::Adaptive), &column, None),
        "Debezium takes the DEFAULT"
    );
}

#[test]
fn a_text_envelope_keeps_json_as_it_was_written() {
    let column = |type_oid| Column {
        type_oid,
        optional: true,
        ..Column::default()
    };
    let json = column(114);
    let text = column(25);
    let number = column(1700);
    let boolean = column(16);
    let mut out = Vec::new();
    let others = [
        ("eventType", &text, Some(&b"A \"b\""[..])),
        ("amount", &number, Some(&b"1.50"[..])),
        ("none", &number, Some(&b"NaN"[..])),
        ("test", &boolean, Some(&b"f"[..])),
        ("gone", &text, None),
    ];
    write_envelope(
        Format::Text,
        "",
        (&json, Some(b"{\"a\":  1.10, \"b\": null}")),
        &others,
        &mut out,
    )
    .unwrap();
    let expected = r#"{"payload":{"a":  1.10, "b": null},"eventType":"A \"b\"","amount":1.50,"none":"NaN","test":false,"gone":null}"#;
    assert_eq!(String::from_utf8(out).unwrap(), expected);
}

#[test]
fn the_record_timestamp_is_read_from_a_column() {
    let of = |type_oid, unit, value: &str| {
        let column = Column {
            name: "at".to_owned(),
            type_oid,
            type_modifier: -1,
            ..Column::default()
        };
        time_ms(&column, unit, value.as_bytes()).map_err(|error| error.to_string())
    };
    let ms = Unit::Milliseconds;
    assert_eq!(
        of(1114, ms, "2025-03-01 08:00:00.120999"),
        Ok(1_740_816_000_120)
    );
    assert_eq!(
        of(1184, ms, "2025-03-01 09:00:00.12+01"),
        Ok(1_740_816_000_120)
    );
    assert_eq!(
        of(1184, ms, "2025-03-01 02:30:00.12-05:30"),
        Ok(1_740_816_000_120)
    );
    assert_eq!(of(20, ms, "1740816000120"), Ok(1_740_816_000_120));
    assert_eq!(
        of(20, Unit::Microseconds, "1740816000120999"),
        Ok(1_740_816_000_120)
    );
    assert_eq!(of(1700, ms, "1740816000120.9"), Ok(1_740_816_000_120));
    for (oid, value) in [
        (1114, "infinity"),
        (1184, "-infinity"),
        (1114, "0044-03-15 12:00:00 BC"),
        (1184, "1969-12-31 23:59:59.999+00"),
        (1114, "Sat Mar 01 08:00:00 2025"),
        (1114, ""),
        (20, "-1"),
        (1700, "NaN"),
        (25, "1740816000120"),
        (1082, "2025-03-01"),
    ] {
        let error = of(oid, ms, value).unwrap_err();
        assert!(error.starts_with("column \"at\" "), "{error}");
    }
}

#[test]
fn integers_are_written_as_kafkas_serializers_write_them() {
    let of = |type_oid, value: &str| {
        let column = Column {
            name: "key".to_owned(),
            type_oid,
            type_modifier: -1,
            ..Column::default()
        };
        let mut out = Vec::new();
        write(Format::Integer, &column, Some(value.as_bytes()), &mut out)
            .map(|_| out)
            .map_err(|e| e.to_string())
    };
    assert_eq!(of(21, "-2"), Ok(vec![0xff, 0xfe]));
    assert_eq!(of(23, "258"), Ok(vec![0, 0, 1, 2]));
    assert_eq!(
        of(20, "-9223372036854775808"),
        Ok(vec![0x80, 0, 0, 0, 0, 0, 0, 0])
    );
    assert_eq!(
        of(25, "1"),
        Err("column \"key\" is not of type smallint, integer or bigint".to_owned())
    );
}

#[test]
fn extreme_dates_are_written_as_java_prints_them() {
    let of = |write: fn(i64, &mut Vec<u8>), milliseconds| {
        let mut out = Vec::new();
        write(milliseconds, &mut out);
        String::from_utf8(out).unwrap()
    };
    for (days, expected) in [
        (-2_147_472_692, "Wed Mar 02 00:00:00 UTC 5877491"), // infinity
        (-2_147_472_691, "Thu Mar 03 00:00:00 UTC 5877491"),
        (-719_162, "Mon Jan 03 00:00:00 UTC 1"), // 0001-01-01 in the Gregorian calendar
        (-719_529, "Fri Jan 02 00:00:00 UTC 1"), // BC
        (-720_000, "Wed Sep 18 00:00:00 UTC 3"),
        (-141_428, "Thu Oct 04 00:00:00 UTC 1582"),
        (-141_427, "Fri Oct 15 00:00:00 UTC 1582"),
    ] {
        assert_eq!(of(time::java_date, days * 86_400_000), expected);
    }
    assert_eq!(
        of(time::connect_date, 9_223_372_036_825_200),
        "294247-01-10T04:00:25.200Z"
    ); // infinity
    assert_eq!(of(time::connect_date, 253_402_300_800_000), "10000-01-01");
    assert_eq!(
        of(time::connect_date, -9_223_372_036_832_400),
        "19:59:27.600Z"
    );
}

#[test]
fn a_renamed_payload_has_its_name_in_the_value_and_in_the_schema() {
    let column = payload_column();
    let envelope = |name| {
        let mut out = Vec::new();
        let payload = ("data", &column, Some(&b"{}"[..]));
        Converter::new(form(name), &mut out)
            .write_envelope("n", payload, &[], &[])
            .unwrap();
        String::from_utf8(out).unwrap()
    };
    assert_eq!(envelope("json"), r#"{"data":{}}"#);
    assert_eq!(envelope("java"), "Struct{data=Struct{}}");
    let end = r#""field":"data"}],"optional":false,"name":"n"},"payload":{"data":{}}}"#;
    assert!(envelope("schema").ends_with(end));
}

#[test]
fn a_list_of_pairs_is_spread_in_order_with_repeated_names() {
    let headers = |json: &str| {
        let mut all = Vec::new();
        let result = spread(json.as_bytes(), |name, value| {
            let value = value.map_or("(null)".into(), String::from_utf8_lossy);
            all.push(format!("{name}={value}"));
        });
        result.map(|()| all.join(" "))
    };
    let list = r#"[{"key": "a", "value": "x"}, {"value": null, "key": "b"}, {"key": "\u0061", "value": [1], "more": 2}]"#;
    assert_eq!(headers(list).unwrap(), "a=x b=(null) a=[1]");
    assert_eq!(headers(" [ ] ").unwrap(), "");
    assert_eq!(
        headers(r#"{"key": "a", "value": 1}"#).unwrap(),
        "key=a value=1"
    );
    for invalid in [
        r#"[{"key": "a"}]"#,
        r#"[{"value": "x"}]"#,
        r#"[{"key": null, "value": "x"}]"#,
        r#"[{"key": 12, "value": "x"}]"#,
        r#"[["key", "value"]]"#,
        "[null]",
        "[] []",
    ] {
        assert!(headers(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn the_values_of_pairs_can_be_in_base64() {
    let mut values = Vec::new();
    let mut each = |_: &str, value: Option<&[u8]>| values.push(value.map(<[u8]>::to_vec));
    let list = br#"[{"key": "a", "value": "AP8="}, {"key": "a", "value": null}]"#;
    spread_base64(list, &mut each).unwrap();
    assert!(spread_base64(br#"[{"key": "a", "value": "?"}]"#, &mut each).is_err());
    assert_eq!(values, [Some(vec![0, 255]), None]);
}

#[test]
fn an_object_is_spread_into_headers() {
    let mut headers = Vec::new();
    let object =
        r#"{"a": "x\"\u00e9", "n": null, "o": {"b": [1, 2]}, "f": 1.10, "t": true, "a": "last"}"#;
    let mut each = |name: &str, value: Option<&[u8]>| {
        headers.push((
            name.to_owned(),
            value.map(|value| String::from_utf8(value.to_vec()).unwrap()),
        ));
    };
    spread(object.as_bytes(), &mut each).unwrap();
    assert!(
        spread(b"[1]", &mut each).is_err()
            && spread(b"", &mut each).is_err()
            && spread(b"{\"a\"}", &mut each).is_err()
    );
    let headers: Vec<_> = headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_deref()))
        .collect();
    let expected = [
        ("a", Some("last")),
        ("n", None),
        ("o", Some("{\"b\": [1, 2]}")),
        ("f", Some("1.10")),
        ("t", Some("true")),
    ];
    assert_eq!(headers, expected);
}

#[test]
fn a_span_context_is_read_as_java_properties() {
    let mut headers = Vec::new();
    let text = "#Tue Feb 04 07:30:00 UTC 2025\ntraceparent=00-8f3c-01\r\n\n! no\n tracestate : a\\=b\\u00e9,\\\n   c\\\r\n d\\\\\nx\\ y\\:=1\nempty\n";
    span_context(text.as_bytes(), |name, value| {
        headers.push((
            name.to_owned(),
            String::from_utf8(value.unwrap().to_vec()).unwrap(),
        ));
    })
    .unwrap();
    let headers: Vec<_> = headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let expected = [
        ("traceparent", "00-8f3c-01"),
        ("tracestate", "a=bé,cd\\"),
        ("x y:", "1"),
        ("empty", ""),
    ];
    assert_eq!(headers, expected);
    assert!(span_context(b"a=\\u12", |_, _| {}).is_err());
}

/// These payloads would take too long or overflow the stack if expansion were superlinear or
/// recursed without a limit.
#[test]
fn large_and_deep_payloads_are_expanded_quickly() {
    let many = |count: usize, each: &dyn Fn(usize) -> String| {
        (0..count).map(each).collect::<Vec<_>>().join(",")
    };
    let names = |count| many(count, &|at| format!("\"name{at}\":{at}"));
    let back = many(30_000, &|at| format!("\"name{}\":1", 30_000 - at));
    let nested = |depth: usize| format!("{}1{}", "{\"a\":".repeat(depth), "}".repeat(depth));
    let arrays = |depth: usize| format!("{{\"a\":{}1{}}}", "[".repeat(depth), "]".repeat(depth));
    let escaped = many(30_000, &|at| {
        format!("\"\\u006eame{at}\":[{{\"x\":{at}}},{{\"x\":1}}]")
    });
    for (payload, expands) in [
        (format!("{{{}}}", names(30_000)), true),
        (format!("{{{},{back}}}", names(30_000)), true),
        (
            format!("{{\"a\":[{{{}}},{{{back}}}]}}", names(30_000)),
            true,
        ),
        (format!("{{{escaped}}}"), true),
        (
            format!(
                "{{\"a\":[{}]}}",
                many(30_000, &|at| format!("{{\"x\":{{\"y\":[{at}]}}}}"))
            ),
            true,
        ),
        (
            format!(
                "{{\"a\":[{}]}}",
                many(30_000, &|at| format!("{{\"x{at}\":1}}"))
            ),
            false,
        ),
        (
            format!(
                "{{\"{}\":{{{}}}}}",
                "p".repeat(40_000),
                many(30_000, &|at| format!("\"x{at}\":{{}}"))
            ),
            true,
        ),
        (
            format!(
                "{{\"a\":[{}]}}",
                many(30_000, &|at| format!("{{\"x\":{{\"y{}\":1}}}}", at % 2))
            ),
            true,
        ),
        (
            format!("{{\"a\":[[{{{}}}],[{{{back}}}]]}}", names(30_000)),
            true,
        ),
        (
            format!("{{\"a\":[{},{{\"a\":{{\"b\":1}}}}]}}", nested(998)),
            true,
        ),
        (nested(1000), true),
        (arrays(999), true),
        (nested(6000), true),
        (arrays(6000), true),
        ("[".repeat(1_000_000), true),
    ] {
        for name in ["json", "java"] {
            let ours = written(
                form(name),
                &Column {
                    type_oid: 114,
                    ..payload_column()
                },
                Some(&payload),
            );
            assert_eq!(
                ours.is_ok(),
                expands || name == "java",
                "{} {ours:.300?}",
                &payload[..40]
            );
        }
        let _ = written(form("schema"), &payload_column(), Some(&payload));
        let _ = spread(payload.as_bytes(), |_, _| {});
    }
}

fn json_value() -> impl Strategy<Value = String> {
    let scalar = prop_oneof![
        Just("null".to_owned()),
        any::<bool>().prop_map(|value| value.to_string()),
        any::<i64>().prop_map(|value| value.to_string()),
        (-1000..1000i32).prop_map(|value| value.to_string()),
        any::<f64>()
            .prop_filter("a number", |value| value.is_finite())
            .prop_map(|value| format!("{value:e}")),
        string(),
    ];
    scalar.prop_recursive(6, 60, 5, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..5)
                .prop_map(|all| format!("[{}]", all.join(", "))),
            proptest::collection::vec((string(), inner), 0..5).prop_map(|all| {
                let members: Vec<_> = all
                    .iter()
                    .map(|(name, value)| format!("{name}: {value}"))
                    .collect();
                format!("{{{}}}", members.join(", "))
            }),
        ]
    })
}

fn string() -> impl Strategy<Value = String> {
    "(a|b|\u{1f600}|é|\\\\n|\\\\\"|\\\\u0041|\\\\ud83d\\\\ude00|\\\\/){0,3}"
        .prop_map(|text| format!("\"{text}\""))
}

/// Parses `json` as the only member of an object, and returns its value.
fn read(json: &str) -> Option<String> {
    let mut values = Vec::new();
    let object = format!("{{\"v\":{json}}}");
    spread(object.as_bytes(), |_, value| {
        values.push(value.map(|value| String::from_utf8(value.to_vec()).unwrap()))
    })
    .unwrap_or_else(|error| panic!("{json}: {error}"));
    assert_eq!(values.len(), 1, "{json}");
    values.remove(0)
}

proptest! {
    #[test]
    fn a_json_string_reads_back_as_the_text(text in any::<String>()) {
        let column = Column { type_oid: 25, ..payload_column() };
        let json = written(Format::Json { schema: false, precision: Precision::Adaptive }, &column, Some(&text));
        prop_assert_eq!(read(&json.unwrap().unwrap()), Some(text));
    }

    #[test]
    fn expanding_any_json_yields_valid_json(payload in json_value()) {
        for name in ["json", "schema", "json+nulls", "schema+nulls"] {
            let json = written(form(name), &Column { type_oid: 114, ..payload_column() }, Some(&payload));
            read(&json.unwrap().unwrap());
        }
    }

    /// The Java representation has enough digits to parse back to the same value.
    #[test]
    fn java_prints_doubles_that_read_back(value in any::<f64>(), short in -100_000..100_000i32) {
        for value in [value, f64::from(short) / 100.0] {
            let column = Column { type_oid: 701, ..payload_column() };
            let text = written(Format::Java(Precision::Adaptive), &column, Some(&value.to_string())).unwrap().unwrap();
            let read: f64 = text.parse().unwrap();
            prop_assert!(read == value || (read.is_nan() && value.is_nan()), "{value} {text}");
        }
    }
}
