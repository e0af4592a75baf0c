//! Finds the configuration file when `--config` is not given.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::layers::{Overrides, specifies_both_servers};
use super::messages::usage_error;
use crate::core::quote;
use crate::error::Result;

pub(crate) const DEFAULT_FILE: &str = "outbox-tailer.toml";
/// The directories to search, in order. Packages install the file in the second one.
pub(crate) const SEARCH_DIRECTORIES: [&str; 2] = [".", "/etc/outbox-tailer"];

/// Returns the configuration file in the first directory that has one. Fails if another user could
/// have written that file.
pub(crate) fn find_config_file(
    folders: &[&str],
    env: &[(String, String)],
    flags: &Overrides,
) -> Result<Option<PathBuf>> {
    for folder in folders {
        let found = config_file_in(Path::new(folder), env.iter().cloned(), flags)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Returns the configuration file in `folder`, unless flags or environment variables specify both
/// PostgreSQL and Kafka. Such a configuration is complete, and a file that happens to be present
/// must not change it.
///
/// Fails if another user could have written the file.
pub(crate) fn config_file_in(
    folder: &Path,
    env: impl Iterator<Item = (String, String)>,
    flags: &Overrides,
) -> Result<Option<PathBuf>> {
    let path = folder.join(DEFAULT_FILE);
    // The owner of the directory entry matters, even if it is a symbolic link.
    let Ok(entry) = std::fs::symlink_metadata(&path) else {
        return Ok(None);
    };
    if entry.is_dir() {
        return Ok(None);
    }
    let name = path.strip_prefix(".").unwrap_or(&path).display();
    let option = quote::option("--config", &name);
    if specifies_both_servers(env, flags) {
        tracing::info!(
            "ignoring {name} because flags or environment variables specify both PostgreSQL and Kafka; pass {option} to read it"
        );
        return Ok(None);
    }
    // The file must be trusted, because it can name programs to run.
    let has_trusted_owner = [0, rustix::process::geteuid().as_raw()].contains(&entry.uid());
    let is_world_writable = std::fs::metadata(&path).is_ok_and(|file| file.mode() & 0o002 != 0);
    if is_world_writable || !has_trusted_owner {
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
    fn the_default_file_is_used_only_if_needed_and_trusted() {
        let folder =
            std::env::temp_dir().join(format!("outbox-tailer-beside-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let find = |env: &[(&str, &str)], flags: &Overrides| {
            let env = env
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            config_file_in(&folder, env, flags)
        };
        let none = Overrides::default();
        assert_eq!(find(&[], &none).unwrap(), None);
        let in_both =
            || find_config_file(&["/nowhere", folder.to_str().unwrap()], &[], &none).unwrap();
        assert_eq!(in_both(), None);
        let file = folder.join(DEFAULT_FILE);
        std::fs::write(&file, "").unwrap();
        assert_eq!(find(&[], &none).unwrap(), Some(file.clone()));
        assert_eq!(in_both(), Some(file.clone()));
        let url = ("OUTBOX_TAILER_POSTGRES_URL", "postgres://u@h/d");
        assert_eq!(find(&[url], &none).unwrap(), Some(file.clone()));
        assert_eq!(
            find(&[url, ("OUTBOX_TAILER_KAFKA_BROKERS", "")], &none).unwrap(),
            Some(file.clone())
        );
        assert_eq!(
            find(&[url, ("OUTBOX_TAILER_BROKERS", "k")], &none).unwrap(),
            None
        );
        let flags = Overrides {
            brokers: Some("k".to_owned()),
            ..Overrides::default()
        };
        assert_eq!(find(&[url], &flags).unwrap(), None);
        // A world-writable directory is accepted, but a world-writable file is not.
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(find(&[], &none).unwrap(), Some(file.clone()));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o666)).unwrap();
        assert!(find(&[], &none).unwrap_err().line().contains("--config"));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
