//! libpq's password file (PostgreSQL manual, "The Password File"): `host:port:database:user:password`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tokio_postgres::config::Host;

use super::text;
use crate::error::{Error, Result};

/// The password for the URL's hosts; it is one for all of them.
///
/// # Errors
/// A mistake when the file cannot be read, or has none.
pub(super) fn password(path: &Path, url: &tokio_postgres::Config) -> Result<Vec<u8>> {
    let text = text::read(path, "postgres.url passfile")?;
    let user = url.get_user().unwrap_or_default();
    let database = url.get_dbname().unwrap_or(user);
    let ports = url.get_ports();
    let mut found: Vec<String> = Vec::new();
    for (i, host) in url.get_hosts().iter().enumerate() {
        let host = match host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(path) => path.display().to_string(),
        };
        let port = ports.get(i).or(ports.first()).copied().unwrap_or(5432).to_string();
        let entry = text.lines().find_map(|line| entry(line, [&host, &port, database, user]));
        found.extend(entry.filter(|password| !found.contains(password)));
    }
    let wrong = |what: &str| Error::mistake(format!("postgres.url: passfile {} has {what}", path.display()));
    match found.len() {
        0 => Err(wrong("no entry for this host, port, database and user")),
        1 => Ok(found.remove(0).into_bytes()),
        _ => Err(wrong("different passwords for the listed hosts, but the worker needs the same password for all of them")),
    }
}

/// Of `~/.pgpass`, which libpq takes unasked unless others may read it.
pub(super) fn password_at_home(home: &Path, url: &tokio_postgres::Config) -> Option<Vec<u8>> {
    let path = home.join(".pgpass");
    let is_private = std::fs::metadata(&path).is_ok_and(|file| file.permissions().mode() & 0o077 == 0);
    if is_private { password(&path, url).ok() } else { None }
}

/// The password of a line, if it is for these.
fn entry(line: &str, wanted: [&str; 4]) -> Option<String> {
    if line.starts_with('#') {
        return None;
    }
    let mut rest = line.trim_end_matches('\r');
    for wanted in wanted {
        let (field, behind) = field(rest)?;
        // The file says localhost for Unix sockets.
        let same = field == wanted || (wanted.starts_with('/') && field == "localhost");
        if !same && !rest.starts_with("*:") {
            return None;
        }
        rest = behind;
    }
    Some(unescaped(rest)).filter(|password| !password.is_empty())
}

/// What stands before the next colon that has no backslash, and what behind it.
fn field(text: &str) -> Option<(String, &str)> {
    let mut escaped = false;
    let end = text.find(|c| {
        let ends = c == ':' && !escaped;
        escaped = c == '\\' && !escaped;
        ends
    })?;
    Some((unescaped(&text[..end]), &text[end + 1..]))
}

fn unescaped(text: &str) -> String {
    let mut chars = text.chars();
    let mut plain = String::new();
    while let Some(c) = chars.next() {
        plain.push(if c == '\\' { chars.next().unwrap_or(c) } else { c });
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_at_home_counts_where_only_its_owner_may_read_it() {
        let home = std::env::temp_dir().join(format!("outbox-tailer-home-{}", std::process::id()));
        std::fs::create_dir_all(&home).unwrap();
        let (file, url) = (home.join(".pgpass"), "postgres://u@h/d".parse().unwrap());
        assert_eq!(password_at_home(&home, &url), None);
        std::fs::write(&file, "other:*:*:*:y\nh:*:d:u:x\n").unwrap();
        for (mode, password) in [(0o600, Some(b"x".to_vec())), (0o640, None)] {
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(password_at_home(&home, &url), password, "{mode:o}");
        }
        std::fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn a_line_counts_when_its_four_fields_fit() {
        let of = |line: &str| entry(line, ["::1", "5432", "shop", "tailer"]);
        assert_eq!(of(r"\:\:1:5432:shop:tailer:a\:b\\c:d").as_deref(), Some(r"a:b\c:d"));
        assert_eq!(of("*:*:*:tailer:x\r").as_deref(), Some("x"));
        for line in ["", "# a:b:c:d:e", "*:5433:*:*:x", "*:*:*:other:x", "*:*:*:*:", "*:*:*:*"] {
            assert_eq!(of(line), None, "{line}");
        }
        assert_eq!(entry("localhost:*:*:*:x", ["/run/postgresql", "1", "d", "u"]).as_deref(), Some("x"));
    }
}
