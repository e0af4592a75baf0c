//! Tests the mapping from JSON to Avro, its errors and its limits, with schemas in their real syntax.

use serde_json::{Value, json};

use super::compile;
use crate::core::avro::{AvroSchema, MAX_BYTES, MAX_DEPTH, schema_id};

type Encode = fn(&AvroSchema, u32, &[u8], &mut Vec<u8>) -> Result<u32, String>;

const TEXT: Encode = |schema, id, text, out| schema.encode_text(id, text, false, out);
const KEY: Encode = |schema, id, text, out| schema.encode_text(id, text, true, out);

fn schema(definition: &Value) -> AvroSchema {
    compile(&definition.to_string(), &[]).unwrap()
}

fn logical(base: &str, name: &str) -> Value {
    json!({ "type": base, "logicalType": name })
}

fn decimal(precision: usize, scale: usize) -> Value {
    json!({ "type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale })
}

fn array(items: Value) -> Value {
    json!({ "type": "array", "items": items })
}

fn map(values: Value) -> Value {
    json!({ "type": "map", "values": values })
}

/// Returns a record whose fields have the names and types of the members of `fields`.
fn record(name: &str, fields: Value) -> Value {
    let fields = fields.as_object().unwrap().iter();
    let fields = Vec::from_iter(fields.map(|(name, of)| json!({ "name": name, "type": of })));
    json!({ "type": "record", "name": name, "fields": fields })
}

/// Returns the record that `encode` writes to a buffer that is not empty.
fn encoded(schema: &AvroSchema, encode: Encode, text: &str) -> Result<Vec<u8>, String> {
    let mut out = b"earlier".to_vec();
    encode(schema, 0x0102_0304, text.as_bytes(), &mut out).and(Ok(out))
}

fn datum(definition: &Value, json: &str) -> Vec<u8> {
    let record = encoded(&schema(definition), AvroSchema::encode_json, json).unwrap();
    record.strip_prefix(&[0, 1, 2, 3, 4]).unwrap().to_vec()
}

/// Returns the decoded record, or the error.
fn outcome(schema: &AvroSchema, encode: Encode, text: &str) -> String {
    let record = encoded(schema, encode, text);
    record.map_or_else(|error| error, |record| schema.decode(&record).unwrap())
}

/// Checks lines of the format `INPUT => OUTCOME`. An outcome that ends in `...` is a prefix.
#[track_caller]
fn check_with(schema: &AvroSchema, encode: Encode, cases: &str) {
    for case in cases.lines().map(str::trim).filter(|case| !case.is_empty()) {
        let (text, expected) = case.split_once(" => ").unwrap();
        let actual = outcome(schema, encode, text);
        match expected.strip_suffix("...") {
            Some(prefix) => assert!(actual.starts_with(prefix), "{case}, but got {actual}"),
            None => assert_eq!(actual, expected, "{text}"),
        }
    }
}

#[track_caller]
fn check(definition: &Value, cases: &str) {
    check_with(&schema(definition), AvroSchema::encode_json, cases);
}

#[test]
fn the_examples_of_the_specification_have_its_bytes() {
    let test = record("test", json!({ "a": "long", "b": "string" }));
    assert_eq!(datum(&test, r#"{"b": "foo", "a": 27}"#), b"\x36\x06foo");
    assert_eq!(datum(&array(json!("long")), "[3, 27]"), [4, 6, 0x36, 0]);
    assert_eq!(datum(&json!(["null", "string"]), "null"), [0]);
    assert_eq!(datum(&json!(["null", "string"]), r#""a""#), b"\x02\x02a");
    assert_eq!(datum(&json!("long"), "-64"), [0x7f]);
    assert_eq!(datum(&json!("long"), "64"), [0x80, 1]);
    assert_eq!(schema_id(&[0, 0, 0, 1, 2, 9]), Some(258));
    assert_eq!(schema_id(&[0, 0, 0, 1]), None);
    assert_eq!(schema_id(b"{\"a\": 1}"), None);
}

#[test]
fn integers_and_decimals_are_exact() {
    check(
        &json!("int"),
        r#"-2147483648 => -2147483648
        2147483648 => $: the value is out of range for an int
        1.20e1 => 12
        -0.0e999999999999999999999 => 0
        1.5 => $: the value would have to be rounded to fit an int
        1e-999999999999999999999 => $: the value would have to be rounded...
        1e999999999999999999999 => $: the value is out of range...
        "1" => $: expected an int, found a string"#,
    );
    check(
        &json!("long"),
        "-9223372036854775808.0 => -9223372036854775808
        9223372036854775808 => $: the value is out of range for a long",
    );
    check(
        &decimal(5, 2),
        r#"999.99 => 999.99
        "-1.5" => -1.50
        0.0100 => 0.01
        0 => 0.00
        1000 => $: the value is out of range for a decimal(5, 2)
        1.005 => $: the value would have to be rounded to fit a decimal(5, 2)
        "1,5" => $: expected a decimal(5, 2), found a string"#,
    );
    for (number, bytes) in [
        ("0", &[2, 0][..]),
        ("-0", &[2, 0]),
        ("-1", &[2, 0xff]),
        ("127", &[2, 0x7f]),
        ("128", &[4, 0, 0x80]),
        ("-128", &[2, 0x80]),
        ("-129", &[4, 0xff, 0x7f]),
    ] {
        assert_eq!(
            datum(&json!([decimal(3, 0)]), number)[1..],
            *bytes,
            "{number}"
        );
    }
    let nines = "9".repeat(1000);
    check(&decimal(1000, 0), &format!("-{nines} => -{nines}"));
    let one_byte = json!({ "type": "fixed", "name": "F", "size": 1, "logicalType": "decimal", "precision": 3 });
    check(
        &one_byte,
        "-128 => -128\n128 => $: the value is out of range...",
    );
    check(
        &logical("bytes", "big-decimal"),
        "1.50 => 1.50\n12e3 => 12e3\n1e3000000000 => $: the value is out of range...",
    );
}

#[test]
fn floats_are_rounded_but_do_not_overflow() {
    check(
        &json!("float"),
        r#"0.1 => 0.1
        "-Infinity" => "-Infinity"
        1e39 => $: the value is out of range for a float
        1e-46 => $: the value is out of range for a float"#,
    );
    check(
        &json!("double"),
        r#"-0 => -0.0
        "NaN" => "NaN"
        1e309 => $: the value is out of range for a double
        "1" => $: expected a double, found a string"#,
    );
}

#[test]
fn times_are_read_from_text_or_numbers() {
    check(
        &logical("long", "timestamp-millis"),
        r#"1772353800123 => "2026-03-01T08:30:00.123Z"
        "2026-03-01T10:00:00.123987+01:30" => "2026-03-01T08:30:00.123Z"
        "2026-03-01t10:00:00\u002B0130" => "2026-03-01T08:30:00.000Z"
        "2026-03-01 00:30:00.5-08" => "2026-03-01T08:30:00.500Z"
        "1883-01-01 00:53:28+00:53:28" => "1883-01-01T00:00:00.000Z"
        "2026-03-01T08:30" => "2026-03-01T08:30:00.000Z"
        "2016-12-31T23:59:60Z" => "2017-01-01T00:00:00.000Z"
        "1969-12-31T23:59:59.9999Z" => "1969-12-31T23:59:59.999Z"
        "0001-01-01 00:00:00+00 BC" => "0000-01-01T00:00:00.000Z"
        "10000-01-01 00:00:00+00" => 253402300800000
        "2026-03-01" => $: expected a timestamp, found a string
        "2026-03-01T24:00:00Z" => $: expected a timestamp...
        "2026-03-01T08:30:00.Z" => $: expected a timestamp...
        "2026-03-01T08:30:00+01:" => $: expected a timestamp...
        "2026-03-01T08:30:00Zx" => $: expected a timestamp...
        "infinity" => $: expected a timestamp..."#,
    );
    check(
        &logical("long", "timestamp-nanos"),
        r#""1677-09-21T00:12:43.145224192Z" => "1677-09-21T00:12:43.145224192Z"
        "2263-01-01T00:00:00Z" => $: the value is out of range for a timestamp"#,
    );
    check(
        &logical("long", "local-timestamp-micros"),
        r#""2026-03-01 08:30:00" => "2026-03-01T08:30:00.000000"
        "2026-03-01T08:30:00Z" => $: expected a timestamp without an offset..."#,
    );
    check(
        &logical("int", "date"),
        r#"-1 => "1969-12-31"
        "2000-02-29" => "2000-02-29"
        "1900-02-29" => $: expected a date...
        "2026-04-31" => $: expected a date...
        "2026-00-01" => $: expected a date...
        "2026-01-00" => $: expected a date...
        "26-01-01" => $: expected a date...
        "9999999-01-01" => $: the value is out of range for a date"#,
    );
    check(
        &logical("int", "time-millis"),
        r#""23:59:59.999" => "23:59:59.999"
        86400000 => $: the value is out of range...
        "08:30:00+01" => $: expected a time of day without an offset..."#,
    );
}

#[test]
fn strings_are_validated_for_their_type() {
    check(
        &json!("string"),
        r#""a\"\\\/\t\u00e4\ud83d\ude00ß" => "a\"\\/\u0009ä😀ß"
        "\ud83d" => $: invalid JSON at byte 2
        "\ude00" => $: invalid JSON at byte 2
        "\x" => $: invalid JSON at byte 2
        5 => $: expected a string, found a number"#,
    );
    check(
        &json!("bytes"),
        r#""+/8=" => "+/8="
        "-_8" => "+/8="
        "AAAA\nAA==" => "AAAAAA=="
        "\\xfbFF" => "+/8="
        "\\xf" => $: expected bytes in base64...
        "hello" => $: expected bytes in base64...
        "AB==" => $: expected bytes in base64...
        "AA=A" => $: expected bytes in base64..."#,
    );
    check(
        &json!({ "type": "fixed", "name": "F", "size": 2 }),
        r#""AA==" => $: expected a fixed of size 2 in base64, found a string"#,
    );
    check(
        &logical("string", "uuid"),
        r#""0A0b0c0d-0000-4000-8000-000000000001" => "0A0b0c0d-0000-4000-8000-000000000001"
        "0a0b0c0g-0000-4000-8000-000000000001" => $: expected a UUID...
        "0a0b0c0d00000-4000-8000-000000000001" => $: expected a UUID..."#,
    );
    check(
        &json!({ "type": "enum", "name": "E", "symbols": ["NEW", "OTHER"], "default": "OTHER" }),
        r#""new" => $: expected a symbol of enum E, found a string"#,
    );
}

#[test]
fn an_error_has_the_path_of_its_value() {
    let item = record("Item", json!({ "price": decimal(5, 2) }));
    let fields = json!({ "id": "long", "items": array(item), "tags": ["null", map(json!("int"))] });
    let order = record("shop.Order", fields);
    check(
        &order,
        r#"{"items": [], "id": 1} => {"id":1,"items":[],"tags":null}
        {"items": [{"price": 1}, {"price": true}]} => $.items[1].price: expected a decimal(5, 2), found a boolean
        {"items": [{"price": 1}, {}]} => $.items[1].price: the member is missing, and the field of record shop.Item has no default
        {"id": 1, "colour": 2} => $.colour: record shop.Order has no such field
        {"id": 1, "\u0069d": 1} => $.id: the member appears more than once
        {"id": null} => $.id: expected a long, found null
        {"tags": {"a,[\"": 1, "b": 2, "a,[\"": 3}} => $.tags["a,[\""]: the member appears more than once
        {"tags": {"\u001b`": "\n"}} => $.tags["\u{1b}\u{60}"]: expected an int, found a string
        {"tags": []} => $.tags: expected null or a map, found an array
        {"id": 1,} => $: invalid JSON at byte 10
        {"id": 01} => $.id: invalid JSON at byte 9
        {"id": 1 => $.id: the JSON ends unexpectedly
        {"id": 1, "items": []} x => $: invalid JSON at byte 24"#,
    );
    check(
        &array(json!("int")),
        "[999999999,0,2147483647] => [999999999,0,2147483647]
        [1,2147483648] => $[1]: the value is out of range for an int",
    );
    let keys = String::from_iter((0..40).map(|key| format!("\"k{key}\": 1,")));
    let cases = format!("{{{keys} \"k3\": 1}} => $.k3: the member appears more than once");
    check(&map(json!("int")), &cases);
    let long = format!("{{\"{}\": 1}}", "ä".repeat(100_000));
    assert!(outcome(&schema(&order), AvroSchema::encode_json, &long).len() < 300);
    let error = schema(&order).encode_json(1, b"\"\xff\"", &mut Vec::new());
    assert_eq!(error.unwrap_err(), "$: invalid UTF-8 at byte 2");
}

#[test]
fn absent_members_have_their_defaults() {
    let inner = json!({ "type": "record", "name": "Inner", "fields": [
        { "name": "n", "type": "int", "default": 7 },
    ]});
    let definition = json!({ "type": "record", "name": "R", "fields": [
        { "name": "a", "type": inner, "default": {} },
        { "name": "b", "type": ["bytes", "string"], "default": "\u{ff}" },
        { "name": "c", "type": decimal(4, 2), "default": "\u{1}\u{0}" },
        { "name": "e", "type": ["null", "int"], "default": 5, "aliases": ["old-e", "a"] },
        { "name": "f", "type": array(json!("R")), "default": [] },
        { "name": "g", "type": "string", "default": null },
    ]});
    check(
        &definition,
        r#"{"g": ""} => {"a":{"n":7},"b":"/w==","c":2.56,"e":5,"f":[],"g":""}
        {"g": "", "old-e": null, "a": {"n": 1}} => {"a":{"n":1},"b":"/w==","c":2.56,"e":null,...
        {"e": 1, "old-e": 2} => $["old-e"]: the member appears more than once
        {} => $.g: the member is missing, and the field of record R has an invalid default"#,
    );
}

#[test]
fn a_default_that_its_logical_type_forbids_is_not_published() {
    for of in [
        logical("string", "uuid"),
        logical("bytes", "uuid"),
        decimal(4, 2),
    ] {
        let fields = json!([{ "name": "x", "type": of, "default": "" }]);
        check(
            &json!({ "type": "record", "name": "R", "fields": fields }),
            "{} => $.x: the member is missing, and the field of record R has an invalid default",
        );
    }
}

#[test]
fn a_scalar_takes_the_branch_that_keeps_its_value() {
    let letters = json!({ "type": "enum", "name": "E", "symbols": ["A"] });
    let numbers = json!(["float", "double", "int", "long"]);
    for (union, json, branch) in [
        (&numbers, "1", 2),
        (&numbers, "9007199254740993", 3),
        (&numbers, "1.0", 1),
        (&numbers, "9223372036854775808", 1),
        (&json!(["null", "long"]), "1.0", 1),
        (&json!(["double", decimal(4, 2)]), "0.1", 1),
        (&json!(["bytes", "string"]), r#""abcd""#, 1),
        (&json!([decimal(4, 2), "string"]), r#""12""#, 1),
        (&json!([letters, "string"]), r#""A""#, 0),
        (&json!([letters, "string"]), r#""B""#, 1),
    ] {
        assert_eq!(datum(union, json)[0], 2 * branch, "{json} for {union}");
    }
    check(
        &json!(["int", "long"]),
        "1.5 => $: expected an int or a long, found a number",
    );
}

#[test]
fn an_object_takes_the_closest_record_and_is_never_guessed() {
    let events = json!([
        map(json!("string")),
        record(
            "shop.Noted",
            json!({ "id": "long", "note": ["null", "string"] })
        ),
        record("shop.Paid", json!({ "id": "long" })),
        record("shop.Placed", json!({ "order": "long" })),
        record("shop.Cancelled", json!({ "order": "long" })),
    ]);
    for (json, expected) in [
        (r#"{"id": "x"}"#, &b"\x00\x02\x04id\x02x\x00"[..]),
        (r#"{"id": 1, "note": null}"#, &[2, 2, 0]),
        (r#"{"id": 1}"#, &[4, 2]),
        (r#"{"shop.Noted": {"id": 1}}"#, &[2, 2, 0]),
        (r#"{"shop.Cancelled": {"order": 1}}"#, &[8, 2]),
    ] {
        assert_eq!(datum(&events, json), expected, "{json}");
    }
    check(
        &events,
        r#"{"order": 1} => $: the object fits both record shop.Placed and record shop.Cancelled; wrap...
        {"id": 1, "note": 2} => $.note: expected null or a string, found a number
        {"shop.Paid": {"id": "x"}} => $["shop.Paid"].id: expected a long, found a string
        {"shop.Paid": {"id": 1}, "id": 1} => $: expected a map or record shop.Noted or..."#,
    );
}

#[test]
fn the_text_of_a_column_needs_no_quotes() {
    let text = |definition: Value, cases| {
        check_with(&schema(&definition), TEXT, cases);
    };
    text(json!("string"), "42 => \"42\"\n\"a\" => \"\\\"a\\\"\"");
    text(json!(["null", "string"]), r#"null => "null""#);
    text(
        json!("long"),
        "-42 => -42\n4x => $: expected a long, found a text",
    );
    text(json!("boolean"), "t => true\nfalse => false");
    text(json!("bytes"), "\\x6162 => \"YWI=\"\nab => \"YWI=\"");
    text(
        decimal(4, 2),
        "1.5 => 1.50\nNaN => $: expected a decimal...",
    );
    text(logical("int", "date"), r#"2026-03-01 => "2026-03-01""#);
    let key = record("Key", json!({ "id": "string" }));
    text(
        key.clone(),
        "{\"id\": \"a\"} => {\"id\":\"a\"}\na => $: invalid JSON at byte 1",
    );
    let cases = "a => {\"id\":\"a\"}\n{\"id\": \"a\"} => {\"id\":\"a\"}";
    check_with(&schema(&key), KEY, cases);
}

#[test]
fn raw_bytes_take_a_binary_type_of_their_size_or_else_are_text() {
    let raw: Encode = |schema, id, bytes, out| schema.encode_bytes(id, bytes, false, out);
    let fixed = json!({ "type": "fixed", "name": "F", "size": 1 });
    let cases = "a => \"YQ==\"\n\\x61 => $: no fixed has a size of 4 bytes";
    check_with(&schema(&fixed), raw, cases);
    let cases = "a => \"YQ==\"\nab => \"ab\"";
    check_with(&schema(&json!(["string", fixed])), raw, cases);
    let uuid = "30313233-3435-3637-3839-616263646566";
    let cases = format!("0123456789abcdef => \"{uuid}\"\n{uuid} => \"{uuid}\"");
    check_with(&schema(&logical("bytes", "uuid")), raw, &cases);
}

#[test]
fn a_schema_may_use_any_type_of_its_references() {
    let currency = json!({ "type": "enum", "name": "Currency", "symbols": ["EUR"] });
    let references = [
        record("base.Money", json!({ "currency": currency })),
        record("shop.Account", json!({ "currency": "base.Currency" })),
    ]
    .map(|reference| ("a reference".to_owned(), reference.to_string()));
    let order = record(
        "shop.Order",
        json!({ "from": "Account", "next": ["null", "Order"] }),
    );
    check_with(
        &compile(&order.to_string(), &references).unwrap(),
        AvroSchema::encode_json,
        r#"{"from": {"currency": "EUR"}, "next": {"from": {"currency": "USD"}}} => $.next.from.currency: expected a symbol of enum base.Currency, found a string"#,
    );
    check_with(
        &compile(r#"["string", "base.Money"]"#, &references).unwrap(),
        AvroSchema::encode_json,
        r#"{"currency": "EUR"} => {"currency":"EUR"}"#,
    );
    let missing = compile(&order.to_string(), &[]).unwrap_err();
    assert!(missing.cause().contains("shop.Account"), "{missing}");
}

/// Compiles the last schema, with the others as references that are named by their positions.
fn with_references(schemas: &[Value]) -> Result<AvroSchema, String> {
    let (root, references) = schemas.split_last().unwrap();
    let references = references.iter().zip(1..);
    let references = references.map(|(schema, at)| (format!("reference {at}"), schema.to_string()));
    compile(&root.to_string(), &Vec::from_iter(references)).map_err(|e| e.cause())
}

/// Returns `schema` with another value at a JSON pointer, whose last step need not exist.
fn with(mut schema: Value, pointer: &str, value: Value) -> Value {
    let (parent, key) = pointer.rsplit_once('/').unwrap();
    schema.pointer_mut(parent).unwrap()[key] = value;
    schema
}

#[test]
fn two_definitions_of_a_type_must_have_the_same_encoding() {
    let unit = json!({ "type": "enum", "name": "Unit", "symbols": ["A", "B"] });
    let fields = json!({ "a": "long", "b": ["null", array(decimal(4, 2))], "c": unit, "d": ["null", "Money"] });
    let money = record("Money", fields);
    let order = record("Order", json!({ "total": "Money" }));
    let changed = |pointer, value| with(money.clone(), pointer, value);
    let renamed = changed("/fields/0/name", json!("cents"));
    for alike in [
        changed("/doc", json!("An amount.")),
        changed("/fields/0/default", json!(0)),
        changed("/fields/0/type", json!({ "type": "long" })),
        with(renamed.clone(), "/fields/0/aliases", json!(["a"])),
    ] {
        with_references(&[money.clone(), alike, order.clone()]).unwrap();
    }
    for (other, name) in [
        (renamed, "Money"),
        (record("Money", json!({ "a": "long" })), "Money"),
        (
            changed("/fields/0/type", logical("long", "timestamp-millis")),
            "Money",
        ),
        (
            changed("/fields/1/type", json!([array(decimal(4, 2)), "null"])),
            "Money",
        ),
        (changed("/fields/1/type/1/items/scale", json!(3)), "Money"),
        (changed("/fields/2/type/symbols", json!(["B", "A"])), "Unit"),
        (
            json!({ "type": "fixed", "name": "Unit", "size": 1 }),
            "Unit",
        ),
    ] {
        let error = with_references(&[money.clone(), other.clone(), order.clone()]).unwrap_err();
        let expected = format!("reference 1 and reference 2 define type {name} with different");
        assert!(error.contains(&expected), "{error}");
        let error = with_references(&[money.clone(), other]).unwrap_err();
        assert!(
            error.contains("reference 1 and the schema itself"),
            "{error}"
        );
    }
}

#[test]
fn what_does_not_affect_the_encoding_does_not_make_a_schema_invalid() {
    let letters = json!({ "type": "enum", "name": "E", "symbols": ["A", "a-b"] });
    let order = record("Order", json!({ "a": { "type": "int" }, "e": letters }));
    for (pointer, value) in [
        ("/namespace", json!("my-server.public.outbox")),
        ("/namespace", json!("com.shop.events.2024")),
        ("/namespace", json!("")),
        ("/namespace", Value::Null),
        ("/name", json!("größe$1")),
        ("/name", json!("shop.map")),
        ("/type", json!("error")),
        ("/doc", Value::Null),
        ("/aliases", json!(["old-order"])),
        ("/logicalType", json!("decimal")),
        ("/fields/0/doc", json!(5)),
        ("/fields/0/order", json!("IGNORE")),
        ("/fields/0/aliases", Value::Null),
        ("/fields/0/type/logicalType", Value::Null),
        ("/fields/1/type/default", Value::Null),
        ("/fields/1/type/logicalType", json!("uuid")),
    ] {
        let order = with(order.clone(), pointer, value);
        assert_eq!(datum(&order, r#"{"a": 1, "e": "a-b"}"#), [2, 2], "{order}");
    }
    assert_eq!(
        datum(&record("R", json!({ "größe": "int" })), r#"{"größe": 1}"#),
        [2]
    );
    let commented = "// a\n{\"type\": \"int\", /* \"b */ \"doc\": \"http://c\"}";
    assert_eq!(compile(commented, &[]).unwrap(), schema(&json!("int")));

    // A name without a namespace is looked up in the enclosing one first. It can precede its definition.
    let address = |name, of: &str| record(name, json!({ "n": of }));
    let shop = |fields| record("shop.Order", fields);
    let [plain, own] = [
        address("Address", "int"),
        address("shop.Address", "boolean"),
    ];
    let later = address("Address", "boolean");
    for (schemas, json) in [
        (
            vec![plain.clone(), shop(json!({ "a": "Address" }))],
            r#"{"a":{"n":1}}"#,
        ),
        (
            vec![
                own,
                plain.clone(),
                shop(json!({ "a": { "type": "Address" } })),
            ],
            r#"{"a":{"n":true}}"#,
        ),
        (
            vec![plain, shop(json!({ "a": "Address", "b": later }))],
            r#"{"a":{"n":1},"b":{"n":true}}"#,
        ),
        (
            vec![shop(json!({ "a": "Address", "b": later }))],
            r#"{"a":{"n":true},"b":{"n":true}}"#,
        ),
    ] {
        let schema = with_references(&schemas).unwrap();
        assert_eq!(outcome(&schema, AvroSchema::encode_json, json), json);
    }
    for (invalid, expected) in [
        (
            json!(["int", logical("int", "date")]),
            "a union has int twice",
        ),
        (
            with(order.clone(), "/fields/1/name", json!("a")),
            "Order has a twice",
        ),
        (with(order, "/fields", Value::Null), "has no valid fields"),
        (json!({ "type": "array" }), "expected a type, found null"),
    ] {
        let error = with_references(&[invalid]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_root_of_bytes_has_no_length() {
    let long = format!("\"\\\\x{}\"", "61".repeat(200));
    let uuid = r#""30313233-3435-3637-3839-616263646566""#;
    for (definition, json, expected) in [
        (json!("bytes"), r#""aGVsbG8=""#, &b"hello"[..]),
        (json!({ "type": "bytes" }), r#""""#, b""),
        (json!("bytes"), &long, &[b'a'; 200]),
        (decimal(4, 2), "19.9", &[7, 0xc6]),
        (logical("bytes", "uuid"), uuid, b"0123456789abcdef"),
        (logical("bytes", "big-decimal"), "1.5", &[2, 15, 2]),
        (json!(["bytes"]), r#""YQ==""#, b"\x00\x02a"),
        (
            record("R", json!({ "b": "bytes" })),
            r#"{"b": "YQ=="}"#,
            b"\x02a",
        ),
    ] {
        assert_eq!(datum(&definition, json), expected, "{definition}");
    }
    let raw: Encode = |schema, id, bytes, out| schema.encode_bytes(id, bytes, true, out);
    let bytes = schema(&json!("bytes"));
    for encode in [raw, KEY] {
        assert_eq!(encoded(&bytes, encode, "ab").unwrap()[5..], *b"ab");
        let prefixed = encoded(&bytes.with_length_prefix(), encode, "ab").unwrap();
        assert_eq!(prefixed[5..], *b"\x04ab");
    }
}

fn events() -> Value {
    json!([
        record(
            "shop.Shipped",
            json!({ "id": "long", "tracking": ["null", "string"] })
        ),
        record("shop.Cancelled", json!({ "id": "long" })),
        record("shop.Paid", json!({ "cents": "long", "id": "long" })),
        record("bank.Paid", json!({ "cents": "long", "id": "long" })),
    ])
}

#[test]
fn a_name_chooses_the_record_at_the_root() {
    let encode = |definition: &Value, name: &str, json: &str| {
        let mut out = Vec::new();
        let result =
            schema(definition).encode_record(1, name.as_bytes(), json.as_bytes(), &mut out);
        result.map(|ambiguous| (out[5..].to_vec(), ambiguous))
    };
    let (events, id) = (events(), r#"{"id": 1}"#);
    for (definition, name, json, expected) in [
        (&events, "shop.Shipped", id, &[0, 2, 0][..]),
        (&events, "Cancelled", id, &[2, 2]),
        (&events, "bank.Paid", r#"{"id": 1, "cents": 2}"#, &[6, 4, 2]),
        (
            &events,
            "Shipped",
            r#"{"shop.Shipped": {"id": 1}}"#,
            &[0, 2, 0],
        ),
        (&events[1], "Cancelled", id, &[2]),
    ] {
        assert_eq!(encode(definition, name, json), Ok((expected.to_vec(), 0)));
    }
    for (definition, name, json, expected) in [
        (&events, "Paid", id, "names no single record"),
        (&events, "hipped", id, "names no single record"),
        (&events, "", id, "names no single record"),
        (&events[1], "Shipped", id, "names no single record"),
        (&events, "shop.Paid", id, "$.cents: the member is missing"),
        (
            &events,
            "Shipped",
            r#"{"shop.Cancelled": {"id": 1}}"#,
            "no such field",
        ),
    ] {
        let error = encode(definition, name, json).unwrap_err();
        assert!(error.contains(expected), "{name}: {error}");
    }
}

#[test]
fn objects_that_fit_several_branches_are_counted_and_foreseen() {
    let count = |definition: &Value, json: &str| {
        let encoded = schema(definition).encode_json(1, json.as_bytes(), &mut Vec::new());
        encoded.unwrap()
    };
    assert_eq!(count(&events(), r#"{"id": 1}"#), 1);
    assert_eq!(count(&events(), r#"{"id": 1, "tracking": null}"#), 0);
    assert_eq!(count(&events(), r#"{"shop.Cancelled": {"id": 1}}"#), 0);
    assert_eq!(count(&array(events()), r#"[{"id": 1}, {"id": 2}]"#), 2);
    // A choice within a branch that is then abandoned does not count.
    let first = record("First", json!({ "e": events(), "z": "int" }));
    let second = record("Second", json!({ "e": "shop.Shipped", "z": "string" }));
    let nested = json!([first, second]);
    assert_eq!(count(&nested, r#"{"e": {"id": 1}, "z": ""}"#), 0);
    assert_eq!(count(&nested, r#"{"e": {"id": 1}, "z": 1}"#), 1);
    let or_map = |values: &str| json!([map(json!(values)), events()[1]]);
    assert_eq!(count(&or_map("long"), r#"{"id": 1}"#), 1);

    let pairs = |definition: &Value, is_named| schema(definition).confusable_branches(is_named);
    let expected = [
        "record shop.Cancelled and record shop.Shipped",
        "record shop.Paid and record bank.Paid",
    ];
    assert_eq!(pairs(&events(), false), expected);
    assert_eq!(pairs(&nested, true), expected);
    assert_eq!(
        pairs(&or_map("long"), false),
        ["record shop.Cancelled and a map"]
    );
    let tagged = |name: &str| {
        let tag = json!({ "type": "enum", "name": format!("{name}Tag"), "symbols": [name] });
        record(name, json!({ "tag": tag }))
    };
    for (distinct, is_named) in [
        (events(), true),
        (or_map("string"), false),
        (json!(["null", tagged("A"), tagged("B")]), false),
    ] {
        assert_eq!(pairs(&distinct, is_named), [""; 0], "{distinct}");
    }
}

fn nested(open: &str, innermost: &str, close: &str, levels: usize) -> String {
    format!("{}{innermost}{}", open.repeat(levels), close.repeat(levels))
}

/// Each level fits `A` until its last member, so plain backtracking would take 2^100 steps.
#[test]
fn nested_unions_of_similar_records_take_polynomial_time() {
    let b = record("B", json!({ "next": ["null", "A", "B"], "z": "string" }));
    let a = record("A", json!({ "next": ["null", "A", b], "z": "int" }));
    let schema = schema(&json!([a, "B"]));
    let run = |innermost, levels| {
        let json = nested(r#"{"next":"#, innermost, r#","z":"b"}"#, levels);
        (outcome(&schema, AvroSchema::encode_json, &json), json)
    };
    let (decoded, json) = run("null", MAX_DEPTH);
    assert_eq!(decoded, json);
    let error = run("5", MAX_DEPTH).0;
    assert!(error.ends_with(".next: expected null or record A or record B, found a number"));
    for levels in [MAX_DEPTH + 1, 100_000] {
        let error = run("null", levels).0;
        assert!(error.ends_with(".next: the nesting exceeds 100 levels"));
    }
}

#[test]
fn a_payload_cannot_take_unbounded_time_or_memory() {
    let large = json!({ "type": "record", "name": "R", "fields": [
        { "name": "text", "type": "string", "default": "x".repeat(1 << 20) },
    ]});
    let large = schema(&array(large));
    let error = |json: &str| outcome(&large, AvroSchema::encode_json, json);
    let empty_objects = format!("[{}{{}}]", "{},".repeat(1000));
    assert!(error(&empty_objects).ends_with("exceeds the work limit"));
    // The padding buys more steps than the size limit allows.
    let padded = empty_objects + &" ".repeat(1 << 20);
    assert_eq!(error(&padded), "$[63]: the size exceeds 64 MiB");
    assert_eq!(
        error(&" ".repeat(MAX_BYTES + 1)),
        "$: the size exceeds 64 MiB"
    );
}

#[test]
fn a_schema_cannot_take_unbounded_time_or_memory() {
    let error = |text: &str| compile(text, &[]).unwrap_err().cause();
    // Each record's default contains that of the previous record twice.
    let mut records = vec![record("R0", json!({}))];
    for level in 1..60 {
        let field =
            |name| json!({ "name": name, "type": [format!("R{}", level - 1)], "default": {} });
        let fields = [field("a"), field("b")];
        records.push(json!({ "type": "record", "name": format!("R{level}"), "fields": fields }));
    }
    assert!(error(&json!(records).to_string()).contains("the defaults exceed the work limit"));
    let arrays = |levels| nested(r#"{"type":"array","items":"#, r#""int""#, "}", levels);
    assert!(compile(&arrays(127), &[]).is_ok());
    assert!(error(&arrays(100_000)).contains("recursion limit"));
    assert!(error(&" ".repeat(5 << 20)).contains("exceeds 4 MiB"));
    assert!(error(&json!(vec!["a"; 100_000]).to_string()).contains("more than 100000 types"));
    assert!(error(&record(&"a".repeat(501), json!({})).to_string()).contains("exceeds 500 bytes"));
    assert!(error(&decimal(1001, 0).to_string()).contains("exceeds 1000"));
}

#[test]
fn a_foreign_record_is_decoded_within_limits() {
    let decode = |definition: Value, datum: &[u8]| {
        let decoded = schema(&definition).decode(&[&[0, 0, 0, 0, 1], datum].concat());
        decoded.unwrap_or_else(|error| error)
    };
    // Other writers split an array into blocks, which may state their size.
    assert_eq!(
        decode(array(json!("int")), &[3, 4, 2, 4, 2, 6, 0]),
        "[1,2,3]"
    );
    let huge = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
    assert!(decode(array(json!("null")), &huge).contains("exceeds the limit of 4196608 bytes"));
    let endless = record("R", json!({ "next": "R" }));
    assert!(decode(endless, &[]).contains("exceeds the limit of 100 levels"));
    for (definition, datum) in [
        (json!("string"), &huge[..]),
        (json!("string"), &[2, 0xff]),
        (json!("int"), &huge),
        (json!("int"), &[2, 2]),
        (json!("long"), &[0xff; 11]),
        (json!("boolean"), &[2]),
        (json!(["null"]), &[2]),
    ] {
        let error = decode(definition, datum);
        assert!(error.contains("does not match its schema"), "{error}");
    }
    let error = schema(&json!("int")).decode(b"12345").unwrap_err();
    assert!(error.contains("not in Confluent's wire format"));
}
