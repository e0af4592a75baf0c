//! Reads libpq's password file (PostgreSQL manual, "The Password File"), whose lines are
//! `host:port:database:user:password`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tokio_postgres::config::Host;

use super::text;
use crate::error::{Error, Result};

/// Returns the password for the URL's hosts. Fails if the file is unreadable, has no matching
/// entry, or has different passwords for the hosts.
pub(super) fn password(path: &Path, url: &tokio_postgres::Config) -> Result<Vec<u8>> {
    let text = text::read(path, "postgres.url passfile")?;
    let user = url.get_user().unwrap_or_default();
    let database = url.get_dbname().unwrap_or(user);
    let ports = url.get_ports();
    let mut found = Vec::new();
    for (at, host) in url.get_hosts().iter().enumerate() {
        let host = match host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(path) => path.display().to_string(),
        };
        let port = ports.get(at).or(ports.first()).unwrap_or(&5432).to_string();
        found.extend(
            text.lines()
                .find_map(|line| entry(line, [&host, &port, database, user])),
        );
    }
    found.dedup();
    let problem = match found.len() {
        0 => "no entry for this host, port, database and user",
        1 => return Ok(found.remove(0).into_bytes()),
        _ => {
            "different passwords for the listed hosts, but the worker needs the same password for all of them"
        }
    };
    Err(Error::usage(format!(
        "postgres.url: passfile {} has {problem}",
        path.display()
    )))
}

/// Returns the password from `~/.pgpass`. Like libpq, it ignores that file if other users have
/// access to it.
pub(super) fn password_from_pgpass(home: &Path, url: &tokio_postgres::Config) -> Option<Vec<u8>> {
    let path = home.join(".pgpass");
    let is_private = path.metadata().ok()?.permissions().mode() & 0o077 == 0;
    is_private.then(|| password(&path, url).ok())?
}

/// Returns the password in a line, if the line matches the wanted host, port, database and user.
fn entry(line: &str, wanted: [&str; 4]) -> Option<String> {
    let mut chars = line.trim_end_matches('\r').chars();
    for wanted in wanted {
        let is_wildcard = chars.as_str().starts_with("*:");
        let field = unescape_until(&mut chars, Some(':'));
        // In a password file, `localhost` also matches Unix sockets.
        if !(is_wildcard || field == wanted || (wanted.starts_with('/') && field == "localhost")) {
            return None;
        }
    }
    Some(unescape_until(&mut chars, None))
        .filter(|password| !password.is_empty() && !line.starts_with('#'))
}

/// Consumes and returns the text up to an unescaped `end`.
fn unescape_until(chars: &mut std::str::Chars<'_>, end: Option<char>) -> String {
    let mut plain = String::new();
    while let Some(c) = chars.next().filter(|c| Some(*c) != end) {
        plain.push(if c == '\\' {
            chars.next().unwrap_or(c)
        } else {
            c
        });
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pgpass_is_used_only_if_it_is_private() {
        let home = std::env::temp_dir().join(format!("outbox-tailer-home-{}", std::process::id()));
        std::fs::create_dir_all(&home).unwrap();
        let (file, url) = (home.join(".pgpass"), "postgres://u@h/d".parse().unwrap());
        assert_eq!(password_from_pgpass(&home, &url), None);
        std::fs::write(&file, "other:*:*:*:y\nh:*:d:u:x\n").unwrap();
        for (mode, password) in [(0o600, Some(b"x".to_vec())), (0o640, None)] {
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(password_from_pgpass(&home, &url), password, "{mode:o}");
        }
        std::fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn a_line_applies_if_its_four_fields_match() {
        let of = |line: &str| entry(line, ["::1", "5432", "shop", "tailer"]);
        assert_eq!(
            of(r"\:\:1:5432:shop:tailer:a\:b\\c:d").as_deref(),
            Some(r"a:b\c:d")
        );
        assert_eq!(of("*:*:*:tailer:x\r").as_deref(), Some("x"));
        for line in [
            "",
            "# a:b:c:d:e",
            "*:5433:*:*:x",
            "*:*:*:other:x",
            "*:*:*:*:",
            "*:*:*:*",
        ] {
            assert_eq!(of(line), None, "{line}");
        }
        assert_eq!(
            entry("localhost:*:*:*:x", ["/run/postgresql", "1", "d", "u"]).as_deref(),
            Some("x")
        );
    }
}
