//! Values of every column type that an outbox can have: ordinary ones, and edge cases in which
//! serializers differ.

use fastrand::Rng;

pub fn pick<T: Copy>(random: &mut Rng, of: &[T]) -> T {
    of[random.usize(..of.len())]
}

const TEXTS: &[&str] = &[
    "",
    " ",
    "\t\n",
    "OrderPaid",
    "Größe",
    "日本語",
    "a 😀 b",
    "say \"hi\"",
    "it's",
    "back\\slash \\u0041",
    "line\nfeed\ttab\r",
    "\u{1}\u{8}\u{c}\u{1f}\u{7f}\u{85}",
    "\u{2028}\u{feff}é",
    "null",
    "true",
    "007",
    "1e5",
    "-3.50",
    "2024-01-01",
    "10:30",
    "{}",
    "[]",
    "[1, 2]",
    "{\"a\": 1",
    "</script>&amp;",
    "a=b,c:d",
];

/// Returns a random value of the type, in PostgreSQL's input syntax.
pub fn value(random: &mut Rng, kind: &str) -> String {
    let base = kind.split('(').next().unwrap_or(kind);
    let of = |random: &mut Rng, all: &[&str]| pick(random, all).to_owned();
    match base {
        "text" if random.u8(..) < 8 => "long ".repeat(random.usize(1..8_000)),
        "text" | "varchar" | "note" => of(random, TEXTS),
        "char" => of(random, &["", "ab", "é"]),
        "uuid" => uuid(random),
        "json" | "jsonb" => json(random),
        "bytea" => {
            let bytes = random.usize(..20);
            let hex = (0..bytes).map(|_| format!("{:02x}", random.u8(..)));
            format!("\\x{}", hex.collect::<String>())
        }
        "smallint" => of(random, &["0", "-32768", "32767"]),
        "int" => of(random, &["0", "-1", "42", "2147483647", "-2147483648"]),
        "bigint" => of(
            random,
            &[
                "0",
                "-1",
                "9007199254740993",
                "9223372036854775807",
                "-9223372036854775808",
            ],
        ),
        "numeric" if kind == "numeric" => of(
            random,
            &[
                "0",
                "1.10",
                "-0.001",
                "100",
                "1e20",
                "123456789012345678901234567890.5",
                "0.00000012",
                "NaN",
            ],
        ),
        "numeric" | "amount" => of(
            random,
            &["0", "1.10", "-0.01", "99999999.99", "-12345.6", "100"],
        ),
        "real" => of(
            random,
            &[
                "0", "1.1", "-0", "1e-10", "3.4e38", "16777216", "NaN", "Infinity",
            ],
        ),
        "double precision" => of(
            random,
            &[
                "0",
                "0.1",
                "-0",
                "1e-7",
                "1e21",
                "123456789.125",
                "1.7976931348623157e308",
                "-Infinity",
            ],
        ),
        "bool" => of(random, &["true", "false"]),
        "date" => of(
            random,
            &[
                "2025-03-01",
                "1969-12-31",
                "0001-01-01",
                "2024-02-29",
                "9999-12-31",
            ],
        ),
        "time" | "timetz" => of(
            random,
            &["00:00:00", "23:59:59.999999", "08:30:00.120", "12:00:00"],
        ),
        // An infinite `date` or `timestamp` keeps the bytes of Debezium 3.6.1, which `tests/golden` has.
        "timestamptz" if random.u8(..4) == 0 => of(random, &["infinity", "-infinity"]),
        "timestamp" | "timestamptz" => of(
            random,
            &[
                "2025-03-01 08:00:00",
                "2025-03-01 08:00:00.1",
                "1969-12-31 23:59:59.999999",
                "2024-02-29 23:59:59.12",
                "1900-01-01 00:00:00",
                "9999-12-31 23:59:59.5",
            ],
        ),
        "interval" => of(
            random,
            &["1 day", "-00:00:01.5", "1 year 2 months 3 days", "36:00:00"],
        ),
        "inet" => of(random, &["10.0.0.1", "10.0.0.0/8", "::1"]),
        "text[]" => of(
            random,
            &["{}", "{a,NULL,\"b \\\"c\\\"\"}", "{\"\",null,\"null\"}"],
        ),
        "int[]" => of(random, &["{}", "{1,-2,NULL}"]),
        _ => panic!("no values of {kind}"),
    }
}

pub fn uuid(random: &mut Rng) -> String {
    let hex = format!("{:032x}", random.u128(..));
    [
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ]
    .join("-")
}

/// Returns a random JSON payload, which is usually an object.
pub fn json(random: &mut Rng) -> String {
    match random.u8(..40) {
        0 => scalar(random),
        1 => array(random, 2),
        2 => "{}".to_owned(),
        3 => "[]".to_owned(),
        4 | 5 => r#"{"lines": [{"price": 10}, {"price": 10.5}]}"#.to_owned(),
        6..14 => format!(r#"{{"lines": {}}}"#, lines(random, 2)),
        _ => object(random, 3),
    }
}

/// Returns an array whose elements differ in their nested members.
fn lines(random: &mut Rng, depth: u32) -> String {
    let is_grid = depth > 0 && random.u8(..5) == 0;
    let elements = (0..random.usize(1..4)).map(|_| match random.u8(..24) {
        0 => pick(random, &["null", "[]"]).to_owned(),
        _ if is_grid => format!("[{}]", line(random, depth - 1)),
        _ => line(random, depth),
    });
    format!("[{}]", elements.collect::<Vec<_>>().join(", "))
}

fn line(random: &mut Rng, depth: u32) -> String {
    let members = (0..random.usize(1..4)).map(|_| match random.u8(..10) {
        0..4 if depth > 0 => format!(r#""options": {}"#, line(random, depth - 1)),
        4 if depth > 0 => format!(r#""parts": {}"#, lines(random, depth - 1)),
        5 => format!(r#""tags": {}"#, pick(random, &["[]", "[1]", "null"])),
        _ => pick(
            random,
            &[r#""size": "M""#, r#""colour": "red""#, r#""n": 1"#],
        )
        .to_owned(),
    });
    format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
}

const NAMES: &[&str] = &[
    "id", "a", "B", "größe", "a b", "x.y", "tags", "price", "a\\\"b", "\\u0061",
];

pub fn object(random: &mut Rng, depth: u32) -> String {
    let members = (0..random.usize(..6)).map(|_| {
        let space = pick(random, &["", " "]);
        format!("\"{}\":{space}{}", pick(random, NAMES), any(random, depth))
    });
    format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
}

fn any(random: &mut Rng, depth: u32) -> String {
    match random.u8(..10) {
        0 | 1 if depth > 0 => object(random, depth - 1),
        2 | 3 if depth > 0 => array(random, depth - 1),
        _ => scalar(random),
    }
}

fn array(random: &mut Rng, depth: u32) -> String {
    let count = random.usize(..4);
    let kind = random.u8(..12);
    let element = |random: &mut Rng| match kind {
        0..3 => pick(random, &["1", "-7", "null", "42"]).to_owned(),
        3..5 => string(random),
        5 => pick(random, &["1.5", "0.10"]).to_owned(),
        6 => pick(random, &["true", "false", "null"]).to_owned(),
        // Only some objects have every member.
        7..10 => {
            let number = random.i32(..);
            let last = if random.bool() {
                format!(", \"name\": {}", string(random))
            } else {
                String::new()
            };
            format!("{{\"n\": {number}{last}}}")
        }
        10 if depth > 0 => array(random, depth - 1),
        _ => any(random, depth),
    };
    format!(
        "[{}]",
        (0..count)
            .map(|_| element(random))
            .collect::<Vec<_>>()
            .join(",")
    )
}

fn string(random: &mut Rng) -> String {
    match random.u8(..4) {
        0 => pick(
            random,
            &[r#""\u00e9\/\n""#, r#""\ud83d\ude00""#, r#""\u001f""#],
        )
        .to_owned(),
        _ => serde_json::Value::from(pick(random, TEXTS)).to_string(),
    }
}

pub fn scalar(random: &mut Rng) -> String {
    const NUMBERS: &[&str] = &[
        "0",
        "-0",
        "-0.0",
        "1",
        "1.0",
        "1.10",
        "-3.25",
        "5.00",
        "0.1",
        "1e5",
        "1E-7",
        "2147483648",
        "9007199254740993",
        "123456789.123456789",
        "19.999999999999999999",
        "1e15",
    ];
    match random.u16(..200) {
        0 => "12345678901234567890".to_owned(), // Debezium cannot expand this number
        1..90 => pick(random, NUMBERS).to_owned(),
        90..110 => "null".to_owned(),
        110..130 => pick(random, &["true", "false"]).to_owned(),
        _ => string(random),
    }
}
