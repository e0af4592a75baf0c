//! Formats a number together with its noun.

use std::fmt::Display;

/// Returns `1 row` or `2 rows`, for a noun whose plural ends in "s".
pub fn counted(count: impl Display, noun: &str) -> String {
    counted_as(count, noun, &format!("{noun}s"))
}

/// Returns the count followed by `singular` or `plural`, which may include a verb: `1 entry is`.
pub fn counted_as(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_takes_the_singular() {
        assert_eq!(
            [0, 1, 11].map(|count| counted(count, "row")),
            ["0 rows", "1 row", "11 rows"]
        );
        assert_eq!(counted_as(1, "entry is", "entries are"), "1 entry is");
    }
}
