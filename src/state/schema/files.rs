//! Joins the numbered files of `migrations/worker` to the statement that creates or upgrades the schema.
//!
//! Read "Adding a version" in `docs/stored-state.md` before you add a file. An ordinary UPDATE in it can void
//! the dates by which `prune` and `recover` decide.

/// Each version with the statement that leads to it. The first creates the schema.
const FILES: &[(i32, &str)] = &[
    (5, include_str!("../../../migrations/worker/005.sql")),
    (6, include_str!("../../../migrations/worker/006.sql")),
];
/// Leads from any version before the first of [`FILES`] to that one.
const CONVERSION: &str = include_str!("../../../migrations/worker/upgrade-to-5.sql");

pub(super) const NEWEST: i32 = FILES[FILES.len() - 1].0;

/// Returns the statement that creates the schema.
pub(crate) fn creation_sql() -> String {
    one_statement(FILES.iter().map(|(_, sql)| *sql))
}

/// Returns the statement that upgrades the schema from an earlier version.
pub fn upgrade_sql(from: i32) -> String {
    let (first, creation) = FILES[0];
    let conversion = (from < first).then(|| CONVERSION.replace("\\ir 005.sql", creation));
    let later = FILES[1..].iter().filter(|(version, _)| *version > from);
    let later = later.map(|(_, sql)| *sql);
    one_statement(conversion.as_deref().into_iter().chain(later))
}

/// A single statement is atomic in any client, even in psql with autocommit or `ON_ERROR_ROLLBACK`.
fn one_statement<'a>(files: impl Iterator<Item = &'a str>) -> String {
    let files = Vec::from_iter(files).join("\n");
    format!("DO $migrations$ BEGIN\n\n{files}\nEND $migrations$;")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the versions that a script records, in its order.
    fn recorded(script: &str) -> Vec<i32> {
        let prefix = "INSERT INTO outbox_tailer.schema_version (version) VALUES (";
        let version = |line: &str| line.strip_prefix(prefix)?.strip_suffix(");")?.parse().ok();
        script.lines().filter_map(version).collect()
    }

    #[test]
    fn each_later_file_runs_once_and_in_order() {
        assert_eq!(recorded(&creation_sql()), Vec::from_iter(5..=NEWEST));
        for from in 2..NEWEST {
            let script = upgrade_sql(from);
            assert_eq!(
                recorded(&script),
                Vec::from_iter((from + 1).max(5)..=NEWEST)
            );
            assert_eq!(script.contains("DROP TABLE"), from < 5);
        }
    }

    #[test]
    fn the_script_for_psql_has_the_same_files() {
        let script = include_str!("../../../migrations/worker/schema.sql");
        let included = script.lines().filter_map(|line| line.split_once("\\ir "));
        assert_eq!(
            Vec::from_iter(included.map(|(_, name)| name)),
            Vec::from_iter(FILES.iter().map(|(version, _)| format!("{version:03}.sql")))
        );
        assert!(script.contains(&format!("<> {NEWEST} THEN")));
    }
}
