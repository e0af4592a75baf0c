//! `observe.runbook_url`, and where the manual is without it.

use std::sync::LazyLock;

use serde::{Deserialize, Deserializer};

use super::validation::from_text;

/// The page whose address is configured.
const OPERATIONS: &str = "operations.md";

/// The address of `docs/operations.md`. It can have a query, unlike the URL of a server that the
/// worker itself calls.
#[derive(Debug, Clone)]
pub struct RunbookUrl(String);

impl RunbookUrl {
    fn parse(text: &str) -> Result<Self, String> {
        let rest = (text.strip_prefix("https://")).or_else(|| text.strip_prefix("http://"));
        if rest.is_none_or(|rest| rest.is_empty() || rest.starts_with(['/', '?'])) {
            return Err("must begin with http:// or https:// and a host".into());
        }
        if text.contains(|c: char| c == '#' || c.is_whitespace() || c.is_control()) {
            return Err("must contain no # and no whitespace".into());
        }
        Ok(RunbookUrl(text.to_owned()))
    }

    /// Returns the address of a section such as `docs/operations.md#a-lost-slot`. That of another
    /// page is known only if the configured address has the file's name.
    pub(crate) fn link(&self, section: &str) -> Option<String> {
        let section = section.strip_prefix("docs/")?;
        let (page, anchor) = section.split_at(section.find('#').unwrap_or(section.len()));
        if page == OPERATIONS {
            return Some(format!("{}{anchor}", self.0));
        }
        let (before, after) = self.0.rsplit_once(OPERATIONS)?;
        Some(format!("{before}{page}{after}{anchor}"))
    }
}

impl<'de> Deserialize<'de> for RunbookUrl {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from_text(from, Self::parse)
    }
}

/// Says where the directory `docs` is. The packages install it under the program's prefix, and the
/// container image lacks it.
pub(crate) fn manual_location() -> &'static str {
    static LOCATION: LazyLock<String> = LazyLock::new(|| {
        let program = std::env::current_exe().unwrap_or_default();
        let prefix = program.ancestors().nth(2);
        match prefix.map(|prefix| prefix.join("share/doc/outbox-tailer")) {
            Some(installed) if installed.join("docs").is_dir() => installed.display().to_string(),
            _ => "the source code and the release packages".to_owned(),
        }
    });
    &LOCATION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_web_address_without_a_fragment_is_valid() {
        for text in [
            "",
            "javascript:alert(1)",
            "file:///usr/share/doc",
            "//wiki/operations.md",
            " https://wiki",
            "https://",
            "https:///operations.md",
            "https://wiki/operations.md#top",
            "https://wiki/a b",
            "https://wiki/\x1b[2J",
        ] {
            assert!(RunbookUrl::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn other_pages_are_linked_only_if_the_address_has_the_name_of_the_file() {
        let link = |url, section| RunbookUrl::parse(url).unwrap().link(section);
        let (git, wiki) = ("https://git/docs/operations.md?at=v1", "http://wiki/Outbox");
        assert_eq!(
            link(git, "docs/operations.md#a-lost-slot").unwrap(),
            "https://git/docs/operations.md?at=v1#a-lost-slot"
        );
        assert_eq!(
            link(git, "docs/migration.md").unwrap(),
            "https://git/docs/migration.md?at=v1"
        );
        assert_eq!(
            link(wiki, "docs/operations.md#a-lost-slot").unwrap(),
            "http://wiki/Outbox#a-lost-slot"
        );
        assert_eq!(link(wiki, "docs/commands.md#handback"), None);
    }
}
