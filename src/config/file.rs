//! The configuration file that is read where none is named.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::layers::{Overrides, names_servers};
use super::messages::usage_error;
use crate::core::quote;
use crate::error::Result;

pub(crate) const DEFAULT_FILE: &str = "outbox-tailer.toml";
/// Where it is looked for. Packages put it into the second.
pub(crate) const FOLDERS: [&str; 2] = [".", "/etc/outbox-tailer"];

/// The file of the first folder that has one.
///
/// # Errors
/// A mistake when somebody else may have put it there.
pub(crate) fn file_in(
    folders: &[&str],
    env: &[(String, String)],
    flags: &Overrides,
) -> Result<Option<PathBuf>> {
    for folder in folders {
        let found = file_beside(Path::new(folder), env.iter().cloned(), flags)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The file that is in the folder, if there is need of one: who names both servers by the environment or by
/// flags has a whole configuration, and a file that happens to lie there does not change it.
///
/// # Errors
/// A mistake when somebody else may have put it there.
pub(crate) fn file_beside(
    folder: &Path,
    env: impl Iterator<Item = (String, String)>,
    flags: &Overrides,
) -> Result<Option<PathBuf>> {
    let path = folder.join(DEFAULT_FILE);
    // Of the name itself, which may be a link.
    let Ok(entry) = std::fs::symlink_metadata(&path) else { return Ok(None) };
    if entry.is_dir() {
        return Ok(None);
    }
    let name = path.strip_prefix(".").unwrap_or(&path).display();
    let option = quote::option("--config", &name);
    if names_servers(env, flags) {
        tracing::info!("ignoring {name} because flags or environment variables specify both PostgreSQL and Kafka; pass {option} to read it");
        return Ok(None);
    }
    // It names programs that are run.
    let ours = [0, rustix::process::geteuid().as_raw()].contains(&entry.uid());
    let everybody_writes = std::fs::metadata(&path).is_ok_and(|file| file.mode() & 0o002 != 0);
    if everybody_writes || !ours {
        return Err(usage_error(
                    format!("configuration file {name} is owned by another user or is world-writable"),
                    format!("if you trust it, pass {option}"),
                ));
    }
    Ok(Some(path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_file_beside_us_is_read_where_one_is_needed() {
        let folder = std::env::temp_dir().join(format!("outbox-tailer-beside-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let look = |env: &[(&str, &str)], flags: &Overrides| {
            let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            file_beside(&folder, env, flags)
        };
        let none = Overrides::default();
        assert_eq!(look(&[], &none).unwrap(), None);
        let in_both = || file_in(&["/nowhere", folder.to_str().unwrap()], &[], &none).unwrap();
        assert_eq!(in_both(), None);
        let file = folder.join(DEFAULT_FILE);
        std::fs::write(&file, "").unwrap();
        assert_eq!(look(&[], &none).unwrap(), Some(file.clone()));
        assert_eq!(in_both(), Some(file.clone()));
        let url = ("OUTBOX_TAILER_POSTGRES_URL", "postgres://u@h/d");
        assert_eq!(look(&[url], &none).unwrap(), Some(file.clone()));
        assert_eq!(look(&[url, ("OUTBOX_TAILER_KAFKA_BROKERS", "")], &none).unwrap(), Some(file.clone()));
        assert_eq!(look(&[url, ("OUTBOX_TAILER_BROKERS", "k")], &none).unwrap(), None);
        let flags = Overrides { brokers: Some("k".to_owned()), ..Overrides::default() };
        assert_eq!(look(&[url], &flags).unwrap(), None);
        // Ours, also in a folder where everybody may write; not where everybody may write the file.
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(look(&[], &none).unwrap(), Some(file.clone()));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o666)).unwrap();
        assert!(look(&[], &none).unwrap_err().line().contains("--config"));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
