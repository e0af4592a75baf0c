//! Any text in a column of any type must either convert or give an error, without changing the
//! bytes already in the buffer. JSON output must be valid, and a string in it must decode to the
//! original text.

use outbox_tailer::core::convert::{
    Column, Decimals, EmptyArrays, Format, Nulls, Precision, Unit, Written, span_context, spread,
    time_ms, write, write_envelope,
};

/// Type OIDs from `pg_type.dat`: every type with its own conversion, some of their array types, and
/// one extension type.
const TYPES: [u32; 32] = [
    25, 3802, 114, 16, 17, 20, 21, 23, 26, 700, 701, 790, 1082, 1083, 1114, 1184, 1186, 1266, 1560,
    1562, 1700, 142, 2950, 3614, 1009, 1231, 1022, 1115, 1185, 1182, 1001, 16_385,
];
const PRECISIONS: [Precision; 6] = [
    Precision::Adaptive,
    Precision::AdaptiveTimeMicroseconds,
    Precision::Connect,
    Precision::Isostring,
    Precision::Microseconds,
    Precision::Nanoseconds,
];
/// The maximum nesting depth of the input. It leaves a margin for the envelope below the limit of
/// Jackson's parser.
const DEPTH: usize = 900;

pub fn check(bytes: &[u8]) {
    let &[ty, modifier, how, ref text @ ..] = bytes else {
        return;
    };
    // PostgreSQL sends only valid UTF-8 to a client with this encoding.
    let Ok(text) = std::str::from_utf8(text) else {
        return;
    };
    let (text, default) = text
        .split_once('\0')
        .map_or((text, None), |(text, default)| {
            (text, Some(default.to_owned()))
        });
    let type_oid = TYPES[usize::from(ty) % TYPES.len()];
    let column = Column {
        name: "c".to_owned(),
        type_oid,
        type_modifier: i32::from(modifier as i8),
        optional: true,
        default,
        decimals: [Decimals::Precise, Decimals::String, Decimals::Double]
            [usize::from(modifier) % 3],
        ..Column::default()
    };
    let value = (how & 1 == 0).then_some(text.as_bytes());
    let nulls = if how & 2 == 0 {
        Nulls::Ignore
    } else {
        Nulls::OptionalBytes
    };
    let empty_arrays = if how & 4 == 0 {
        EmptyArrays::Ignore
    } else {
        EmptyArrays::OptionalString
    };
    let precision = PRECISIONS[usize::from(how >> 3) % PRECISIONS.len()];
    let is_text = matches!(type_oid, 25 | 114 | 3802);
    for (form, json) in [
        (Format::Text, false),
        (Format::Integer, false),
        (Format::Connect(precision), false),
        (Format::Java(precision), false),
        (
            Format::Json {
                schema: false,
                precision,
            },
            is_text,
        ),
        (
            Format::Json {
                schema: true,
                precision,
            },
            is_text,
        ),
        (
            Format::Expanded {
                schema: false,
                precision,
                nulls,
                empty_arrays,
            },
            is_text,
        ),
        (
            Format::Expanded {
                schema: true,
                precision,
                nulls,
                empty_arrays,
            },
            is_text,
        ),
        (
            Format::ExpandedJava {
                precision,
                nulls,
                empty_arrays,
            },
            false,
        ),
    ] {
        let one = appended(|out| write(form, &column, value, out));
        let others = [("other", &column, value)];
        let all = appended(|out| write_envelope(form, "n", (&column, value), &others, out));
        let flat = text.matches(['{', '[']).count() < DEPTH;
        for json in [one, all].into_iter().flatten().filter(|_| json && flat) {
            let members = members(&[b"{\"v\":", &json[..], b"}"].concat());
            assert_eq!(members.expect("invalid JSON").len(), 1);
        }
    }
    if is_text && let Some(value) = value {
        let json = appended(|out| {
            write(
                Format::Json {
                    schema: false,
                    precision,
                },
                &column,
                Some(value),
                out,
            )
        })
        .unwrap();
        let read = members(&[b"{\"v\":", &json[..], b"}"].concat()).unwrap();
        assert_eq!(read, [("v".to_owned(), Some(value.to_vec()))]);
    }
    let _ = time_ms(&column, Unit::Microseconds, text.as_bytes());
    let _ = span_context(text.as_bytes(), |_, _| {});
    let _ = members(text.as_bytes());
}

type Result<T> = std::result::Result<T, outbox_tailer::core::convert::ConvertError>;

/// Runs `write` and returns the bytes that it appended, if any.
fn appended(write: impl FnOnce(&mut Vec<u8>) -> Result<Written>) -> Option<Vec<u8>> {
    let mut out = b"before".to_vec();
    let written = write(&mut out);
    assert!(out.starts_with(b"before"));
    let added = out.split_off(6);
    assert!(
        written == Ok(Written::Appended) || added.is_empty(),
        "{written:?} and {added:?}"
    );
    (written == Ok(Written::Appended)).then_some(added)
}

fn members(object: &[u8]) -> Option<Vec<(String, Option<Vec<u8>>)>> {
    let mut members = Vec::new();
    let read = spread(object, |name, value| {
        members.push((name.to_owned(), value.map(<[u8]>::to_vec)))
    });
    read.ok().map(|()| members)
}

/// Returns the payloads and column values of the golden files as seeds.
pub fn seeds() -> Vec<Vec<u8>> {
    let expanded = include_str!("../golden/connect-expanded.txt");
    let columns = include_str!("../golden/connect-columns.txt");
    let payloads = expanded
        .lines()
        .filter_map(|line| line.strip_prefix("= "))
        .map(|text| (0, text));
    let values = columns
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let fields: Vec<&str> = line.split('\t').collect();
            let ty: u32 = fields[2].parse().ok()?;
            Some((TYPES.iter().position(|known| *known == ty)?, fields[7]))
        });
    let mut seeds: Vec<_> = payloads
        .chain(values)
        .map(|(ty, text)| [&[ty as u8, 255, 0], text.as_bytes()].concat())
        .collect();
    seeds.sort();
    seeds.dedup();
    seeds
}
