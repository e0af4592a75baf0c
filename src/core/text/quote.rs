//! Quotes data for the place where it is shown, so that it never becomes a command.
//!
//! | The data goes into | Use |
//! |---|---|
//! | a message or a log line | [`value`] for an id or a key, [`text`] for anything else |
//! | a suggested shell command | [`Command`] |
//! | a suggested SQL statement | [`identifier`], [`literal`], or [`sql`] if the server has quoted it |
//!
//! The output of these functions never contains a control character, a bidirectional control or a
//! backtick, so it can be placed between backticks in a message.

use std::borrow::Cow;
use std::fmt;

/// Returns whether `c` controls a terminal, breaks a line, changes the direction of the text, or has no width.
///
/// The joiners U+200C and U+200D are not included: ordinary Persian text and emoji need them.
pub fn is_hidden(c: char) -> bool {
    c.is_control()
        // The property Bidi_Control (Unicode Standard Annex #9, section 2).
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        || matches!(c, '\u{200b}' | '\u{2028}' | '\u{2029}' | '\u{2060}' | '\u{feff}')
}

fn needs_escape(c: char) -> bool {
    is_hidden(c) || c == '`'
}

/// Escapes data for a message or a log line: [hidden](is_hidden) characters, and backticks, which delimit commands there.
///
/// A newline becomes `\n` and ESC becomes `\u{1b}`. Escaping a result again does not change it.
pub fn text(data: &str) -> Cow<'_, str> {
    escape(data, needs_escape, rust_escape)
}

/// Escapes an id or a key for a message, and quotes it unless it is one plain word.
///
/// The quotes show where the data ends. The result can be pasted into any shell as the argument of a command that compares
/// it with [`denotes`].
pub fn value(data: &str) -> String {
    shell(&text(data)).into_owned()
}

/// Returns whether a command-line argument is `data`, either literally or as [`value`] has printed it.
pub fn denotes(argument: &str, data: &str) -> bool {
    argument == data || argument == text(data)
}

/// Escapes the characters beyond ASCII, for a database whose encoding lacks some of them. The
/// escapes need no quotes, so a suggested command stays valid.
pub fn ascii(data: &str) -> String {
    escape(
        data,
        |c| !c.is_ascii(),
        |c| format!("U+{:04X}", u32::from(c)),
    )
    .into_owned()
}

/// Returns whether the database's copy of `data` can be `stored`, which is either the same or [`ascii`].
pub fn is_stored_as(data: &str, stored: &str) -> bool {
    data == stored || (!data.is_ascii() && ascii(data) == stored)
}

/// Escapes the [hidden](is_hidden) characters of finished output, except newlines and tabs.
///
/// The escapes have JSON's syntax, so a JSON document keeps its value.
pub fn lines(output: &str) -> Cow<'_, str> {
    escape(
        output,
        |c| is_hidden(c) && !matches!(c, '\n' | '\t'),
        |c| format!("\\u{:04x}", u32::from(c)),
    )
}

/// Escapes the [hidden](is_hidden) characters of a finished line, and keeps its backticks.
pub fn visible(line: &str) -> Cow<'_, str> {
    escape(line, is_hidden, rust_escape)
}

/// Replaces each character that `is_escaped` selects with its `escape`.
fn escape(
    data: &str,
    is_escaped: impl Fn(char) -> bool,
    escape: impl Fn(char) -> String,
) -> Cow<'_, str> {
    if !data.contains(&is_escaped) {
        return data.into();
    }
    let mut out = String::new();
    for c in data.chars() {
        if is_escaped(c) {
            out += &escape(c)
        } else {
            out.push(c)
        }
    }
    out.into()
}

fn rust_escape(c: char) -> String {
    if c == '`' {
        c.escape_unicode().to_string()
    } else {
        c.escape_default().to_string()
    }
}

/// A command that is suggested to an operator. `Display` prints it on one line, quoted for a POSIX shell.
///
/// The program and its flags are constants. Everything else is an argument and is quoted.
///
/// ```
/// use outbox_tailer::core::quote::Command;
///
/// let command = Command::tailer("init").option("--adopt-slot", "old slot").flag("--from-now");
/// assert_eq!(command.to_string(), "outbox-tailer init --adopt-slot 'old slot' --from-now");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Command {
    line: String,
    /// The positional arguments, which are printed after all options.
    operands: Vec<String>,
}

#[cfg(feature = "worker")]
impl serde::Serialize for Command {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "worker")]
impl<'de> serde::Deserialize<'de> for Command {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Command::of(text(&String::deserialize(deserializer)?)))
    }
}

impl Command {
    fn of(line: impl Into<String>) -> Self {
        Command {
            line: line.into(),
            operands: Vec::new(),
        }
    }

    /// Starts a command with constant words, such as `kafka-topics.sh --alter`.
    pub fn new(program: &'static str) -> Self {
        Command::of(program)
    }

    /// Starts a command of this program, such as `recover --accept-identity`.
    pub fn tailer(subcommand: &'static str) -> Self {
        Command::new("outbox-tailer").flag(subcommand)
    }

    /// Wraps an SQL statement whose names and values are already quoted.
    pub fn sql(statement: &str) -> Self {
        Command::of(sql(statement))
    }

    fn append(mut self, words: &str) -> Self {
        self.line += &format!(" {words}");
        self
    }

    /// Appends constant words, unquoted.
    pub fn flag(self, words: &'static str) -> Self {
        self.append(words)
    }

    /// Appends an [`option`] with its value.
    pub fn option(self, name: &'static str, value: impl fmt::Display) -> Self {
        self.append(&option(name, value))
    }

    /// Appends `--name 'value'`, with quotes even if the value needs none.
    pub fn quoted_option(self, name: &'static str, value: &str) -> Self {
        self.append(name).append(&in_shell_quotes(value))
    }

    /// Adds a positional argument. If one could be mistaken for an option, `--` precedes them all.
    pub fn operand(mut self, value: impl fmt::Display) -> Self {
        self.operands.push(value.to_string());
        self
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.line)?;
        if self.operands.iter().any(|operand| operand.starts_with('-')) {
            f.write_str(" --")?;
        }
        self.operands
            .iter()
            .try_for_each(|operand| write!(f, " {}", shell(operand)))
    }
}

/// Returns `--name value`, or `--name=value` if the value could be mistaken for an option.
pub fn option(name: &'static str, value: impl fmt::Display) -> String {
    let value = value.to_string();
    let separator = if value.starts_with('-') && name.starts_with("--") {
        '='
    } else {
        ' '
    };
    format!("{name}{separator}{}", shell(&value))
}

/// Quotes one word for a shell, unless it needs no quotes.
///
/// A word with a hidden character or a backtick is written as `$'...'` (POSIX.1-2024, Shell Command Language, 2.2.4). A
/// shell that predates that syntax reads it as a different word, but still as one word.
pub fn shell(word: &str) -> Cow<'_, str> {
    let plain = |c: char| c.is_alphanumeric() || "_-./:,@+=#".contains(c);
    // zsh expands a leading `=`, and a leading `#` starts a comment.
    if !word.is_empty() && !word.starts_with(['=', '#']) && word.chars().all(plain) {
        return word.into();
    }
    in_shell_quotes(word).into()
}

fn in_shell_quotes(word: &str) -> String {
    if word.contains(needs_escape) {
        let octal = |c: char| {
            c.to_string()
                .bytes()
                .map(|byte| format!("\\{byte:03o}"))
                .collect()
        };
        return format!(
            "$'{}'",
            escape(word, |c| needs_escape(c) || matches!(c, '\'' | '\\'), octal)
        );
    }
    let (mut out, mut chars) = (String::new(), word.chars().peekable());
    while let Some(c) = chars.next() {
        match c {
            '\'' => out += r"'\''",
            // fish reads `\'` and `\\` as escapes even between single quotes.
            '\\' if matches!(chars.peek(), None | Some('\'' | '\\')) => out += r"'\\'",
            _ => out.push(c),
        }
    }
    format!("'{out}'")
}

/// The key words that `quote_ident` quotes in PostgreSQL 18: those whose `catcode` in `pg_get_keywords()` is not `U`.
const KEY_WORDS: &str = "all analyse analyze and any array as asc asymmetric authorization between bigint binary bit \
    boolean both case cast char character check coalesce collate collation column concurrently constraint create cross \
    current_catalog current_date current_role current_schema current_time current_timestamp current_user dec decimal \
    default deferrable desc distinct do else end except exists extract false fetch float for foreign freeze from full \
    grant greatest group grouping having ilike in initially inner inout int integer intersect interval into is isnull \
    join json json_array json_arrayagg json_exists json_object json_objectagg json_query json_scalar json_serialize \
    json_table json_value lateral leading least left like limit localtime localtimestamp merge_action national natural \
    nchar none normalize not notnull null nullif numeric offset on only or order out outer overlaps overlay placing \
    position precision primary real references returning right row select session_user setof similar smallint some \
    substring symmetric system_user table tablesample then time timestamp to trailing treat trim true union unique user \
    using values varchar variadic verbose when where window with xmlattributes xmlconcat xmlelement xmlexists xmlforest \
    xmlnamespaces xmlparse xmlpi xmlroot xmlserialize xmltable";

/// Quotes one SQL identifier if it needs quotes, as `quote_ident` does. Quote a schema and a table separately.
pub fn identifier(name: &str) -> Cow<'_, str> {
    let is_plain = name.starts_with(|c: char| !c.is_ascii_digit())
        && name
            .chars()
            .all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
        && !KEY_WORDS.split(' ').any(|word| word == name);
    if is_plain {
        name.into()
    } else {
        quoted_identifier(name).into()
    }
}

/// Quotes one SQL identifier, whether it needs quotes or not.
pub fn quoted_identifier(name: &str) -> String {
    delimited(name, '"')
}

/// Quotes an SQL string constant. The result does not depend on `standard_conforming_strings`.
pub fn literal(value: &str) -> String {
    delimited(value, '\'')
}

/// Escapes data for an SQL comment, so that it can neither end the comment nor start a nested one.
pub fn comment(data: &str) -> String {
    text(data).replace('*', r"\u{2a}")
}

/// Writes `U&"..."` or `E'...'` if escapes are needed (PostgreSQL manual, 4.1.1 and 4.1.2.2).
fn delimited(content: &str, quote: char) -> String {
    let is_literal = quote == '\'';
    let escapes = content.contains(needs_escape) || (is_literal && content.contains('\\'));
    let (prefix, unicode) = if is_literal {
        ("E", r"\u")
    } else {
        ("U&", r"\")
    };
    let prefix = if escapes { prefix } else { "" };
    let doubled = escape(
        content,
        |c| c == quote || (escapes && c == '\\'),
        |c| format!("{c}{c}"),
    );
    // Every character that needs an escape is in the Basic Multilingual Plane, so four digits suffice.
    let escaped = escape(&doubled, needs_escape, |c| {
        format!("{unicode}{:04X}", u32::from(c))
    });
    format!("{prefix}{quote}{escaped}{quote}")
}

/// Makes SQL that is already quoted printable on one line, without changing its meaning.
///
/// `quote_ident`, `quote_literal` and `regclass` leave control characters and backticks as they are. This rewrites such a name
/// as `U&"..."`, and such a string as `E'...'`.
pub fn sql(quoted: &str) -> String {
    rewrite_sql(quoted, false)
}

/// Makes an already quoted SQL script printable like [`sql`], but keeps the newlines that are not
/// part of an identifier.
pub fn sql_script(script: &str) -> String {
    rewrite_sql(script, true)
}

fn rewrite_sql(mut rest: &str, keeps_newlines: bool) -> String {
    let unquoted = if keeps_newlines { lines } else { visible };
    let mut out = String::with_capacity(rest.len());
    while let Some(start) = rest.find(['"', '\'', '-']) {
        out.push_str(&unquoted(&rest[..start]));
        rest = &rest[start..];
        let first = char::from(rest.as_bytes()[0]);
        let length = match first {
            '-' if rest.starts_with("--") => rest.find('\n').unwrap_or(rest.len()),
            '-' => 1,
            quote => match delimited_length(rest, quote) {
                Some(length) => length,
                None => break,
            },
        };
        let token;
        (token, rest) = rest.split_at(length);
        let is_kept = |c: char| keeps_newlines && first == '\'' && matches!(c, '\n' | '\t');
        if first == '-' || !token.contains(|c| needs_escape(c) && !is_kept(c)) {
            out.push_str(&unquoted(token));
            continue;
        }
        let mut content =
            token[1..length - 1].replace(&format!("{first}{first}"), &first.to_string());
        // `quote_literal` writes a string with backslashes as `E'...'`, and uses no escape but `\\` in it.
        if first == '\'' && out.ends_with('E') {
            out.pop();
            content = content.replace(r"\\", r"\");
        }
        out.push_str(&delimited(&content, first));
    }
    out.push_str(&unquoted(rest));
    out
}

/// Returns the length of the quoted token at the start of `sql`, in which a doubled quote stands for itself.
fn delimited_length(sql: &str, quote: char) -> Option<usize> {
    let mut end = 0;
    while sql[end..].starts_with(quote) {
        end += sql[end + 1..].find(quote)? + 2;
    }
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_no_controls_and_no_backticks() {
        assert_eq!(text("é 😀 a\\b"), "é 😀 a\\b");
        let escaped = text("`id`\x1b[2J\r\n\u{9b}\u{202e}\u{61c}\u{2028}");
        assert_eq!(
            escaped,
            r"\u{60}id\u{60}\u{1b}[2J\r\n\u{9b}\u{202e}\u{61c}\u{2028}"
        );
        assert_eq!(text(&escaped), escaped);
        assert_eq!(visible("run `x`\n"), r"run `x`\n");
        assert_eq!(lines("\"\u{202e}\u{9b}\"\n"), "\"\\u202e\\u009b\"\n");
        assert_eq!(["é-7", "a b\n"].map(value), ["é-7", r"'a b\n'"]);
    }

    #[test]
    fn arguments_are_quoted_and_never_become_options() {
        let skip = |id| {
            Command::tailer("skip")
                .operand(id)
                .option("--reason", id)
                .to_string()
        };
        assert_eq!(skip("7"), "outbox-tailer skip --reason 7 7");
        assert_eq!(skip("-5"), "outbox-tailer skip --reason=-5 -- -5");
        let words = ["", "x; echo y", "it's", "=ls", r"a\", "a\n'`"].map(shell);
        assert_eq!(
            words,
            [
                "''",
                "'x; echo y'",
                r"'it'\''s'",
                "'=ls'",
                r"'a'\\''",
                r"$'a\012\047\140'"
            ]
        );
    }

    #[test]
    fn sql_names_and_values_are_quoted() {
        let names = ["outbox", "user", "Out\"box", "1a", "a\\b", "a\\\n`"].map(identifier);
        let expected = [
            "outbox",
            r#""user""#,
            r#""Out""box""#,
            r#""1a""#,
            r#""a\b""#,
            r#"U&"a\\\000A\0060""#,
        ];
        assert_eq!(names, expected);
        assert_eq!(
            ["it's", "a\\", "a\n"].map(literal),
            ["'it''s'", r"E'a\\'", r"E'a\u000A'"]
        );
        assert_eq!(
            sql("GRANT '\"' ON \"A\".\"b\"\"\n\" TO x"),
            r#"GRANT '"' ON "A".U&"b""\000A" TO x"#
        );
        assert_eq!(
            sql("f('a''\n', E'\\\\\n')"),
            r"f(E'a''\u000A', E'\\\u000A')"
        );
        assert_eq!(
            sql_script("-- it's\nf('\n', \"\n\");"),
            "-- it's\nf('\n', U&\"\\000A\");"
        );
    }
}
