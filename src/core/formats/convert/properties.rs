//! Parses the format of `java.util.Properties`, as its method `load` documents it.

use crate::core::formats::bytes::parse_hex;

/// The whitespace of `java.util.Properties`.
const BLANK: [char; 3] = [' ', '\t', '\x0c'];

/// A `\u` without four hexadecimal digits, in the entry that begins on this line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MalformedEscape(pub usize);

/// Returns the name and value of each entry, in order. If a name repeats, Java keeps its last value.
pub(crate) fn parse_properties(text: &str) -> Result<Vec<(String, String)>, MalformedEscape> {
    lines(text)
        .into_iter()
        .map(|(number, line)| entry(&line).ok_or(MalformedEscape(number)))
        .collect()
}

/// Returns the logical lines with their numbers, without comments. A line that ends in a backslash
/// continues on the next line.
fn lines(text: &str) -> Vec<(usize, String)> {
    let mut all: Vec<(usize, String)> = Vec::new();
    let mut continues = false;
    for (number, line) in (1..).zip(text.lines().flat_map(|line| line.split('\r'))) {
        let line = line.trim_start_matches(BLANK);
        if !continues && (line.is_empty() || line.starts_with(['#', '!'])) {
            continue;
        }
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        let part = &line[..line.len() - backslashes % 2];
        match all.last_mut() {
            Some((_, last)) if continues => last.push_str(part),
            _ => all.push((number, part.to_owned())),
        }
        continues = backslashes % 2 == 1;
    }
    all
}

/// Parses a line of the form `name=value`, `name: value` or `name value`.
fn entry(line: &str) -> Option<(String, String)> {
    let mut escaped = false;
    let end = line.find(|c| {
        let ends = !escaped && (c == '=' || c == ':' || BLANK.contains(&c));
        escaped = !escaped && c == '\\';
        ends
    });
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANK);
    let value = rest
        .strip_prefix(['=', ':'])
        .unwrap_or(rest)
        .trim_start_matches(BLANK);
    Some((unescape(name)?, unescape(value)?))
}

fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let decoded_char = match character {
            '\\' => match characters.next()? {
                't' => '\t',
                'n' => '\n',
                'r' => '\r',
                'f' => '\u{c}',
                'u' => {
                    let digits = characters.as_str().get(..4)?;
                    units.push(parse_hex(digits.as_bytes())?);
                    characters = characters.as_str()[4..].chars();
                    continue;
                }
                other => other,
            },
            other => other,
        };
        units.extend_from_slice(decoded_char.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each result is that of `Properties.load`.
    #[test]
    fn an_entry_is_parsed_as_in_java() {
        for (text, name, value) in [
            ("Truth = Beauty", "Truth", "Beauty"),
            (" Truth:Beauty", "Truth", "Beauty"),
            ("Truth\t\x0c :Beauty ", "Truth", "Beauty "),
            ("Truth Beauty", "Truth", "Beauty"),
            ("cheeses", "cheeses", ""),
            ("a = = b # c", "a", "= b # c"),
            ("a\u{a0}=\u{a0}b", "a\u{a0}", "\u{a0}b"),
            (r"\:\=\ =\u0061\t\n\r\f\b\\", ":= ", "a\t\n\r\x0cb\\"),
            ("a=1,\\\n  2,\\\r\n\t3,\\\r#4\\\n\n", "a", "1,2,3,#4"),
            ("a=b\\", "a", "b"),
            ("# one\\\na=b\r ! two\\u\r\n \n", "a", "b"),
            (r"a=\uD83D\ude00", "a", "😀"),
            ("a=\\ud83d\\\n  \\ude00😀", "a", "😀😀"),
        ] {
            let expected = vec![(name.to_owned(), value.to_owned())];
            assert_eq!(parse_properties(text), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn a_malformed_escape_is_reported_with_its_line() {
        for value in [r"C:\users", r"\u12", r"\u+123", r"\uu0061", r"\u123ä"] {
            let text = format!("# one\r\na=b\\\n  c\rd={value}\n");
            assert_eq!(parse_properties(&text), Err(MalformedEscape(4)), "{value}");
        }
    }
}
