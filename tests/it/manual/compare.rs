//! Compares a command's output with a manual page, ignoring values that change between runs.

use std::sync::LazyLock;

use regex::Regex;

/// Patterns for values that change between runs, and their placeholders.
static VARIES: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let all = [
        (r"\b[0-9A-F]{1,8}/[0-9A-F]{4,8}\b", "LSN"),
        (
            r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(Z|\+\d\d)?",
            "TIME",
        ),
        (r"PID \d+", "PID"),
        (r"^(worker +)\S+:\d+", "${1}HOST"),
        (r"\b\d+(\.\d+)? (ms|s|B|KiB|MiB)\b", "AMOUNT"),
    ];
    all.into_iter()
        .map(|(pattern, name)| (Regex::new(pattern).unwrap(), name))
        .collect()
});

fn normalize(line: &str) -> String {
    let line = line.trim_end().to_owned();
    VARIES.iter().fold(line, |line, (pattern, name)| {
        pattern.replace_all(&line, *name).into_owned()
    })
}

/// Returns whether `printed` matches `shown`, in which `...` matches any text or, on its own line,
/// any number of lines. If `more` is set, extra lines may follow.
pub fn output_matches(shown: &[String], printed: &[&str], more: bool) -> bool {
    let Some((first, rest)) = shown.split_first() else {
        return more || printed.is_empty();
    };
    if first == "..." {
        return (0..=printed.len()).any(|skipped| output_matches(rest, &printed[skipped..], more));
    }
    let Some((line, others)) = printed.split_first() else {
        return false;
    };
    line_matches(first, line) && output_matches(rest, others, more)
}

fn line_matches(shown: &str, printed: &str) -> bool {
    let parts: Vec<String> = shown
        .split("...")
        .map(|part| regex::escape(&normalize(part)))
        .collect();
    // Normalizing trimmed the trailing whitespace of each part.
    let pattern = Regex::new(&format!("^{}$", parts.join(r"\s*.*"))).unwrap();
    pattern.is_match(&normalize(printed))
}
